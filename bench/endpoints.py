"""Simulated iroh endpoints publish to three nodes over TLS, while a worker and the leader are killed.

Each endpoint behaves like iroh's publisher. Every five minutes, it signs its packet again and sends it over a
new connection to any available node. It then leaves that connection idle for 90 seconds. After n consecutive
failures, it waits n seconds before retrying. At the end, each endpoint's last acknowledged packet is read
back from every node. The exit code is 1 if any packet is missing.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from bench.dns_servers import own_memory_mib, process_cpu_s, process_tree
from bench.load import report
from bench.nodes import Cluster, NodeProcess
from bench.traffic import (
    Certificate,
    Generator,
    Installation,
    Run,
    Summary,
    add_installation_options,
    current_term,
    describe,
    https_cluster,
    https_port,
)
from bench.workers import PROCESS_GONE, front_end_workers

IDLE_SHARE: Final = 90 / 300
"""The fraction of the publication period for which an endpoint keeps its connection open."""
OUTAGE_SHARE: Final = 0.1
"""The fraction of the publication period for which the killed leader stays down."""
SAMPLES: Final = 600
SAMPLES_PER_LINE: Final = 30


@dataclass
class Usage:
    """The resources that a node and its workers have used, across a restart."""

    node: NodeProcess
    counted_s: dict[int, float] = field(default_factory=dict)
    """The CPU time that each process had used at the last sample."""
    cpu_s: float = 0.0
    node_cpu_s: float = 0.0
    memory_mib: float = 0.0
    peak_memory_mib: float = 0.0

    def __post_init__(self) -> None:
        self.counted_s = self._totals_s()

    def _totals_s(self) -> dict[int, float]:
        return {pid: process_cpu_s(pid) for pid in process_tree(self.node.pid)}

    def sample(self) -> None:
        if not self.node.alive:
            self.memory_mib = 0.0
            return
        with suppress(*PROCESS_GONE):  # The killed worker may vanish during a sample.
            totals_s = self._totals_s()
            used_s = {pid: total_s - self.counted_s.get(pid, 0.0) for pid, total_s in totals_s.items()}
            self.counted_s = totals_s
            self.cpu_s += sum(used_s.values())
            self.node_cpu_s += used_s[self.node.pid]
            self.memory_mib = own_memory_mib([self.node.pid])
        self.peak_memory_mib = max(self.peak_memory_mib, self.memory_mib)


def kill_worker(cluster: Cluster) -> str:
    """Kills a front-end worker of the leader, and returns what happened."""
    node = cluster.leader()
    workers = front_end_workers(node.pid)
    if not workers:
        return f"{node} has no front-end worker to kill"
    os.kill(workers[0], signal.SIGKILL)
    return f"killed a front-end worker of {node}"


def kill_time_s(seconds: float, period_s: float) -> float:
    """Returns a time within the last period, because a later renewal would hide a packet that was lost."""
    return max(seconds / 2, seconds - 0.8 * period_s)


def supervise(run: Run, cluster: Cluster, usages: list[Usage], seconds: float, period_s: float) -> Summary:
    """Samples the nodes at each of the generator's reports, and kills the leader and a worker on time."""
    kill_at_s = kill_time_s(seconds, period_s)
    restart_at_s = kill_at_s + OUTAGE_SHARE * min(period_s, seconds)
    kill_worker_at_s = (restart_at_s + seconds) / 2
    victim: NodeProcess | None = None
    restarted = False
    samples = 0
    while True:
        summary = run.summary()
        for usage in usages:
            usage.sample()
        if summary.final:
            return summary
        samples += 1
        if samples % SAMPLES_PER_LINE == 0:
            print_progress(summary, usages)
        if victim is None and summary.seconds >= kill_at_s:
            victim = cluster.leader()
            victim.kill()
            print(f"# {summary.seconds:4.0f} s: killed the leader, {victim}", flush=True)
        elif victim is not None and not restarted and summary.seconds >= restart_at_s:
            victim.start()
            restarted = True
            print(f"# {summary.seconds:4.0f} s: restarted {victim}", flush=True)
        elif restarted and summary.seconds >= kill_worker_at_s:
            kill_worker_at_s = math.inf
            print(f"# {summary.seconds:4.0f} s: {kill_worker(cluster)}", flush=True)


def print_progress(summary: Summary, usages: list[Usage]) -> None:
    connections = "/".join(map(str, summary.connections))
    memory = "/".join(f"{usage.memory_mib:.0f}" for usage in usages)
    print(
        f"# {summary.seconds:4.0f} s: {summary.acknowledged:,} acknowledged, {summary.failed:,} failed, "
        f"connections {connections}, memory {memory} MiB",
        flush=True,
    )


def report_load(summary: Summary, usages: list[Usage]) -> None:
    print(f"# failed attempts, which the endpoints retried: {describe(summary.failures)}")
    for usage, connections in zip(usages, summary.peak_connections, strict=True):
        print(
            f"# {usage.node}: {100 * usage.cpu_s / summary.seconds:.1f} % of a core, "
            f"at most {usage.peak_memory_mib:.0f} MiB and {connections:,} connections"
        )
    report("endpoints_acknowledged", summary.acknowledged)
    report("endpoints_failed", summary.failed)
    report("endpoints_resumed_percent", 100 * summary.resumed / max(1, summary.acknowledged))
    report("endpoints_p50_ms", summary.p50_ms)
    report("endpoints_p99_ms", summary.p99_ms)
    report("endpoints_max_ms", summary.max_ms)
    report("endpoints_peak_connections", max(summary.peak_connections))
    report("endpoints_cpu_percent", 100 * sum(usage.cpu_s for usage in usages) / summary.seconds)
    report("endpoints_node_cpu_percent", 100 * sum(usage.node_cpu_s for usage in usages) / summary.seconds)
    report("endpoints_memory_mib", max(usage.peak_memory_mib for usage in usages))


def simulate(cluster: Cluster, generator: Generator, endpoints: int, seconds: float, period_s: float) -> int:
    """Returns the number of acknowledged packets that are missing, summed over the nodes."""
    flags = {
        "mode": "endpoints",
        "duration": f"{seconds}s",
        "period": f"{period_s}s",
        "idle": f"{IDLE_SHARE * period_s:f}s",
        "progress": f"{seconds / SAMPLES:f}s",
        "timeout": "30s",
    }
    with generator.prepared([https_port(node) for node in cluster], endpoints, **flags) as run:
        term = current_term(cluster)
        index = cluster.wait_caught_up()
        usages = [Usage(node) for node in cluster]
        run.proceed()
        summary = supervise(run, cluster, usages, seconds, period_s)
        report("endpoints_count", endpoints)
        report("endpoints_duration_s", seconds)
        report_load(summary, usages)
        cluster.wait_ready()
        report("endpoints_entries_s", (cluster.wait_caught_up() - index) / summary.seconds)
        report("endpoints_elections", current_term(cluster) - term)
        run.proceed()
        read_back = run.read()
    for node, missing in zip(cluster, read_back["lost"], strict=True):
        print(f"# {node}: {missing:,} of {read_back['checked']:,} acknowledged packets are missing")
    lost: int = sum(read_back["lost"])
    report("endpoints_lost", lost)
    return lost


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.endpoints", description=__doc__)
    parser.add_argument("--endpoints", type=int, default=20_000)
    parser.add_argument("--seconds", type=float, default=600, help="length of the run")
    parser.add_argument(
        "--period", type=float, default=300, help="seconds between publications; the idle time scales with it"
    )
    add_installation_options(parser)
    options = parser.parse_args()
    installation = Installation.of(options.aspen, options.workers)
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as name:
        folder = Path(name)
        generator = Generator(folder)
        with https_cluster(folder, 3, installation, Certificate.create(folder)) as cluster:
            lost = simulate(cluster, generator, options.endpoints, options.seconds, options.period)
            installation.wait_for_workers(cluster)  # The killed one must have been replaced.
    return 1 if lost else 0


if __name__ == "__main__":
    raise SystemExit(main())
