"""Finds a node's front-end workers, and estimates what more of them would achieve."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from bench.dns_servers import process_tree

PROCESS_GONE: Final = (FileNotFoundError, ProcessLookupError)


def front_end_workers(pid: int) -> list[int]:
    workers = []
    for process in process_tree(pid):
        with suppress(*PROCESS_GONE):
            if b".front_end" in Path(f"/proc/{process}/cmdline").read_bytes():
                workers.append(process)
    return workers


def extrapolated_rps(cores: int, node_us: float, workers_us: float) -> float:
    """Assumes that clients run elsewhere, that workers scale perfectly, and that the node uses one core."""
    return 1e6 / max(node_us, (node_us + workers_us) / cores)
