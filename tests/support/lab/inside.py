"""Runs a test's own sockets, threads and child processes on a lab host."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.lab.lab import Host

_CLONE_NEWNET = 0x4000_0000
_libc = ctypes.CDLL(None, use_errno=True)


def _enter(namespace: int) -> None:
    if _libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def inside(host: Host) -> Iterator[None]:
    """Move this thread to a host. The threads and processes that it starts meanwhile stay there."""
    own = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        _enter(host.namespace)
        yield
    finally:
        _enter(own)
        os.close(own)
