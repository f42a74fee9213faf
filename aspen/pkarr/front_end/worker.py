"""A front-end worker process: its listeners, and its reactions to the node's messages.

The worker exits as soon as its channel closes, so it never keeps the ports of a node that has died.
"""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import ssl
import sys
from functools import partial
from typing import Final

import msgspec
import uvloop

from aspen.base import limits
from aspen.base.internal_errors import INTERNAL_ERRORS, record_unhandled
from aspen.base.networks import Networks
from aspen.base.tasks import Tasks, poll_until, wait_at_most
from aspen.base.telemetry.descriptors import close_inherited
from aspen.base.telemetry.logs import configure, set_node_id
from aspen.pkarr.front_end import messages
from aspen.pkarr.front_end.channel import Channel
from aspen.pkarr.front_end.connection import PutConnection, PutService
from aspen.pkarr.front_end.handover import hand_over
from aspen.pkarr.front_end.splice import Splices
from aspen.pkarr.front_end.tunnel import Tunnels
from aspen.transport.tcp.acceptor import Acceptor
from aspen.transport.tcp.clients import Clients
from aspen.transport.tcp.proxies import Proxies
from aspen.transport.tls.contexts import ClusterContexts, create_context
from aspen.transport.tls.listener import TlsListener

_CONGESTED: Final = "the node isn't keeping up"


class Worker:
    _service: PutService
    _certificate: messages.Certificate

    def __init__(self, sock: socket.socket) -> None:
        decoder = msgspec.msgpack.Decoder(list[messages.ToWorker])
        self.channel = Channel(sock, decoder, self._on_message, self._on_congestion)
        self._tunnels = Tunnels(self.channel)
        self._splices = Splices(self._tunnels)
        self._proxies: Proxies | None = None
        self._contexts: dict[tuple[str, ...], ssl.SSLContext] = {}
        self._cluster_contexts = ClusterContexts()
        self._acceptors: dict[str, Acceptor] = {}
        self._tls_listeners: dict[str, TlsListener] = {}
        self._https: TlsListener | None = None
        self._tasks = Tasks()
        self._reported_errors = 0
        self.channel.send(messages.Started())

    def _on_message(self, message: messages.ToWorker, sock: socket.socket | None) -> None:
        match message:
            case messages.Answer():
                self._service.answer(message.put_id, message.response)
            case messages.TunnelMessage():
                self._tunnels.receive(message)
            case messages.Handover() if sock is not None:
                self._acceptors[message.port].adopt(sock, message.peer, message.proxy, message.received)
            case messages.Poll():
                self._on_poll(message)
            case messages.Setup():
                self._set_up(message)
            case messages.Certificate():
                self._certificate = message
                self._contexts.clear()
                self._cluster_contexts.use(message.cluster_offer)
            case messages.Listen() if sock is not None:
                self._listen(message, sock)
            case messages.Listen():
                self.channel.close()  # This process has no free file descriptor, but its replacement will.
            case messages.CloseHttpsPort() if self._https is not None:
                self._https.close_port(message.number)
            case messages.Drain():
                self._tasks.start(self._drain())
            case messages.Exit():
                self._tasks.start(self._exit())

    def _on_congestion(self, is_congested: bool) -> None:
        for acceptor in self._acceptors.values():
            if is_congested:
                acceptor.pause(_CONGESTED)
            else:
                acceptor.resume(_CONGESTED)

    def _set_up(self, setup: messages.Setup) -> None:
        configure(setup.log_format, setup.log_level)
        set_node_id(setup.node_id)
        self.channel.socket_window = setup.socket_window
        self._proxies = Proxies(Networks(setup.proxy_from)) if setup.proxy_from else None
        clients = Clients(Networks(setup.trusted_proxies))
        self._service = PutService(self.channel, self._splices, clients, setup, self._count_handshakes)

    def _listen(self, listen: messages.Listen, sock: socket.socket) -> None:
        """Listen on a socket. The addresses of a port share one listener, and therefore its limits."""
        if listen.port not in self._acceptors:
            self._add_listener(listen)
        listener = self._tls_listeners.get(listen.port) or self._acceptors[listen.port]
        listener.start(sock)

    def _add_listener(self, listen: messages.Listen) -> None:
        if not listen.alpn:
            acceptor = Acceptor(partial(PutConnection, self._service, listen.port), self._proxies)
            self._acceptors[listen.port] = acceptor
            return
        self._context(listen.alpn)  # If this fails, the worker must not accept any connection.
        listener = TlsListener(
            partial(self._context, listen.alpn),
            partial(self._create_protocol, listen),
            clients=self._service.clients,
            proxies=self._proxies,
        )
        listener.select_context = partial(self._cluster_contexts.select, listen.alpn)
        if listen.is_http:
            listener.pass_on_challenge = partial(hand_over, self.channel, listen.port)
            self._https = listener
        self._tls_listeners[listen.port] = listener
        self._acceptors[listen.port] = listener.acceptor

    def _context(self, alpn: tuple[str, ...]) -> ssl.SSLContext:
        if alpn not in self._contexts:
            current = self._certificate
            self._contexts[alpn] = create_context(current.chain_pem, current.key_pem, alpn, current.library)
        return self._contexts[alpn]

    def _create_protocol(self, listen: messages.Listen, alpn: str | None) -> PutConnection | asyncio.Protocol:
        if listen.is_http and alpn != "h2":
            return PutConnection(self._service, listen.port)
        return self._splices.new_protocol(listen.port)

    def _count_handshakes(self) -> int:
        return 0 if self._https is None else len(self._https.handshakes)

    def _on_poll(self, poll: messages.Poll) -> None:
        for host in poll.health_checkers:
            self._service.clients.record_health_check(host)
        self._service.pool.resize(poll.max_connections)
        self._service.pool.set_client_limits(poll.client_limits)
        self._service.sweep()
        self.channel.send(self._take_report())

    def _take_report(self) -> messages.Report:
        """Return a report, and reset the counts of events."""
        pool = self._service.pool
        report = messages.Report(len(pool), pool.idle_count, self._count_handshakes(), pool.evicted)
        pool.evicted = 0
        report.internal_errors = tuple(INTERNAL_ERRORS.recent(self._reported_errors))
        self._reported_errors = INTERNAL_ERRORS.total
        if self._https is not None:
            report.dropped_handshakes = self._https.handshakes.refused
            self._https.handshakes.refused = 0
        if self._proxies is not None:
            report.rejected_proxy_headers = self._proxies.rejected
            self._proxies.rejected = 0
        return report

    async def _drain(self) -> None:
        for listener in self._tls_listeners.values():
            listener.close()
        for acceptor in self._acceptors.values():
            acceptor.close()
        for connection in self._service.pool:
            connection.stop()
        await poll_until(lambda: not self._service.unanswered)
        self.channel.send(messages.Drained())

    async def _exit(self) -> None:
        await wait_at_most(poll_until(lambda: not self._splices.has_unsent_data()), limits.TLS_CLOSE_MS)
        self.channel.close()


async def _run() -> None:
    asyncio.get_running_loop().set_exception_handler(record_unhandled)
    worker = Worker(socket.socket(fileno=os.dup(sys.stdin.fileno())))
    await worker.channel.closed.wait()
    os._exit(0)  # The kernel frees the ports and thousands of connections faster than Python would.


def main() -> None:
    close_inherited()
    gc.freeze()
    gc.set_threshold(limits.GC_ALLOCATIONS)
    uvloop.run(_run())
