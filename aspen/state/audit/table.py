"""The storage format of the audit log.

The log shares the table `zone_changes`, because a separate table would have changed the state hash, which
must be the same on members that run different versions. The keys are::

    0xFE "e" ‖ number u64  → Entry
    0xFE "m"               → RecordedMembership: the membership as of the latest entry about members
    0xFE "t"               → Totals

`Totals` sorts right after the newest entry, so appending an entry usually rewrites only one leaf page.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.msgpack import decode, encode

from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ZoneSettings
from aspen.state.audit.commands import Actor, RecordedMembership
from aspen.state.store.environment import HasTables, Txn, pairs_under

_ENTRY: Final = b"\xfee"
_MEMBERSHIP: Final = b"\xfem"
_TOTALS: Final = b"\xfet"
_NUMBER_BYTES: Final = 8


class ZoneConfig(msgspec.Struct, frozen=True, array_like=True):
    """Everything that an operator can configure about a zone."""

    settings: ZoneSettings
    primaries: tuple[str, ...]


class ZoneEffect(msgspec.Struct, frozen=True, array_like=True):
    """What a command did to a zone. It is converted to text only when it is read."""

    serial: int
    records: int
    """The number of records in the zone after the change, or at the time of its deletion."""
    removed: tuple[ZoneRecord, ...] = ()
    added: tuple[ZoneRecord, ...] = ()
    aliases: tuple[tuple[str, bytes, bytes], ...] = ()
    """The changed ALIAS records, in the format of the zone history."""
    old_config: ZoneConfig | None = None
    new_config: ZoneConfig | None = None


class EntryHeader(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of an `Entry`, which are enough to decide who may read it and when it is removed."""

    number: int
    """The entry's position in the log, starting at 1. Numbers are never reused."""
    at_ms: int
    actor: Actor
    topic: str
    action: str
    name: str = ""
    apex: bytes = b""
    view: str = ""
    """The view, if the change was made to a variant of the zone."""


class Entry(EntryHeader, frozen=True, array_like=True):
    """An entry of the audit log. See `Note` for the fields that the two have in common."""

    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    omitted: int = 0
    zone_effect: ZoneEffect | None = None


class Totals(msgspec.Struct, frozen=True, array_like=True):
    last_number: int = 0
    entries: int = 0
    size: int = 0
    """The total size of the entries and their keys, in bytes."""


decode_header: Final = msgspec.msgpack.Decoder(EntryHeader).decode
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode
_decode_totals: Final = msgspec.msgpack.Decoder(Totals).decode


def _entry_key(number: int) -> bytes:
    return _ENTRY + number.to_bytes(_NUMBER_BYTES, "big")


def stored_size(value: bytes) -> int:
    """Return the number of bytes that an encoded entry contributes to `Totals.size`."""
    return len(_ENTRY) + _NUMBER_BYTES + len(value)


class AuditTable:
    """Reads and writes the audit log within one transaction."""

    def __init__(self, store: HasTables, txn: Txn) -> None:
        self._txn = txn
        self._table = store.tables["zone_changes"]

    def totals(self) -> Totals:
        value = self._txn.get(_TOTALS, db=self._table)
        return Totals() if value is None else _decode_totals(value)

    def append(self, entry: Entry) -> None:
        """Store an entry under the next number, which replaces `entry.number`."""
        totals = self.totals()
        number = totals.last_number + 1
        value = encode(msgspec.structs.replace(entry, number=number))
        self._txn.put(_entry_key(number), value, db=self._table)
        self._put_totals(Totals(number, totals.entries + 1, totals.size + stored_size(value)))

    def header(self, number: int) -> EntryHeader | None:
        value = self._txn.get(_entry_key(number), db=self._table)
        return None if value is None else decode_header(value)

    def remove(self, number: int) -> bool:
        """Remove an entry, and return True if it existed."""
        value = self._txn.get(_entry_key(number), db=self._table)
        if value is None:
            return False
        totals = self.totals()
        self._put_totals(Totals(totals.last_number, totals.entries - 1, totals.size - stored_size(value)))
        self._txn.delete(_entry_key(number), db=self._table)
        return True

    def _put_totals(self, totals: Totals) -> None:
        self._txn.put(_TOTALS, encode(totals), db=self._table)

    def oldest_first(self) -> Iterator[bytes]:
        """Yield all entries, still encoded."""
        return (value for _, value in pairs_under(self._txn, self._table, _ENTRY))

    def newest_first(self, before: int) -> Iterator[bytes]:
        """Yield the entries with a number below `before`, still encoded."""
        cursor = self._txn.cursor(db=self._table)
        if not cursor.set_range(_entry_key(before)):  # Not even `Totals` follows, so the log is empty.
            return
        while cursor.prev() and cursor.key().startswith(_ENTRY):
            yield cursor.value()

    def membership(self) -> RecordedMembership | None:
        value = self._txn.get(_MEMBERSHIP, db=self._table)
        return None if value is None else decode(value, type=RecordedMembership)

    def put_membership(self, membership: RecordedMembership) -> None:
        self._txn.put(_MEMBERSHIP, encode(membership), db=self._table)
