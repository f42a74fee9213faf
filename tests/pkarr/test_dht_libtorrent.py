"""A DHT of ten libtorrent nodes on loopback: an independent implementation of BEP 5 and BEP 44."""

import asyncio

import pytest
from typer.testing import CliRunner

from aspen.cli.main import app
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient
from tests.support.pkarr.dht_nodes import running
from tests.support.state.signed_packets import packet


@pytest.fixture(scope="module")
def nodes():
    with running(10) as started:
        yield started


@pytest.fixture
async def dht(nodes):
    client = DhtClient([nodes[0].address])
    await client.start()
    yield client
    await client.close()


async def test_libtorrent_reads_our_put_and_older_packet_is_rejected(nodes, dht, monkeypatch):
    owner = Identity.generate()
    old = packet(by=owner)
    new = packet(later_us=1, by=owner)
    assert (await dht.put(new)).node_count >= 8
    for node in nodes[::3]:
        read = await asyncio.to_thread(node.get, owner.endpoint_id)
        assert read == (new.timestamp_us, new.signature, new.message)
    stored = await dht.put(old)
    assert (stored.node_count, stored.newer, (await dht.get(owner.endpoint_id)).packet) == (0, new, new)
    monkeypatch.setattr(SignedPacket, "more_recent_than", lambda self, other: False)
    stored = await dht.put(old)  # bypass our own check, so that the nodes reject it
    assert (stored.node_count, stored.newer, set(stored.refusals)) == (
        0,
        None,
        {"the node has a more recent packet"},
    )


async def test_reads_libtorrent_put_if_it_is_a_dns_message(nodes, dht):
    owner = Identity.generate()
    result = await dht.get(owner.endpoint_id)
    assert (result.packet, result.nodes_answered >= 8) == (None, True)
    await asyncio.to_thread(nodes[1].put, owner.seed, b"not a DNS message")
    assert (await dht.get(owner.endpoint_id)).packet is None
    message = packet(by=owner).message
    sequence = await asyncio.to_thread(nodes[4].put, owner.seed, message)
    result = await dht.get(owner.endpoint_id)
    assert (result.packet.message, result.packet.timestamp_us) == (message, sequence)


def test_cli_publishes_and_resolves(nodes, tmp_path):
    def pkarr(*arguments: str) -> str:
        done = CliRunner().invoke(app, ["pkarr", *arguments, "--dht", "--bootstrap", str(nodes[6])])
        assert done.exit_code == 0, done.output
        return done.stdout

    owner = Identity.generate()
    record = "@ 60 A 192.0.2.4"
    owner.save(tmp_path / "key")
    assert pkarr("publish", "--key", str(tmp_path / "key"), record) == f"{owner.z32}\ndht: published\n"
    assert nodes[1].get(owner.endpoint_id)[2] == packet(record, by=owner).message
    result = pkarr("resolve", owner.z32)
    assert "from dht, signed" in result
    assert f"{owner.z32}. 60 IN A 192.0.2.4" in result
