"""Reads the data of one record as people type it: at the command line, over HTTP, in Python, for pkarr.

It is read as in a master file, except that a text needs no quotes, as with most DNS providers: `v=DMARC1;
p=none` is one text. So `;` doesn't begin a comment.
"""

from __future__ import annotations

import re
import string
from typing import Final

from aspen.dns.text.tokens import WORD, octets_of, quote_string, split_words
from aspen.errors import InputError

_TEXTS: Final = frozenset({16, 99})
"""TXT and SPF: any number of strings, which their readers join."""
_CAA: Final = 257
_OCTETS: Final = re.compile(r"\\#\s+\d", re.ASCII)
"""Data as octets, for any type (RFC 3597 §5)."""
_QUOTED: Final = re.compile(r'\(?\s*"', re.ASCII)
_PROPERTY: Final = re.compile(r"([^\s;]+)\s+([^\s;]+)\s+(.+)", re.ASCII | re.DOTALL)
"""Flags, tag and value of a CAA record (RFC 8659 §4.1.1)."""
_ESCAPED_LETTER: Final = re.compile(r"(?<!\\)(?:\\\\)*\\[a-z]", re.ASCII | re.IGNORECASE)
"""In master files it means the letter, which nobody writes so on purpose."""
_COMMENTED: Final = re.compile(
    r'(\(?\s*+(?:"(?:[^"\\]|\\.)*+"\s*+)++\)?+\s*+)(?<=[\s)]);[^"]*', re.ASCII | re.DOTALL
)
"""Quoted strings with a comment after them, as `opendkim-genkey` writes them."""

_SHOWN_CHARS: Final = 200


def typed_words(rrtype: int, data: str) -> list[str]:
    """The words of a record's data, for `presentation.parse_rdata`. Raises `InputError`."""
    data = data.strip(string.whitespace)
    if data and not _OCTETS.match(data):
        if rrtype in _TEXTS:
            return _texts(data)
        if rrtype == _CAA and (found := _PROPERTY.fullmatch(data)):
            flags, tag, value = found.groups()
            return [flags, tag, *_texts(value)]
    return _words(data)


def _texts(data: str) -> list[str]:
    """The quoted strings, or the whole data as one string."""
    if _ESCAPED_LETTER.search(data):
        raise InputError("write `\\\\` for a backslash in a text")
    if not _QUOTED.match(data):
        return [quote_string(octets_of(f'"{data}"'))]
    commented = _COMMENTED.fullmatch(data)
    return _words(data if commented is None else commented[1])


def _words(data: str) -> list[str]:
    for match in WORD.finditer(data):
        if match.group().startswith(";"):
            before = data[: match.start()].rstrip()
            only = f" (`{before}`)" if len(before) <= _SHOWN_CHARS else ""
            raise InputError(
                "a `;` outside quotes begins no comment here: "
                f"put the field that it belongs to in quotes, or leave it off with what follows{only}"
            )
    return split_words(data)
