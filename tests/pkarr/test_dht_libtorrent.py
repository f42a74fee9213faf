"""A DHT of ten libtorrent nodes on loopback: an independent implementation of BEP 5 and BEP 44."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest
from typer.testing import CliRunner

from aspen.cli.root import app
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient
from tests.support.pkarr.dht_nodes import running
from tests.support.pkarr.small_dht import publishing
from tests.support.state.signed_packets import packet, somebody
from tests.support.tiers import seeded
from tests.support.waiting import eventually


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
    holder_count = (await dht.put(new)).node_count
    assert holder_count >= 8
    for node in nodes[::3]:
        read = await asyncio.to_thread(node.get, owner.endpoint_id)
        assert read == (new.timestamp_us, new.signature, new.message)
    stored = await dht.put(old)
    assert (stored.node_count, stored.newer, (await dht.get(owner.endpoint_id)).packet) == (0, new, new)
    monkeypatch.setattr(SignedPacket, "more_recent_than", lambda self, other: False)
    stored = await dht.put(old)  # bypass our own check, so that the nodes reject it
    assert (stored.newer, set(stored.refusals)) == (None, {"the node has a more recent packet"})
    # A lookup doesn't wait for a slow, distant node. Only a node that missed the new packet accepts the old.
    assert stored.node_count <= len(nodes) - holder_count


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


def test_cli_warns_of_a_packet_that_libtorrent_rejects(nodes, tmp_path):
    owner = Identity.generate()
    owner.save(tmp_path / "key")
    overhead = len(packet("@ TYPE65280 \\# 0", by=owner).message)
    for size, exit_code in ((996, 0), (997, 1)):
        record = f"@ TYPE65280 \\# {size - overhead} {'00' * (size - overhead)}"
        options = ["--key", str(tmp_path / "key"), "--dht", "--bootstrap", str(nodes[6])]
        done = CliRunner().invoke(app, ["pkarr", "publish", *options, record])
        assert (done.exit_code, "store at most 996" in done.stderr) == (exit_code, bool(exit_code))


@pytest.mark.parametrize(
    ("size", "dead_count", "packet_count"), [(8, 0, 26), pytest.param(60, 20, 200, marks=pytest.mark.nightly)]
)
@pytest.mark.slow
async def test_burst_of_puts_stays_within_the_default_limits(size, dead_count, packet_count):
    """A node that receives 50 messages in ten seconds bans their sender for five minutes."""
    packets = [packet(by=somebody(number)) for number in range(packet_count)]
    chance = random.Random(seeded(0))
    with running(size, has_rate_limits=True) as nodes:
        for node in chance.sample(nodes[3:], dead_count):
            node.stop()
        async with AsyncExitStack() as stack:
            client = DhtClient([nodes[2].address])
            stack.push_async_callback(client.close)
            await client.start()
            async with publishing(client) as publisher:
                for each in packets:
                    publisher.publish(each, is_renewal=False)
                await eventually(lambda: publisher.published >= 4)
                assert (await client.get(bytes(32))).result() is None
                await eventually(lambda: publisher.published >= packet_count, timeout_s=200)
                print(
                    f"{publisher.published} publications succeeded, and {publisher.failures} attempts failed"
                )
            for each in chance.sample(packets, 3):
                assert (await client.get(each.public_key)).packet == each
