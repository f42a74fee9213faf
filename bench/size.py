"""Measures how operations scale to ten times the size, and how they affect other clients.

    python -m bench.size [--records 100000] [--seconds 240] [--stages names,zone,keys,zones,members]

Each stage (see `bench.size_operations`) starts new nodes on loopback. It runs all its operations at one size,
and then again at ten times that size. Throughout the stage, a separate process (`bench.size_probe`) reads one
key and writes another. If an operation fails, the benchmark reports the failure and continues.

- `size_<operation>_s`, `_rate`: the duration in seconds, or the rate per second.
- `size_<operation>_mib`, `_stays_mib`: the peak growth of the node's anonymous memory, and the growth that
  remains shortly afterwards. Both include the operation's setup. `zones_udp` measures the UDP worker instead.
- `size_<operation>_get_ms`, `_put_ms`: the probe's median latency, compared with an idle node.
- `size_<operation>_get_longest_ms`, `_put_longest_ms`: the probe's maximum latency.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from statistics import median

from aspen.client import NodeClient
from bench.nodes import NodeProcess, end_with_parent, running
from bench.size_figures import (
    PROBE_KINDS,
    Measured,
    Sample,
    Wait,
    answered_since,
    grown,
    lines,
    read_sample,
    unanswered,
    waited,
)
from bench.size_operations import Operation, Stage, Target, stages

SECONDS = 240.0
IDLE_S = 2.0
SETTLE_S = 0.3
"""The pause between two operations."""
OPERATION_S = 60.0
RECOVERY_S = 60.0
"""How long to wait for a node to respond again after an operation."""


class Probe:
    """Reads the samples that the probe process has written so far."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("rb")
        self._partial_line = b""
        self.samples: list[Sample] = []

    def read(self) -> list[Sample]:
        *complete_lines, self._partial_line = (self._partial_line + self._file.read()).split(b"\n")
        self.samples += [read_sample(line.decode()) for line in complete_lines]
        return self.samples

    async def answered_since(self, moment: float, timeout_s: float) -> bool:
        ends_at = time.monotonic() + timeout_s
        while not answered_since(self.read()[-1_000:], moment):
            if time.monotonic() > ends_at:
                return False
            await asyncio.sleep(0.02)
        return True

    def close(self) -> None:
        self._file.close()


@contextmanager
def probing(node: NodeProcess, folder: Path) -> Iterator[Probe]:
    path = folder / "probe"
    pids = [f"node={node.pid}", *(f"worker={pid}" for pid in node.workers_alive())]
    with path.open("wb") as out:
        process = subprocess.Popen(
            [sys.executable, "-m", "bench.size_probe", node.addr, *pids],
            stdout=out,
            preexec_fn=end_with_parent,
        )
    probe = Probe(path)
    try:
        yield probe
    finally:
        process.kill()
        process.wait()
        probe.close()


class Runner:
    """Measures operations on one node until the time limit is reached."""

    def __init__(self, target: Target, probe: Probe, ends_at: float) -> None:
        self._target = target
        self._probe = probe
        self._ends_at = ends_at

    async def idle(self) -> tuple[Wait | None, ...]:
        """Return the probe's latencies on the otherwise idle node."""
        await self._probe.answered_since(time.monotonic(), RECOVERY_S)
        begin = time.monotonic()
        await asyncio.sleep(IDLE_S)
        samples = self._probe.read()
        end = time.monotonic()
        return tuple(waited(samples, kind, begin, end) for kind in PROBE_KINDS)

    async def measure(self, operation: Operation, count: int) -> Measured | None:
        """Measure one operation and its effect on the probe. Return None if the time limit was reached."""
        label = f"# {operation.name} {count}:"
        target = self._target
        durations = []
        rate = None
        failure = ""
        left_s = self._ends_at - time.monotonic()
        if left_s <= 0:
            print(f"{label} skipped because the time limit was reached", flush=True)
            return None
        setup_start = begin = time.monotonic()
        try:
            if operation.setup:
                async with asyncio.timeout(left_s):
                    await operation.setup(target, count)
                await asyncio.sleep(SETTLE_S)
            begin = time.monotonic()
            async with asyncio.timeout(OPERATION_S):
                for _ in range(operation.rounds):
                    began = time.monotonic()
                    rate = await operation.run(target, count)
                    durations.append(time.monotonic() - began)
        except Exception as error:  # An overloaded node can cause many kinds of error.
            failure = str(error) or type(error).__name__
        end = time.monotonic()
        for task in target.tasks:
            task.cancel()
        await asyncio.gather(*target.tasks, return_exceptions=True)
        target.tasks = []
        recovered = await self._probe.answered_since(end, RECOVERY_S)
        recovered_at = time.monotonic()
        await asyncio.sleep(SETTLE_S)
        samples = [each for each in self._probe.read() if each.at > setup_start - 10]
        if not recovered:
            samples += unanswered(samples, recovered_at)
            failure += f"; the probe got no response for another {RECOVERY_S:.0f} s"
        until = recovered_at if failure else end
        if failure:
            value = None
        elif rate is None:
            value = median(durations)
        else:
            value = rate
        result = Measured(
            value,
            *grown(samples, operation.memory_process, setup_start),
            tuple(waited(samples, kind, begin, until) for kind in PROBE_KINDS),
        )
        outcome = f"failed after {end - begin:.1f} s: {failure}" if failure else f"{median(durations):.3f} s"
        waits = ", ".join(
            f"{kind} {wait.median_ms:.1f} / {wait.longest_ms:.0f} ms" if wait else f"{kind} unanswered"
            for kind, wait in zip(PROBE_KINDS, result.waits, strict=True)
        )
        print(f"{label} {outcome}; {waits}", flush=True)
        return result


@asynccontextmanager
async def opened(node: NodeProcess) -> AsyncIterator[Target]:
    async with NodeClient(node.addr, timeout_ms=int(OPERATION_S * 1_000)) as client:
        yield Target(node, client)


async def run(stage: Stage, node: NodeProcess, folder: Path, ends_at: float) -> bool:
    """Measure a stage and print its results. Return True if every operation succeeded."""
    with probing(node, folder) as probe:
        async with opened(node) as target:
            runner = Runner(target, probe, ends_at)
            idle = await runner.idle()
            small, large = [
                [await runner.measure(operation, operation.counts[size]) for operation in stage.operations]
                for size in (0, 1)
            ]
    for operation, at_small, at_large in zip(stage.operations, small, large, strict=True):
        if at_small is None or at_large is None:
            continue
        unit = "rate" if operation.memory_process == "worker" else "s"
        for line in lines(f"size_{operation.name}", unit, operation.counts[0], at_small, at_large, idle):
            print(line, flush=True)
    return all(each is not None and each.took is not None for each in (*small, *large))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.size",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--records", type=int, default=100_000, help="number of records in the largest zone")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="start no operation after this time")
    parser.add_argument("--stages", default="", help="stages to run, separated by commas")
    options = parser.parse_args()
    selected = options.stages.split(",") if options.stages else None
    ends_at = time.monotonic() + options.seconds
    succeeded = True
    for stage in stages(options.records):
        if selected and stage.name not in selected:
            continue
        left_s = ends_at - time.monotonic()
        print(f"# stage {stage.name}, {max(0, left_s):.0f} s left", flush=True)
        if left_s <= 0:
            succeeded = False
            continue
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as name:
            folder = Path(name)
            with running(folder, stage.nodes, own_sessions=False) as cluster:
                succeeded &= asyncio.run(run(stage, cluster.leader(), folder, ends_at))
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
