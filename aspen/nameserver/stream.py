"""DNS over TCP and TLS (RFC 1035 §4.2.2, RFC 7766, RFC 7858).

Each message is preceded by its two-byte length, and clients may pipeline queries (RFC 7766 §6.2.1.1). A
client that half-closes its connection still receives the outstanding replies.

The server limits the number of connections (in total and per client), idle time, the time to receive one
message, and the amount of unread reply data. At the connection limit, it closes the connection that has been
idle the longest (RFC 7766 §6.2.3).

For TLS, the caller accepts connections and creates their protocol with `new_connection`. TLS connections
can't be half-closed, and replies are padded if the query was.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Any, Final, cast

import structlog

from aspen.base import limits
from aspen.base.networks import UNKNOWN_ADDRESS, packed_address
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.base.ratelimit import client_key
from aspen.base.send_queue import send_queue_bytes, tcp_info
from aspen.base.tasks import poll_until
from aspen.dns.cache.responder import Responder
from aspen.dns.wire.message import parse_ordinary_query
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.forward import CONNECTION_CLOSED, STOPPED_READING, Defer, Receipt, needs_deferring
from aspen.transport.tcp.acceptor import Acceptor
from aspen.transport.tcp.pool import ConnectionPool
from aspen.transport.tcp.proxies import Proxies

log = structlog.get_logger("aspen.dns.stream")

# The kernel is asked whether it has sent the end of a transfer at intervals that double within this range.
_DNS_TCP_SENT_POLL_MIN_MS: Final = 1
_DNS_TCP_SENT_POLL_MAX_MS: Final = 250
# When this much data is buffered for a client, the server stops answering until the client reads it.
_DNS_TCP_WRITE_BYTES: Final = 262_144
# After this many pipelined queries, a connection yields to the event loop.
DNS_TCP_PIPELINE: Final = 128
# The maximum number of concurrent slow requests, such as transfers and updates, on one connection.
_DNS_TCP_DEFERRED: Final = 16

_LENGTH_BYTES: Final = 2
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
_FINAL_BATCHES: Final = 8
"""How many more batches of queries are answered after a client closes a TLS connection."""


class TcpServer(MessageAnswers):
    """An asyncio DNS server for TCP and TLS."""

    def __init__(
        self,
        responder: Responder,
        *,
        defer: Defer | None = None,
        encrypted: bool = False,
        proxies: Proxies | None = None,
    ) -> None:
        """`defer` handles requests that can't be answered immediately, such as transfers and updates.

        Set `encrypted` if the connections use TLS. This enables padding, and makes EOF close the connection.
        """
        super().__init__(responder, Padding.IF_REQUESTED if encrypted else Padding.NONE, defer=defer)
        self.encrypted = encrypted
        self.connections: ConnectionPool[_Connection] = ConnectionPool(
            limits.DNS_TCP_CONNECTIONS, limits.DNS_TCP_CONNECTIONS_PER_CLIENT
        )
        self._acceptor = Acceptor(self.new_connection, proxies)

    async def start_on(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on a bound socket and return its address. The server takes ownership of the socket."""
        return self._acceptor.start(sock)

    def new_connection(self) -> asyncio.Protocol:
        return cast(asyncio.Protocol, _Connection(self))

    async def drain(self) -> None:
        """Take no more requests, and wait until those in progress have been answered."""
        self._acceptor.close()
        for connection in self.connections:
            connection.stop()
        await poll_until(lambda: not any(connection.owes_reply() for connection in self.connections))

    async def close(self) -> None:
        self._acceptor.close()
        for connection in self.connections:
            connection.transport.abort()


class _Connection:
    """A client connection. It implements `asyncio.Protocol`, from which a compiled class can't inherit.

    A connection is always waiting for the client to do one of three things: start a query, finish sending a
    query, or read its replies. `_deadline` ends the first two waits. The third has no fixed length, because
    the link may be slow, so `_send_timer` ends it only if the client makes no progress.
    """

    def __init__(self, server: TcpServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self._received = bytearray()
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._send_timer: ProgressTimer | None = None
        self._written_bytes = 0
        self._pending_receipts = 0
        """The number of transfers that have been written completely, but not yet transmitted."""
        self._kept_socket: socket.socket | None = None
        """A duplicate of the socket for those transfers, which can be examined after the transport closes."""
        self._close_reason = CONNECTION_CLOSED
        self._next_batch: asyncio.Handle | None = None
        self._reading = True
        self._has_partial_message = False
        self._write_paused = False
        """True while the write buffer is full. No queries are answered until the client catches up."""
        self._eof_received = False
        """True once the client has closed its sending side."""
        self._is_stopping = False
        self._deferred_tasks: set[asyncio.Task[None]] = set()
        self._writable = asyncio.Event()
        self._writable.set()
        self._peer: Any = None
        self._address = UNKNOWN_ADDRESS

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._peer = transport.get_extra_info("peername")
        self._address = packed_address(self._peer)
        if not self._server.connections.admit(self, client_key(self._peer)):
            self.evict()
            return
        self.transport.set_write_buffer_limits(high=_DNS_TCP_WRITE_BYTES)
        self._set_timeout(limits.DNS_TCP_IDLE_MS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.release(self)
        for handle in (self._timer, self._send_timer, self._next_batch):
            if handle is not None:
                handle.cancel()
        for task in self._deferred_tasks:
            task.cancel(self._close_reason)
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        if self._is_stopping:
            return  # Keep reading, because closing with unread data would reset the connection.
        self._server.connections.mark_active(self)
        self._received += data
        if self._next_batch is None and not self._write_paused:
            self._answer_batch()

    def eof_received(self) -> bool:
        self._eof_received = True
        if self._server.encrypted:
            # The TLS transport flushes and closes when this method returns, so answer pending queries now.
            for _ in range(_FINAL_BATCHES):
                if self._write_paused or self.transport.is_closing() or not self._has_message():
                    break
                self._answer_batch()
        self._close_when_done()
        return not self._server.encrypted  # True keeps our side open for the outstanding replies.

    def waits_for_client(self) -> bool:
        """Return True unless the connection is waiting for the server to finish a deferred answer."""
        return self._write_paused or len(self._deferred_tasks) == self._pending_receipts

    def stop(self) -> None:
        """Discard the requests that haven't begun, and close once the others have been answered."""
        self._is_stopping = True
        self._received.clear()
        self._close_when_done()

    def owes_reply(self) -> bool:
        return bool(self._deferred_tasks or self.transport.get_write_buffer_size())

    def evict(self) -> None:
        self.transport.close()  # With TLS, this sends close_notify.
        self.transport.abort()

    def pause_writing(self) -> None:
        self._write_paused = True
        self._writable.clear()
        self._set_reading(False)
        self._update_send_timer()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._writable.set()
        self._update_send_timer()
        self._answer_batch()

    def _answer_batch(self) -> None:
        """Answer up to `DNS_TCP_PIPELINE` buffered queries, and schedule the next batch if more remain."""
        if self._next_batch is not None:
            self._next_batch.cancel()
            self._next_batch = None
        try:
            replies, consumed, all_were_queries = self._process_buffer()
        finally:
            self._server.end_batch(self._address)
        del self._received[:consumed]
        if replies:
            self._write(b"".join(replies))  # This may call `pause_writing`.
        if not all_were_queries:
            self.transport.close()  # The peer isn't a DNS client.
        if self._write_paused or self.transport.is_closing():
            return
        if consumed and self._has_message():  # Let other connections run before the next batch.
            self._set_reading(False)
            self._next_batch = self._loop.call_soon(self._answer_batch)
            return
        self._set_reading(len(self._deferred_tasks) < _DNS_TCP_DEFERRED)
        self._update_read_timeout(bool(replies))
        is_busy = self._received or self._deferred_tasks or self.transport.get_write_buffer_size()
        if not is_busy:
            self._server.connections.mark_idle(self)
        self._close_when_done()

    def _process_buffer(self) -> tuple[list[bytes], int, bool]:
        """Process a batch of buffered messages.

        Return the length-prefixed replies, the number of bytes consumed, and a flag that is False if a
        message was not a DNS query.
        """
        received = self._received
        offset = 0
        reply_bytes = 0
        replies: list[bytes] = []
        while (
            len(replies) < DNS_TCP_PIPELINE
            and reply_bytes < _DNS_TCP_WRITE_BYTES
            and self._has_message(offset)
        ):
            start = offset + _LENGTH_BYTES
            end = start + (received[offset] << 8 | received[offset + 1])
            message = bytes(received[start:end])
            defer = self._server.defer
            parsed = parse_ordinary_query(message)
            must_defer = parsed is None and defer is not None and needs_deferring(message)
            reply = None if must_defer else self._server.answer_in_batch(message, parsed, self._address)
            if defer is not None and (must_defer or self._server.must_defer):
                if len(self._deferred_tasks) >= _DNS_TCP_DEFERRED:
                    break
                offset = end
                task = self._loop.create_task(self._answer_deferred(message))
                self._deferred_tasks.add(task)
                task.add_done_callback(self._on_deferred_done)
                continue
            offset = end
            if reply is None:  # The message is too short, or is a response.
                return replies, offset, False
            replies.append(len(reply).to_bytes(_LENGTH_BYTES, "big") + reply)
            reply_bytes += len(reply)
        return replies, offset, True

    # --- deferred answers ---------------------------------------------------------------------

    async def _answer_deferred(self, message: bytes) -> None:
        try:
            receipt = await self._server.answer_deferred(message, self._address, self._peer, self._send)
            if receipt is not None:
                await self._confirm(receipt)
        except Exception as error:
            # Abort, so that the client can't mistake a partial response for a complete one.
            log.warning("answer_cut_off", client=client_key(self._peer), error=repr(error))
            self.transport.abort()

    async def _send(self, reply: bytes) -> None:
        """Send a message, waiting first if the write buffer is full."""
        await self._writable.wait()
        self._write(len(reply).to_bytes(_LENGTH_BYTES, "big") + reply)

    def _write(self, data: bytes) -> None:
        self._written_bytes += len(data)
        self.transport.write(data)

    async def _confirm(self, receipt: Receipt) -> None:
        """Wait until all that has been written so far is transmitted or lost, and report which."""
        end = self._written_bytes
        if self.transport.is_closing():
            receipt(self._close_reason)
            return
        self._pending_receipts += 1
        is_transmitted = False
        try:
            self._kept_socket = self._kept_socket or self.transport.get_extra_info("socket").dup()
            interval_ms = _DNS_TCP_SENT_POLL_MIN_MS
            while not (is_transmitted := self._has_transmitted(end)):
                self._update_send_timer()
                await asyncio.sleep(interval_ms / 1_000)
                interval_ms = min(2 * interval_ms, _DNS_TCP_SENT_POLL_MAX_MS)
        finally:
            # The client may have received the rest and disconnected since the last poll.
            receipt("" if is_transmitted or self._has_transmitted(end) else self._close_reason)
            self._pending_receipts -= 1
            if self._kept_socket is not None and not self._pending_receipts:
                self._kept_socket.close()
                self._kept_socket = None
            self._update_send_timer()

    def _has_transmitted(self, end: int) -> bool:
        """Return True if the first `end` bytes of our replies have left this machine.

        An acknowledgement would be better proof, but a client that has all it wants may reset the connection
        without sending one. While the connection is open, the result may be a false negative, because an
        acknowledgement between the two system calls isn't counted.
        """
        sock = self._kept_socket
        if sock is None or (info := tcp_info(sock)) is None:
            return not self.transport.get_write_buffer_size()
        # The kernel's counts include the overhead of TLS, so they reach `end` a little early.
        if info.unsent and end == self._written_bytes:
            return False
        return info.acknowledged + send_queue_bytes(sock) - info.unsent >= end

    def _on_deferred_done(self, task: asyncio.Task[None]) -> None:
        self._deferred_tasks.discard(task)
        if not self.transport.is_closing() and not self._write_paused and self._next_batch is None:
            self._set_timeout(limits.DNS_TCP_IDLE_MS)
            self._answer_batch()

    # --- flow control and timeouts ------------------------------------------------------------

    def _has_message(self, offset: int = 0) -> bool:
        """Return True if the receive buffer has a complete message at `offset`."""
        received = self._received
        available = len(received) - offset - _LENGTH_BYTES
        return available >= 0 and available >= (received[offset] << 8 | received[offset + 1])

    def _set_reading(self, enabled: bool) -> None:
        if enabled != self._reading:
            self._reading = enabled
            if enabled:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _update_read_timeout(self, has_answered: bool) -> None:
        """Start the idle timeout, or the read timeout if a partial message has just begun."""
        if not self._received:
            if has_answered or self._has_partial_message:
                self._set_timeout(limits.DNS_TCP_IDLE_MS)
            self._has_partial_message = False
        elif has_answered or not self._has_partial_message:
            self._set_timeout(limits.DNS_TCP_READ_MS)
            self._has_partial_message = True

    def _close_when_done(self) -> None:
        """Close a half-closed or stopping connection once all its queries have been answered."""
        if (
            (self._eof_received or self._is_stopping)
            and not self._write_paused
            and self._next_batch is None
            and not self._deferred_tasks
        ):
            self.transport.close()  # This flushes the write buffer first.

    def _has_backlog(self) -> bool:
        return bool(self._pending_receipts or self.transport.get_write_buffer_size())

    def _update_send_timer(self) -> None:
        """Run the timer while replies wait for the client. The idle time starts when they are gone."""
        if self.transport.is_closing():
            return  # The transport has its own timer for what is left.
        if self._has_backlog():
            if self._send_timer is None:
                sock = self.transport.get_extra_info("socket")
                self._send_timer = watch_reader(sock, limits.DNS_TCP_WRITE_MS, self._on_stall)
        elif self._send_timer is not None:
            self._send_timer.cancel()
            self._send_timer = None
            self._set_timeout(limits.DNS_TCP_IDLE_MS)

    def _on_stall(self) -> None:
        self._send_timer = None
        if not self._has_backlog():  # A buffer below the high-water mark empties without notice.
            return
        self._close_reason = STOPPED_READING
        # A reset also frees what the kernel has buffered.
        with suppress(OSError):  # The socket has just been closed.
            sock = self.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        self.transport.abort()

    def _set_timeout(self, timeout_ms: int) -> None:
        """Set the deadline. A timer that fires before the deadline reschedules itself, so it can be kept."""
        self._deadline = self._loop.time() + timeout_ms / 1_000
        if self._timer is None or self._timer.when() > self._deadline:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(self._deadline, self._check_deadline)

    def _check_deadline(self) -> None:
        """Close the connection if its deadline has passed."""
        self._update_send_timer()
        now = self._loop.time()
        if now >= self._deadline:
            if not self._deferred_tasks and not self._has_backlog():
                self.evict()
                return
            # The client is waiting for an answer or is still reading one, so it isn't idle.
            self._deadline = now + limits.DNS_TCP_IDLE_MS / 1_000
        self._timer = self._loop.call_at(self._deadline, self._check_deadline)
