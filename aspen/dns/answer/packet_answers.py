"""Prepared answers: the DNS answers of one packet, made when the packet is stored.

They are part of the replicated format: all members must make the same ones. A packet is read far more often
than written, so the work is done at the write. The answers are one block of bytes, which a query searches
with a single `bytes.find`::

    version u8 ‖ mark (2) ‖ index ‖ bodies
    index entry: mark (2) ‖ length of owner u8 ‖ owner ‖ type u16 ‖
                 count u16 ‖ outcome u8 ‖ start u16 ‖ end u16

`owner` is the relative name under the packet's key, folded. `start:end` are the octets of `count`
whole resource records, ready to follow the question. Beside an entry for each RRset, each name
that exists (the apex and empty non-terminals among them) has an entry of type 0, which says what
to answer for types the name has not: nothing (NODATA), or its CNAME, followed as far as this
packet knows (RFC 1034 §3.6.2, §4.3.2; the outcome is that of the chain's end, RFC 6604 §3). A name
without entries does not exist. `mark` is a pair of octets found nowhere in the block except where
entries begin, so a match is always an entry: the length octet then fixes the owner's extent.

An answer follows a question for the very name, at offset 12. So an owner is the pointer C00C, and
a name in RDATA under the key's own top-level label ends in a pointer to that label inside the
question: whichever origin was asked, the name is under it, in the asker's case. That holds for
the types whose names may be compressed (RFC 3597 §4). A packet with such a name in another type can't be
prepared, and is stored as a small zone (`packet_zone`).
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.dns.wire.message import CLASS_IN, CNAME, NS
from aspen.dns.wire.name import HEADER_BYTES, parents, relative_to
from aspen.dns.wire.rdata import NAME
from aspen.limits.format import (
    DNS_CNAME_CHAIN,
    DNS_LABEL_BYTES,
    DNS_NAME_BYTES,
    DNS_ORIGIN_BYTES,
    DNS_READY_BYTES,
)

READY_VERSION: Final = 1
MARK_OFFSET: Final = 1
INDEX_OFFSET: Final = 3
DEFAULT_MARK: Final = b"\xff\xfe"
ENTRY: Final = struct.Struct(">HBHH")  # count, outcome, start, end: what follows an entry's type
DEFAULT_TYPE: Final = b"\x00\x00"  # RFC 6895 §3.1: type 0 is reserved, so no record has it

_RR_FIXED: Final = struct.Struct(">HHI")
_OWNER: Final = b"\xc0\x0c"  # a pointer to the question's name
_POINTER: Final = 0xC000
# A longer relative name in RDATA could pass 255 octets under the longest origin; it stands as signed.
_RELATIVE_BYTES: Final = DNS_NAME_BYTES - (1 + DNS_LABEL_BYTES) - DNS_ORIGIN_BYTES


class Outcome(IntEnum):
    """What a lookup found (RFC 1034 §4.3.2, RFC 2308 §2). The numbers are stored."""

    SUCCESS = 0
    CNAME = 1
    """An alias whose target's data isn't held here: the answer ends with the CNAME."""
    NODATA = 3
    """The name exists, the type doesn't."""
    NXDOMAIN = 4


Rdata = tuple[bytes, ...]
"""RDATA cut at the places where the name of the zone belongs: joined by a pointer, it is whole."""


class CutRRset(NamedTuple):
    ttl: int
    rdatas: list[Rdata]


Names = Mapping[bytes, Mapping[int, CutRRset]]
"""Relative owner → type → CutRRset."""


class ReadyAnswer(NamedTuple):
    outcome: Outcome
    record_count: int
    """Resource records in `records`, which are the answer section."""
    records: bytes


NO_SUCH_NAME: Final = ReadyAnswer(Outcome.NXDOMAIN, 0, b"")


def cut_rdata(fields: list[tuple[int, bytes]], zone: bytes, *, kinds: Container[int] = (NAME,)) -> Rdata:
    """Cut RDATA fields wherever a name ends in `zone` (a folded wire name); by default, only names that
    may be compressed."""
    pieces = []
    piece = b""
    for kind, octets in fields:
        if kind in kinds:
            relative = relative_to(octets.lower(), zone)
            if relative is not None and len(relative) <= _RELATIVE_BYTES:
                pieces.append(piece + octets[: len(relative)])
                piece = b""
                continue
        piece += octets
    pieces.append(piece)
    return tuple(pieces)


def add_record(
    names: dict[bytes, dict[int, CutRRset]], owner: bytes, rrtype: int, ttl: int, rdata: Rdata
) -> None:
    """Add one record: duplicates fall away and an RRset has one TTL, its lowest (RFC 2181 §5)."""
    rrsets = names.setdefault(owner, {})
    rrset = rrsets.get(rrtype)
    if rrset is None:
        rrsets[rrtype] = CutRRset(ttl, [rdata])
        return
    if rdata not in rrset.rdatas and rrtype != CNAME:  # one CNAME a name (RFC 2181 §10.1): the first
        rrset.rdatas.append(rdata)
    if ttl < rrset.ttl:
        rrsets[rrtype] = CutRRset(ttl, rrset.rdatas)


def pack_answers(names: Names) -> bytes:
    """Render RRsets into a block of ready-made answers.

    RRsets that would take the block past `DNS_READY_BYTES` are left out.
    """
    packer = _Packer()
    for owner in sorted(names):
        pointer = _zone_pointer(owner)
        for rrtype, rrset in sorted(names[owner].items()):
            records = _render(_OWNER, rrtype, rrset, pointer)
            packer.add(owner, rrtype, Outcome.SUCCESS, len(rrset.rdatas), records)
    existing = set(names)
    for owner in tuple(existing):
        existing.update(parents(owner))
    for owner in sorted(existing):
        if CNAME in names.get(owner, ()):
            _pack_chain(packer, names, existing, owner)
        else:
            packer.add(owner, 0, Outcome.NODATA, 0, b"")
    return packer.finish()


def _pack_chain(packer: _Packer, names: Names, existing: set[bytes], alias: bytes) -> None:
    """Entries of a name with a CNAME: for each type at the end of its chain, and for all others."""
    pointer = _zone_pointer(alias)
    chain, owner, count = b"", _OWNER, 0
    seen = {alias}
    name = alias
    while True:
        rrset = names[name][CNAME]
        chain += _render(owner, CNAME, rrset, pointer)
        count += 1
        pieces = rrset.rdatas[0]
        owner, name = pieces[0] + pointer, pieces[0].lower()
        if len(pieces) != 2 or count == DNS_CNAME_CHAIN or name in seen:  # 2: the target is under this key
            packer.add(alias, 0, Outcome.CNAME, count, chain)
            return
        seen.add(name)
        if CNAME not in names.get(name, ()):
            break
    packer.add(alias, 0, Outcome.NODATA if name in existing else Outcome.NXDOMAIN, count, chain)
    rrsets = names.get(name, {})
    for rrtype, rrset in sorted(rrsets.items()):
        if rrtype not in names[alias]:
            records = chain + _render(owner, rrtype, rrset, pointer)
            packer.add(alias, rrtype, Outcome.SUCCESS, count + len(rrset.rdatas), records)


def _zone_pointer(owner: bytes) -> bytes:
    """A pointer to the zone's name inside a question for `owner`."""
    return (_POINTER | HEADER_BYTES + len(owner)).to_bytes(2, "big")


def _render(owner: bytes, rrtype: int, rrset: CutRRset, pointer: bytes) -> bytes:
    fixed = owner + _RR_FIXED.pack(rrtype, CLASS_IN, rrset.ttl)
    records = b""
    for pieces in rrset.rdatas:
        rdata = pointer.join(pieces)
        records += fixed + len(rdata).to_bytes(2, "big") + rdata
    return records


class _Packer:
    """Gathers entries and bodies; `finish` chooses the mark and joins them."""

    def __init__(self) -> None:
        self._entries: list[tuple[bytes, int, Outcome, int, bytes]] = []
        self._bytes = INDEX_OFFSET

    def add(self, owner: bytes, rrtype: int, outcome: Outcome, count: int, records: bytes) -> None:
        key = bytes((len(owner),)) + owner + rrtype.to_bytes(2, "big")
        size = len(DEFAULT_MARK) + len(key) + ENTRY.size + len(records)
        if self._bytes + size <= DNS_READY_BYTES:
            self._bytes += size
            self._entries.append((key, count, outcome, len(records), records))

    def finish(self) -> bytes:
        entries = self._entries
        start = INDEX_OFFSET + sum(len(DEFAULT_MARK) + len(entry[0]) + ENTRY.size for entry in entries)
        pieces = []
        for key, count, outcome, size, _ in entries:
            pieces.append(key + ENTRY.pack(count, outcome, start, start + size))
            start += size
        bodies = b"".join(entry[4] for entry in entries)
        for mark in _marks():
            block = b"".join([mark + piece for piece in pieces]) + bodies
            if block.count(mark) == len(pieces):
                break
        return bytes((READY_VERSION,)) + mark + block


def _marks() -> Iterator[bytes]:
    """Pairs of different octets (they can't overlap themselves), the likeliest to be free first."""
    for first in range(255, -1, -1):
        for second in range(255, -1, -1):
            if first != second:
                yield bytes((first, second))


def find_answer(answers: bytes, owner: bytes, rrtype: int) -> ReadyAnswer:
    """The prepared answer of a packet for a relative name (folded) and a type."""
    name = answers[MARK_OFFSET:INDEX_OFFSET] + bytes((len(owner),)) + owner
    at = answers.find(name + rrtype.to_bytes(2, "big"), INDEX_OFFSET)
    if at < 0:
        at = answers.find(name + DEFAULT_TYPE, INDEX_OFFSET)
        if at < 0:
            return NO_SUCH_NAME
    count, outcome, start, end = ENTRY.unpack_from(answers, at + len(name) + 2)
    return ReadyAnswer(Outcome(outcome), count, answers[start:end])


def find_any(answers: bytes, owner: bytes) -> ReadyAnswer:
    """One RRset of a name, for QTYPE ANY (RFC 8482 §4.1): that of the lowest type other than NS."""
    types = [rrtype for rrtype in types_of(answers, owner) or () if rrtype != NS]
    return find_answer(answers, owner, types[0] if types else 0)


def types_of(answers: bytes, owner: bytes) -> list[int] | None:
    """The types of a name's own RRsets; None if there is no such name."""
    name = answers[MARK_OFFSET:INDEX_OFFSET] + bytes((len(owner),)) + owner
    # Entries of a name's own RRsets stand before its entry of type 0, and that before its chains'.
    types: list[int] = []
    at = answers.find(name, INDEX_OFFSET)
    if at < 0:
        return None
    while at >= 0:
        end = at + len(name)
        if answers[end : end + 2] == DEFAULT_TYPE:  # only chains follow
            break
        types.append(int.from_bytes(answers[end : end + 2], "big"))
        at = answers.find(name, end)
    return types
