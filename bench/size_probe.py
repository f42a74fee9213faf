"""A client that continuously reads one key and writes another, over persistent connections.

    python -m bench.size_probe ADDR NAME=PID ...

The probe runs as a separate process so that the benchmark's own work doesn't slow it down. It prints a line
for each successful request, with `get` or `put`, the start time and the latency in seconds. Failed requests
are retried, and the latency includes all attempts. It also prints a line for each memory sample of the given
processes, with the name, the time and the size in KiB. Times come from the system-wide monotonic clock.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from aspen.client import NodeClient
from aspen.errors import ClientError

PAUSE_S = 0.01
KEY = b"size-probe"


def anonymous_kib(pid: int) -> int:
    """Return the anonymous memory of a process, or 0 if the process doesn't exist."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith("RssAnon:")), 0)


def print_sample(kind: str, at: float, value: float) -> None:
    print(f"{kind} {at:.6f} {value:.6f}", flush=True)


async def probe_latency(kind: str, request: Callable[[], Awaitable[object]]) -> None:
    while True:
        began = time.monotonic()
        while True:
            try:
                await request()
                break
            except ClientError:
                await asyncio.sleep(PAUSE_S)
        print_sample(kind, began, time.monotonic() - began)
        await asyncio.sleep(PAUSE_S)


async def sample_memory(pids: dict[str, int]) -> None:
    while True:
        for name, pid in pids.items():
            print_sample(name, time.monotonic(), anonymous_kib(pid))
        await asyncio.sleep(PAUSE_S)


async def main(addr: str, pids: dict[str, int]) -> None:
    # Use two clients, so that reads and writes have separate connections.
    async with NodeClient(addr) as reader, NodeClient(addr) as writer, asyncio.TaskGroup() as tasks:
        await writer.kv_put(KEY, b"x")
        tasks.create_task(probe_latency("get", lambda: reader.kv_get(KEY)))
        tasks.create_task(probe_latency("put", lambda: writer.kv_put(KEY + b"-written", b"x")))
        tasks.create_task(sample_memory(pids))


if __name__ == "__main__":
    named = (argument.split("=") for argument in sys.argv[2:])
    asyncio.run(main(sys.argv[1], {name: int(pid) for name, pid in named}))
