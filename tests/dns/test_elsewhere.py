"""Names under unknown keys: looked up elsewhere, marked (RFC 8914), denied only if nobody has them."""

import asyncio

import dns.message
import pytest

from aspen.errors import NetworkError
from aspen.limits import DNS_CNAME_CHAIN
from tests.support.dns.dns_servers import KEY_NAME, Served, lines, outline, query_for
from tests.support.dns.doq_peers import Doq
from tests.support.dns.external_source import WAIT, Elsewhere
from tests.support.dns.loopback import eventually, framed
from tests.support.dns.packets import KEY, OTHER_Z32

OTHER = bytes(32)
THERE, NOWHERE = (query_for(name, id=0, use_edns=0) for name in (KEY_NAME, f"{OTHER_Z32}.aspen.local"))


async def test_what_the_replica_has_is_not_looked_for_and_a_worker_is_told_what_is_unknown_or_due():
    elsewhere = Elsewhere({KEY: b"theirs"}, ours={KEY: b"ours"})
    assert await elsewhere.read(KEY) == ([b"ours"], False)
    assert (elsewhere.looked_up, elsewhere.served_keys) == ([], [KEY])
    for key, due, read in ((KEY, (), b"ours"), (OTHER, (), WAIT), (KEY, (KEY,), WAIT)):
        assert elsewhere.read_at_once(key, due) == read


async def test_every_unknown_key_is_looked_up_once_and_only_what_is_found_is_foreign():
    elsewhere = Elsewhere({KEY: b"one"})
    assert await elsewhere.read(KEY, OTHER, KEY) == ([b"one", None, b"one"], True)
    assert await elsewhere.read(KEY) == ([b"one"], True)
    assert await elsewhere.read(OTHER) == ([None], False)
    assert elsewhere.looked_up == [KEY, OTHER]
    # Who can't wait is told to even now, so that there is one way out for foreign data, where it is marked.
    assert (elsewhere.read_at_once(KEY), elsewhere.read_at_once(OTHER)) == (WAIT, None)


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


@pytest.fixture
async def elsewhere():
    return Elsewhere(Served("@ 77 A 192.0.2.1").records.packets)


def is_marked(reply):
    return any("from the DHT, not replicated" in str(option) for option in reply.options)


@pytest.mark.parametrize("way", ["datagram", "connection"])
async def test_a_query_is_answered_once_elsewhere_has_been_asked(elsewhere, way):
    async def ask(query):
        return dns.message.from_wire(await elsewhere.ask(query, way))

    elsewhere.fails = True
    for _ in range(2):  # nothing is denied, and the next answer tries again
        reply = await ask(NOWHERE)
        assert outline(reply)[0] == "SERVFAIL"
        assert "the DHT lookup failed" in str(reply.options[0])
    elsewhere.fails = False
    reply = await ask(NOWHERE)
    assert (outline(reply)[0], is_marked(reply)) == ("NXDOMAIN", False)
    for query in (THERE, query_for(), THERE):
        reply = await ask(query)
        assert lines(reply.answer) == [f"{KEY_NAME} 77 IN A 192.0.2.1"]
        assert is_marked(reply) is (query is THERE), "only with EDNS"
    assert elsewhere.looked_up == [OTHER] * 3 + [KEY]


async def test_an_answer_is_marked_only_if_there_is_room():
    asked = query_for(rrtype="TYPE65280", use_edns=0, payload=512)
    for size in (477, 478, 479, 512):  # the mark has 34 octets
        length = size - len(asked) - 12
        elsewhere = Elsewhere(Served(f"@ 30 TYPE65280 \\# {length} {'00' * length}").records.packets)
        assert len(await elsewhere.ask(asked, "datagram")) == (size + 34 if size <= 478 else size)


async def test_by_quic_one_that_waits_or_leaves_holds_up_no_other(elsewhere, tmp_path):
    doq = Doq(elsewhere, tmp_path, defer=elsewhere.deferred())
    async with doq.client() as client:
        assert outline(await client.ask(0, framed(NOWHERE)))[0] == "NXDOMAIN"
        elsewhere.open.clear()
        async with doq.client() as leaving:
            leaving.send(0, framed(THERE))
            await eventually(lambda: KEY in elsewhere.looked_up)
        await eventually(lambda: doq.connections == 1)
        client.send(4, framed(THERE))
        assert outline(await client.ask(8, framed(NOWHERE)))[0] == "NXDOMAIN"
        assert 4 not in client.ended
        elsewhere.open.set()
        reply = await client.reply(4)
        assert (len(reply.answer), is_marked(reply), doq.answered) == (1, True, 3)
    doq.close()
