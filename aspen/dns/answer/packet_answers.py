"""Precomputed DNS answers for a pkarr packet.

A packet is read far more often than it is written, so its answers are serialized once, when it is stored.
The result is an *answer block*: one byte string in which a query finds its answer without any decoding.
Answer blocks are part of the replicated format, so every member must produce identical bytes.

Layout
------

::

    block:  version (u8) | marker (2 bytes) | index entries | records
    entry:  marker (2 bytes) | owner length (u8) | owner | type (u16) |
            count (u16) | outcome (u8) | start (u16) | end (u16)

`owner` is the lower-cased name relative to the packet's public key. `block[start:end]` contains `count`
resource records in wire format, ready to be appended to the question. The marker is a pair of bytes that
occurs in the index and records only at the start of an entry. A search for marker, owner length, owner and
type therefore can't match anything but the right entry.

Every RRset has an entry. In addition, every existing name, including the apex and empty non-terminals, has a
*default entry* with type 0 that answers queries for all other types. The default entry is either NODATA or
the name's CNAME chain, followed as far as it stays within the packet (RFC 1034 §3.6.2, §4.3.2). The end of
the chain determines the outcome (RFC 6604 §3). A name without any entries doesn't exist.

For example, a packet whose only record is `<key> 30 IN A 192.0.2.1` has this block::

    offset  bytes
     0      01 fffe                                  version, marker
     3      fffe 00 0001 0001 00 001b 002b           apex, A: 1 record, SUCCESS, at 27:43
    15      fffe 00 0000 0000 03 002b 002b           apex, default: 0 records, NODATA
    27      c00c 0001 0001 0000001e 0004 c0000201    the A record

Name compression
----------------

The same block serves every pkarr origin, because its names are compression pointers into the question, which
always starts at offset 12. The owner name is the pointer 0xC00C. A name in RDATA that lies under the packet's
key ends with a pointer to the key's label in the question, so it takes on the origin and the letter case that
the client used.

This works only for types whose names may be compressed (RFC 3597 §4). A packet that has such a name in any
other type is stored as a small zone instead (see `packet_zone`).
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.base.limits.format import (
    DNS_CNAME_CHAIN,
    DNS_LABEL_BYTES,
    DNS_NAME_BYTES,
    DNS_ORIGIN_BYTES,
    DNS_PRECOMPUTED_BYTES,
)
from aspen.base.native import i64, mypyc_attr
from aspen.dns.wire.message import CLASS_IN, CNAME, NS, read_u16
from aspen.dns.wire.name import HEADER_BYTES, parents, relative_to
from aspen.dns.wire.rdata import NAME

ANSWER_BLOCK_VERSION: Final = 1
MARKER_OFFSET: Final = 1
INDEX_OFFSET: Final = 3
DEFAULT_MARKER: Final = b"\xff\xfe"
ENTRY: Final = struct.Struct(">HBHH")  # The end of an index entry: count, outcome, start, end.
_OWNER_OFFSET: Final = 3  # From the start of an entry. The other offsets are within `ENTRY`.
_FIELDS_BYTES: Final = 7
_OUTCOME_OFFSET: Final = 2
_START_OFFSET: Final = 3
_END_OFFSET: Final = 5
_DEFAULT_RRTYPE: Final = 0  # Marks a default entry. Type 0 is reserved (RFC 6895 §3.1), so no record has it.
DEFAULT_TYPE_WIRE: Final = b"\x00\x00"  # The same type in wire format.

_TYPE_BYTES: Final = 2
_RR_FIXED: Final = struct.Struct(">HHI")  # Type, class, TTL.
_QNAME_POINTER: Final = b"\xc0\x0c"
_POINTER_FLAGS: Final = 0xC000
# When a name in RDATA is rewritten to end in `<key>.<origin>`, it must stay within 255 bytes even under the
# longest origin. A name whose relative part exceeds this limit is therefore served as it was published.
_MAX_RELATIVE_BYTES: Final = DNS_NAME_BYTES - (1 + DNS_LABEL_BYTES) - DNS_ORIGIN_BYTES


class Outcome(IntEnum):
    """The result of a lookup (RFC 1034 §4.3.2, RFC 2308 §2). The values are part of the stored format."""

    SUCCESS = 0
    CNAME = 1
    """The answer ends with a CNAME whose target isn't resolved within this packet."""
    NODATA = 3
    """The name exists but has no records of the queried type."""
    NXDOMAIN = 4


Rdata = tuple[bytes, ...]
"""RDATA, split into fragments wherever the suffix `<key>.` was cut out of a name.

To serve it, the fragments are joined with `<key>.<origin>`, or with a compression pointer to that name.
"""


class SplitRRset(NamedTuple):
    """An RRset whose RDATA is split into fragments that don't depend on the origin."""

    ttl: int
    rdatas: list[Rdata]


Names = Mapping[bytes, Mapping[int, SplitRRset]]
"""The records of a packet, by relative owner name and type."""


@mypyc_attr(acyclic=True, free_list_len=1)
class PrecomputedAnswer:
    """A precomputed answer section."""

    def __init__(self, outcome: Outcome, record_count: int, records: bytes) -> None:
        self.outcome = outcome
        self.record_count = record_count
        """The number of resource records in `records`."""
        self.records = records


_OUTCOMES: Final = {outcome.value: outcome for outcome in Outcome}
NO_SUCH_NAME: Final = PrecomputedAnswer(Outcome.NXDOMAIN, 0, b"")


def split_rdata(fields: list[tuple[int, bytes]], zone: bytes, *, kinds: Container[int] = (NAME,)) -> Rdata:
    """Split RDATA wherever a name ends in `zone`, a lower-cased name in wire format.

    Only fields of the given `kinds` are examined. By default, these are the names that may be compressed.
    """
    fragments = []
    fragment = b""
    for kind, octets in fields:
        if kind in kinds:
            relative = relative_to(octets.lower(), zone)
            if relative is not None and len(relative) <= _MAX_RELATIVE_BYTES:
                fragments.append(fragment + octets[: len(relative)])
                fragment = b""
                continue
        fragment += octets
    fragments.append(fragment)
    return tuple(fragments)


def add_record(
    names: dict[bytes, dict[int, SplitRRset]], owner: bytes, rrtype: int, ttl: int, rdata: Rdata
) -> None:
    """Add a record to `names`, unless it is a duplicate. An RRset gets its lowest TTL (RFC 2181 §5)."""
    rrsets = names.setdefault(owner, {})
    rrset = rrsets.get(rrtype)
    if rrset is None:
        rrsets[rrtype] = SplitRRset(ttl, [rdata])
        return
    # A name can have only one CNAME (RFC 2181 §10.1), so the first one wins.
    if rdata not in rrset.rdatas and rrtype != CNAME:
        rrset.rdatas.append(rdata)
    if ttl < rrset.ttl:
        rrsets[rrtype] = SplitRRset(ttl, rrset.rdatas)


def pack_answers(names: Names) -> bytes:
    """Serialize RRsets into an answer block.

    RRsets that would make the block larger than `DNS_PRECOMPUTED_BYTES` are omitted.
    """
    packer = _Packer()
    for owner in sorted(names):
        pointer = _pointer_to_key(owner)
        for rrtype, rrset in sorted(names[owner].items()):
            records = _serialize_rrset(_QNAME_POINTER, rrtype, rrset, pointer)
            packer.add(owner, rrtype, Outcome.SUCCESS, len(rrset.rdatas), records)
    existing = set(names)
    for owner in tuple(existing):
        existing.update(parents(owner))
    for owner in sorted(existing):
        if CNAME in names.get(owner, ()):
            _pack_chain(packer, names, existing, owner)
        else:
            packer.add(owner, _DEFAULT_RRTYPE, Outcome.NODATA, count=0, records=b"")
    return packer.finish()


def _pack_chain(packer: _Packer, names: Names, existing: set[bytes], alias: bytes) -> None:
    """Add an alias's default entry, and one entry for each type at the end of its CNAME chain."""
    pointer = _pointer_to_key(alias)
    chain = b""
    owner = _QNAME_POINTER
    count = 0
    seen = {alias}
    name = alias
    while True:
        rrset = names[name][CNAME]
        chain += _serialize_rrset(owner, CNAME, rrset, pointer)
        count += 1
        fragments = rrset.rdatas[0]
        owner = fragments[0] + pointer
        name = fragments[0].lower()
        # A target under this packet's key was split into two fragments. Any other target is in one piece.
        leaves_packet = len(fragments) != 2
        if leaves_packet or count == DNS_CNAME_CHAIN or name in seen:
            packer.add(alias, _DEFAULT_RRTYPE, Outcome.CNAME, count, chain)
            return
        seen.add(name)
        if CNAME not in names.get(name, ()):
            break
    outcome = Outcome.NODATA if name in existing else Outcome.NXDOMAIN
    packer.add(alias, _DEFAULT_RRTYPE, outcome, count, chain)
    rrsets = names.get(name, {})
    for rrtype, rrset in sorted(rrsets.items()):
        if rrtype not in names[alias]:
            records = chain + _serialize_rrset(owner, rrtype, rrset, pointer)
            packer.add(alias, rrtype, Outcome.SUCCESS, count + len(rrset.rdatas), records)


def _pointer_to_key(owner: bytes) -> bytes:
    """Return a compression pointer to the key's label in a question for the relative name `owner`."""
    return (_POINTER_FLAGS | (HEADER_BYTES + len(owner))).to_bytes(2, "big")


def _serialize_rrset(owner: bytes, rrtype: int, rrset: SplitRRset, pointer: bytes) -> bytes:
    fixed = owner + _RR_FIXED.pack(rrtype, CLASS_IN, rrset.ttl)
    records = b""
    for fragments in rrset.rdatas:
        rdata = pointer.join(fragments)
        records += fixed + len(rdata).to_bytes(2, "big") + rdata
    return records


class _Packer:
    """Collects the index entries and records of an answer block."""

    def __init__(self) -> None:
        self._entries: list[tuple[bytes, int, Outcome, bytes]] = []
        self._size = INDEX_OFFSET

    def add(self, owner: bytes, rrtype: int, outcome: Outcome, count: int, records: bytes) -> None:
        key = bytes((len(owner),)) + owner + rrtype.to_bytes(2, "big")
        size = len(DEFAULT_MARKER) + len(key) + ENTRY.size + len(records)
        if self._size + size <= DNS_PRECOMPUTED_BYTES:
            self._size += size
            self._entries.append((key, count, outcome, records))

    def finish(self) -> bytes:
        """Choose a marker that doesn't occur in the data, and return the block."""
        entries = self._entries
        start = INDEX_OFFSET + sum(len(DEFAULT_MARKER) + len(key) + ENTRY.size for key, _, _, _ in entries)
        index = []
        for key, count, outcome, records in entries:
            end = start + len(records)
            index.append(key + ENTRY.pack(count, outcome, start, end))
            start = end
        all_records = b"".join(records for _, _, _, records in entries)
        for marker in _candidate_markers():
            block = b"".join([marker + entry for entry in index]) + all_records
            if block.count(marker) == len(index):
                break
        return bytes((ANSWER_BLOCK_VERSION,)) + marker + block


def _candidate_markers() -> Iterator[bytes]:
    """Yield possible markers, starting with the bytes that are least likely to occur in records.

    The two bytes of a marker differ, so that two occurrences can't overlap.
    """
    for first in range(255, -1, -1):
        for second in range(255, -1, -1):
            if first != second:
                yield bytes((first, second))


def find_answer(block: bytes, owner: bytes, rrtype: int) -> PrecomputedAnswer:
    """Look up a lower-cased relative name and a type in an answer block."""
    offset = _find_entry(block, owner, rrtype) or _find_entry(block, owner, _DEFAULT_RRTYPE)
    if not offset:
        return NO_SUCH_NAME
    records = block[read_u16(block, offset + _START_OFFSET) : read_u16(block, offset + _END_OFFSET)]
    return PrecomputedAnswer(_OUTCOMES[block[offset + _OUTCOME_OFFSET]], read_u16(block, offset), records)


def _find_entry(block: bytes, owner: bytes, rrtype: i64) -> i64:
    """Return the offset of the fields after an entry's type, or 0 if there is no such entry."""
    marker = read_u16(block, MARKER_OFFSET)
    offset: i64 = INDEX_OFFSET
    while offset < len(block) and read_u16(block, offset) == marker:
        owner_start = offset + _OWNER_OFFSET
        owner_end = owner_start + block[owner_start - 1]
        if read_u16(block, owner_end) == rrtype and block[owner_start:owner_end] == owner:
            return owner_end + _TYPE_BYTES
        offset = owner_end + _TYPE_BYTES + _FIELDS_BYTES
    return 0


def find_any(block: bytes, owner: bytes) -> PrecomputedAnswer:
    """Answer an ANY query with a single RRset (RFC 8482 §4.1): the lowest type other than NS."""
    types = [rrtype for rrtype in list_types(block, owner) or () if rrtype != NS]
    return find_answer(block, owner, types[0] if types else _DEFAULT_RRTYPE)


def list_types(block: bytes, owner: bytes) -> list[int] | None:
    """Return the types of the RRsets at a name, or None if the name doesn't exist."""
    entry_prefix = block[MARKER_OFFSET:INDEX_OFFSET] + bytes((len(owner),)) + owner
    # A name's entries are ordered: its own RRsets, its default entry, then the types reached through a CNAME.
    types: list[int] = []
    offset = block.find(entry_prefix, INDEX_OFFSET)
    if offset < 0:
        return None
    while offset >= 0:
        end = offset + len(entry_prefix)
        rrtype = block[end : end + _TYPE_BYTES]
        if rrtype == DEFAULT_TYPE_WIRE:
            break
        types.append(int.from_bytes(rrtype, "big"))
        offset = block.find(entry_prefix, end)
    return types
