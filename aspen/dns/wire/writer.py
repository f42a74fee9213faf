"""Serializes the sections of a reply, with name compression and a size limit.

Names keep their letter case. A compression pointer (RFC 1035 §4.1.4) replaces the longest suffix of a name
that already appears in the message, in the same case. Names in RDATA are compressed only for the types
defined by RFC 1035 (RFC 3597 §4). An RRset is written either completely or not at all (RFC 2181 §9). Only
`add_partially`, which serves truncated replies, departs from these two rules.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aspen.dns.wire.message import CLASS_IN, QUESTION_FIXED_BYTES, RDLENGTH_BYTES
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.rdata import COMPRESSIBLE, NAME, PLAIN_NAME, read_rdata
from aspen.dns.wire.rrset import RRset

_FIXED: Final = struct.Struct(">HHI")  # Type, class, TTL.
_POINTER_FLAGS: Final = 0xC000
_POINTER_RANGE: Final = 0x4000  # A compression pointer has 14 bits for the offset.
RECORD_OVERHEAD_BYTES: Final = 12
"""The size of a record without its RDATA, if its owner is a compression pointer."""


class Records(NamedTuple):
    """An RRset with its owner and type, ready to be added to a section of a reply."""

    owner: bytes
    """The owner name in wire format, in the letter case to send."""
    rrtype: int
    ttl: int
    rdatas: tuple[bytes, ...]
    """The uncompressed RDATA of each record."""
    rrclass: int = CLASS_IN


def to_records(owner: bytes, rrtype: int, rrset: RRset) -> Records:
    return Records(owner, rrtype, rrset.ttl, rrset.rdatas)


class ReplyWriter:
    """Builds the part of a reply after the header. `limit` is the maximum size including the header."""

    def __init__(self, question: bytes, limit: int) -> None:
        """`question` is a single uncompressed question, or empty."""
        self._buffer = bytearray(question)
        self._limit = limit - HEADER_BYTES
        self._name_offsets: dict[bytes, int] = {}
        """The message offset of each name and name suffix written so far."""
        if question:
            offset = 0
            end = len(question) - QUESTION_FIXED_BYTES
            while length := question[offset]:
                self._name_offsets[question[offset:end]] = HEADER_BYTES + offset
                offset += 1 + length

    def add(self, records: Records, *, compress_all: bool = False) -> bool:
        """Append an RRset and return True. If it doesn't fit, write nothing and return False."""
        owner, rrtype, ttl, rdatas, rrclass = records
        return self._add(owner, rrtype, _FIXED.pack(rrtype, rrclass, ttl), rdatas, compress_all)

    def add_record(self, owner: bytes, rrtype: int, ttl: int, rdata: bytes) -> bool:
        """Like `add`, for a zone transfer, which may split an RRset between messages (RFC 5936 §2.2)."""
        return self._add(owner, rrtype, _FIXED.pack(rrtype, CLASS_IN, ttl), (rdata,), compress_all=False)

    def _add(
        self, owner: bytes, rrtype: int, fixed: bytes, rdatas: tuple[bytes, ...], compress_all: bool
    ) -> bool:
        buffer = self._buffer
        start = len(buffer)
        name_count = len(self._name_offsets)
        has_names = compress_all or rrtype in COMPRESSIBLE
        for rdata in rdatas:
            self._add_name(owner)
            buffer += fixed
            if has_names:
                self._add_rdata(rrtype, rdata)
            else:
                buffer += len(rdata).to_bytes(RDLENGTH_BYTES, "big")
                buffer += rdata
            if len(buffer) > self._limit:
                # Roll back the RRset, including the compression targets that it added.
                del buffer[start:]
                while len(self._name_offsets) > name_count:
                    self._name_offsets.popitem()
                return False
        return True

    def add_partially(self, records: Records, *, compress_all: bool) -> int:
        """Append as many records of an RRset as fit, and return their number. The reply must then have TC.

        With `compress_all`, the names in the RDATA of every type are compressed.
        """
        owner, rrtype, ttl, rdatas, rrclass = records
        for count, rdata in enumerate(rdatas):
            if not self.add(Records(owner, rrtype, ttl, (rdata,), rrclass), compress_all=compress_all):
                return count
        return len(rdatas)

    def finish(self) -> bytes:
        return bytes(self._buffer)

    def _add_rdata(self, rrtype: int, rdata: bytes) -> None:
        buffer = self._buffer
        length_offset = len(buffer)
        buffer += b"\x00\x00"  # A placeholder for RDLENGTH.
        for kind, field in read_rdata(rdata, rrtype, 0, len(rdata)):
            if kind in (NAME, PLAIN_NAME):
                self._add_name(field)
            else:
                buffer += field
        rdata_start = length_offset + RDLENGTH_BYTES
        buffer[length_offset:rdata_start] = (len(buffer) - rdata_start).to_bytes(RDLENGTH_BYTES, "big")

    def _add_name(self, name: bytes) -> None:
        buffer = self._buffer
        name_offsets = self._name_offsets
        offset = 0
        while length := name[offset]:
            suffix = name[offset:]
            target = name_offsets.get(suffix)
            if target is not None:
                buffer += (_POINTER_FLAGS | target).to_bytes(2, "big")
                return
            target = HEADER_BYTES + len(buffer)
            if target < _POINTER_RANGE:
                name_offsets[suffix] = target
            buffer += name[offset : offset + 1 + length]
            offset += 1 + length
        buffer.append(0)
