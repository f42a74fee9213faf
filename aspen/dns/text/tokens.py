"""The words of master files: names, times and character strings (RFC 1035 §5.1). Pure.

A word is kept as written until its field is known: the escapes of names differ from those of strings, and
in SVCB records a comma has escapes of its own (RFC 9460 appendix A.1).
"""

from __future__ import annotations

import re
from typing import Final

from aspen.dns.wire.name import escapes, name_from_text, read_rdata_name
from aspen.errors import DnsWireError, InputError
from aspen.limits import DNS_STRING_BYTES

WORD: Final = re.compile(
    r'"(?:[^"\\]|\\.)*"|(?:[^\s"();\\]|\\.|(?<==)"(?:[^"\\]|\\.)*")+|;.*|[()]|\S', re.ASCII | re.DOTALL
)
"""A word, a parenthesis or a comment. Quotes begin a word of their own, but after `=` they go on with it
(RFC 9460 §2.1)."""
_TTL: Final = re.compile(r"\d+|(?:\d+[wdhms])+", re.IGNORECASE)
_TTL_PART: Final = re.compile(r"(\d+)([wdhms]?)", re.IGNORECASE)
_TTL_UNITS: Final = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_TTL_MAX: Final = 2**32 - 1
_FINAL_DOT: Final = re.compile(r"(?<!\\)(?:\\\\)*\.\Z")
_ESCAPE: Final = re.compile(rb"\\(\d{3}|.)", re.DOTALL)
_IN_QUOTES: Final = escapes('"\\') | {ord(" "): " "}


def split_words(text: str) -> list[str]:
    """The words of one record as they are written, without parentheses and comments.

    Raises `InputError` if a quote isn't closed.
    """
    words = []
    for match in WORD.finditer(text):
        word = match.group()
        if word.startswith(";"):
            break
        if word in ("(", ")"):
            continue
        if word in ('"', "\\"):
            raise InputError("a quote is not closed, or a backslash stands at the end")
        words.append(word)
    return words


def is_quoted(word: str) -> bool:
    return word.startswith('"')


def octets_of(word: str) -> bytes:
    """The octets of a word, without quotes and escapes. Raises `InputError`."""
    if is_quoted(word):
        word = word[1:-1]
    octets = word.encode("utf-8", "surrogateescape")
    return _ESCAPE.sub(_resolved, octets) if b"\\" in octets else octets


def _resolved(match: re.Match[bytes]) -> bytes:
    escaped = match[1]
    if len(escaped) < 3:
        if escaped.isdigit():
            raise InputError(
                f"\\{escaped.decode()} is no escape: a backslash is followed by three digits, or none"
            )
        return escaped
    if int(escaped) > 255:
        raise InputError(f"the escape \\{escaped.decode()} is more than one octet")
    return bytes((int(escaped),))


def character_string(octets: bytes) -> bytes:
    """The wire form of a character string (RFC 1035 §3.3). Raises `InputError`."""
    if len(octets) > DNS_STRING_BYTES:
        raise InputError(
            f"a string of {len(octets)} bytes; one has at most {DNS_STRING_BYTES}: write several in quotes"
        )
    return bytes((len(octets),)) + octets


def quote_string(value: bytes) -> str:
    """A character string in quotes: unprintable octets as \\DDD."""
    return '"' + value.decode("latin-1").translate(_IN_QUOTES) + '"'


def parse_ttl(text: str) -> int:
    """Seconds, as a number or with units as BIND takes them: `1h30m`, `2W`. Raises `InputError`."""
    if not text.isascii() or len(text) > 40 or not _TTL.fullmatch(text):
        raise InputError(f"{text!r} is not a time in seconds (as in 3600, 1h, 1w2d)")
    seconds = sum(int(number) * _TTL_UNITS[unit.lower()] for number, unit in _TTL_PART.findall(text))
    if seconds > _TTL_MAX:
        raise InputError(f"{text} is more than {_TTL_MAX} seconds")
    return seconds


def parse_name(text: str, origin: bytes) -> bytes:
    """A wire name from master-file text: `@` is the origin, and a name without a final dot is below it.

    Raises `InputError`.
    """
    if text == "@":
        return origin
    if len(text) > 1 and text[0] == text[-1] == '"':
        text = text[1:-1]
    try:
        name = name_from_text(text)
        if not _FINAL_DOT.search(text):
            name = name[:-1] + origin
        read_rdata_name(name, 0)  # within the limits?
    except (DnsWireError, UnicodeEncodeError) as error:
        raise InputError(str(error)) from None
    return name
