"""Soak test: run three real nodes under load and fault injection, and check for data loss and leaks.

    python tests/soak/run.py --seconds 3600 --seed 1

Clients publish packets, query DNS over UDP, TCP, TLS, HTTPS and QUIC, use every key-value command, and watch
both packets and keys. Meanwhile nodes are killed and restarted, leadership is transferred, logs are
compacted, and a fourth node joins and leaves.

The final report lists the latency and failures of each operation, any acknowledged write that was lost, and
the growth in memory and open files of the node that ran throughout. The exit code is 1 if any check fails.
"""

import argparse
import asyncio
import json
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

from tests.soak.fault_injection import FaultInjector
from tests.support.e2e.cluster import Cluster, https_settings, started
from tests.support.e2e.kv_history import READS
from tests.support.faults import checker
from tests.support.faults.key_history import KeyHistory
from tests.support.raft_timings import QUICK_ELECTIONS
from tests.support.soak.growth import Samples, growth_verdicts
from tests.support.soak.packets import Key, PacketWatch, publish
from tests.support.soak.queries import CLIENTS, QueryClient
from tests.support.soak.shared import Shared

KEY_CLIENTS = PUBLISHERS = 4
GAP_S = 80.0
"""The pause between two faults in a one-hour run. Shorter runs use shorter pauses."""
SAMPLE_S = 10.0
LINE_S = 60.0
WARM_UP_S = 900.0
"""Growth is measured after this time, or after a third of the run, whichever comes first.

It must cover a whole round of faults, which takes about 12 minutes, so that every code path has run once.
"""
PROBLEMS_KEPT = 50
PROBLEMS_SHOWN = 10


class Soak:
    """One soak run. Use it from a single event loop."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._shared = Shared(list(cluster), options.seed)
        self._keys = [Key() for _ in range(options.keys)]
        self._history = KeyHistory(cluster, options.seed, KEY_CLIENTS, pause_s=KEY_CLIENTS / options.kv)
        self._watch = PacketWatch(self._shared)
        self._samples = Samples()
        self._injector = FaultInjector(cluster, self._shared, min(GAP_S, options.seconds / 30))
        self._began = time.monotonic()

    async def run(self) -> dict[str, Any]:
        """Run the soak test and return a JSON-serializable report."""
        asyncio.get_running_loop().set_exception_handler(_unretrieved)
        async with self._history.running(), asyncio.TaskGroup() as background:
            watching = background.create_task(self._watch.run())
            await self._load()
            seconds = time.monotonic() - self._began
            verdicts = await self._verdicts()
            watching.cancel()
        return self._figures(seconds, verdicts)

    async def _load(self) -> None:
        options = self._options
        shared = self._shared
        async with asyncio.TaskGroup() as group:
            for client in range(PUBLISHERS):
                group.create_task(publish(shared, self._keys[client::PUBLISHERS], options.puts / PUBLISHERS))
            for transport, share in CLIENTS:
                group.create_task(QueryClient(transport, shared, self._keys).run(options.queries * share))
            group.create_task(self._look())
            group.create_task(self._say())
            try:
                await asyncio.to_thread(self._injector.run, options.seconds)
            finally:
                shared.ending = True

    async def _look(self) -> None:
        async for _ in self._shared.turns(1 / min(SAMPLE_S, max(1.0, self._options.seconds / 20))):
            await asyncio.to_thread(self._samples.take, self._cluster.nodes[0])

    async def _say(self) -> None:
        """Print a progress line periodically."""
        shared = self._shared
        log = self._injector.log
        async for _ in shared.turns(1 / min(LINE_S, max(2.0, self._options.seconds / 5))):
            minutes = (time.monotonic() - self._began) / 60
            done = sum(map(len, shared.times_s.values()))
            failed = sum(map(Counter.total, list(shared.failures.values())))
            print(
                f"{minutes:5.1f} min  {done} PUT and DNS ({failed} failed), {len(self._history.told)} KV  "
                f"node 1 {self._cluster.nodes[0].memory_kib() / 1_024:.0f} MiB  "
                f"problems {len(shared.problems)}  last: {log[-1]['what'] if log else 'nothing yet'}",
                flush=True,
            )

    async def _verdicts(self) -> checker.Verdicts:
        """Once clients stop, check that the nodes have converged and no acknowledged write is missing."""
        print("\nthe clients rest; judging", flush=True)
        await self._history.stop()
        cluster = self._cluster
        packets = {key.identity.z32: key for key in self._keys if key.tried}
        if problem := await asyncio.to_thread(checker.converges, cluster):
            return {"converges": problem}
        index = await asyncio.to_thread(cluster.wait_caught_up, 60.0)
        lost = await asyncio.to_thread(checker.packets_everywhere, cluster, packets)
        return {
            "converges": None,
            "no acknowledged packet is lost": lost,
            "the watch of packets told all": await self._watch.missed(packets, index),
            **await self._history.verdicts(),
            "same state": await asyncio.to_thread(checker.same_state, cluster),
        }

    def _figures(self, seconds: float, verdicts: checker.Verdicts) -> dict[str, Any]:
        shared = self._shared
        problems = self._shared.problems
        for operation in self._history.told:
            kind = "KV read" if operation.kind in READS else "KV write"
            if operation.outcome == "ok":
                shared.times_s[kind].append(operation.ended - operation.called)
            else:
                shared.failed(kind, operation.outcome)
        processes = self._samples.figures(min(WARM_UP_S, seconds / 3))
        verdicts["no answer was wrong"] = f"{len(problems)} times, first: {problems[0]}" if problems else None
        verdicts["all upheaval was got over"] = "; ".join(self._injector.failures) or None
        verdicts |= growth_verdicts(processes)
        logs = self._cluster.nodes[0].log_path.parent.glob("node-*.log")
        keys_changed = len(self._history.watched)
        return {
            "seconds": round(seconds, 1),
            "operations": shared.operations(seconds),
            "watched": {"changes of packets": self._watch.events, "changes of keys": keys_changed},
            "upheaval": self._injector.log,
            "snapshots": sum(log.read_bytes().count(b'"snapshot_received"') for log in logs),
            "processes": processes,
            "problems": problems[:PROBLEMS_KEPT],
            "verdicts": verdicts,
            "well": not any(verdicts.values()),
        }


def _unretrieved(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle the exceptions that aioquic's client leaves unretrieved for abandoned connections."""
    if not isinstance(context.get("exception"), ConnectionError):
        loop.default_exception_handler(context)


def show(report: dict[str, Any]) -> None:
    print(f"\n{'operation':<18}{'done':>10}{'a second':>10}{'p50':>10}{'p99':>10}{'slowest':>11}  failures")
    for kind, row in report["operations"].items():
        failures = ", ".join(f"{name} {count}" for name, count in row["failures"].items()) or "none"
        print(
            f"{kind:<18}{row['done']:>10}{row['per_s']:>10}{row['p50_ms']:>7} ms{row['p99_ms']:>7} ms"
            f"{row['slowest_ms']:>8} ms  {failures}"
        )
    print("watched: " + ", ".join(f"{count} {what}" for what, count in report["watched"].items()))
    counts = Counter(act["what"].partition(":")[0] for act in report["upheaval"])
    acts = ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
    print(f"upheaval: {acts or 'none'}; snapshots installed: {report['snapshots']}")
    print(f"\n{'process':<22}{'seen for':>9}{'memory':>12}{'an hour':>9}{'files':>7}{'an hour':>9}", end="")
    print(f"{'threads':>9}{'store':>12}{'an hour':>9}")
    for row in report["processes"]:
        print(
            f"{row['process']:<22}{row['seconds']:>7} s{row['memory'] / 1_024:>8.1f} MiB"
            f"{_part(row['memory_growth_per_hour'])}{row['files']:>7.0f}{_part(row['files_growth_per_hour'])}"
            f"{row['threads']:>9.0f}{row['store'] / 1_024:>8.1f} MiB{_part(row['store_growth_per_hour'])}"
        )
    print()
    for problem in report["problems"][1:PROBLEMS_SHOWN]:
        print(f"  wrong: {problem}")


def _part(growth: float | None) -> str:
    return f"{'–':>9}" if growth is None else f"{growth:>+9.1%}"


def run(options: argparse.Namespace, base: Path) -> bool:
    print(f"soak: seed {options.seed}, {options.seconds:g} s", flush=True)
    # Don't discover other nodes on this machine.
    settings = {"ASPEN_LOG_KEEP_ENTRIES": str(options.log_keep), "ASPEN_IROH_ENABLE_MDNS": "false"}
    settings["ASPEN_HASH_CHECK_INTERVAL_SECS"] = "10"  # Scans must run into the upheaval, and find nothing.
    settings["ASPEN_HTTP_WORKERS"] = "1"  # A worker that started halfway through would look like a leak.
    cluster = Cluster(base, 3, settings=QUICK_ELECTIONS | settings)
    for node in cluster:
        https_settings(node, host=node.host)
    with started(cluster):
        report = asyncio.run(Soak(cluster, options).run())
    if options.json is not None:
        options.json.write_text(json.dumps(report, indent=2) + "\n")
    show(report)
    return checker.show(report["verdicts"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3_600)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--puts", type=float, default=100, help="packets per second")
    parser.add_argument(
        "--queries", type=float, default=300, help="DNS queries per second, on all transports"
    )
    parser.add_argument("--kv", type=float, default=20, help="key-value operations per second")
    parser.add_argument("--keys", type=int, default=2_000, help="number of keys to publish packets under")
    parser.add_argument(
        "--log-keep", type=int, default=1_000, help="log entries to retain; a low value forces snapshots"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the report as JSON")
    parser.add_argument("--keep", metavar="FOLDER", type=Path, help="leave data and logs here")
    options = parser.parse_args()
    return checker.exit_code(partial(run, options), options.keep)


if __name__ == "__main__":
    raise SystemExit(main())
