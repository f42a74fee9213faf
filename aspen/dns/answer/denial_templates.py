"""Builds the authority sections of negative answers for the fast path (see `templates`).

In a signed zone, that section has the SOA and a proof, and is cached in wire format:

- **A name that lacks the type** is proved by its own link, so the section is cached per name.
- **With NSEC**, all missing siblings in the same gap of the chain share a proof. Its bytes depend only on the
  length of their first label.
- **With NSEC3**, siblings are scattered over the whole chain, so such a cache would rarely be hit. But they
  share the links for their parent and its wildcard. Those are cached, and the link that covers the name
  itself is read and appended for each query.

This module is compiled by mypyc.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.answer.lookup import get_parent_name
from aspen.dns.answer.respond import DnsTransport, size_limit
from aspen.dns.dnssec.nsec3 import HASH_LABEL_BYTES, hash_name
from aspen.dns.dnssec.proofs import Proofs
from aspen.dns.dnssec.records import RRSIG, seconds_left
from aspen.dns.wire.message import QUESTION_FIXED_BYTES, SOA
from aspen.dns.wire.name import HEADER_BYTES, ROOT
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.dns.zones.zone import WILDCARD, SignedZone, ZoneReader, negative_ttl
from aspen.limits import DNS_PROOFS, DNS_UDP_EDNS_BYTES

_POINTER_FLAGS: Final = 0xC000
_NSEC3_TYPE_AND_CLASS: Final = b"\x00\x32\x00\x01"
_RRSIG_TYPE_AND_CLASS: Final = b"\x00\x2e\x00\x01"
_HASH_LENGTH: Final = bytes((HASH_LABEL_BYTES,))
_TTL_BYTES: Final = 4
_TTL_AND_LENGTH_BYTES: Final = 6
_ALL_GAPS: Final = b""


def negative_soa(zone: SignedZone | ZoneReader) -> Records:
    soa = (zone.node(zone.apex) or {})[SOA]
    return Records(zone.apex, SOA, negative_ttl(soa), soa.rdatas)


def placeholder_name(label_length: int, parent: bytes) -> bytes:
    """Return a name that represents all children of `parent` whose first label has the given length.

    The label consists of 0xFF bytes. Other names won't contain such a label, so the writer only emits
    compression pointers to `parent`, which are valid for every child.
    """
    return bytes((label_length,)) + b"\xff" * label_length + parent


def serialize_records(qname: bytes, section: list[Records]) -> bytes:
    """Return `section` in wire format, compressed as if it directly followed a question for `qname`."""
    question = qname + bytes(QUESTION_FIXED_BYTES)
    writer = ReplyWriter(question, size_limit(None, DnsTransport.TCP))
    for records in section:
        writer.add(records)
    return writer.finish()[len(question) :]


class _Section:
    """An authority section in wire format, for a question with a name like `qname`."""

    def __init__(self, qname: bytes, rrsets: list[Records], now_s: int) -> None:
        self.count = sum([len(records.rdatas) for records in rrsets])
        self.wire = serialize_records(qname, rrsets)
        rrsigs = [rdata for records in rrsets if records.rrtype == RRSIG for rdata in records.rdatas]
        self.expires_s = now_s + min([seconds_left(rrsig, now_s) for rrsig in rrsigs], default=0)

    def for_name(self, zone: SignedZone, name: bytes, now_s: int) -> tuple[int, bytes] | None:
        return self.count, self.wire


class _Nsec3Prefix(_Section):
    """The part of an NXDOMAIN proof that the children of one name share."""

    def __init__(self, zone: SignedZone, qname: bytes, rrsets: list[Records], now_s: int) -> None:
        self._nsec3param = zone.nsec3param
        parent = get_parent_name(qname)
        (parent_link, _), has_link = zone.nsec3(hash_name(parent, self._nsec3param))
        (wildcard_link, _), _ = zone.nsec3(hash_name(WILDCARD + parent, self._nsec3param))
        self._owners = {zone.apex, parent_link, wildcard_link}
        super().__init__(qname, [records for records in rrsets if records.owner in self._owners], now_s)
        # With opt-out, the parent may have no link. The proof then starts at a higher ancestor.
        self._is_usable = has_link and len(self.wire) < DNS_UDP_EDNS_BYTES
        soa = rrsets[0].rdatas[0]
        self._earlier_names = parent + soa
        self._ttl = rrsets[0].ttl.to_bytes(_TTL_BYTES, "big")

        name_end = HEADER_BYTES + len(qname)
        apex = ROOT if zone.apex == ROOT else _pointer(name_end - len(zone.apex))
        self._apex = zone.apex
        self._after_hash = apex + _NSEC3_TYPE_AND_CLASS
        self._rrsig_start = _pointer(name_end + QUESTION_FIXED_BYTES + len(self.wire)) + _RRSIG_TYPE_AND_CLASS

    def for_name(self, zone: SignedZone, name: bytes, now_s: int) -> tuple[int, bytes] | None:
        if not self._is_usable or name in self._owners:
            return None
        link_hash, records = zone.encoded_nsec3(hash_name(name, self._nsec3param))
        if not records or len(link_hash) != HASH_LABEL_BYTES or not link_hash.isalnum():
            return None  # The zone's primary has signed it incorrectly.
        label = _HASH_LENGTH + link_hash
        owner = label + self._apex
        if owner in self._owners:
            return self.count, self.wire
        if owner == name or self._earlier_names.find(owner) >= 0:
            return None  # The pipeline would compress the owner differently.
        for index in range(1, len(records)):
            if seconds_left(records[index][_TTL_AND_LENGTH_BYTES:], now_s) < 0:
                return None
        if not records[0].startswith(self._ttl):  # As in `Proofs`, the SOA's TTL is the maximum.
            records = [min(self._ttl, record[:_TTL_BYTES]) + record[_TTL_BYTES:] for record in records]
        pieces = [self.wire, label, self._after_hash, self._rrsig_start.join(records)]
        return self.count + len(records), b"".join(pieces)


def _pointer(offset: int) -> bytes:
    return (_POINTER_FLAGS | offset).to_bytes(2, "big")


class DenialTemplates:
    """The cached authority sections of one worker."""

    def __init__(self) -> None:
        self._sections: dict[tuple[object, bytes, int], _Section] = {}

    def authority(
        self, zone: SignedZone, siblings: object, name: bytes, exists: bool, now_s: int
    ) -> tuple[int, bytes] | None:
        """Return the record count and the bytes of the section, or None to leave it to the pipeline.

        `siblings` identifies the name's parent, which must exist, in this version of the zone.
        """
        label_length = name[0]
        if exists:
            key = (siblings, name, 0)
        else:
            key = (siblings, _ALL_GAPS if zone.nsec3param else zone.gap(name), label_length)
        section = self._sections.get(key)
        if section is None or now_s >= section.expires_s:
            section = _build_section(zone, name, exists, now_s)
            if section is None:
                return None
            if len(self._sections) >= DNS_PROOFS:
                self._sections.clear()
            self._sections[key] = section
        return section.for_name(zone, name, now_s)


def _build_section(zone: SignedZone, name: bytes, exists: bool, now_s: int) -> _Section | None:
    """Return None if one of the signatures has expired."""
    proofs = Proofs(zone, now_s)
    rrsets = list(proofs.authority((negative_soa(zone),), name, exists=exists))
    if proofs.expired:
        return None
    if exists:
        return _Section(name, rrsets, now_s)
    qname = placeholder_name(name[0], get_parent_name(name))
    return _Nsec3Prefix(zone, qname, rrsets, now_s) if zone.nsec3param else _Section(qname, rrsets, now_s)
