"""Converts a pkarr packet into the format that DNS queries read.

Most packets are stored as precomputed answers (see `packet_answers`). That requires all names to be known in
advance, which isn't the case if the packet contains:

- a wildcard (RFC 4592) or a DNAME (RFC 6672), or
- a name under its own key in RDATA that must not be compressed (RFC 3597 §4), as in SRV, SVCB and HTTPS. The
  bytes of such a name differ for each pkarr origin.

Such a packet is stored as a *zone block*: a list of records with the key and origin removed from their names.
Each query searches it like a small zone. RDATA is split into fragments wherever a name was shortened::

    block:     version (u8) | records
    record:    owner length (u8) | owner | type (u16) | TTL (u32) | fragment count (u8) | RDATA fragments
    fragment:  length (u16) | bytes
"""

from __future__ import annotations

import struct
from typing import Final

from aspen.base.limits.format import DNS_PRECOMPUTED_BYTES
from aspen.dns.answer.packet_answers import Names, SplitRRset, add_record, pack_answers, split_rdata
from aspen.dns.wire.message import (
    CLASS_IN,
    DNAME,
    NS,
    is_data_type,
    read_record,
    section_counts,
    skip_questions,
)
from aspen.dns.wire.name import parents, relative_to
from aspen.dns.wire.rdata import NAME, PLAIN_NAME, read_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import WILDCARD, Node

ZONE_BLOCK_VERSION: Final = 2
_RECORD_FIELDS: Final = struct.Struct(">HIB")  # Type, TTL, fragment count.
_LENGTH: Final = struct.Struct(">H")
_TTL_SIGN_BIT: Final = 1 << 31
# SIG, NXT, RRSIG and NSEC. The names in these records are served exactly as they were published.
_VERBATIM_TYPES: Final = frozenset({24, 30, 46, 47})


def build_answer_block(message: bytes, zone_label: bytes, *, expired_ms: int = 0) -> bytes:
    """Convert a packet's DNS message into an answer block, or into a zone block if necessary.

    `zone_label` is the public key in lower-case z-base-32. Only class IN records in the answer section whose
    names end in that label are included. To omit records whose TTL has run out, pass the age of the packet as
    `expired_ms`.

    The state machine calls this function, so it must be deterministic, and it must not fail for any message
    that passed `validate_message`.
    """
    zone = bytes((len(zone_label),)) + zone_label + b"\x00"
    names, depends_on_origin = _read_names(message, zone, expired_ms)
    has_wildcard_or_dname = any(
        owner.startswith(WILDCARD) or DNAME in rrsets for owner, rrsets in names.items()
    )
    return pack_zone(names) if depends_on_origin or has_wildcard_or_dname else pack_answers(names)


def _read_names(message: bytes, zone: bytes, expired_ms: int) -> tuple[Names, bool]:
    """Return a packet's records, and whether any RDATA was split at a name that must not be compressed."""
    names: dict[bytes, dict[int, SplitRRset]] = {}
    depends_on_origin = False
    questions, count, _, _ = section_counts(message)
    offset = skip_questions(message, questions)
    for _ in range(count):
        record = read_record(message, offset)
        offset = record.rdata_end
        owner = relative_to(record.owner.lower(), zone)
        rrtype = record.rrtype
        if owner is None or record.rrclass != CLASS_IN or not is_data_type(rrtype):
            continue
        ttl = 0 if record.ttl & _TTL_SIGN_BIT else record.ttl  # RFC 2181 §8
        if ttl * 1_000 < expired_ms:
            continue
        fields = read_rdata(message, rrtype, record.rdata_start, offset)
        rdata = split_rdata(fields, zone)
        if rrtype not in _VERBATIM_TYPES:
            fully_split = split_rdata(fields, zone, kinds=(NAME, PLAIN_NAME))
            depends_on_origin |= fully_split != rdata
            rdata = fully_split
        add_record(names, owner, rrtype, ttl, rdata)
    return names, depends_on_origin


def pack_zone(names: Names) -> bytes:
    """Serialize records into a zone block, omitting any that would make it exceed `DNS_PRECOMPUTED_BYTES`."""
    block = bytes((ZONE_BLOCK_VERSION,))
    for owner, rrsets in sorted(names.items()):
        for rrtype, rrset in sorted(rrsets.items()):
            owner_field = bytes((len(owner),)) + owner
            for fragments in rrset.rdatas:
                record = owner_field + _RECORD_FIELDS.pack(rrtype, rrset.ttl, len(fragments))
                record += b"".join(_LENGTH.pack(len(fragment)) + fragment for fragment in fragments)
                if len(block) + len(record) <= DNS_PRECOMPUTED_BYTES:
                    block += record
    return block


class PacketZone:
    """A `SearchableZone` that serves a zone block under one pkarr origin.

    NS records are omitted. A resolver that saw them would send all later queries for the key to those
    nameservers and stop using the packet.
    """

    def __init__(self, block: bytes, apex: bytes) -> None:
        """`apex` is `<key>.<origin>`, in the letter case that names in RDATA should have."""
        self.apex = apex.lower()
        self._nodes: dict[bytes, dict[int, RRset]] = {self.apex: {}}
        offset = 1  # Skip the version byte.
        while offset < len(block):
            start = offset + 1
            offset = start + block[offset]
            owner = block[start:offset]
            rrtype, ttl, count = _RECORD_FIELDS.unpack_from(block, offset)
            offset += _RECORD_FIELDS.size
            fragments = []
            for _ in range(count):
                (length,) = _LENGTH.unpack_from(block, offset)
                offset += _LENGTH.size + length
                fragments.append(block[offset - length : offset])
            node = self._nodes.setdefault(owner + self.apex, {})
            if rrtype != NS:
                rdatas = node[rrtype].rdatas if rrtype in node else ()
                node[rrtype] = RRset(ttl, (*rdatas, apex.join(fragments)))
            for ancestor in parents(owner):
                self._nodes.setdefault(ancestor + self.apex, {})

    def node(self, owner: bytes) -> Node | None:
        return self._nodes.get(owner)
