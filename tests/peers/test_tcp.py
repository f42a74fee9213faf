"""TCP connections alongside QUIC: frames use them while they work, and only members can open them."""

import asyncio
import socket
from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest

from aspen.base.limits import NET_STREAMS, NET_UNAUTHENTICATED
from aspen.peers.records import NET_TCP_RECORD_BYTES, OPENING_BYTES, TOKEN_BYTES, Offer, RecordEncryptor
from tests.support.e2e.tcp_wire import TcpProxy
from tests.support.net.peers import all_use_tcp, assert_aborted, soon
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

SILENCE_MS = 20_000


@pytest.fixture
def wire(monkeypatch):
    """Return a TCP proxy, and direct all offers made during the test through it."""
    monkeypatch.setattr("aspen.peers.tcp.NET_TCP_RETRY_MIN_MS", 20)
    wire = TcpProxy()
    new = Offer.new

    def through(port: int) -> Offer:
        wire.to = port
        return new(wire.port)

    wire.offers = Mock(side_effect=through)
    monkeypatch.setattr(Offer, "new", wire.offers)
    yield wire
    wire.close()


async def connect_over_tcp(start_peer, host="127.0.0.1", dialled="127.0.0.1"):
    """Return two test peers, the first connected to the second over TCP."""
    a = await start_peer(1, host=host, tcp_timeout_ms=SILENCE_MS)
    while True:
        b = await start_peer(2, host=host, tcp_timeout_ms=SILENCE_MS)
        with suppress(OSError):  # Another process may be using this port number for TCP.
            b.endpoint.accept_tcp()
            break
    a.book.add(b.id, (dialled, b.address[1]), "manual")
    await a.deliver_to(b)
    await a.uses_tcp()
    return a, b


@pytest.fixture
async def pair(start_peer):
    return await connect_over_tcp(start_peer)


async def test_tcp_delivers_frames_and_streams_encrypted_and_in_order(wire, pair):
    a, b = pair
    frames = [b"readable %d " % n * (1 + n % 50) for n in range(2000)] + [bytes(3 * NET_TCP_RECORD_BYTES)]
    for start in range(0, len(frames), 100):
        assert a.send(b, *frames[start : start + 100])
        await asyncio.sleep(0)
    received = [await soon(b.inbox.get()) for _ in frames]
    assert [frame for _, frame in received] == frames
    assert {(peer.node_id, peer.endpoint_id) for peer, _ in received} == {(1, a.id)}
    assert sum(map(len, wire.carried)) > sum(map(len, frames))  # All frames went over TCP.

    ours, theirs = await a.open_stream_to(b)
    assert all_use_tcp(ours, theirs)
    await ours.send(b"readable question")
    assert await theirs.receive() == b"readable question"
    for number in range(10):
        answer = b"readable answer %d" % number * 15_000
        assert (await asyncio.gather(ours.receive(), theirs.send(answer), a.deliver_to(b)))[0] == answer
    theirs.close()
    await assert_aborted(ours.receive())  # A TCP stream never ends cleanly.
    ours.close()
    carried = b"".join(wire.carried)
    assert not any(text in carried for text in (b"readable", bytes(32), a.id, b.id))


@pytest.mark.parametrize(("host", "dialled"), [("::1", "::1"), ("::", "127.0.0.1")])
async def test_large_frames_arrive_over_ipv6_and_dual_stack(start_peer, host, dialled):
    a, b = await connect_over_tcp(start_peer, host, dialled)
    await a.deliver_to(b, *(bytes([n]) * 3_000_000 for n in range(3)))


async def test_tcp_failure_is_reported_and_falls_back_to_quic(wire, pair):
    a, b = pair
    wire.cut()
    await a.wait_unreachable(b)  # The report makes Raft resend the lost messages.
    await a.deliver_to(b, b"after the cut")
    await a.uses_tcp()
    carried = len(wire.carried)
    await a.deliver_to(b, b"by TCP again")
    assert len(wire.carried) > carried

    wire.is_open = False
    ours, theirs = await a.open_stream_to(b)
    assert not all_use_tcp(ours)
    await ours.send(b"by QUIC")
    assert await theirs.receive() == b"by QUIC"
    wire.cut()
    await a.uses_tcp(False)
    offers = wire.offers.call_count
    await eventually(lambda: wire.offers.call_count > offers + 1, "the dialler keeps retrying")
    await a.deliver_to(b)
    assert len(wire.onward) == 2


async def test_only_repeatable_unacknowledged_frames_are_resent(pair):
    a, b = pair
    assert a.tcp_socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == SILENCE_MS  # tcp(7)
    assert a.tcp_socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    await a.deliver_to(b, b"again: acknowledged")
    await a.tcp_breaks_after(a.deliver_to(b, b"once", b"again: 1", b"again: 2"))
    await a.wait_unreachable(b)
    assert a.send(b, b"last")
    assert [await b.next_frame() for _ in range(3)] == [b"again: 1", b"again: 2", b"last"]
    assert b.inbox.empty()


async def test_large_backlog_is_left_for_raft_to_resend(pair):
    a, b = pair
    await a.tcp_breaks_after(a.deliver_to(b, b"again: small", b"again: large" * 100_000))
    await a.wait_unreachable(b)
    assert a.send(b, b"last")
    assert [await b.next_frame() for _ in range(2)] == [b"again: small", b"last"]


async def test_connections_leave_from_the_configured_address(start_peer):
    _, b = await connect_over_tcp(start_peer, "127.0.0.2", "127.0.0.2")
    assert b.tcp_socket().getpeername()[0] == "127.0.0.2"  # The kernel would choose 127.0.0.1.


@pytest.mark.parametrize("backlog", [bytes(100_000), b"overdue"], ids=["large", "overdue"])
async def test_urgent_frame_overtakes_a_backlog_on_tcp(pair, backlog):
    a, b = pair
    await a.deliver_to(b)
    with a.tcp_stalled(is_overdue=backlog == b"overdue"):
        assert a.send(b, backlog)
        assert a.send(b, b"ordinary", b"urgent")
        assert await b.next_frame() == b"urgent"
    assert [await b.next_frame() for _ in range(2)] == [backlog, b"ordinary"]


async def test_urgent_frame_stays_on_an_idle_tcp_connection(wire, pair):
    a, b = pair
    carried = len(wire.carried)
    await a.deliver_to(b, b"urgent")
    assert len(wire.carried) > carried


@pytest.mark.parametrize("is_old_peer", [False, True])
async def test_urgent_frame_overtakes_a_backlog_on_quic_unless_the_peer_is_old(a, b, is_old_peer):
    await a.add_peer(b).deliver_to(b)
    if is_old_peer:
        a.connection.quic._remote_max_datagram_frame_size = None
    large = bytes(2_000_000)
    assert a.send(b, large)
    a.channel.flush_links()
    assert a.send(b, b"ordinary", b"urgent")
    received = [await b.next_frame() for _ in range(3)]
    assert received.index(b"urgent") == (1 if is_old_peer else 0)
    assert received[2] == b"ordinary"


async def test_new_tcp_connection_does_not_overtake_the_frames_on_quic(wire, pair):
    a, b = pair
    wire.is_open = False
    wire.cut()
    await a.uses_tcp(False)
    large = bytes(100_000)
    with a.frame_stream_stalled():
        assert a.send(b, large)
        wire.is_open = True
        await a.uses_tcp()
        assert a.send(b, b"later", b"urgent")
        assert await b.next_frame() == b"urgent"
    assert [await b.next_frame() for _ in range(2)] == [large, b"later"]


async def test_datagram_frame_is_refused_before_authentication(b, raw_client):
    client = await raw_client(b)
    client.quic.send_datagram_frame(b"urgent")
    client.protocol.transmit()
    assert await client.closed_by_peer() == "malformed"
    assert b.inbox.empty()


async def test_quic_is_used_without_a_tcp_listener_or_the_setting(start_peer, a, b):
    tcp_peer = await start_peer(3, tcp_timeout_ms=SILENCE_MS)
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Like the endpoint, ignore TIME_WAIT.
        with suppress(OSError):  # The port is already in use.
            taken.bind(tcp_peer.address)
            taken.listen()
        with pytest.raises(OSError, match="in use"):
            tcp_peer.endpoint.accept_tcp()
    for dialler, listener in ((tcp_peer, b), (a, tcp_peer)):
        await dialler.add_peer(listener).deliver_to(listener)
        await assert_aborted(dialler.request_tcp_offer())
        await dialler.deliver_to(listener)
        assert not any(connection.uses_tcp for connection in dialler.endpoint.connections())


async def test_tcp_connection_closes_with_the_quic_connection(pair):
    a, b = pair
    receiver = b.tcp_socket()
    assert a.send(b, b"too late")
    b.channel.recheck(lambda peer: "removed")  # As when a member is removed or its key is replaced.
    await a.wait_for_refusal("removed")
    assert receiver.fileno() == -1
    assert b.inbox.empty()
    assert a.endpoint.connections() == []
    assert a.resource_counts().tcp == b.resource_counts().tcp == 0


async def test_tcp_streams_are_limited_and_tied_to_the_quic_connection(pair):
    a, b = pair
    streams = [end for _ in range(NET_STREAMS) for end in await a.open_stream_to(b)]
    assert all_use_tcp(*streams)
    assert not all_use_tcp(
        (await a.open_stream_to(b))[0]
    )  # This stream falls back to QUIC, which has its own limit.
    waiting = [asyncio.ensure_future(end.receive()) for end in streams[:2]]
    await asyncio.sleep(0)
    a.channel.hang_up(b.id)
    for end in waiting:
        await assert_aborted(end)
    ours, theirs = await a.open_stream_to(b)  # This dials, like a member that returns for a snapshot.
    assert all_use_tcp(ours)
    await a.uses_tcp()
    for end in (*streams, ours, theirs):
        end.close()


async def assert_closed_after(port: int, data: bytes, *, ends: bool = False) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    if ends:
        writer.write_eof()
    with suppress(ConnectionError):
        assert await soon(reader.read()) == b""
    writer.transport.abort()


async def test_clients_without_an_offer_get_a_closed_connection(wire, pair):
    a, b = pair
    await a.deliver_to(b, b"once")
    offer = await a.request_tcp_offer()
    valid = offer.token + RecordEncryptor(offer.dialler_key).encrypt(b"")
    wrong = (
        b"".join(data for data in wire.carried if len(data) != OPENING_BYTES - TOKEN_BYTES),  # A replay.
        b"GET / HTTP/1.1\r\nHost: aspen.example\r\nAccept: text/html, */*\r\n\r\n",
        bytes(OPENING_BYTES),
        bytes(TOKEN_BYTES) + valid[TOKEN_BYTES:],
        # The token alone is not enough, and this attempt consumes it.
        offer.token + RecordEncryptor(offer.listener_key).encrypt(b""),
        valid,
    )
    for count, data in enumerate(wrong, 1):
        await assert_closed_after(wire.to, data)
        assert b.endpoint.refusals["malformed"] == count
    await assert_closed_after(wire.to, b"half", ends=True)
    await a.wait_unreachable(
        b
    )  # Requesting an offer implies that the TCP connection is lost, so `b` closed it.
    await a.deliver_to(b, b"undisturbed")


async def test_garbage_from_a_member_closes_only_the_tcp_connection(wire, pair):
    a, b = pair
    wire.onward[0].sendall(bytes(100))
    await asyncio.gather(b.wait_for_refusal("malformed"), a.wait_unreachable(b))
    await a.deliver_to(b)
    await a.uses_tcp()


async def test_idle_clients_are_limited_and_time_out(pair, monkeypatch):
    (_, b) = pair
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.socket()) for _ in range(NET_UNAUTHENTICATED + 1)]
        for client in clients:
            client.setblocking(False)
            await loop.sock_connect(client, b.address)
        assert await soon(loop.sock_recv(clients[0], 1)) == b""  # The oldest client is evicted.
        with pytest.raises(BlockingIOError):
            clients[1].recv(1)
    monkeypatch.setattr("aspen.base.limits.NET_DIAL_MS", 50)
    await assert_closed_after(b.address[1], b"")


@pytest.mark.parametrize("iterations", range(6))
async def test_client_connecting_during_shutdown_is_closed(pair, iterations):
    _, b = pair
    with socket.create_connection(b.address, timeout=5) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await b.endpoint.close()
        with suppress(ConnectionError):
            assert client.recv(1) == b""
