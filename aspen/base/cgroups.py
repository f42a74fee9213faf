"""Finds this process's control groups (v1 or v2), and reads their CPU limits."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path


def available_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that the CPU affinity and the cgroups' quotas allow, rounded up."""
    cores = len(os.sched_getaffinity(0))
    for group in cgroups("cpu", root):
        version_1 = [
            read_or_empty(group / name).strip() for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us")
        ]
        quota_us, period_us = read_or_empty(group / "cpu.max").split() or version_1
        if quota_us.isdigit() and period_us.isdigit():  # "max" and -1 mean no limit.
            cores = min(cores, math.ceil(int(quota_us) / int(period_us)))
    return cores


def cgroups(controller: str, root: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors, whose limits apply too."""
    for line in read_or_empty(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:  # The line for cgroup v2 lists no controllers.
            mount = root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        else:
            continue
        group = Path(path.lstrip("/"))
        for ancestor in (group, *group.parents):
            yield mount / ancestor


def read_or_empty(path: Path) -> str:
    """Return a file's text, or an empty string if the file is missing or inaccessible."""
    try:
        return path.read_text("utf-8", "surrogateescape")
    except OSError:
        return ""
