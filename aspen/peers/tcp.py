"""TCP connections that carry frames and streams between members, alongside their QUIC connections.

Sending a frame over TCP takes a fraction of the CPU time of QUIC, which is implemented in Python. QUIC still
authenticates the peers and delivers the keys (`aspen.peers.records`). QUIC also carries the frames whenever
TCP is unavailable, because the peer is behind a NAT relay or is unreachable over TCP.

The node that dialled the QUIC connection first uses it to request an *offer*: the peer's TCP port, a one-time
token and the encryption keys. It then connects over TCP to the same host and presents the token. As on the
QUIC connection, only the dialler sends frames. The TCP connection is closed along with the QUIC connection.

If the TCP connection fails while the QUIC connection is still open, the dialler falls back to QUIC at once.
It first resends the unacknowledged frames that are safe to deliver twice (`Service.may_repeat`). Frames can
be reordered or lost in the process, which Raft tolerates. TCP is then retried with exponential backoff.

A path that silently drops large packets (RFC 2923 §2.1) lets TCP connect, but not transfer anything. QUIC's
packets are small enough for any path. Frames therefore move to TCP only after it has delivered some padding.
A stream's data comes from the other side, so if it stalls, the dialler ends it and opens the next on QUIC.
"""

from __future__ import annotations

import asyncio
import random
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Final, Protocol

import structlog

from aspen.base import limits
from aspen.base.linux import TCP_USER_TIMEOUT
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.base.send_queue import acknowledged_bytes, send_queue_bytes
from aspen.base.tasks import Tasks, accept
from aspen.errors import HandshakeError, invariant
from aspen.peers import streams
from aspen.peers.connection import NodeConnection
from aspen.peers.records import (
    EMPTY_RECORD_BYTES,
    OPENING_BYTES,
    TOKEN_BYTES,
    Offer,
    RecordDecryptor,
    RecordEncryptor,
)
from aspen.peers.refusals import Refusals
from aspen.transport.quic.driver import State
from aspen.transport.quic.udp import SocketAddress, describe, host_and_port

log = structlog.get_logger("aspen.net")

# At most this much is read from a connection in one event loop iteration.
_NET_TCP_READ_BYTES: Final = 65_536
# TCP gets at least this many round trips to recover from packet loss before a connection counts as broken.
_NET_TCP_RECOVERY_ROUND_TRIPS: Final = 16
# A new connection must first deliver this much padding, which fills a jumbo frame. It is polled until then.
_NET_TCP_PADDING_BYTES: Final = 9_000
_NET_TCP_PADDING_POLL_MS: Final = 10
# A stream that delivers nothing for this long is abandoned, so that its transfer can resume over QUIC.
_NET_TCP_STALL_MS: Final = 5_000
# The listener waits this long after `accept` fails, for example because too many files are open.
_NET_TCP_ACCEPT_BACKOFF_MS: Final = 1_000

# The backoff between TCP connection attempts doubles from the minimum to the maximum.
NET_TCP_RETRY_MIN_MS: Final = 500
_NET_TCP_RETRY_MAX_MS: Final = 60_000


class ChannelCallbacks(Protocol):
    """The callbacks through which TCP connections notify their protocol's channel."""

    def on_frames(self, connection: NodeConnection, frames: list[bytes]) -> None: ...

    def on_stream_accepted(self, connection: NodeConnection, stream: streams.FrameStream) -> None: ...

    def on_tcp_lost(self, connection: NodeConnection, unacknowledged: bytes) -> None:
        """Handle a TCP failure. The peer may or may not have received the `unacknowledged` frames.

        This is never called from within a send.
        """


class TcpSender:
    """The dialler's end of a TCP connection, which sends frames.

    When the connection breaks, it closes and calls `on_lost` with all data that the peer's kernel hasn't
    acknowledged. Data that stays unacknowledged for `overdue_s` is a sign of congestion.
    """

    def __init__(
        self,
        sock: socket.socket,
        encryptor: RecordEncryptor,
        on_lost: Callable[[bytes], None],
        overdue_s: float,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self._encryptor = encryptor
        self._on_lost = on_lost
        self._overdue_s = overdue_s
        self._is_started = False
        self._unsent = bytearray()
        """Data that did not fit in the kernel's send buffer. `Link.try_enqueue` limits its size."""
        self._written_bytes = 0
        self._unacknowledged: deque[tuple[int, float, bytes]] = deque()
        """For each unacknowledged write: where in the TCP stream it ends, its time and its plaintext."""
        self._acknowledged_bytes = 0
        self._loop.add_reader(sock.fileno(), self._on_readable)

    @property
    def backlog_bytes(self) -> int:
        return len(self._unsent)

    def is_congested(self, added_bytes: int) -> bool:
        """Return True if a frame would be delayed after `added_bytes` more. Call this before each `send`."""
        self._forget_acknowledged()
        if self._written_bytes - self._acknowledged_bytes + added_bytes > limits.NET_CONGESTED_BYTES:
            return True
        if not self._unacknowledged:
            return False
        _, written_s, _ = self._unacknowledged[0]
        return self._loop.time() - written_s > self._overdue_s

    def start(self) -> None:
        self._is_started = True
        if self._unsent:
            self._loop.add_writer(self._socket.fileno(), self._on_writable)

    def send(self, data: bytes) -> None:
        """Send as much as the kernel accepts now, and buffer the rest."""
        ciphertext = self._encryptor.encrypt(data)
        self._written_bytes += len(ciphertext)
        self._unacknowledged.append((self._written_bytes, self._loop.time(), data))
        if self._unsent or not self._is_started:
            self._unsent += ciphertext
            return
        try:
            sent = self._socket.send(ciphertext)
        except BlockingIOError:
            sent = 0
        except OSError:
            self._loop.call_soon(self.give_up)
            return
        if sent < len(ciphertext):
            self._unsent += memoryview(ciphertext)[sent:]
            self._loop.add_writer(self._socket.fileno(), self._on_writable)

    def _forget_acknowledged(self) -> None:
        if self._unacknowledged:
            queued = send_queue_bytes(self._socket)
            self._acknowledged_bytes = self._written_bytes - len(self._unsent) - queued
            while self._unacknowledged and self._unacknowledged[0][0] <= self._acknowledged_bytes:
                self._unacknowledged.popleft()

    def close(self) -> None:
        """Close the socket. Idempotent."""
        if self._socket.fileno() >= 0:  # A closed socket's descriptor is -1.
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()

    def give_up(self) -> None:
        """Close a connection that appears to be broken, and report its unacknowledged data."""
        if self._socket.fileno() >= 0:
            self._forget_acknowledged()
            self.close()
            self._on_lost(b"".join(data for _, _, data in self._unacknowledged))

    def _on_writable(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            return
        except OSError:
            self.give_up()
            return
        if not self._unsent:
            self._loop.remove_writer(self._socket.fileno())

    def _on_readable(self) -> None:
        """Handle a readable socket. The listener never sends data, so the connection must have ended."""
        with suppress(BlockingIOError):
            with suppress(ConnectionError, TimeoutError):
                self._socket.recv(1)
            self.give_up()


@dataclass(eq=False)
class TcpReceiver:
    """The listener's end of a TCP connection, which receives frames."""

    _socket: socket.socket
    _decryptor: RecordDecryptor
    _on_frames: Callable[[list[bytes]], None]
    _on_error: Callable[[HandshakeError], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reader = streams.FrameReader(limits.RAFT_FRAME_BYTES)
        self._loop.add_reader(self._socket.fileno(), self._on_readable)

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

    def _on_readable(self) -> None:
        try:
            data_untrusted = self._socket.recv(_NET_TCP_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data_untrusted = b""
        if not data_untrusted:
            self.close()
            return
        try:
            frames = self._reader.feed(self._decryptor.decrypt(data_untrusted))
        except HandshakeError as error:
            self.close()
            self._on_error(error)
            return
        if frames:
            self._on_frames(frames)


class TcpStream:
    """A `FrameStream` on a dedicated TCP connection.

    An on-path attacker can close a TCP connection, so EOF is always treated as an error. A sender must
    therefore signal completion with a final frame.
    """

    kind = streams.KIND_FRAMES

    def __init__(
        self,
        sock: socket.socket,
        encryptor: RecordEncryptor,
        decryptor: RecordDecryptor,
        on_stall: Callable[[], None] | None = None,
    ) -> None:
        """With `on_stall`, `receive` calls it and fails if nothing arrives for `_NET_TCP_STALL_MS`."""
        self._on_stall = on_stall
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self._encryptor = encryptor
        self._decryptor = decryptor
        self._reader = streams.FrameReader(limits.SNAPSHOT_FRAME_BYTES)
        self._frames: deque[bytes] = deque()
        self._received_bytes = 0

    @property
    def is_closed(self) -> bool:
        return self._socket.fileno() < 0

    async def send(self, frame: bytes) -> None:
        invariant(len(frame) <= limits.SNAPSHOT_FRAME_BYTES, "a frame is larger than any peer accepts")
        try:
            await self._loop.sock_sendall(
                self._socket, self._encryptor.encrypt(streams.encode_frames([frame]))
            )
        except OSError as error:
            raise ConnectionError(f"the TCP connection was lost: {error}") from None
        await asyncio.sleep(0)  # Yield to the event loop even if the send did not block.

    async def receive(self) -> bytes | None:
        while not self._frames:
            try:
                data_untrusted = await self._read()
                self._received_bytes += len(data_untrusted)
                self._frames.extend(self._reader.feed(self._decryptor.decrypt(data_untrusted)))
            except (HandshakeError, OSError) as error:
                raise ConnectionError(f"the TCP connection was lost: {error}") from None
            if not data_untrusted:
                raise ConnectionError("the TCP connection was closed")
        return self._frames.popleft()

    async def _read(self) -> bytes:
        reading = self._loop.sock_recv(self._socket, _NET_TCP_READ_BYTES)
        if self._on_stall is None:
            return await reading
        try:
            async with asyncio.timeout(_NET_TCP_STALL_MS / 1000):
                return await reading
        except TimeoutError:
            self._on_stall()
            raise ConnectionError("no data arrived in time") from None

    def moved_bytes(self) -> int:
        return self._received_bytes + acknowledged_bytes(self._socket)

    def close(self) -> None:
        self._socket.close()

    abort = close

    def interrupt(self) -> None:
        """Interrupt pending `send` and `receive` calls after the QUIC connection has closed."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


class TcpConnections:
    """Manages all the TCP connections of one endpoint. Not thread-safe."""

    def __init__(
        self, get_channel: Callable[[str], ChannelCallbacks], refusals: Refusals, ack_timeout_ms: int
    ) -> None:
        """Create the manager. `get_channel` returns the channel for an ALPN name.

        A connection counts as broken if the peer takes longer than `ack_timeout_ms` to acknowledge data. A
        distant peer gets more time. If the timeout is 0, this node does not dial TCP connections at all.
        """
        self._get_channel = get_channel
        self._refusals = refusals
        self._ack_timeout_ms = ack_timeout_ms
        self._is_enabled = ack_timeout_ms > 0
        self._listener: socket.socket | None = None
        self._source: SocketAddress | None = None
        self._offers: dict[bytes, tuple[NodeConnection, Offer, bytes]] = {}
        """Maps the token of each unused offer to the QUIC connection, the offer and the stream type.

        A connection has at most one offer per stream type.
        """
        self._receivers: dict[NodeConnection, TcpReceiver] = {}
        self._streams: dict[NodeConnection, list[TcpStream]] = {}
        self._dial_tasks: dict[NodeConnection, asyncio.Task[None]] = {}
        self._handshakes: ConcurrencyLimiter[asyncio.Task[None]] = ConcurrencyLimiter(
            limits.NET_UNAUTHENTICATED, per_client=limits.NET_UNAUTHENTICATED, on_evict=asyncio.Task.cancel
        )
        """The tasks that are authenticating newly accepted connections."""
        self._tasks = Tasks()

    # --- for the endpoint -------------------------------------------------------------------------

    def dial_from(self, address: SocketAddress) -> None:
        """Make connections leave from the host of `address`, as the QUIC socket's datagrams do."""
        host, _, *ipv6_fields = address
        self._source = None if ip_address(host).is_unspecified else (host, 0, *ipv6_fields)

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

    def on_quic_opened(self, connection: NodeConnection) -> None:
        """Start maintaining a TCP connection for the frames of a new outbound QUIC connection."""
        if self._can_use_tcp(connection):
            self._dial_tasks[connection] = self._tasks.start(self._maintain_connection(connection))

    def _can_use_tcp(self, connection: NodeConnection) -> bool:
        return self._is_enabled and not connection.relay

    def on_quic_removed(self, connection: NodeConnection) -> None:
        """Release all TCP resources that belong to a closed QUIC connection."""
        for kind in (streams.KIND_TCP, streams.KIND_TCP_STREAM):
            self._withdraw_offer(connection, kind)
        for stream in self._streams.pop(connection, ()):
            stream.interrupt()
        if (task := self._dial_tasks.pop(connection, None)) is not None:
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
        if connection.has_stalled_tcp_stream:
            connection.has_stalled_tcp_stream = False
            raise ConnectionError("the previous TCP stream stalled")
        sock, encryptor, decryptor = await self._dial(connection, streams.KIND_TCP_STREAM)
        stream = TcpStream(sock, encryptor, decryptor, on_stall=partial(_on_stream_stalled, connection))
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
        """Keep a TCP connection open, backing off exponentially while connections fail quickly."""
        backoff_s = NET_TCP_RETRY_MIN_MS / 1000
        while True:
            lifetime_s = await self._use_tcp(connection)
            if lifetime_s < backoff_s:
                await asyncio.sleep(backoff_s * random.uniform(0.5, 1))  # noqa: S311  jitter, not secrecy
            elif lifetime_s > _NET_TCP_RETRY_MAX_MS / 1000:
                backoff_s = NET_TCP_RETRY_MIN_MS / 1000
            backoff_s = min(2 * backoff_s, _NET_TCP_RETRY_MAX_MS / 1000)

    async def _use_tcp(self, connection: NodeConnection) -> float:
        """Send frames over TCP until it fails. Return how many seconds it lasted, or 0 if the dial failed."""
        loop = asyncio.get_running_loop()
        try:
            sock, encryptor, _ = await self._dial(connection, streams.KIND_TCP)
            await _check_path(sock, encryptor)
        except (HandshakeError, OSError) as error:  # OSError includes TimeoutError.
            log.debug("tcp_dial_failed", address=host_and_port(connection.address), reason=str(error))
            return 0.0
        failed = asyncio.Event()

        def on_lost(unacknowledged: bytes) -> None:
            connection.tcp = None
            self._get_channel(connection.alpn).on_tcp_lost(connection, unacknowledged)
            failed.set()

        overdue_s = self._ack_timeout_ms / 2 / 1000
        connection.switch_to_tcp(TcpSender(sock, encryptor, on_lost, overdue_s))
        opened_s = loop.time()
        await failed.wait()
        return loop.time() - opened_s

    async def _dial(
        self, connection: NodeConnection, kind: bytes
    ) -> tuple[socket.socket, RecordEncryptor, RecordDecryptor]:
        """Request an offer over QUIC, then connect and authenticate with it."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            offer = await _request_offer(connection, kind)
            encryptor = RecordEncryptor(offer.dialler_key)
            decryptor = RecordDecryptor(offer.listener_key)
            host, _, *ipv6_fields = connection.address  # Only IPv6 addresses have a flow label and a scope.
            sock = socket.socket(socket.AF_INET6 if ipv6_fields else socket.AF_INET, socket.SOCK_STREAM)
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                recovery_ms = round(_NET_TCP_RECOVERY_ROUND_TRIPS * connection.quic.rtt_s * 1000)
                sock.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, max(self._ack_timeout_ms, recovery_ms))
                if self._source is not None:
                    sock.bind(self._source)
                await loop.sock_connect(sock, (host, offer.port, *ipv6_fields))
                await loop.sock_sendall(sock, offer.token + encryptor.encrypt(b""))
                decryptor.check_empty(await _read_exactly(sock, EMPTY_RECORD_BYTES))
            except BaseException:
                sock.close()
                raise
        return sock, encryptor, decryptor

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

        The peer makes this request because its old connection has failed. If that connection still looks open
        on this side, the peer's close never arrived, so the network has stopped carrying TCP between the two
        nodes. This node then abandons its own TCP connection to the peer without waiting for a timeout.
        """
        receiver = self._receivers.pop(connection, None)
        peer = connection.authenticated_peer
        if receiver is not None and receiver.is_open:
            receiver.close()
            for dialled in list(self._dial_tasks):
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
                await asyncio.sleep(_NET_TCP_ACCEPT_BACKOFF_MS / 1000)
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
            decryptor = RecordDecryptor(offer.dialler_key)
            decryptor.check_empty(opening_untrusted[TOKEN_BYTES:])
            encryptor = RecordEncryptor(offer.listener_key)
            await asyncio.get_running_loop().sock_sendall(accepted, encryptor.encrypt(b""))
        if connection.state is not State.OPEN:
            raise ConnectionError("the QUIC connection is closed")
        if kind == streams.KIND_TCP_STREAM:
            stream = self._register_stream(connection, TcpStream(accepted, encryptor, decryptor))
            self._get_channel(connection.alpn).on_stream_accepted(connection, stream)
            return
        if (earlier := self._receivers.get(connection)) is not None:
            earlier.close()
        on_frames = partial(self._on_frames, connection)
        on_error = partial(self._refuse, address)
        self._receivers[connection] = TcpReceiver(accepted, decryptor, on_frames, on_error)

    def _on_frames(self, connection: NodeConnection, frames: list[bytes]) -> None:
        if connection.state is State.OPEN:  # The peer may have been refused earlier in this loop iteration.
            self._get_channel(connection.alpn).on_frames(connection, frames)

    def _refuse(self, address: SocketAddress, error: HandshakeError) -> None:
        self._refusals.record(error.code, str(error), peer=describe(address), dialled=False)


async def _check_path(sock: socket.socket, encryptor: RecordEncryptor) -> None:
    """Verify that full-sized packets reach the peer. Otherwise close the socket and raise `OSError`."""
    count = _NET_TCP_PADDING_BYTES // EMPTY_RECORD_BYTES
    padding = b"".join(encryptor.encrypt(b"") for _ in range(count))
    try:
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            await asyncio.get_running_loop().sock_sendall(sock, padding)
            while send_queue_bytes(sock):  # noqa: ASYNC110  the kernel has no event for an acknowledgement
                await asyncio.sleep(_NET_TCP_PADDING_POLL_MS / 1000)
    except BaseException:
        sock.close()
        raise


def _on_stream_stalled(connection: NodeConnection) -> None:
    """Use QUIC for the next stream, unless the peer has fallen silent there too."""
    silent_ms = (time.monotonic() - connection.last_received_at) * 1000
    # A live peer answers several pings during a stall. One that died was last heard when the stall began.
    if silent_ms < 0.8 * _NET_TCP_STALL_MS:
        connection.has_stalled_tcp_stream = True
        log.warning(
            "tcp_stream_stalled",
            node_id=connection.authenticated_peer.node_id,
            address=describe(connection.address),
            hint="continuing over QUIC; the path may be dropping large packets, so check its MTU",
        )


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
