"""Splits zone file text into words, and parses names, TTLs and character strings (RFC 1035 §5.1).

A word keeps its quotes and escapes until the parser knows which field it belongs to. Names and strings are
unescaped differently, and SVCB values have a second level of escaping for commas (RFC 9460 appendix A.1).
"""

from __future__ import annotations

import re
from typing import Final

from aspen.base.limits import DNS_NAME_BYTES, DNS_STRING_BYTES
from aspen.dns.wire.name import escapes, name_from_text
from aspen.errors import DnsWireError, InputError

_QUOTED: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"'
WORD: Final = re.compile(
    rf'{_QUOTED}|(?:[^\s"();\\]+|\\.|(?<==){_QUOTED})+|;.*|[()]|\S', re.ASCII | re.DOTALL
)
"""Matches one token of a zone file.

The pattern has five alternatives, in this order:

1. A quoted string, which may contain backslash escapes.
2. An unquoted word, which consists of ordinary characters and escapes. A quote normally starts a new word.
   Directly after `=`, a quoted string continues the current word, as in `alpn="h2"` (RFC 9460 §2.1).
3. A comment, from `;` to the end of the text.
4. A parenthesis.
5. A stray quote or backslash, which callers reject.
"""
_TTL: Final = re.compile(r"(?:\d+[wdhms])+", re.IGNORECASE)
_TTL_PART: Final = re.compile(r"(\d+)([wdhms])", re.IGNORECASE)
_TTL_UNITS: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_TTL_MAX: Final = 2**32 - 1
_TTL_MAX_CHARS: Final = 40
_ESCAPE: Final = re.compile(rb"\\(\d{3}|.)", re.DOTALL)
_QUOTED_ESCAPES: Final = escapes('"\\') | {ord(" "): " "}
"""The escapes for a quoted string. `escapes` would escape spaces too, which is unnecessary inside quotes."""


def tokenize(text: str) -> list[str]:
    """Split text into the tokens that `WORD` describes."""
    return WORD.findall(text)


def split_words(text: str) -> list[str]:
    """Split one record into its raw words, dropping parentheses and comments.

    Raises `InputError` if a quote isn't closed.
    """
    words = []
    for word in tokenize(text):
        if word.startswith(";"):
            break
        if word in ("(", ")"):
            continue
        if word in ('"', "\\"):
            raise InputError("a quote is not closed, or the text ends with a backslash")
        words.append(word)
    return words


def is_quoted(word: str) -> bool:
    return word.startswith('"')


def decode_word(word: str) -> bytes:
    """Remove a word's quotes, resolve its escapes, and return the resulting bytes. Raises `InputError`."""
    if is_quoted(word):
        word = word[1:-1]
    octets = word.encode("utf-8", "surrogateescape")
    return _ESCAPE.sub(_resolve_escape, octets) if "\\" in word else octets


def _resolve_escape(match: re.Match[bytes]) -> bytes:
    escaped = match[1]
    if len(escaped) < 3:
        if escaped.isdigit():
            raise InputError(
                f"\\{escaped.decode()} is not a valid escape: a numeric escape must have three digits"
            )
        return escaped
    if int(escaped) > 255:
        raise InputError(f"the escape \\{escaped.decode()} is out of range (0 to 255)")
    return bytes((int(escaped),))


def character_string(octets: bytes) -> bytes:
    """Encode a character string with its length prefix (RFC 1035 §3.3). Raises `InputError` if too long."""
    if len(octets) > DNS_STRING_BYTES:
        raise InputError(
            f"a string has {len(octets)} bytes, but the limit is {DNS_STRING_BYTES}; "
            "split it into several quoted strings"
        )
    return bytes((len(octets),)) + octets


def quote_string(value: bytes) -> str:
    """Format a character string in quotes, escaping unprintable bytes as \\DDD."""
    return '"' + value.decode("latin-1").translate(_QUOTED_ESCAPES) + '"'


def parse_ttl(text: str) -> int:
    """Parse a number of seconds, or a duration in BIND's syntax such as `1h30m`. Raises `InputError`."""
    if not text.isascii() or len(text) > _TTL_MAX_CHARS or not (text.isdigit() or _TTL.fullmatch(text)):
        raise InputError(f"{text!r} is not a valid duration (examples: 3600, 1h, 1w2d)")
    if text.isdigit():
        seconds = int(text)
    else:
        seconds = sum(int(number) * _TTL_UNITS[unit.lower()] for number, unit in _TTL_PART.findall(text))
    if seconds > _TTL_MAX:
        raise InputError(f"{text} is more than {_TTL_MAX} seconds")
    return seconds


def _has_final_dot(name: str) -> bool:
    """Return True if a name ends with a dot that isn't escaped."""
    if not name.endswith("\\."):
        return name.endswith(".")
    stem = name.removesuffix(".")
    backslashes = len(stem) - len(stem.rstrip("\\"))
    return backslashes % 2 == 0


def strip_origin_label(text: str) -> str:
    """Convert a name such as `_sip._tls.@`, as some providers write it, to the relative name `_sip._tls`.

    The standard reading is a label that consists of `@`. That label can still be written as `\\@`.
    """
    relative = text.removesuffix("@")
    if relative != text and relative != "." and _has_final_dot(relative):
        return relative.removesuffix(".")
    return text


def parse_name(text: str, origin: bytes) -> bytes:
    """Parse a name to wire format. `@` is the origin, and a name without a trailing dot is relative to it.

    Raises `InputError`.
    """
    if text == "@":
        return origin
    if is_quoted(text) and len(text) > 1 and text.endswith('"'):
        text = text[1:-1]
    try:
        name = name_from_text(text)
    except (DnsWireError, UnicodeEncodeError) as error:
        raise InputError(str(error)) from None
    if not _has_final_dot(text):
        name = name[:-1] + origin  # Replace the root label.
    if len(name) > DNS_NAME_BYTES:
        raise InputError(f"a name is longer than {DNS_NAME_BYTES} octets")
    return name
