"""Splits record data that a user has entered on the command line, in an API request, or for a pkarr packet.

The syntax is that of a zone file, with one difference that most DNS providers share: text needs no quotes, so
`v=DMARC1; p=none` is a single string. For the same reason, `;` does not start a comment.
"""

from __future__ import annotations

import re
import string
from typing import Final

from aspen.dns.text.tokens import WORD, decode_word, quote_string, split_words
from aspen.errors import InputError

_TEXT_TYPES: Final = frozenset({16, 99})
"""TXT and SPF, whose data is any number of strings."""
_CAA: Final = 257
_GENERIC_FORM: Final = re.compile(r"\\#\s+\d", re.ASCII)
"""The start of the generic form, which any type can use (RFC 3597 §5)."""
_QUOTED: Final = re.compile(r'\(?\s*"', re.ASCII)
_CAA_FIELDS: Final = re.compile(r"([^\s;]+)\s+([^\s;]+)\s+(.+)", re.ASCII | re.DOTALL)
"""The flags, tag and value of a CAA record (RFC 8659 §4.1.1)."""
_ESCAPED_LETTER: Final = re.compile(r"(?<!\\)(?:\\\\)*\\[a-z]", re.ASCII | re.IGNORECASE)
"""A backslash before a letter. A zone file parser would drop the backslash, which is never intended."""
_COMMENTED: Final = re.compile(
    r'(\(?\s*+(?:"(?:[^"\\]|\\.)*+"\s*+)++\)?+\s*+)(?<=[\s)]);[^"]*', re.ASCII | re.DOTALL
)
"""Matches quoted strings followed by a comment, as in the output of `opendkim-genkey`.

Group 1 is the text before the comment: one or more quoted strings, optionally in parentheses.
"""

_SUGGESTION_CHARS: Final = 200
"""The maximum length of the corrected data that an error message suggests."""


def split_user_data(rrtype: int, data: str) -> list[str]:
    """Split a record's data into words for `presentation.parse_rdata`. Raises `InputError`."""
    data = data.strip(string.whitespace)
    if data and not _GENERIC_FORM.match(data):
        if rrtype in _TEXT_TYPES:
            return _split_text(data)
        if rrtype == _CAA and (match := _CAA_FIELDS.fullmatch(data)):
            flags, tag, value = match.groups()
            return [flags, tag, *_split_text(value)]
    return _split_fields(data)


def _split_text(data: str) -> list[str]:
    """Split quoted text into its strings. Unquoted text becomes a single string."""
    if _ESCAPED_LETTER.search(data):
        raise InputError("write `\\\\` for a backslash in a text")
    if not _QUOTED.match(data):
        return [quote_string(decode_word(f'"{data}"'))]
    commented = _COMMENTED.fullmatch(data)
    return _split_fields(data if commented is None else commented[1])


def _split_fields(data: str) -> list[str]:
    """Split data into words, rejecting a `;` that a zone file parser would treat as a comment."""
    for match in WORD.finditer(data):
        if match.group().startswith(";"):
            before = data[: match.start()].rstrip()
            suggestion = f" (`{before}`)" if len(before) <= _SUGGESTION_CHARS else ""
            raise InputError(
                "an unquoted `;` does not start a comment here; "
                f"put the field in quotes, or remove the `;` and everything after it{suggestion}"
            )
    return split_words(data)
