"""An incremental parser for zone files (RFC 1035 §5).

An *entry* is one line, or several lines that are joined by parentheses. It is either a directive or a record
of the form `[owner] [TTL] [class] type RDATA`, where the TTL and the class may be swapped. A line that starts
with whitespace reuses the previous owner. `;` starts a comment, and `\\X` and `\\DDD` are escapes.

As in BIND, a record without a TTL gets the value of `$TTL` (RFC 2308 §4), or else the last explicit TTL
(RFC 1035 §5.1). If neither is available for the SOA record, the SOA's MINIMUM field is used as if it had been
set with `$TTL`. Windows DNS writes such files.

A comment on the lines of a record is a comment on its RRset. Disabled records, and comments that have no
record, are written on lines that start with `;aspen-disabled` and `;aspen-comment`. The export
of private records has an `;aspen-view` line (see `export_marker`).

ALIAS and ANAME records are accepted. `dialects` interprets what other programs add to the syntax.

`$INCLUDE` is rejected, because it would read files on the server. Instead, the command-line client inlines
the included file between the markers `$INCLUDED` and `$INCLUDED end`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from aspen.base.decoding import NotText, TextDecoder
from aspen.base.limits import ALIAS_TTL_S, ZONE_FILE_ENTRY_BYTES
from aspen.dns.formats.dialects import Dialects
from aspen.dns.formats.generate import expand_generate
from aspen.dns.text.lenient import ROUTE_53_STAR
from aspen.dns.text.presentation import ALIASES, parse_rdata, type_number
from aspen.dns.text.svcb import SVCB_TYPES, remove_automatic_hints
from aspen.dns.text.tokens import parse_name, parse_ttl, split_words, strip_origin_label, tokenize
from aspen.dns.wire.message import ALIAS, NS, PTR, SOA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.dormant_marks import DORMANT_MARKER, DormantMarks
from aspen.dns.zones.export_marker import MARKER_PREFIX
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import (
    ALIAS_PREFIX,
    COMMENT_MARKER,
    DISABLED_MARKER,
    ZoneFileAnnotation,
    ZoneFileRecord,
)
from aspen.errors import InputError, MasterFileError, Message, ZoneRuleError
from aspen.operations.zone_data import Comment, RecordChange

_NOT_UTF8: Final = re.compile(r"[\udc80-\udcff]")
"""Matches what the decoder makes of a byte that isn't valid UTF-8."""
_PLAIN_LINE: Final = re.compile(r"[\t\r !#-'*-:<-\[\]-~]*+")
"""Matches printable ASCII without quotes, parentheses, `;` or backslashes. Such a line needs no tokenizer."""
_LOOKS_LIKE_TTL: Final = re.compile(r"\d+(?:[wdhmsWDHMS]\d*)*")
_CLASSES: Final = frozenset({"IN", "CLASS1"})
_OTHER_CLASSES: Final = frozenset({"CH", "HS", "CS", "NONE", "ANY"})
_LARGEST_OCTET: Final = 255
_BLANKS: Final = (" ", "\t")
_ANNOTATION_LINE: Final = re.compile(rf"[ \t]*({DISABLED_MARKER}|{COMMENT_MARKER})[ \t]+(.*)", re.DOTALL)
_UNICODE_SPACE: Final = re.compile(r"[^\S\x00-\x7f]")
_TYPES_ENDING_IN_NAME: Final = frozenset({2, 5, 12, 15, 33, 39})
"""NS, CNAME, PTR, MX, SRV and DNAME."""
_new_tuple: Final = tuple.__new__
"""Creates a named tuple twice as fast as calling its class."""


class ZoneFileReader:
    """Parses a zone file incrementally. Call `feed` for each chunk and then `finish`; both yield records."""

    def __init__(
        self, origin: bytes, default_ttl_s: int, on_error: Callable[[MasterFileError], None]
    ) -> None:
        """`origin` is the initial origin, in wire format.

        `on_error` is called for each invalid entry. If it returns, the parser skips the entry and continues.
        """
        self._apex = origin.lower()
        self._origin = origin
        self._dialects = Dialects()
        self._default_ttl = default_ttl_s
        self._on_error = on_error
        self._file_ttl: int | None = None
        """The value of `$TTL`, or the MINIMUM of an SOA record that has no TTL."""
        self._last_ttl: int | None = None
        self._owner: bytes | None = None
        self._include_stack: list[tuple[bytes, bytes | None]] = []
        """The origin and owner to restore at the end of each included file."""
        self._decoder = TextDecoder(keep_bytes=True)
        self._partial_line = ""
        self._line_number = 0
        self._has_warned_of_encoding = False
        # The state of the current entry, which spans several lines while parentheses are open.
        self._entry: list[str] = []
        self._entry_comments: list[Comment] = []
        self._entry_is_disabled = False
        self._entry_line = 0
        self._entry_omits_owner = False
        self._entry_bytes = 0
        self._open_parentheses = 0
        self._entry_failed = False
        """True if an error has been reported for the current entry."""
        self._generated: Iterator[str] | None = None
        """The pending entries from a `$GENERATE` directive."""
        self.aliases: list[RecordChange] | None = None
        """Set this to a list to collect ALIAS records. While it is None, they are reported as errors."""
        self.dormant = DormantMarks()
        """The marks of the collected ALIAS records."""
        self.annotations: list[ZoneFileAnnotation] | None = None
        """Set this to a list to collect comments and disabled records. While it is None, they are skipped."""
        self.on_warning: Callable[[int, str], None] | None = None
        """Set this to accept the nonstandard syntax of some exports. It is called with the line number and a
        description of each correction."""
        self.on_advice: Callable[[int, str], None] | None = None
        """Set this if a person will read the warnings. It is called like `on_warning`, for standard syntax
        that means something else to its author. Only then is Cloudflare's automatic TTL replaced."""
        self.on_marker: Callable[[str], None] | None = None
        """Set this to be called with the line that marks an export as private."""

    def feed(self, data_untrusted: bytes | bytearray | memoryview) -> Iterator[ZoneFileRecord]:
        """Parse the next chunk. Raises `MasterFileError` if parsing can't continue."""
        return self._parse_text(self._decode(bytes(data_untrusted)))

    def finish(self) -> Iterator[ZoneFileRecord]:
        """Parse any remaining input. Raises `MasterFileError` as `feed` does."""
        yield from self._parse_text(self._decode(b"", final=True) + "\n")
        if self._open_parentheses:
            self._on_error(MasterFileError(self._entry_line, "a parenthesis is not closed"))
        self.dormant.report_unused()

    def _decode(self, data_untrusted: bytes, final: bool = False) -> str:
        try:
            return self._decoder.decode(data_untrusted, final)
        except NotText as error:
            raise MasterFileError(error.line, error.reason) from None

    def _parse_text(self, text: str) -> Iterator[ZoneFileRecord]:
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in lines:
            self._line_number += 1
            if len(line) > ZONE_FILE_ENTRY_BYTES:
                raise _line_too_long(self._line_number)
            record = self._parse_line(line)
            if record is not None:
                yield record
            elif self._generated is not None:
                yield from self._generate(self._generated)
        if len(self._partial_line) > ZONE_FILE_ENTRY_BYTES:
            raise _line_too_long(self._line_number + 1)

    # --- lines and entries --------------------------------------------------------------------

    def _parse_line(self, line: str) -> ZoneFileRecord | None:
        """Process one line. Return the record that ends on it, if any."""
        if not self._open_parentheses:
            if _PLAIN_LINE.fullmatch(line):
                words = line.split()
                return (
                    self._parse_entry(words, self._line_number, line.startswith(_BLANKS)) if words else None
                )
            self._dialects.note_comment(line)
            if line.startswith(MARKER_PREFIX) and self.on_marker is not None:
                self.on_marker(line)
            if DORMANT_MARKER in line and self.aliases is not None:
                self.dormant.note_line(self._line_number, line)
            if line.startswith(ALIAS_PREFIX) and self.aliases is not None:
                return self._parse_line(line.removeprefix(ALIAS_PREFIX))
            if self.annotations is not None and ";" in line and (match := _ANNOTATION_LINE.match(line)):
                self._parse_annotation_line(marker=match[1], text=match[2])
                return None
            self._entry = []
            self._entry_comments = []
            self._entry_is_disabled = False
            self._entry_line = self._line_number
            self._entry_bytes = 0
            self._entry_omits_owner = line.startswith(_BLANKS)
            self._entry_failed = False
        self._entry_bytes += len(line) + 1
        if self._entry_bytes > ZONE_FILE_ENTRY_BYTES:
            raise MasterFileError(self._entry_line, f"an entry is longer than {ZONE_FILE_ENTRY_BYTES} bytes")
        try:
            self._tokenize(line)
        except InputError as error:
            self._entry_failed = True  # Skip the rest of the entry, up to its closing parenthesis.
            self._on_error(MasterFileError(self._line_number, str(error)))
        if self._open_parentheses or self._entry_failed or not self._entry:
            return None
        entry = self._entry
        self._entry = []
        return self._parse_entry(
            entry,
            self._entry_line,
            self._entry_omits_owner,
            tuple(self._entry_comments),
            self._entry_is_disabled,
        )

    def _collect(self, annotation: ZoneFileAnnotation) -> None:
        # The comments in an SOA record of several lines only label its fields: "; serial", "; refresh".
        has_field_labels = annotation.record.rrtype == SOA and annotation.line != self._line_number
        if self.annotations is not None and not has_field_labels:
            self.annotations.append(annotation)

    def _parse_annotation_line(self, marker: str, text: str) -> None:
        """Parse a line with a disabled record, or with a comment that has no record."""
        # Other servers skip the line, so it must not change the meaning of the lines that follow.
        state = (self._owner, self._last_ttl, self._file_ttl)
        words = tokenize(text)
        try:
            comment = self._parse_comment(words.pop()) if words and words[-1].startswith(";") else None
            comments = () if comment is None else (comment,)
            if marker == DISABLED_MARKER:
                if not words or any(word in ("(", ")", '"', "\\") for word in words):
                    raise InputError(f"{marker} must be followed by a whole record, without parentheses")
                record, _ = self._parse_record(words, omits_owner=False, allow_alias=True)
                self._collect(ZoneFileAnnotation(self._line_number, record, comments, "disabled"))
                return
            if len(words) != 2 or not comments:
                raise InputError(f"{marker} must be followed by a name, a type, `;` and the comment")
            name, type_text = words
            rrtype = ALIAS if type_text.upper() in ALIASES else type_number(type_text)
            record = ZoneRecord(_parse_owner(name, self._origin), rrtype, ttl=0, rdata=b"")
            self._collect(ZoneFileAnnotation(self._line_number, record, comments, "comment"))
        except InputError as error:
            self._on_error(MasterFileError(self._line_number, str(error)))
        finally:
            self._owner, self._last_ttl, self._file_ttl = state

    def _parse_comment(self, text: str) -> Comment | None:
        # Unlike record data, a comment is stored as text. BIND accepts any byte in it, so this is no error.
        text, replaced = _NOT_UTF8.subn("\ufffd", text)
        if replaced and self.on_warning is not None and not self._has_warned_of_encoding:
            self._has_warned_of_encoding = True
            self.on_warning(
                self._line_number, "comments that are not UTF-8 lose characters: save the file as UTF-8"
            )
        comment, is_disabled = self._dialects.read_comment(text)
        self._entry_is_disabled |= is_disabled
        return comment

    def _tokenize(self, line: str) -> None:
        for word in tokenize(line):
            if word.startswith(";"):
                if self._entry and word.startswith(DORMANT_MARKER):
                    self.dormant.report(
                        self._line_number, f"{DORMANT_MARKER} belongs on the line above an ALIAS"
                    )
                is_wanted = bool(self._entry) and self.annotations is not None
                if is_wanted and (comment := self._parse_comment(word)) is not None:
                    self._entry_comments.append(comment)
                return
            if word == "(":
                self._open_parentheses += 1
            elif word == ")":
                if not self._open_parentheses:
                    raise InputError("a closing parenthesis has no matching opening one")
                self._open_parentheses -= 1
            elif word == '"':
                raise InputError("a quote is not closed on its line")
            elif word == "\\":
                raise InputError("the line ends with a backslash")
            else:
                self._entry.append(word)

    # --- entries ------------------------------------------------------------------------------

    def _parse_entry(
        self,
        words: list[str],
        line: int,
        omits_owner: bool,
        comments: tuple[Comment, ...] = (),
        is_disabled: bool = False,
    ) -> ZoneFileRecord | None:
        try:
            if not omits_owner and words[0].startswith("$"):
                self._apply_directive(words[0], words[1:])
                return None
            record, has_ttl = self._parse_record(words, omits_owner, allow_alias=self.aliases is not None)
            if is_disabled:
                self._collect(ZoneFileAnnotation(line, record, comments, "disabled"))
                return None
            if comments:
                self._advise(line, self._dialects.lost_feature(record.owner, words, comments[-1].content))
                is_alias = record.rrtype == ALIAS
                self._collect(ZoneFileAnnotation(line, record, comments, "comment" if is_alias else "served"))
            if record.rrtype != ALIAS or self.aliases is None:
                return _new_tuple(ZoneFileRecord, (line, record))
            target = name_to_text(record.rdata)
            ttl = record.ttl if has_ttl else None
            self.aliases.append(RecordChange("set", name_to_text(record.owner), "ALIAS", (target,), ttl))
            self.dormant.note_alias(line, record.owner)
            return None
        except InputError as error:
            if words[2:4] == ["ANY", "TSIG"]:
                return None  # dig includes the TSIG record when it saves a signed transfer.
            if (repaired := self._dialects.repair(words)) is not None:
                return self._parse_entry(repaired, line, omits_owner, comments, is_disabled)
            message = error.message
            if _UNICODE_SPACE.search("".join(words)):  # Probably pasted from a web page or a document.
                hint = "; the line contains a Unicode space, but only spaces and tabs separate fields"
                message = Message(message.reason + hint, message.summary + hint)
            rule = error.rule if isinstance(error, ZoneRuleError) else "syntax"
            self._on_error(MasterFileError(line, self._dialects.explain(words) or message, rule))
            return None

    def _apply_directive(self, name: str, arguments: list[str]) -> None:
        match name.upper(), arguments:
            case "$ORIGIN", [origin]:
                self._origin = parse_name(origin, self._origin)
            case "$TTL", [ttl]:
                self._file_ttl = parse_ttl(ttl)
            # After the range and the owner come `[TTL] [class] type data`. The type must not be one of
            # `ALIASES`, the two names of the ALIAS type (ALIAS and ANAME).
            case "$GENERATE", [_, _, *rest] if ALIASES.isdisjoint(word.upper() for word in rest[:-1]):
                self._generated = expand_generate(arguments)
            case "$INCLUDED", []:
                self._include_stack.append((self._origin, self._owner))
            case "$INCLUDED", ["end"] if self._include_stack:
                self._origin, self._owner = self._include_stack.pop()
            case "$INCLUDE", _:
                raise InputError(
                    Message(
                        "$INCLUDE is supported only by `aspen zone import`, "
                        "for files in the zone file's folder",
                        summary="$INCLUDE is not supported here. Paste the included file into the zone file",
                    )
                )
            case "$GENERATE", _:
                raise InputError("$GENERATE requires a range, an owner, a type other than ALIAS, and data")
            case "$ORIGIN", _:
                raise InputError(f"{name} requires exactly one name")
            case "$TTL", _:
                raise InputError(f"{name} requires exactly one TTL")
            case _:
                raise InputError(f"unknown directive {name} (expected $ORIGIN, $TTL, $GENERATE or $INCLUDE)")

    def _generate(self, entries: Iterator[str]) -> Iterator[ZoneFileRecord]:
        self._generated = None
        owner = self._owner
        for entry in entries:
            record = self._parse_entry(split_words(entry), self._line_number, omits_owner=False)
            if record is None:
                break  # The remaining entries would repeat the same error.
            yield record
        self._owner = owner

    def _parse_alias(self, owner: bytes, ttl: int | None, keyword: str, data: list[str]) -> ZoneRecord | None:
        """Parse a record if it is any form of ALIAS. `keyword` is its type, in upper case."""
        if keyword in ALIASES:
            if len(data) != 1:
                raise InputError("an ALIAS must have exactly one target")
            target = data[0]
        else:
            alias = self._dialects.read_alias(keyword, data, ttl, is_apex=owner == self._apex)
            if alias is None:
                return None
            if alias.warning:
                if self.on_warning is None:
                    return None
                self.on_warning(self._line_number, alias.warning)
            target = alias.target
            ttl = alias.ttl
        return ZoneRecord(owner, ALIAS, ALIAS_TTL_S if ttl is None else ttl, parse_name(target, self._origin))

    def _parse_record(
        self, words: list[str], omits_owner: bool, allow_alias: bool
    ) -> tuple[ZoneRecord, bool]:
        """Return the record, and True if it states its own TTL."""
        position = 0
        if not omits_owner:
            name = self._correct_name(words[0])
            self._owner = _parse_owner(name, self._origin)
            position = 1
        owner = self._owner
        if owner is None:
            raise InputError("the first record has no owner")
        ttl: int | None = None
        has_class = False
        keyword = ""
        while position < len(words):
            word = words[position]
            keyword = word.upper()
            if ttl is None and _looks_like_ttl(word):
                ttl = parse_ttl(word)
            elif not has_class and keyword in _CLASSES:
                has_class = True
            elif keyword in _OTHER_CLASSES or (keyword.startswith("CLASS") and word[5:].isdigit()):
                raise InputError(f"the class is {word}, but only class IN is supported")
            else:
                break
            position += 1
        if position == len(words):
            raise InputError("the type is missing; expected [owner] [TTL] [class] type data")
        if words[position].startswith('"'):
            raise InputError(f"the type is missing before {words[position]}")
        has_ttl = ttl is not None
        data = words[position + 1 :]
        if allow_alias and (alias := self._parse_alias(owner, ttl, keyword, data)) is not None:
            return alias, has_ttl
        rrtype = type_number(words[position])
        if rrtype == SOA and data:
            self._dialects.note_primary(data[0])
        if rrtype in SVCB_TYPES:
            data = self._correct_hints(data)
        elif rrtype in _TYPES_ENDING_IN_NAME and data:
            data[-1] = self._correct_name(data[-1])
        rdata = parse_rdata(rrtype, data, self._origin)
        if omits_owner:
            self._check_indentation(words, owner, rrtype, ttl)
        if ttl is not None:
            if ttl == 1 and self.on_advice is not None:
                ttl = self._dialects.read_ttl_of_one(words[0], self._line_number, self.on_advice)
            self._last_ttl = ttl
        elif self._file_ttl is not None:
            ttl = self._file_ttl
        elif self._last_ttl is not None:
            ttl = self._last_ttl
        elif rrtype == SOA:
            minimum = int.from_bytes(rdata[-4:], "big")  # The SOA's last field.
            self._file_ttl = minimum
            ttl = minimum
        else:
            ttl = self._default_ttl
        return _new_tuple(ZoneRecord, (owner, rrtype, ttl, rdata)), has_ttl

    def _advise(self, line: int, reason: str) -> None:
        if reason and self.on_advice is not None:
            self.on_advice(line, reason)

    def _check_indentation(self, words: list[str], owner: bytes, rrtype: int, ttl: int | None) -> None:
        """Warn if the first word of an indented line was probably meant as a name.

        Such a line is usually an error, but ` 22 PTR host` and ` spf TXT "…"` are valid.
        """
        if ttl is None:
            # In pasted text, the second type has been put in quotes together with the rest of the line.
            has_second_type = len(words) > 1 and (words[1] == "TXT" or words[1].startswith('"TXT \\"'))
            may_be_name = has_second_type and words[0].upper() in ("SPF", "TXT")
        else:
            is_unusual_ttl = ttl <= _LARGEST_OCTET and ttl not in (self._last_ttl, self._file_ttl)
            may_be_name = (
                is_unusual_ttl and words[0].isdecimal() and _may_precede_numbered_name(owner, rrtype)
            )
        if not may_be_name:
            return
        field = "type" if ttl is None else "TTL"
        self._advise(
            self._line_number,
            f"the line is indented, so {words[0]} was read as the {field} of another record for "
            f"{name_to_text(owner)} If it is a name, remove the space before it",
        )

    def _correct_name(self, text: str) -> str:
        """Read a final label `@` as GoDaddy and Microsoft 365 mean it, and Route 53's escape as `*`."""
        if not (text.endswith(".@") or text.startswith(ROUTE_53_STAR)):
            return text
        first_label, dot, rest = strip_origin_label(text).partition(".")
        corrected = ("*" if first_label == ROUTE_53_STAR else first_label) + dot + rest
        if self.on_warning is None or corrected == text:
            return text
        absolute = name_to_text(parse_name(corrected, self._origin))
        self.on_warning(self._line_number, f"{text} was read as {absolute}")
        return corrected

    def _correct_hints(self, words: list[str]) -> list[str]:
        """Remove the automatic address hints from the data of an SVCB or HTTPS record."""
        text = " ".join(words)
        corrected = remove_automatic_hints(text)
        if self.on_warning is None or corrected == text:
            return words
        reason = "an address hint of `auto` was left out, so clients will look up the addresses themselves"
        self.on_warning(self._line_number, reason)
        return split_words(corrected)


def _looks_like_ttl(word: str) -> bool:
    return word[0].isdigit() and (word.isdecimal() or _LOOKS_LIKE_TTL.fullmatch(word) is not None)


def _may_precede_numbered_name(owner: bytes, rrtype: int) -> bool:
    if rrtype == PTR:
        return b"_" not in owner  # DNS-SD has many PTR records at one name.
    first_label = owner[1 : 1 + owner[0]]
    return rrtype in (A, NS) and first_label.isdigit()


def _parse_owner(text: str, origin: bytes) -> bytes:
    return parse_name(text, origin).lower()


def _line_too_long(line: int) -> MasterFileError:
    return MasterFileError(line, f"a line is longer than {ZONE_FILE_ENTRY_BYTES} bytes")
