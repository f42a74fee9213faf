"""Converts RDATA between its wire format and its presentation format (RFC 1035 §5.1).

Most types are handled by dnspython, with two groups of exceptions. The module `plain_types` is a fast path
for the most common types. The module `rare_types` covers types that dnspython does not parse the way BIND
does.

Any type can also be written in the generic form of RFC 3597 §5: `TYPE65280 \\# 3 abcdef`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import dns.name
import dns.rdata
import dns.rdataclass
import dns.rdatatype
from dns.exception import DNSException

from aspen.dns.text import svcb
from aspen.dns.text.location import read_location
from aspen.dns.text.mnemonics import ALGORITHMS, resolve_mnemonics
from aspen.dns.text.plain_types import PLAIN_READERS, PLAIN_WRITERS
from aspen.dns.text.rare_types import RARE_TYPES, read_rare, write_rare
from aspen.dns.text.tokens import decode_word, split_words
from aspen.dns.text.type_checks import BIND_CHECKED_TYPES, MIN_RDATA_BYTES, check_like_bind
from aspen.dns.wire.message import ALIAS, CNAME, DS, OPT
from aspen.dns.wire.name import ROOT
from aspen.dns.wire.rdata import decompress_rdata
from aspen.errors import InputError, ZoneRuleError, with_advice

RDATA: Final = "rdata"
"""The name of the zone rule that requires RDATA to be valid for its type."""
_IN: Final = dns.rdataclass.IN
_STYLE: Final = dns.rdata.RdataStyle(base64_chunk_size=0, hex_chunk_size=0)
_RARE_NAMES: Final = {number: name for name, (number, _) in RARE_TYPES.items()}
_UPPER_CASE_TYPES: Final = frozenset({43, 44, 51, 52, 53, 59, 63, 32_769})
"""Types with hexadecimal data that dig prints in upper case, such as DS, SSHFP and TLSA."""
_EMPTY_PARAMETER: Final = re.compile(r"\A([a-z0-9-]+)=\Z", re.IGNORECASE | re.ASCII)
"""Matches an SVCB parameter that ends with `=` and has no value, such as `no-default-alpn=`."""
_GENERIC_ONLY_TYPES: Final = {"UINFO": 100, "UID": 101, "GID": 102}
"""Registered types that can only be written in the generic form."""
ALIASES: Final = frozenset({"ALIAS", "ANAME"})
"""The type names that other servers use for ALIAS records (see `aspen.zones.aliases.reader`)."""
_UNKNOWN_TYPE_HINTS: Final = {
    "AWS": "only a Route 53 alias for A or AAAA records can become an `ALIAS`: write the records themselves",
}
_PARSE_ERRORS: Final = (InputError, DNSException, ValueError, LookupError, ArithmeticError, struct.error)


# --- types ------------------------------------------------------------------------------------


@lru_cache  # Imports call this for every record.
def type_number(text: str) -> int:
    """Return the number of a record type. Raises `InputError` if it is unknown or can't appear in a zone."""
    name = text.upper()
    if name in RARE_TYPES:
        return RARE_TYPES[name][0]
    if name in _GENERIC_ONLY_TYPES:
        return _GENERIC_ONLY_TYPES[name]
    try:
        number = int(dns.rdatatype.from_text(name))
    except ValueError, DNSException:
        if name in ALIASES:
            advice = " (create an ALIAS with `aspen record set`)"
            raise InputError(with_advice(f"unknown record type {text!r}", advice)) from None
        hint = _UNKNOWN_TYPE_HINTS.get(name, "any type can be written as TYPEnnn \\# length hex")
        raise InputError(f"unknown record type {text!r} ({hint})") from None
    if number in (0, OPT) or 128 <= number <= 255:  # Query types and meta types.
        raise InputError(f"{name} is not a record type that can be stored in a zone (RFC 6895 §3.1)")
    return number


@lru_cache  # Listings call this for every RRset.
def type_name(number: int) -> str:
    if number == ALIAS:
        return "ALIAS"
    return _RARE_NAMES.get(number) or dns.rdatatype.to_text(dns.rdatatype.RdataType.make(number))


# --- text → wire ------------------------------------------------------------------------------


def parse_rdata(rrtype: int, words: Sequence[str], origin: bytes, *, stored: bool = False) -> bytes:
    """Parse the words of a record's data and return uncompressed RDATA. Names are relative to `origin`.

    Set `stored` if the words identify an existing record, for example to delete it. Data in the generic form
    is then not validated, because the record may predate the current checks.

    Raises `InputError` if the data is invalid, or its subclass `ZoneRuleError` if the data could be parsed
    but its values are not allowed.
    """
    is_generic_form = len(words) > 1 and words[0] == "\\#" and words[1].isdigit()
    if is_generic_form:
        octets = _parse_generic(words)
        if not stored:
            check_rdata(rrtype, octets)
        return octets
    fast_parser = PLAIN_READERS.get(rrtype)
    if fast_parser is not None and (fast_rdata := fast_parser(words, origin)) is not None:
        return fast_rdata
    name = type_name(rrtype)
    try:
        words = resolve_mnemonics(rrtype, words)
        if name in RARE_TYPES:
            rdata = read_rare(name, words, origin)
        elif name == "LOC":
            rdata = read_location(words)
        else:
            rdata = _parse_with_dnspython(rrtype, _adapt_for_dnspython(name, words), origin)
        if name in BIND_CHECKED_TYPES or name in MIN_RDATA_BYTES or rrtype in svcb.SVCB_TYPES:
            _validate_wire(rrtype, rdata)
        return rdata
    except InputError as error:
        raise ZoneRuleError(RDATA, f"invalid {name} data: {error}") from None
    except _PARSE_ERRORS as error:
        reason = _describe_error(rrtype, name, words, error)
        # dnspython raises ValueError for fields that it has parsed but that are invalid or inconsistent.
        if ValueError in (type(error), type(error.__cause__)):
            raise ZoneRuleError(RDATA, reason) from None
        raise InputError(reason) from None


def _parse_generic(words: Sequence[str]) -> bytes:
    """Parse the generic form of RFC 3597 §5."""
    try:
        octets = bytes.fromhex("".join(words[2:]))
        length = int(words[1])
    except ValueError, IndexError:
        raise InputError("generic data must be written as \\# length hex") from None
    if length != len(octets):
        raise InputError(f"\\# declares {length} octets, but {len(octets)} follow")
    return octets


def _adapt_for_dnspython(name: str, words: Sequence[str]) -> str:
    """Join the words for dnspython, rewriting syntax that name servers accept and dnspython doesn't."""
    match name, words:
        case "WKS" | "NSAP", _:
            return " ".join(words).lower()
        case "SVCB" | "HTTPS", _:  # A parameter without a value may end with `=` (RFC 9460 §2.1).
            return " ".join(_EMPTY_PARAMETER.sub(r"\1", word) for word in words)
        case "NID" | "L64", [preference, groups]:  # Leading zeros are optional (RFC 6742 §2.1.2, §2.3.2).
            return f"{preference} " + ":".join(group and group.zfill(4) for group in groups.split(":"))
    return " ".join(words)


def _parse_with_dnspython(rrtype: int, text: str, origin: bytes) -> bytes:
    if not text.isascii():
        # dnspython would apply IDNA to non-ASCII characters, but in a zone file they are raw bytes.
        octets = text.encode("utf-8", "surrogateescape")
        text = "".join(chr(octet) if octet < 0x80 else f"\\{octet:03d}" for octet in octets)
    if rrtype not in svcb.SVCB_TYPES:
        return _from_text(rrtype, text, origin)
    return svcb.restore_rdata(text, _from_text(rrtype, svcb.text_for_dnspython(text), origin))


def _from_text(rrtype: int, text: str, origin: bytes) -> bytes:
    origin_name, _ = dns.name.from_wire(origin, 0)
    parsed = dns.rdata.from_text(
        _IN, dns.rdatatype.RdataType.make(rrtype), text, origin_name, relativize=False
    )
    return parsed.to_wire() or b""


def _describe_error(rrtype: int, name: str, words: Sequence[str], error: Exception) -> str:
    """Build an error message from dnspython's exception, listing the fields that the type expects."""
    reason = _translate_error(error) or _find_escape_error(words)
    rdata_class = dns.rdata.get_rdata_class(_IN, dns.rdatatype.RdataType.make(rrtype))  # type: ignore[no-untyped-call]
    fields = () if rdata_class is dns.rdata.GenericRdata else getattr(rdata_class, "__slots__", ())
    data = " ".join(words)
    if len(data) > _QUOTED_CHARS:
        data = data[:_QUOTED_CHARS] + "…"
    message = f"{data!r} is not valid {name} data"
    if reason:
        message += f": {reason}"
    if fields:
        message += f" (expected fields: {', '.join(fields).replace('_', ' ')})"
    return message


def _find_escape_error(words: Sequence[str]) -> str:
    try:
        for word in words:
            decode_word(word)
    except InputError as error:
        return str(error)
    return ""


def _translate_error(error: Exception) -> str:
    reason = str(error).rstrip(".")
    for pattern, replacement in _ERROR_REWRITES:
        reason = re.sub(pattern, replacement, reason)
    return reason


_QUOTED_CHARS: Final = 80
"""The maximum length of the input that an error message quotes."""
_ERROR_REWRITES: Final = (
    (r'expected EOL or EOF, got \d+ "(.*)"', r"unexpected '\1' after the last field"),
    (r"expecting an identifier|expecting a string|Text input ended unexpectedly", "a field is missing"),
    (r"expecting an integer", "a number is missing"),
    (r"DNS TTL value is not well-formed", "a time is not well-formed"),
    (r"Odd number of hex.*|[Nn]on-hexadecimal .*", "expected an even number of hexadecimal digits"),
    (r"Only base64 data is allowed|Incorrect padding|Invalid base64.*", "not base64"),
    (r"generic rdata does not start with .*", r"generic data must be written as \\# length hex"),
    (r"duplicate key .*", "a parameter is given twice"),
    (r"Unknown SVCB ParamKey", "unknown service parameter"),
    (r"DNS message is malformed", "the fields don't match the data length"),
    (r"Text input is malformed|An? DNS error.*", ""),
)
"""Patterns in dnspython's error messages, and the clearer text that replaces them."""


# --- wire → text ------------------------------------------------------------------------------


def format_rdata(rrtype: int, rdata: bytes) -> str:
    """Format uncompressed RDATA as text.

    Falls back to the generic form if the data is invalid, or if its text would not parse to the same bytes.
    """
    if rrtype == ALIAS:
        rrtype = CNAME
    try:
        fast_formatter = PLAIN_WRITERS.get(rrtype)
        if fast_formatter is not None and (text := fast_formatter(rdata)) is not None:
            return text
        text = _format_typed(rrtype, rdata)
        if parse_rdata(rrtype, split_words(text), ROOT) == rdata:
            return text
    except _PARSE_ERRORS:
        pass
    return f"\\# {len(rdata)} {rdata.hex()}".rstrip()


def _format_typed(rrtype: int, rdata: bytes) -> str:
    name = type_name(rrtype)
    if name in RARE_TYPES:
        return write_rare(name, rdata)
    parsed = _from_wire(rrtype, rdata)
    text = parsed.to_styled_text(_STYLE)
    if rrtype in svcb.SVCB_TYPES:
        return svcb.restore_text(rdata, text)
    if name == "CERT":
        certificate_type, tag, algorithm, certificate = text.split(" ", 3)
        if algorithm not in ALGORITHMS:  # Other servers don't know dnspython's name, so write the number.
            algorithm_number = rdata[4]  # It follows the 16-bit type and key tag.
            return f"{certificate_type} {tag} {algorithm_number} {certificate}"
    return text.upper() if rrtype in _UPPER_CASE_TYPES else text


def _from_wire(rrtype: int, rdata: bytes) -> dns.rdata.Rdata:
    if rrtype in svcb.SVCB_TYPES:
        rdata = svcb.wire_for_dnspython(rdata)
    parsed = dns.rdata.from_wire(_IN, dns.rdatatype.RdataType.make(rrtype), rdata, 0, len(rdata))
    if parsed.to_wire() != rdata:
        raise ValueError("the data is not in its canonical wire format")
    return parsed


# --- validation -------------------------------------------------------------------------------

FULLY_PARSED_TYPES: Final = frozenset(PLAIN_WRITERS) - {DS}
"""Types that `read_rdata` validates completely, so that they need no further checks."""


def check_rdata(rrtype: int, rdata: bytes) -> None:
    """Validate RDATA in wire format as strictly as other name servers do. Raises `ZoneRuleError`.

    Call this for new records only. A zone may contain older records that would fail these checks.
    """
    try:
        _validate_wire(rrtype, rdata)
    except _PARSE_ERRORS as error:
        message = f"invalid {type_name(rrtype)} data"
        if reason := _translate_error(error):
            message += f": {reason}"
        raise ZoneRuleError(RDATA, message) from None


def _validate_wire(rrtype: int, rdata: bytes) -> None:
    if decompress_rdata(rdata, rrtype, 0, len(rdata)) != rdata:
        raise InputError("it contains a compressed name")
    if rrtype in FULLY_PARSED_TYPES:
        return
    name = type_name(rrtype)
    if len(rdata) < MIN_RDATA_BYTES.get(name, 0):
        raise InputError("its last field is empty")
    if name in RARE_TYPES:
        write_rare(name, rdata)
    else:
        _from_wire(rrtype, rdata)
    check_like_bind(name, rdata)
