"""DNS over TCP and TLS (RFC 1035 §4.2.2, RFC 7766, RFC 7858).

Each message follows its length in two octets. A client may send further queries before it has the answers
(RFC 7766 §6.2.1.1). Limits apply to the number of connections, in total and for each client; to the time
without a query, and from the first octet of a message to its last; and to the answers that wait for a client
to read them. When the server is full, the longest idle connection makes room (RFC 7766 §6.2.3). A client that
has closed its sending side still receives its answers.

For TLS, the caller accepts the connections (`new_connection`). Answers are then padded for clients that pad
their queries, and the connection can't be half closed.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final, cast

import structlog

from aspen import limits
from aspen.base.ratelimit import client_of
from aspen.dns.answer.respond import View
from aspen.dns.server.answers import Defer, MessageAnswers, Padding
from aspen.dns.server.forward import needs_time
from aspen.dns.wire.networks import UNKNOWN, packed_address
from aspen.tcp.acceptor import Acceptor
from aspen.tcp.pool import ConnectionPool

log = structlog.get_logger("aspen.dns.stream")

_LENGTH_BYTES: Final = 2
_LAST_TURNS: Final = 8
"""Turns of `DNS_TCP_PIPELINE` answers that are still sent after a client has closed a TLS connection."""


class TcpServer(MessageAnswers):
    """A DNS server for TCP and TLS, on the event loop."""

    def __init__(self, view: View, *, defer: Defer | None = None, encrypted: bool = False) -> None:
        """`defer` answers what can't be answered at once (`needs_time`): transfers, updates, …

        `encrypted`: connections come by TLS, so that padding makes sense, and EOF ends them.
        """
        super().__init__(view, Padding.ASKED if encrypted else Padding.NONE, defer=defer)
        self.encrypted = encrypted
        self.connections: ConnectionPool[_Connection] = ConnectionPool(
            limits.DNS_TCP_CONNECTIONS, limits.DNS_TCP_CONNECTIONS_PER_CLIENT
        )
        self._acceptor = Acceptor(self.new_connection)

    async def start_on(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on a bound socket, which `close` closes. Returns its address."""
        return self._acceptor.start(sock)

    def new_connection(self) -> asyncio.Protocol:
        return _Connection(self)

    async def close(self) -> None:
        self._acceptor.close()
        for connection in self.connections:
            connection.transport.abort()


class _Connection(asyncio.Protocol):
    """One client's connection.

    At any time it waits for one thing: a first octet (idle), the rest of a message, or the client
    to take answers. `_deadline` is when that waiting ends; one timer looks at it.
    """

    def __init__(self, server: TcpServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self._received = bytearray()
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._turn: asyncio.Handle | None = None
        self._reading = True
        self._inside_message = False
        self._blocked = False
        """The client doesn't read its answers, so no more are made until it does."""
        self._ended = False
        """The client has closed its sending side."""
        self._deferred: set[asyncio.Task[None]] = set()
        self._writable = asyncio.Event()
        self._writable.set()
        self._peer: Any = None
        self._address = UNKNOWN

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._peer = transport.get_extra_info("peername")
        self._address = packed_address(self._peer)
        if not self._server.connections.admit(self, client_of(self._peer)):
            self.transport.abort()
            return
        self.transport.set_write_buffer_limits(high=limits.DNS_TCP_WRITE_BYTES)
        self._wait(limits.DNS_TCP_IDLE_MS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.release(self)
        for handle in (self._timer, self._turn):
            if handle is not None:
                handle.cancel()
        for task in self._deferred:
            task.cancel()
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        self._server.connections.mark_active(self)
        self._received += data
        if self._turn is None and not self._blocked:
            self._answer_some()

    def eof_received(self) -> bool:
        self._ended = True
        if self._server.encrypted:
            # The transport ends a TLS connection when this returns, after what has been written.
            for _ in range(_LAST_TURNS):
                if self._blocked or self.transport.is_closing() or not self._has_message():
                    break
                self._answer_some()
        self._close_when_done()
        return not self._server.encrypted  # keep our side open: answers may still be on their way

    def waits_for_client(self) -> bool:
        return self._blocked or not self._deferred

    def evict(self) -> None:
        self.transport.close()  # with TLS, this sends close_notify
        self.transport.abort()

    def pause_writing(self) -> None:
        self._blocked = True
        self._writable.clear()
        self._read(False)
        self._wait(limits.DNS_TCP_WRITE_MS)

    def resume_writing(self) -> None:
        self._blocked = False
        self._writable.set()
        self._answer_some()

    def _answer_some(self) -> None:
        """Answer the complete messages that were received, at most `DNS_TCP_PIPELINE` in one turn."""
        if self._turn is not None:
            self._turn.cancel()
            self._turn = None
        replies, taken, understood = self._answer_received()
        del self._received[:taken]
        if replies:
            self.transport.write(b"".join(replies))  # may call pause_writing
        if not understood:
            self.transport.close()  # who sends what is no query doesn't speak DNS
        if self._blocked or self.transport.is_closing():
            return
        if taken and self._has_message():
            self._read(False)
            self._turn = self._loop.call_soon(self._answer_some)
            return
        self._read(len(self._deferred) < limits.DNS_TCP_DEFERRED)
        self._set_deadline(bool(replies))
        if not (self._received or self._deferred or self.transport.get_write_buffer_size()):
            self._server.connections.mark_idle(self)
        self._close_when_done()

    def _answer_received(self) -> tuple[list[bytes], int, bool]:
        """The replies to the received messages, with their lengths; the number of octets handled; whether all
        were queries."""
        received, offset, size = self._received, 0, 0
        replies: list[bytes] = []
        while (
            len(replies) < limits.DNS_TCP_PIPELINE
            and size < limits.DNS_TCP_WRITE_BYTES
            and self._has_message(offset)
        ):
            start = offset + _LENGTH_BYTES
            end = start + (received[offset] << 8 | received[offset + 1])
            message = bytes(received[start:end])
            defer = self._server.defer
            is_slow = defer is not None and needs_time(message)
            reply = None if is_slow else self._server.answer(message, self._address)
            if defer is not None and (is_slow or self._server.must_wait):
                if len(self._deferred) >= limits.DNS_TCP_DEFERRED:
                    break
                offset = end
                task = self._loop.create_task(self._deferred_answer(defer, message))
                self._deferred.add(task)
                task.add_done_callback(self._deferred_ended)
                continue
            offset = end
            if reply is None:
                return replies, offset, False
            replies.append(len(reply).to_bytes(_LENGTH_BYTES, "big") + reply)
            size += len(reply)
        return replies, offset, True

    # --- answers that take their time ---------------------------------------------------------

    async def _deferred_answer(self, defer: Defer, message: bytes) -> None:
        try:
            await defer(message, self._peer, self._server.noting(self._send))
        except Exception as error:
            # Half an answer must not look like a whole one.
            log.warning("answer_cut_off", client=client_of(self._peer), error=repr(error))
            self.transport.abort()

    async def _send(self, reply: bytes) -> None:
        """Send a message when the client has read the earlier ones."""
        await self._writable.wait()
        self.transport.write(len(reply).to_bytes(_LENGTH_BYTES, "big") + reply)

    def _deferred_ended(self, task: asyncio.Task[None]) -> None:
        self._deferred.discard(task)
        if not self.transport.is_closing() and not self._blocked and self._turn is None:
            self._wait(limits.DNS_TCP_IDLE_MS)
            self._answer_some()

    # --- the rest -----------------------------------------------------------------------------

    def _has_message(self, offset: int = 0) -> bool:
        """Whether there is a complete message at `offset` of the received data."""
        received = self._received
        size = len(received) - offset - _LENGTH_BYTES
        return size >= 0 and size >= (received[offset] << 8 | received[offset + 1])

    def _read(self, wanted: bool) -> None:
        if wanted != self._reading:
            self._reading = wanted
            if wanted:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _set_deadline(self, answered: bool) -> None:
        """Set the deadline for the next query, or for the rest of a message since its first octet."""
        if not self._received:
            if answered or self._inside_message:
                self._wait(limits.DNS_TCP_IDLE_MS)
            self._inside_message = False
        elif answered or not self._inside_message:
            self._wait(limits.DNS_TCP_READ_MS)
            self._inside_message = True

    def _close_when_done(self) -> None:
        """After the client has closed its side, close the connection when all queries are answered."""
        if self._ended and not self._blocked and self._turn is None and not self._deferred:
            self.transport.close()  # sends what is buffered first
            self._wait(limits.DNS_TCP_WRITE_MS)

    def _wait(self, wait_ms: int) -> None:
        """Set the deadline. A running timer isn't changed: when it ends, it checks the deadline again."""
        self._deadline = self._loop.time() + wait_ms / 1_000
        if self._timer is None or self._timer.when() > self._deadline:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(self._deadline, self._watch)

    def _watch(self) -> None:
        """Close the connection at its deadline. The timer also limits the time to close it."""
        now = self._loop.time()
        if now >= self._deadline:
            if self._blocked or not self._deferred:
                self.transport.abort()
                return
            self._deadline = now + limits.DNS_TCP_IDLE_MS / 1_000  # the client waits for us
        self._timer = self._loop.call_at(self._deadline, self._watch)
