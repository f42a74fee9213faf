"""A TLS listener (RFC 8446) that keeps handshakes from starving the event loop.

A handshake costs as much CPU time as several requests, and after a restart all clients reconnect at once.
Handshake steps are therefore queued, and each iteration of the event loop spends only a short time on them.
There are three queues, which are served in this order:

1. Handshakes that have already started.
2. New handshakes from priority clients, so that health checks pass during a reconnection storm.
3. All other new handshakes.

While too many new handshakes are queued, the listener stops accepting. Further clients then wait at no
cost to this process (see `transport/tcp/gate.py`).

Handshakes are subject to a deadline, a total limit and a per-client limit. After the handshake, the
connection is handed to the application protocol that was negotiated with ALPN (RFC 7301).

This module is compiled with mypyc, so `_Handshake` implements `asyncio.Protocol` without inheriting it.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from typing import Any, Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.base.telemetry.descriptors import file_limit
from aspen.transport.tcp.acceptor import Acceptor
from aspen.transport.tcp.clients import Clients
from aspen.transport.tcp.gate import Gate, open_gates
from aspen.transport.tcp.proxies import Proxies
from aspen.transport.tcp.transport import TcpTransport
from aspen.transport.tls.contexts import is_acme_validation
from aspen.transport.tls.transport import RECORD_BYTES, TlsSession, TlsTransport

log = structlog.get_logger("aspen.tls")

# Handshakes are checked against `TLS_HANDSHAKE_MS` at this interval.
TLS_SWEEP_MS: Final = 250

# One iteration of the event loop spends this long on a listener's handshakes, and starts at most this many.
_TLS_TURN_MS: Final = 5
TLS_NEW_BATCH: int = 16  # not `Final`, because tests change it


MakeProtocol = Callable[[str | None], Any]
"""Creates a connection's protocol from the negotiated ALPN name, which is None if there was no match."""

ChallengeContext = Callable[[], Coroutine[Any, Any, ssl.SSLContext]]
"""Produces the TLS context for a CA that is validating a TLS-ALPN-01 challenge."""

SelectContext = Callable[[bytes, TcpTransport], ssl.SSLContext | None]
"""Returns the TLS context for a ClientHello and its connection, or None for the listener's usual one."""

_RECORD_HEADER_BYTES: Final = 5  # RFC 8446 §5.1
_RECORD_LENGTH_OFFSET: Final = 3
_HANDSHAKE_RECORD: Final = 22


class TlsListener:
    """Accepts TCP connections and runs their TLS handshakes."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        make_protocol: MakeProtocol,
        challenge_context: ChallengeContext | None = None,
        clients: Clients | None = None,
        proxies: Proxies | None = None,
    ) -> None:
        """Create a listener. `context` is called for each connection to get the current TLS context."""
        self.context = context
        self.make_protocol = make_protocol
        self.challenge_context = challenge_context
        self.select_context: SelectContext | None = None
        self.pass_on_challenge: Callable[[TcpTransport, bytes], None] | None = None
        """If set, this takes over a CA's connection and its ClientHello, for another process to answer."""
        self.clients = clients or Clients()
        capacity = min(limits.TLS_HANDSHAKES, int(file_limit() * limits.TLS_HANDSHAKES_FILE_SHARE))
        self.handshakes: ConcurrencyLimiter[_Handshake] = ConcurrencyLimiter(
            capacity, limits.TLS_HANDSHAKES_PER_CLIENT, on_evict=_Handshake.abort
        )
        self.accepted = 0
        """The number of connections so far."""
        self._started_queue: OrderedDict[_Handshake, None] = OrderedDict()
        self._priority_queue: OrderedDict[_Handshake, None] = OrderedDict()
        self._normal_queue: OrderedDict[_Handshake, None] = OrderedDict()
        self._is_turn_scheduled = False
        self._sweep_timer: asyncio.TimerHandle | None = None
        self.acceptor = Acceptor(lambda: _Handshake(self), proxies)
        self._max_queued = capacity // 2
        self._gates: dict[socket.socket, Gate] = {}

    def start(self, sock: socket.socket) -> tuple[str, int]:
        """Listen on one more bound socket and return its address. `close` closes the socket."""
        address = self.acceptor.start(sock)
        self._gates[sock] = Gate(self.acceptor, sock, self._new_count, self._max_queued, self.clients)
        # A socket from systemd may have outlived a node that was killed in a storm.
        open_gates(self.acceptor)
        return address

    def close_port(self, port: int) -> None:
        """Stop accepting on the sockets with this port. Their connections stay open."""
        for sock in list(self.acceptor.listening_sockets):
            if sock.getsockname()[1] == port:
                if sock in self._gates:  # A socket that couldn't listen has none.
                    self._gates.pop(sock).stop()
                self.acceptor.close_socket(sock)

    def close(self) -> None:
        """Stop accepting and abort all handshakes. Established connections stay open."""
        while self._gates:
            self._gates.popitem()[1].stop()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self.acceptor.close()
        for handshake in self.handshakes:
            handshake.abort()

    def admit(self, handshake: _Handshake) -> bool:
        self.accepted += 1
        if self._sweep_timer is None:
            self._sweep_later()
        return self.handshakes.admit(handshake, self.clients.limit_key(handshake.host))

    def _sweep_later(self) -> None:
        self._sweep_timer = asyncio.get_running_loop().call_later(TLS_SWEEP_MS / 1_000, self._sweep)

    def _sweep(self) -> None:
        """Abort the handshakes that have stalled. Time spent in a queue does not count against the client."""
        self._sweep_timer = None
        cutoff_s = time.monotonic() - limits.TLS_HANDSHAKE_MS / 1_000
        for handshake in self.handshakes:
            if handshake.since_s < cutoff_s and handshake.queue is None:
                handshake.abort()
        if self.handshakes:
            self._sweep_later()

    def enqueue(self, handshake: _Handshake) -> None:
        """Schedule the handshake's next step."""
        if handshake.queue is not None:
            return
        if handshake.has_started:
            queue = self._started_queue
        elif self.clients.has_priority(handshake.host):
            queue = self._priority_queue
        else:
            queue = self._normal_queue
        queue[handshake] = None
        handshake.queue = queue
        for gate in self._gates.values():
            gate.on_enqueued()
        self._schedule_turn()

    def _new_count(self) -> int:
        return len(self._priority_queue) + len(self._normal_queue)

    def _schedule_turn(self) -> None:
        if not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._take_turn)

    def _take_turn(self) -> None:
        """Run queued handshake steps for up to `_TLS_TURN_MS`."""
        self._is_turn_scheduled = False
        end_s = time.monotonic() + _TLS_TURN_MS / 1_000
        while self._started_queue and time.monotonic() < end_s:
            next(iter(self._started_queue)).step()
        for _ in range(TLS_NEW_BATCH):
            queue = self._priority_queue or self._normal_queue
            if queue:
                next(iter(queue)).step()
            if not queue or time.monotonic() >= end_s:
                break
        if self._started_queue or self._new_count():
            self._schedule_turn()


class _Handshake:
    """The asyncio protocol that handles a TCP connection until its TLS handshake is complete."""

    _tcp: TcpTransport

    def __init__(self, listener: TlsListener) -> None:
        self._listener = listener
        self.host = ""
        self.since_s = time.monotonic()
        """When the connection was accepted or, once it has started, when the handshake did."""
        self.queue: OrderedDict[_Handshake, None] | None = None
        """The queue in which the handshake is waiting for its next step."""
        self._received = b""
        self._has_client_hello = False
        self._eof_received = False
        self._session: TlsSession | None = None
        self._challenge_task: asyncio.Task[ssl.SSLContext] | None = None
        """The task that produces the TLS context if the client is validating a TLS-ALPN-01 challenge."""

    @property
    def has_started(self) -> bool:
        return self._session is not None

    def connection_made(self, transport: TcpTransport) -> None:
        self._tcp = transport
        self.host = transport.get_extra_info("peername")[0]
        if not self._listener.admit(self):
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()

    def pause_writing(self) -> None:
        """A handshake sends a bounded amount of data, so it needs no flow control."""

    def resume_writing(self) -> None:
        """See `pause_writing`."""

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > _RECORD_HEADER_BYTES + RECORD_BYTES:
            self._tcp.pause_reading()
        if not self._has_client_hello:
            if _is_first_record_incomplete(self._received):
                return
            self._has_client_hello = True
            self._check_for_challenge()
        if not self._tcp.is_closing() and (self._challenge_task is None or self._challenge_task.done()):
            self._listener.enqueue(self)

    def _check_for_challenge(self) -> None:
        pass_on = self._listener.pass_on_challenge
        create_context = self._listener.challenge_context
        if pass_on is not None and is_acme_validation(self._received):
            pass_on(self._tcp, self._received)
        elif create_context is not None and is_acme_validation(self._received):
            self._challenge_task = asyncio.get_running_loop().create_task(create_context())
            self._challenge_task.add_done_callback(self._on_challenge_ready)

    def _on_challenge_ready(self, task: asyncio.Task[ssl.SSLContext]) -> None:
        if not task.cancelled() and not self._tcp.is_closing():
            self._listener.enqueue(self)

    def eof_received(self) -> bool:
        """Handle EOF. Keep the connection if unprocessed data may complete the handshake and hold a request.

        Always return True, which tells the transport not to close the connection itself.
        """
        self._eof_received = True
        if not (self.has_started and self._received):
            self.abort()
        return True

    def step(self) -> None:
        """Leave the queue, and advance the handshake as far as the received data allows."""
        self._leave_queue()
        if self._tcp.is_closing():
            return
        try:
            self._advance(self._session or self._start_session())
        except Exception:  # A bug must affect only this connection.
            log_internal_error(log, "tls_handshake_failed")
            self.abort()

    def _start_session(self) -> TlsSession:
        self._session = TlsSession(self._context())
        self.since_s = time.monotonic()
        return self._session

    def _context(self) -> ssl.SSLContext:
        if self._challenge_task is not None:
            return self._challenge_task.result()
        select = self._listener.select_context
        selected = None if select is None else select(self._received, self._tcp)
        return self._listener.context() if selected is None else selected

    def _advance(self, session: TlsSession) -> None:
        session.incoming.write(self._received)
        self._received = b""
        self._tcp.resume_reading()
        try:
            session.ssl.do_handshake()
        except ssl.SSLError as error:
            self._tcp.write(session.outgoing.read())  # This is the next flight, or an alert.
            if self._eof_received or not isinstance(error, ssl.SSLWantReadError):
                self.abort()
        else:
            self._establish(session)

    def _establish(self, session: TlsSession) -> None:
        self._release()
        if self._challenge_task is not None:
            # A TLS-ALPN-01 validation needs nothing but the handshake.
            transport = TlsTransport(self._tcp, session, asyncio.Protocol())
            transport.start()
            transport.close()
        else:
            protocol = self._listener.make_protocol(session.ssl.selected_alpn_protocol())
            transport = TlsTransport(self._tcp, session, protocol)
            transport.start()
        if self._eof_received:
            transport.eof_received()

    def abort(self) -> None:
        self._release()
        self._tcp.abort()

    def _leave_queue(self) -> None:
        if self.queue is not None:
            del self.queue[self]
            self.queue = None

    def _release(self) -> None:
        self._listener.handshakes.release(self)
        self._leave_queue()
        if self._challenge_task is not None:
            self._challenge_task.cancel()


def _is_first_record_incomplete(received: bytes) -> bool:
    """Return True if the first TLS record is incomplete, and False if it is complete or is not TLS."""
    if len(received) < _RECORD_HEADER_BYTES:
        return True
    length = received[_RECORD_LENGTH_OFFSET] << 8 | received[_RECORD_LENGTH_OFFSET + 1]
    is_tls = received[0] == _HANDSHAKE_RECORD and length <= RECORD_BYTES
    return is_tls and len(received) < _RECORD_HEADER_BYTES + length
