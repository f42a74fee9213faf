"""TCP connections beside QUIC: frames take them while they work, and nobody else can."""

import asyncio
import socket
from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest

from aspen.limits import NET_STREAMS, NET_TCP_RECORD_BYTES, NET_UNAUTHENTICATED
from aspen.net.records import OPENING_BYTES, TOKEN_BYTES, Offer, Sealer
from tests.support.e2e.tcp_wire import TcpWire
from tests.support.net.peers import go_by_tcp, is_cut, soon, until

SILENCE_MS = 20_000


@pytest.fixture
def wire(monkeypatch):
    """All offers made while it is there lead through it."""
    monkeypatch.setattr("aspen.limits.NET_TCP_RETRY_MIN_MS", 20)
    wire, new = TcpWire(), Offer.new

    def through(port: int) -> Offer:
        wire.to = port
        return new(wire.port)

    wire.offers = Mock(side_effect=through)
    monkeypatch.setattr(Offer, "new", wire.offers)
    yield wire
    wire.close()


async def by_tcp(station, host="127.0.0.1", dialled="127.0.0.1"):
    """Two stations, the first connected to the second."""
    a = await station(1, host=host, tcp_silence_ms=SILENCE_MS)
    while True:
        b = await station(2, host=host, tcp_silence_ms=SILENCE_MS)
        with suppress(OSError):  # another process may use the port's number for a connection
            b.endpoint.accept_tcp()
            break
    a.book.add(b.id, (dialled, b.address[1]), "manual")
    await a.tells(b)
    await a.uses_tcp()
    return a, b


@pytest.fixture
async def pair(station):
    return await by_tcp(station)


async def test_frames_and_streams_go_by_tcp_in_order_and_once_and_nothing_is_readable(wire, pair):
    a, b = pair
    frames = [b"readable %d " % n * (1 + n % 50) for n in range(2000)] + [bytes(3 * NET_TCP_RECORD_BYTES)]
    for start in range(0, len(frames), 100):
        assert a.send(b, *frames[start : start + 100])
        await asyncio.sleep(0)
    heard = [await soon(b.heard.get()) for _ in frames]
    assert [frame for _, frame in heard] == frames
    assert {(peer.node_id, peer.endpoint_id) for peer, _ in heard} == {(1, a.id)}
    assert sum(map(len, wire.carried)) > sum(map(len, frames))  # all of it went this way

    ours, theirs = await a.opens(b)
    assert go_by_tcp(ours, theirs)
    await ours.send(b"readable question")
    assert await theirs.receive() == b"readable question"
    for number in range(10):
        answer = b"readable answer %d" % number * 15_000
        assert (await asyncio.gather(ours.receive(), theirs.send(answer), a.tells(b)))[0] == answer
    theirs.close()
    await is_cut(ours.receive())  # never a clean end
    ours.close()
    carried = b"".join(wire.carried)
    assert not any(text in carried for text in (b"readable", bytes(32), a.id, b.id))


@pytest.mark.parametrize(("host", "dialled"), [("::1", "::1"), ("::", "127.0.0.1")])
async def test_large_frames_arrive_whole_by_ipv6_and_between_the_families(station, host, dialled):
    a, b = await by_tcp(station, host, dialled)
    await a.tells(b, *(bytes([n]) * 3_000_000 for n in range(3)))


async def test_a_cut_is_reported_and_all_goes_by_quic_until_there_is_another_connection(wire, pair):
    a, b = pair
    wire.cut()
    await a.loses(b)  # so that Raft sends again what was lost
    await a.tells(b, b"after the cut")
    await a.uses_tcp()
    carried = len(wire.carried)
    await a.tells(b, b"by TCP again")
    assert len(wire.carried) > carried

    wire.is_open = False
    ours, theirs = await a.opens(b)
    assert not go_by_tcp(ours)
    await ours.send(b"by QUIC")
    assert await theirs.receive() == b"by QUIC"
    wire.cut()
    await a.uses_tcp(False)
    offers = wire.offers.call_count
    await until(lambda: wire.offers.call_count > offers + 1, "it tries again and again")
    await a.tells(b)
    assert len(wire.onward) == 2


async def test_of_what_is_not_acknowledged_only_what_may_arrive_twice_is_sent_again(pair):
    a, b = pair
    assert a.tcp_socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == SILENCE_MS  # tcp(7)
    assert a.tcp_socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    await a.tells(b, b"again: acknowledged")
    await a.tcp_breaks_after(a.tells(b, b"once", b"again: 1", b"again: 2"))
    await a.loses(b)
    assert a.send(b, b"last")
    assert [await b.hears() for _ in range(3)] == [b"again: 1", b"again: 2", b"last"]
    assert b.heard.empty()


async def test_without_a_listener_or_the_setting_frames_go_by_quic(station, a, b):
    willing = await station(3, tcp_silence_ms=SILENCE_MS)
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the endpoint's, past TIME_WAIT
        with suppress(OSError):  # then it is taken already
            taken.bind(willing.address)
            taken.listen()
        with pytest.raises(OSError, match="in use"):
            willing.endpoint.accept_tcp()
    for dialler, listener in ((willing, b), (a, willing)):
        await dialler.knows(listener).tells(listener)
        await is_cut(dialler.is_offered_tcp())
        await dialler.tells(listener)
        assert not any(each.uses_tcp for each in dialler.endpoint.connections())


async def test_it_ends_with_the_quic_connection(pair):
    a, b = pair
    receiver = b.tcp_socket()
    assert a.send(b, b"too late")
    b.channel.recheck(lambda peer: "removed")  # as when a member is removed, or its key replaced
    await a.refuses("removed")
    assert receiver.fileno() == -1
    assert b.heard.empty()
    assert a.endpoint.connections() == []
    assert a.holds().tcp == b.holds().tcp == 0


async def test_streams_are_few_end_with_the_quic_connection_and_go_by_tcp_before_frames_do(pair):
    a, b = pair
    streams = [end for _ in range(NET_STREAMS) for end in await a.opens(b)]
    assert go_by_tcp(*streams)
    assert not go_by_tcp((await a.opens(b))[0])  # QUIC has limits of its own
    waiting = [asyncio.ensure_future(end.receive()) for end in streams[:2]]
    await asyncio.sleep(0)
    a.channel.hang_up(b.id)
    for end in waiting:
        await is_cut(end)
    ours, theirs = await a.opens(b)  # dials: what a member that returns for a snapshot does
    assert go_by_tcp(ours)
    await a.uses_tcp()
    for end in (*streams, ours, theirs):
        end.close()


async def is_closed_for(port: int, data: bytes, *, ends: bool = False) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    if ends:
        writer.write_eof()
    with suppress(ConnectionError):
        assert await soon(reader.read()) == b""
    writer.transport.abort()


async def test_clients_without_an_offer_get_a_closed_connection(wire, pair):
    a, b = pair
    await a.tells(b, b"once")
    offer = await a.is_offered_tcp()
    valid = offer.token + Sealer(offer.dialler_key).seal(b"")
    wrong = (
        b"".join(data for data in wire.carried if len(data) != OPENING_BYTES - TOKEN_BYTES),  # captured
        b"GET / HTTP/1.1\r\nHost: aspen.example\r\nAccept: text/html, */*\r\n\r\n",
        bytes(OPENING_BYTES),
        bytes(TOKEN_BYTES) + valid[TOKEN_BYTES:],
        offer.token + Sealer(offer.listener_key).seal(b""),  # the token alone doesn't do, and is used up now
        valid,
    )
    for count, data in enumerate(wrong, 1):
        await is_closed_for(wire.to, data)
        assert b.endpoint.refusals["malformed"] == count
    await is_closed_for(wire.to, b"half", ends=True)
    await a.loses(b)  # who asks for an offer says that its TCP connection is lost, so `b` has closed that
    await a.tells(b, b"undisturbed")


async def test_garbage_of_a_member_ends_the_tcp_connection_only(wire, pair):
    a, b = pair
    wire.onward[0].sendall(bytes(100))
    await asyncio.gather(b.refuses("malformed"), a.loses(b))
    await a.tells(b)
    await a.uses_tcp()


async def test_silent_clients_are_few_and_have_little_time(pair, monkeypatch):
    (_, b), loop = pair, asyncio.get_running_loop()
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.socket()) for _ in range(NET_UNAUTHENTICATED + 1)]
        for client in clients:
            client.setblocking(False)
            await loop.sock_connect(client, b.address)
        assert await soon(loop.sock_recv(clients[0], 1)) == b""  # the oldest makes room
        with pytest.raises(BlockingIOError):
            clients[1].recv(1)
    monkeypatch.setattr("aspen.limits.NET_DIAL_MS", 50)
    await is_closed_for(b.address[1], b"")


@pytest.mark.parametrize("turns", range(6))
async def test_a_client_that_comes_while_the_endpoint_closes_is_not_left_open(pair, turns):
    _, b = pair
    with socket.create_connection(b.address, timeout=5) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        await b.endpoint.close()
        with suppress(ConnectionError):
            assert client.recv(1) == b""
