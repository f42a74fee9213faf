"""Keeps the audit log within its size limit, without letting one busy client displace the entries of others.

The entries fall into three pools: administrative changes, record changes made through the admin API, and all
other record changes. Within a pool, they are grouped by author and topic. The leader always removes the
oldest entry of the largest group in the largest pool, which is max-min fairness on both levels. A pool is
never trimmed below a third of the log, however many clients write to the others.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import ClassVar, Final, NamedTuple

from aspen.base import limits
from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.commands import RECORDS, Actor, AuditTrim
from aspen.state.audit.table import AuditTable, EntryHeader, decode_header, stored_size
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore

_ADMIN_SOURCES: Final = frozenset({ChangeChannel.HTTP.value, ChangeChannel.PYTHON.value})

# The leader checks the size of the log at this interval.
_AUDIT_CHECK_MS: Final = 10_000


class _Stored(NamedTuple):
    number: int
    size: int


class _Pool:
    """The entries of one pool. Add all of them, oldest first, before evicting any."""

    def __init__(self) -> None:
        self.size = 0
        self._groups: defaultdict[tuple[Actor, str], deque[_Stored]] = defaultdict(deque)
        self._heap: list[tuple[int, int, deque[_Stored]]] = []
        """The groups as (negated size, oldest number, entries), so the largest comes first."""

    def add(self, header: EntryHeader, size: int) -> None:
        self._groups[header.actor, header.topic].append(_Stored(header.number, size))
        self.size += size

    def evict(self) -> _Stored:
        """Remove and return the oldest entry of the largest group."""
        if not self._heap:
            for entries in self._groups.values():
                self._push(entries, sum(entry.size for entry in entries))
        negated_size, _, entries = heapq.heappop(self._heap)
        oldest = entries.popleft()
        self._push(entries, -negated_size - oldest.size)
        self.size -= oldest.size
        return oldest

    def _push(self, entries: deque[_Stored], size: int) -> None:
        if entries:
            heapq.heappush(self._heap, (-size, entries[0].number, entries))


def _pool_name(header: EntryHeader) -> str:
    if header.topic != RECORDS:
        return "administration"
    return "edits" if header.actor.source in _ADMIN_SOURCES else "updates"


def _choose_evictions(encoded_entries: Iterable[bytes], max_bytes: int) -> list[int]:
    """Return the numbers of the entries to remove so that the rest take at most `max_bytes`."""
    pools: defaultdict[str, _Pool] = defaultdict(_Pool)
    for value in encoded_entries:
        header = decode_header(value)
        pools[_pool_name(header)].add(header, stored_size(value))
    size = sum(pool.size for pool in pools.values())
    numbers = []
    while size > max_bytes:
        evicted = max(pools.values(), key=lambda pool: pool.size).evict()
        numbers.append(evicted.number)
        size -= evicted.size
    return sorted(numbers)


class AuditRetention:
    """The periodic leader task that trims the audit log."""

    name: Final = "audit log retention"
    interval_ms: ClassVar[int] = _AUDIT_CHECK_MS

    def __init__(self, proposer: Proposer, store: TableStore) -> None:
        self._proposer = proposer
        self._store = store

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        with self._store.read() as txn:
            if AuditTable(self._store, txn).totals().size <= limits.AUDIT_BYTES:
                return False
        numbers = await asyncio.to_thread(self._choose)
        for start in range(0, len(numbers), limits.AUDIT_TRIM_ENTRIES):
            await self._proposer.propose(AuditTrim(tuple(numbers[start : start + limits.AUDIT_TRIM_ENTRIES])))
        return True  # The log may have grown in the meantime.

    def _choose(self) -> list[int]:
        with self._store.read() as txn:
            return _choose_evictions(AuditTable(self._store, txn).oldest_first(), limits.AUDIT_TRIMMED_BYTES)
