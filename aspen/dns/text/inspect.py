"""Shows a reply in the form of dig (RFC 1035 §4.1)."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

import dns.flags
import dns.rdataclass

from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import (
    EDE_OPTION,
    OPT,
    Rcode,
    rdata_of,
    read_options,
    read_records,
    section_counts,
    skip_questions,
)
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name

_RCODES: Final = {code.value: code.name for code in Rcode}
_SECTIONS: Final = ("answer", "authority", "additional")
_EXTENDED: Final = {
    3: "stale answer",
    18: "prohibited",
    19: "stale NXDOMAIN answer",
    20: "not authoritative",
    22: "no reachable authority",
}
"""The extended errors that Aspen sends (RFC 8914 §4)."""


class ShownReply(NamedTuple):
    message_id: int
    rcode: str
    flags: tuple[str, ...]
    question: str
    sections: dict[str, list[str]]
    """`answer`, `authority`, `additional` → records, as dig prints them."""
    notes: list[str]
    """Extended errors (RFC 8914)."""

    @property
    def truncated(self) -> bool:
        return "tc" in self.flags

    def as_json(self) -> dict[str, Any]:
        return {
            "status": self.rcode,
            "flags": list(self.flags),
            "question": self.question,
            **self.sections,
            "notes": self.notes,
        }

    def lines(self) -> Iterator[str]:
        yield f";; status: {self.rcode}, flags: {' '.join(self.flags)}"
        for note in self.notes:
            yield f";; {note}"
        yield f";{self.question}"
        for section in _SECTIONS:
            if self.sections[section]:
                yield f";; {section.upper()}:"
                yield from self.sections[section]


def read_reply(reply_untrusted: bytes) -> ShownReply:
    """Raises `DnsWireError`."""
    reply = reply_untrusted
    questions, *counts = section_counts(reply)
    records = read_records(reply, len(_SECTIONS))
    message_id, flags = struct.unpack_from(">HH", reply)
    rcode = flags & 0x0F
    sections: dict[str, list[str]] = {section: [] for section in _SECTIONS}
    notes: list[str] = []
    for section, count in zip(_SECTIONS, counts, strict=True):
        for record in islice(records, count):
            rdata = rdata_of(reply, record)
            if record.rrtype == OPT:
                rcode |= record.ttl >> 24 << 4
                notes += [_extended_error(data) for code, data in read_options(rdata) if code == EDE_OPTION]
            else:
                kind, text = _kind(record.rrclass, record.rrtype), format_rdata(record.rrtype, rdata)
                sections[section].append(f"{name_to_text(record.owner)} {record.ttl} {kind} {text}")
    return ShownReply(
        message_id,
        _RCODES.get(rcode, f"RCODE{rcode}"),
        tuple(dns.flags.to_text(flags).lower().split()),
        "; ".join(_questions(reply, questions)),
        sections,
        notes,
    )


def _questions(reply_untrusted: bytes, count: int) -> Iterator[str]:
    offset, end = HEADER_BYTES, skip_questions(reply_untrusted, count)
    while offset < end:
        name, offset = read_name(reply_untrusted, offset)
        qtype, qclass = struct.unpack_from(">HH", reply_untrusted, offset)
        offset += 4
        yield f"{name_to_text(name)} {_kind(qclass, qtype)}"


def _kind(rrclass: int, rrtype: int) -> str:
    return f"{dns.rdataclass.RdataClass.to_text(rrclass)} {type_name(rrtype)}"


def _extended_error(data: bytes) -> str:
    text = data[2:].decode("utf-8", "replace")
    number = int.from_bytes(data[:2], "big")
    named = f" ({_EXTENDED[number]})" if number in _EXTENDED else ""
    return f"extended error {number}{named}" + (f": {text}" if text else "")
