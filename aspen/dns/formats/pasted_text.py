"""Parses records that a user has pasted, such as lines of a zone file or a provider's instructions.

The syntax is that of a zone file, but names and text are read as on the command line: the final dot of a full
name is optional, an address stands for its reverse name, and TXT data needs no quotes. After an `$ORIGIN`
line, the text is evidently a zone file, and so the standard rules apply.

A record without a TTL doesn't inherit that of the previous line. Unless there is a `$TTL`, it gets `NO_TTL`.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable
from typing import Final

from aspen.base.decoding import decode_text
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.text.lenient import NameQualifier
from aspen.dns.text.presentation import type_number
from aspen.dns.text.tokens import split_words
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.errors import InputError, MasterFileError

NO_TTL: Final = -1
"""The TTL of a record for which the text states none."""

_TXT: Final = type_number("TXT")
_TTL_OR_CLASS: Final = re.compile(r"\d[\dwdhms]*|IN", re.IGNORECASE | re.ASCII)
_UNQUOTED_TEXT: Final = re.compile(
    rf'((?:[^\s;$]\S*+)?[ \t]++(?:(?:{_TTL_OR_CLASS.pattern})[ \t]++){{0,2}}(?:TXT|SPF)[ \t]++)([^"(;].*)',
    re.IGNORECASE | re.ASCII,
)
"""Matches a TXT record without quotes. Group 1 is everything before the text, and group 2 is the text."""
_STRING_OR_UNICODE_SPACE: Final = re.compile(r'("(?:[^"\\\n]|\\.)*+"|;.*)|[^\S\x00-\x7f]')
"""Matches a Unicode space. Group 1 matches a quoted string or a comment, whose spaces must be kept."""
_TERMINAL_COLOR: Final = re.compile(r"\x1b\[[\d;]*m")
_TYPOGRAPHIC_QUOTES: Final = ("\u201c", "\u201d", "\u201e", "\u2018", "\u2019", "\u00ab")


def pasted_lines(data_untrusted: bytes) -> list[str]:
    """Decode pasted text into lines. Raises `NotText`.

    This removes what copying can add: a common indentation, no-break spaces between fields, and colors.
    """
    text = _TERMINAL_COLOR.sub("", decode_text(data_untrusted))
    text = _STRING_OR_UNICODE_SPACE.sub(lambda match: match[1] or " ", text)
    return textwrap.dedent(text).split("\n")


def check_quotes(text: str) -> None:
    """Raise `InputError` if a word processor has replaced the quotes around a text."""
    if text.startswith(_TYPOGRAPHIC_QUOTES):
        raise InputError(f'the text starts with the typographic quote {text[0]}: use " or no quotes')


class PastedTextReader(ZoneFileReader):
    """A zone file reader with the lenient rules of the command line."""

    def __init__(
        self, apex: bytes, qualifier: NameQualifier, on_error: Callable[[MasterFileError], None]
    ) -> None:
        super().__init__(apex, NO_TTL, on_error)
        self._qualifier = qualifier
        self._is_zone_file = False

    @property
    def line_number(self) -> int:
        """The number of the line that is being parsed."""
        return self._line_number

    def _apply_directive(self, name: str, arguments: list[str]) -> None:
        if name.upper() == "$ORIGIN" and len(arguments) == 1:
            arguments = [self._qualifier.qualify_owner(arguments[0])]
            self._is_zone_file = True
        super()._apply_directive(name, arguments)

    def _parse_line(self, line: str) -> ZoneFileRecord | None:
        is_lenient = not (self._is_zone_file or self._open_parentheses)
        if is_lenient and (match := _UNQUOTED_TEXT.fullmatch(line)):
            try:
                line = match[1] + self._quote(match[2])
            except InputError as error:
                self._on_error(MasterFileError(self._line_number, str(error)))
                return None
        return super()._parse_line(line)

    def _quote(self, text: str) -> str:
        check_quotes(text)
        if " ;" in text.replace("\t", " ") and self.on_warning is not None:
            reason = "the `;` is part of the text: to make it start a comment, put the text in quotes"
            self.on_warning(self._line_number, reason)
        return " ".join(split_user_data(_TXT, text))

    def _parse_record(
        self, words: list[str], omits_owner: bool, allow_alias: bool
    ) -> tuple[ZoneRecord, bool]:
        if not self._is_zone_file:
            self._last_ttl = None
            words = self._qualify(words, omits_owner)
        return super()._parse_record(words, omits_owner, allow_alias)

    def _qualify(self, words: list[str], omits_owner: bool) -> list[str]:
        """Apply the command line's rules to the names in the words of one record."""
        owner_count = 0 if omits_owner else 1
        position = owner_count
        while position < len(words) and _TTL_OR_CLASS.fullmatch(words[position]):
            position += 1
        if position == len(words) or words[-1].endswith(".@"):
            return words  # The zone file reader reports a missing type, and understands a final `@`.
        type_text = "ALIAS" if words[position].upper() == "ANAME" else words[position]
        name = name_to_text(self._apex) if omits_owner else words[0]
        owner, data = self._qualifier.read_record(name, type_text, " ".join(words[position + 1 :]))
        owners = [] if omits_owner else [owner]
        return [*owners, *words[owner_count : position + 1], *split_words(data)]
