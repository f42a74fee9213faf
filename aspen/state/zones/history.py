"""The history of zones: who changed which records, when, and by which way. `ZoneHistory` reads it.

It stands in table `zone_changes` behind the differences, because a new table would change the hash by which
members of two versions compare their states. It belongs to the zone's name, so it outlives the zone::

    0xFF "h" ‖ apex               → Span: which entries there are
    0xFF "e" ‖ apex ‖ number u64  → Entry
    0xFF "k" ‖ apex ‖ number u64  → Kept: what that entry replaced or deleted

Only commands within a `ZoneBy` leave entries. What nodes derive has none: signatures, the addresses of an
ALIAS, delegations, the catalog, challenges for certificates. So the serials of entries have gaps.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from enum import StrEnum
from typing import Final

import msgspec
from msgspec.msgpack import decode, encode

from aspen.dns.zones.rules import ZoneRecord
from aspen.state.store.environment import TableStore, Txn, pairs_under
from aspen.state.zones.aliases import read_aliases
from aspen.state.zones.commands import Author
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import FollowState, ZoneInfo, ZoneTables

_SPAN: Final = b"\xffh"
_ENTRY: Final = b"\xffe"
_KEPT: Final = b"\xffk"
_NUMBER_BYTES: Final = 8


class Kind(StrEnum):
    CHANGED = "changed"
    CREATED = "created"
    """By an import, too."""
    IMPORTED = "imported"
    """All records were replaced."""
    DELETED = "deleted"
    RESTORED = "restored"


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of an `Entry`."""

    number: int
    """Counts the entries of a name, from 1."""
    serial: int
    """The zone's serial afterwards. `DELETED` and `RESTORED` repeat the one that the zone had, and a new
    zone of the same name begins again."""
    at_ms: int
    author: Author
    kind: Kind


class Entry(Head, frozen=True, array_like=True):
    records: int
    """How many the zone had afterwards, or when it was deleted."""
    listed: bool
    """Whether `removed` and `added` are complete. Otherwise they have only ALIAS, and `ZoneHistory.before`
    may have the records."""
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    """As in an IXFR: if an RRset's TTL has changed, both have all of its records. The SOA is there only if
    more than its serial has changed. `ZoneHistory` adds records of the type `ALIAS`."""
    aliases: tuple[tuple[str, bytes, bytes], ...] = ()
    """Their settings: name, value before, value afterwards; empty for none."""


class Span(msgspec.Struct, frozen=True, array_like=True):
    first: int = 1
    end: int = 1
    """The number of the next entry."""
    size: int = 0
    """Bytes of keys and entries."""


class Kept(msgspec.Struct, frozen=True, array_like=True):
    """A zone as it was before an entry. Its contents aren't collected."""

    at_ms: int
    info: ZoneInfo
    serial: int
    records: int
    deleted: bool
    follow: FollowState | None = None
    delegation: tuple[ZoneRecord, ...] = ()
    """What a signed parent zone lost with it."""


def _key(kind: bytes, apex: bytes, number: int) -> bytes:
    return kind + apex + number.to_bytes(_NUMBER_BYTES, "big")


class HistoryTable:
    """Reads and writes the history within one transaction."""

    def __init__(self, store: TableStore, txn: Txn) -> None:
        self._txn = txn
        self._table = store.tables["zone_changes"]

    def span(self, apex: bytes) -> Span:
        value = self._txn.get(_SPAN + apex, db=self._table)
        return Span() if value is None else decode(value, type=Span)

    def spans(self) -> Iterator[tuple[bytes, Span]]:
        for key, value in pairs_under(self._txn, self._table, _SPAN):
            yield key[len(_SPAN) :], decode(value, type=Span)

    def head(self, apex: bytes, number: int) -> Head:
        return decode(self._txn.get(_key(_ENTRY, apex, number), db=self._table), type=Head)

    def entry(self, apex: bytes, number: int) -> Entry:
        return decode(self._txn.get(_key(_ENTRY, apex, number), db=self._table), type=Entry)

    def size(self, apex: bytes, number: int) -> int:
        """What an entry counts in `Span.size`."""
        key = _key(_ENTRY, apex, number)
        return len(key) + len(self._txn.get(key, db=self._table))

    def append(self, apex: bytes, span: Span, entry: Entry) -> None:
        key, value = _key(_ENTRY, apex, span.end), encode(entry)
        self._txn.put(key, value, db=self._table)
        longer = Span(span.first, span.end + 1, span.size + len(key) + len(value))
        self._txn.put(_SPAN + apex, encode(longer), db=self._table)

    def remove_before(self, apex: bytes, number: int) -> None:
        span = self.span(apex)
        first, size = min(max(number, span.first), span.end), span.size
        for each in range(span.first, first):
            size -= self.size(apex, each)
            self._txn.delete(_key(_ENTRY, apex, each), db=self._table)
        if first == span.end:
            self._txn.delete(_SPAN + apex, db=self._table)
        else:
            self._txn.put(_SPAN + apex, encode(Span(first, span.end, size)), db=self._table)

    def kept(self, apex: bytes, number: int) -> Kept | None:
        value = self._txn.get(_key(_KEPT, apex, number), db=self._table)
        return None if value is None else decode(value, type=Kept)

    def all_kept(self, apex: bytes = b"") -> Iterator[tuple[bytes, int, Kept]]:
        """With apex and number: those of one name, or of all; each name's oldest first."""
        for key, value in pairs_under(self._txn, self._table, _KEPT + apex):
            number = int.from_bytes(key[-_NUMBER_BYTES:], "big")
            yield key[len(_KEPT) : -_NUMBER_BYTES], number, decode(value, type=Kept)

    def put_kept(self, apex: bytes, number: int, kept: Kept | None) -> None:
        if kept is None:
            self._txn.delete(_key(_KEPT, apex, number), db=self._table)
        else:
            self._txn.put(_key(_KEPT, apex, number), encode(kept), db=self._table)


class ZoneHistory(AbstractContextManager["ZoneHistory"]):
    """One version of a name's history and of its zone, in the local replica. It holds a read transaction,
    which the readers that it returns share: use `with` for it, and not for them."""

    def __init__(self, store: TableStore, apex: bytes) -> None:
        self._store, self._txn, self.apex = store, store.read(), apex
        self._table = HistoryTable(store, self._txn)
        self.span = self._table.span(apex)
        info = ZoneTables(store, self._txn).info(apex)
        self.zone = None if info is None else LmdbZone(store, self._txn, apex, info)
        """As it is now; None if there is none."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._txn.abort()

    def entries(self, before: int | None = None) -> Iterator[Entry]:
        """The newest first: all, or those before a number."""
        end = self.span.end if before is None else min(before, self.span.end)
        for number in range(end - 1, self.span.first - 1, -1):
            entry = self._table.entry(self.apex, number)
            if entry.aliases:
                old = read_aliases((name, value) for name, value, _ in entry.aliases if value)
                new = read_aliases((name, value) for name, _, value in entry.aliases if value)
                removed = entry.removed + tuple(alias.record for alias in old)
                added = entry.added + tuple(alias.record for alias in new)
                entry = msgspec.structs.replace(entry, removed=removed, added=added)
            yield entry

    def kept(self, entry: Entry) -> Kept | None:
        """None unless the entry replaced or deleted contents that are still there."""
        return self._table.kept(self.apex, entry.number)

    def before(self, entry: Entry) -> LmdbZone | None:
        """The records that `kept` stands for, to be read by `node` and `walk`."""
        kept = self.kept(entry)
        return None if kept is None else LmdbZone(self._store, self._txn, self.apex, kept.info)
