"""Adds what the state machine doesn't record about a zone command: its purpose, and the variants it affects.

Both are stored as notes, and readers see them in the summary of the entry that they follow. Whoever reads or
selects only a variant gets the note about it as an entry of its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from aspen.base.limits import VIEWS
from aspen.operations.zone_data import Kind
from aspen.state.audit.commands import RECORDS, ZONE, Note
from aspen.state.audit.purpose import PURPOSE, purpose_of
from aspen.state.audit.table import AuditTable, EntryHeader
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import ZoneDelete, ZoneRestore
from aspen.state.zones.history import HistoryTable
from aspen.state.zones.tables import ZoneTables

VARIANT: Final = "variant"
"""The topic of a note about a variant. Its name is the view, a space, and the number of records."""
_MAX_DISTANCE: Final = VIEWS + 4
"""A change may be followed by entries about settings and signing, its purpose, and a note for each view."""


def zone_notes(store: TableStore, txn: Txn, change: ZoneChange) -> Iterator[Note]:
    if purpose := purpose_of(change.author):
        yield purpose
    command = change.requested
    if not isinstance(command, ZoneDelete | ZoneRestore):
        return
    tables = ZoneTables(store, txn)
    if isinstance(command, ZoneDelete):
        kind = Kind.DELETED
        info = tables.info(command.apex)
    else:
        kind = Kind.RESTORED
        retained = HistoryTable(store, txn).retained_copy(command.apex, command.number)
        info = None if retained is None else retained.info
    for variant in () if info is None else info.variants:
        count = tables.variant_counters(variant.content_id).records
        yield Note(VARIANT, kind.value, f"{variant.view} {count}", command.apex)


def as_variant_entry[Header: EntryHeader](entry: Header) -> Header:
    """Give the note about a variant its topic and view. Other entries are returned as they are."""
    if entry.topic != VARIANT:
        return entry
    return replace(entry, topic=ZONE, name="", view=entry.name.partition(" ")[0])


def variant_record_count(note: EntryHeader) -> int:
    return int(note.name.partition(" ")[2])


def find_notes(store: TableStore, entry: EntryHeader) -> list[EntryHeader]:
    """Return the notes that `zone_notes` has added to the command of an entry."""
    if entry.topic not in (RECORDS, ZONE):
        return []
    notes = []
    command = (entry.at_ms, entry.actor, entry.apex)
    with store.read() as txn:
        table = AuditTable(store, txn)
        for distance in range(1, _MAX_DISTANCE + 1):
            later = table.header(entry.number + distance)
            if later is None or (later.at_ms, later.actor, later.apex) != command:
                break
            if later.topic in (RECORDS, ZONE) and later.view == entry.view:  # This is another change.
                break
            if later.topic == PURPOSE or (later.topic == VARIANT and not entry.view):
                notes.append(later)
    return notes
