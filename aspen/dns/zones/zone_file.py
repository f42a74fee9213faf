"""Master files (RFC 1035 §5), read piece by piece and written line by line.

An entry is a line, or several where parentheses hold them together. `;` begins a comment, quotes
group, `\\X` and `\\DDD` escape (RFC 1035 §5.1). A record is `[owner] [TTL] [class] type RDATA`, TTL
and class in either order; a line that begins with a blank has the owner before. TTLs may have units.

Where a record has no TTL, BIND's rule holds: that of `$TTL` (RFC 2308 §4); else the SOA's MINIMUM, if the
SOA had no TTL either, as in files of Windows DNS; else the last one stated (RFC 1035 §5.1).

`$GENERATE 1-3/2 host$ A 192.0.2.${10}` makes `host1 A 192.0.2.11` and `host3 A 192.0.2.13`, as in BIND. `$`
is the number; `${offset,width,base}` adds to it and says how it is written; `$$` and `\\$` are a dollar sign.

`$INCLUDE` would read files of the server: `cli.includes` puts the other file's text in its place before.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from aspen.dns.text.presentation import ALIASES, format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.tokens import WORD, is_quoted, parse_name, parse_ttl, split_words
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.encoding import MasterText
from aspen.dns.zones.record_input import RecordChange
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.errors import InputError, MasterFileError, ZoneRuleError
from aspen.limits import MASTER_ENTRY_BYTES, MASTER_GENERATED_RECORDS

_SPECIAL: Final = re.compile(r'["();\\]|[^\x20-\x7e\t\r]')
_TTL_START: Final = re.compile(r"\d+(?:[wdhmsWDHMS]\d*)*")
_CLASSES: Final = frozenset({"IN", "CLASS1"})
_OTHER_CLASSES: Final = frozenset({"CH", "HS", "CS", "NONE", "ANY"})
_BLANKS: Final = (" ", "\t")
_ALIAS: Final = ";aspen "
"""Begins the ALIAS records of exported zones, which are comments to other servers."""
_TINYDNS: Final = re.compile(r"[.&=+@'^CZ-][\w.*-]+:", re.ASCII)
_OTHER_BLANK: Final = re.compile(r"[^\S\x00-\x7f]")
_NAMES_KEPT: Final = 256
_RANGE: Final = re.compile(r"(\d{1,9})-(\d{1,9})(?:/(\d{1,9}))?", re.ASCII)
_NUMBER: Final = re.compile(r"\\.|\$\$|\$(?:\{([^}]*)\}?)?", re.DOTALL)
_FORMAT: Final = re.compile(r"([+-]?\d{1,9})(?:,(\d{1,3})(?:,([doxXnN]))?)?", re.ASCII)
_WIDTH_MAX: Final = 255


class MasterRecord(NamedTuple):
    line: int
    """The first line of the record's entry, counted from 1."""
    record: ZoneRecord


class MasterFileReader:
    """Reads a master file in pieces. Call `feed` for each, then `finish`. Both return records."""

    def __init__(
        self, origin: bytes, default_ttl_s: int, on_mistake: Callable[[MasterFileError], None]
    ) -> None:
        """`origin` is a wire name: what relative names are relative to at first. Unless `on_mistake`
        raises, the entry is left out and reading goes on."""
        self._origin = origin
        self._default_ttl = default_ttl_s
        self._mistake = on_mistake
        self._stated_ttl: int | None = None
        """The TTL of `$TTL`, or the MINIMUM of an SOA without a TTL."""
        self._last_ttl: int | None = None
        self._owner: bytes | None = None
        self._outside: list[tuple[bytes, bytes | None]] = []
        """Origin and owner of the files that include this one."""
        self._text = MasterText()
        self._rest = ""
        self._line = 0
        # The entry that is being gathered, while parentheses are open.
        self._entry: list[str] = []
        self._entry_line = 0
        self._entry_blank = False
        self._entry_bytes = 0
        self._depth = 0
        self._is_spoilt = False
        """Whether a mistake was reported for this entry."""
        self._generated: Iterator[str] | None = None
        """The entries that a `$GENERATE` has made."""
        self.aliases: list[RecordChange] | None = None
        """Receives the ALIAS records. Without a list they are mistakes."""

    def feed(self, data_untrusted: bytes) -> Iterator[MasterRecord]:
        """Raises `MasterFileError` for what leaves the rest unreadable."""
        return self._records(self._decoded(data_untrusted))

    def finish(self) -> Iterator[MasterRecord]:
        """Raises `MasterFileError` for what leaves the rest unreadable."""
        yield from self._records(self._decoded(b"", final=True) + "\n")
        if self._depth:
            self._mistake(MasterFileError(self._entry_line, "a parenthesis is not closed"))

    def _decoded(self, data_untrusted: bytes, final: bool = False) -> str:
        try:
            return self._text.decode(data_untrusted, final)
        except InputError as error:
            raise MasterFileError(self._line + 1, str(error)) from None

    def _records(self, text: str) -> Iterator[MasterRecord]:
        *lines, self._rest = (self._rest + text).split("\n")
        for line in lines:
            self._line += 1
            if len(line) > MASTER_ENTRY_BYTES:
                raise _too_long(self._line)
            record = self._take(line)
            if record is not None:
                yield record
            elif self._generated is not None:
                yield from self._generate(self._generated)
        if len(self._rest) > MASTER_ENTRY_BYTES:
            raise _too_long(self._line + 1)

    # --- lines and entries --------------------------------------------------------------------

    def _take(self, line: str) -> MasterRecord | None:
        """The record that ends on this line, if any."""
        if not self._depth:
            if not _SPECIAL.search(line):
                words = line.split()
                return self._read(words, self._line, line.startswith(_BLANKS)) if words else None
            if line.startswith(_ALIAS) and self.aliases is not None:
                return self._take(line.removeprefix(_ALIAS))
            self._entry, self._entry_line, self._entry_bytes = [], self._line, 0
            self._entry_blank = line.startswith(_BLANKS)
            self._is_spoilt = False
        self._entry_bytes += len(line) + 1
        if self._entry_bytes > MASTER_ENTRY_BYTES:
            raise MasterFileError(self._entry_line, f"an entry is longer than {MASTER_ENTRY_BYTES} bytes")
        try:
            self._scan(line)
        except InputError as error:
            self._is_spoilt = True  # and over where its parentheses end
            self._mistake(MasterFileError(self._line, str(error)))
        if self._depth or self._is_spoilt or not self._entry:
            return None
        entry, self._entry = self._entry, []
        return self._read(entry, self._entry_line, self._entry_blank)

    def _scan(self, line: str) -> None:
        for match in WORD.finditer(line):
            raw = match.group()
            if raw.startswith(";"):
                return
            if raw == "(":
                self._depth += 1
            elif raw == ")":
                if not self._depth:
                    raise InputError("a parenthesis is closed that was not opened")
                self._depth -= 1
            elif raw == '"':
                raise InputError("a quote is not closed on its line")
            elif raw == "\\":
                raise InputError("a backslash stands at the end of the line")
            else:
                self._entry.append(raw)

    # --- entries ------------------------------------------------------------------------------

    def _read(self, words: list[str], line: int, blank: bool) -> MasterRecord | None:
        try:
            if not blank and words[0].startswith("$"):
                self._directive(words[0], words[1:])
                return None
            record = self._record(words, blank)
            return None if record is None else MasterRecord(line, record)
        except InputError as error:
            if words[2:4] == ["ANY", "TSIG"]:
                return None  # the signature of a transfer that dig has written to the file
            # Windows writes before the TTL when a dynamic record was refreshed: `dnscmd` with /ZoneExport
            # and /ZonePrint.
            others = [word for word in words if not word.startswith(("[AGE:", "[Aging:"))]
            if len(others) < len(words):
                return self._read(others, line, blank)
            reason = str(error)
            if _OTHER_BLANK.search("".join(words)):  # copied from a page or a document
                reason += "; only spaces and tabs separate words, and here is another blank"
            if _TINYDNS.match(words[0]):
                reason = "this is a line of tinydns, not of a master file: import the zone --from its axfrdns"
            rule = error.rule if isinstance(error, ZoneRuleError) else "syntax"
            self._mistake(MasterFileError(line, reason, rule))
            return None

    def _directive(self, name: str, arguments: list[str]) -> None:
        match name.upper(), arguments:
            case "$ORIGIN", [origin]:
                self._origin = parse_name(origin, self._origin)
            case "$TTL", [ttl]:
                self._stated_ttl = parse_ttl(ttl)
            case "$GENERATE", [_, _, *rest] if ALIASES.isdisjoint(word.upper() for word in rest[:-1]):
                self._generated = _expanded(arguments)
            case "$INCLUDED", []:
                self._outside.append((self._origin, self._owner))
            case "$INCLUDED", ["end"] if self._outside:
                self._origin, self._owner = self._outside.pop()
            case "$INCLUDE", _:
                raise InputError("$INCLUDE is read by `aspen zone import`, from the folder of the first file")
            case "$GENERATE", _:
                raise InputError(
                    "$GENERATE is followed by a range, an owner, a type other than ALIAS, and data"
                )
            case "$ORIGIN", _:
                raise InputError(f"{name} is followed by one name")
            case "$TTL", _:
                raise InputError(f"{name} is followed by one TTL")
            case _:
                raise InputError(f"{name} is not a directive ($ORIGIN, $TTL, $GENERATE and $INCLUDE are)")

    def _generate(self, entries: Iterator[str]) -> Iterator[MasterRecord]:
        self._generated = None
        owner = self._owner
        for entry in entries:
            record = self._read(split_words(entry), self._line, blank=False)
            if record is None:
                break  # the others have the same mistake
            yield record
        self._owner = owner

    def _record(self, words: list[str], blank: bool) -> ZoneRecord | None:
        position = 0
        if not blank:
            self._owner = _owner_name(words[0], self._origin)
            position = 1
        owner = self._owner
        if owner is None:
            raise InputError("the first record has no owner")
        ttl: int | None = None
        has_class = False
        while position < len(words):
            raw = words[position]
            if ttl is None and raw[0].isdigit() and _TTL_START.fullmatch(raw):
                ttl = parse_ttl(raw)
            elif not has_class and raw.upper() in _CLASSES:
                has_class = True
            elif raw.upper() in _OTHER_CLASSES or (raw.upper().startswith("CLASS") and raw[5:].isdigit()):
                raise InputError(f"the class is {raw}; zones are of class IN")
            else:
                break
            position += 1
        if position == len(words):
            raise InputError("the type is missing: a record is [owner] [TTL] [class] type data")
        if words[position].startswith('"'):
            raise InputError(f"the type is missing before {words[position]}")
        if words[position].upper() in ALIASES and self.aliases is not None:
            if len(words) != position + 2:
                raise InputError("an ALIAS has one target")
            target = name_to_text(parse_name(words[position + 1], self._origin))
            self.aliases.append(RecordChange("set", name_to_text(owner), "ALIAS", (target,), ttl))
            return None
        rrtype = type_number(words[position])
        rdata = parse_rdata(rrtype, words[position + 1 :], self._origin)
        if ttl is not None:
            self._last_ttl = ttl
        elif self._stated_ttl is not None:
            ttl = self._stated_ttl
        elif self._last_ttl is not None:
            ttl = self._last_ttl
        elif rrtype == SOA:
            ttl = self._stated_ttl = int.from_bytes(rdata[-4:], "big")
        else:
            ttl = self._default_ttl
        return ZoneRecord(owner, rrtype, ttl, rdata)


@lru_cache(_NAMES_KEPT)  # most names are on several lines
def _owner_name(text: str, origin: bytes) -> bytes:
    return parse_name(text, origin).lower()


def _too_long(line: int) -> MasterFileError:
    return MasterFileError(line, f"a line is longer than {MASTER_ENTRY_BYTES} bytes")


def _expanded(words: list[str]) -> Iterator[str]:
    """The lines that `$GENERATE` with these `words` makes. Raises `InputError` before the first one."""
    if len(words) < 4:
        raise InputError("$GENERATE is followed by a range, an owner, a type and data")
    found = _RANGE.fullmatch(words[0])
    if found is None:
        raise InputError(f"{words[0]!r} is not a range: start-stop or start-stop/step")
    start, stop, step = int(found[1]), int(found[2]), int(found[3] or 1)
    if stop < start or step < 1:
        raise InputError(f"the range {words[0]} is empty")
    numbers = range(start, stop + 1, step)
    if len(numbers) > MASTER_GENERATED_RECORDS:
        raise InputError(f"$GENERATE makes at most {MASTER_GENERATED_RECORDS} records, not {len(numbers)}")
    data = words[-1]
    if is_quoted(data):  # quotes hold the data together, and aren't part of it
        data = data[1:-1].replace('\\"', '"')
    template = " ".join((*words[1:-1], data))
    _with_number(template, start)
    return (_with_number(template, number) for number in numbers)


def _with_number(template: str, number: int) -> str:
    def shown(match: re.Match[str]) -> str:
        if match[0].startswith("\\"):
            return match[0]
        if match[0] == "$$":
            return "\\$"
        return str(number) if match[1] is None else _formatted(match[1], number)

    return _NUMBER.sub(shown, template)


def _formatted(how: str, number: int) -> str:
    found = _FORMAT.fullmatch(how)
    if found is None or int(found[2] or 0) > _WIDTH_MAX:
        raise InputError(f"${{{how}}} is not ${{offset,width,base}}, with a base of d, o, x, X, n or N")
    value, width, base = number + int(found[1]), int(found[2] or 0), found[3] or "d"
    if base not in "nN":
        return f"{value:0{width}{base}}"
    if value < 0:
        raise InputError(f"${{{how}}} is negative for {number}")
    # One hexadecimal digit for each label, the last first, as under ip6.arpa; the dots count for the width.
    digits = f"{value:0{(width + 1) // 2}{'x' if base == 'n' else 'X'}}"
    text = ".".join(reversed(digits))
    return text + "." if len(text) < width else text


# --- writing ------------------------------------------------------------------------------------


def write_master_file(
    apex: bytes, nodes: Iterable[tuple[bytes, Node]], aliases: Iterable[tuple[bytes, int, str]] = ()
) -> Iterator[str]:
    """Lines (with their newlines) of a zone given in canonical order; SOA first, as readers want it. An alias
    has an owner, TTL and target."""
    yield f"$ORIGIN {name_to_text(apex)}\n"
    for owner, node in nodes:
        name = owner_text(owner, apex)
        for rrtype in sorted(node, key=lambda rrtype: (rrtype != SOA, rrtype)):
            rrset = node[rrtype]
            kind = type_name(rrtype)
            for rdata in rrset.rdatas:
                yield f"{name}\t{rrset.ttl}\tIN\t{kind}\t{format_rdata(rrtype, rdata)}\n"
    for owner, ttl, target in aliases:
        yield f"{_ALIAS}{owner_text(owner, apex)}\t{ttl}\tIN\tALIAS\t{target}\n"


def owner_text(owner: bytes, apex: bytes) -> str:
    """An owner relative to its zone; `@` for the apex."""
    relative = relative_to(owner, apex)
    return name_to_text(relative + b"\0")[:-1] if relative else "@"


def record_text(record: ZoneRecord) -> str:
    """One record as dig prints it, in one line without tabs."""
    owner, rrtype, ttl, rdata = record
    return f"{name_to_text(owner)} {ttl} IN {type_name(rrtype)} {format_rdata(rrtype, rdata)}"
