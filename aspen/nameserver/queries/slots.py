"""Shares a node's room for watches and summaries, so that no reader can lock the others out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aspen.base import limits
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.errors import Overloaded
from aspen.nameserver.queries.core.summary import Reader


class Slots:
    def __init__(self, total: int, plural_noun: str) -> None:
        self._unreserved = total - limits.QUERY_ADMIN_SLOTS
        self._noun = plural_noun
        self._held: ConcurrencyLimiter[object] = ConcurrencyLimiter(total, limits.QUERY_READER_SLOTS)

    @contextmanager
    def hold(self, reader: Reader) -> Iterator[None]:
        """Raises `Overloaded` if there is no slot for this reader."""
        if self._held.count(reader.name) >= limits.QUERY_READER_SLOTS:
            raise Overloaded(
                f"{reader.name} already has {limits.QUERY_READER_SLOTS} {self._noun} in progress"
            )
        slot = object()
        may_enter = reader.is_admin or len(self._held) < self._unreserved
        if not may_enter or not self._held.admit(slot, reader.name):
            raise Overloaded(f"too many {self._noun} are in progress")
        try:
            yield
        finally:
            self._held.release(slot)
