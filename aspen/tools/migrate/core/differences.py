"""Compares the records that two servers have for a zone.

Signatures and the other records that a signer generates are ignored, and so is the serial. DNSKEY records are
compared without their TTL, because validation fails if one server lacks a key of the other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Literal, NamedTuple

import msgspec

from aspen.base.limits import TTL_MAX_S
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import AAAA, ALIAS, SOA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.placeholder import is_placeholder
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, canonical_order
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.tools.migrate.core.content import POWERDNS_ALIAS, is_from_signer
from aspen.tools.migrate.core.description import RRsetKey, is_within


class Difference(msgspec.Struct, frozen=True):
    """A record that only one of the servers has. A different TTL gives one difference for each server."""

    only_in: Literal["aspen", "other"]
    name: str
    ttl: int
    type: str
    data: str


class Differences(NamedTuple):
    matching: int
    """The number of records that both servers have."""
    records: list[Difference]


def compared_records(
    apex: bytes, records: Iterable[ZoneRecord], aliases: Collection[bytes]
) -> list[ZoneRecord]:
    """Select the records to compare. Servers represent `aliases` in different ways, so they are left out."""
    return [
        record
        for record in records
        if (record.rrtype == DNSKEY or not is_from_signer(record, apex))
        and not (record.owner in aliases and record.rrtype in (A, AAAA, ALIAS, POWERDNS_ALIAS))
        and not (record.owner in aliases and is_placeholder(record))
    ]


def as_imported(apex: bytes, records: Iterable[ZoneRecord]) -> list[ZoneRecord]:
    """Return the records with the corrections that an import makes, such as one TTL for each RRset."""
    validator = ImportValidator(apex)
    corrected = [
        validator.correct(ZoneFileRecord(0, record)).record
        for record in records
        if is_within(record.owner, apex)
    ]
    ttls: dict[RRsetKey, int] = {}
    for owner, rrtype, ttl, _ in corrected:
        ttls[owner, rrtype] = 0 if ttl > TTL_MAX_S else min(ttl, ttls.get((owner, rrtype), ttl))
    return [record._replace(ttl=ttls[record.owner, record.rrtype]) for record in corrected]


def compare_records(ours: Iterable[ZoneRecord], theirs: Iterable[ZoneRecord]) -> Differences:
    our_records = {_identity(record): record for record in ours}
    their_records = {_identity(record): record for record in theirs}
    different = sorted(our_records.keys() ^ their_records.keys(), key=_sort_key)
    differences = [
        _difference("aspen", our_records[key])
        if key in our_records
        else _difference("other", their_records[key])
        for key in different
    ]
    return Differences(len(our_records.keys() & their_records.keys()), differences)


def differing_rrsets(first: Iterable[ZoneRecord], second: Iterable[ZoneRecord]) -> set[RRsetKey]:
    """Return the RRsets that differ between two copies of a zone, or that only one of them has."""
    different = set(map(_identity, first)) ^ set(map(_identity, second))
    return {(record.owner, record.rrtype) for record in different}


def _identity(record: ZoneRecord) -> ZoneRecord:
    """Return a form of the record that is equal for records that count as the same."""
    rdata = canonical_rdata(record.rrtype, record.rdata)
    if record.rrtype == SOA:
        rdata = rdata[:-SOA_NUMBERS_BYTES] + rdata[4 - SOA_NUMBERS_BYTES :]  # Cut out the 32-bit serial.
    return record._replace(ttl=0 if record.rrtype == DNSKEY else record.ttl, rdata=rdata)


def _sort_key(record: ZoneRecord) -> tuple[tuple[bytes, ...], int, bytes, int]:
    return canonical_order(record.owner), record.rrtype, record.rdata, record.ttl


def _difference(only_in: Literal["aspen", "other"], record: ZoneRecord) -> Difference:
    owner, rrtype, ttl, rdata = record
    return Difference(only_in, name_to_text(owner), ttl, type_name(rrtype), format_rdata(rrtype, rdata))
