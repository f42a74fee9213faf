"""The `/v1/parse` route, through which the dashboard uses the command line's rules for typed names."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from aspen.base.tasks import Pace
from aspen.dns.text import lenient
from aspen.dns.text.presentation import format_rdata
from aspen.dns.text.reverse import address_of, network_of
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text, owner_from_text, read_alias, read_record, read_type
from aspen.dns.zones.variant_name import check_view_name
from aspen.errors import InputError, ZoneError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Call
from aspen.operations.reverse import Parsed, ParsedRecord, ParsedZone, Typed, TypedRecord
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import in_view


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
