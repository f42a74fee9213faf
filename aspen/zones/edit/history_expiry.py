"""Keeps the history of zones within its bounds. docs/how-to/zones.md, "What the history keeps", states the
rules."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import ClassVar, Final, NamedTuple

from aspen import limits
from aspen.state.ports import Cutoff, Proposer
from aspen.state.store.environment import TableStore
from aspen.state.zones.commands import Way, ZoneForget
from aspen.state.zones.history import HistoryTable, Kind, Span


class _Times(NamedTuple):
    entries_ms: int
    """Older entries have expired."""
    contents_ms: int
    """Older replaced and deleted contents have expired."""
    latest_ms: int
    """A later timestamp was made by a wrong clock."""


class HistoryExpiry:
    """A `Duty`."""

    name: Final = "history expiry"
    interval_ms: ClassVar[int] = limits.HISTORY_CHECK_MS

    def __init__(self, proposer: Proposer, store: TableStore, cutoff_ms: Cutoff) -> None:
        self._proposer = proposer
        self._store = store
        self._cutoff_ms = cutoff_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        times = _Times(
            entries_ms=self._cutoff_ms(limits.HISTORY_MS),
            contents_ms=self._cutoff_ms(limits.HISTORY_KEPT_MS),
            latest_ms=now_ms + limits.HISTORY_KEPT_MS,
        )
        for command in await asyncio.to_thread(self._due, times):
            await self._proposer.propose(command)
        return False

    def _due(self, times: _Times) -> list[ZoneForget]:
        with self._store.read() as txn:
            table = HistoryTable(self._store, txn)
            spans = {apex: _within_own_bounds(table, apex, span, times) for apex, span in table.spans()}
            share, commands = _share(span.size for span in spans.values()), list[ZoneForget]()
            for apex, span in spans.items():
                while span.size > share:
                    span = _without_oldest(table, apex, span)
                parts = range(span.first, table.span(apex).first, -limits.HISTORY_FORGET_ENTRIES)
                commands += [ZoneForget(apex, number, 0) for number in reversed(parts)]
            return [*commands, *_contents_due(table, times)]


def _within_own_bounds(table: HistoryTable, apex: bytes, span: Span, times: _Times) -> Span:
    while span.first < span.end:
        oldest, count = table.head(apex, span.first), span.end - span.first
        is_full = count > limits.HISTORY_ZONE_ENTRIES or (count > 1 and span.size > limits.HISTORY_ZONE_BYTES)
        # Its undo needs all later entries, too. What a primary sends is no import.
        is_whole = oldest.kind in (Kind.IMPORTED, Kind.DELETED) and oldest.author.way is not Way.TRANSFER
        is_protected = is_whole and times.contents_ms <= oldest.at_ms <= times.latest_ms
        if oldest.at_ms >= times.entries_ms and (not is_full or is_protected):
            break
        span = _without_oldest(table, apex, span)
    return span


def _without_oldest(table: HistoryTable, apex: bytes, span: Span) -> Span:
    return Span(span.first + 1, span.end, span.size - table.size(apex, span.first))


def _share(sizes: Iterable[int]) -> int:
    """The size to which the largest histories are cut, so that all fit `HISTORY_BYTES`."""
    left, ordered = limits.HISTORY_BYTES, sorted(sizes, reverse=True)
    while ordered and ordered[-1] * len(ordered) <= left:
        left -= ordered.pop()
    return left // len(ordered) if ordered else limits.HISTORY_BYTES


def _contents_due(table: HistoryTable, times: _Times) -> Iterator[ZoneForget]:
    """Those older than a week. While the others have too many records: first the oldest of which their zone
    has a newer one, then the oldest of the rest."""
    kept = list(table.all_kept())
    newest = {apex: number for apex, number, _ in kept}
    young = [each for each in kept if each[2].at_ms >= times.contents_ms]
    young.sort(key=lambda each: (each[1] == newest[each[0]], each[2].at_ms, each[1]), reverse=True)
    records, staying = 0, set[tuple[bytes, int]]()
    for apex, number, content in young:
        if (records := records + content.records) <= limits.HISTORY_KEPT_RECORDS:
            staying.add((apex, number))
    return (ZoneForget(apex, 0, number + 1) for apex, number, _ in kept if (apex, number) not in staying)
