"""Decides how many front-end workers a node has and when they start, and reports on them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Final

from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.cgroups import available_cores
from aspen.base.telemetry.descriptors import file_limit
from aspen.base.telemetry.metrics import counter, counters, gauge, gauges, process_samples
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.report import Observation
from aspen.config import ClusterBootstrapConfig
from aspen.http.server.listeners import HTTP_ALPN
from aspen.node.base import NodeBase, Part
from aspen.node.http import Http
from aspen.node.pkarr import Pkarr
from aspen.node.tls import DOT_ALPN, EncryptedDns
from aspen.pkarr.front_end.link import Port
from aspen.pkarr.front_end.messages import Setup
from aspen.state.store.available_memory import available_bytes

# The workers stop accepting while the sockets on their way to the node reach this share of the file limit.
_FRONT_END_TRANSIT_FILE_SHARE: Final = 1 / 8

# By default, the workers start after this many successful PUTs and TLS connections in one poll interval.
FRONT_END_START_LOAD: Final = 200

# The node's health is degraded for this long after a worker has failed.
FRONT_END_DEGRADED_MS: Final = 60_000


def default_worker_count(config: ClusterBootstrapConfig) -> int:
    """Return one worker per core, as far as memory allows. On a single core, it would only add a hop."""
    if not config.dns_server.workers:  # Such a node has no child processes unless it asks for them.
        return 0
    cores = available_cores()
    affordable = available_bytes() // limits.FRONT_END_MEMORY_PER_WORKER_BYTES
    return min(cores, affordable, limits.FRONT_END_DEFAULT_WORKERS) if cores > 1 else 0


class FrontEnd(Part):
    def __init__(self, node: NodeBase, http: Http, pkarr: Pkarr, encrypted_dns: EncryptedDns | None) -> None:
        super().__init__(node)
        self._server = http.server
        self._workers = http.workers
        self._intake = pkarr.intake
        self._encrypted_dns = encrypted_dns

    async def start(self) -> None:
        self.resources.push_async_callback(self._stop_workers)
        config = self.node.config
        if config.http_workers:
            self._start_workers(config.http_workers)
        elif config.http_workers is None and (count := default_worker_count(config)):
            self.run_in_background(self._start_under_load(count), "front-end load")

    async def _start_under_load(self, count: int) -> None:
        """Wait until workers are worth their memory. Most nodes that only serve zones never need them."""
        tls_listeners = [port.tls for port in self._ports().values() if port.tls is not None]
        previous = total = 0
        while total - previous < FRONT_END_START_LOAD:
            await asyncio.sleep(limits.FRONT_END_POLL_MS / 1_000)
            previous = total
            accepted_puts = self._intake.outcomes["stored"] + self._intake.outcomes["known"]
            total = accepted_puts + sum(listener.accepted for listener in tls_listeners)
        self._start_workers(count)

    def _start_workers(self, count: int) -> None:
        config = self.node.config
        http_limits = self._server.limits
        setup = Setup(
            node_id=self.node.node_id,
            log_format=config.log_format,
            log_level=config.log_level,
            proxy_from=list(config.proxy_from),
            trusted_proxies=[text.strip() for text in config.trusted_proxies],
            connections_per_client=http_limits.connections_per_client // count,
            head_ms=http_limits.head_ms,
            send_ms=http_limits.send_ms,
            keepalive_ms=http_limits.keepalive_ms,
            socket_window=max(1, int(file_limit() * _FRONT_END_TRANSIT_FILE_SHARE) // count),
        )
        self._workers.start(count, self._ports(), setup)

    async def drain(self) -> None:
        """Drain the HTTP listeners together with the workers, if there are any, as they share the ports."""
        self._server.stop_connections()
        await self._workers.drain()  # Until then, the listeners take the requests that workers pass on.
        await self._server.drain()

    async def _stop_workers(self) -> None:
        if self._workers.count:
            await self._server.close()  # Its last responses over TLS still need the workers.
            await self._workers.close()

    def _ports(self) -> dict[str, Port]:
        ports = {
            name: Port(listener.acceptor, listener, listener.tls, () if listener.tls is None else HTTP_ALPN)
            for name, listener in self._server.public_listeners.items()
        }
        if self._encrypted_dns is not None and (dot := self._encrypted_dns.dot_listener) is not None:
            ports["dot"] = Port(dot.acceptor, None, dot, (DOT_ALPN,))
        return ports

    def health_checks(self) -> list[Check]:
        return [checks.FRONT_END] if self._workers.count else []

    def observe(self) -> Iterator[Observation]:
        if self._workers.count and self._workers.failed_at_s is not None:
            ago_s = time.monotonic() - self._workers.failed_at_s
            if ago_s <= FRONT_END_DEGRADED_MS / 1_000:
                yield Observation(codes.HTTP_WORKER_FAILING, f"a front-end worker failed {ago_s:.0f} s ago")

    def metrics(self) -> Iterator[Metric]:
        workers = self._workers
        yield gauge("aspen_http_workers", "Front-end workers that are ready.", len(workers.reports))
        help_text = "Front-end workers that exited, hung or couldn't start."
        yield counter("aspen_http_worker_failures", help_text, workers.failures)
        samples = process_samples(workers.pids.items())
        memory = samples["process_resident_memory_bytes"]
        help_text = "Resident memory of a front-end worker."
        yield gauges("aspen_http_worker_resident_memory_bytes", help_text, "worker", memory)
        cpu = samples["process_cpu_seconds_total"]
        yield counters("aspen_http_worker_cpu_seconds", "CPU time of a front-end worker.", "worker", cpu)
