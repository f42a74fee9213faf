"""Shows on a terminal how far a long operation on a whole zone has come.

A thread polls and draws, so the operation itself may block. It starts only after a delay, which spares quick
commands the flicker and the requests.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from threading import Event, Lock, Thread
from typing import Final, NamedTuple

from aspen.cli.common import Advance, Nodes, progress
from aspen.errors import ClientError

# Progress displays are updated at this interval.
_CLIENT_PROGRESS_MS: Final = 200

# An operation on a whole zone shows its progress once it has taken this long.
CLIENT_PROGRESS_DELAY_MS: Final = 1_000


_LABELS: Final = {
    "receiving": "records received:",
    "storing": "records stored:",
    "verifying": "names verified:",
    "signing": "records signed:",
    "linking": "NSEC3 records signed:",
}


class _Reading(NamedTuple):
    label: str
    done: int
    total: int | None


def node_progress(nodes: Nodes, name: str, line_count: int | None = None) -> AbstractContextManager[None]:
    """Show an import, a transfer or a signing. `line_count` estimates the number of records in a file."""

    def read() -> _Reading | None:
        current = nodes.with_policy(Nodes).call(lambda client: client.zones.progress(name))
        if current is None:
            return None
        phase = current["phase"]
        total = current["total"] or (line_count if phase == "storing" else None)
        return _Reading(_LABELS.get(phase, f"{phase}:"), current["done"], total)

    return _showing(read)


def export_progress(
    nodes: Nodes, name: str, lines: Callable[[], int], *, differences: bool
) -> AbstractContextManager[None]:
    @cache
    def total() -> int | None:
        zone = nodes.with_policy(Nodes).call(lambda client: client.zones.show(name, "stale"))
        return None if differences else zone["records"]

    return _showing(lambda: _Reading("lines exported:", lines(), total()))


@contextmanager
def _showing(read: Callable[[], _Reading | None]) -> Iterator[None]:
    if not sys.stderr.isatty():
        yield
        return
    display = _Display()
    # The thread is never joined, because it may be waiting for a node that doesn't respond.
    Thread(target=display.follow, args=(read,), daemon=True).start()
    try:
        yield
    finally:
        display.close()


class _Display:
    """One bar at a time, which is erased when its phase ends."""

    _advance: Advance

    def __init__(self) -> None:
        self._closed = Event()
        self._lock = Lock()
        self._bar = ExitStack()
        self._shown = _Reading("", 0, None)

    def follow(self, read: Callable[[], _Reading | None]) -> None:
        wait_ms = CLIENT_PROGRESS_DELAY_MS
        while not self._closed.wait(wait_ms / 1_000):
            wait_ms = _CLIENT_PROGRESS_MS
            with suppress(ClientError):  # The operation itself reports any real failure.
                if (reading := read()) is not None:
                    self._draw(reading)

    def _draw(self, reading: _Reading) -> None:
        with self._lock:
            if self._closed.is_set():
                return
            if (reading.label, reading.total) != (self._shown.label, self._shown.total):
                self._bar.close()
                bar = progress(reading.label, reading.total, start=reading.done, transient=True)
                self._advance = self._bar.enter_context(bar)
            else:
                self._advance(reading.done - self._shown.done, reading.done)
            self._shown = reading

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            self._bar.close()
