"""TCP connections beside QUIC connections, for the frames and streams of members (shell).

A frame costs a fraction of the processor time that it takes by QUIC, which is written in Python. QUIC proves
the peers and agrees on the keys (`aspen.net.records`), and carries the frames while there is no TCP
connection: when the peer is behind a relay, doesn't know this protocol, or can't be reached by TCP.

The node that dialled the QUIC connection asks for an offer and dials TCP at the same address. It is also the
only one to send frames, as on the QUIC connection. The TCP connection closes with the QUIC connection. If it
breaks earlier, frames go by QUIC again at once, first those that weren't acknowledged and may arrive twice
(`Service.may_repeat`). Some may arrive out of order or not at all; Raft bears both. The next attempts follow
after growing pauses.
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
from aspen.base.ratelimit import Guard
from aspen.base.tasks import Tasks, accept
from aspen.errors import HandshakeError, invariant
from aspen.net import streams
from aspen.net.connection import NodeConnection
from aspen.net.driver import State
from aspen.net.records import EMPTY_BYTES, OPENING_BYTES, TOKEN_BYTES, Offer, Opener, Sealer
from aspen.net.refusals import Refusals
from aspen.net.udp import SocketAddress, describe, plain

log = structlog.get_logger("aspen.net")


class Events(Protocol):
    """What TCP connections tell the channel of their protocol."""

    def received(self, connection: NodeConnection, frames: list[bytes]) -> None: ...

    def accepted(self, connection: NodeConnection, stream: streams.FrameStream) -> None: ...

    def tcp_lost(self, connection: NodeConnection, unacknowledged: bytes) -> None:
        """The `unacknowledged` frames may or may not have arrived. Never called while frames are sent."""


class TcpSender:
    """The dialler's end, which sends frames.

    When the connection breaks, it closes and calls `lost` with all data that the peer's kernel hasn't
    acknowledged.
    """

    def __init__(self, opened: socket.socket, sealer: Sealer, lost: Callable[[bytes], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = opened
        self._sealer = sealer
        self._lost = lost
        self._unsent = bytearray()
        """What the kernel hasn't taken yet. `Link.offer` limits it."""
        self._written_bytes = 0
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        """Data, each with the number of bytes written up to its end."""
        self._loop.add_reader(opened.fileno(), self._readable)

    @property
    def backlog_bytes(self) -> int:
        return len(self._unsent)

    def send(self, data: bytes) -> None:
        """Send at once what the kernel takes, and the rest later."""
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
            queued = int.from_bytes(ioctl(self._socket.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)  # tcp(7)
            acknowledged_bytes = self._written_bytes - len(self._unsent) - queued
            while self._unacknowledged and self._unacknowledged[0][0] <= acknowledged_bytes:
                self._unacknowledged.popleft()

    def close(self) -> None:
        """Idempotent."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()

    def give_up(self) -> None:
        """The connection is broken, or seems to be."""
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
        """The listener has nothing to say, so this is the end."""
        with suppress(BlockingIOError):
            with suppress(ConnectionError, TimeoutError):
                self._socket.recv(1)
            self.give_up()


@dataclass(eq=False)
class TcpReceiver:
    """The listener's end, which receives frames."""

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
        """Whether neither side has closed the connection, as far as is known here."""
        try:
            return self._socket.recv(1, socket.MSG_PEEK) != b""
        except BlockingIOError:
            return True
        except OSError:  # also if it was closed here
            return False

    def close(self) -> None:
        """Idempotent."""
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
    """A `FrameStream` on a TCP connection of its own.

    Anyone on the way can end a TCP connection, so its end never counts as that of the stream. A sender that
    has finished must say so by a frame.
    """

    kind = streams.KIND_FRAMES

    def __init__(self, opened: socket.socket, sealer: Sealer, opener: Opener) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = opened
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
            raise ConnectionError(f"the TCP connection is lost: {error}") from None
        await asyncio.sleep(0)  # others have their turn even if the kernel takes everything

    async def receive(self) -> bytes | None:
        while not self._frames:
            try:
                data_untrusted = await self._loop.sock_recv(self._socket, limits.NET_TCP_READ_BYTES)
                self._frames.extend(self._reader.feed(self._opener.open(data_untrusted)))
            except (HandshakeError, OSError) as error:
                raise ConnectionError(f"the TCP connection is lost: {error}") from None
            if not data_untrusted:
                raise ConnectionError("the TCP connection has ended")
        return self._frames.popleft()

    def close(self) -> None:
        self._socket.close()

    abort = close

    def cut(self) -> None:
        """The QUIC connection is over. Ends what `send` and `receive` wait for."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


class TcpConnections:
    """All of one endpoint. Use from one event loop."""

    def __init__(self, channel: Callable[[str], Events], refusals: Refusals, silence_ms: int) -> None:
        """A connection on which something is unacknowledged for `silence_ms` counts as broken. With 0 this
        node neither dials nor accepts any."""
        self._channel = channel
        self._refusals = refusals
        self._silence_ms = silence_ms
        self._listener: socket.socket | None = None
        self._offers: dict[bytes, tuple[NodeConnection, Offer, bytes]] = {}
        """Unused offers by token, with what they are for. A connection has one of each kind at most."""
        self._receivers: dict[NodeConnection, TcpReceiver] = {}
        self._streams: dict[NodeConnection, list[TcpStream]] = {}
        self._diallers: dict[NodeConnection, asyncio.Task[None]] = {}
        most = limits.NET_UNAUTHENTICATED
        self._strangers: Guard[asyncio.Task[None]] = Guard(most, most, asyncio.Task.cancel)
        """Accepted and not proven."""
        self._tasks = Tasks()

    # --- for the endpoint -------------------------------------------------------------------------

    def listen(self, address: SocketAddress, family: int) -> None:
        """Accept connections at the address. Raises `OSError` if the port is taken."""
        is_ipv6 = family == socket.AF_INET6
        self._listener = socket.create_server(address, family=family, dualstack_ipv6=is_ipv6)
        self._listener.setblocking(False)
        self._tasks.start(self._accept(self._listener))

    async def stop(self) -> None:
        """Take nothing new. Each connection ends with its QUIC connection."""
        await self._tasks.stop()
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def opened(self, connection: NodeConnection) -> None:
        """This node has dialled a connection: have its frames go by TCP as soon and as long as possible."""
        if self._dials(connection):
            self._diallers[connection] = self._tasks.start(self._keep_dialled(connection))

    def _dials(self, connection: NodeConnection) -> bool:
        return self._silence_ms > 0 and not connection.relay

    def removed(self, connection: NodeConnection) -> None:
        """A QUIC connection is over."""
        for kind in (streams.KIND_TCP, streams.KIND_TCP_STREAM):
            self._withdraw(connection, kind)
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
        """Open a stream to the peer of a dialled connection. Raises `HandshakeError` or `OSError`."""
        if not self._dials(connection):
            raise ConnectionError("this node dials no TCP connection there")
        stream = TcpStream(*await self._dial(connection, streams.KIND_TCP_STREAM))
        return self._keep_stream(connection, stream)

    def _keep_stream(self, connection: NodeConnection, stream: TcpStream) -> TcpStream:
        """Have the stream end with the QUIC connection."""
        kept = [each for each in self._streams.get(connection, ()) if not each.is_closed]
        if len(kept) >= limits.NET_STREAMS or connection.state is not State.OPEN:
            stream.close()
            raise ConnectionError(f"the connection is over, or has {limits.NET_STREAMS} streams already")
        self._streams[connection] = [*kept, stream]
        return stream

    # --- the dialler's side -----------------------------------------------------------------------

    async def _keep_dialled(self, connection: NodeConnection) -> None:
        pause_s = limits.NET_TCP_RETRY_MIN_MS / 1000
        while True:
            lasted_s = await self._use_tcp(connection)
            if lasted_s < pause_s:
                await asyncio.sleep(pause_s * random.uniform(0.5, 1))  # noqa: S311  jitter, not secrecy
            elif lasted_s > limits.NET_TCP_RETRY_MAX_MS / 1000:
                pause_s = limits.NET_TCP_RETRY_MIN_MS / 1000
            pause_s = min(2 * pause_s, limits.NET_TCP_RETRY_MAX_MS / 1000)

    async def _use_tcp(self, connection: NodeConnection) -> float:
        """Open a TCP connection, and return when it is over. Returns how long it lasted; 0 if there was
        none."""
        loop = asyncio.get_running_loop()
        try:
            dialled, sealer, _ = await self._dial(connection, streams.KIND_TCP)
        except (HandshakeError, OSError) as error:  # a TimeoutError is an OSError
            log.debug("no TCP connection", address=plain(connection.address), reason=str(error))
            return 0.0
        over = asyncio.Event()

        def lost(unacknowledged: bytes) -> None:
            connection.tcp = None
            self._channel(connection.alpn).tcp_lost(connection, unacknowledged)
            over.set()

        connection.tcp = TcpSender(dialled, sealer, lost)
        opened_s = loop.time()
        await over.wait()
        return loop.time() - opened_s

    async def _dial(self, connection: NodeConnection, kind: bytes) -> tuple[socket.socket, Sealer, Opener]:
        """Ask for an offer, and use it."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            offer = await _ask(connection, kind)
            sealer, opener = Sealer(offer.dialler_key), Opener(offer.listener_key)
            host, _, *scope = connection.address
            dialled = socket.socket(socket.AF_INET6 if scope else socket.AF_INET, socket.SOCK_STREAM)
            try:
                dialled.setblocking(False)
                dialled.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                dialled.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._silence_ms)
                await loop.sock_connect(dialled, (host, offer.port, *scope))
                await loop.sock_sendall(dialled, offer.token + sealer.seal(b""))
                opener.check_empty(await _read(dialled, EMPTY_BYTES))
            except BaseException:
                dialled.close()
                raise
        return dialled, sealer, opener

    # --- the listener's side ----------------------------------------------------------------------

    async def answer(self, connection: NodeConnection, stream: streams.FrameStream) -> None:
        """Answer a peer that asks for an offer."""
        if self._listener is None:
            raise ConnectionError("this node accepts no TCP connections")
        self._withdraw(connection, stream.kind)
        if stream.kind == streams.KIND_TCP:
            self._doubt(connection)
        offer = Offer.new(self._listener.getsockname()[1])
        self._offers[offer.token] = connection, offer, stream.kind
        await stream.send(offer.encode())

    def _doubt(self, connection: NodeConnection) -> None:
        """The peer has lost the TCP connection for its frames.

        If it still looks open here, the network carries no TCP between the two any more. Then this node
        needn't wait until its own connection to the peer times out.
        """
        receiver, peer = self._receivers.pop(connection, None), connection.proven_peer
        if receiver is not None and receiver.is_open:
            receiver.close()
            for dialled in list(self._diallers):
                if dialled.listener_id == peer.endpoint_id and dialled.tcp is not None:
                    dialled.tcp.give_up()

    def _withdraw(self, connection: NodeConnection, kind: bytes) -> None:
        for token, (offered, _, of_kind) in list(self._offers.items()):
            if offered is connection and of_kind == kind:
                del self._offers[token]

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                accepted, address = await accept(listener)
            except OSError:
                await asyncio.sleep(limits.NET_TCP_ACCEPT_PAUSE_MS / 1000)
                continue
            task = self._tasks.start(self._prove(accepted, address))
            self._strangers.admit(task, None)
            task.add_done_callback(partial(self._after_proof, accepted, address))

    def _after_proof(self, accepted: socket.socket, address: SocketAddress, task: asyncio.Task[None]) -> None:
        """Close the socket of a failed proof. `_prove` can't: it may be cancelled before it starts."""
        self._strangers.release(task)
        try:
            task.result()
        except (asyncio.CancelledError, Exception) as error:
            accepted.close()
            if isinstance(error, HandshakeError):
                self._refuse(address, error)
            elif not isinstance(error, OSError | asyncio.CancelledError):
                raise

    async def _prove(self, accepted: socket.socket, address: SocketAddress) -> None:
        """Have the client prove that it has an offer. Raises `HandshakeError` or `OSError`."""
        async with asyncio.timeout(limits.NET_DIAL_MS / 1000):
            opening_untrusted = await _read(accepted, OPENING_BYTES)
            token = opening_untrusted[:TOKEN_BYTES]
            if token not in self._offers:
                raise HandshakeError("malformed", "a TCP connection without an offer")
            connection, offer, kind = self._offers.pop(token)
            opener = Opener(offer.dialler_key)
            opener.check_empty(opening_untrusted[TOKEN_BYTES:])
            sealer = Sealer(offer.listener_key)
            await asyncio.get_running_loop().sock_sendall(accepted, sealer.seal(b""))
        if connection.state is not State.OPEN:
            raise ConnectionError("the QUIC connection is over")
        if kind == streams.KIND_TCP_STREAM:
            stream = self._keep_stream(connection, TcpStream(accepted, sealer, opener))
            self._channel(connection.alpn).accepted(connection, stream)
            return
        if (earlier := self._receivers.get(connection)) is not None:
            earlier.close()
        received, refused = partial(self._received, connection), partial(self._refuse, address)
        self._receivers[connection] = TcpReceiver(accepted, opener, received, refused)

    def _received(self, connection: NodeConnection, frames: list[bytes]) -> None:
        if connection.state is State.OPEN:  # else the peer was refused in this turn of the loop
            self._channel(connection.alpn).received(connection, frames)

    def _refuse(self, address: SocketAddress, error: HandshakeError) -> None:
        self._refusals.note(error.code, str(error), peer=describe(address), dialled=False)


async def _ask(connection: NodeConnection, kind: bytes) -> Offer:
    """Ask the peer for an offer. One that doesn't know this protocol cuts the stream."""
    with closing(connection.streams.open(kind)) as stream:
        frame_untrusted = await stream.receive()
    if frame_untrusted is None:
        raise ConnectionError("the peer offers no TCP connection")
    return Offer.decode(frame_untrusted)


async def _read(opened: socket.socket, count: int) -> bytes:
    """Exactly `count` bytes. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < count:
        if not (more := await loop.sock_recv(opened, count - len(data))):
            raise ConnectionError("the TCP connection ended too early")
        data += more
    return data
