"""A new node that waits for its peers says so over HTTP, and clients move on to a node that works."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import pytest

from aspen.base.systemd import NO_SOCKETS, ActivatedSockets
from aspen.client import Client, NodeClient
from aspen.config import IrohConfig
from aspen.errors import ClientUnavailable, JoinError
from aspen.node import bootstrap_node
from tests.support.cli.runner import aspen
from tests.support.e2e.ports import free_port
from tests.support.http import http_fakes
from tests.support.real_node import COOKIE, HOST, config_of, real_node, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

REASON = "this node is waiting to join a cluster: found 1 of 2 nodes"


@asynccontextmanager
async def waiting_node(folder, sockets=NO_SOCKETS, **settings):
    """Start one node of two. Yield the task that returns the node once the cluster has formed."""
    config = config_of(folder, cookie=COOKIE, auto_cluster=2, **settings)
    progress = []
    starting = asyncio.create_task(bootstrap_node(config, sockets, progress.append))
    try:
        await eventually(lambda: progress)
        yield starting
    finally:
        if starting.cancel():
            await asyncio.wait({starting})
        else:
            await starting.result().shutdown()
        await http_fakes.Connection.close_all()


@pytest.fixture
async def waiting_addr(tmp_path):
    addr = f"{HOST}:{free_port()}"
    async with waiting_node(tmp_path / "waiting", http_addr=addr):
        yield addr


def discovering(quic_port):
    return IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{HOST}:{quic_port}"])


async def command(*arguments, **expected):
    return await asyncio.to_thread(aspen, *arguments, **expected)


async def test_only_the_liveness_probe_passes(tmp_path):
    ports = free_port(), free_port()
    public, admin = (f"{HOST}:{port}" for port in ports)
    async with waiting_node(tmp_path, http_addr=public, admin_addr=admin, admin_token="t" * 20):
        for client in (http_fakes.Client((HOST, port)) for port in ports):
            alive = await client.get("/healthz")
            assert (alive.status, alive.json["reasons"]) == (200, [REASON])
            for route in (
                "GET /readyz",
                "GET /readyz?for=dns",
                "GET /cluster-ticket",
                "POST /v1/cluster/init",
                "PUT /pkarr/" + "y" * 52,
            ):
                answer = await client.request(*route.split(), Authorization="Bearer unknown-so-far")
                assert (*answer.error, answer.json["reason"]) == (503, "not_ready", REASON)
            powerdns = await client.get("/api/v1/servers/localhost/zones/example.org.")
            assert (powerdns.status, powerdns.json) == (503, {"error": REASON})
    for port in ports:
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(HOST, port)


async def test_commands_say_what_the_node_waits_for(waiting_addr, tmp_path, monkeypatch):
    await command("cluster", "status", "--addr", waiting_addr, code=4, says=REASON)
    assert REASON in (await command("health", "--addr", waiting_addr, code=4)).stdout
    monkeypatch.setenv("ASPEN_HTTP_ADDR", waiting_addr)
    monkeypatch.setenv("ASPEN_DATA_DIR", str(tmp_path / "waiting"))
    monkeypatch.setenv("ASPEN_IROH_ENABLE_MDNS", "false")
    findings = json.loads((await command("doctor", "--json", code=1)).stdout)["findings"]
    problems = {each["topic"]: each for each in findings if each["level"] in ("problem", "warning")}
    assert problems.keys().isdisjoint({"ports", "data directory", "node"})
    assert REASON in problems["joining"]["message"]
    assert "start the other nodes" in problems["joining"]["hint"]


async def test_clients_move_on_to_a_working_node(waiting_addr, tmp_path):
    async with real_node(tmp_path / "working") as working:
        addrs = [waiting_addr, url_of(working)]
        async with Client(addrs) as client:
            await client.kv_put(b"key", b"value")
        option = ("--addr", ",".join(addrs))
        assert "value" in (await command("kv", "get", "key", *option)).stdout
        await command("zone", "create", "example.org", "--ns", "ns.example.net", *option)
        assert json.loads((await command("cluster", "status", "--json", *option)).stdout)["node_id"] == 1
        assert json.loads((await command("health", "--json", *option)).stdout)["ready"]
        findings = json.loads((await command("doctor", "--json", *option, code=1)).stdout)["findings"]
        assert {"joining", "leader"} < {each["topic"] for each in findings}


@pytest.mark.parametrize("is_activated", [False, True])
async def test_node_takes_over_the_address_once_it_has_joined(tmp_path, is_activated):
    port = free_port()
    quic_port = free_port()
    sockets = ActivatedSockets([("http", socket.create_server((HOST, port)))] if is_activated else [])
    async with (
        waiting_node(tmp_path / "1", sockets, http_addr=f"{HOST}:{port}", quic_port=quic_port) as starting,
        NodeClient(f"http://{HOST}:{port}/health") as client,  # It must find out that the path is surplus.
    ):
        with pytest.raises(ClientUnavailable, match=REASON):
            await client.status()
        async with waiting_node(tmp_path / "2", iroh=discovering(quic_port)):
            node = await starting
            assert (await client.status())["node_id"] == node.node_id


async def test_failed_join_without_a_ticket_mentions_none(tmp_path, monkeypatch):
    async def time_out(*_arguments, **_options):
        raise ConnectionError("no response")

    quic_port = free_port()
    async with real_node(tmp_path / "member", quic_port=quic_port):
        set_limit(monkeypatch, "JOIN_TIMEOUT_MS", 0)
        monkeypatch.setattr("aspen.peers.channel.Channel.open_stream", time_out)
        settings = {"cookie": COOKIE, "auto_cluster": 3, "iroh": discovering(quic_port)}
        with pytest.raises(JoinError, match="no member of the cluster admitted this node"):
            await bootstrap_node(config_of(tmp_path / "new", **settings))
