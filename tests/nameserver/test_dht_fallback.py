"""DHT fallback for names under unknown keys.

Answers from the DHT are marked with an extended error (RFC 8914). A name is denied only if the DHT does not
have it either.
"""

import asyncio

import dns.message
import pytest

from aspen.base.limits import DNS_CNAME_CHAIN
from aspen.errors import NetworkError
from tests.nameserver.external_source import WAIT, FakePacketSource
from tests.support.dns.dns_servers import KEY_NAME, Served, lines, outline, query_for
from tests.support.dns.doq_peers import Doq
from tests.support.dns.loopback import framed
from tests.support.dns.packets import KEY, OTHER_Z32
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

OTHER = bytes(32)
EXISTING, MISSING = (query_for(name, id=0, use_edns=0) for name in (KEY_NAME, f"{OTHER_Z32}.aspen.local"))


async def test_local_packet_needs_no_lookup_unless_due():
    source = FakePacketSource({KEY: b"theirs"}, ours={KEY: b"ours"})
    assert await source.read(KEY) == ([b"ours"], False)
    assert (source.looked_up, source.served_keys) == ([], [KEY])
    for key, due, read in ((KEY, (), b"ours"), (OTHER, (), WAIT), (KEY, (KEY,), WAIT)):
        assert source.read_without_waiting(key, due) == read


async def test_overdue_packet_is_served_after_a_refresh_or_without_waiting_for_it():
    source = FakePacketSource({}, ours={KEY: b"ours"})
    source.overdue_keys.add(KEY)
    assert (source.read_without_waiting(KEY), source.overdue_keys) == (b"ours", set())  # as for an ALIAS
    source.overdue_keys.add(KEY)
    source.open.clear()
    assert (await source.read(KEY, wait_ms=1), source.looked_up) == (([b"ours"], False), [KEY])


async def test_unknown_key_is_looked_up_once():
    source = FakePacketSource({KEY: b"one"})
    assert await source.read(KEY, OTHER, KEY) == ([b"one", None, b"one"], True)
    assert await source.read(KEY) == ([b"one"], True)
    assert await source.read(OTHER) == ([None], False)
    assert source.looked_up == [KEY, OTHER]
    # Non-blocking readers still get WAIT, so that all DHT data takes the one path that marks it.
    assert (source.read_without_waiting(KEY), source.read_without_waiting(OTHER)) == (WAIT, None)


async def test_cname_chain_may_look_up_a_key_per_name():
    answers = {bytes((number,)) * 32: b"x" for number in range(DNS_CNAME_CHAIN + 1)}
    assert await FakePacketSource(answers).read(*answers) == ([b"x"] * len(answers), True)


async def test_timeout_affects_only_its_own_query():
    source = FakePacketSource({KEY: b"one"})
    source.open.clear()
    patient = asyncio.create_task(source.read(KEY))
    with pytest.raises(NetworkError):
        await asyncio.wait_for(source.read(KEY, OTHER, wait_ms=20), 10)
    source.open.set()
    assert await patient == ([b"one"], True)


@pytest.fixture
async def source():
    return FakePacketSource(Served("@ 77 A 192.0.2.1").records.packets)


def is_marked(reply):
    return any("from the DHT, not replicated" in str(option) for option in reply.options)


@pytest.mark.parametrize("transport", ["datagram", "connection"])
async def test_query_is_answered_after_the_lookup(source, transport):
    async def ask(query):
        return dns.message.from_wire(await source.ask(query, transport))

    source.fails = True
    for _ in range(2):  # a failed lookup is not a denial, and the next query retries
        reply = await ask(MISSING)
        assert outline(reply)[0] == "SERVFAIL"
        assert "the DHT lookup failed" in str(reply.options[0])
    source.fails = False
    reply = await ask(MISSING)
    assert (outline(reply)[0], is_marked(reply)) == ("NXDOMAIN", False)
    for query in (EXISTING, query_for(), EXISTING):
        reply = await ask(query)
        assert lines(reply.answer) == [f"{KEY_NAME} 77 IN A 192.0.2.1"]
        assert is_marked(reply) is (query is EXISTING), "only with EDNS"
    assert source.looked_up == [OTHER] * 3 + [KEY]


async def test_answer_is_marked_only_if_it_fits():
    asked = query_for(rrtype="TYPE65280", use_edns=0, payload=512)
    for size in (477, 478, 479, 512):  # the mark has 34 octets
        length = size - len(asked) - 12
        source = FakePacketSource(Served(f"@ 30 TYPE65280 \\# {length} {'00' * length}").records.packets)
        assert len(await source.ask(asked, "datagram")) == (size + 34 if size <= 478 else size)


async def test_waiting_doq_query_does_not_block_others(source, tmp_path):
    doq = Doq(source, tmp_path, defer=source.deferred())
    async with doq.client() as client:
        assert outline(await client.ask(0, framed(MISSING)))[0] == "NXDOMAIN"
        source.open.clear()
        async with doq.client() as leaving:
            leaving.send(0, framed(EXISTING))
            await eventually(lambda: KEY in source.looked_up)
        await eventually(lambda: doq.connections == 1)
        client.send(4, framed(EXISTING))
        assert outline(await client.ask(8, framed(MISSING)))[0] == "NXDOMAIN"
        assert 4 not in client.ended
        source.open.set()
        reply = await client.reply(4)
        assert (len(reply.answer), is_marked(reply), doq.answered) == (1, True, 3)
    doq.close()
