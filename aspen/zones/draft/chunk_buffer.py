"""Collects the records for the next chunk of an upload."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from aspen.base.limits.format import ZONE_STAGE_BYTES
from aspen.dns.zones.zone_file import ZoneFileRecord

_CHUNK_BYTES: Final = ZONE_STAGE_BYTES // 2
"""The size at which a chunk is full. It leaves room for the record that reaches it."""


class ChunkBuffer:
    def __init__(self, max_records: int) -> None:
        self._max_records = max_records
        self._bytes = 0
        self.entries: list[ZoneFileRecord] = []

    def fill(self, entries: Iterator[ZoneFileRecord]) -> bool:
        """Take entries until the chunk is full, and return False if they run out before that."""
        for entry in entries:
            self.entries.append(entry)
            self._bytes += len(entry.record.owner) + len(entry.record.rdata)
            if len(self.entries) >= self._max_records or self._bytes >= _CHUNK_BYTES:
                return True
        return False
