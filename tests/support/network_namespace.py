"""Gives a pytest worker a network of its own, so that nothing else on the machine can take its ports.

The namespace has only a loopback interface. Threads and processes that start afterwards inherit it.
"""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.programs import found

CLONE_NEWNET = 0x4000_0000

_libc = ctypes.CDLL(None, use_errno=True)
_machine: int | None = None
"""A descriptor of the machine's own namespace, once this process has left it."""


def open_current() -> int:
    """Return a descriptor of the calling thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def join(namespace: int) -> None:
    """Move the calling thread into a network namespace."""
    if _libc.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def create() -> None:
    """Move the calling thread into a new network namespace."""
    if _libc.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def leave_machine_network() -> None:
    """Enter a new namespace if privileges allow it. Otherwise only `e2e/ports.py` keeps workers apart."""
    global _machine
    if not (ip := found("ip")):
        return
    machine = open_current()
    try:
        join(machine)  # In a user namespace, there may be no way back.
        create()
    except PermissionError:
        os.close(machine)
        return
    _machine = machine
    subprocess.run([ip, "link", "set", "lo", "up"], check=True)


@contextmanager
def machine_network() -> Iterator[None]:
    """Use the machine's own network for the duration of the block, in order to download packages."""
    if _machine is None:
        yield
        return
    current = open_current()
    try:
        join(_machine)
        yield
    finally:
        join(current)
        os.close(current)
