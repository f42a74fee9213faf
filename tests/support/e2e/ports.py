"""Allocates ports that stay free while a node is killed and restarted.

The ports are below the kernel's ephemeral range, and each xdist worker has its own share of them.
A program that picks its own source ports, as Unbound does, must be configured to avoid them.
"""

import itertools
import os
import random
import socket
from collections import deque

HOST = "127.0.0.1"
FIRST = 20_000
END = 32_000


def _worker_range() -> range:
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    size = (END - FIRST) // workers
    return range(FIRST + worker * size, FIRST + (worker + 1) * size)


_PORTS = itertools.cycle(random.Random(os.getpid()).sample(_worker_range(), len(_worker_range())))
_recent: deque[int] = deque(maxlen=len(_worker_range()) // 4)
"""Recently allocated ports, which may not be bound yet."""


def _is_free(port: int) -> bool:
    """Return True if the port can be bound for both TCP and UDP."""
    try:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as probe:
                probe.bind((HOST, port))
    except OSError:
        return False
    return True


def free_port() -> int:
    return free_ports_in_a_row(1)


def free_ports_in_a_row(count: int) -> int:
    """Return the first of `count` consecutive free ports."""
    valid_starts = range(_worker_range().start, _worker_range().stop - count + 1)
    rows = (range(first, first + count) for first in _PORTS if first in valid_starts)
    row = next(row for row in rows if all(port not in _recent and _is_free(port) for port in row))
    _recent.extend(row)
    return row.start
