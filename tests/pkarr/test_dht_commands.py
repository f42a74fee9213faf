"""What the commands say about the DHT."""

import asyncio

import pytest
from typer.testing import CliRunner

from aspen.cli.root import app
from aspen.config import ClusterBootstrapConfig, DnsServerConfig
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import format_message
from tests.support.pkarr import small_dht
from tests.support.state.signed_packets import ALICE, BOB, KEY


@pytest.fixture
async def dht(monkeypatch):
    monkeypatch.setattr("aspen.base.limits.DHT_QUERY_MS", 30_000)
    monkeypatch.setattr("aspen.pkarr.dht_connection.DHT_JOIN_PAUSE_MS", 1)
    async with small_dht.running(small_dht.HOST) as (_, (node,)):
        node.text = "{}:{}".format(*node.address)
        yield node


async def aspen(*arguments: str):
    return await asyncio.to_thread(CliRunner().invoke, app, arguments)


async def test_failed_lookup_is_not_blamed_on_a_node(dht):
    resolve = ("pkarr", "resolve", "--dht", "--bootstrap", dht.text, ALICE.z32)
    assert (await aspen(*resolve)).exit_code == 3
    dht.refuses = True
    done = await aspen(*resolve)
    assert (done.exit_code, "outgoing UDP" in done.stderr, "--addr" in done.stderr) == (4, True, False)


async def test_doctor_tries_to_join(dht, tmp_path, empty_folder_and_environment):
    file = tmp_path / "aspen.toml"
    file.write_text(f'[dns_server]\nenable_dht_fallback = true\ndht_bootstrap_nodes = ["{dht.text}"]\n')
    for dht.refuses, verdict in ((False, "can join the DHT"), (True, "can't join the DHT")):
        assert verdict in (await aspen("doctor", str(file))).stdout


@pytest.mark.parametrize(
    ("target", "expected"),
    [(BOB.z32, f"{BOB.z32}."), (ALICE.z32, f"{ALICE.z32}."), ("www", f"www.{ALICE.z32}.")],
)
def test_key_in_record_data_is_absolute(tmp_path, target, expected):
    ALICE.save(tmp_path / "key")
    options = ["--key", str(tmp_path / "key"), "--out", str(tmp_path / "packet")]
    assert CliRunner().invoke(app, ["pkarr", "publish", *options, f"_pubky HTTPS 0 {target}"]).exit_code == 0
    (line,) = format_message(SignedPacket(KEY, (tmp_path / "packet").read_bytes()).message)
    assert line.split()[-1] == expected


def test_allow_list_names_its_effect_on_lookups():
    assert "looked up in the DHT" in " ".join(
        CliRunner().invoke(app, ["pkarr", "allow", "--help"]).stdout.split()
    )


@pytest.mark.parametrize(
    ("quic_host", "port", "is_bound"),
    [("10.0.0.1", 0, False), ("10.0.0.1", 6881, True), ("9.9.9.9", 0, True), ("127.0.0.1", 6881, False)],
)
def test_private_cluster_address_is_bound_only_with_a_fixed_port(quic_host, port, is_bound):
    config = ClusterBootstrapConfig(host=quic_host, dns_server=DnsServerConfig(dht_port=port))
    assert small_dht.dht_host(config) == (quic_host if is_bound else "0.0.0.0")
