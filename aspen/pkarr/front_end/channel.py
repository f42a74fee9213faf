"""Carries messages and sockets between the node and a worker, over a `SOCK_SEQPACKET` socket pair.

The messages from one iteration of the event loop share a datagram, so a batch costs each side one system
call. Sockets travel in the same datagram as their messages (`SCM_RIGHTS` in unix(7)), and in the same order.

The senders bound the queue of unsent datagrams: a connection has at most one PUT or one window of tunnel data
under way, and a worker stops accepting while its channel is congested.

The channel is also congested while a window of sockets is in transit, until the receiver returns credit for
them. The kernel's buffer alone would hold thousands, which may be more than the receiver can open. Linux also
limits the descriptors that all processes of an unprivileged user have in transit to the sender's file limit.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from array import array
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from aspen.pkarr.front_end.messages import SocketCredit, WithSocket

log = structlog.get_logger("aspen.front_end")

# At most this many datagrams are read from a channel in one iteration of the event loop.
_FRONT_END_READ_DATAGRAMS: Final = 8
# If the kernel allows no more sockets in transit, the sender tries again at this interval.
_FRONT_END_RETRY_MS: Final = 20

# No message is added to a datagram that has reached this size or this number of sockets.
FRONT_END_BATCH_BYTES: Final = 65_536
_FRONT_END_BATCH_SOCKETS: Final = 64

# The maximum size of a datagram. The largest ones contain a certificate chain.
FRONT_END_DATAGRAM_BYTES: Final = 393_216


_DESCRIPTOR_BYTES: Final = 4
_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(_FRONT_END_BATCH_SOCKETS * _DESCRIPTOR_BYTES)
_encode: Final = msgspec.msgpack.Encoder().encode


class _Datagram:
    def __init__(self) -> None:
        self.messages: list[msgspec.Raw] = []
        self.size_bytes = 0
        self.sockets: list[socket.socket] = []

    def is_full(self) -> bool:
        return self.size_bytes >= FRONT_END_BATCH_BYTES or len(self.sockets) >= _FRONT_END_BATCH_SOCKETS

    def close_sockets(self) -> None:
        for sock in self.sockets:
            sock.close()


class Channel:
    def __init__(
        self,
        sock: socket.socket,
        decoder: msgspec.msgpack.Decoder[Any],
        on_message: Callable[[Any, socket.socket | None], None],
        on_congestion: Callable[[bool], None] | None = None,
    ) -> None:
        """`decoder` decodes a list of incoming messages, and `on_message` gets each one with its socket.

        If this process has no free file descriptor, a message arrives without its socket.
        """
        self._socket = sock
        self._decoder = decoder
        self._on_message = on_message
        self._on_congestion = on_congestion
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(FRONT_END_DATAGRAM_BYTES))
        self._unsent: deque[_Datagram] = deque()
        self._is_open = True
        self._is_awaiting_room = False
        self._retry_timer: asyncio.TimerHandle | None = None
        self._has_logged_delay = False
        self._sockets_in_transit = 0
        self._sockets_to_credit = 0
        self.socket_window = _FRONT_END_BATCH_SOCKETS
        """Both ends must set the same value before they send a socket."""
        self.is_congested = False
        self.closed = asyncio.Event()
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, FRONT_END_DATAGRAM_BYTES)
        self._loop.add_reader(sock.fileno(), self._receive)

    def send(self, message: object, sock: socket.socket | None = None) -> None:
        """Queue a message, or drop it if the channel is closed. The channel takes ownership of `sock`."""
        if not self._is_open:
            if sock is not None:
                sock.close()
            return
        if not self._unsent:
            self._loop.call_soon(self.flush)
        if not self._unsent or self._unsent[-1].is_full():
            self._unsent.append(_Datagram())
        datagram = self._unsent[-1]
        encoded = _encode(message)
        datagram.messages.append(msgspec.Raw(encoded))
        datagram.size_bytes += len(encoded)
        if sock is not None:
            datagram.sockets.append(sock)
            self._sockets_in_transit += 1
            self._update_congestion()

    def unsent_count(self) -> int:
        """Return the number of messages in the datagram that is being filled."""
        return len(self._unsent[-1].messages) if self._unsent else 0

    def flush(self) -> None:
        """Send the queued messages without waiting for the end of this iteration of the event loop."""
        while self._unsent and self._retry_timer is None:
            datagram = self._unsent[0]
            descriptors = array("i", [sock.fileno() for sock in datagram.sockets])
            ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if descriptors else []
            try:
                self._socket.sendmsg([_encode(datagram.messages)], ancillary)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ETOOMANYREFS:
                    self._fail(error)
                    return
                # The user has too many descriptors in transit, perhaps in other programs. No event reports
                # the end of that. The socket stays writable, so waiting for room would be a busy loop.
                self._retry_later()
                break
            self._unsent.popleft().close_sockets()
        self._set_awaiting_room(bool(self._unsent) and self._retry_timer is None)
        self._update_congestion()

    def _retry_later(self) -> None:
        self._retry_timer = self._loop.call_later(_FRONT_END_RETRY_MS / 1_000, self._retry)
        if not self._has_logged_delay:
            self._has_logged_delay = True
            log.warning(
                "front_end_channel_delayed",
                reason="this user's processes have too many file descriptors in transit",
                hint="raise the limit on open files",
            )

    def _retry(self) -> None:
        self._retry_timer = None
        self.flush()

    def _set_awaiting_room(self, is_awaiting_room: bool) -> None:
        if is_awaiting_room == self._is_awaiting_room:
            return
        self._is_awaiting_room = is_awaiting_room
        if is_awaiting_room:
            self._loop.add_writer(self._socket.fileno(), self.flush)
        else:
            self._loop.remove_writer(self._socket.fileno())

    def _update_congestion(self) -> None:
        is_blocked = self._is_awaiting_room or self._retry_timer is not None
        is_congested = is_blocked or self._sockets_in_transit >= self.socket_window
        if is_congested != self.is_congested:
            self.is_congested = is_congested
            if self._on_congestion is not None:
                self._on_congestion(is_congested)

    def _receive(self) -> None:
        try:
            for _ in range(_FRONT_END_READ_DATAGRAMS):
                if self._is_open:
                    self._receive_datagram()
        except BlockingIOError:
            pass
        except Exception as error:
            self._fail(error)

    def _receive_datagram(self) -> None:
        size, ancillary, _, _ = self._socket.recvmsg_into(
            [self._buffer], _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
        )
        if not size:
            self.close()
            return
        sockets = [socket.socket(fileno=fd) for item in ancillary for fd in array("i", item[2])]
        for message in self._decoder.decode(self._buffer[:size]):
            if isinstance(message, WithSocket):
                self._credit_socket()
                self._on_message(message, sockets.pop(0) if sockets else None)
            elif isinstance(message, SocketCredit):
                self._sockets_in_transit -= message.count
                self._update_congestion()
            else:
                self._on_message(message, None)

    def _credit_socket(self) -> None:
        self._sockets_to_credit += 1
        if self._sockets_to_credit >= self.socket_window // 2:
            self.send(SocketCredit(self._sockets_to_credit))
            self._sockets_to_credit = 0

    def _fail(self, error: Exception) -> None:
        """Close the channel, because messages have been lost. The node then replaces the worker."""
        if not isinstance(error, ConnectionError):  # That only means that the other process has ended.
            log.error("front_end_channel_failed", exc_info=error)
        self.close()

    def close(self) -> None:
        if not self._is_open:
            return
        self._is_open = False
        while self._unsent:
            self._unsent.popleft().close_sockets()
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._set_awaiting_room(False)
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        self.closed.set()
