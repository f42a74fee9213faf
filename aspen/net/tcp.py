"""TCP connections that carry frames and streams between members, alongside their QUIC connections.

Sending a frame over TCP takes a fraction of the CPU time of QUIC, which is implemented in Python. QUIC still
authenticates the peers and delivers the keys (`aspen.net.records`). It also carries the frames whenever TCP
is unavailable: the peer is behind a NAT relay, does not support this protocol, or is unreachable over TCP.

The node that dialled the QUIC connection requests an offer and then connects over TCP to the same host. As on
the QUIC connection, only the dialler sends frames. The TCP connection is closed along with the QUIC
connection.

If TCP fails earlier, the dialler falls back to QUIC immediately. It first resends the unacknowledged frames
that are safe to deliver twice (`Service.may_repeat`). Frames can be reordered or lost in the process, which
Raft tolerates. TCP is then retried with exponential backoff.
"""

from __future__ import annotations

import asyncio
import random
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from fcntl import ioctl
from functools import partial
from termios import TIOCOUTQ
from typing import Protocol

import structlog

from aspen import limits
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.base.tasks import Tasks, accept
from aspen.errors import HandshakeError, invariant
from aspen.net import streams
from aspen.net.connection import NodeConnection
from aspen.net.driver import State
from aspen.net.records import EMPTY_BYTES, OPENING_BYTES, TOKEN_BYTES, Offer, Opener, Sealer
from aspen.net.refusals import Refusals
from aspen.net.udp import SocketAddress, describe, host_and_port

log = structlog.get_logger("aspen.net")


class Events(Protocol):
    """The callbacks through which TCP connections notify their protocol's channel."""

    def received(self, connection: NodeConnection, frames: list[bytes]) -> None: ...

    def accepted(self, connection: NodeConnection, stream: streams.FrameStream) -> None: ...

    def tcp_lost(self, connection: NodeConnection, unacknowledged: bytes) -> None:
        """Handle a TCP failure. The `unacknowledged` frames may have arrived. Never called during a send."""


class TcpSender:
    """The dialler's end of a TCP connection, which sends frames.

    When the connection breaks, it closes and calls `lost` with all data that the peer's kernel hasn't
    acknowledged.
    """

    def __init__(self, sock: socket.socket, sealer: Sealer, lost: Callable[[bytes], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self._sealer = sealer
        self._lost = lost
        self._unsent = bytearray()
        """Data that did not fit in the kernel's send buffer. `Link.offer` limits its size."""
        self._written_bytes = 0
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        """The plaintext of each unacknowledged write, preceded by its end offset in the TCP stream."""
        self._loop.add_reader(sock.fileno(), self._readable)

    @property
    def backlog_bytes(self) -> int:
        return len(self._unsent)

    def send(self, data: bytes) -> None:
        """Send as much as the kernel accepts now, and buffer the rest."""
        sealed = self._sealer.seal(data)
        self._forget_acknowledged()
        self._written_bytes += len(sealed)
        self._unacknowledged.append((self._written_bytes, data))
        if self._unsent:
            self._unsent += sealed
            return
        try:
            sent = self._socket.send(sealed)
        except BlockingIOError:
            sent = 0
        except OSError:
            self._loop.call_soon(self.give_up)
            return
        if sent < len(sealed):
            self._unsent += memoryview(sealed)[sent:]
            self._loop.add_writer(self._socket.fileno(), self._writable)

    def _forget_acknowledged(self) -> None:
        if self._unacknowledged:
            # TIOCOUTQ returns the number of bytes in the kernel's send queue; see tcp(7).
            queued = int.from_bytes(ioctl(self._socket.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
            acknowledged_bytes = self._written_bytes - len(self._unsent) - queued
            while self._unacknowledged and self._unacknowledged[0][0] <= acknowledged_bytes:
                self._unacknowledged.popleft()

    def close(self) -> None:
        """Close the socket. Idempotent."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()

    def give_up(self) -> None:
        """Close a connection that appears to be broken, and report its unacknowledged data."""
        if self._socket.fileno() >= 0:
            self._forget_acknowledged()
            self.close()
            self._lost(b"".join(data for _, data in self._unacknowledged))

    def _writable(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            return
        except OSError:
            self.give_up()
            return
        if not self._unsent:
            self._loop.remove_writer(self._socket.fileno())

    def _readable(self) -> None:
        """Handle a readable socket. The listener never sends data, so the connection must have ended."""
        with suppress(BlockingIOError):
            with suppress(ConnectionError, TimeoutError):
                self._socket.recv(1)
            self.give_up()


@dataclass(eq=False)
class TcpReceiver:
    """The listener's end of a TCP connection, which receives frames."""

    _socket: socket.socket
    _opener: Opener
    _received: Callable[[list[bytes]], None]
    _refused: Callable[[HandshakeError], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reader = streams.FrameReader(limits.RAFT_FRAME_BYTES)
        self._loop.add_reader(self._socket.fileno(), self._readable)

    @property
    def is_open(self) -> bool:
        """Whether the connection is still open, as far as this side can tell."""
        try:
            return self._socket.recv(1, socket.MSG_PEEK) != b""
        except BlockingIOError:
            return True
        except OSError:  # This includes a socket that was closed locally.
            return False

    def close(self) -> None:
        """Close the socket. Idempotent."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()

    def _readable(self) -> None:
        try:
            data_untrusted = self._socket.recv(limits.NET_TCP_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data_untrusted = b""
        if not data_untrusted:
            self.close()
            return
        try:
            frames = self._reader.feed(self._opener.open(data_untrusted))
        except HandshakeError as error:
            self.close()
            self._refused(error)
            return
        if frames:
            self._received(frames)


class TcpStream:
    """A `FrameStream` on a dedicated TCP connection.

    An on-path attacker can close a TCP connection, so EOF never counts as the end of the stream. A sender
    must signal completion with a frame.
    """

    kind = streams.KIND_FRAMES

    def __init__(self, sock: socket.socket, sealer: Sealer, opener: Opener) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self._sealer = sealer
        self._opener = opener
        self._reader = streams.FrameReader(limits.SNAPSHOT_FRAME_BYTES)
        self._frames: deque[bytes] = deque()

    @property
    def is_closed(self) -> bool:
        return self._socket.fileno() < 0

    async def send(self, frame: bytes) -> None:
        invariant(len(frame) <= limits.SNAPSHOT_FRAME_BYTES, "a frame is larger than any peer accepts")
        try:
            await self._loop.sock_sendall(self._socket, self._sealer.seal(streams.encode_frames([frame])))
        except OSError as error:
            raise ConnectionError(f"the TCP connection was lost: {error}") from None
        await asyncio.sleep(0)  # Yield to the event loop even if the send did not block.

    async def receive(self) -> bytes | None:
        while not self._frames:
            try:
                data_untrusted = await self._loop.sock_recv(self._socket, limits.NET_TCP_READ_BYTES)
                self._frames.extend(self._reader.feed(self._opener.open(data_untrusted)))
            except (HandshakeError, OSError) as error:
                raise ConnectionError(f"the TCP connection was lost: {error}") from None
            if not data_untrusted:
                raise ConnectionError("the TCP connection was closed")
        return self._frames.popleft()

    def close(self) -> None:
        self._socket.close()

    abort = close

    def cut(self) -> None:
        """Interrupt pending `send` and `receive` calls after the QUIC connection has closed."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


class TcpConnections:
    """Manages all the TCP connections of one endpoint. Not thread-safe."""

    def __init__(self, channel: Callable[[str], Events], refusals: Refusals, silence_ms: int) -> None:
        """Treat a connection as broken once data is unacknowledged for `silence_ms`. Zero disables TCP."""
        self._channel = channel
        self._refusals = refusals
        self._silence_ms = silence_ms
        self._listener: socket.socket | None = None
        self._offers: dict[bytes, tuple[NodeConnection, Offer, bytes]] = {}
        """Unused offers by token, with their connection and type. A connection has at most one per type."""
        self._receivers: dict[NodeConnection, TcpReceiver] = {}
        self._streams: dict[NodeConnection, list[TcpStream]] = {}
        self._diallers: dict[NodeConnection, asyncio.Task[None]] = {}
        limit = limits.NET_UNAUTHENTICATED
        self._handshakes: ConcurrencyLimiter[asyncio.Task[None]] = ConcurrencyLimiter(
            limit, limit, asyncio.Task.cancel
        )
        """The tasks that are authenticating newly accepted connections."""
        self._tasks = Tasks()

    # --- for the endpoint -------------------------------------------------------------------------

    def listen(self, address: SocketAddress, family: int) -> None:
        """Accept connections at `address`. Raises `OSError` if the port is in use."""
        is_ipv6 = family == socket.AF_INET6
        self._listener = socket.create_server(address, family=family, dualstack_ipv6=is_ipv6)
        self._listener.setblocking(False)
        self._tasks.start(self._accept(self._listener))

    async def stop(self) -> None:
        """Stop dialling and accepting. Existing connections close along with their QUIC connections."""
        await self._tasks.stop()
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def opened(self, connection: NodeConnection) -> None:
        """Start maintaining a TCP connection for the frames of a new outbound QUIC connection."""
        if self._can_use_tcp(connection):
            self._diallers[connection] = self._tasks.start(self._maintain_connection(connection))

    def _can_use_tcp(self, connection: NodeConnection) -> bool:
        return self._silence_ms > 0 and not connection.relay

    def removed(self, connection: NodeConnection) -> None:
        """Release all TCP resources that belong to a closed QUIC connection."""
        for kind in (streams.KIND_TCP, streams.KIND_TCP_STREAM):
            self._withdraw_offer(connection, kind)
        for stream in self._streams.pop(connection, ()):
            stream.cut()
        if (task := self._diallers.pop(connection, None)) is not None:
            task.cancel()
        if (receiver := self._receivers.pop(connection, None)) is not None:
            receiver.close()
        if connection.tcp is not None:
            connection.tcp.close()
            connection.tcp = None

    async def open_stream(self, connection: NodeConnection) -> streams.FrameStream:
        """Open a stream to the peer of an outbound connection. Raises `HandshakeError` or `OSError`."""
        if not self._can_use_tcp(connection):
            raise ConnectionError("TCP is disabled, or the peer is behind a NAT relay")
        stream = TcpStream(*await self._dial(connection, streams.KIND_TCP_STREAM))
        return self._register_stream(connection, stream)

    def _register_stream(self, connection: NodeConnection, stream: TcpStream) -> TcpStream:
        """Register a stream, so that it is closed along with the QUIC connection."""
        active = [other for other in self._streams.get(connection, ()) if not other.is_closed]
        if len(active) >= limits.NET_STREAMS or connection.state is not State.OPEN:
            stream.close()
            raise ConnectionError(f"the connection is closed or already has {limits.NET_STREAMS} streams")
        self._streams[connection] = [*active, stream]
        return stream

    # --- the dialler's side -----------------------------------------------------------------------

    async def _maintain_connection(self, connection: NodeConnection) -> None:
        backoff_s = limits.NET_TCP_RETRY_MIN_MS / 1000
        while True:
            lasted_s = await self._use_tcp(connection)
            if lasted_s < backoff_s:
                await asyncio.sleep(backoff_s * random.uniform(0.5, 1))  # noqa: S311  jitter, not secrecy
            elif lasted_s > limits.NET_TCP_RETRY_MAX_MS / 1000:
                backoff_s = limits.NET_TCP_RETRY_MIN_MS / 1000
            backoff_s = min(2 * backoff_s, limits.NET_TCP_RETRY_MAX_MS / 1000)

    async def _use_tcp(self, connection: NodeConnection) -> float:
        """Send frames over TCP until it fails. Return the connection's lifetime in seconds, or 0 if none."""
        loop = asyncio.get_running_loop()
        try:
            sock, sealer, _ = await self._dial(connection, streams.KIND_TCP)
        except (HandshakeError, OSError) as error:  # OSError includes TimeoutError.
            log.debug("tcp_dial_failed", address=host_and_port(connection.address), reason=str(error))
            return 0.0
        failed = asyncio.Event()

        def lost(unacknowledged: bytes) -> None:
            connection.tcp = None
            self._channel(connection.alpn).tcp_lost(connection, unacknowledged)
            failed.set()

        connection.tcp = TcpSender(sock, sealer, lost)
        opened_s = loop.time()
        await failed.wait()
        return loop.time() - opened_s

    async def _dial(self, connection: NodeConnection, kind: bytes) -> tuple[socket.socket, Sealer, Opener]:
        """Request an offer over QUIC, then connect and authenticate with it."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            offer = await _request_offer(connection, kind)
            sealer = Sealer(offer.dialler_key)
            opener = Opener(offer.listener_key)
            host, _, *scope = connection.address
            sock = socket.socket(socket.AF_INET6 if scope else socket.AF_INET, socket.SOCK_STREAM)
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._silence_ms)
                await loop.sock_connect(sock, (host, offer.port, *scope))
                await loop.sock_sendall(sock, offer.token + sealer.seal(b""))
                opener.check_empty(await _read_exactly(sock, EMPTY_BYTES))
            except BaseException:
                sock.close()
                raise
        return sock, sealer, opener

    # --- the listener's side ----------------------------------------------------------------------

    async def send_offer(self, connection: NodeConnection, stream: streams.FrameStream) -> None:
        """Send an offer to a peer that has requested one."""
        if self._listener is None:
            raise ConnectionError("this node does not accept TCP connections")
        self._withdraw_offer(connection, stream.kind)
        if stream.kind == streams.KIND_TCP:
            self._detect_broken_path(connection)
        offer = Offer.new(self._listener.getsockname()[1])
        self._offers[offer.token] = connection, offer, stream.kind
        await stream.send(offer.encode())

    def _detect_broken_path(self, connection: NodeConnection) -> None:
        """Check for a broken TCP path when a peer requests a replacement for its TCP connection.

        If the old connection still looks open on this side, the network has stopped carrying TCP between the
        two nodes. Our own TCP connection to the peer is then abandoned without waiting for its timeout.
        """
        receiver = self._receivers.pop(connection, None)
        peer = connection.authenticated_peer
        if receiver is not None and receiver.is_open:
            receiver.close()
            for dialled in list(self._diallers):
                if dialled.listener_id == peer.endpoint_id and dialled.tcp is not None:
                    dialled.tcp.give_up()

    def _withdraw_offer(self, connection: NodeConnection, kind: bytes) -> None:
        for token, (offer_connection, _, offer_kind) in list(self._offers.items()):
            if offer_connection is connection and offer_kind == kind:
                del self._offers[token]

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                accepted, address = await accept(listener)
            except OSError:
                await asyncio.sleep(limits.NET_TCP_ACCEPT_BACKOFF_MS / 1000)
                continue
            task = self._tasks.start(self._authenticate(accepted, address))
            self._handshakes.admit(task, None)
            task.add_done_callback(partial(self._authentication_done, accepted, address))

    def _authentication_done(
        self, accepted: socket.socket, address: SocketAddress, task: asyncio.Task[None]
    ) -> None:
        """Close the socket if authentication failed.

        `_authenticate` cannot do this itself, because its task may be cancelled before it starts.
        """
        self._handshakes.release(task)
        try:
            task.result()
        except (asyncio.CancelledError, Exception) as error:
            accepted.close()
            if isinstance(error, HandshakeError):
                self._refuse(address, error)
            elif not isinstance(error, OSError | asyncio.CancelledError):
                raise

    async def _authenticate(self, accepted: socket.socket, address: SocketAddress) -> None:
        """Verify that the client has a valid offer. Raises `HandshakeError` or `OSError`."""
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            opening_untrusted = await _read_exactly(accepted, OPENING_BYTES)
            token = opening_untrusted[:TOKEN_BYTES]
            if token not in self._offers:
                raise HandshakeError("malformed", "TCP connection without a valid offer")
            connection, offer, kind = self._offers.pop(token)
            opener = Opener(offer.dialler_key)
            opener.check_empty(opening_untrusted[TOKEN_BYTES:])
            sealer = Sealer(offer.listener_key)
            await asyncio.get_running_loop().sock_sendall(accepted, sealer.seal(b""))
        if connection.state is not State.OPEN:
            raise ConnectionError("the QUIC connection is closed")
        if kind == streams.KIND_TCP_STREAM:
            stream = self._register_stream(connection, TcpStream(accepted, sealer, opener))
            self._channel(connection.alpn).accepted(connection, stream)
            return
        if (earlier := self._receivers.get(connection)) is not None:
            earlier.close()
        on_frames = partial(self._received, connection)
        on_error = partial(self._refuse, address)
        self._receivers[connection] = TcpReceiver(accepted, opener, on_frames, on_error)

    def _received(self, connection: NodeConnection, frames: list[bytes]) -> None:
        if connection.state is State.OPEN:  # The peer may have been refused earlier in this loop iteration.
            self._channel(connection.alpn).received(connection, frames)

    def _refuse(self, address: SocketAddress, error: HandshakeError) -> None:
        self._refusals.record(error.code, str(error), peer=describe(address), dialled=False)


async def _request_offer(connection: NodeConnection, kind: bytes) -> Offer:
    """Request an offer from the peer. A peer that does not support TCP resets the stream."""
    with closing(connection.streams.open(kind)) as stream:
        frame_untrusted = await stream.receive()
    if frame_untrusted is None:
        raise ConnectionError("the peer did not offer a TCP connection")
    return Offer.decode(frame_untrusted)


async def _read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read exactly `count` bytes. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < count:
        if not (chunk := await loop.sock_recv(sock, count - len(data))):
            raise ConnectionError("the TCP connection was closed unexpectedly")
        data += chunk
    return data
