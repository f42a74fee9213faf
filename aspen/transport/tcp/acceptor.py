"""Accepts TCP connections in batches.

uvloop's `create_server` accepts only one connection per iteration of the event loop. On a busy node, each new
client would therefore wait until all existing clients have been served. This matters because iroh endpoints
open a new connection whenever they publish a pkarr packet.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Container
from typing import Any, Final

import structlog

from aspen.transport.tcp.poller import Poller
from aspen.transport.tcp.proxies import HeaderReaders, Proxies
from aspen.transport.tcp.transport import TcpTransport

log = structlog.get_logger("aspen.tcp")

# The listen backlog limits the connections that the kernel queues until they are accepted.
_TCP_BACKLOG: Final = 4_096
# At most this many connections are accepted in one event loop iteration.
_TCP_ACCEPT_BATCH: Final = 128
# TCP keepalive: the idle time before the first probe, the interval between probes, and the number of
# unanswered probes that close the connection. iroh closes its idle connections before the first probe is due.
_TCP_KEEPALIVE_IDLE_S: Final = 120
_TCP_KEEPALIVE_INTERVAL_S: Final = 10
_TCP_KEEPALIVE_PROBES: Final = 3

_RETRY_S: Final = 0.5
_DEVICE_NAME_BYTES: Final = 16
_NO_RESOURCES: Final = "out of file descriptors or memory"


class Acceptor:
    """Accepts connections on the sockets of one listener, and creates a protocol and a transport for each."""

    def __init__(self, make_protocol: Callable[[], Any], proxies: Proxies | None = None) -> None:
        """A connection from one of the `proxies` gets its protocol after it has sent its PROXY header."""
        self._make_protocol = make_protocol
        self._header_readers = None if proxies is None else HeaderReaders(proxies, make_protocol)
        self.listening_sockets: list[socket.socket] = []
        """One socket for each address, between `start` and `close`."""
        self._pause_reasons: set[str] = set()
        self._poller: Poller | None = None
        self._retry_timer: asyncio.TimerHandle | None = None

    def start(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on one more bound socket and return its address. `close` closes the socket."""
        self.listening_sockets.append(sock)
        sock.setblocking(False)
        _set_inherited_options(sock)
        sock.listen(_TCP_BACKLOG)
        if self._poller is None:
            self._poller = Poller()
            self._poller.acquire()
        self._update_reader()
        host, port = sock.getsockname()[:2]
        return host, port

    def close(self) -> None:
        """Stop accepting. The connections that already have their protocol stay open."""
        if self._header_readers is not None:
            self._header_readers.close()
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        for sock in list(self.listening_sockets):
            self.close_socket(sock)
        if self._poller is not None:
            self._poller.release()
            self._poller = None

    def close_socket(self, sock: socket.socket) -> None:
        self.listening_sockets.remove(sock)
        asyncio.get_running_loop().remove_reader(sock.fileno())
        sock.close()

    def pause(self, reason: str) -> None:
        """Leave new connections in the kernel's backlog, until `resume` has been called for every reason."""
        if reason not in self._pause_reasons:
            self._pause_reasons.add(reason)
            self._update_reader()

    def resume(self, reason: str) -> None:
        if reason in self._pause_reasons:
            self._pause_reasons.remove(reason)
            if not self._pause_reasons:
                # The first socket's clients may cause the next pause, so the sockets take turns being first.
                self.listening_sockets = self.listening_sockets[1:] + self.listening_sockets[:1]
            self._update_reader()

    def _update_reader(self) -> None:
        if self._poller is None:
            return
        for sock in self.listening_sockets:
            if self._pause_reasons:
                self._poller.loop.remove_reader(sock.fileno())
            else:
                self._poller.loop.add_reader(sock.fileno(), self._accept_batch, sock)

    def adopt(self, sock: socket.socket, peer: Any, proxy: Any, received: bytes) -> None:
        """Serve a connection that another process has accepted, and from which it has read `received`.

        That process has consumed any PROXY header. `proxy` is then the header's sender, and otherwise None.
        """
        if self._poller is None:
            sock.close()
            return
        transport = TcpTransport(self._poller, sock, proxy or peer, self._make_protocol())
        if proxy is not None:
            transport.set_client(peer)
        transport.start(received)

    def _accept_batch(self, listener: socket.socket) -> None:
        for _ in range(_TCP_ACCEPT_BATCH):
            if self._pause_reasons or not self.accept_one(listener):
                return

    def accept_one(self, listener: socket.socket, only_from: Container[str] | None = None) -> bool:
        """Accept a connection, even while paused. Return False if there is no point in trying again now.

        `listener` is one of `listening_sockets`, or comes from `open_sibling`. With `only_from`, a connection
        from any other host is closed unread.
        """
        poller = self._poller
        if poller is None or _NO_RESOURCES in self._pause_reasons:
            return False
        try:
            sock, peer = listener.accept()
        except BlockingIOError:
            return False
        except ConnectionError:
            return True  # The client disconnected before it was accepted.
        except OSError as error:
            # The process is out of file descriptors or memory. The socket stays readable, so retrying right
            # away would be a busy loop.
            log.warning("accept_failed", reason=str(error))
            self.pause(_NO_RESOURCES)
            self._retry_timer = poller.loop.call_later(_RETRY_S, self.resume, _NO_RESOURCES)
            return False
        if only_from is not None and peer[0] not in only_from:
            sock.close()
            return True
        readers = self._header_readers
        protocol = self._make_protocol() if readers is None else readers.protocol_for(peer)
        TcpTransport(poller, sock, peer, protocol).start()
        return True


def open_sibling(listener: socket.socket, backlog: int) -> socket.socket:
    """Listen on the same address with another socket. Raises `OSError`, as for another user's listener."""
    sibling = socket.socket(listener.family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sibling.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sibling.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if listener.family == socket.AF_INET6:
            is_v6_only = listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
            sibling.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_v6_only)
        if device := listener.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, _DEVICE_NAME_BYTES):
            sibling.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
        _set_inherited_options(sibling)
        sibling.bind(listener.getsockname())
        sibling.listen(backlog)
    except OSError:
        sibling.close()
        raise
    return sibling


def _set_inherited_options(server_socket: socket.socket) -> None:
    """Set the options that accepted sockets inherit, which saves system calls for each connection.

    TCP keepalive frees the connections of clients that vanish without closing them, as mobile clients do.
    """
    server_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    server_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    server_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _TCP_KEEPALIVE_IDLE_S)
    server_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _TCP_KEEPALIVE_INTERVAL_S)
    server_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _TCP_KEEPALIVE_PROBES)
