"""Answers from signed zones for `templates`: signatures of records, and proofs shared by many names.

A name that doesn't exist is denied by the NSEC records around it and around the wildcard that could stand for
it. All names one label below a name that lie in the same gap of the chain have the same proof; its octets
depend on the length of their first label alone, because compression pointers lead behind that.

Every answer is the pipeline's, octet for octet.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.dnssec.proofs import Proofs
from aspen.dns.dnssec.records import RRSIG, seconds_left
from aspen.dns.wire.message import SOA
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import ReplyWriter, records_of
from aspen.dns.zones.zone import Ready, SignedZone, negative_ttl
from aspen.limits import DNS_PROOFS, DNS_TCP_MESSAGE_BYTES

_RRSIG: Final = b"\xc0\x0c\x00\x2e\x00\x01"  # a pointer to the question's name, type, class
_TTL_AT: Final = 6  # in a record with such an owner


def signature_of(zone: SignedZone, owner: bytes, rrtype: int, records: bytes, now_s: int) -> bytes:
    """The RRSIG record for a folded name's `records`; empty if the pipeline is to answer."""
    rrsig = zone.rrsig(owner, rrtype)
    if not rrsig or seconds_left(rrsig, now_s) < 0:
        return b""
    return _RRSIG + records[_TTL_AT : _TTL_AT + 4] + len(rrsig).to_bytes(2, "big") + rrsig


class SharedProofs:
    """The authority sections of negative answers."""

    def __init__(self) -> None:
        self._proofs: dict[tuple[object, bytes, int], tuple[Ready, int]] = {}
        """With the time when they expire."""

    def find(self, zone: SignedZone, place: object, owner: bytes, exists: bool, now_s: int) -> Ready | None:
        """The number of records and their octets, for a folded name. `place` stands for the name above it and
        the edition of the zone. None if a signature has expired."""
        # The NSEC of an existing name is its own.
        key = (place, owner, 0) if exists else (place, zone.gap(owner), owner[0])
        known = self._proofs.get(key)
        if known is None or known[1] <= now_s:
            known = _prove(zone, owner, exists, now_s)
            if known is None:
                return None
            if len(self._proofs) >= DNS_PROOFS:
                self._proofs.clear()
            self._proofs[key] = known
        return known[0]


def _prove(zone: SignedZone, owner: bytes, exists: bool, now_s: int) -> tuple[Ready, int] | None:
    soa = (zone.node(zone.apex) or {})[SOA]
    proofs = Proofs(zone, now_s)
    sent = records_of(zone.apex, SOA, RRset(negative_ttl(soa), soa.rdatas))
    length = owner[0]
    # Nothing points to a first label of these octets.
    question = (owner if exists else bytes((length,)) + b"\xff" * length + owner[1 + length :]) + bytes(4)
    writer, count, left = ReplyWriter(question, DNS_TCP_MESSAGE_BYTES), 0, 1 << 31
    for records in proofs.authority((sent,), owner, exists=exists):
        writer.add(records)
        count += len(records.rdatas)
        if records.rrtype == RRSIG:
            left = min(left, min([seconds_left(rdata, now_s) for rdata in records.rdatas]))
    if proofs.expired:
        return None
    return (count, writer.finish()[len(question) :]), now_s + left
