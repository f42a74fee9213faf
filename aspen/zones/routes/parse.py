"""The `/v1/parse` route, through which the dashboard uses the command line's rules for typed names."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from aspen.base.tasks import Pace
from aspen.dns.text import lenient
from aspen.dns.text.presentation import format_rdata
from aspen.dns.text.reverse import address_of, network_of
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import (
    RecordChange,
    apex_from_text,
    owner_from_text,
    read_alias,
    read_record,
    read_type,
)
from aspen.dns.zones.variant_name import check_view_name
from aspen.errors import InputError, ZoneError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Call
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import in_view

# One request to `/v1/parse` has at most this many records, and this many names that aren't saved yet.
_PARSE_RECORDS: Final = 100
# The maximum length of the name, the type and the data of each of those records.
_PARSE_NAME_CHARS: Final = 1_024
_PARSE_DATA_CHARS: Final = 262_144


_Name = Annotated[str, msgspec.Meta(max_length=_PARSE_NAME_CHARS)]


class TypedRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: _Name
    type: _Name
    data: Annotated[str, msgspec.Meta(max_length=_PARSE_DATA_CHARS)]


class Typed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    zone: _Name
    """A domain name, a URL or a network. The zone doesn't have to exist."""
    records: Annotated[tuple[TypedRecord, ...], msgspec.Meta(max_length=_PARSE_RECORDS)] = ()
    """Records for the zone. If a network has several zones, they are read for the first."""
    unsaved_names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_PARSE_RECORDS)] = ()
    """Absolute names that count as existing in the zone, in addition to its stored names."""
    view: _Name = ""
    """The view whose names count as existing, if the records are for a variant."""


class ParsedZone(msgspec.Struct, frozen=True):
    name: str
    network: str = ""
    """The network of a reverse zone. It is empty for any other zone."""


class ParsedRecord(msgspec.Struct, frozen=True):
    name: str = ""
    """The absolute owner name."""
    data: str = ""
    """The data with absolute names. It is in its canonical form, unless a change would reject it."""
    address: str = ""
    """The address that the owner name stands for, if it is a reverse name."""
    error: str = ""
    """Why a name can't be read. If this is set, the other fields are empty."""


class Parsed(msgspec.Struct, frozen=True):
    zones: tuple[ParsedZone, ...]
    records: tuple[ParsedRecord, ...]


async def parse(zones: LmdbZones, call: Call, typed: Typed) -> Parsed:
    try:
        apexes = [apex_from_text(name) for name in lenient.zone_names(typed.zone, _ignore)]
    except InputError as error:
        raise ZoneError.RuleBroken(str(error), rule="name") from None
    apex = apexes[0]
    view = typed.view and check_view_name(typed.view)
    if typed.records:  # The result reveals which names exist.
        call.caller.require_access(zone_resource(apex, view), write=False)
    unsaved_names = {name.lower() for name in typed.unsaved_names}

    def exists(name: str) -> bool:
        with suppress(InputError), zones.reading(apex) as zone:
            if zone is not None and in_view(zone, view).node(owner_from_text(name, apex)):
                return True
        return name.lower() in unsaved_names

    records = [_parse_record(record, apex, exists) async for [record] in Pace().batches(typed.records, 1)]
    names = map(name_to_text, apexes)
    return Parsed(tuple(ParsedZone(name, str(network_of(name) or "")) for name in names), tuple(records))


def _parse_record(typed: TypedRecord, apex: bytes, exists: Callable[[str], bool]) -> ParsedRecord:
    qualifier = lenient.NameQualifier(name_to_text(apex), exists, _ignore)
    try:
        owner, data = qualifier.read_record(typed.name, typed.type, typed.data)
        name = name_to_text(owner_from_text(owner, apex))
    except InputError as error:
        return ParsedRecord(error=str(error))
    with suppress(InputError, ZoneError):  # A change or its dry run explains what is wrong with the data.
        data = _canonical_data(name, typed.type, data, apex)
    return ParsedRecord(name, data, address_of(name) or "")


def _canonical_data(name: str, type_text: str, data: str, apex: bytes) -> str:
    if type_text.upper() == "ALIAS":
        (alias,) = read_alias(RecordChange("set", name, type_text, (data,)), apex).records
        return format_rdata(ALIAS, alias.rdata)
    record = read_record(name, read_type(type_text), None, data, apex, is_edit=True)
    return format_rdata(record.rrtype, record.rdata)


def _ignore(_note: str) -> None:
    """Drop a note about an interpretation. The caller sees the result instead."""
