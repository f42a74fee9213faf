"""Peers that can't reach each other directly, or not yet, or not any more: the relay, and back."""

from unittest.mock import Mock

import pytest

from aspen.limits import NET_DATAGRAM_BYTES, NET_RELAY_AFTER_MS
from tests.support.net.peers import CLUSTER_ID, COOKIE, Carrier, soon, until


@pytest.fixture
async def relayed(station):
    relay = Carrier()
    return relay, await station(1, relay=relay), await station(2, relay=relay)


async def test_two_who_know_no_address_talk_through_the_relay_which_sees_ciphertext_only(relayed):
    relay, a, b = relayed
    secret = b"/registry/password=correct horse battery staple"
    await a.tells(b, secret)
    await b.tells(a, bytes(100_000))
    near, far = await a.opens(b)
    await near.send(secret)
    assert await far.receive() == secret
    assert a.paths() == b.paths() == {relay.URL}
    assert max(map(len, relay.carried)) <= NET_DATAGRAM_BYTES
    assert not a.book.addresses(b.id), "a way through a relay is no address to tell others"
    everything = b"".join(relay.carried)
    known = (secret, COOKIE.encode(), a.identity.seed, b.identity.seed, CLUSTER_ID, a.hello.incarnation)
    assert not any(text[at : at + 8] in everything for text in known for at in range(len(text) - 7))


async def test_the_relay_carries_nothing_until_the_direct_way_dies(turn_clock, relayed, monkeypatch):
    relay, a, b = relayed
    with monkeypatch.context() as patched:
        patched.setattr("aspen.limits.NET_RELAY_AFTER_MS", 120_000)  # however slow the handshake is
        await a.knows(b).tells(b)
    assert (a.paths(), relay.carried) == ({"direct"}, [])
    for each in (a, b):
        each.tap(lambda wire, datagram, to: to in (a.address, b.address) or wire(datagram, to))
    await until(lambda: turn_clock(120) or not a.unreachable.empty(), "the idle time ends it")
    await a.gets_through(b)
    assert a.paths() == {relay.URL}


@pytest.mark.parametrize("wrong", ["name", "address"])
async def test_a_wrong_address_costs_a_moment_and_not_the_whole_dial(relayed, nowhere, no_such_host, wrong):
    relay, a, b = relayed
    a.book.add(b.id, nowhere if wrong == "address" else (no_such_host, 7300), "manual")
    await a.tells(b)  # once: it waits for whichever way comes first
    assert a.paths() == {relay.URL}


async def test_a_relay_that_connects_late_is_used_at_once(turn_clock, relayed, nowhere):
    relay, a, b = relayed
    relay.works = False
    a.book.add(b.id, nowhere, "manual")
    a.send(b, b"hello")
    turn_clock(NET_RELAY_AFTER_MS / 1000)  # the head start of the direct dial
    await until(lambda: relay.ways_to.called)
    assert b.heard.empty()
    relay.works = True
    a.endpoint.relays_changed()
    assert await b.hears() == b"hello"


async def test_a_direct_way_that_appears_is_taken_and_no_frame_is_lost(relayed):
    relay, a, b = relayed
    near, far = await a.opens(b)
    a.knows(b)
    sent = []

    def paths_while_sending():
        sent.append(b"%d" % len(sent))
        assert a.send(b, sent[-1])
        return a.paths()

    await until(lambda: "direct" in paths_while_sending())
    await near.send(b"late")  # until a stream ends, the connection that it is on stays
    near.close()
    assert [await soon(far.receive()) for _ in range(2)] == [b"late", None]
    far.close()
    await until(lambda: paths_while_sending() == {"direct"})
    assert {await b.hears() for _ in sent} == set(sent)
    carried = len(relay.carried)
    for _ in range(10):
        await a.tells(b)
    assert len(relay.carried) <= carried + 4  # what the two ends of the old one still had to say


async def test_a_relay_that_restarts_breaks_no_connection_and_a_peer_that_does_is_found(relayed, station):
    relay, a, b = relayed
    await a.tells(b)
    before, carried, relay.works = a.connection, len(relay.carried), False
    a.send(b, b"meanwhile")
    await until(lambda: len(relay.carried) > carried + 3)
    relay.works = True
    assert await b.hears() == b"meanwhile"
    assert a.connection is before

    b.kill()
    again = await station(2, relay=relay, identity=b.identity)
    again.channel.dial(a.id)
    await a.loses(b)
    await a.gets_through(again)


async def test_who_lies_about_the_sender_gains_nothing(relayed, station):
    """A relay can claim any sender; the key that was dialled must still be proven."""
    relay, a, b = relayed
    liar = await station(3, relay=Mock(serve=lambda liar: relay.serve(liar, as_id=b.id)))
    a.send(b, b"for b only")
    await a.refuses("wrong_key")
    assert liar.heard.empty()
