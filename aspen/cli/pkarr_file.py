"""Reads the records of a packet from a zone file, whose origin is the public key."""

from __future__ import annotations

from itertools import chain
from typing import NoReturn

from aspen.base.limits import PKARR_PACKET_BYTES, PKARR_RECORD_FILE_BYTES
from aspen.cli.names import ParsedRecord
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.name import name_from_text, name_to_text, split_labels
from aspen.dns.zones.zone_file import ZoneFileRecord, owner_text, record_text
from aspen.errors import InputError, MasterFileError
from aspen.pkarr.core.records import parse_record


def parse_record_file(data_untrusted: bytes, z32: str, default_ttl_s: int) -> list[ParsedRecord]:
    """Return at least one record, with owners relative to the key. Raises `InputError`."""
    if len(data_untrusted) > PKARR_RECORD_FILE_BYTES:
        raise InputError(f"the file is longer than {PKARR_RECORD_FILE_BYTES} bytes")
    apex = name_from_text(z32)
    reader = ZoneFileReader(apex, default_ttl_s, on_error=_fail)
    records = []
    for entry in chain(reader.feed(data_untrusted), reader.finish()):
        records.append(_relative_to_key(entry, apex))
        if len(records) > PKARR_PACKET_BYTES:  # A short file can `$GENERATE` millions.
            raise InputError(f"the records don't fit into a packet of {PKARR_PACKET_BYTES} bytes")
    if not records:
        raise InputError("the file has no records: to unpublish the key, use `aspen pkarr delete`")
    return records


def _fail(error: MasterFileError) -> NoReturn:
    raise error


def _relative_to_key(entry: ZoneFileRecord, apex: bytes) -> ParsedRecord:
    (key_label,) = split_labels(apex)
    if key_label not in split_labels(entry.record.owner):
        name = name_to_text(entry.record.owner)
        raise MasterFileError(entry.line, f"{name} is not under the key: use relative names, without $ORIGIN")
    try:
        owner, rrtype, ttl, rdata = parse_record(record_text(entry.record), apex, entry.record.ttl)
    except InputError as error:
        raise MasterFileError(entry.line, str(error)) from None
    return ParsedRecord(owner_text(owner, apex), ttl, type_name(rrtype), format_rdata(rrtype, rdata))
