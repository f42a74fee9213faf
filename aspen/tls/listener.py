"""A TLS listener (RFC 8446) that keeps handshakes from starving the event loop.

A handshake costs as much CPU time as several requests, and after a restart all clients reconnect at once.
Connections are therefore accepted promptly, but each handshake step is queued for a worker thread. OpenSSL
releases the GIL, so Raft, DNS and established connections keep running. The thread only does computation, on
buffers that nothing else touches until it has finished. All I/O stays on the event loop.

Handshakes wait in one of three queues, from which the thread takes them in batches:

- Handshakes that have already started.
- New handshakes from priority clients, so that health checks pass during a reconnection storm.
- All other new handshakes.

Batches alternate between started handshakes and new ones. Started handshakes therefore complete in groups.
Their clients then send their writes at about the same time, and one Raft entry can commit them all.

Handshakes are subject to a deadline, a total limit and a per-client limit. Under overload, the listener drops
the oldest handshake that has not started, because no work has been spent on it yet. After the handshake, the
connection is handed to the application protocol that was negotiated with ALPN (RFC 7301).
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from functools import partial
from typing import Any, Final, cast

import structlog

from aspen import limits
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.tcp.acceptor import Acceptor
from aspen.tcp.clients import Clients
from aspen.tcp.proxies import Proxies
from aspen.telemetry.descriptors import file_limit
from aspen.tls.transport import RECORD_BYTES, TlsSession, TlsTransport

log = structlog.get_logger("aspen.tls")

MakeProtocol = Callable[[str | None], asyncio.Protocol]
"""Creates a connection's protocol from the negotiated ALPN name, which is None if there was no match."""

SelectChallenge = Callable[[bytes], Coroutine[Any, Any, ssl.SSLContext] | None]
"""Inspects a ClientHello. For a CA that is validating a TLS-ALPN-01 challenge, it returns a coroutine that
produces the TLS context. For all other clients it returns None."""

_RECORD_HEADER_BYTES: Final = 5  # RFC 8446 §5.1
_RECORD_LENGTH_OFFSET: Final = 3
_HANDSHAKE_RECORD: Final = 22

_Queue = OrderedDict["_Handshake", None]


class TlsListener:
    """Accepts TCP connections and runs their TLS handshakes. Not thread-safe."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        make_protocol: MakeProtocol,
        select_challenge: SelectChallenge | None = None,
        clients: Clients | None = None,
        proxies: Proxies | None = None,
    ) -> None:
        """Create a listener. `context` is called for each connection to get the current TLS context."""
        self.context = context
        self.make_protocol = make_protocol
        self.select_challenge = select_challenge
        self._clients = clients or Clients()
        self._capacity = min(limits.TLS_HANDSHAKES, int(file_limit() * limits.TLS_HANDSHAKES_FILE_SHARE))
        self.handshakes = ConcurrencyLimiter(
            self._capacity, limits.TLS_HANDSHAKES_PER_CLIENT, on_evict=_Handshake.abort
        )
        self._started_queue: _Queue = OrderedDict()
        self._priority_queue: _Queue = OrderedDict()
        self._normal_queue: _Queue = OrderedDict()
        self._executor = ThreadPoolExecutor(1, "aspen-tls")
        self._batch: asyncio.Future[list[_Outcome]] | None = None
        """The batch that the thread is working on."""
        self._started_are_next = False
        """Whether the next batch comes from the queue of started handshakes."""
        self._dispatch_handle: asyncio.Handle | None = None
        self._acceptor = Acceptor(lambda: _Handshake(self), proxies)

    def start(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on a bound socket and return its address. `close` closes the socket."""
        return self._acceptor.start(sock)

    async def close(self) -> None:
        """Stop accepting and abort all handshakes. Established connections stay open."""
        self._acceptor.close()
        for handshake in self.handshakes:
            handshake.abort()
        if self._batch is not None:
            await asyncio.wait([self._batch])
        self._executor.shutdown()

    def admit(self, handshake: _Handshake) -> bool:
        client = self._clients.limit_key(handshake.host)
        # If the listener is full and most handshakes are still queued, drop the oldest queued one. If few are
        # queued, the listener must be full of started handshakes that have stalled. In that case,
        # `self.handshakes.admit` evicts the oldest handshake.
        is_full = len(self.handshakes) >= self._capacity
        if is_full and len(self._normal_queue) > self._capacity // 2:
            self.handshakes.refused += 1
            next(iter(self._normal_queue)).abort()
        return self.handshakes.admit(handshake, client)

    def release(self, handshake: _Handshake) -> None:
        self.handshakes.release(handshake)
        for queue in (self._started_queue, self._priority_queue, self._normal_queue):
            queue.pop(handshake, None)

    def enqueue(self, handshake: _Handshake) -> None:
        """Schedule the handshake's next step."""
        if handshake in self._priority_queue or handshake in self._normal_queue:
            return
        if handshake.has_started:
            self._started_queue[handshake] = None
        elif self._clients.has_priority(handshake.host):
            self._priority_queue[handshake] = None
        else:
            self._normal_queue[handshake] = None
        if self._dispatch_handle is None and self._batch is None:
            self._dispatch_handle = asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """If the thread is idle, give it a batch of handshake steps. Batching amortizes the thread switch."""
        self._dispatch_handle = None
        if self._batch is not None or not (handshakes := self._next_batch()):
            return
        sessions = [handshake.begin_step() for handshake in handshakes]
        self._batch = asyncio.get_running_loop().run_in_executor(self._executor, _advance, sessions)
        self._batch.add_done_callback(partial(self._on_batch_done, handshakes))

    def _next_batch(self) -> list[_Handshake]:
        if self._started_are_next and self._started_queue:
            self._started_are_next = False
            return self._dequeue(limits.TLS_STARTED_BATCH, self._started_queue)
        self._started_are_next = True
        new = self._dequeue(limits.TLS_NEW_BATCH, self._priority_queue, self._normal_queue)
        return new or self._dequeue(limits.TLS_STARTED_BATCH, self._started_queue)

    def _dequeue(self, limit: int, *queues: _Queue) -> list[_Handshake]:
        """Take up to `limit` handshakes from the queues, emptying each queue before using the next."""
        handshakes: list[_Handshake] = []
        while len(handshakes) < limit and (queue := next(filter(None, queues), None)):
            handshake, _ = queue.popitem(last=False)
            try:
                handshake.create_session()
            except Exception:
                handshake.fail()
            else:
                handshakes.append(handshake)
        return handshakes

    def _on_batch_done(self, handshakes: list[_Handshake], batch: asyncio.Future[list[_Outcome]]) -> None:
        self._batch = None
        self._dispatch()
        for handshake, outcome in zip(handshakes, batch.result(), strict=True):
            try:
                handshake.end_step(outcome)
            except Exception:
                handshake.fail()


class _Outcome(Enum):
    NEEDS_DATA = auto()
    COMPLETE = auto()
    FAILED = auto()


def _advance(sessions: list[TlsSession]) -> list[_Outcome]:
    """Advance each handshake as far as the received data allows. This runs in the worker thread."""
    outcomes = []
    for session in sessions:
        try:
            session.ssl.do_handshake()
        except ssl.SSLWantReadError:
            outcomes.append(_Outcome.NEEDS_DATA)
        except ssl.SSLError:
            outcomes.append(_Outcome.FAILED)
        else:
            outcomes.append(_Outcome.COMPLETE)
    return outcomes


class _Handshake(asyncio.Protocol):
    """The asyncio protocol that handles a TCP connection until its TLS handshake is complete."""

    _tcp: asyncio.Transport
    host: str

    def __init__(self, listener: TlsListener) -> None:
        self._listener = listener
        self._received = bytearray()
        self._has_client_hello = False
        self._eof_received = False
        self._is_in_thread = False
        self._session: TlsSession | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._challenge_task: asyncio.Task[ssl.SSLContext] | None = None
        """The task that produces the TLS context if the client is validating a TLS-ALPN-01 challenge."""

    @property
    def has_started(self) -> bool:
        return self._session is not None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast(asyncio.Transport, transport)
        self.host = transport.get_extra_info("peername")[0]
        if self._listener.admit(self):
            self._set_deadline()
        else:
            self._tcp.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > _RECORD_HEADER_BYTES + RECORD_BYTES:
            self._tcp.pause_reading()
        if not self._has_client_hello:
            if _is_first_record_incomplete(self._received):
                return
            self._has_client_hello = True
            select_challenge = self._listener.select_challenge
            if (
                select_challenge is not None
                and (coroutine := select_challenge(bytes(self._received))) is not None
            ):
                self._challenge_task = asyncio.get_running_loop().create_task(coroutine)
                self._challenge_task.add_done_callback(self._on_challenge_ready)
        if not self._is_in_thread and (self._challenge_task is None or self._challenge_task.done()):
            self._listener.enqueue(self)

    def _on_challenge_ready(self, task: asyncio.Task[ssl.SSLContext]) -> None:
        if not task.cancelled() and not self._tcp.is_closing():
            self._listener.enqueue(self)

    def eof_received(self) -> bool:
        """Handle EOF. Keep the connection if unprocessed data may complete the handshake and hold a request.

        Always return True, which tells the transport not to close the connection itself.
        """
        self._eof_received = True
        may_still_complete = self._is_in_thread or (self.has_started and len(self._received) > 0)
        if not may_still_complete:
            self.abort()
        return True

    def create_session(self) -> None:
        if self._session is None:
            context = (
                self._listener.context() if self._challenge_task is None else self._challenge_task.result()
            )
            self._session = TlsSession(context)
            self._set_deadline()  # Time spent in the queue does not count against the client.

    def begin_step(self) -> TlsSession:
        """Feed the received data to the session, which then belongs to the thread until `end_step`."""
        assert self._session is not None
        self._session.incoming.write(self._received)
        self._received.clear()
        self._tcp.resume_reading()
        self._is_in_thread = True
        return self._session

    def end_step(self, outcome: _Outcome) -> None:
        assert self._session is not None
        self._is_in_thread = False
        if self._tcp.is_closing():
            return
        if outcome is _Outcome.COMPLETE:
            self._establish(self._session)
            return
        self._tcp.write(self._session.outgoing.read())  # the next flight, or an alert
        if outcome is _Outcome.NEEDS_DATA and self._received:
            self._listener.enqueue(self)
        elif outcome is _Outcome.FAILED or self._eof_received:
            self.abort()

    def _establish(self, session: TlsSession) -> None:
        self._release()
        self._tcp.resume_reading()
        if self._challenge_task is None:
            protocol = self._listener.make_protocol(session.ssl.selected_alpn_protocol())
        else:
            protocol = _CloseImmediately()
        transport = TlsTransport(self._tcp, session, protocol)
        transport.start()
        if self._received:
            transport.data_received(bytes(self._received))
        if self._eof_received:
            transport.eof_received()

    def fail(self) -> None:
        """Log the exception that is being handled and abort, so that a bug affects only this connection."""
        log.exception("tls_handshake_failed")
        self.abort()

    def abort(self) -> None:
        self._release()
        self._tcp.abort()

    def _set_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = asyncio.get_running_loop().call_later(limits.TLS_HANDSHAKE_MS / 1_000, self.abort)

    def _release(self) -> None:
        self._listener.release(self)
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
        if self._challenge_task is not None:
            self._challenge_task.cancel()


class _CloseImmediately(asyncio.Protocol):
    """Closes a connection after its handshake, which is all that a TLS-ALPN-01 validation needs."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def _is_first_record_incomplete(received: bytearray) -> bool:
    """Return True if the first TLS record is incomplete, and False if it is complete or is not TLS."""
    if len(received) < _RECORD_HEADER_BYTES:
        return True
    length = int.from_bytes(received[_RECORD_LENGTH_OFFSET:_RECORD_HEADER_BYTES], "big")
    is_tls = received[0] == _HANDSHAKE_RECORD and length <= RECORD_BYTES
    return is_tls and len(received) < _RECORD_HEADER_BYTES + length
