"""Counts the file descriptors of this process.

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
