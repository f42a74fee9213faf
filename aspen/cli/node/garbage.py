"""Garbage collection in a process that only runs a node. An embedding program manages its own.

Python decides when to collect by counting allocations minus deallocations. A node frees nearly all that it
allocates, so the count rises slowly, and a full collection may be hours away. However, a closed connection
is a reference cycle, and one that was open for a while is only found by a full collection. The node therefore
also collects by the clock.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import time
from typing import Final

from aspen.base import limits

# All objects are collected at this interval, or less often if that would take more than this share of a CPU.
_GC_INTERVAL_MS: Final = 60_000
_GC_CPU_SHARE: Final = 0.001


def tune_garbage_collector() -> None:
    """Call this once, after importing the node."""
    # Objects created by imports are never freed. Scanning them takes 50 ms per collection, which could delay
    # heartbeats. `gc.freeze` excludes all existing objects from future collections.
    gc.collect()
    gc.freeze()
    gc.set_threshold(limits.GC_ALLOCATIONS)


async def collect_garbage_periodically() -> None:
    """Run full collections, and return the free memory to the system. The longer they take, the rarer."""
    # glibc keeps the memory of a burst, such as a snapshot. Other C libraries lack this function.
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    took_s = 0.0
    while True:
        await asyncio.sleep(max(_GC_INTERVAL_MS / 1_000, took_s / _GC_CPU_SHARE))
        started_s = time.thread_time()
        gc.collect()
        if malloc_trim is not None:
            malloc_trim(ctypes.c_size_t(0))
        took_s = time.thread_time() - started_s
