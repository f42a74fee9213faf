"""Measures the duration and size of a backup of a million packets, and its effect on other clients.

    python -m bench.backup [--packets 1000000] [--damage 20] [--only-listing]

The benchmark uses one node with one UDP worker, and writes the packets directly into the store while the node
is stopped. It then runs `aspen cluster backup`, `verify` and `restore`. Before and during the backup, it
sends a DNS query and writes a key every ten milliseconds.

- `backup_<n>_s`, `_verify_s`, `_restore_s`: the duration of each command.
- `backup_<n>_mb`: the size of the backup file.
- `backup_<n>_node_mib`: the peak growth of the node's anonymous memory during the backup.
- `backup_<n>_dns_ms`, `_put_ms`: the median and maximum latency during the backup, and before it (`idle`).
- `backup_<n>_flips_refused`, `_cuts_refused`: with `--damage`, the number of corrupted copies that were
  rejected with the correct offset (see `bench.backup_damage`).
- `packet_page_<n>_<case>_ms`: the median and maximum time for a page of `GET /v1/packets` from a random key
  on, and the keys that it examined. The cases `age` and `text` have a filter that matches nothing.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from aspen.base.z32 import encode_key
from bench import backup_damage
from bench.nodes import NodeProcess, running, sign, wait_until
from bench.snapshot import SAMPLE_S, Watch, answers, fill

IDLE_S = 5.0
PAGES = 20
PAGE_QUERIES = {
    "plain": "limit=100",
    "large": "limit=1000",
    "age": "max_age_ms=0",
    "text": "text=no-such-text",
}


class Writes:
    """Writes a key repeatedly in a background thread, and records the latency of each write."""

    def __init__(self, node: NodeProcess) -> None:
        self.latencies_s: list[tuple[float, float]] = []
        self._node = node
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stopping.wait(SAMPLE_S):
            started = time.perf_counter()
            assert self._node.request("PUT", "/v1/kv/bench", b"x").status == 200
            self.latencies_s.append((time.time(), time.perf_counter() - started))

    def __enter__(self) -> Writes:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()


def format_latency(samples: list[tuple[float, float]], begin: float, end: float) -> str:
    latencies_ms = [latency_s * 1000 for at, latency_s in samples if begin <= at <= end]
    return f"{statistics.median(latencies_ms):.1f} / {max(latencies_ms):.1f}"


def aspen(*arguments: str) -> float:
    """Run an `aspen cluster` command, and return its duration in seconds."""
    started = time.perf_counter()
    subprocess.run(
        [sys.executable, "-P", "-m", "aspen.cli.main", "cluster", *arguments], check=True, capture_output=True
    )
    return time.perf_counter() - started


def time_pages(node: NodeProcess, size: str) -> None:
    rng = random.Random(0)
    for case, query in PAGE_QUERIES.items():
        times_ms = []
        scanned = []
        for _ in range(PAGES):
            started = time.perf_counter()
            response = node.request("GET", f"/v1/packets?{query}&after={encode_key(rng.randbytes(32))}")
            times_ms.append(1_000 * (time.perf_counter() - started))
            assert response.status == 200, response.body
            scanned.append(json.loads(response.body)["scanned"])
        times = f"{statistics.median(times_ms):.1f} / {max(times_ms):.1f}"
        keys = statistics.median_low(scanned)
        print(f"bench: packet_page_{size}_{case}_ms aspen={times} (median / slowest, {keys} keys)")


def bench(folder: Path, count: int, damage: int = 0, *, only_listing: bool = False) -> None:
    with running(folder / "nodes", 1, own_sessions=False) as cluster:
        node = cluster.nodes[0]
        packet = sign("relay=https://relay.example./")
        wait_until(lambda: node.put(packet).status == 204, "a packet is accepted")
        node.stop()
        fill(node.data_dir, count)
        node.start()
        wait_until(lambda: answers(node, packet), "the node answers")
        node.wait_ready(60)
        size = f"{count // 1_000_000}m" if count % 1_000_000 == 0 else str(count)
        time_pages(node, size)
        if only_listing:
            return
        name = f"backup_{size}"
        file = folder / "aspen.backup"
        with Watch([node], node, packet.name()) as watch, Writes(node) as writes:
            first = time.time()
            time.sleep(IDLE_S)
            begin = time.time()
            seconds = aspen("backup", str(file), "--addr", node.addr)
            end = time.time()
        print(f"bench: {name}_s aspen={seconds:.1f}")
        print(f"bench: {name}_mb aspen={file.stat().st_size / 1e6:.0f}")
        print(f"bench: {name}_node_mib aspen={watch.growth_mib(node, begin, end):.1f}")
        for kind, samples in (("dns", watch.dns_s), ("put", writes.latencies_s)):
            idle = format_latency(samples, first, begin)
            busy = format_latency(samples, begin, end)
            print(f"bench: {name}_{kind}_ms aspen={busy} idle={idle} (median / slowest)")
        print(f"bench: {name}_verify_s aspen={aspen('verify', str(file)):.1f}")
        restored = aspen("restore", str(file), "--data-dir", str(folder / "restored"), "--node-id", "1")
        print(f"bench: {name}_restore_s aspen={restored:.1f}", flush=True)
    if damage:
        backup_damage.bench(file, name, damage)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.backup",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--packets", type=int, default=1_000_000)
    parser.add_argument(
        "--damage", type=int, default=0, metavar="PLACES", help="also corrupt the backup at this many offsets"
    )
    parser.add_argument("--only-listing", action="store_true", help="only time the pages of the listing")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.packets, options.damage, only_listing=options.only_listing)
    return 0


if __name__ == "__main__":
    sys.exit(main())
