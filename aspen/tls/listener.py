"""A TCP listener for TLS connections, with limits (RFC 8446).

asyncio's TLS servers report a connection only after its handshake. They can't limit handshakes, and can't
choose the protocol by the negotiated ALPN (RFC 7301). This listener counts a connection from its start.
Handshakes have a deadline, and limits in total and per client. Beyond the limit, the oldest handshake is
ended, because a correct one takes only a moment. After the handshake, the protocol that fits the ALPN takes
over.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from aspen import limits
from aspen.ratelimit import Guard, client_of
from aspen.tasks import Tasks, accept, readable

log = structlog.get_logger("aspen.tls")

MakeProtocol = Callable[[str | None], asyncio.Protocol]
"""The protocol for a connection, by its ALPN (None: the client named none that is known)."""

Choose = Callable[[bytes], Awaitable[ssl.SSLContext | None]]
"""The context for a client that only wants to see a certificate, by its ClientHello; None for all others."""

_ACCEPT_RETRY_S: Final = 0.5
_HEADER_BYTES: Final = 5  # of a record (RFC 8446 §5.1)
_HANDSHAKE: Final = 22
_RECORD_BYTES: Final = 16_384


async def _client_hello(sock: socket.socket) -> bytes:
    """The first TLS record. It stays in the socket for the handshake. It is incomplete if the client doesn't
    use TLS, or closes the connection early."""
    header = await _seen(sock, _HEADER_BYTES)
    length = int.from_bytes(header[3:], "big")
    if len(header) < _HEADER_BYTES or header[0] != _HANDSHAKE or length > _RECORD_BYTES:
        return header
    return await _seen(sock, _HEADER_BYTES + length)


async def _seen(sock: socket.socket, size: int) -> bytes:
    """The first `size` bytes, or fewer if the client closes the connection."""
    # The kernel says so when all of them are there, not at the first (socket(7)).
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
    try:
        await readable(sock)
        return sock.recv(size, socket.MSG_PEEK)
    finally:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


class TlsListener:
    """Use it from one event loop."""

    def __init__(
        self, context: Callable[[], ssl.SSLContext], make_protocol: MakeProtocol, choose: Choose | None = None
    ) -> None:
        """`context` is called for each connection."""
        self._context = context
        self._make_protocol = make_protocol
        self._choose = choose
        self.handshakes = Guard(limits.TLS_HANDSHAKES, limits.TLS_HANDSHAKES_PER_CLIENT, end_oldest=_cut)
        self._shaking = Tasks()
        self._socket: socket.socket | None = None
        self._tasks = Tasks()

    def start(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on a bound socket, which `close` closes. Returns its address."""
        sock.setblocking(False)
        sock.listen(limits.TLS_BACKLOG)
        self._socket = sock
        self._tasks.start(self._accept(sock), "tls listener")
        host, port = sock.getsockname()[:2]
        return host, port

    async def close(self) -> None:
        """Stop accepting, and end all handshakes. Connections after their handshake stay open."""
        await self._tasks.stop()
        for sock in self.handshakes:
            _cut(sock)
        await self._shaking.wait()
        if self._socket is not None:
            self._socket.close()

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                sock, address = await accept(listening)
            except OSError as error:
                # Too many open files, or a connection that ended before it was accepted.
                log.warning("can't accept", reason=str(error))
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if self.handshakes.admit(sock, client_of(address)):
                self._shaking.start(self._shake(sock))
            else:
                sock.close()

    async def _shake(self, sock: socket.socket) -> None:
        try:
            shown = await self._shown(sock)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: _Switch(self._make_protocol) if shown is None else _End(),
                sock,
                ssl=shown or self._context(),
                ssl_handshake_timeout=limits.TLS_HANDSHAKE_MS / 1_000,
                ssl_shutdown_timeout=limits.TLS_CLOSE_MS / 1_000,
            )
        except OSError:
            pass  # the client's fault, or the deadline; `ssl.SSLError` is one too
        except Exception:
            sock.close()  # no transport has it yet, and the client would wait
            log.exception("a TLS handshake failed")
        finally:
            self.handshakes.release(sock)

    async def _shown(self, sock: socket.socket) -> ssl.SSLContext | None:
        """The context of a client that only wants to see a certificate."""
        if self._choose is None:
            return None
        try:
            async with asyncio.timeout(limits.TLS_HANDSHAKE_MS / 1_000):
                return await self._choose(await _client_hello(sock))
        except BaseException:
            sock.close()
            raise


class _Switch(asyncio.Protocol):
    """Replaces itself by the right protocol after the handshake."""

    def __init__(self, make_protocol: MakeProtocol) -> None:
        self._make_protocol = make_protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        ssl_object: ssl.SSLObject = transport.get_extra_info("ssl_object")
        protocol = self._make_protocol(ssl_object.selected_alpn_protocol())
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class _End(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def _cut(sock: socket.socket) -> None:
    """Shut down a connection during the handshake, when there is no transport yet. TLS then fails."""
    with suppress(OSError):  # it has ended
        sock.shutdown(socket.SHUT_RDWR)
