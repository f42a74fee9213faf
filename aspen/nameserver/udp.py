"""Runs DNS over UDP on behalf of the node process.

`UdpWorkers` starts the worker processes, and restarts any of them that crashes. `InProcessUdp` answers on the
event loop instead. It is slower but needs no subprocesses, which suits tests and embedded nodes.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base.tasks import Tasks
from aspen.config import LogFormat, LogLevel
from aspen.dns.answer.lookup import DnsSettings
from aspen.dns.cache.responder import Responder
from aspen.dns.wire.cookies import CookieMaker
from aspen.errors import invariant
from aspen.nameserver.datagrams import Datagrams
from aspen.nameserver.forward import (
    DatagramHandler,
    create_forward_sockets,
)
from aspen.nameserver.forwarded_queries import ForwardedQueries, UpstreamHandler
from aspen.nameserver.query_samples import SampleChannel
from aspen.nameserver.udp_answers import UdpAnswers
from aspen.nameserver.worker import WorkerOptions
from aspen.transport.sockets import group_by_address

log = structlog.get_logger("aspen.dns.udp")

# A crashed worker is restarted with exponential backoff between these delays.
_DNS_WORKER_RESTART_MIN_MS: Final = 100
_DNS_WORKER_RESTART_MAX_MS: Final = 5_000

# A worker that sends no heartbeat for this long is considered stuck.
DNS_WORKER_STUCK_MS: Final = 10_000

# A worker that hasn't exited this long after being asked to stop is killed.
DNS_WORKER_STOP_MS: Final = 2_000


class UdpWorkers:
    """Supervises the worker processes. Each of them gets one of the sockets of every address.

    The node process keeps the sockets open, so queries that arrive while a worker restarts aren't lost.
    `close` stops the workers and closes the sockets.
    """

    def __init__(
        self,
        data_dir: Path,
        sockets: Sequence[socket.socket],
        settings: DnsSettings,
        status_descriptor: int,
        *,
        log_format: LogFormat = LogFormat.AUTO,
        log_level: LogLevel = LogLevel.INFO,
        on_crash: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_crash` is called after a worker has crashed, to clean up any read transaction it left open.

        Queries that the workers forward are queued until `serve_forwarded` is called.
        """
        self.settings = settings
        """The settings that the workers have got last, at their start or through `settings_file`."""
        self._on_crash = on_crash
        self._sockets = list(sockets)
        self._sockets_by_worker = list(zip(*group_by_address(sockets), strict=True))
        self._forward_pairs = [create_forward_sockets() for _ in self._sockets_by_worker]
        """One socket pair per worker: the node's end and the worker's end."""
        self.forwarded: ForwardedQueries | None = None
        """Answers and counts the queries that workers forward."""
        self.samples = SampleChannel() if settings.takes_samples else None
        self.on_samples_lost: Callable[[], None] = lambda: None
        """Called after a worker has ended, and has taken its latest samples with it."""
        samples_descriptor = -1 if self.samples is None else self.samples.worker_end.fileno()
        self._options = [
            WorkerOptions(
                index=index,
                descriptors=tuple(sock.fileno() for sock in own_sockets),
                forward_descriptor=self._forward_pairs[index][1].fileno(),
                samples_descriptor=samples_descriptor,
                parent_pid=os.getpid(),
                data_dir=str(data_dir),
                status_descriptor=status_descriptor,
                settings=settings,
                log_format=log_format,
                log_level=log_level,
            )
            for index, own_sockets in enumerate(self._sockets_by_worker)
        ]
        self._processes: dict[int, asyncio.subprocess.Process] = {}
        self._sent_keys: dict[int, Sequence[bytes]] = {}
        """The signing key messages last sent to each worker."""
        self._supervisors = Tasks()
        self.restarts = 0

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running workers, in the order of their sockets."""
        return [process.pid for _, process in sorted(self._processes.items())]

    async def start(self) -> None:
        """Start every worker. Raises `OSError` if a process can't be started at all."""
        invariant(not self._processes, "the workers must not be started twice")
        try:
            for options in self._options:
                self._processes[options.index] = await self._spawn(options)
        except OSError:
            await self.close()
            raise
        for options in self._options:
            self._supervisors.start(self._supervise(options))

    def serve_forwarded(self, answer: DatagramHandler, upstream: UpstreamHandler | None = None) -> None:
        """Start answering forwarded queries with `upstream` if it accepts them, or else with `answer`."""
        node_ends = [node_end for node_end, _ in self._forward_pairs]
        ends = list(zip(node_ends, self._sockets_by_worker, strict=True))
        self.forwarded = ForwardedQueries(answer, ends, upstream)

    def send_signing_keys(self, messages: Sequence[bytes]) -> None:
        """Send the signing keys of pkarr origins (see `origin_keys`) to workers that don't have them yet.

        Call this regularly, because a restarted worker has no keys.
        """
        for index, (node_end, _) in enumerate(self._forward_pairs):
            # `OriginKeys` builds a new tuple only when the keys change, so comparing identity is enough.
            if self._sent_keys.get(index, ()) is not messages:
                with suppress(OSError):  # The worker's queue is full. The next call retries.
                    for message in messages:
                        node_end.send(message)
                    self._sent_keys[index] = messages

    async def close(self) -> None:
        await self._supervisors.stop()
        await asyncio.gather(*(self._stop_process(process) for process in self._processes.values()))
        self._processes.clear()
        if self.forwarded is not None:
            await self.forwarded.close()
        pair_ends = [end for pair in self._forward_pairs for end in pair]
        for sock in (*self._sockets, *pair_ends):
            sock.close()
        if self.samples is not None:
            self.samples.close()

    async def _spawn(self, options: WorkerOptions) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",  # Don't import anything from the working directory.
            "-m",
            "aspen.nameserver.worker",
            msgspec.json.encode(options).decode(),
            stdin=asyncio.subprocess.DEVNULL,
            pass_fds=options.inherited_descriptors,
        )

    async def _supervise(self, options: WorkerOptions) -> None:
        """Restart a worker whenever it exits, with exponential backoff if it keeps exiting early."""
        delay_ms = _DNS_WORKER_RESTART_MIN_MS
        started_at = time.monotonic()
        while True:
            process = self._processes.get(options.index)
            status = await process.wait() if process is not None else None
            if time.monotonic() - started_at > _DNS_WORKER_RESTART_MAX_MS / 1_000:
                delay_ms = _DNS_WORKER_RESTART_MIN_MS
            self._on_crash()
            self.on_samples_lost()
            log.warning("worker_ended", worker=options.index, status=status, restart_ms=delay_ms)
            await asyncio.sleep(delay_ms / 1_000)
            delay_ms = min(2 * delay_ms, _DNS_WORKER_RESTART_MAX_MS)
            started_at = time.monotonic()
            try:
                self._sent_keys.pop(options.index, None)
                self._processes[options.index] = await self._spawn(options)
                self.restarts += 1
            except OSError as error:  # Running out of processes or memory may be temporary, so keep trying.
                self._processes.pop(options.index, None)
                log.error("worker_cannot_start", worker=options.index, error=str(error))

    async def _stop_process(self, process: asyncio.subprocess.Process) -> None:
        if process.returncode is not None:
            return
        with suppress(ProcessLookupError):  # The process has just exited.
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), DNS_WORKER_STOP_MS / 1_000)
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


@dataclass
class WorkerHeartbeats:
    """Detects stuck workers. A healthy worker increments a counter in shared memory every second."""

    last_restart_ms: int | None = None
    _restarts: int = 0
    _last_heartbeats: list[tuple[int, int]] = field(default_factory=list)
    """Each worker's last heartbeat value, and the time at which it was first seen."""

    def observe(self, heartbeats: Sequence[int], restarts: int, now_ms: int) -> None:
        """Record the current heartbeat counters. Call this several times per `DNS_WORKER_STUCK_MS`.

        `restarts` is the total number of worker restarts so far.
        """
        if restarts != self._restarts:
            self._restarts = restarts
            self.last_restart_ms = now_ms
        # On the first call, compare with a value that no counter has.
        previous = self._last_heartbeats or [(-1, now_ms)] * len(heartbeats)
        self._last_heartbeats = [
            (heartbeat, since_ms if heartbeat == last_heartbeat else now_ms)
            for (last_heartbeat, since_ms), heartbeat in zip(previous, heartbeats, strict=True)
        ]

    @property
    def worker_count(self) -> int:
        return len(self._last_heartbeats)

    def stuck_workers(self, now_ms: int) -> list[int]:
        """Return the indexes of the workers whose heartbeat has stopped."""
        cutoff_ms = now_ms - DNS_WORKER_STUCK_MS
        return [worker for worker, (_, since_ms) in enumerate(self._last_heartbeats) if since_ms < cutoff_ms]


class InProcessUdp:
    """Answers UDP queries on the event loop. `close` closes the sockets."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        responder: Responder,
        answer: DatagramHandler,
        *,
        cookies: Callable[[], CookieMaker | None],
        settings: DnsSettings,
        upstream: UpstreamHandler | None = None,
    ) -> None:
        """`answer` and `upstream` handle the requests that need more than the local replica."""
        self._sockets = list(sockets)
        self.forwarded = ForwardedQueries(answer, upstream=upstream)
        self.answers = UdpAnswers(responder, policy=settings.cookies, rrl=settings.rrl, forwards=True)
        self.on_batch: Callable[[Datagrams, int], None] | None = None
        """A callback that receives each answered batch, and its number of datagrams."""
        self._cookies = cookies
        self._proxy_from = settings.proxy_from
        self._ticker: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        for sock in self._sockets:
            sock.setblocking(False)
            loop.add_reader(sock.fileno(), self._on_readable, sock, Datagrams(sock, self._proxy_from))
        self._tick()

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        if self._ticker is not None:
            self._ticker.cancel()
        for sock in self._sockets:
            if sock.fileno() >= 0:
                loop.remove_reader(sock.fileno())
        await self.forwarded.close()
        for sock in self._sockets:
            sock.close()

    def _tick(self) -> None:
        self.answers.tick()
        self._ticker = asyncio.get_running_loop().call_later(1, self._tick)

    def _on_readable(self, sock: socket.socket, datagrams: Datagrams) -> None:
        """Answer one batch of datagrams. If the send buffer is full, the replies are dropped."""
        self.answers.use_cookies(self._cookies())
        sizes = datagrams.receive()
        for slot in self.answers.serve(datagrams, sizes):
            self.forwarded.submit(sock, datagrams.copy_for_forwarding(slot, sizes[slot]))
        if self.on_batch is not None:
            self.on_batch(datagrams, len(sizes))
