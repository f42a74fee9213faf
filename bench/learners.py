"""The leader's cost of replicating to learners: three voters with 0, 4 and 13 learners.

For each cluster size, this measures the leader's CPU time while the cluster is idle and while it accepts
new packets at a steady rate. All nodes share this machine's cores, so the rate is kept low enough for the
largest cluster, and throughput and latency are not reported.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import aiohttp

from bench import load
from bench.nodes import NodeProcess, running, wait_until
from bench.renewals import Endpoints, put

VOTERS: Final = 3


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that the threads of a process have used."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def cpu_percent(node: NodeProcess, work: Callable[[], object]) -> float:
    """Return the share of one core that `node` uses while `work` runs."""
    start_s = time.monotonic()
    cpu_before_s = cpu_seconds(node.pid)
    work()
    return 100 * (cpu_seconds(node.pid) - cpu_before_s) / (time.monotonic() - start_s)


async def publish(addr: str, requests: list[tuple[str, bytes]], rate: float) -> None:
    start_s = time.monotonic()
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as group:
        for number, (path, body) in enumerate(requests):
            await asyncio.sleep(start_s + number / rate - time.monotonic())
            group.create_task(put(session, addr, path, body))


def add_learner(leader: NodeProcess, learner: NodeProcess) -> None:
    wait_until(learner.status, f"{learner} runs", 60)
    leader.cli_json("cluster", "add-learner", learner.as_peer)
    learner.wait_ready()


def measure(
    leader: NodeProcess, name: str, packets: Iterator[tuple[str, bytes]], rate: int, seconds: int
) -> None:
    requests = list(itertools.islice(packets, rate * seconds))
    term = leader.status_field("term")
    idle = cpu_percent(leader, lambda: time.sleep(seconds))
    loaded = cpu_percent(leader, lambda: asyncio.run(publish(leader.addr, requests, rate)))
    if leader.status_field("term") != term:
        raise RuntimeError("there was an election during the measurement")
    load.report(f"{name}_leader_idle_cpu_percent", idle)
    load.report(f"{name}_leader_loaded_cpu_percent", loaded)
    load.report(f"{name}_leader_cpu_ms_per_write", 10 * (loaded - idle) / rate)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.learners", description=__doc__)
    parser.add_argument("--learners", type=int, nargs="+", default=[0, 4, 13])
    parser.add_argument("--rate", type=int, default=10, help="writes per second")
    parser.add_argument("--seconds", type=int, default=10)
    options = parser.parse_args()
    endpoints = Endpoints(len(options.learners) * options.rate * options.seconds)
    packets = map(endpoints.signed, range(endpoints.count))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-bench-")))
        cluster = stack.enter_context(running(folder, VOTERS, workers=0))
        leader = cluster.leader()
        members = VOTERS
        for count in sorted(options.learners):
            while members < VOTERS + count:
                members += 1
                learner = NodeProcess(members, folder / f"node-{members}", workers=0)
                add_learner(leader, stack.enter_context(learner))
            measure(leader, f"learners_{count}", packets, options.rate, options.seconds)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
