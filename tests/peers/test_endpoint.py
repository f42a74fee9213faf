"""Two endpoints on loopback deliver frames once and in order, and reconnect after a peer dies."""

import asyncio
import time

import pytest

from aspen.base.limits import NET_CONNECTIONS
from aspen.peers.link import NET_DIAL_BACKLOG_BYTES
from tests.support.net.peers import assert_aborted, soon
from tests.support.real_node import set_limit
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops


async def test_frames_arrive_whole_in_order_and_once(start_peer, b):
    a = await start_peer(1, datagram_bytes=1200)
    frames = [str(n).encode() * (1 + n % 50) for n in range(2000)]
    for start in range(0, 2000, 100):
        assert a.add_peer(b).send(b, *frames[start : start + 100])
        await asyncio.sleep(0)
    assert [await b.next_frame() for _ in frames] == frames
    await a.deliver_to(b, b"1" * 3_000_000, b"2" * 300_000)
    assert b.inbox.empty()


async def test_receiver_learns_the_sender_identity_and_address(a, b):
    a.add_peer(b).send(b, b"ping")
    peer, frame = await soon(b.inbox.get())
    assert (peer.endpoint_id, peer.node_id, frame) == (a.id, 1, b"ping")
    assert (peer.cluster_id, peer.incarnation) == (a.hello.cluster_id, a.hello.incarnation)
    await b.deliver_to(a)
    assert b.book.known(a.id)[0].address == a.address


async def test_both_sides_may_dial_at_the_same_time(a, b):
    frames = [b"%d" % n for n in range(20)]
    await asyncio.gather(a.add_peer(b).deliver_to(b, *frames), b.add_peer(a).deliver_to(a, *frames))
    assert sorted(connection.dialled for connection in a.endpoint.connections()) == [False, True]


@pytest.mark.parametrize("wrong", ["name", "address"])
async def test_frames_are_rejected_during_reconnect_backoff(a, b, no_such_host, nowhere, wrong, monkeypatch):
    for bound in ("MIN", "MAX"):
        set_limit(monkeypatch, f"NET_RECONNECT_{bound}_MS", 60_000)
    if wrong == "address":
        monkeypatch.setattr("aspen.base.limits.NET_DIAL_MS", 50)
    a.book.add(b.id, nowhere if wrong == "address" else (no_such_host, 7300), "manual")
    assert a.send(b, b"lost")
    await a.wait_unreachable(b)
    assert not a.send(b, b"too soon")
    assert not a.resource_counts().connections


async def test_rfc8305_5_next_address_is_dialled_after_250_ms(a, b, nowhere):
    a.book.add(b.id, b.address, "gossip")
    a.book.add(b.id, nowhere, "manual")  # This source is more trusted, but the address is dead.
    started = time.monotonic()
    await a.deliver_to(b)
    assert time.monotonic() - started >= 0.24  # The event loop's clock has millisecond resolution.


@pytest.mark.parametrize(("host", "name"), [("127.0.0.1", "host_name"), ("::", "two_addresses")])
async def test_a_host_is_reached_at_whichever_of_its_addresses_works(request, start_peer, b, host, name):
    a = await start_peer(1, host=host)
    a.book.add(b.id, (request.getfixturevalue(name), b.address[1]), "manual")
    await a.deliver_to(b)


@pytest.mark.parametrize(("host", "near"), [("::1", "::1"), ("::", "127.0.0.1")])
async def test_ipv6_and_ipv4_on_one_socket(start_peer, host, near):
    a = await start_peer(1, host="::")
    b = await start_peer(2, host=host)
    a.book.add(b.id, (near, b.address[1]), "manual")
    await a.deliver_to(b)
    await b.deliver_to(a)
    assert b.book.addresses(a.id) == [(near, a.address[1])]


async def test_killed_peer_is_reconnected_as_soon_as_it_dials(start_peer, a, b):
    await a.add_peer(b).deliver_to(b)
    near, _ = await a.open_stream_to(b)
    b.kill()
    assert a.send(b, b"into the void")  # The sender hasn't noticed the crash yet.
    restarted = await start_peer(2, identity=b.identity)  # A new port rules out a stateless reset.
    restarted.add_peer(a).channel.dial(a.id)
    await a.wait_unreachable(b)  # The new incarnation shows that the old connection is dead.
    await assert_aborted(near.receive())
    await a.retry_until_delivered(restarted)
    again, far = await a.open_stream_to(restarted)
    await again.send(b"go on")
    assert await far.receive() == b"go on"


async def test_restarted_peer_sends_a_stateless_reset(turn_clock, start_peer, a, b):
    await a.add_peer(b).deliver_to(b)
    turn_clock(1)  # Age the connection.
    b.kill()
    restarted = await start_peer(2, identity=b.identity, port=b.address[1])
    assert a.send(b, b"to a process that is gone")
    await a.wait_unreachable(b)
    await a.retry_until_delivered(restarted)


async def test_keepalive_preserves_idle_connections_and_dead_peers_time_out(turn_clock, a, b):
    near, _ = await a.add_peer(b).open_stream_to(b)
    for _ in range(9):  # The idle timeout is 120 s.
        turn_clock(20)
        await eventually(lambda: a.endpoint.connections()[0].silent_s < 20, "a ping is answered")
    assert a.unreachable.empty()
    b.kill()
    await eventually(lambda: turn_clock(120) or not a.unreachable.empty())
    assert a.endpoint.connections() == []
    await assert_aborted(near.receive())


async def test_send_fails_when_the_backlog_is_full(a, b, monkeypatch):
    monkeypatch.setattr("aspen.peers.link.NET_SEND_BACKLOG_BYTES", 1_000_000)
    await a.add_peer(b).deliver_to(b)
    b.kill()
    accepted = [a.send(b, bytes(100_000)) for _ in range(11)]
    assert accepted.index(False) in (9, 10)  # The hello may still be unacknowledged.
    await a.wait_unreachable(b)


async def test_backlog_is_limited_before_a_connection_exists(a, b):
    assert not b.send(a, b"lost")
    await b.wait_unreachable(a)
    assert a.add_peer(b).send(b, bytes(NET_DIAL_BACKLOG_BYTES))
    assert not a.send(b, b"one more")


async def test_keys_are_updated_before_the_packet_limit(a, b, monkeypatch):
    monkeypatch.setattr("aspen.transport.quic.driver.NET_KEY_PACKETS", 20)
    secrets = set()
    for _ in range(100):
        await a.add_peer(b).deliver_to(b)
        secrets.add(a.sending_key())
    assert len(secrets) > 2


async def test_stale_links_are_evicted(a, b):
    assert not any(a.channel.send(b"%32d" % n, [b"nobody"]) for n in range(NET_CONNECTIONS + 2))
    await a.add_peer(b).deliver_to(b)
    assert a.resource_counts().links == NET_CONNECTIONS


async def test_close_notifies_peers_and_releases_the_port(start_peer, a, b):
    await a.add_peer(b).deliver_to(b)
    await b.endpoint.close()
    await a.wait_unreachable(b)
    assert not a.endpoint.connections()
    assert not b.add_peer(a).send(a, b"late")
    assert (await start_peer(2, port=b.address[1])).address == b.address


async def test_failing_frame_handler_does_not_break_the_connection(start_peer, a):
    def on_frame(peer, frame):
        assert frame != b"too much"
        b.inbox.put_nowait((peer, frame))

    b = await start_peer(2, on_frame=on_frame)
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    await a.add_peer(b).deliver_to(b)
    a.send(b, b"too much")
    await eventually(lambda: errors)
    await a.deliver_to(b)
    await b.deliver_to(a)
