"""Lets clients delete a zone's SOA and NS records, as PowerDNS does, although the zone must keep them.

Terraform deletes these RRsets before it changes them or deletes the zone, and dnscontrol deletes an SOA that
its configuration lacks. The zone then keeps its SOA, and either keeps its NS records or gets the default name
servers. This API hides those records until they change. To recognize them, it stores a checksum of their data
with the zone's settings.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence, Set
from typing import Final

from aspen.dns.wire.message import NS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.powerdns_metadata import stored_values, with_stored_values
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES
from aspen.operations.zone_data import RecordChange, ZoneSettings
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.edit.editor import ZoneEditor

REQUIRED_TYPES: Final = {"SOA": SOA, "NS": NS}
_FIELD: Final = "deleted"
_SOA_NUMBERS: Final = struct.Struct("!5I")


def _marker(zone: LmdbZone, type_text: str) -> str:
    rdatas = (zone.node(zone.apex) or {})[REQUIRED_TYPES[type_text]].rdatas
    data = b"".join(rdatas)
    if type_text == "SOA":  # Leave out the serial, which changes advance, and EXPIRE, which signing lowers.
        _serial, refresh, retry, _expire, minimum = _SOA_NUMBERS.unpack(data[-SOA_NUMBERS_BYTES:])
        data = data[:-SOA_NUMBERS_BYTES] + _SOA_NUMBERS.pack(0, refresh, retry, 0, minimum)
    return f"{type_text} {zlib.crc32(data):08x}"


def hidden_types(zone: LmdbZone) -> set[str]:
    """Return the types at the apex that a client has deleted, and that haven't changed since."""
    markers = stored_values(zone.settings).get(_FIELD, ())
    return {type_text for type_text in REQUIRED_TYPES if markers and _marker(zone, type_text) in markers}


def without_hidden_types(settings: ZoneSettings) -> ZoneSettings:
    return with_stored_values(settings, {_FIELD: ()})


async def update_hidden_types(
    editor: ZoneEditor, zones: LmdbZones, apex: bytes, written: Set[str], deleted: Set[str]
) -> None:
    """Show the `written` types again, and hide the `deleted` ones."""

    def change(settings: ZoneSettings) -> ZoneSettings:
        # Read the zone in each attempt, because Terraform writes the SOA and the NS records concurrently.
        with zones.existing(apex) as zone:
            hidden = (hidden_types(zone) - written) | deleted
            markers = [_marker(zone, type_text) for type_text in sorted(hidden)]
        return with_stored_values(settings, {_FIELD: markers})

    settings = zones.existing(apex).settings
    if change(settings) != settings:
        await editor.reconfigure(apex, change)


def required_rrsets(changes: Sequence[RecordChange], apex: bytes, op: str) -> set[str]:
    """Return those of the types SOA and NS to which `changes` apply the operation at the apex."""
    name = name_to_text(apex)
    types = {change.type for change in changes if change.op == op and change.name == name}
    return {type_text for type_text in REQUIRED_TYPES if type_text in types}


def without_deletions(
    changes: Sequence[RecordChange], apex: bytes, deleted: Set[str], nameservers: tuple[str, ...]
) -> list[RecordChange]:
    """Replace the deletions of the `deleted` types at the apex. `nameservers` are the cluster's defaults."""
    name = name_to_text(apex)
    result = []
    for change in changes:
        if change.op != "delete" or change.name != name or change.type not in deleted:
            result.append(change)
        elif change.type == "NS" and nameservers:
            result.append(RecordChange("set", name, "NS", nameservers, comments=(), disabled=()))
        else:
            result.append(RecordChange("comment", name, change.type, comments=()))
    return result
