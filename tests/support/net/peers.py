"""An endpoint that remembers what it heard, and a stranger who speaks QUIC but not our manners.

Only this module knows what an endpoint is made of.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from aioquic.asyncio import connect
from aioquic.quic.events import StreamReset
from aioquic.tls import Epoch

from aspen import limits
from aspen.identity import ClusterSecrets, Identity
from aspen.net import endpoint
from aspen.net.address_book import AddressBook
from aspen.net.channel import Service
from aspen.net.handshake import Credentials, DiallerHandshake, Hello
from aspen.net.quic_internals import configuration
from aspen.net.records import Offer
from aspen.net.tcp import TcpStream

COOKIE = "a cookie for tests only"
CLUSTER_ID = b"C" * 16
FRAMES = 2  # the dialler's first unidirectional stream
RAFT = "aspen-raft/1"
PROTOCOLS = {value for name, value in vars(endpoint).items() if name.startswith("ALPN_")}


def framed(frame: bytes) -> bytes:
    return len(frame).to_bytes(4, "big") + frame


def go_by_tcp(*streams) -> bool:
    return all(isinstance(stream, TcpStream) for stream in streams)


async def soon(awaitable):
    async with asyncio.timeout(30):
        return await awaitable


async def until(condition: Callable[[], object], what: str = "") -> None:
    """For counters and flags, which can't be awaited."""
    for _ in range(6_000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"not within a minute: {what}")


async def is_cut(awaitable, reason=None):
    with pytest.raises(ConnectionError, match=reason):
        await soon(awaitable)


@pytest.fixture
def nowhere():
    """An address that takes datagrams and answers none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield silent.getsockname()


@pytest.fixture
def no_such_host(monkeypatch):
    """A name without addresses, for which no resolver is asked."""
    resolve = socket.getaddrinfo

    def refuse(host, *arguments, **options):
        if host == "absent.invalid":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    return "absent.invalid"


@pytest.fixture
async def stack():
    async with AsyncExitStack() as opened:
        yield opened


class Station:
    """An endpoint and everything it has heard."""

    def __init__(self, node_id: int, *, cookie=COOKIE, cluster_id=CLUSTER_ID, version=1, **given) -> None:
        """`given`: `identity`, `relay`, `idle_ms`, `datagram_bytes`, `tcp_silence_ms`, those of a service."""
        self.identity = given.pop("identity", None) or Identity.generate()
        self.id, self.hello = self.identity.endpoint_id, Hello(version, cluster_id, node_id, os.urandom(8))
        self.heard, self.unreachable, self.opened = asyncio.Queue(), asyncio.Queue(), asyncio.Queue()
        self.book, self.refused_by = AddressBook(), []
        relay, datagram_bytes = given.pop("relay", None), given.pop("datagram_bytes", None)
        shorter = {"NET_IDLE_MS": given.pop("idle_ms", 120_000)}
        shorter["NET_LOOPBACK_DATAGRAM_BYTES"] = datagram_bytes or limits.NET_LOOPBACK_DATAGRAM_BYTES
        usual = {
            "alpn": RAFT,
            "admit": lambda peer: None if peer.cluster_id == cluster_id else "foreign_cluster",
            "may_repeat": lambda frame: frame.startswith(b"again"),
            "on_frame": lambda peer, frame: self.heard.put_nowait((peer, frame)),
            "on_unreachable": self.unreachable.put_nowait,
            "on_stream": self._hold,
            "on_refused": lambda *refusal: self.refused_by.append(refusal),
        }
        silence_ms = given.pop("tcp_silence_ms", 0)
        service = Service(hello=lambda: self.hello, uses_tcp=True, needs_secret=bool(cookie), **usual | given)
        with patch.multiple(limits, **shorter):
            self.endpoint = endpoint.Endpoint(
                identity=self.identity,
                cookies=cookie and ClusterSecrets.of([cookie]),
                address_book=self.book,
                relays=relay and relay.serve(self),
                tcp_silence_ms=silence_ms,
            )
        self.channel = self.endpoint.serve(service)

    @asynccontextmanager
    async def at(self, host: str = "127.0.0.1", port: int = 0):
        self.address = await self.endpoint.start(host, port)
        try:
            yield self
        finally:
            await self.endpoint.close()

    async def _hold(self, peer, stream) -> None:
        self.opened.put_nowait((peer, stream))
        await asyncio.Event().wait()

    async def opens(self, other: Station):
        """A stream to `other`: this end and that."""
        ours = await soon(self.channel.open_stream(other.id))
        peer, theirs = await soon(other.opened.get())
        assert (peer.node_id, peer.endpoint_id) == (self.hello.node_id, self.id)
        return ours, theirs

    def knows(self, other: Station) -> Station:
        self.book.add(other.id, other.address, "manual")
        return self

    def send(self, other: Station, *frames: bytes) -> bool:
        return self.channel.send(other.id, frames)

    async def hears(self) -> bytes:
        return (await soon(self.heard.get()))[1]

    async def tells(self, other: Station, *frames: bytes) -> None:
        """The frames are taken, and are the next that `other` hears."""
        frames = frames or (b"hello",)
        for frame in frames:
            assert self.send(other, frame)
        assert tuple([await other.hears() for _ in frames]) == frames

    async def gets_through(self, other: Station) -> None:
        """Sends again and again, as Raft would, until there is a way."""
        await until(lambda: self.send(other, b"there?"))
        assert await other.hears() == b"there?"

    async def loses(self, other: Station) -> None:
        """Returns once `other` was reported unreachable."""
        while await soon(self.unreachable.get()) != other.id:
            pass

    async def refuses(self, code: str, times: int = 1) -> None:
        await until(lambda: self.endpoint.refusals[code] >= times, code)

    async def uses_tcp(self, expected: bool = True) -> None:
        await until(lambda: any(each.uses_tcp for each in self.endpoint.connections()) == expected)

    def paths(self) -> set[str]:
        """Of all proven connections: `direct`, or the relay's URL."""
        return {status.relay or "direct" for status in self.endpoint.connections()}

    # What can't be seen or done from outside.

    def holds(self) -> SimpleNamespace:
        """How many it has of what must not pile up; unproven connections count, too."""
        connections, tcp = self.endpoint.held, self.endpoint._tcp
        return SimpleNamespace(
            connections=len(connections),
            connection_ids=len(self.endpoint._by_id),
            links=len(self.channel._links),
            replaced=len(self.channel._dialler._retiring),
            streams=sum(len(each.streams._streams) for each in connections),
            tcp=len(tcp._diallers) + len(tcp._receivers),
        )

    @property
    def connection(self):
        """The only one."""
        (connection,) = self.endpoint.held
        return connection

    def sending_key(self) -> bytes:
        return self.connection.quic._cryptos[Epoch.ONE_RTT].send.secret

    def received_bytes(self, stream) -> SimpleNamespace:
        """What has `arrived` on the stream; what is `used` of the connection's window, and `freed` again."""
        window = self.connection.quic._receive_window
        arrived = stream._read_bytes + len(stream._unread)
        return SimpleNamespace(arrived=arrived, used=window.used, freed=window._handled)

    def begins_handshake(self, other: Station) -> None:
        self.endpoint._dial(RAFT, other.id, other.address)

    def tap(self, carry) -> None:
        """From now on its datagrams go to `carry(wire, datagram, address)`."""
        wire = partial(self.endpoint._send, ancillary=())
        self.endpoint._send = lambda datagram, address, ancillary: carry(wire, datagram, address)

    def kill(self) -> None:
        """End without a word, as a killed process does: the port is free, nobody was told."""
        with self.endpoint._socket as udp:
            asyncio.get_running_loop().remove_reader(udp.fileno())
        self.endpoint._socket = None

    def tcp_socket(self) -> socket.socket:
        return (self.connection.tcp or self.endpoint._tcp._receivers[self.connection])._socket

    async def tcp_breaks_after(self, sending) -> None:
        """All that was sent so far is acknowledged, and nothing of `sending`."""
        sender = self.connection.tcp
        await until(lambda: sender._forget_acknowledged() or not sender._unacknowledged)
        with patch("aspen.net.tcp.ioctl", lambda *_: b"\x40" * 4):
            await sending
            sender.give_up()

    async def is_offered_tcp(self) -> Offer:
        """An offer that nobody has used, asked for as a member with the setting does."""
        dialled = next(each for each in self.endpoint.held if each.dialled)
        with closing(dialled.streams.open(b"\x02")) as stream:
            return Offer.decode(await soon(stream.receive()))


def visitor(key: bytes, address, alpn: str, node_id: int = 0, cluster_id=bytes(16), **given):
    """A station, for `async with`, that knows where a whole node is."""
    usual = {"alpn": alpn, "admit": lambda _: None, "idle_ms": limits.NET_IDLE_MS}
    station = Station(node_id, cluster_id=cluster_id, **usual | given)
    station.book.add(key, address, "manual")
    return station.at()


class Carrier:
    """A relay without a network: whom it serves is in this process, and it remembers what it carried."""

    URL = "wss://relay.example.com/relay"

    def __init__(self) -> None:
        self.carried, self.works, self.stations = [], True, {}
        self.ways_to = Mock(side_effect=lambda _: [self.URL] if self.works else [])

    def serve(self, station: Station, as_id: bytes = b""):
        sender = as_id or station.id
        self.stations[sender] = station

        def send(relay: str, to: bytes, datagram: bytes) -> None:
            assert relay == self.URL
            self.carried.append(datagram)
            if self.works and to in self.stations:
                deliver = self.stations[to].endpoint.relayed
                asyncio.get_running_loop().call_soon(deliver, relay, sender, datagram)

        return SimpleNamespace(send=send, ways_to=self.ways_to)


class Stranger:
    """A QUIC client that sends whatever a test wants, on any stream."""

    def __init__(self, protocol, target: Station) -> None:
        self.protocol, self.quic, self.target = protocol, protocol._quic, target
        self.received, self.resets = asyncio.Queue(), asyncio.Queue()
        protocol.quic_event_received = self._note

    @classmethod
    async def dials(cls, stack: AsyncExitStack, target: Station, alpn: str = RAFT) -> Stranger:
        """TLS is finished, nothing else."""
        connecting = connect(*target.address, configuration=configuration([alpn], 60))
        return cls(await stack.enter_async_context(connecting), target)

    def _note(self, event) -> None:
        if isinstance(event, StreamReset):
            self.resets.put_nowait(event.stream_id)
        if getattr(event, "data", None):
            self.received.put_nowait(event.data)

    def handshake(self, cookie: str = COOKIE) -> DiallerHandshake:
        hello, cookies = Hello(1, CLUSTER_ID, 9, os.urandom(8)), ClusterSecrets.of([cookie])
        credentials = Credentials(Identity.generate(), cookies, lambda: hello, lambda peer: None)
        return DiallerHandshake(credentials, RAFT, os.urandom(32), self.target.id)

    async def joins(self) -> Stranger:
        """Prove to be a member of the cluster; `said` is what it took."""
        handshake = self.handshake()
        first = handshake.start()
        self.said = first, handshake.receive(await self.asks(first))
        handshake.receive(await self.asks(self.said[1]))
        assert handshake.peer is not None
        return self

    def write(self, stream_id: int, data: bytes, *, ends: bool = False) -> None:
        self.quic.send_stream_data(stream_id, data, ends)
        self.protocol.transmit()

    def holds_back(self, stream_id: int, data: bytes) -> Callable[[], object]:
        """As `write`, but the datagrams leave when the result is called."""
        with patch.object(self.protocol, "_transport") as held:
            self.write(stream_id, data)
        return lambda: [self.protocol._transport.sendto(*sent.args) for sent in held.sendto.mock_calls]

    async def asks(self, data: bytes) -> bytes:
        self.write(0, data)
        return await soon(self.received.get())

    async def closed_by_peer(self) -> str:
        """Why the other side closed the connection."""
        await soon(self.protocol.wait_closed())
        return self.quic._close_event.reason_phrase
