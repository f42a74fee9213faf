"""Lets a zone continue the serial of a deleted zone of the same name, which secondaries may still have."""

from __future__ import annotations

from typing import Final

from aspen.dns.wire.message import SOA
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, soa_serial
from aspen.operations.zone_data import Kind
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import is_newer, next_serial
from aspen.zones.draft.draft import ZoneDraft

FIRST_SERIAL: Final = 1


def deleted_serial(zones: LmdbZones, apex: bytes) -> int:
    """Return the last serial of a deleted zone, or 0 if the zone exists or the history doesn't have it."""
    with ZoneHistory(zones.store, apex) as history:
        last = next(history.entries(), None) if history.zone is None else None
    return last.serial if last is not None and last.kind is Kind.DELETED else 0


def continue_serial(record: ZoneRecord, deleted: int) -> ZoneRecord:
    """Return a record of a new zone. An SOA record gets a serial that is newer than `deleted_serial`."""
    if not deleted or record.rrtype != SOA:
        return record
    serial = soa_serial(record.rdata)
    if serial > FIRST_SERIAL and is_newer(serial, deleted):
        return record
    return record._replace(rdata=_with_serial(record.rdata, next_serial(deleted)))


async def raise_serial_to(draft: ZoneDraft, serial: int) -> None:
    """Fill a draft that sets the serial, if that is newer than the zone's."""
    with draft.read() as zone:
        draft.serial = zone.serial
        soa = (zone.node(draft.apex) or {})[SOA]
    draft.is_cancelled = not is_newer(serial, draft.serial)
    rdata = _with_serial(soa.rdatas[0], serial)
    draft.add_updates([RecordUpdate(ChangeKind.ADD, draft.apex, SOA, soa.ttl, rdata)])


def _with_serial(soa: bytes, serial: int) -> bytes:
    """The serial is the first of the SOA record's 32-bit numbers."""
    return soa[:-SOA_NUMBERS_BYTES] + serial.to_bytes(4, "big") + soa[4 - SOA_NUMBERS_BYTES :]
