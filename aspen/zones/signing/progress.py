"""How far the operations on whole zones have come, for clients that show it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aspen.operations.zone_types import ZoneProgress


class RunningJobs:
    """The progress of the zones that this node is signing or verifying."""

    def __init__(self) -> None:
        self._jobs: dict[int, tuple[bytes, ZoneProgress]] = {}

    @contextmanager
    def report(self, apex: bytes, progress: ZoneProgress) -> Iterator[ZoneProgress]:
        """Publish `progress` while the block updates it."""
        self._jobs[id(progress)] = apex, progress
        try:
            yield progress
        finally:
            del self._jobs[id(progress)]

    def progress(self, apex: bytes) -> ZoneProgress | None:
        return next((progress for zone, progress in self._jobs.values() if zone == apex), None)
