"""Formats the parts of a response that the query options select."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from aspen.cli.dig.query_options import QueryOptions
from aspen.cli.table import printable
from aspen.dns.text.inspect import FormattedRecord, FormattedResponse
from aspen.dns.text.tokens import split_words

_BINARY_FIELD_INDEX: Final = {
    **dict.fromkeys(("BRID", "DHCID", "HHIT", "OPENPGPKEY"), 0),
    "SSHFP": 2,
    **dict.fromkeys(("CDNSKEY", "DNSKEY", "KEY", "RKEY", "CERT", "SINK"), 3),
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
_UNQUOTED_SVCB_KEYS: Final = ("mandatory", "port", "ipv4hint", "ech", "ipv6hint")
_LOC_POSITION_FIELDS: Final = 9
"""A LOC record starts with four fields each for latitude and longitude, and one for altitude."""
_LOC_DEFAULT_SIZES: Final = ("1m", "10000m", "10m")
"""The default size, horizontal precision and vertical precision (RFC 1876 §3)."""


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
    if options.has_dig_layout and record.rrtype in _DIG_NOTATIONS and not _is_generic(record):
        record = record._replace(data=_DIG_NOTATIONS[record.rrtype](record.data))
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


def _is_generic(record: FormattedRecord) -> bool:
    return record.data.startswith(_GENERIC_MARKER)


def _split_binary_field(record: FormattedRecord, chars: int) -> str:
    """Return the record's data, with its final base64 or hexadecimal field split into chunks."""
    if not chars:
        return record.data
    is_generic = _is_generic(record)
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


# --- types that dig writes differently from Aspen's zone files -------------------------------------


def _aaaa_notation(data: str) -> str:
    """Write an IPv4-mapped address with a dotted quad (RFC 5952 §5)."""
    import ipaddress

    mapped = ipaddress.IPv6Address(data).ipv4_mapped
    return data if mapped is None else f"::ffff:{mapped}"


def _svcb_notation(data: str) -> str:
    """Remove the quotes from parameters whose values never need them."""
    words = split_words(data)
    return " ".join(
        word.replace('"', "") if word.partition("=")[0] in _UNQUOTED_SVCB_KEYS else word for word in words
    )


def _loc_notation(data: str) -> str:
    """Always include the size and the precisions, without decimals if they are whole meters."""
    fields = data.split(" ")
    sizes = [size.replace(".00m", "m") for size in fields[_LOC_POSITION_FIELDS:]]
    return " ".join([*fields[:_LOC_POSITION_FIELDS], *(sizes or _LOC_DEFAULT_SIZES)])


def _hip_notation(data: str) -> str:
    """Write the host identity tag in upper case."""
    algorithm, tag, rest = data.split(" ", 2)
    return f"{algorithm} {tag.upper()} {rest}"


def _locator_notation(data: str) -> str:
    """Remove the leading zeros from each group of hexadecimal digits."""
    return re.sub(r"\b0+(?=\w)", "", data)


_DIG_NOTATIONS: Final[dict[str, Callable[[str], str]]] = {
    "AAAA": _aaaa_notation,
    "HIP": _hip_notation,
    "LOC": _loc_notation,
    **dict.fromkeys(("HTTPS", "SVCB"), _svcb_notation),
    **dict.fromkeys(("L64", "NID"), _locator_notation),
}
