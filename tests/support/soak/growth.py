"""Detects resource leaks by fitting a line, robust to outliers, through noisy samples.

The slope is the Theil-Sen estimator, the median of the slopes between all pairs of samples. It tolerates up
to 29 % outliers. Growth is the slope per hour, as a fraction of the process's initial usage.
"""

import os
import re
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations

from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.processes import open_files, resident_kib

MAX_SAMPLES = 240
"""Longer series are downsampled, because the number of pairs grows quadratically."""
SPAN_S = 1_800.0
"""The shortest span from which hourly growth can be estimated.

Caches fill and the allocator's arenas settle during the first hundred thousand operations or so.
"""
GROWTH = 0.05
"""The maximum allowed growth per hour."""
JUDGED = {"memory": "memory does not grow", "files": "open files do not grow"}
Series = Sequence[tuple[float, float]]
"""A sequence of (time in seconds, value) samples."""


def growth_per_hour(series: Series) -> float | None:
    """Return the hourly growth relative to the median of the first tenth, or None if it is unknown."""
    if not series or series[-1][0] - series[0][0] < SPAN_S:
        return None
    pairs = combinations(series[:: -(-len(series) // MAX_SAMPLES)], 2)
    slope = statistics.median((later - value) / (later_s - at_s) for (at_s, value), (later_s, later) in pairs)
    first = statistics.median(value for _, value in series[: max(1, len(series) // 10)])
    return slope * 3_600 / first if first > 0 else None


class Samples:
    """Resource usage of a node's processes, sampled from Linux's /proc every few seconds.

    Memory is a process's private memory in KiB. It excludes the mapped store, which grows with its data.
    """

    def __init__(self) -> None:
        self._began = time.monotonic()
        self.series: dict[str, dict[str, list]] = defaultdict(lambda: defaultdict(list))
        """Process → what is looked at → its `Series`."""

    def take(self, node: NodeProcess) -> None:
        used = re.search(rb"^aspen_store_used_bytes (\S+)$", node.probe("/metrics").body, re.MULTILINE)
        names = {node.pid: str(node)} | {pid: f"UDP worker {pid}" for pid in node.workers_alive()}
        for pid, name in names.items():
            with suppress(FileNotFoundError, ProcessLookupError):  # the process has just exited
                found = {"memory": resident_kib(pid), "files": open_files(pid)}
                found["threads"] = len(os.listdir(f"/proc/{pid}/task"))
                found["store"] = float(used[1]) // 1_024 if used else 0
                for what, value in found.items():
                    self.series[name][what].append((time.monotonic() - self._began, value))

    def figures(self, after_s: float) -> list[dict]:
        """Return each process's medians and growth rates since the given time."""
        rows = []
        for name, all_series in self.series.items():
            rows.append(row := {"process": name})
            for what, whole in all_series.items():
                series = [sample for sample in whole if sample[0] >= after_s] or whole[-1:]
                row["seconds"] = round(series[-1][0] - series[0][0])
                row[what] = statistics.median(value for _, value in series)
                row[f"{what}_growth_per_hour"] = growth_per_hour(series)
        return rows


def growth_verdicts(rows: list[dict]) -> dict[str, str | None]:
    def grown(what: str) -> str | None:
        growths = {row["process"]: row[f"{what}_growth_per_hour"] or 0 for row in rows}
        grown = [f"{name} by {part:.1%} an hour" for name, part in growths.items() if part > GROWTH]
        return "; ".join(grown) or None

    return {name: grown(what) for what, name in JUDGED.items()}
