"""RDATA as text, and back (RFC 1035 §5.1, RFC 3597 §5, and each type's own RFC), by dnspython.

`plain_types` handles the most frequent types faster than dnspython, with the same results, which a test
checks. `rare_types` has the types that BIND knows and dnspython doesn't. Any type can also be written as
octets: `TYPE65280 \\# 3 abcdef`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from typing import Final

import dns.name
import dns.rdata
import dns.rdataclass
import dns.rdatatype
from dns.exception import DNSException

from aspen.dns.text import svcb
from aspen.dns.text.location import read_location
from aspen.dns.text.mnemonics import ALGORITHMS, with_numbers
from aspen.dns.text.plain_types import DELEGATION_SIGNER, PLAIN_READERS, PLAIN_WRITERS
from aspen.dns.text.rare_types import RARE_TYPES, read_rare, write_rare
from aspen.dns.text.tokens import octets_of, split_words
from aspen.dns.text.type_checks import CHECKED_FURTHER, LEAST_OCTETS, check_further
from aspen.dns.wire.message import ALIAS, CNAME, OPT
from aspen.dns.wire.name import ROOT
from aspen.dns.wire.rdata import read_rdata
from aspen.errors import InputError, ZoneRuleError

RDATA: Final = "rdata"
"""The name of the rule that RDATA fits its type."""
_IN: Final = dns.rdataclass.IN
_STYLE: Final = dns.rdata.RdataStyle(base64_chunk_size=0, hex_chunk_size=0)
_RARE_NAMES: Final = {number: name for name, (number, _) in RARE_TYPES.items()}
_UPPER_CASE: Final = frozenset({43, 44, 51, 52, 53, 59, 63, 32_769})
"""Types with hexadecimal data, which dig prints in capitals: DS, SSHFP, TLSA, …"""
_SERVICES: Final = frozenset({64, 65})
"""SVCB and HTTPS."""
_VALUELESS: Final = re.compile(r"\A([a-z0-9-]+)=\Z", re.IGNORECASE | re.ASCII)
_WITHOUT_TEXT: Final = {"UINFO": 100, "UID": 101, "GID": 102}
"""Registered types whose data has no text form but octets."""
ALIASES: Final = frozenset({"ALIAS", "ANAME"})
"""What other servers write for `aspen.zones.edit.aliases`."""
_HINTS: Final = {
    **dict.fromkeys(ALIASES, "`aspen record set` gives a name the addresses of another one"),
    "AWS": "an alias of Route 53: write `ALIAS` and a name that the cluster holds, or `CNAME`",
}
_NOT_ITS_DATA: Final = (InputError, DNSException, ValueError, LookupError, ArithmeticError, struct.error)


# --- types ------------------------------------------------------------------------------------


def type_number(text: str) -> int:
    """The number of a type that can be stored. Raises `InputError`."""
    name = text.upper()
    if name in RARE_TYPES:
        return RARE_TYPES[name][0]
    if name in _WITHOUT_TEXT:
        return _WITHOUT_TEXT[name]
    try:
        number = int(dns.rdatatype.from_text(name))
    except (ValueError, DNSException):
        hint = _HINTS.get(name, "any type can be written as TYPEnnn \\# length hex")
        raise InputError(f"unknown record type {text!r} ({hint})") from None
    if number in (0, OPT) or 128 <= number <= 255:
        raise InputError(f"{name} is not a type of record that can be stored (RFC 6895 §3.1)")
    return number


def type_name(number: int) -> str:
    if number == ALIAS:
        return "ALIAS"
    return _RARE_NAMES.get(number) or dns.rdatatype.to_text(dns.rdatatype.RdataType.make(number))


# --- text → wire ------------------------------------------------------------------------------


def parse_rdata(rrtype: int, words: Sequence[str], origin: bytes, *, stored: bool = False) -> bytes:
    """Read the RDATA in `words`. Relative names are completed with `origin`, and names aren't compressed.

    Raises `InputError` if the data doesn't fit the type; if it is readable, this is a `ZoneRuleError`. Octets
    aren't checked if they refer to a record that is `stored`.
    """
    if len(words) > 1 and words[0] == "\\#" and words[1].isdigit():
        octets = _octets(words)
        if not stored:
            check_rdata(rrtype, octets)
        return octets
    plain = PLAIN_READERS.get(rrtype)
    if plain is not None and (quick := plain(words, origin)) is not None:
        return quick
    name = type_name(rrtype)
    try:
        words = with_numbers(rrtype, words)
        if name in RARE_TYPES:
            rdata = read_rare(name, words, origin)
        elif name == "LOC":
            rdata = read_location(words)
        else:
            rdata = _by_dnspython(rrtype, _adapted(name, words), origin)
        if name in CHECKED_FURTHER or name in LEAST_OCTETS or rrtype in _SERVICES:
            _check(rrtype, rdata)
        return rdata
    except InputError as error:
        raise ZoneRuleError(RDATA, f"no {name} data: {error}") from None
    except _NOT_ITS_DATA as error:
        reason = _what_is_wrong(rrtype, name, words, error)
        if ValueError in (type(error), type(error.__cause__)):  # it was read, and doesn't fit together
            raise ZoneRuleError(RDATA, reason) from None
        raise InputError(reason) from None


def _octets(words: Sequence[str]) -> bytes:
    try:
        octets = bytes.fromhex("".join(words[2:]))
        length = int(words[1])
    except (ValueError, IndexError):
        raise InputError("octets are written as \\# length hex") from None
    if length != len(octets):
        raise InputError(f"\\# says {length} octets, but there are {len(octets)}")
    return octets


def _adapted(name: str, words: Sequence[str]) -> str:
    """The text for dnspython, without the forms that only name servers read."""
    match name, words:
        case "WKS" | "NSAP", _:
            return " ".join(words).lower()
        case "SVCB" | "HTTPS", _:  # a parameter without a value may have its equals sign (RFC 9460 §2.1)
            return " ".join(_VALUELESS.sub(r"\1", word) for word in words)
        case "NID" | "L64", [preference, groups]:  # zeros in front may be left out (RFC 6742 §2.1.2, §2.3.2)
            return f"{preference} " + ":".join(group and group.zfill(4) for group in groups.split(":"))
    return " ".join(words)


def _by_dnspython(rrtype: int, text: str, origin: bytes) -> bytes:
    if not text.isascii():
        # dnspython takes other characters for international names; to master files they are octets.
        octets = text.encode("utf-8", "surrogateescape")
        text = "".join(chr(octet) if octet < 0x80 else f"\\{octet:03d}" for octet in octets)
    if rrtype not in _SERVICES:
        return _from_text(rrtype, text, origin)
    return svcb.restored(text, _from_text(rrtype, svcb.text_for_dnspython(text), origin))


def _from_text(rrtype: int, text: str, origin: bytes) -> bytes:
    under, _ = dns.name.from_wire(origin, 0)
    parsed = dns.rdata.from_text(_IN, dns.rdatatype.RdataType.make(rrtype), text, under, relativize=False)
    return parsed.to_wire() or b""


def _what_is_wrong(rrtype: int, name: str, words: Sequence[str], error: Exception) -> str:
    """Rewrite dnspython's error message, and add the fields of the type."""
    reason = _in_our_words(error) or _wrong_escape(words)
    kind = dns.rdata.get_rdata_class(_IN, dns.rdatatype.RdataType.make(rrtype))  # type: ignore[no-untyped-call]
    fields = () if kind is dns.rdata.GenericRdata else getattr(kind, "__slots__", ())
    shown = " ".join(words)
    data = repr(shown if len(shown) <= _SHOWN else shown[:_SHOWN] + "…") if shown else "nothing"
    has = f" (it has: {', '.join(fields).replace('_', ' ')})" if fields else ""
    return f"{data} is no {name} data{': ' + reason if reason else ''}{has}"


def _wrong_escape(words: Sequence[str]) -> str:
    try:
        for word in words:
            octets_of(word)
    except InputError as error:
        return str(error)
    return ""


def _in_our_words(error: Exception) -> str:
    reason = str(error).rstrip(".")
    for pattern, ours in _REASONS:
        reason = re.sub(pattern, ours, reason)
    return reason


_SHOWN: Final = 80
_REASONS: Final = (
    (r'expected EOL or EOF, got \d+ "(.*)"', r"'\1' is too much"),
    (r"expecting an identifier|expecting a string|Text input ended unexpectedly", "a field is missing"),
    (r"expecting an integer", "a number is missing"),
    (r"DNS TTL value is not well-formed", "a time is not well-formed"),
    (r"Odd-length string|non-hexadecimal number found.*", "not whole octets in hexadecimal"),
    (r"Only base64 data is allowed|Incorrect padding|Invalid base64.*", "not base64"),
    (r"generic rdata does not start with .*", r"octets are written as \\# length hex"),
    (r"duplicate key .*", "a parameter is given twice"),
    (r"Unknown SVCB ParamKey", "an unknown service parameter"),
    (r"DNS message is malformed", "its fields don't fit its length"),
    (r"Text input is malformed|An? DNS error.*", ""),
)


# --- wire → text ------------------------------------------------------------------------------


def format_rdata(rrtype: int, rdata: bytes) -> str:
    """The text of uncompressed RDATA. If it doesn't fit its type, it is written as octets."""
    if rrtype == ALIAS:
        rrtype = CNAME
    try:
        plain = PLAIN_WRITERS.get(rrtype)
        if plain is not None and (text := plain(rdata)) is not None:
            return text
        text = _written(rrtype, rdata)
        if parse_rdata(rrtype, split_words(text), ROOT) == rdata:
            return text
    except _NOT_ITS_DATA:
        pass
    return f"\\# {len(rdata)} {rdata.hex()}".rstrip()


def _written(rrtype: int, rdata: bytes) -> str:
    name = type_name(rrtype)
    if name in RARE_TYPES:
        return write_rare(name, rdata)
    parsed = _parsed(rrtype, rdata)
    text = parsed.to_styled_text(_STYLE)
    if rrtype in _SERVICES:
        return svcb.restored_text(rdata, text)
    if name == "CERT":
        kind, tag, algorithm, certificate = text.split(" ", 3)
        if algorithm not in ALGORITHMS:  # dnspython has names of its own
            return f"{kind} {tag} {rdata[4]} {certificate}"
    return text.upper() if rrtype in _UPPER_CASE else text


def _parsed(rrtype: int, rdata: bytes) -> dns.rdata.Rdata:
    if rrtype in _SERVICES:
        rdata = svcb.wire_for_dnspython(rdata)
    parsed = dns.rdata.from_wire(_IN, dns.rdatatype.RdataType.make(rrtype), rdata, 0, len(rdata))
    if parsed.to_wire() != rdata:
        raise ValueError("not in the form in which it is sent")
    return parsed


# --- is it data of its type? --------------------------------------------------------------------

CHECKED_BY_FORM: Final = frozenset(PLAIN_WRITERS) - {DELEGATION_SIGNER}
"""Types that `read_rdata` checks completely."""


def check_rdata(rrtype: int, rdata: bytes) -> None:
    """Check whether RDATA in wire form fits its type, by the rules of other name servers.

    Raises `ZoneRuleError`. Call it for new records only: zones may have older ones that break these rules.
    """
    try:
        _check(rrtype, rdata)
    except _NOT_ITS_DATA as error:
        reason = _in_our_words(error)
        raise ZoneRuleError(RDATA, f"no {type_name(rrtype)} data{': ' + reason if reason else ''}") from None


def _check(rrtype: int, rdata: bytes) -> None:
    fields = read_rdata(rdata, rrtype, 0, len(rdata))
    if b"".join(octets for _, octets in fields) != rdata:
        raise InputError("a name in it is compressed")
    if rrtype in CHECKED_BY_FORM:
        return
    name = type_name(rrtype)
    if len(rdata) < LEAST_OCTETS.get(name, 0):
        raise InputError("its last field is empty")
    if name in RARE_TYPES:
        write_rare(name, rdata)
    else:
        _parsed(rrtype, rdata)
    check_further(name, rdata)
