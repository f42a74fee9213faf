"""Decodes a DNS response (RFC 1035 §4.1) and formats its records as text, for `aspen dig`."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from dnslib import CLASS, QTYPE, RCODE, RR, DNSBuffer, DNSError, DNSHeader, DNSQuestion

from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import EDE_OPTION, NSID_OPTION, Rcode, read_record, uncompressed_rdata
from aspen.dns.wire.name import name_to_text
from aspen.errors import DnsWireError

_SECTIONS: Final = ("answer", "authority", "additional")
_FLAGS: Final = ("qr", "aa", "tc", "rd", "ra", "ad", "cd")
_ACRONYMS: Final = {
    **{word: word for word in ("DNSKEY", "DNSSEC", "DS", "NSEC", "NSEC3", "NXDOMAIN")},
    "RRSIGS": "RRSIGs",
}
"""The words that are not lower-cased in the name of an extended error."""
_QUERY_TYPES: Final = {251: "IXFR", 252: "AXFR", 255: "ANY"}


class FormattedRecord(NamedTuple):
    owner: str
    ttl: int
    rrclass: str
    rrtype: str
    data: str

    def __str__(self) -> str:
        return f"{self.owner} {self.ttl} {self.rrclass} {self.rrtype} {self.data}"


class FormattedResponse(NamedTuple):
    """A decoded response, with its records formatted as text."""

    rcode: str
    flags: tuple[str, ...]
    question: str
    sections: dict[str, list[FormattedRecord]]
    """The formatted records of the `answer`, `authority` and `additional` sections."""
    notes: list[str]
    """The extended DNS errors (RFC 8914) and the server's identifier (RFC 5001) in the response."""

    @property
    def truncated(self) -> bool:
        return "tc" in self.flags

    def as_json(self) -> dict[str, Any]:
        return {
            "status": self.rcode,
            "flags": list(self.flags),
            "question": self.question,
            **{section: list(map(str, records)) for section, records in self.sections.items()},
            "notes": self.notes,
        }


def decode_response(reply_untrusted: bytes) -> FormattedResponse:
    """Decode a response. Raises `DnsWireError` if it is malformed."""
    try:
        return _read_reply(reply_untrusted)
    except DNSError as error:
        raise DnsWireError(str(error)) from None


def _read_reply(reply_untrusted: bytes) -> FormattedResponse:
    buffer = DNSBuffer(reply_untrusted)
    header = DNSHeader.parse(buffer)
    questions = [DNSQuestion.parse(buffer) for _ in range(header.q)]
    rcode = header.rcode
    sections: dict[str, list[FormattedRecord]] = {section: [] for section in _SECTIONS}
    notes: list[str] = []
    for section, count in zip(_SECTIONS, (header.a, header.auth, header.ar), strict=True):
        for _ in range(count):
            record = read_record(reply_untrusted, buffer.offset)
            if record.rrtype == QTYPE.OPT:
                opt = RR.parse(buffer)
                # The top byte of the OPT record's TTL holds the upper bits of the RCODE (RFC 6891 §6.1.3).
                extended_rcode = opt.ttl >> 24
                rcode |= extended_rcode << 4
                notes += [
                    _format_extended_error(option.data) for option in opt.rdata if option.code == EDE_OPTION
                ]
                notes += [_format_nsid(option.data) for option in opt.rdata if option.code == NSID_OPTION]
                continue
            buffer.offset = record.rdata_end
            text = format_rdata(record.rrtype, uncompressed_rdata(reply_untrusted, record))
            owner = name_to_text(record.owner)
            rrclass = _class_name(record.rrclass)
            sections[section].append(
                FormattedRecord(owner, record.ttl, rrclass, type_name(record.rrtype), text)
            )
    question_texts = [
        f"{question.qname} {_class_name(question.qclass)} {_query_type_name(question.qtype)}"
        for question in questions
    ]
    return FormattedResponse(
        rcode="BADVERS" if rcode == Rcode.BADVERS else RCODE.forward.get(rcode, f"RCODE{rcode}"),
        flags=tuple(flag for flag in _FLAGS if getattr(header, flag)),
        question="; ".join(question_texts),
        sections=sections,
        notes=notes,
    )


def _format_extended_error(data: bytes) -> str:
    """Format an EDE option, which consists of a 16-bit code and optional text (RFC 8914 §2)."""
    text = data[2:].decode("utf-8", "replace")
    code = int.from_bytes(data[:2], "big")
    note = f"extended error {code}"
    if name := _extended_error_name(code):
        note += f" ({name})"
    if text:
        note += f": {text}"
    return note


def _extended_error_name(code: int) -> str:
    """Return the name of a code in IANA's registry (RFC 8914 §5.2), or an empty string."""
    from dns.edns import EDECode  # Rarely needed, so imported on demand.

    names = {int(known): known.name for known in EDECode}
    words = names.get(code, "").split("_")
    return " ".join(_ACRONYMS.get(word, word.lower()) for word in words)


def _format_nsid(data: bytes) -> str:
    return f'NSID: {data.hex(" ")} ("{data.decode("ascii", "backslashreplace")}")'


def _class_name(number: int) -> str:
    return str(CLASS.forward.get(number, f"CLASS{number}"))


def _query_type_name(number: int) -> str:
    return _QUERY_TYPES.get(number) or type_name(number)
