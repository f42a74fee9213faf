"""Parses the requests of PowerDNS clients and translates them into zone changes.

Every field that PowerDNS acts on is either translated or rejected. Clients also send read-only and unknown
fields, and `null` for fields that they omit. Those are ignored.

Invalid requests raise `InputError` or `ZoneError`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence, Set
from typing import Annotated, Final, TypeVar

import msgspec

from aspen import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.tasks import Pace
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.text.mnemonics import ALGORITHMS
from aspen.dns.text.presentation import parse_rdata, type_name
from aspen.dns.text.tokens import parse_name
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.annotation import Comment, annotated_type, record_key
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
from aspen.state.zones.reader import LmdbZone
from aspen.zones.edit.aliases import TYPE as ALIAS

_T = TypeVar("_T")
_IS_SECONDARY: Final = {"native": False, "master": False, "primary": False, "slave": True, "secondary": True}
_ADDRESS_TYPES: Final = {"A": A, "AAAA": AAAA}
_TYPES_WITHOUT_NAMES: Final = frozenset({*_ADDRESS_TYPES, "TXT"})
"""Common record types whose data can't contain names, so the check for relative names can be skipped."""
_SUPPORTED_ALGORITHMS: Final = {"13": ALGORITHMS["ECDSAP256SHA256"], "15": ALGORITHMS["ED25519"]}
"""The DNSSEC algorithms for new keys, keyed by their number as text."""
_KEY_BITS: Final = 256
_CSK_FLAGS: Final = 257
_MAX_SERIAL: Final = 2**32 - 1


class PowerDnsRecord(msgspec.Struct, frozen=True):
    content: str
    disabled: bool | None = None
    set_ptr: bool | None = msgspec.field(name="set-ptr", default=None)
    """Must be false. Old versions of PowerDNS created a PTR record if it was set."""


class PowerDnsComment(msgspec.Struct, frozen=True):
    content: str
    account: str | None = None
    modified_at: int | None = None


class PowerDnsRRset(msgspec.Struct, frozen=True):
    name: str
    type: str
    changetype: str | None = None
    ttl: int | None = None
    records: tuple[PowerDnsRecord, ...] | None = None
    comments: tuple[PowerDnsComment, ...] | None = None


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
    nsec3narrow: bool | None = None
    presigned: bool | None = None
    serial: Annotated[int, msgspec.Meta(ge=0, le=_MAX_SERIAL)] | None = None
    """A lower bound for the serial, or 0."""
    account: str | None = None
    catalog: str | None = None
    soa_edit: str | None = None
    soa_edit_api: str | None = None
    api_rectify: bool | None = None
    master_tsig_key_ids: tuple[str, ...] | None = None
    slave_tsig_key_ids: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if self.kind and self.kind.lower() not in (*_IS_SECONDARY, "producer"):
            raise ValueError("`kind` must be Native, Master or Slave; use `aspen zone consume` for a catalog")
        if self.nsec3param or self.nsec3narrow:
            raise ValueError("Aspen signs with NSEC: leave `nsec3param` and `nsec3narrow` empty")
        if self.zone and (self.rrsets or self.nameservers):
            raise ValueError("`zone` contains all records: omit `rrsets` and `nameservers`")

    @property
    def is_secondary(self) -> bool | None:
        return _IS_SECONDARY.get(self.kind.lower(), False) if self.kind else None

    @property
    def has_records(self) -> bool:
        return bool(self.rrsets or self.zone)


class PowerDnsMetadata(msgspec.Struct, frozen=True):
    metadata: tuple[str, ...]
    kind: str | None = None


class PowerDnsTsigKey(msgspec.Struct, frozen=True):
    name: str | None = None
    algorithm: str | None = None
    key: bytes | None = None
    """The secret. If it is empty, a new key gets a random one, and an existing key keeps its own."""

    def __repr__(self) -> str:
        return f"PowerDnsTsigKey({self.name})"  # Leave out the secret.


class PowerDnsKey(msgspec.Struct, frozen=True):
    keytype: str | None = None
    active: bool | None = None
    published: bool | None = None
    algorithm: str | None = None
    bits: int | None = None
    flags: int | None = None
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
        if (self.bits or _KEY_BITS) != _KEY_BITS or (self.flags or _CSK_FLAGS) != _CSK_FLAGS:
            raise InputError(f"a new key has {_KEY_BITS} `bits` and the `flags` {_CSK_FLAGS}")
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


def require_same_spelling(text: str, name: bytes) -> None:
    """Reject a name that would be read back differently, apart from its case and its final dot."""
    canonical = name_to_text(name)
    if text.lower() not in (canonical, canonical.removesuffix(".")):
        raise InputError(f"the name contains unsupported characters: write it as {canonical}")


async def to_record_changes(
    rrsets: Sequence[PowerDnsRRset], apex: bytes, now_s: int, changetype: str = ""
) -> list[RecordChange]:
    """Translate RRsets into record changes. Deletions come first, so the order of the RRsets doesn't matter.

    If `changetype` is given, it applies to all RRsets.
    """
    seen: set[tuple[str, str | None, str]] = set()
    changes: list[RecordChange] = []
    async for batch in Pace().batches(rrsets, limits.ZONE_EXPORT_LINES):
        for rrset in batch:
            operation = changetype or (rrset.changetype or "").upper()
            try:
                change = _to_record_change(rrset, operation, apex, now_s)
                if (change.name, change.type, operation) in seen:
                    raise InputError("it appears twice")
            except InputError as error:
                raise InputError(f"RRset {rrset.name[:300]} {rrset.type[:20]}: {error}") from None
            seen.add((change.name, change.type, operation))
            changes.append(change)
    return sorted(changes, key=lambda change: change.op != "delete")


def _to_record_change(rrset: PowerDnsRRset, operation: str, apex: bytes, now_s: int) -> RecordChange:
    owner = owner_from_text(_require_absolute(rrset.name), apex)
    name = name_to_text(owner)
    type_text = rrset.type.upper()
    if type_text != ALIAS:
        type_text = type_name(read_type(type_text))
    if operation not in ("REPLACE", "DELETE"):
        raise InputError("`changetype` must be REPLACE or DELETE")
    if operation == "DELETE" or (rrset.records == () and not rrset.comments):
        return RecordChange("delete", name, type_text)
    require_same_spelling(rrset.name, owner)
    comments = None
    if rrset.comments is not None:
        comments = tuple(
            Comment(comment.content, comment.account or "", comment.modified_at or now_s)
            for comment in rrset.comments
        )
    if rrset.records is None:
        if comments is None:
            raise InputError("No change for RRset: REPLACE needs `records` or `comments`")
        return RecordChange("comment", name, type_text, ttl=rrset.ttl or None, comments=comments)
    if rrset.records and rrset.ttl is None:
        raise InputError("`ttl` is missing")
    _check_records(rrset.records, type_text, apex)
    served = tuple(record.content for record in rrset.records if not record.disabled)
    disabled = tuple(record.content for record in rrset.records if record.disabled)
    return RecordChange("set", name, type_text, served, rrset.ttl, comments, disabled, verbatim=True)


def _check_records(records: Sequence[PowerDnsRecord], type_text: str, apex: bytes) -> None:
    """Reject records that Aspen would accept elsewhere, but that wouldn't read back as they were sent."""
    if type_text in (ALIAS, "SOA") and sum(not record.disabled for record in records) > 1:
        raise InputError(f"a name can have only one {type_text}")
    if any(record.set_ptr for record in records):
        raise InputError("`set-ptr` is not supported: add the PTR record to the reverse zone")
    if type_text in _TYPES_WITHOUT_NAMES and len(records) == 1:
        return
    rrtype = read_type("CNAME" if type_text == ALIAS else type_text)
    seen: set[bytes] = set()
    for record in records:
        text = record.content[:300]
        try:
            words = split_user_data(rrtype, record.content)
            rdata = parse_rdata(rrtype, words, apex)
        except InputError as error:
            raise InputError(f"{text!r}: {error}") from None
        # The data contains a relative name if the result of parsing depends on the origin.
        if type_text not in _TYPES_WITHOUT_NAMES and rdata != parse_rdata(rrtype, words, ROOT):
            raise InputError(f"a name in {text!r} lacks its final dot")
        key = record_key(rrtype, rdata)
        if key in seen:
            raise InputError(f"Duplicate record in RRset: {text!r}")
        seen.add(key)


def adapt_to_zone(
    changes: Sequence[RecordChange], zone: LmdbZone | None, aliased: Set[str] = frozenset()
) -> list[RecordChange]:
    """Check changes against the records that they leave in place, and return the changes to apply.

    `zone` is None if the changes replace all records. `aliased` contains the names that have an ALIAS.
    """
    # The addresses of an ALIAS are hidden, so deleting them has no effect.
    adapted = [
        _without_ttl(change, zone) if change.op == "comment" else change
        for change in changes
        if not (change.op == "delete" and change.type in _ADDRESS_TYPES and change.name in aliased)
    ]
    _check_addresses(adapted, zone, aliased)
    return adapted


def _without_ttl(change: RecordChange, zone: LmdbZone | None) -> RecordChange:
    """Remove the TTL from a change of comments, provided that it only repeats the RRset's TTL."""
    if zone is not None and change.ttl is not None and change.type != ALIAS:
        rrset = (zone.node(parse_name(change.name, ROOT)) or {}).get(read_type(change.type or ""))
        if rrset is not None and rrset.ttl != change.ttl:
            raise InputError(f"RRset {change.name} {change.type}: to change `ttl`, send `records` too")
    return msgspec.structs.replace(change, ttl=None)


def _check_addresses(
    changes: Sequence[RecordChange], zone: LmdbZone | None, aliased_before: Set[str]
) -> None:
    """Reject a name with both an ALIAS and its own addresses, because the ALIAS would overwrite them."""
    aliased = set(aliased_before)
    for change in changes:
        if change.type == ALIAS and change.data:
            aliased.add(change.name)
        elif change.type == ALIAS and change.op != "comment":
            aliased.discard(change.name)
    for change in changes:
        if change.op == "set" and change.type in _ADDRESS_TYPES and change.name in aliased:
            raise InputError(f"{change.name} has an ALIAS, which provides its addresses")
    if zone is None:
        return
    deleted = {(change.name, change.type) for change in changes if change.op == "delete"}
    for name in sorted(aliased - aliased_before):
        types = {annotated_type(rrtype) for rrtype in zone.annotated_node(parse_name(name, ROOT))}
        for type_text, rrtype in _ADDRESS_TYPES.items():
            if rrtype in types and (name, type_text) not in deleted:
                raise InputError(f"{name} has {type_text} records, which an ALIAS would replace: delete them")


async def to_zone_file(
    zone: PowerDnsZone,
    changes: Sequence[RecordChange],
    apex: bytes,
    defaults: Sequence[str] | None,
    serial: int,
) -> AsyncIterator[bytes]:
    """Yield a zone file for the zone in a request, whose RRsets have been translated to `changes`.

    For a new zone, `defaults` contains the default nameservers, and missing SOA and NS records are added. For
    an existing zone, `defaults` is None. `serial` is the serial of an added SOA record.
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
        soa, *ns = new_zone_records(NewZone("", servers, ttl=ns_change.ttl), apex, serial)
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
