"""Counts the file descriptors of this process, and raises their limit.

Counting needs a descriptor itself. One is kept in reserve, so that it works even if all are in use.
"""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_LISTS: Final = ("/proc/self/fd", "/dev/fd")  # Linux; macOS
_HIGHEST_LIMIT: Final = 1_048_576  # Linux's default for `fs.nr_open`


def file_limit() -> int:
    """How many file descriptors this process may have."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _HIGHEST_LIMIT if soft == resource.RLIM_INFINITY else soft


def raise_file_limit() -> None:
    """Raise the soft limit to the hard one. Shells keep it at 1,024 only for programs that use select(2)."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _HIGHEST_LIMIT if hard == resource.RLIM_INFINITY else min(hard, _HIGHEST_LIMIT)
    if wanted > file_limit():
        with suppress(OSError, ValueError):  # The system's own maximum may be lower; the limit then stays.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class Descriptors:
    """Use the instance `DESCRIPTORS`."""

    def __init__(self) -> None:
        self._reserve: int | None = None

    def keep_reserve(self) -> None:
        """Open the reserve descriptor, if it isn't open."""
        if self._reserve is None:
            with suppress(OSError):  # none is free; the next call tries again
                self._reserve = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Inside, one file can be opened, even if all descriptors are in use."""
        if self._reserve is not None:
            os.close(self._reserve)
            self._reserve = None
        try:
            yield
        finally:
            self.keep_reserve()

    def used(self) -> tuple[int, int]:
        """The number of descriptors in use, and the limit. 0 if the system doesn't report it."""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if limit == resource.RLIM_INFINITY:
            limit = 0
        with self.lent():
            for folder in _LISTS:
                try:
                    return len(os.listdir(folder)) - 1, limit  # without the one that lists them
                except OSError as error:
                    if error.errno == errno.EMFILE:
                        return limit, limit
        return 0, limit


DESCRIPTORS: Final = Descriptors()
