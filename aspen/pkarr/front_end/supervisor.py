"""Starts, watches, replaces and stops the front-end workers.

The node keeps its listening sockets. It leaves accepting to the workers while at least one of them is ready,
and accepts by itself at all other times. The ports therefore work while workers start, and if none can.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import INTERNAL_ERRORS
from aspen.base.tasks import Tasks
from aspen.http.server.listeners import HttpServer
from aspen.pkarr.front_end import messages
from aspen.pkarr.front_end.handover import hand_over
from aspen.pkarr.front_end.link import Link, Port
from aspen.transport.tcp.gate import open_gates
from aspen.transport.tcp.proxies import Proxies
from aspen.transport.tcp.transport import TcpTransport
from aspen.transport.tls.certificates import Certificates
from aspen.transport.tls.contexts import ClusterOffer

log = structlog.get_logger("aspen.front_end")

# A worker that has ended its service is killed unless it exits within this time.
_FRONT_END_EXIT_MS: Final = 200
# A poll lowers the workers' limit per client for at most this many clients.
_FRONT_END_POLL_CLIENTS: Final = 1_024

# A worker is replaced if it hasn't started after this many poll intervals, or leaves this many polls
# unanswered.
FRONT_END_START_POLLS: Final = 60
FRONT_END_SILENT_POLLS: Final = 10

# The delay before a worker is replaced doubles from the minimum to the maximum while it keeps failing.
_FRONT_END_RESTART_MIN_MS: Final = 100
FRONT_END_RESTART_MAX_MS: Final = 30_000


_WORKERS_ACCEPT: Final = "the workers accept"
_COMMAND: Final = (sys.executable, "-P", "-m", "aspen.pkarr.front_end")
"""`-P` keeps the working directory out of the import path."""


class Supervisor:
    _setup: messages.Setup

    def __init__(self, http: HttpServer, certificates: Certificates | None, proxies: Proxies | None) -> None:
        self._http = http
        self._certificates = certificates
        self._cluster_offer: ClusterOffer | None = None
        self._proxies = proxies
        self._ports: Mapping[str, Port] = {}
        self._links: list[Link] = []
        self._ready: list[Link] = []
        self._tasks = Tasks()
        self._stopping = asyncio.Event()
        self.count = 0
        """The number of workers that should be running."""
        self.pids: dict[int, int] = {}
        """The process ID of each running worker, by its index."""
        self.failures = 0
        self.failed_at_s: float | None = None

    @property
    def reports(self) -> list[messages.Report]:
        """The latest report of each worker that is ready."""
        return [link.report for link in self._links if link.report is not None]

    def start(self, count: int, ports: Mapping[str, Port], setup: messages.Setup) -> None:
        """Start the workers in the background."""
        self.count = count
        self._ports = ports
        self._setup = setup
        if self._certificates is not None:
            self._certificates.on_change.append(self._on_new_certificate)
        for name, port in ports.items():
            if port.http is not None and port.tls is None:
                port.http.service.try_hand_over = partial(self._try_hand_over, name)
        for index in range(count):
            self._tasks.start(self._keep_running(index), f"front-end worker {index}")

    async def drain(self) -> None:
        """Make the workers stop accepting, and wait for their PUTs. Tunnels stay open until `close`."""
        self._stopping.set()
        for link in self._links:
            if link.has_started:
                link.channel.send(messages.Drain())
            else:
                link.close()
        for link in list(self._links):
            await link.drained.wait()

    async def close(self) -> None:
        self._stopping.set()
        for link in self._links:
            link.channel.send(messages.Exit())
        await _wait_for_all([link.channel.closed for link in self._links], limits.TLS_CLOSE_MS)
        for link in self._links:
            link.close()
        await self._tasks.wait()

    # --- processes ----------------------------------------------------------------------------

    async def _keep_running(self, index: int) -> None:
        """Replace a worker whenever it ends, with exponential backoff if it keeps ending early."""
        delay_ms = _FRONT_END_RESTART_MIN_MS
        while not self._stopping.is_set():
            started_s = time.monotonic()
            try:
                await self._run(index)
            except OSError as error:  # Running out of processes or memory may be temporary, so keep trying.
                log.error("put_worker_cannot_start", worker=index, error=str(error))
            self.failures += 1
            self.failed_at_s = time.monotonic()
            if self.failed_at_s - started_s > FRONT_END_RESTART_MAX_MS / 1_000:
                delay_ms = _FRONT_END_RESTART_MIN_MS
            await _wait_for_all([self._stopping], delay_ms)
            delay_ms = min(2 * delay_ms, FRONT_END_RESTART_MAX_MS)

    async def _run(self, index: int) -> None:
        """Run one worker process until it exits or hangs."""
        node_end, worker_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        link = Link(node_end, self._ports, self._set_up, self._on_report)
        self._links.append(link)
        try:
            with worker_end:
                process = await asyncio.create_subprocess_exec(
                    *_COMMAND, stdin=worker_end.fileno(), stdout=asyncio.subprocess.DEVNULL
                )
            self.pids[index] = process.pid
            try:
                await self._watch(link)
            finally:
                del self.pids[index]
                await _end(process)
        finally:
            self._remove(link)
        if not self._stopping.is_set():
            log.warning("put_worker_ended", worker=index, status=process.returncode)

    async def _watch(self, link: Link) -> None:
        """Poll a worker until its channel closes or it stops answering.

        Counting polls instead of seconds keeps a pause of the node itself from being held against the worker.
        """
        while not link.channel.closed.is_set():
            allowed = FRONT_END_START_POLLS if link.report is None else FRONT_END_SILENT_POLLS
            if link.silent_polls >= allowed:
                return
            link.silent_polls += 1
            if link.has_started:
                self._poll(link)
            await _wait_for_all([link.channel.closed], limits.FRONT_END_POLL_MS)

    def _remove(self, link: Link) -> None:
        link.close()
        self._links.remove(link)
        if link in self._ready:
            self._ready.remove(link)
        for port in self._ports.values():
            open_gates(port.acceptor)  # The worker may have ended while it had a gate shut.
            if not self._ready:
                port.acceptor.resume(_WORKERS_ACCEPT)

    # --- messages -----------------------------------------------------------------------------

    def _set_up(self, link: Link) -> None:
        link.channel.socket_window = self._setup.socket_window
        link.channel.send(self._setup)
        self._send_certificate(link)
        for name, port in self._ports.items():
            self._send_sockets(link, name, port.acceptor.listening_sockets)
        self._poll(link)

    def _send_sockets(self, link: Link, name: str, sockets: Iterable[socket.socket]) -> None:
        port = self._ports[name]
        for sock in sockets:
            link.channel.send(messages.Listen(name, port.http is not None, port.alpn), sock.dup())

    def share_https_sockets(self, sockets: list[socket.socket]) -> None:
        """Pass on sockets that the HTTPS listener has gained. A worker that is starting gets them later."""
        for link in self._links:
            if link.has_started:
                self._send_sockets(link, "https", sockets)

    def close_https_port(self, number: int) -> None:
        for link in self._links:
            link.channel.send(messages.CloseHttpsPort(number))

    def use_offer(self, offer: ClusterOffer | None) -> None:
        self._cluster_offer = offer
        self._on_new_certificate()

    def _on_new_certificate(self) -> None:
        for link in self._links:
            self._send_certificate(link)

    def _send_certificate(self, link: Link) -> None:
        if self._certificates is not None:
            own = self._certificates.bundle
            library = self._certificates.library
            link.channel.send(messages.Certificate(own.chain_pem, own.key_pem, library, self._cluster_offer))

    def _poll(self, link: Link) -> None:
        pool = self._http.pool
        https = self._http.tls
        health_checkers = [] if https is None else https.clients.health_checkers
        max_connections = (pool.capacity - len(pool)) // self.count
        rooms = pool.room_by_client(_FRONT_END_POLL_CLIENTS)
        client_limits = {client: room // self.count for client, room in rooms.items()}
        link.channel.send(messages.Poll(max_connections, client_limits, health_checkers))

    def _on_report(self, link: Link, report: messages.Report) -> None:
        self._http.pool.evicted += report.evicted_connections
        if self._http.tls is not None:
            self._http.tls.handshakes.refused += report.dropped_handshakes
        if self._proxies is not None:
            self._proxies.rejected += report.rejected_proxy_headers
        for event in report.internal_errors:
            INTERNAL_ERRORS.add(event)
        if link not in self._ready:
            self._ready.append(link)
            for port in self._ports.values():
                port.acceptor.pause(_WORKERS_ACCEPT)
            if len(self._ready) == self.count:
                log.info("put_workers_ready", workers=self.count)

    def _try_hand_over(self, port: str, transport: TcpTransport, received: bytes) -> bool:
        """Give one of the node's connections to the next worker in turn. Return False if it can't take it."""
        if not self._ready or self._stopping.is_set():
            return False
        link = self._ready.pop(0)
        self._ready.append(link)
        if link.channel.is_congested or link.channel.closed.is_set():
            return False
        hand_over(link.channel, port, transport, received)
        return True


async def _end(process: asyncio.subprocess.Process) -> None:
    """Give a process a moment to exit, so that its own exit status is reported, and then kill it."""
    try:
        await asyncio.wait_for(process.wait(), _FRONT_END_EXIT_MS / 1_000)
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _wait_for_all(events: list[asyncio.Event], timeout_ms: int) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_ms / 1_000):
            for event in events:
                await event.wait()
