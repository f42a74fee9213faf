"""Replies with a hole for stored records, for names that the cache has never seen.

A million pkarr names don't fit in a cache, but their replies differ only in records that the replica already
has in wire format. A *frame* is what remains of the pipeline's reply for one such name without its records.
It has the same conditions as any other entry, so filling it in needs no decision about zones or clients.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.answer.packet_answers import Outcome, PrecomputedAnswer
from aspen.dns.cache.entries import Entry
from aspen.dns.cache.groups import Group
from aspen.dns.dnssec.nsec3 import HASH_LABEL_BYTES, hash_name
from aspen.dns.dnssec.records import NSEC3, seconds_left
from aspen.dns.wire.message import (
    AAAA,
    RCODE_MASK,
    RCODE_OFFSET,
    A,
    Query,
    find_opt,
    read_record,
    section_counts,
)
from aspen.dns.wire.name import skip_name
from aspen.dns.wire.writer import pointer_to
from aspen.dns.zones.zone import WILDCARD, SignedZone

_QUESTION_POINTER: Final = b"\xc0\x0c"
_RRSIG_TYPE_AND_CLASS: Final = b"\x00\x2e\x00\x01"
_TYPE_AND_CLASS_BYTES: Final = 4
_TTL_BYTES: Final = 4
_TTL_AND_LENGTH_BYTES: Final = 6
_TTL_OFFSET: Final = 6  # In a record whose owner is a compression pointer.
_HASH_LENGTH: Final = bytes((HASH_LABEL_BYTES,))
_COUNT_BYTES: Final = 2
_FRAME_OVERHEAD_BYTES: Final = 1_024
_NOERROR: Final = 0
_NXDOMAIN: Final = 3


class Frame(Entry):
    """A reply of which only the flags and the OPT record are kept."""

    def __init__(self, sample: Entry, reply: bytes) -> None:
        opt_start, opt_end, _ = find_opt(reply)
        opt = reply[opt_start:opt_end]
        super().__init__(sample.header, opt, sample.dependency, sample.clients, sample.until_s)
        self.size += _FRAME_OVERHEAD_BYTES
        self._headers: dict[int, bytes] = {}

    def _fill(self, rcode: int, ancount: int, nscount: int, records: bytes) -> Entry:
        variant = (nscount << 16 | ancount) << 4 | rcode
        header = self._headers.get(variant)
        if header is None:
            counts = (1, ancount, nscount, 1 if self.sections else 0)
            header = bytes((self.header[0], rcode))
            header += b"".join([count.to_bytes(_COUNT_BYTES, "big") for count in counts])
            self._headers[variant] = header
        return Entry(header, records + self.sections, self.dependency, self.clients, self.until_s)

    def with_answer(self, count: int, records: bytes) -> Entry:
        return self._fill(_NOERROR, count, 0, records)

    def with_denial(self, answer: PrecomputedAnswer, soa: bytes) -> Entry:
        rcode = _NXDOMAIN if answer.outcome is Outcome.NXDOMAIN else _NOERROR
        return self._fill(rcode, answer.record_count, 1, answer.records + soa)

    def with_rrset(self, group: Group, query: Query, now_s: int) -> Entry | None:
        """Return None if the RRset must be signed, but doesn't have exactly one valid signature."""
        count = group.count
        records = group.records
        signed = signed_zone(group, query)
        if signed is None:
            entry = self.with_answer(count, records)
        else:
            rrsig = signed.rrsig(query.name, query.qtype)
            if not rrsig or (left_s := seconds_left(rrsig, now_s)) < 0:
                return None
            ttl = records[_TTL_OFFSET : _TTL_OFFSET + _TTL_BYTES]
            length = len(rrsig).to_bytes(_COUNT_BYTES, "big")
            signature = b"%b%b%b%b%b" % (_QUESTION_POINTER, _RRSIG_TYPE_AND_CLASS, ttl, length, rrsig)
            entry = self.with_answer(count + 1, records + signature)
            entry.until_s = now_s + left_s + 1
        if group.region.rotates_addresses and count > 1 and query.qtype in (A, AAAA):
            # All address records of one type have the same size.
            entry.rotate(count, 0, tuple(range(0, len(records) + 1, len(records) // count)))
        return entry


class Nsec3Frame(Frame):
    """An NXDOMAIN reply without the link that covers the next closer name.

    With NSEC3, siblings are scattered over the whole chain, so an entry for each gap would rarely be hit. But
    they share the SOA and the links for their encloser and its wildcard, which come first in the reply.
    """

    def __init__(self, sample: Entry, reply: bytes, question_end: int, links: list[tuple[int, int]]) -> None:
        """`links` has the index in the authority section and the offset of each NSEC3 record."""
        super().__init__(sample, reply)
        self._shared_count, last_offset = links[-1]
        self._shared = reply[question_end:last_offset]
        self._shared_hashes = [_hash_at(reply, offset) for _, offset in links[:-1]]
        self._max_ttl = read_record(reply, question_end).ttl.to_bytes(_TTL_BYTES, "big")
        hash_end = last_offset + 1 + HASH_LABEL_BYTES
        self._after_hash = reply[hash_end : skip_name(reply, last_offset) + _TYPE_AND_CLASS_BYTES]
        self._rrsig_start = pointer_to(last_offset) + _RRSIG_TYPE_AND_CLASS
        self.size += len(self._shared)

    def with_link(self, zone: SignedZone, group: Group, now_s: int) -> Entry | None:
        """Return None if the link has expired, or if the zone's primary has signed it incorrectly."""
        link_hash, records = zone.encoded_nsec3(hash_name(group.next_closer, group.region.nsec3param))
        if not records or len(link_hash) != HASH_LABEL_BYTES or not link_hash.isalnum():
            return None
        if link_hash in self._shared_hashes:
            return self._fill(_NXDOMAIN, 0, self._shared_count, self._shared)
        for index in range(1, len(records)):
            if seconds_left(records[index][_TTL_AND_LENGTH_BYTES:], now_s) < 0:
                return None
        if not records[0].startswith(self._max_ttl):  # As in `Proofs`, the SOA's TTL is the maximum.
            records = [min(self._max_ttl, record[:_TTL_BYTES]) + record[_TTL_BYTES:] for record in records]
        link = b"%b%b%b%b" % (_HASH_LENGTH, link_hash, self._after_hash, self._rrsig_start.join(records))
        return self._fill(_NXDOMAIN, 0, self._shared_count + len(records), self._shared + link)


def cut_nsec3_frame(sample: Entry, reply: bytes, query: Query, group: Group) -> Nsec3Frame | None:
    """Return the frame of a reply, if that is a plain NXDOMAIN whose last link only covers the name."""
    zone = signed_zone(group, query)
    nsec3param = group.region.nsec3param
    _, ancount, nscount, _ = section_counts(reply)
    if zone is None or not nsec3param or ancount or reply[RCODE_OFFSET] & RCODE_MASK != _NXDOMAIN:
        return None
    encloser_hash = hash_name(group.encloser, nsec3param)
    wildcard_link, _ = zone.encoded_nsec3(hash_name(WILDCARD + group.encloser, nsec3param))
    links: list[tuple[int, int]] = []
    offset = query.question_end
    for index in range(nscount):
        record = read_record(reply, offset)
        if record.rrtype == NSEC3:
            if reply[offset] != HASH_LABEL_BYTES:
                return None
            links.append((index, offset))
        offset = record.rdata_end
    # With opt-out, the encloser may have no link. The proof then starts at a higher ancestor.
    if {_hash_at(reply, start) for _, start in links[:-1]} != {encloser_hash, wildcard_link}:
        return None
    return Nsec3Frame(sample, reply, query.question_end, links)


def _hash_at(reply: bytes, offset: int) -> bytes:
    return reply[offset + 1 : offset + 1 + HASH_LABEL_BYTES]


def signed_zone(group: Group, query: Query) -> SignedZone | None:
    """Return the zone whose signatures belong in the reply, if any."""
    wants_signatures = group.region.is_signed and query.edns is not None and query.edns.dnssec_ok
    return group.zone.signed if wants_signatures and group.zone is not None else None
