"""Peers fall back to a NAT relay when there is no direct path, and switch back when one appears."""

from unittest.mock import Mock

import pytest

from aspen.base.limits import NET_DATAGRAM_BYTES
from aspen.peers.link import NET_RELAY_AFTER_MS
from tests.support.net.peers import CLUSTER_ID, COOKIE, InMemoryRelay, soon
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops


@pytest.fixture
async def relayed(start_peer):
    relay = InMemoryRelay()
    return relay, await start_peer(1, relay=relay), await start_peer(2, relay=relay)


async def test_relay_connects_peers_and_sees_only_ciphertext(relayed):
    relay, a, b = relayed
    secret = b"/registry/password=correct horse battery staple"
    await a.deliver_to(b, secret)
    await b.deliver_to(a, bytes(100_000))
    near, far = await a.open_stream_to(b)
    await near.send(secret)
    assert await far.receive() == secret
    assert a.paths() == b.paths() == {relay.URL}
    assert max(map(len, relay.carried)) <= NET_DATAGRAM_BYTES
    assert not a.book.addresses(b.id), "a relayed path must not be advertised"
    everything = b"".join(relay.carried)
    secrets = (secret, COOKIE.encode(), a.identity.seed, b.identity.seed, CLUSTER_ID, a.hello.incarnation)
    assert not any(text[at : at + 8] in everything for text in secrets for at in range(len(text) - 7))


async def test_relay_is_unused_until_the_direct_path_fails(turn_clock, relayed, monkeypatch):
    relay, a, b = relayed
    with monkeypatch.context() as patched:
        patched.setattr("aspen.peers.link.NET_RELAY_AFTER_MS", 120_000)  # Allow for a slow handshake.
        await a.add_peer(b).deliver_to(b)
    assert (a.paths(), relay.carried) == ({"direct"}, [])
    for peer in (a, b):
        peer.tap(lambda wire, datagram, to: to in (a.address, b.address) or wire(datagram, to))
    await eventually(lambda: turn_clock(120) or not a.unreachable.empty(), "the connection times out")
    await a.retry_until_delivered(b)
    assert a.paths() == {relay.URL}


@pytest.mark.parametrize("wrong", ["name", "address"])
async def test_wrong_address_falls_back_to_the_relay_quickly(relayed, nowhere, no_such_host, wrong):
    relay, a, b = relayed
    a.book.add(b.id, nowhere if wrong == "address" else (no_such_host, 7300), "manual")
    await a.deliver_to(b)  # The frame is sent once and waits for the first working path.
    assert a.paths() == {relay.URL}


async def test_late_relay_is_used_immediately(turn_clock, relayed, nowhere):
    relay, a, b = relayed
    relay.works = False
    a.book.add(b.id, nowhere, "manual")
    a.send(b, b"hello")
    turn_clock(NET_RELAY_AFTER_MS / 1000)  # The direct dial's head start.
    await eventually(lambda: relay.candidate_relays.called)
    assert b.inbox.empty()
    relay.works = True
    a.endpoint.relays_changed()
    assert await b.next_frame() == b"hello"


async def test_switch_to_a_direct_path_loses_no_frames(relayed):
    relay, a, b = relayed
    near, far = await a.open_stream_to(b)
    a.add_peer(b)
    sent = []

    def paths_while_sending():
        sent.append(b"%d" % len(sent))
        assert a.send(b, sent[-1])
        return a.paths()

    await eventually(lambda: "direct" in paths_while_sending())
    await near.send(b"late")  # The old connection stays open until its streams end.
    near.close()
    assert [await soon(far.receive()) for _ in range(2)] == [b"late", None]
    far.close()
    await eventually(lambda: paths_while_sending() == {"direct"})
    assert {await b.next_frame() for _ in sent} == set(sent)
    carried = len(relay.carried)
    for _ in range(10):
        await a.deliver_to(b)
    assert len(relay.carried) <= carried + 4  # Allow for the last packets of the old connection.


async def test_relay_and_peer_restarts_are_survived(relayed, start_peer):
    relay, a, b = relayed
    await a.deliver_to(b)
    before = a.connection
    carried = len(relay.carried)
    relay.works = False
    a.send(b, b"meanwhile")
    await eventually(lambda: len(relay.carried) > carried + 3)
    relay.works = True
    assert await b.next_frame() == b"meanwhile"
    assert a.connection is before

    b.kill()
    restarted = await start_peer(2, relay=relay, identity=b.identity)
    restarted.channel.dial(a.id)
    await a.wait_unreachable(b)
    await a.retry_until_delivered(restarted)


async def test_spoofed_sender_is_rejected(relayed, start_peer):
    """A NAT relay can claim any sender, so the peer must still prove the dialled key."""
    relay, a, b = relayed
    impostor = await start_peer(3, relay=Mock(serve=lambda impostor: relay.serve(impostor, as_id=b.id)))
    a.send(b, b"for b only")
    await a.wait_for_refusal("wrong_key")
    assert impostor.inbox.empty()
