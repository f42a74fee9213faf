"""DNS over UDP in the node process.

`UdpWorkers` starts a worker process for each socket, and starts it again if it crashes. `InProcessUdp`
answers on the event loop instead: slower, but without other processes, for tests and embedded nodes.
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

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.config import LogFormat, LogLevel
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.server.datagrams import Datagrams
from aspen.dns.server.forward import Answer, ForwardedQueries, forward_pair
from aspen.dns.server.query_samples import QuerySampler
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.server.worker import WorkerOptions
from aspen.dns.wire.cookies import CookieMaker
from aspen.errors import invariant

log = structlog.get_logger("aspen.dns.udp")


def sample_pair(every: int) -> tuple[socket.socket, socket.socket] | None:
    """Sockets for samples of answers: the query log reads from the first. None if there is no log."""
    if not every:
        return None
    pair = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    pair[1].setblocking(False)
    return pair


class UdpWorkers:
    """One worker process for each bound socket. The node keeps the sockets open, so a worker that replaces a
    crashed one finds the waiting queries. `close` ends the workers and closes the sockets."""

    def __init__(
        self,
        data_dir: Path,
        sockets: Sequence[socket.socket],
        settings: DnsSettings,
        status_page_path: Path,
        *,
        log_format: LogFormat = LogFormat.AUTO,
        log_level: LogLevel = LogLevel.INFO,
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        """Queries that workers can't answer wait for `serve_forwarded`. `on_end` is called when a worker has
        crashed: its read transaction may still be open."""
        self._on_end = on_end
        self._sockets = list(sockets)
        self._pairs = [forward_pair() for _ in self._sockets]
        self.forwarded: ForwardedQueries | None = None
        """Answers the queries from the workers, and counts them."""
        self.samples = sample_pair(settings.log_every)
        samples_descriptor = -1 if self.samples is None else self.samples[1].fileno()
        self._options = [
            WorkerOptions(
                index=index,
                descriptor=sock.fileno(),
                forward_descriptor=self._pairs[index][1].fileno(),
                samples_descriptor=samples_descriptor,
                parent_pid=os.getpid(),
                data_dir=str(data_dir),
                status_page=str(status_page_path),
                settings=settings,
                log_format=log_format,
                log_level=log_level,
            )
            for index, sock in enumerate(self._sockets)
        ]
        self._processes: dict[int, asyncio.subprocess.Process] = {}
        self._given: dict[int, Sequence[bytes]] = {}
        """The keys that each worker has."""
        self._keepers = Tasks()
        self.restarts = 0

    @property
    def pids(self) -> list[int]:
        """Process ids of the running workers, in the order of their sockets."""
        return [process.pid for _, process in sorted(self._processes.items())]

    async def start(self) -> None:
        """Start every worker. Raises `OSError` if a process can't be started at all."""
        invariant(not self._processes, "the workers are started once")
        try:
            for options in self._options:
                self._processes[options.index] = await self._spawn(options)
        except OSError:
            await self.close()
            raise
        for options in self._options:
            self._keepers.start(self._keep(options))

    def serve_forwarded(self, answer: Answer) -> None:
        """Answer the queries from the workers by `answer` from now on."""
        ends = [(node, sock) for (node, _), sock in zip(self._pairs, self._sockets, strict=True)]
        self.forwarded = ForwardedQueries(answer, ends)

    def give_keys(self, messages: Sequence[bytes]) -> None:
        """Send the keys of signed origins (`origin_keys`) to workers that don't have them. Call this often: a
        restarted worker has none."""
        for index, (node, _) in enumerate(self._pairs):
            if self._given.get(index, ()) is not messages:
                with suppress(OSError):  # the worker is busy: try again next time
                    for message in messages:
                        node.send(message)
                    self._given[index] = messages

    async def close(self) -> None:
        await self._keepers.stop()
        await asyncio.gather(*(self._end(process) for process in self._processes.values()))
        self._processes.clear()
        if self.forwarded is not None:
            await self.forwarded.close()
        for sock in (*self._sockets, *(end for pair in self._pairs for end in pair), *(self.samples or ())):
            sock.close()

    async def _spawn(self, options: WorkerOptions) -> asyncio.subprocess.Process:
        descriptors = options.descriptor, options.forward_descriptor, options.samples_descriptor
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",  # Don't import anything from the working directory.
            "-m",
            "aspen.dns.server.worker",
            msgspec.json.encode(options).decode(),
            stdin=asyncio.subprocess.DEVNULL,
            pass_fds=[descriptor for descriptor in descriptors if descriptor >= 0],
        )

    async def _keep(self, options: WorkerOptions) -> None:
        """Restart a worker whenever it ends. The pause is longer if it ended soon after its start."""
        pause_ms = limits.DNS_WORKER_RESTART_MIN_MS
        started_at = time.monotonic()
        while True:
            process = self._processes.get(options.index)
            status = await process.wait() if process is not None else None
            if time.monotonic() - started_at > limits.DNS_WORKER_RESTART_MAX_MS / 1_000:
                pause_ms = limits.DNS_WORKER_RESTART_MIN_MS
            self._on_end()
            log.warning("worker_ended", worker=options.index, status=status, restart_ms=pause_ms)
            await asyncio.sleep(pause_ms / 1_000)
            pause_ms = min(2 * pause_ms, limits.DNS_WORKER_RESTART_MAX_MS)
            started_at = time.monotonic()
            try:
                self._given.pop(options.index, None)
                self._processes[options.index] = await self._spawn(options)
                self.restarts += 1
            except OSError as error:  # out of processes or memory: they may come back
                self._processes.pop(options.index, None)
                log.error("worker_cannot_start", worker=options.index, error=str(error))

    async def _end(self, process: asyncio.subprocess.Process) -> None:
        if process.returncode is not None:
            return
        with suppress(ProcessLookupError):  # it ended by itself just now
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), limits.DNS_WORKER_STOP_MS / 1_000)
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


@dataclass
class WorkerHeartbeats:
    """Detects workers that run but are stuck: each changes a word of shared memory every second."""

    last_restart_ms: int | None = None
    _restarts: int = 0
    _moved: list[tuple[int, int]] = field(default_factory=list)
    """For each worker, its last heartbeat and the time when that was first seen."""

    def look(self, pulses: Sequence[int], restarts: int, now_ms: int) -> None:
        """Compare the heartbeats with the last ones. Call this several times within `DNS_WORKER_SILENT_MS`.

        `restarts` is the number of restarts of all workers.
        """
        if restarts != self._restarts:
            self._restarts, self.last_restart_ms = restarts, now_ms
        before = self._moved or [(-1, now_ms)] * len(pulses)
        self._moved = [
            seen if seen[0] == pulse else (pulse, now_ms) for seen, pulse in zip(before, pulses, strict=True)
        ]

    @property
    def workers(self) -> int:
        return len(self._moved)

    def silent(self, now_ms: int) -> list[int]:
        """The workers that are stuck."""
        silent_before_ms = now_ms - limits.DNS_WORKER_SILENT_MS
        return [worker for worker, (_, since_ms) in enumerate(self._moved) if since_ms < silent_before_ms]


class InProcessUdp:
    """Answers datagrams on the event loop. `close` closes the sockets."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        view: View,
        answer: Answer,
        *,
        cookies: Callable[[], CookieMaker | None],
        settings: DnsSettings,
    ) -> None:
        """`answer` is called for queries that need more than the replica."""
        self._sockets = list(sockets)
        self.forwarded = ForwardedQueries(answer)
        self.answers = UdpAnswers(
            view, policy=settings.cookies, rrl=settings.rrl, caching=False, forwards=True
        )
        self.samples = sample_pair(settings.log_every)
        self._sampler = None if self.samples is None else QuerySampler(self.samples[1], settings.log_every)
        self._cookies = cookies
        self._ticker: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        for sock in self._sockets:
            sock.setblocking(False)
            loop.add_reader(sock.fileno(), self._take, sock, Datagrams(sock))
        self._tick()

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        if self._ticker is not None:
            self._ticker.cancel()
        for sock in self._sockets:
            if sock.fileno() >= 0:
                loop.remove_reader(sock.fileno())
        await self.forwarded.close()
        for sock in (*self._sockets, *(self.samples or ())):
            sock.close()

    def _tick(self) -> None:
        self.answers.tick()
        if self._sampler is not None:
            self._sampler.tick()
        self._ticker = asyncio.get_running_loop().call_later(1, self._tick)

    def _take(self, sock: socket.socket, datagrams: Datagrams) -> None:
        """Answer all waiting datagrams. If the send queue is full, replies are dropped, as UDP permits."""
        self.answers.use_cookies(self._cookies())
        sizes = datagrams.receive()
        for slot in self.answers.serve(datagrams, sizes):
            self.forwarded.submit(sock, datagrams.forwarded(slot, sizes[slot]))
        if self._sampler is not None:
            self._sampler.take(datagrams, len(sizes))
