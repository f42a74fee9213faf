"""Parses the requests of PowerDNS clients and translates them into zone changes.

Clients send fields that mean nothing to Aspen, and `null` for fields that they omit. Both are ignored.
Invalid requests raise `InputError` or `ZoneError`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence, Set
from typing import Any, Final, TypeVar

import msgspec

from aspen import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.tasks import Pace
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.text.mnemonics import ALGORITHMS
from aspen.dns.text.presentation import parse_rdata
from aspen.dns.text.tokens import parse_name
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.record_input import (
    NewZone,
    RecordChange,
    new_zone_records,
    owner_from_text,
    read_record,
    read_type,
)
from aspen.dns.zones.zone_file import record_text
from aspen.errors import InputError
from aspen.zones.edit.aliases import TYPE as ALIAS

_T = TypeVar("_T")
_IS_SECONDARY: Final = {"native": False, "master": False, "primary": False, "slave": True, "secondary": True}
_ADDRESS_TYPES: Final = frozenset({"A", "AAAA"})
_TYPES_WITHOUT_NAMES: Final = _ADDRESS_TYPES | {"TXT"}
"""Common record types whose data can't contain names, so the check for relative names can be skipped."""
_SUPPORTED_ALGORITHMS: Final = {"13": ALGORITHMS["ECDSAP256SHA256"], "15": ALGORITHMS["ED25519"]}
"""The DNSSEC algorithms for new keys, keyed by their number as text."""


class PowerDnsRecord(msgspec.Struct, frozen=True):
    content: str
    disabled: bool | None = None


class PowerDnsRRset(msgspec.Struct, frozen=True):
    name: str
    type: str
    changetype: str | None = None
    ttl: int | None = None
    records: tuple[PowerDnsRecord, ...] | None = None
    comments: tuple[Any, ...] | None = None


class PowerDnsChanges(msgspec.Struct, frozen=True):
    rrsets: tuple[PowerDnsRRset, ...]


class PowerDnsZone(msgspec.Struct, frozen=True):
    name: str | None = None
    kind: str | None = None
    nameservers: tuple[str, ...] | None = None
    rrsets: tuple[PowerDnsRRset, ...] | None = None
    zone: str | None = None
    """The zone's records as a zone file."""
    masters: tuple[str, ...] | None = None
    dnssec: bool | None = None
    nsec3param: str | None = None

    def __post_init__(self) -> None:
        if self.kind and self.kind.lower() not in _IS_SECONDARY:
            raise ValueError("`kind` must be Native, Master or Slave; use `aspen zone catalog` for a catalog")
        if self.nsec3param:
            raise ValueError("Aspen signs with NSEC: leave `nsec3param` empty")
        if self.zone and (self.rrsets or self.nameservers):
            raise ValueError("`zone` contains all records: omit `rrsets` and `nameservers`")

    @property
    def is_secondary(self) -> bool | None:
        return _IS_SECONDARY[self.kind.lower()] if self.kind else None


class PowerDnsKey(msgspec.Struct, frozen=True):
    keytype: str | None = None
    active: bool | None = None
    published: bool | None = None
    algorithm: str | None = None
    privatekey: str | None = None
    content: str | None = None
    """The old name of `privatekey`."""

    def policy(self) -> PolicyChange:
        """Return the signing policy for a zone's first key, which is a combined signing key."""
        if self.privatekey or self.content:
            raise InputError("use `aspen zone dnssec-key import` to import private keys")
        is_combined_key = (self.keytype or "csk").lower() in ("csk", "ksk")
        if not is_combined_key or self.active is False or self.published is False:
            raise InputError("a new key must be an active, published csk; use `aspen zone secure` for others")
        name = (self.algorithm or "").upper()
        algorithm = _SUPPORTED_ALGORITHMS.get(name) or ALGORITHMS.get(name)
        if name and algorithm not in _SUPPORTED_ALGORITHMS.values():
            raise InputError("`algorithm` must be ECDSAP256SHA256 or ED25519")
        return msgspec.convert({"algorithm": algorithm}, PolicyChange)


def decode_body(untrusted: bytes, body_type: type[_T]) -> _T:
    try:
        # Decode leniently, because Perl clients may send numbers as strings.
        return msgspec.json.decode(untrusted, type=body_type, strict=False)
    except DECODE_ERRORS as error:
        raise InputError(f"the body isn't valid for this route: {error}") from None


def _require_absolute(name: str) -> str:
    if not name.endswith("."):
        raise InputError(f"the name {name[:300]!r} lacks its final dot")
    return name


async def to_record_changes(
    rrsets: Sequence[PowerDnsRRset], apex: bytes, aliased: Set[str] = frozenset(), changetype: str = ""
) -> list[RecordChange]:
    """Translate RRsets into record changes. Deletions come first, so the order of the RRsets doesn't matter.

    `aliased` contains the names that have an ALIAS. If `changetype` is given, it applies to all RRsets.
    """
    seen: set[tuple[str, str, str]] = set()
    deletions: list[RecordChange] = []
    changes: list[RecordChange] = []
    async for batch in Pace().batches(rrsets, limits.ZONE_EXPORT_LINES):
        for rrset in batch:
            type_text = rrset.type.upper()
            operation = changetype or (rrset.changetype or "").upper()
            try:
                name = name_to_text(owner_from_text(_require_absolute(rrset.name), apex))
                if (name, type_text, operation) in seen:
                    raise InputError("it appears twice")
                data = tuple(_record_data(rrset, operation, apex))
            except InputError as error:
                raise InputError(f"RRset {rrset.name[:300]} {rrset.type[:20]}: {error}") from None
            seen.add((name, type_text, operation))
            is_deletion = operation == "DELETE" or rrset.records == ()
            is_provided_by_alias = name in aliased and type_text in _ADDRESS_TYPES
            if data:
                changes.append(RecordChange("set", name, type_text, data, rrset.ttl))
            elif is_deletion and not is_provided_by_alias:
                deletions.append(RecordChange("delete", name, type_text))
    _check_addresses(deletions + changes, {*aliased})
    return deletions + changes


def _check_addresses(changes: Sequence[RecordChange], aliased: set[str]) -> None:
    """Reject A and AAAA records at a name with an ALIAS, because the ALIAS would overwrite them."""
    for change in changes:
        if change.type == ALIAS and change.data:
            aliased.add(change.name)
        elif change.type == ALIAS:
            aliased.discard(change.name)
    for change in changes:
        if change.data and change.type in _ADDRESS_TYPES and change.name in aliased:
            raise InputError(f"{change.name} has an ALIAS, which provides its addresses")


def _record_data(rrset: PowerDnsRRset, operation: str, apex: bytes) -> Iterator[str]:
    """Validate an RRset and yield the data of its records."""
    if operation == "DELETE":
        return
    if operation != "REPLACE":
        raise InputError("`changetype` must be REPLACE or DELETE")
    if rrset.comments:
        raise InputError("Hosting backend does not support editing comments.")  # Clients match this text.
    type_text = rrset.type.upper()
    rrtype = read_type("CNAME" if type_text == ALIAS else type_text)
    if type_text == ALIAS and len(rrset.records or ()) > 1:
        raise InputError("a name can have only one ALIAS")
    for record in rrset.records or ():
        if record.disabled:
            raise InputError("records can't be disabled")
        if rrset.ttl is None:
            raise InputError("`ttl` is missing")
        if type_text not in _TYPES_WITHOUT_NAMES:
            words = split_user_data(rrtype, record.content)
            # The data contains a relative name if the result of parsing depends on the origin.
            if parse_rdata(rrtype, words, ROOT) != parse_rdata(rrtype, words, apex):
                raise InputError(f"a name in {record.content[:300]!r} lacks its final dot")
        yield record.content


async def to_zone_file(
    zone: PowerDnsZone, changes: Sequence[RecordChange], apex: bytes, defaults: Sequence[str] | None
) -> AsyncIterator[bytes]:
    """Yield a zone file for the zone in a request, whose RRsets have been translated to `changes`.

    For a new zone, `defaults` contains the default nameservers, and missing SOA and NS records are added. For
    an existing zone, `defaults` is None.
    """
    if zone.zone:
        yield zone.zone.encode()
        return
    if defaults is not None:
        at_apex = {
            change.type: change for change in changes if change.data and change.name == name_to_text(apex)
        }
        ns_change = at_apex.get("NS", RecordChange("set", ""))  # The default has no data and no TTL.
        servers = (*map(_require_absolute, zone.nameservers or ()), *ns_change.data) or tuple(defaults)
        if not servers:
            raise InputError("a zone needs `nameservers`: send them, or set `aspen zone defaults --ns NAME`")
        first_serial = 1
        soa, *ns = new_zone_records(NewZone("", servers, ttl=ns_change.ttl), apex, first_serial)
        records = ns if "SOA" in at_apex else [soa, *ns]
        yield "".join(record_text(record) + "\n" for record in records).encode()
    lines = (_format_line(change, data, apex) for change in changes for data in change.data)
    chunks = ["".join(batch) async for batch in Pace().batches(lines, limits.ZONE_EXPORT_LINES)]
    yield "".join(chunks).encode()


def _format_line(change: RecordChange, data: str, apex: bytes) -> str:
    """Format one record. The data is parsed and reformatted, because the client's text may span lines."""
    if change.type == ALIAS:
        return f"{change.name} {change.ttl} IN {ALIAS} {name_to_text(parse_name(data, apex))}\n"
    return record_text(read_record(change.name, read_type(change.type or ""), change.ttl, data, apex)) + "\n"
