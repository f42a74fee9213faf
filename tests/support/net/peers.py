"""Test peers: an endpoint that records what it receives, and a raw QUIC client.

Access to the endpoint's internals is concentrated in this module.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from aioquic.asyncio import connect
from aioquic.quic.events import StreamReset
from aioquic.tls import Epoch

from aspen.identity import ClusterSecrets, Identity
from aspen.peers import endpoint
from aspen.peers.address_book import AddressBook
from aspen.peers.channel import Service
from aspen.peers.handshake import Credentials, DiallerHandshake, Hello
from aspen.peers.records import Offer
from aspen.peers.tcp import TcpStream
from aspen.transport.quic.internals import configuration
from tests.support.waiting import eventually

COOKIE = "a cookie for tests only"
CLUSTER_ID = b"C" * 16
FRAMES = 2  # The dialler's first unidirectional stream.
RAFT = "aspen-raft/1"
PROTOCOLS = {value for name, value in vars(endpoint).items() if name.startswith("ALPN_")}


def framed(frame: bytes) -> bytes:
    return len(frame).to_bytes(4, "big") + frame


def all_use_tcp(*streams) -> bool:
    return all(isinstance(stream, TcpStream) for stream in streams)


async def soon(awaitable):
    async with asyncio.timeout(30):
        return await awaitable


async def assert_aborted(awaitable, reason=None):
    with pytest.raises(ConnectionError, match=reason):
        await soon(awaitable)


@pytest.fixture
def nowhere():
    """Yield a UDP address that accepts datagrams but never replies."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield silent.getsockname()


@pytest.fixture
def no_such_host(monkeypatch):
    """Return a host name that fails to resolve without querying a resolver."""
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


class Peer:
    """An endpoint that records everything it receives."""

    def __init__(self, node_id: int, *, cookie=COOKIE, cluster_id=CLUSTER_ID, version=1, **options) -> None:
        """`options` accepts `identity`, `relay`, `idle_ms`, `datagram_bytes` and `tcp_timeout_ms`.

        Any other option is passed to `Service`.
        """
        self.identity = options.pop("identity", None) or Identity.generate()
        self.id = self.identity.endpoint_id
        self.hello = Hello(version, cluster_id, node_id, os.urandom(8))
        self.inbox = asyncio.Queue()
        self.unreachable = asyncio.Queue()
        self.opened = asyncio.Queue()
        self.book = AddressBook()
        self.refused_by = []
        relay = options.pop("relay", None)
        datagram_bytes = options.pop("datagram_bytes", None)
        limit_overrides = {"NET_IDLE_MS": options.pop("idle_ms", 120_000)}
        limit_overrides["NET_LOOPBACK_DATAGRAM_BYTES"] = (
            datagram_bytes or endpoint.NET_LOOPBACK_DATAGRAM_BYTES
        )
        defaults = {
            "alpn": RAFT,
            "admit": lambda peer: None if peer.cluster_id == cluster_id else "foreign_cluster",
            "may_repeat": lambda frame: frame.startswith(b"again"),
            "is_urgent": lambda frame: frame == b"urgent",
            "on_frame": lambda peer, frame: self.inbox.put_nowait((peer, frame)),
            "on_unreachable": self.unreachable.put_nowait,
            "on_stream": self._hold,
            "on_refused": lambda *refusal: self.refused_by.append(refusal),
        }
        silence_ms = options.pop("tcp_timeout_ms", 0)
        service = Service(
            hello=lambda: self.hello, uses_tcp=True, needs_secret=bool(cookie), **defaults | options
        )
        with patch.multiple(endpoint, **limit_overrides):
            self.endpoint = endpoint.Endpoint(
                identity=self.identity,
                cluster_secrets=cookie and ClusterSecrets.of([cookie]),
                address_book=self.book,
                relays=relay and relay.serve(self),
                tcp_timeout_ms=silence_ms,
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

    async def open_stream_to(self, other: Peer):
        """Open a stream to `other` and return its local and remote ends."""
        ours = await soon(self.channel.open_stream(other.id))
        peer, theirs = await soon(other.opened.get())
        assert (peer.node_id, peer.endpoint_id) == (self.hello.node_id, self.id)
        return ours, theirs

    def add_peer(self, other: Peer) -> Peer:
        self.book.add(other.id, other.address, "manual")
        return self

    def send(self, other: Peer, *frames: bytes) -> bool:
        return self.channel.send(other.id, frames)

    async def next_frame(self) -> bytes:
        return (await soon(self.inbox.get()))[1]

    async def deliver_to(self, other: Peer, *frames: bytes) -> None:
        """Send the frames and assert that they are the next ones that `other` receives."""
        frames = frames or (b"hello",)
        for frame in frames:
            assert self.send(other, frame)
        assert tuple([await other.next_frame() for _ in frames]) == frames

    async def retry_until_delivered(self, other: Peer) -> None:
        """Retry, as Raft would, until a frame reaches `other`."""
        await eventually(lambda: self.send(other, b"there?"))
        assert await other.next_frame() == b"there?"

    async def wait_unreachable(self, other: Peer) -> None:
        """Wait until `other` is reported unreachable."""
        while await soon(self.unreachable.get()) != other.id:
            pass

    async def wait_for_refusal(self, code: str, times: int = 1) -> None:
        await eventually(lambda: self.endpoint.refusals[code] >= times, code)

    async def uses_tcp(self, expected: bool = True) -> None:
        await eventually(
            lambda: any(connection.uses_tcp for connection in self.endpoint.connections()) == expected
        )

    def paths(self) -> set[str]:
        """Return the path of each authenticated connection: `direct` or the NAT relay's URL."""
        return {status.relay or "direct" for status in self.endpoint.connections()}

    # The following methods use the endpoint's internals.

    def resource_counts(self) -> SimpleNamespace:
        """Count the resources that must not leak, including unauthenticated connections."""
        connections = self.endpoint.tracked
        tcp = self.endpoint._tcp
        return SimpleNamespace(
            connections=len(connections),
            connection_ids=len(self.endpoint._by_id),
            links=len(self.channel._links),
            replaced=len(self.channel._dialler._retiring),
            streams=sum(len(connection.streams._streams) for connection in connections),
            tcp=len(tcp._dial_tasks) + len(tcp._receivers),
        )

    @property
    def connection(self):
        """The endpoint's only connection."""
        (connection,) = self.endpoint.tracked
        return connection

    def sending_key(self) -> bytes:
        return self.connection.quic._cryptos[Epoch.ONE_RTT].send.secret

    def received_bytes(self, stream) -> SimpleNamespace:
        """Return the bytes `arrived` on the stream, and the bytes `used` and `freed` in the receive
        window."""
        quic = self.connection.quic
        arrived = stream._read_bytes + len(stream._unread)
        return SimpleNamespace(
            arrived=arrived, used=quic._receive_window.used, freed=quic._local_max_data_consumed
        )

    def start_handshake(self, other: Peer) -> None:
        self.endpoint._dial(RAFT, other.id, other.address)

    def tap(self, carry) -> None:
        """Route all further outgoing datagrams through `carry(wire, datagram, address)`."""
        wire = partial(self.endpoint._send, ancillary=())
        self.endpoint._send = lambda datagram, address, ancillary: carry(wire, datagram, address)

    def kill(self) -> None:
        """Simulate a killed process: release the port without notifying any peer."""
        with self.endpoint._socket as udp:
            asyncio.get_running_loop().remove_reader(udp.fileno())
        self.endpoint._socket = None

    def tcp_socket(self) -> socket.socket:
        return (self.connection.tcp or self.endpoint._tcp._receivers[self.connection])._socket

    async def tcp_breaks_after(self, sending) -> None:
        """Break the TCP connection so that only the frames of `sending` are unacknowledged."""
        sender = self.connection.tcp
        await eventually(lambda: sender._forget_acknowledged() or not sender._unacknowledged)
        with patch("aspen.peers.tcp.send_queue_bytes", return_value=2**30):
            await sending
            sender.give_up()

    @contextmanager
    def tcp_stalled(self, *, is_overdue: bool):
        """Transmit nothing over TCP during the block. With `is_overdue`, all data counts as old at once."""
        sender = self.connection.tcp
        with patch.multiple(sender, _is_started=False, _overdue_s=-1 if is_overdue else 3_600):
            yield
        sender.start()

    @contextmanager
    def frame_stream_stalled(self):
        """Transmit nothing on the QUIC stream for frames during the block."""
        quic = self.connection.quic
        with patch.object(quic._streams[FRAMES], "is_blocked", True):
            yield
        quic._queue_stream(quic._streams[FRAMES])
        self.endpoint.mark_dirty(self.connection)

    async def request_tcp_offer(self) -> Offer:
        """Request a TCP offer as a member would, and return it unused."""
        dialled = next(connection for connection in self.endpoint.tracked if connection.dialled)
        with closing(dialled.streams.open(b"\x02")) as stream:
            return Offer.decode(await soon(stream.receive()))


def visitor(key: bytes, address, alpn: str, node_id: int = 0, cluster_id=bytes(16), **options):
    """Return an async context manager for a test peer that knows the address of a real node."""
    defaults = {"alpn": alpn, "admit": lambda _: None, "idle_ms": endpoint.NET_IDLE_MS}
    peer = Peer(node_id, cluster_id=cluster_id, **defaults | options)
    peer.book.add(key, address, "manual")
    return peer.at()


class InMemoryRelay:
    """An in-memory NAT relay that records the datagrams it forwards."""

    URL = "wss://relay.example.com/relay"

    def __init__(self) -> None:
        self.carried = []
        self.works = True
        self.peers = {}
        self.candidate_relays = Mock(side_effect=lambda _: [self.URL] if self.works else [])

    def serve(self, peer: Peer, as_id: bytes = b""):
        sender = as_id or peer.id
        self.peers[sender] = peer

        def send(relay: str, to: bytes, datagram: bytes) -> None:
            assert relay == self.URL
            self.carried.append(datagram)
            if self.works and to in self.peers:
                deliver = self.peers[to].endpoint.receive_relayed_datagram
                asyncio.get_running_loop().call_soon(deliver, relay, sender, datagram)

        return SimpleNamespace(send=send, candidate_relays=self.candidate_relays)


class RawQuicClient:
    """A QUIC client that sends whatever a test wants, on any stream."""

    def __init__(self, protocol, target: Peer) -> None:
        self.protocol = protocol
        self.quic = protocol._quic
        self.target = target
        self.received = asyncio.Queue()
        self.resets = asyncio.Queue()
        protocol.quic_event_received = self._note

    @classmethod
    async def dial(cls, stack: AsyncExitStack, target: Peer, alpn: str = RAFT) -> RawQuicClient:
        """Connect and complete the TLS handshake, but not the cluster handshake."""
        connecting = connect(*target.address, configuration=configuration([alpn], 60))
        return cls(await stack.enter_async_context(connecting), target)

    def _note(self, event) -> None:
        if isinstance(event, StreamReset):
            self.resets.put_nowait(event.stream_id)
        if getattr(event, "data", None):
            self.received.put_nowait(event.data)

    def handshake(self, cookie: str = COOKIE) -> DiallerHandshake:
        hello = Hello(1, CLUSTER_ID, 9, os.urandom(8))
        cookies = ClusterSecrets.of([cookie])
        credentials = Credentials(Identity.generate(), cookies, lambda: hello, lambda peer: None)
        return DiallerHandshake(credentials, RAFT, os.urandom(32), self.target.id)

    async def authenticate(self) -> RawQuicClient:
        """Authenticate as a cluster member, and save the messages sent in `handshake_messages`."""
        handshake = self.handshake()
        first = handshake.start()
        self.handshake_messages = first, handshake.receive(await self.exchange(first))
        handshake.receive(await self.exchange(self.handshake_messages[1]))
        assert handshake.peer is not None
        return self

    def write(self, stream_id: int, data: bytes, *, ends: bool = False) -> None:
        self.quic.send_stream_data(stream_id, data, ends)
        self.protocol.transmit()

    def write_delayed(self, stream_id: int, data: bytes) -> Callable[[], object]:
        """Like `write`, but hold the datagrams until the returned function is called."""
        with patch.object(self.protocol, "_transport") as held:
            self.write(stream_id, data)
        return lambda: [self.protocol._transport.sendto(*sent.args) for sent in held.sendto.mock_calls]

    async def exchange(self, data: bytes) -> bytes:
        self.write(0, data)
        return await soon(self.received.get())

    async def closed_by_peer(self) -> str:
        """Wait for the peer to close the connection, and return its reason."""
        await soon(self.protocol.wait_closed())
        return self.quic.closing_event.reason_phrase
