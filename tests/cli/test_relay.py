"""Tests for the options of `aspen relay`."""

import asyncio
import sys

import pytest

from aspen.identity import Identity
from tests.support.cli.runner import aspen
from tests.support.e2e.ports import free_port
from tests.support.nat_relay.peers import RelayPeer
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("cookie", "arguments", "says"),
    [
        ("", "", "specify which nodes may use this relay"),
        ("", "--allow nobody", "--allow: "),
        ("", "--open --tls-cert x.pem", "--tls-cert and --tls-key must be given together"),
        ("", "--open --tls-cert absent.pem --tls-key absent.key", "absent.pem"),
        ("", "--open --listen 3340", "--listen: '3340' is not host:port"),
        ("", "--cluster-secret-file absent", "--cluster-secret-file: can't read absent"),
        ("my-cluster-secret", "", "from the documentation"),
    ],
)
def test_usage(monkeypatch, cookie, arguments, says):
    monkeypatch.setenv("ASPEN_CLUSTER_SECRET", cookie)
    aspen("relay", *arguments.split(), code=2, says=says)


async def test_allow_accepts_z32_and_hex_endpoint_ids():
    one = Identity.generate()
    two = Identity.generate()
    address = f"127.0.0.1:{free_port()}"
    command = f"relay --listen {address} --allow {one.z32} --allow {two.endpoint_id.hex()}"
    relay = await asyncio.create_subprocess_exec(sys.executable, "-m", "aspen.cli.main", *command.split())
    lines = [RelayPeer(f"http://{address}", key, None) for key in (one, two, Identity.generate())]
    try:
        await eventually(lambda: lines[0].client.connected and lines[1].client.connected)
        await lines[2].fails("has no valid cluster secret")
    finally:
        relay.terminate()
        await asyncio.gather(relay.wait(), *(line.client.stop() for line in lines))
