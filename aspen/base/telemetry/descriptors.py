"""Counts this process's open file descriptors, raises their limit, and closes inherited ones.

Counting them means listing a directory, which itself needs a descriptor. A *reserve* descriptor is therefore
kept open, and is closed just before counting. Counting then works even if the process has reached its limit.
"""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from typing import Final

_FD_DIRECTORIES: Final = ("/proc/self/fd", "/dev/fd")  # Linux; macOS
_STDERR: Final = 2
_HIGHEST_LIMIT: Final = 1_048_576  # Linux's default for `fs.nr_open`


def file_limit() -> int:
    """Return the maximum number of file descriptors that this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _HIGHEST_LIMIT if soft == resource.RLIM_INFINITY else soft


def raise_file_limit() -> None:
    """Raise the soft limit to the hard limit.

    The usual soft limit of 1,024 exists only because select(2) cannot handle higher descriptors.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = _HIGHEST_LIMIT if hard == resource.RLIM_INFINITY else min(hard, _HIGHEST_LIMIT)
    if target > file_limit():
        with suppress(OSError, ValueError):  # If the system's maximum is lower, keep the current limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def close_inherited(keep: Container[int] = ()) -> None:
    """Close the descriptors that a worker has inherited, except for `keep` and the standard streams.

    LMDB leaves its data file inheritable, and uvloop ignores `close_fds`. A worker would thus keep the disk
    space of a store that a snapshot has replaced. Descriptors that Python has opened aren't inheritable.
    """
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # The listing's own descriptor is closed by now.
            if descriptor > _STDERR and descriptor not in keep and os.get_inheritable(descriptor):
                os.close(descriptor)


class Descriptors:
    """Manages the reserve descriptor. Use the shared instance, `DESCRIPTORS`."""

    def __init__(self) -> None:
        self._reserve: int | None = None

    def keep_reserve(self) -> None:
        """Open the reserve descriptor, unless it is already open."""
        if self._reserve is None:
            with suppress(OSError):  # No descriptor is free. The next call will try again.
                self._reserve = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)

    @contextmanager
    def borrow_reserve(self) -> Iterator[None]:
        """Release the reserve descriptor during the `with` block, so that one file can always be opened."""
        if self._reserve is not None:
            os.close(self._reserve)
            self._reserve = None
        try:
            yield
        finally:
            self.keep_reserve()

    def used(self) -> tuple[int, int]:
        """Return the number of descriptors in use and the limit. Either is 0 if it is unavailable."""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if limit == resource.RLIM_INFINITY:
            limit = 0
        with self.borrow_reserve():
            for directory in _FD_DIRECTORIES:
                try:
                    return len(os.listdir(directory)) - 1, limit  # Exclude the listing's own descriptor.
                except OSError as error:
                    if error.errno == errno.EMFILE:
                        return limit, limit
        return 0, limit


DESCRIPTORS: Final = Descriptors()
