"""An incremental parser and a writer for zone files (RFC 1035 §5).

An *entry* is one line, or several lines that are joined by parentheses. It is either a directive or a record
of the form `[owner] [TTL] [class] type RDATA`, where the TTL and the class may be swapped. A line that starts
with whitespace reuses the previous owner. `;` starts a comment, and `\\X` and `\\DDD` are escapes.

As in BIND, a record without a TTL gets the value of `$TTL` (RFC 2308 §4), or else the last explicit TTL
(RFC 1035 §5.1). If neither is available for the SOA record, the SOA's MINIMUM field is used as if it had been
set with `$TTL`. Windows DNS writes such files.

`$GENERATE` also works as in BIND. `$GENERATE 1-3/2 host$ A 192.0.2.${10}` produces `host1 A 192.0.2.11` and
`host3 A 192.0.2.13`. `$` is the counter, `${offset,width,base}` shifts and formats it, and `$$` or `\\$` is a
literal dollar sign.

A comment on the lines of a record is a comment on its RRset. Disabled records, and comments that have no
record, are written on lines that start with `;aspen-disabled` and `;aspen-comment`. The export
of private records has an `;aspen-view` line (see `export_marker`).

Several providers' forms of an ALIAS are accepted: ALIAS and ANAME records, the `AWS ALIAS` records in cli53's
exports from Route 53, and the CNAME at the apex in Cloudflare's exports.

`$INCLUDE` is rejected, because it would read files on the server. Instead, the command-line client inlines
the included file between the markers `$INCLUDED` and `$INCLUDED end`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, Literal, NamedTuple

from aspen.dns.text.presentation import ALIASES, format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.svcb import SVCB_TYPES, remove_automatic_hints
from aspen.dns.text.tokens import WORD, is_quoted, parse_name, parse_ttl, split_words, strip_origin_label
from aspen.dns.wire.message import ALIAS, SOA
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.annotation import (
    ANNOTATION,
    Comment,
    annotated_type,
    comment_from_text,
    comment_to_text,
    read_annotation,
    record_id,
)
from aspen.dns.zones.encoding import ZoneFileDecoder, has_invalid_utf8, read_as_windows_1252
from aspen.dns.zones.export_marker import MARKER_PREFIX, Destination
from aspen.dns.zones.record_input import RecordChange
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.errors import InputError, MasterFileError, Message, ZoneRuleError, with_advice
from aspen.limits import ALIAS_TTL_S, ZONE_FILE_ENTRY_BYTES, ZONE_FILE_GENERATED_RECORDS

_NEEDS_TOKENIZER: Final = re.compile(r'["();\\]|[^\x20-\x7e\t\r]')
"""Characters that need the full tokenizer. Other lines are simply split at whitespace."""
_LOOKS_LIKE_TTL: Final = re.compile(r"\d+(?:[wdhmsWDHMS]\d*)*")
_CLASSES: Final = frozenset({"IN", "CLASS1"})
_OTHER_CLASSES: Final = frozenset({"CH", "HS", "CS", "NONE", "ANY"})
_BLANKS: Final = (" ", "\t")
_ALIAS_PREFIX: Final = ";aspen "
"""The prefix of an exported ALIAS record, which makes it a comment for other servers."""
_ALIAS_FORMS: Final = ALIASES | {"AWS", "CNAME"}
_CLOUDFLARE_HEADER: Final = ";; Domain:"
_CLOUDFLARE_COMMENT: Final = "cf_tags="
_CLOUDFLARE_SERVERS: Final = ".ns.cloudflare.com."
_CLOUDFLARE_AUTOMATIC_TTL: Final = 1
_DISABLED_MARKER: Final = ";aspen-disabled"
_COMMENT_MARKER: Final = ";aspen-comment"
_ANNOTATION_LINE: Final = re.compile(rf"[ \t]*({_DISABLED_MARKER}|{_COMMENT_MARKER})[ \t]+(.*)", re.DOTALL)
_TINYDNS: Final = re.compile(r"[.&=+@'^CZ-][\w.*-]+:", re.ASCII)
"""Matches the start of a line in a tinydns data file."""
_UNICODE_SPACE: Final = re.compile(r"[^\S\x00-\x7f]")
_OWNER_CACHE_SIZE: Final = 256
_GENERATE_RANGE: Final = re.compile(r"(\d{1,9})-(\d{1,9})(?:/(\d{1,9}))?", re.ASCII)
"""Matches `start-stop` or `start-stop/step`."""
_PLACEHOLDER: Final = re.compile(r"\\.|\$\$|\$(?:\{([^}]*)\}?)?", re.DOTALL)
"""Matches an escape, `$$`, `$` or `${…}` in a `$GENERATE` template. Group 1 is the text in the braces."""
_COUNTER_FORMAT: Final = re.compile(r"([+-]?\d{1,9})(?:,(\d{1,3})(?:,([doxXnN]))?)?", re.ASCII)
"""Matches `offset`, `offset,width` or `offset,width,base`."""
_WIDTH_MAX: Final = 255
_TYPES_ENDING_IN_NAME: Final = frozenset({2, 5, 12, 15, 33, 39})
"""NS, CNAME, PTR, MX, SRV and DNAME."""


class ZoneFileRecord(NamedTuple):
    """A record and its position in the zone file."""

    line: int
    """The number of the line on which the record starts, counting from 1."""
    record: ZoneRecord


class ZoneFileAnnotation(NamedTuple):
    """An entry that has comments, or that is a disabled record."""

    line: int
    record: ZoneRecord
    comments: tuple[Comment, ...]
    kind: Literal["served", "disabled", "comment"]
    """With "comment", the entry has only comments, and `record` has only an owner and a type."""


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
        self._is_from_cloudflare = False
        self._default_ttl = default_ttl_s
        self._on_error = on_error
        self._file_ttl: int | None = None
        """The value of `$TTL`, or the MINIMUM of an SOA record that has no TTL."""
        self._last_ttl: int | None = None
        self._owner: bytes | None = None
        self._include_stack: list[tuple[bytes, bytes | None]] = []
        """The origin and owner to restore at the end of each included file."""
        self._decoder = ZoneFileDecoder()
        self._partial_line = ""
        self._line_number = 0
        self._has_warned_of_encoding = False
        # The state of the current entry, which spans several lines while parentheses are open.
        self._entry: list[str] = []
        self._entry_comments: list[Comment] = []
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
        self.annotations: list[ZoneFileAnnotation] | None = None
        """Set this to a list to collect comments and disabled records. While it is None, they are skipped."""
        self.on_warning: Callable[[int, str], None] | None = None
        """Set this to accept the nonstandard syntax of some exports. It is called with the line number and a
        description of each correction."""
        self.destination: Destination | None = None
        """Set this to check that the records of a private export stay private."""
        self.marker_warning = ""
        """Says so if they are accepted, although they get a wider audience."""

    def feed(self, data_untrusted: bytes) -> Iterator[ZoneFileRecord]:
        """Parse the next chunk. Raises `MasterFileError` if parsing can't continue."""
        return self._parse_text(self._decode(data_untrusted))

    def finish(self) -> Iterator[ZoneFileRecord]:
        """Parse any remaining input. Raises `MasterFileError` as `feed` does."""
        yield from self._parse_text(self._decode(b"", final=True) + "\n")
        if self._open_parentheses:
            self._on_error(MasterFileError(self._entry_line, "a parenthesis is not closed"))

    def _decode(self, data_untrusted: bytes, final: bool = False) -> str:
        try:
            return self._decoder.decode(data_untrusted, final)
        except InputError as error:
            raise MasterFileError(self._line_number + 1, str(error)) from None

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
            if not _NEEDS_TOKENIZER.search(line):
                words = line.split()
                return (
                    self._parse_entry(words, self._line_number, line.startswith(_BLANKS)) if words else None
                )
            if line.startswith(_CLOUDFLARE_HEADER) or _CLOUDFLARE_COMMENT in line:
                self._is_from_cloudflare = True
            if line.startswith(MARKER_PREFIX) and self.destination is not None:
                self._check_marker(self.destination, line)
            if line.startswith(_ALIAS_PREFIX) and self.aliases is not None:
                return self._parse_line(line.removeprefix(_ALIAS_PREFIX))
            if self.annotations is not None and (match := _ANNOTATION_LINE.match(line)):
                self._parse_annotation_line(marker=match[1], text=match[2])
                return None
            self._entry = []
            self._entry_comments = []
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
            entry, self._entry_line, self._entry_omits_owner, tuple(self._entry_comments)
        )

    def _check_marker(self, destination: Destination, line: str) -> None:
        try:
            self.marker_warning = destination.check_marker(line)
        except ZoneRuleError as error:
            self._on_error(MasterFileError(self._line_number, error.message, error.rule))

    def _collect(self, annotation: ZoneFileAnnotation) -> None:
        # The comments in an SOA record of several lines only label its fields: "; serial", "; refresh".
        has_field_labels = annotation.record.rrtype == SOA and annotation.line != self._line_number
        if self.annotations is not None and not has_field_labels:
            self.annotations.append(annotation)

    def _parse_annotation_line(self, marker: str, text: str) -> None:
        """Parse a line with a disabled record, or with a comment that has no record."""
        # Other servers skip the line, so it must not change the meaning of the lines that follow.
        state = (self._owner, self._last_ttl, self._file_ttl)
        words = WORD.findall(text)
        try:
            comment = self._parse_comment(words.pop()) if words and words[-1].startswith(";") else None
            comments = () if comment is None else (comment,)
            if marker == _DISABLED_MARKER:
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
        if has_invalid_utf8(text):
            text = read_as_windows_1252(text)
            if self.on_warning is not None and not self._has_warned_of_encoding:
                self._has_warned_of_encoding = True
                self.on_warning(self._line_number, "comments that are not UTF-8 were read as Windows-1252")
        return comment_from_text(text)

    def _tokenize(self, line: str) -> None:
        for match in WORD.finditer(line):
            word = match.group()
            if word.startswith(";"):
                is_wanted = self._entry and self.annotations is not None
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
        self, words: list[str], line: int, omits_owner: bool, comments: tuple[Comment, ...] = ()
    ) -> ZoneFileRecord | None:
        try:
            if not omits_owner and words[0].startswith("$"):
                self._apply_directive(words[0], words[1:])
                return None
            record, has_ttl = self._parse_record(words, omits_owner, allow_alias=self.aliases is not None)
            if comments:
                kind: Final = "comment" if record.rrtype == ALIAS else "served"
                self._collect(ZoneFileAnnotation(line, record, comments, kind))
            if record.rrtype != ALIAS or self.aliases is None:
                return ZoneFileRecord(line, record)
            target = name_to_text(record.rdata)
            ttl = record.ttl if has_ttl else None
            self.aliases.append(RecordChange("set", name_to_text(record.owner), "ALIAS", (target,), ttl))
            return None
        except InputError as error:
            if words[2:4] == ["ANY", "TSIG"]:
                return None  # dig includes the TSIG record when it saves a signed transfer.
            # Windows DNS exports dynamic records with a timestamp before the TTL. Try again without it.
            without_age = [word for word in words if not word.startswith(("[AGE:", "[Aging:"))]
            if len(without_age) < len(words):
                return self._parse_entry(without_age, line, omits_owner, comments)
            message = error.message
            if _UNICODE_SPACE.search("".join(words)):  # Probably pasted from a web page or a document.
                hint = "; the line contains a Unicode space, but only spaces and tabs separate fields"
                message = Message(message.reason + hint, message.summary + hint)
            if _TINYDNS.match(words[0]):
                message = with_advice(
                    "this is tinydns data, not a zone file; import the zone from axfrdns", " with --from"
                )
            rule = error.rule if isinstance(error, ZoneRuleError) else "syntax"
            self._on_error(MasterFileError(line, message, rule))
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
                self._generated = _expand_generate(arguments)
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

    def _parse_alias(self, owner: bytes, ttl: int | None, words: list[str]) -> ZoneRecord | None:
        """Parse the type and data of a record if it is any form of ALIAS, and return None otherwise."""
        match [words[0].upper(), *words[1:]]:
            case [type_text, *data] if type_text in ALIASES:
                if len(data) != 1:
                    raise InputError("an ALIAS must have exactly one target")
                (target,) = data
            case ["AWS", "ALIAS", "A" | "AAAA", target, _hosted_zone, _evaluates_health]:
                ttl = None  # A Route 53 alias has no TTL. cli53 writes one day, which is far too long.
            case ["CNAME", target] if owner == self._apex and self._is_from_cloudflare and self.on_warning:
                self.on_warning(self._line_number, "Cloudflare's CNAME at the apex was imported as an ALIAS")
                if ttl == _CLOUDFLARE_AUTOMATIC_TTL:
                    ttl = None
            case _:
                return None
        return ZoneRecord(owner, ALIAS, ALIAS_TTL_S if ttl is None else ttl, parse_name(target, self._origin))

    def _parse_record(
        self, words: list[str], omits_owner: bool, allow_alias: bool
    ) -> tuple[ZoneRecord, bool]:
        """Return the record, and True if it states its own TTL."""
        position = 0
        if not omits_owner:
            name = self._correct_name(words[0]) if words[0].endswith(".@") else words[0]
            self._owner = _parse_owner(name, self._origin)
            position = 1
        owner = self._owner
        if owner is None:
            raise InputError("the first record has no owner")
        ttl: int | None = None
        has_class = False
        while position < len(words):
            word = words[position]
            if ttl is None and word[0].isdigit() and _LOOKS_LIKE_TTL.fullmatch(word):
                ttl = parse_ttl(word)
            elif not has_class and word.upper() in _CLASSES:
                has_class = True
            elif word.upper() in _OTHER_CLASSES or (word.upper().startswith("CLASS") and word[5:].isdigit()):
                raise InputError(f"the class is {word}, but only class IN is supported")
            else:
                break
            position += 1
        if position == len(words):
            raise InputError("the type is missing; expected [owner] [TTL] [class] type data")
        if words[position].startswith('"'):
            raise InputError(f"the type is missing before {words[position]}")
        has_ttl = ttl is not None
        may_be_alias = allow_alias and words[position].upper() in _ALIAS_FORMS
        if may_be_alias and (alias := self._parse_alias(owner, ttl, words[position:])) is not None:
            return alias, has_ttl
        rrtype = type_number(words[position])
        data = words[position + 1 :]
        if rrtype == SOA and data and data[0].lower().endswith(_CLOUDFLARE_SERVERS):
            self._is_from_cloudflare = True
        if rrtype in SVCB_TYPES:
            data = self._correct_hints(data)
        elif rrtype in _TYPES_ENDING_IN_NAME and data and data[-1].endswith(".@"):
            data[-1] = self._correct_name(data[-1])
        rdata = parse_rdata(rrtype, data, self._origin)
        if ttl is not None:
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
        return ZoneRecord(owner, rrtype, ttl, rdata), has_ttl

    def _correct_name(self, text: str) -> str:
        """Read a final label `@` as the origin, as GoDaddy and Microsoft 365 intend it."""
        corrected = strip_origin_label(text)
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


@lru_cache(_OWNER_CACHE_SIZE)  # Most owner names occur on several lines.
def _parse_owner(text: str, origin: bytes) -> bytes:
    return parse_name(text, origin).lower()


def _line_too_long(line: int) -> MasterFileError:
    return MasterFileError(line, f"a line is longer than {ZONE_FILE_ENTRY_BYTES} bytes")


def _expand_generate(words: list[str]) -> Iterator[str]:
    """Return the entries that a `$GENERATE` directive expands to. Raises `InputError` if it is invalid."""
    if len(words) < 4:
        raise InputError("$GENERATE requires a range, an owner, a type and data")
    match = _GENERATE_RANGE.fullmatch(words[0])
    if match is None:
        raise InputError(f"{words[0]!r} is not a range; expected start-stop or start-stop/step")
    start = int(match[1])
    stop = int(match[2])
    step = int(match[3] or 1)
    if stop < start or step < 1:
        raise InputError(f"the range {words[0]} is empty")
    numbers = range(start, stop + 1, step)
    if len(numbers) > ZONE_FILE_GENERATED_RECORDS:
        raise InputError(
            f"$GENERATE can create at most {ZONE_FILE_GENERATED_RECORDS} records, not {len(numbers)}"
        )
    data = words[-1]
    if is_quoted(data):  # The quotes only group the data, and are not part of it.
        data = data[1:-1].replace('\\"', '"')
    template = " ".join((*words[1:-1], data))
    _substitute(template, start)  # Raise now, rather than during iteration, if the template is invalid.
    return (_substitute(template, number) for number in numbers)


def _substitute(template: str, number: int) -> str:
    def replace(match: re.Match[str]) -> str:
        if match[0].startswith("\\"):
            return match[0]
        if match[0] == "$$":
            return "\\$"
        return str(number) if match[1] is None else _format_counter(match[1], number)

    return _PLACEHOLDER.sub(replace, template)


def _format_counter(modifier: str, number: int) -> str:
    """Format the counter according to the `offset,width,base` between the braces of `${…}`."""
    match = _COUNTER_FORMAT.fullmatch(modifier)
    if match is None or int(match[2] or 0) > _WIDTH_MAX:
        raise InputError(f"${{{modifier}}} is not ${{offset,width,base}}, with a base of d, o, x, X, n or N")
    value = number + int(match[1])
    width = int(match[2] or 0)
    base = match[3] or "d"
    if base not in "nN":
        return f"{value:0{width}{base}}"
    if value < 0:
        raise InputError(f"${{{modifier}}} is negative for {number}")
    # Nibble format, as in ip6.arpa: one hex digit per label, in reverse order. The width includes the dots.
    digits = f"{value:0{(width + 1) // 2}{'x' if base == 'n' else 'X'}}"
    text = ".".join(reversed(digits))
    return text + "." if len(text) < width else text


# --- writing ------------------------------------------------------------------------------------


def write_zone_file(
    apex: bytes,
    nodes: Iterable[tuple[bytes, Node]],
    aliases: Iterable[tuple[bytes, int, str]] = (),
    marker: str = "",
) -> Iterator[str]:
    """Yield the lines of a zone file, including their newlines.

    `nodes` must be in canonical order, and may include annotations. The SOA record is written first, as
    parsers expect. `aliases` are `(owner, TTL, target)` tuples. `marker` comes from `export_marker`.
    """
    yield f"$ORIGIN {name_to_text(apex)}\n"
    if marker:
        yield marker
    for owner, node in nodes:
        name = owner_text(owner, apex)
        for rrtype in sorted(set(map(annotated_type, node)), key=lambda rrtype: (rrtype != SOA, rrtype)):
            if rrtype | ANNOTATION in node:
                yield from _annotated_lines(name, node, rrtype)
                continue
            rrset = node[rrtype]
            type_text = type_name(rrtype)
            for rdata in rrset.rdatas:
                yield f"{name}\t{rrset.ttl}\tIN\t{type_text}\t{format_rdata(rrtype, rdata)}\n"
    for owner, ttl, target in aliases:
        yield f"{_ALIAS_PREFIX}{owner_text(owner, apex)}\t{ttl}\tIN\tALIAS\t{target}\n"


def _annotated_lines(name: str, node: Node, rrtype: int) -> Iterator[str]:
    """Yield the lines of an RRset that has an annotation."""
    annotation = read_annotation(node, rrtype)
    type_text = type_name(rrtype)
    start = f"{name}\t{annotation.ttl}\tIN\t{type_text}\t"
    served = node[rrtype].rdatas if rrtype in node else ()
    lines = {record_id(rdata): start + format_rdata(rrtype, rdata) for rdata in served}
    for rdata in annotation.disabled:
        lines[record_id(rdata)] = f"{_DISABLED_MARKER} {start}{format_rdata(rrtype, rdata)}"
    # A comment that was imported from a record's line goes back there, and the others take the free lines.
    taken = {stored.record_id for stored in annotation.comments}
    free_lines = (key for key in lines if key not in taken)
    endings: dict[bytes, str] = {}
    remaining = []
    for stored in annotation.comments:
        text = comment_to_text(stored.comment)
        key = stored.record_id if stored.record_id in lines else next(free_lines, None)
        if key is None or key in endings:
            remaining.append(text)
        else:
            endings[key] = " " + text
    for key, line in lines.items():
        yield line + endings.get(key, "") + "\n"
    for text in remaining:
        yield f"{_COMMENT_MARKER} {name}\t{type_text} {text}\n"


def owner_text(owner: bytes, apex: bytes) -> str:
    """Format an owner name relative to its zone, or as `@` for the apex."""
    relative = relative_to(owner, apex)
    if not relative:
        return "@"
    return name_to_text(relative + b"\0").removesuffix(".")


def record_text(record: ZoneRecord) -> str:
    """Format a record as dig does, but with spaces instead of tabs."""
    owner, rrtype, ttl, rdata = record
    return f"{name_to_text(owner)} {ttl} IN {type_name(rrtype)} {format_rdata(rrtype, rdata)}"
