"""Names under unknown keys: looked up elsewhere, marked (RFC 8914), denied only if nobody has them."""

import asyncio

import dns.message
import pytest
from dns_servers import KEY_NAME, Served, lines, outline, query_for
from doq_peers import Doq
from loopback import eventually, framed
from packets import KEY, OTHER_Z32, MemoryRecords

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.dht_answers import WaitingAnswers, marked, waiting_stream
from aspen.dns.server.external_source import (
    FallbackRecords,
    RaisingRecords,
    UnknownKey,
    answering,
    is_foreign,
)
from aspen.dns.server.stream import Padding
from aspen.errors import NetworkError
from aspen.limits import DNS_CNAME_CHAIN

OTHER, CLIENT = bytes(32), ("192.0.2.9", 1)
THERE, NOWHERE = (query_for(name, id=0, use_edns=0) for name in (KEY_NAME, f"{OTHER_Z32}.aspen.local"))


class Elsewhere:
    """Has `answers`. A lookup lasts until `open` is set, and may fail."""

    def __init__(self, answers, ours=()):
        self.answers, self.fails = answers, False
        self.looked_up, self.remembered, self.served_keys = [], set(), []
        self.open = asyncio.Event()
        self.open.set()
        self.records = FallbackRecords(MemoryRecords(dict(ours)), self)
        self.view = View.build(self.records, DnsSettings())

    def served(self, public_key):
        self.served_keys.append(public_key)

    def known(self, public_key):
        return (True, self.answers.get(public_key)) if public_key in self.remembered else (False, None)

    async def look_up(self, public_key, client):
        self.looked_up.append(public_key)
        await self.open.wait()
        if not self.fails:
            self.remembered.add(public_key)

    async def read(self, *keys, wait_ms=30_000):
        """All the keys' answers, as one answer reads them, and whether it is foreign."""

        async def once():
            return [self.records.packet_answers(key) for key in keys], is_foreign()

        return await answering(once, CLIENT, wait_ms)

    def deferred(self):
        async def stream(message, client, send):
            await send(respond(message, self.view, DnsTransport.TCP))

        return waiting_stream(stream)


async def test_what_the_replica_has_is_not_looked_for_elsewhere():
    elsewhere = Elsewhere({KEY: b"theirs"}, ours={KEY: b"ours"})
    assert await elsewhere.read(KEY) == ([b"ours"], False)
    assert (elsewhere.looked_up, elsewhere.served_keys) == ([], [KEY])


async def test_every_unknown_key_is_looked_up_once_and_only_what_is_found_is_foreign():
    elsewhere = Elsewhere({KEY: b"one"})
    assert await elsewhere.read(KEY, OTHER, KEY) == ([b"one", None, b"one"], True)
    assert await elsewhere.read(KEY) == ([b"one"], True)
    assert await elsewhere.read(OTHER) == ([None], False)
    assert (elsewhere.looked_up, is_foreign()) == ([KEY, OTHER], False)
    # Who can't wait is told to even now, so that there is one way out for foreign data, where it is marked.
    with pytest.raises(UnknownKey) as unknown:
        elsewhere.records.packet_answers(KEY)
    assert unknown.value.elsewhere is elsewhere
    assert elsewhere.records.packet_answers(OTHER) is None


async def test_a_chain_of_aliases_may_lead_to_as_many_unknown_keys_as_it_has_names():
    answers = {bytes((number,)) * 32: b"x" for number in range(DNS_CNAME_CHAIN + 1)}
    assert await Elsewhere(answers).read(*answers) == ([b"x"] * len(answers), True)


async def test_an_answer_waits_no_longer_than_told_and_gives_up_for_itself_alone():
    elsewhere = Elsewhere({KEY: b"one"})
    elsewhere.open.clear()
    patient = asyncio.create_task(elsewhere.read(KEY))
    with pytest.raises(NetworkError):
        await asyncio.wait_for(elsewhere.read(KEY, OTHER, wait_ms=20), 10)
    elsewhere.open.set()
    assert await patient == ([b"one"], True)


def test_a_worker_is_told_which_key_is_unknown_or_due():
    assert RaisingRecords(MemoryRecords({KEY: b"ours"}), lambda _: False).packet_answers(KEY) == b"ours"
    for ours, due in (({}, ()), ({KEY: b"ours"}, (KEY,))):
        with pytest.raises(UnknownKey) as unknown:
            RaisingRecords(MemoryRecords(ours), due.__contains__).packet_answers(KEY)
        assert (unknown.value.public_key, unknown.value.elsewhere) == (KEY, None)


@pytest.fixture
async def elsewhere():
    return Elsewhere(Served("@ 77 A 192.0.2.1").records.packets)


def is_marked(reply):
    return any("from the DHT, not replicated" in str(option) for option in reply.options)


@pytest.mark.parametrize("way", ["datagram", "connection"])
async def test_a_query_is_answered_once_elsewhere_has_been_asked(elsewhere, way):
    waiting = WaitingAnswers(elsewhere.view, DnsSettings(), lambda: None, lambda *_: pytest.fail("passed on"))
    answers = MessageAnswers(elsewhere.view, Padding.ASKED, defer=elsewhere.deferred())

    async def ask(query):
        if way == "datagram":
            return dns.message.from_wire(await waiting.datagram(query, CLIENT))
        return dns.message.from_wire(await answers.answer_in_time(query, b"", CLIENT))

    elsewhere.fails = True
    for _ in range(2):  # nothing is denied, and the next answer tries again
        reply = await ask(NOWHERE)
        assert outline(reply)[0] == "SERVFAIL"
        assert "the DHT couldn't be asked" in str(reply.options[0])
    elsewhere.fails = False
    reply = await ask(NOWHERE)
    assert (outline(reply)[0], is_marked(reply)) == ("NXDOMAIN", False)
    for query in (THERE, query_for(), THERE):
        reply = await ask(query)
        assert lines(reply.answer) == [f"{KEY_NAME} 77 IN A 192.0.2.1"]
        assert is_marked(reply) is (query is THERE), "only with EDNS"
    assert elsewhere.looked_up == [OTHER] * 3 + [KEY]
    octets = reply.to_wire()
    assert len(marked(octets, len(octets))) == len(octets) < len(marked(octets, 65_535))  # if there is room


async def test_by_quic_one_that_waits_or_leaves_holds_up_no_other(elsewhere, tmp_path):
    doq = Doq(elsewhere.view, tmp_path, defer=elsewhere.deferred())
    async with doq.client() as client:
        assert outline(await client.ask(0, framed(NOWHERE)))[0] == "NXDOMAIN"
        elsewhere.open.clear()
        async with doq.client() as leaving:
            leaving.send(0, framed(THERE))
            await eventually(lambda: KEY in elsewhere.looked_up)
        await eventually(lambda: doq.server.connection_count == 1)
        client.send(4, framed(THERE))
        assert outline(await client.ask(8, framed(NOWHERE)))[0] == "NXDOMAIN"
        assert 4 not in client.ended
        elsewhere.open.set()
        reply = await client.reply(4)
        assert (len(reply.answer), is_marked(reply), doq.server.answered) == (1, True, 3)
    doq.server.close()
