"""Formats the parts of a response that the query options select."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from aspen.cli.dig.query_options import QueryOptions
from aspen.cli.table import printable
from aspen.dns.text.inspect import FormattedRecord, FormattedResponse

_BINARY_FIELD_INDEX: Final = {
    **dict.fromkeys(("DHCID", "OPENPGPKEY"), 0),
    "SSHFP": 2,
    **dict.fromkeys(("CDNSKEY", "DNSKEY", "KEY", "RKEY", "CERT"), 3),
    **dict.fromkeys(("CDS", "DLV", "DS", "TA", "SMIMEA", "TLSA", "ZONEMD"), 3),
    "IPSECKEY": 4,
    **dict.fromkeys(("RRSIG", "SIG"), 8),
}
"""Maps each type that ends with base64 or hexadecimal data to the position of that field."""
_GENERIC_MARKER: Final = "\\#"
"""The start of record data in the generic form, `\\# LENGTH HEX` (RFC 3597 §5)."""
_DIG_COLUMNS: Final = (24, 32, 40, 48)
"""The columns at which dig starts the fields after the owner name."""
_TAB_CHARS: Final = 8


def format_response(response: FormattedResponse, options: QueryOptions) -> Iterator[str]:
    has_comments = "comments" in options.enabled
    if has_comments:
        yield f";; status: {response.rcode}, flags: {' '.join(response.flags)}"
        yield from (f";; {printable(note)}" for note in response.notes)
    if "question" in options.enabled:
        yield f";{printable(response.question)}"
    for section, records in response.sections.items():
        if records and section in options.enabled:
            if has_comments:
                yield f";; {section.upper()}:"
            yield from (_format_record(record, options) for record in records)


def _format_record(record: FormattedRecord, options: QueryOptions) -> str:
    data = printable(_split_binary_field(record, options.split_chars))
    if "short" in options.enabled:
        return data
    fields = [printable(record.owner)]
    if "ttlid" in options.enabled:
        fields.append(str(record.ttl))
    if "class" in options.enabled:
        fields.append(record.rrclass)
    fields += [record.rrtype, data]
    return _align(fields) if options.has_dig_layout else " ".join(fields)


def _split_binary_field(record: FormattedRecord, chars: int) -> str:
    """Return the record's data, with its final base64 or hexadecimal field split into chunks."""
    if not chars:
        return record.data
    is_generic = record.data.startswith(_GENERIC_MARKER)
    index = 2 if is_generic else _BINARY_FIELD_INDEX.get(record.rrtype)
    if index is None:
        return record.data
    fields = record.data.split(" ")
    binary = "".join(fields[index:])
    if is_generic:
        binary = binary.upper()
    chunks = [binary[start : start + chars] for start in range(0, len(binary), chars)]
    return " ".join([*fields[:index], *chunks])


def _align(fields: Sequence[str]) -> str:
    """Join fields like dig: with tabs up to the next column, or with a space if the line is past it."""
    line, *others = fields
    for column, field in zip(_DIG_COLUMNS, others, strict=False):
        width = len(line.expandtabs(_TAB_CHARS))
        tab_count = max(column, width + 1) // _TAB_CHARS - width // _TAB_CHARS
        line += ("\t" * tab_count or " ") + field
    return line
