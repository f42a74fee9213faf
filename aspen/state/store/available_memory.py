"""Estimates how much page cache this process can fill without causing memory pressure.

The limit comes from both the machine's memory and the process's cgroups (v1 or v2).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspen.base.cgroups import cgroups, read_or_empty

_CGROUP_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes")


def available_bytes(locked_bytes: int = 0, root: Path = Path("/")) -> int:
    """Return the memory that is free or holds page cache.

    `locked_bytes` is the amount of page cache that the caller has locked in memory. The kernel doesn't report
    locked pages as available, but they already hold the caller's data, so they are added back.
    """
    return min([_machine_bytes(root, locked_bytes), *_cgroup_bytes(root)])


def _machine_bytes(root: Path, locked_bytes: int) -> int:
    available_kib = _read_fields(root / "proc/meminfo").get("MemAvailable:")
    if available_kib is None:
        # systemd's ProcSubset=pid hides /proc/meminfo. Assume that other programs need half of the memory.
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    return available_kib * 1_024 + locked_bytes


def _cgroup_bytes(root: Path) -> Iterator[int]:
    """Yield each cgroup memory limit, minus that cgroup's anonymous memory."""
    for group in cgroups("memory", root):
        usage = _read_fields(group / "memory.stat")
        anonymous_bytes = usage.get("anon", usage.get("total_rss", 0))  # The names in cgroup v2 and v1.
        for name in _CGROUP_LIMIT_FILES:
            limit = read_or_empty(group / name).strip()
            if limit.isdigit():  # "max" means no limit
                yield max(0, int(limit) - anonymous_bytes)


def _read_fields(path: Path) -> dict[str, int]:
    """Parse a file whose lines begin with a name and a number."""
    rows = (line.split() for line in read_or_empty(path).splitlines())
    return {row[0]: int(row[1]) for row in rows}
