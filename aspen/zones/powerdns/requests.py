"""What clients of PowerDNS send, and the changes that it means. Errors are kinds of `InputError` or
`ZoneError`.

Clients send fields that have no meaning, and `null` for what they leave out. Both are ignored.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence, Set
from typing import Any, Final, TypeVar

import msgspec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.base.tasks import Pace
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.text.mnemonics import ALGORITHMS
from aspen.dns.text.presentation import parse_rdata
from aspen.dns.text.tokens import parse_name
from aspen.dns.text.user_input import typed_words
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
_FOLLOWS: Final = {"native": False, "master": False, "primary": False, "slave": True, "secondary": True}
_ADDRESSES: Final = frozenset({"A", "AAAA"})
_WITHOUT_NAMES: Final = _ADDRESSES | {"TXT"}
"""The frequent types whose data needn't be searched for relative names."""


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
    """A master file."""
    masters: tuple[str, ...] | None = None
    dnssec: bool | None = None
    nsec3param: str | None = None

    def __post_init__(self) -> None:
        if self.kind and self.kind.lower() not in _FOLLOWS:
            raise ValueError("`kind` is Native, Master or Slave; `aspen zone catalog` creates the catalog")
        if self.nsec3param:
            raise ValueError("Aspen signs with NSEC: leave `nsec3param` empty")
        if self.zone and (self.rrsets or self.nameservers):
            raise ValueError("`zone` has all records: leave out `rrsets` and `nameservers`")

    @property
    def follows(self) -> bool | None:
        return _FOLLOWS[self.kind.lower()] if self.kind else None


class PowerDnsKey(msgspec.Struct, frozen=True):
    keytype: str | None = None
    active: bool | None = None
    published: bool | None = None
    algorithm: str | None = None
    privatekey: str | None = None
    content: str | None = None
    """The earlier name of `privatekey`."""

    def policy(self) -> PolicyChange:
        """For a zone's first key, which signs everything."""
        if self.privatekey or self.content:
            raise InputError("`aspen zone dnssec-key import` takes private keys")
        if (self.keytype or "csk").lower() not in ("csk", "ksk") or False in (self.active, self.published):
            raise InputError("a new key is an active and published csk; `aspen zone secure` makes others")
        name = (self.algorithm or "").upper()
        algorithm = int(name) if name in ("13", "15") else ALGORITHMS.get(name)
        if name and algorithm not in (13, 15):
            raise InputError("`algorithm` is ECDSAP256SHA256 or ED25519")
        return msgspec.convert({"algorithm": algorithm}, PolicyChange)


def decoded(untrusted: bytes, kind: type[_T]) -> _T:
    try:
        return msgspec.json.decode(untrusted, type=kind, strict=False)  # Perl may send numbers as texts
    except UNDECODABLE as error:
        raise InputError(f"the body isn't valid for this route: {error}") from None


def _absolute(name: str) -> str:
    if not name.endswith("."):
        raise InputError(f"the name {name[:300]!r} lacks its final dot")
    return name


async def changes_of(
    rrsets: Sequence[PowerDnsRRset], apex: bytes, aliased: Set[str] = frozenset(), changetype: str = ""
) -> list[RecordChange]:
    """Deletions first, so that the order of the RRsets doesn't matter. The zone has an ALIAS at the `aliased`
    names. A `changetype` replaces those of the RRsets."""
    seen, deletions, changes = set[tuple[str, str, str]](), list[RecordChange](), list[RecordChange]()
    async for batch in Pace().batches(rrsets, limits.ZONE_EXPORT_LINES):
        for rrset in batch:
            kind, how = rrset.type.upper(), changetype or (rrset.changetype or "").upper()
            try:
                name = name_to_text(owner_from_text(_absolute(rrset.name), apex))
                if (name, kind, how) in seen:
                    raise InputError("it is given twice")
                data = tuple(_data(rrset, how, apex))
            except InputError as error:
                raise InputError(f"RRset {rrset.name[:300]} {rrset.type[:20]}: {error}") from None
            seen.add((name, kind, how))
            if data:
                changes.append(RecordChange("set", name, kind, data, rrset.ttl))
            elif (how == "DELETE" or rrset.records == ()) and not (name in aliased and kind in _ADDRESSES):
                deletions.append(RecordChange("delete", name, kind))
    _check_addresses(deletions + changes, {*aliased})
    return deletions + changes


def _check_addresses(changes: Sequence[RecordChange], aliased: set[str]) -> None:
    """The leader would replace addresses beside an ALIAS, and no answer would show them."""
    for change in changes:
        if change.type == ALIAS:
            (aliased.add if change.data else aliased.discard)(change.name)
    for change in changes:
        if change.data and change.type in _ADDRESSES and change.name in aliased:
            raise InputError(f"{change.name} has an ALIAS, which gives it its addresses")


def _data(rrset: PowerDnsRRset, how: str, apex: bytes) -> Iterator[str]:
    if how == "DELETE":
        return
    if how != "REPLACE":
        raise InputError("`changetype` is REPLACE or DELETE")
    if rrset.comments:
        raise InputError("Hosting backend does not support editing comments.")  # clients know these words
    kind = rrset.type.upper()
    rrtype = read_type("CNAME" if kind == ALIAS else kind)
    if kind == ALIAS and len(rrset.records or ()) > 1:
        raise InputError("a name has one ALIAS")
    for record in rrset.records or ():
        if record.disabled:
            raise InputError("records can't be disabled")
        if rrset.ttl is None:
            raise InputError("`ttl` is missing")
        if kind not in _WITHOUT_NAMES:
            words = typed_words(rrtype, record.content)
            if parse_rdata(rrtype, words, ROOT) != parse_rdata(rrtype, words, apex):
                raise InputError(f"a name in {record.content[:300]!r} lacks its final dot")
        yield record.content


async def master_file(
    given: PowerDnsZone, changes: Sequence[RecordChange], apex: bytes, defaults: Sequence[str] | None
) -> AsyncIterator[bytes]:
    """A zone with its RRsets as `changes`. A new one has `defaults`, and gets the SOA and NS it lacks."""
    if given.zone:
        yield given.zone.encode()
        return
    if defaults is not None:
        at_apex = {
            change.type: change for change in changes if change.data and change.name == name_to_text(apex)
        }
        named = at_apex.get("NS", RecordChange("set", ""))
        servers = (*map(_absolute, given.nameservers or ()), *named.data) or tuple(defaults)
        if not servers:
            raise InputError("a zone needs `nameservers`: send them, or set `aspen zone defaults --ns NAME`")
        soa, *ns = new_zone_records(NewZone("", servers, ttl=named.ttl), apex, 1)
        yield "".join(record_text(each) + "\n" for each in (ns if "SOA" in at_apex else (soa, *ns))).encode()
    lines = (_line(change, data, apex) for change in changes for data in change.data)
    yield "".join(
        ["".join(batch) async for batch in Pace().batches(lines, limits.ZONE_EXPORT_LINES)]
    ).encode()


def _line(change: RecordChange, data: str, apex: bytes) -> str:
    """The data is read and written again: as it was sent, it might be several lines."""
    if change.type == ALIAS:
        return f"{change.name} {change.ttl} IN {ALIAS} {name_to_text(parse_name(data, apex))}\n"
    return record_text(read_record(change.name, read_type(change.type or ""), change.ttl, data, apex)) + "\n"
