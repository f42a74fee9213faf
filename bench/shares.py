"""Breaks down the leader's time per PUT into signature verification, HTTP, Raft, LMDB and other work.

The benchmark uses 64 connections and distinct keys, with one node and with three.
"""

from __future__ import annotations

import argparse
import json
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from aspen.base.telemetry.profiler import OTHER, PARTS
from bench.nodes import Cluster, NodeProcess, started, wait_until
from bench.traffic import Generator, describe


class SampledNode(NodeProcess):
    """A node that runs under the sampling profiler."""

    @property
    def samples(self) -> Path:
        return self.data_dir.with_name(self.data_dir.name + ".samples")

    def command(self) -> list[str]:
        arguments = super().command()
        arguments[arguments.index("aspen.cli.main")] = "bench.sampled"
        return arguments

    def environment(self) -> dict[str, str]:
        return super().environment() | {"ASPEN_BENCH_SAMPLES": str(self.samples)}


@contextmanager
def sampled(folder: Path, size: int) -> Iterator[Cluster]:
    cluster = Cluster(folder, size, own_sessions=False)
    for node in cluster:
        node.__class__ = SampledNode
    with started(cluster):
        yield cluster


def bench(size: int, folder: Path, puts: int) -> None:
    with sampled(folder / "nodes", size) as cluster:
        leader = cluster.leader()
        assert isinstance(leader, SampledNode)
        with Generator(folder).prepared([leader.http_port], puts, tls=False, connection="reuse") as run:
            run.proceed()
            result = run.summary()
        if result.failed:
            raise RuntimeError(f"PUTs failed: {describe(result.failures)}")
        assert leader.process is not None
        leader.process.send_signal(signal.SIGTERM)
        wait_until(leader.samples.exists, "the leader has written its samples", 15)
        counts = json.loads(leader.samples.read_text())
    total = sum(counts.values()) or 1
    shares = ", ".join(f"{part} {100 * counts.get(part, 0) / total:.0f} %" for part in [*dict(PARTS), OTHER])
    print(f"# put_{size}node at {result.rps:.0f} PUT/s while sampled: {shares}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.shares", description=__doc__)
    parser.add_argument("--puts", type=int, default=12_000)
    parser.add_argument("--sizes", default="1,3", help="cluster sizes, separated by commas")
    options = parser.parse_args()
    for size in map(int, options.sizes.split(",")):
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
            bench(size, Path(folder), options.puts)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
