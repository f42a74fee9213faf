"""Enforces the retention limits of the zone history, which docs/reference/zones.md describes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import ClassVar, Final, NamedTuple

from aspen.base import limits
from aspen.base.backlog import Backlog
from aspen.dns.wire.name import name_to_text
from aspen.operations.zone_data import ChangeChannel, Kind
from aspen.state.ports import Cutoff, Proposer
from aspen.state.store.environment import TableStore
from aspen.state.zones.commands import ZoneTrimHistory
from aspen.state.zones.history import HistoryTable, RetainedCopy, Span, parse_variant_history_name
from aspen.zones.draft.attributes import ZONE_ATTRIBUTES, orphaned_attributes

# The leader enforces these limits at this interval.
_HISTORY_CHECK_MS: Final = 60_000
# Each check deletes at most this many attributes of zones that can no longer be restored.
_HISTORY_ORPHANED_ATTRIBUTES: Final = 500

# One command removes at most this many entries.
HISTORY_TRIM_ENTRIES: Final = 2_000


class _Cutoffs(NamedTuple):
    entries_ms: int
    """Entries older than this have expired."""
    copies_ms: int
    """Retained copies of replaced or deleted zones that are older than this have expired."""
    latest_ms: int
    """A timestamp later than this can only have come from a wrong clock."""


class _Plan(NamedTuple):
    commands: dict[bytes, list[ZoneTrimHistory]]
    errors: dict[bytes, Exception]
    """The histories that can't be read. Planning runs in a thread, so it can't use the backlog."""

    def add(self, command: ZoneTrimHistory) -> None:
        self.commands.setdefault(command.apex, []).append(command)


class HistoryExpiry:
    """Periodic leader task that removes expired history entries, and zone copies with their attributes."""

    name: Final = "history expiry"
    has_long_runs: Final = True
    interval_ms: ClassVar[int] = _HISTORY_CHECK_MS

    def __init__(self, proposer: Proposer, store: TableStore, cutoff_ms: Cutoff) -> None:
        """`cutoff_ms(age_ms)` returns the timestamp before which an event is older than `age_ms`."""
        self._proposer = proposer
        self._store = store
        self._compute_cutoff_ms = cutoff_ms
        self._backlog = Backlog[bytes](self.name, _describe, zone_of=_zone_of)
        self.backlogs = (self._backlog,)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Trim the histories. Always return False, because no work is left for an immediate second run."""
        cutoffs = _Cutoffs(
            entries_ms=self._compute_cutoff_ms(limits.HISTORY_MS),
            copies_ms=self._compute_cutoff_ms(limits.HISTORY_COPY_RETENTION_MS),
            # A timestamp may be ahead by up to one retention period. This bounds how long a wrong clock can
            # exempt an entry from the size limits.
            latest_ms=now_ms + limits.HISTORY_COPY_RETENTION_MS,
        )
        plan = await asyncio.to_thread(self._plan, cutoffs)
        apexes = dict.fromkeys([*plan.commands, *plan.errors])
        self._backlog.keep_only(apexes)
        await self._backlog.work_through(apexes, lambda apex: self._trim(apex, plan))
        orphans = await asyncio.to_thread(orphaned_attributes, self._store)
        for key in orphans[:_HISTORY_ORPHANED_ATTRIBUTES]:
            await self._proposer.propose(ZONE_ATTRIBUTES.delete(key))
        return False

    async def _trim(self, apex: bytes, plan: _Plan) -> None:
        for command in plan.commands.get(apex, ()):
            self._backlog.extend(apex)
            await self._proposer.propose(command)
        if apex in plan.errors:
            raise plan.errors[apex]
        self._backlog.mark_done(apex)

    def _plan(self, cutoffs: _Cutoffs) -> _Plan:
        """Find the commands that bring all histories within the per-zone and cluster-wide limits."""
        plan = _Plan({}, {})
        with self._store.read() as txn:
            table = HistoryTable(self._store, txn)
            spans = {}
            for apex, span in table.spans():
                try:
                    spans[apex] = _trim_to_zone_limits(table, apex, span, cutoffs)
                except Exception as error:
                    plan.errors[apex] = error
            max_size = _fair_share(span.size for span in spans.values())
            for apex, span in spans.items():
                while span.size > max_size:
                    span = _without_oldest(table, apex, span)
                # `span` is what should remain, and `stored_span` is what exists now. One command can remove
                # only a limited number of entries, so split the difference into steps. Counting backwards
                # makes the last step end exactly at `span.first`.
                stored_span = table.span(apex)
                for number in reversed(range(span.first, stored_span.first, -HISTORY_TRIM_ENTRIES)):
                    plan.add(ZoneTrimHistory(apex, entries_before=number, copies_before=0))
            for command in _evict_copies(table, cutoffs):
                plan.add(command)
        return plan


def _describe(history_name: bytes) -> str:
    variant = parse_variant_history_name(history_name)
    if variant is None:
        return name_to_text(history_name)
    zone_id, view = variant
    return f"the variant `{view}` of the zone with ID {zone_id}"


def _zone_of(history_name: bytes) -> bytes:
    return b"" if parse_variant_history_name(history_name) else history_name


def _trim_to_zone_limits(table: HistoryTable, apex: bytes, span: Span, cutoffs: _Cutoffs) -> Span:
    """Return the range of a zone's entries that remains after applying the age and per-zone size limits."""
    while span.first < span.end:
        oldest = table.entry_header(apex, span.first)
        count = span.end - span.first
        is_full = count > limits.HISTORY_ZONE_ENTRIES or (count > 1 and span.size > limits.HISTORY_ZONE_BYTES)
        # A recent import or deletion is exempt from the size limits, because undoing it requires its entry
        # and all later ones. Transfers from a primary don't count as imports.
        channel = oldest.author.way
        is_import_or_deletion = (
            oldest.kind in (Kind.IMPORTED, Kind.DELETED) and channel is not ChangeChannel.TRANSFER
        )
        is_protected = is_import_or_deletion and cutoffs.copies_ms <= oldest.at_ms <= cutoffs.latest_ms
        is_expired = oldest.at_ms < cutoffs.entries_ms
        must_remove = is_expired or (is_full and not is_protected)
        if not must_remove:
            break
        span = _without_oldest(table, apex, span)
    return span


def _without_oldest(table: HistoryTable, apex: bytes, span: Span) -> Span:
    return Span(span.first + 1, span.end, span.size - table.size(apex, span.first))


def _fair_share(sizes: Iterable[int]) -> int:
    """Return the size to which the largest histories must be trimmed so that all fit in `HISTORY_BYTES`."""
    budget = limits.HISTORY_BYTES
    ordered = sorted(sizes, reverse=True)
    # Histories that are smaller than an equal share stay whole, and the others split the remaining budget.
    while ordered and ordered[-1] * len(ordered) <= budget:
        budget -= ordered.pop()
    return budget // len(ordered) if ordered else limits.HISTORY_BYTES


def _evict_copies(table: HistoryTable, cutoffs: _Cutoffs) -> Iterator[ZoneTrimHistory]:
    """Return the commands that evict retained copies of replaced and deleted zones.

    Copies older than `HISTORY_COPY_RETENTION_MS` are always evicted. If the remaining ones have too many
    records in total, more are evicted: first deleted secondary zones, of which a catalog can produce any
    number, then the copies that a newer copy of the same zone supersedes, and then the rest, oldest first.
    """
    copies = list(table.retained_copies())
    newest = {apex: number for apex, number, _ in copies}

    def retention_priority(item: tuple[bytes, int, RetainedCopy]) -> tuple[bool, bool, int, int]:
        apex, number, copy = item
        return copy.secondary_state is None, number == newest[apex], copy.at_ms, number

    recent = [(apex, number, copy) for apex, number, copy in copies if copy.at_ms >= cutoffs.copies_ms]
    record_count = 0
    retained: set[tuple[bytes, int]] = set()
    for apex, number, copy in sorted(recent, key=retention_priority, reverse=True):
        record_count += copy.records
        if record_count <= limits.HISTORY_COPY_RECORDS:
            retained.add((apex, number))
    return (
        ZoneTrimHistory(apex, entries_before=0, copies_before=number + 1)
        for apex, number, _ in copies
        if (apex, number) not in retained
    )
