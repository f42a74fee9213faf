"""Serializes the sections of a reply, with name compression and a size limit.

Names keep their letter case. A compression pointer (RFC 1035 §4.1.4) replaces the longest suffix of a name
that already appears in the message, in the same case. Names in RDATA are compressed only for the types
defined by RFC 1035 (RFC 3597 §4). An RRset is written either completely or not at all (RFC 2181 §9). Only
`add_partially`, which serves truncated replies, departs from these two rules.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aspen.base.limits import DNS_NAME_BYTES
from aspen.dns.wire.message import CLASS_IN, CNAME, NS, PTR, QUESTION_FIXED_BYTES, RDLENGTH_BYTES
from aspen.dns.wire.name import HEADER_BYTES, OCTETS
from aspen.dns.wire.question_name import QuestionName
from aspen.dns.wire.rdata import COMPRESSIBLE, NAME, PLAIN_NAME, read_rdata
from aspen.dns.wire.rrset import RRset

_FIXED: Final = struct.Struct(">HHI")  # Type, class, TTL.
_POINTER_FLAGS: Final = 0xC000
_POINTER_RANGE: Final = 0x4000  # A compression pointer has 14 bits for the offset.
_new_tuple: Final = tuple.__new__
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
    # This is three times as fast as calling `Records(owner, …)`.
    return _new_tuple(Records, (owner, rrtype, rrset.ttl, rrset.rdatas, CLASS_IN))


def pointer_to(offset: int) -> bytes:
    return _u16(_POINTER_FLAGS | offset)


def _u16(value: int) -> bytes:
    return OCTETS[value >> 8] + OCTETS[value & 0xFF]


def ancestor_at(name: bytes, offset: int) -> bytes:
    """Return `name[offset:]` for use as an owner. An ancestor of a `QuestionName` is one too."""
    if offset == 0:
        return name
    return QuestionName(name[offset:]) if type(name) is QuestionName else name[offset:]


class ReplyWriter:
    """Builds the part of a reply after the header. `limit` is the maximum size including the header."""

    def __init__(self, question: bytes, limit: int, fixed_bytes: int = DNS_NAME_BYTES) -> None:
        """`question` is a single uncompressed question, or empty.

        If the reply is to be reused, only the last `fixed_bytes` of the queried name stay the same. Nothing
        but a `QuestionName` then points to the labels before them.
        """
        self._pieces = [question]
        self._size = HEADER_BYTES + len(question)
        self._limit = limit
        self._name_end = self._size - QUESTION_FIXED_BYTES
        self._name_offsets: dict[bytes, int] = {}
        """The message offset of each name and name suffix written so far."""
        if question:
            offset = 0
            end = len(question) - QUESTION_FIXED_BYTES
            while length := question[offset]:
                if end - offset <= fixed_bytes:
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
        size = self._size
        piece_count = len(self._pieces)
        name_count = len(self._name_offsets)
        has_names = compress_all or rrtype in COMPRESSIBLE
        for rdata in rdatas:
            if type(owner) is QuestionName and len(owner) > 1:
                written_owner = pointer_to(self._name_end - len(owner))
            else:
                written_owner = self._compress(owner, size)
            size += len(written_owner) + len(fixed) + RDLENGTH_BYTES
            if has_names:
                rdata = self._compress_rdata(rrtype, rdata, size)
            size += len(rdata)
            if size > self._limit:
                # Roll back the RRset, including the compression targets that it added.
                del self._pieces[piece_count:]
                while len(self._name_offsets) > name_count:
                    self._name_offsets.popitem()
                return False
            self._pieces.append(b"%b%b%b%b" % (written_owner, fixed, _u16(len(rdata)), rdata))
        self._size = size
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
        return b"".join(self._pieces)

    def _compress_rdata(self, rrtype: int, rdata: bytes, position: int) -> bytes:
        if rrtype in (NS, CNAME, PTR):  # The most common types consist of a single name.
            return self._compress(rdata, position)
        written = b""
        for kind, field in read_rdata(rdata, rrtype, 0, len(rdata)):
            written += self._compress(field, position + len(written)) if kind in (NAME, PLAIN_NAME) else field
        return written

    def _compress(self, name: bytes, position: int) -> bytes:
        """Return a name as it is written at this offset of the message, and remember its new suffixes."""
        name_offsets = self._name_offsets
        offset = 0
        while length := name[offset]:
            suffix = name[offset:] if offset else name
            target = name_offsets.get(suffix)
            if target is not None:
                return name[:offset] + pointer_to(target)
            if position + offset < _POINTER_RANGE:
                name_offsets[suffix] = position + offset
            offset += 1 + length
        return name
