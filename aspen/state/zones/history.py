"""The zone history, which records who changed which records, when, and through which interface.

The history is keyed by the zone's name, so it outlives the zone. It shares the `zone_changes` table with the
IXFR diffs, and its keys sort after the keys of the diffs. A separate table would have changed the state hash,
which must be the same on members that run different versions. The keys are::

    0xFF "h" ‖ apex               → Span: the range of existing entries
    0xFF "e" ‖ apex ‖ number u64  → Entry
    0xFF "k" ‖ apex ‖ number u64  → RetainedCopy: the copy of the zone that this entry replaced or deleted

Each variant has a history of its own, which lists the changes to what the variant stores. In its keys, the
result of `variant_history_name` takes the place of the apex.

Commands wrapped in a `ZoneAttributed` create entries, and so do the cluster's edits of delegations. Other
automatic changes don't: signatures, ALIAS addresses, the catalog, and ACME challenges. That is why the
serials of consecutive entries can have gaps.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from itertools import filterfalse
from typing import Final, NamedTuple

import msgspec
from msgspec.msgpack import decode, encode

from aspen.dns.zones.placeholder import is_placeholder
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.zone_data import ChangeChannel, Kind
from aspen.state.store.environment import TableStore, Txn, pairs_under
from aspen.state.zones.aliases import Alias, read_aliases
from aspen.state.zones.commands import Author
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import SecondaryState, ZoneInfo, ZoneTables
from aspen.state.zones.variant_reader import in_view

_SPAN: Final = b"\xffh"
_ENTRY: Final = b"\xffe"
_RETAINED_COPY: Final = b"\xffk"
_VARIANT: Final = b"\xfe"
_NUMBER_BYTES: Final = 8
THE_CLUSTER: Final = Author("the cluster", ChangeChannel.DELEGATION)
"""The author of the entries for delegations. It is part of the replicated format."""


class EntryHeader(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of an `Entry`, which can be decoded without its records."""

    number: int
    """The entry's position in the history of this zone name, starting at 1."""
    serial: int
    """The zone's serial after the change.

    Serials aren't unique. `DELETED` and `RESTORED` entries repeat the zone's last serial, and an
    earlier zone of the same name may have had the same serials.
    """
    at_ms: int
    author: Author
    kind: Kind


class Entry(EntryHeader, frozen=True, array_like=True):
    records: int
    """The number of records in the zone after the change, or at the time of its deletion."""
    listed: bool
    """True if `removed` and `added` list all changed records.

    If false, they contain only ALIAS records. `ZoneHistory.before` may then provide the zone as it was before
    the change.
    """
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    """The records that the change added.

    As in an IXFR, a TTL change removes and re-adds all records of the RRset. The SOA is included only if more
    than its serial changed. `ALIAS` records are stored in `aliases`, and `ZoneHistory.entries` appends them.
    """
    aliases: tuple[tuple[str, bytes, bytes], ...] = ()
    """The changed alias settings as (name, old value, new value). An empty value means that there is none."""


class Span(msgspec.Struct, frozen=True, array_like=True):
    """The range of entry numbers that exist for one zone name."""

    first: int = 1
    end: int = 1
    """The number of the next entry."""
    size: int = 0
    """The total size of the entries and their keys, in bytes."""


class RetainedCopy(msgspec.Struct, frozen=True, array_like=True):
    """A copy of a zone as it was before an entry. Its records stay in the store while the copy exists."""

    at_ms: int
    info: ZoneInfo
    serial: int
    records: int
    deleted: bool
    """True if the entry deleted the zone, and False if it replaced the zone's records."""
    secondary_state: SecondaryState | None = None
    """The refresh status, if it was a secondary zone."""
    delegation: tuple[ZoneRecord, ...] = ()
    """The records that a signed parent zone removed when the zone was deleted."""


class AppliedChange(NamedTuple):
    """A change to a zone or variant, as reported to the audit log. The fields are those of `Entry`."""

    apex: bytes
    view: str
    kind: Kind
    serial: int
    records: int
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    aliases: tuple[tuple[str, bytes, bytes], ...] = ()


def variant_history_name(zone_id: int, view: str) -> bytes:
    """Return the name of a variant's history. It starts with an octet that no domain name starts with."""
    return _VARIANT + zone_id.to_bytes(_NUMBER_BYTES, "big") + view.encode() + b"\0"


def parse_variant_history_name(name: bytes) -> tuple[int, str] | None:
    """Return the zone ID and the view, or None if the name is the apex of a zone."""
    if not name.startswith(_VARIANT):
        return None
    fields = name.removeprefix(_VARIANT)
    return int.from_bytes(fields[:_NUMBER_BYTES], "big"), fields[_NUMBER_BYTES:-1].decode()


def _key(prefix: bytes, apex: bytes, number: int) -> bytes:
    return prefix + apex + number.to_bytes(_NUMBER_BYTES, "big")


def _encode_copy(kept: RetainedCopy) -> bytes:
    """Encode a copy. Without variants, it must have the same bytes as in older versions."""
    fields = msgspec.structs.asdict(kept)
    info = msgspec.structs.asdict(kept.info)
    if not kept.info.variants:
        del info["variants"]
    fields["info"] = list(info.values())
    return encode(list(fields.values()))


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

    def entry_header(self, apex: bytes, number: int) -> EntryHeader:
        return decode(self._txn.get(_key(_ENTRY, apex, number), db=self._table), type=EntryHeader)

    def entry(self, apex: bytes, number: int) -> Entry:
        return decode(self._txn.get(_key(_ENTRY, apex, number), db=self._table), type=Entry)

    def size(self, apex: bytes, number: int) -> int:
        """Return the number of bytes that an entry contributes to `Span.size`."""
        key = _key(_ENTRY, apex, number)
        return len(key) + len(self._txn.get(key, db=self._table))

    def append(self, apex: bytes, span: Span, entry: Entry) -> None:
        key = _key(_ENTRY, apex, span.end)
        value = encode(entry)
        self._txn.put(key, value, db=self._table)
        extended = Span(span.first, span.end + 1, span.size + len(key) + len(value))
        self._txn.put(_SPAN + apex, encode(extended), db=self._table)

    def remove_before(self, apex: bytes, number: int) -> None:
        span = self.span(apex)
        first = min(max(number, span.first), span.end)  # The number of the first entry that remains.
        size = span.size
        for removed_number in range(span.first, first):
            size -= self.size(apex, removed_number)
            self._txn.delete(_key(_ENTRY, apex, removed_number), db=self._table)
        if first == span.end:
            self._txn.delete(_SPAN + apex, db=self._table)
        else:
            self._txn.put(_SPAN + apex, encode(Span(first, span.end, size)), db=self._table)

    def retained_copy(self, apex: bytes, number: int) -> RetainedCopy | None:
        value = self._txn.get(_key(_RETAINED_COPY, apex, number), db=self._table)
        return None if value is None else decode(value, type=RetainedCopy)

    def retained_copies(self, apex: bytes = b"") -> Iterator[tuple[bytes, int, RetainedCopy]]:
        """Yield (apex, entry number, copy) for one zone name, or for all. Each name's oldest comes first."""
        for key, value in pairs_under(self._txn, self._table, _RETAINED_COPY + apex):
            number = int.from_bytes(key[-_NUMBER_BYTES:], "big")
            yield key[len(_RETAINED_COPY) : -_NUMBER_BYTES], number, decode(value, type=RetainedCopy)

    def put_retained_copy(self, apex: bytes, number: int, kept: RetainedCopy | None) -> None:
        """Store the retained copy for an entry, or delete it if None is passed."""
        if kept is None:
            self._txn.delete(_key(_RETAINED_COPY, apex, number), db=self._table)
        else:
            self._txn.put(_key(_RETAINED_COPY, apex, number), _encode_copy(kept), db=self._table)


class ZoneHistory(AbstractContextManager["ZoneHistory"]):
    """A consistent snapshot of a zone and its history in the local replica.

    It holds a read transaction, so use it in a `with` block. The zone readers that it returns share that
    transaction. Don't use them in `with` blocks of their own, because that would end the transaction early.
    """

    def __init__(self, store: TableStore, apex: bytes, view: str = "") -> None:
        """With a `view`, this is the history of the zone's variant for that view."""
        self._store = store
        self._txn = store.read()
        self.apex = apex
        self.view = view
        self._table = HistoryTable(store, self._txn)
        info = ZoneTables(store, self._txn).info(apex)
        self._name = variant_history_name(0 if info is None else info.zone_id, view) if view else apex
        self.span = self._table.span(self._name)
        self.zone = None if info is None else in_view(LmdbZone(store, self._txn, apex, info), view)
        """The current zone as the view sees it, or None if it doesn't exist."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._txn.abort()

    def entries(self, before: int | None = None, *, with_delegations: bool = False) -> Iterator[Entry]:
        """Yield the entries, newest first, optionally only those with a number below `before`.

        They list ALIAS records, but not the placeholders that were added or removed together with them.
        The cluster's edits of delegations are left out by default, because an undo passes over them.
        """
        end = self.span.end if before is None else min(before, self.span.end)
        for number in range(end - 1, self.span.first - 1, -1):
            entry = self._table.entry(self._name, number)
            if entry.author == THE_CLUSTER and not with_delegations:
                continue
            old = read_aliases((name, value) for name, value, _ in entry.aliases if value)
            new = read_aliases((name, value) for name, _, value in entry.aliases if value)
            removed = (*filterfalse(is_placeholder, entry.removed), *self._own_records(old))
            added = (*filterfalse(is_placeholder, entry.added), *self._own_records(new))
            yield msgspec.structs.replace(entry, removed=removed, added=added)

    def _own_records(self, aliases: Iterable[Alias]) -> list[ZoneRecord]:
        """Omit the aliases of variants, which the deletion and restoration of their zone also lists."""
        return [alias.record for alias in aliases if alias.view == self.view]

    def retained_copy(self, entry: Entry) -> RetainedCopy | None:
        """Return the copy of the zone that the entry replaced or deleted, if it is still retained."""
        return self._table.retained_copy(self._name, entry.number)

    def before(self, entry: Entry) -> LmdbZone | None:
        """Return a reader for the entry's retained copy, if any. It supports only `node` and `walk`."""
        kept = self.retained_copy(entry)
        return None if kept is None else LmdbZone(self._store, self._txn, self.apex, kept.info)


def has_history(store: TableStore, name: ZoneName) -> bool:
    """Return True if somebody other than the cluster has changed a zone or variant."""
    with ZoneHistory(store, *name) as history:
        return next(history.entries(), None) is not None
