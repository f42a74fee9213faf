"""Turns the rows of a format's reader into the records of one zone."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from aspen.base import limits
from aspen.base.decoding import NotText, decode_text
from aspen.dns.formats.pasted_text import check_quotes
from aspen.dns.formats.rows import Format, Notice, Row
from aspen.dns.text.lenient import NameQualifier, ascii_data, domain_name
from aspen.dns.text.presentation import ALIASES, parse_rdata, type_number
from aspen.dns.text.tokens import parse_name, strip_origin_label
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.message import AAAA, ALIAS, CNAME, A
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import ZoneFileAnnotation, ZoneFileRecord
from aspen.errors import InputError, MasterFileError, ZoneRuleError
from aspen.operations.zone_data import Comment, RecordChange

# A warning about such a file lists this many of the names that it applies to, and only counts the rest.
_CONVERTED_WARNING_NAMES: Final = 10

_NAME: Final = re.compile(r"@|(?:[\w*/.-]|\\.)++", re.ASCII)
"""DNS allows any character in a name, but in these formats any other one is a mistake."""
_SUBJECT_CHARS: Final = 100
_WILDCARD_LABEL: Final = b"\x01*"


@dataclass
class _Warning:
    """The notices that have one reason."""

    line: int
    subjects: list[str] = field(default_factory=list)
    unlisted: int = 0


class Conversion:
    """Reads one file. Exhaust `run`, and then take the results, which are like those of `ZoneFileReader`."""

    def __init__(
        self,
        apex: bytes,
        default_ttl_s: int,
        on_error: Callable[[MasterFileError], None],
        exists: Callable[[str], bool] = lambda _name: False,
    ) -> None:
        """`exists` reports whether the zone will have a name apart from those in the file."""
        self._apex = apex
        self._default_ttl = default_ttl_s
        self._on_error = on_error
        self._has_failed = False
        self._rows: list[tuple[bytes, int, Row]] = []
        """The rows that are in the zone, each after its owner and type."""
        self._names: set[str] = set()
        self._qualifier = NameQualifier(
            name_to_text(apex), lambda name: name.lower() in self._names or exists(name), _ignore_note
        )
        self._rrsets: set[tuple[bytes, int]] = set()
        """The owners and types of the rows that are neither disabled nor fallbacks."""
        self._subtrees: set[bytes] = set()
        """The parents of the wildcards that have `covers_subtree`."""
        self._seen: set[tuple[bytes, int, bytes]] = set()
        self._warnings: dict[str, _Warning] = {}
        self.records: list[ZoneFileRecord] = []
        self.aliases: list[tuple[int, RecordChange]] = []
        """Each ALIAS, after its line."""
        self.annotations: list[ZoneFileAnnotation] = []

    def run(self, file_format: Format, data_untrusted: bytes) -> Iterator[None]:
        """Read the file, yielding after each small step so that the caller can pace the work."""
        try:
            if len(data_untrusted) > limits.CONVERTED_BYTES:
                limit = f"only a zone file can be longer than {limits.CONVERTED_BYTES} bytes"
                raise MasterFileError(0, f"this looks like {file_format.name}, but {limit}")
            text = yield from self._decode(data_untrusted)
            for item in file_format.read(text, name_to_text(self._apex)):
                if isinstance(item, Row):
                    self._add_row(item)
                elif isinstance(item, Notice):
                    self._add_notice(item)
                elif item is not None:
                    self._fail(item)
                yield None
        except MasterFileError as error:
            self._fail(error)
            return
        # The data is parsed last, because the meaning of a name in it depends on which names exist.
        # Served records go first, so that they win over their disabled duplicates.
        for owner, rrtype, row in sorted(self._rows, key=lambda entry: entry[2].is_disabled):
            self._check_subtrees(owner, row)
            try:
                self._add_record(owner, rrtype, row)
            except InputError as error:
                self._reject(row, error)
            yield None
        if not self._rows and not self._has_failed:
            summary = (
                f"the text was read as {file_format.name}, but has no records for {name_to_text(self._apex)}"
            )
            self._fail(MasterFileError(0, summary))
            for line, reason in self.warnings():
                self._fail(MasterFileError(line, reason))

    def warnings(self) -> Iterator[tuple[int, str]]:
        """Yield each warning, after the first line that it applies to."""
        for reason, warning in self._warnings.items():
            more = f" and {warning.unlisted} more" if warning.unlisted else ""
            yield warning.line, f"{reason}: {', '.join(warning.subjects)}{more}"

    def _decode(self, data_untrusted: bytes) -> Generator[None, None, str]:
        try:
            text = decode_text(data_untrusted)
        except NotText as error:
            raise MasterFileError(error.line, error.reason) from None
        yield None
        return text

    def _add_row(self, row: Row) -> None:
        if len(self._rows) == limits.CONVERTED_RECORDS:
            raise MasterFileError(
                row.line, f"only a zone file can have more than {limits.CONVERTED_RECORDS} records"
            )
        try:
            name = strip_origin_label(domain_name(row.name, _ignore_note))
            owner = self._parse_name(self._qualifier.qualify_owner(name, row.type)).lower()
            rrtype = ALIAS if row.type in ALIASES else type_number(row.type)
        except InputError as error:
            self._reject(row, error)
            return
        if relative_to(owner, self._apex) is None:
            self._add_notice(Notice(row.line, "names outside the zone were skipped", name.removesuffix(".")))
            return
        self._rows.append((owner, rrtype, row))
        self._names.add(name_to_text(owner))
        if not (row.is_fallback or row.is_disabled):
            self._rrsets.add((owner, rrtype))
        if row.covers_subtree:
            self._subtrees.add(owner.removeprefix(_WILDCARD_LABEL))

    def _check_subtrees(self, owner: bytes, row: Row) -> None:
        """Warn if a name takes its branch of the tree away from a wildcard (RFC 4592 §2.2)."""
        name = owner.removeprefix(_WILDCARD_LABEL)
        for child, parent in pairwise(label_offsets(name)):
            if name[parent:] in self._subtrees:
                reason = (
                    "unlike in dnsmasq, the address of a parent domain doesn't apply at or below these names"
                )
                self._add_notice(Notice(row.line, reason, name_to_text(name[child:]).removesuffix(".")))

    def _add_record(self, owner: bytes, rrtype: int, row: Row) -> None:
        if row.is_fallback and self._has_any(owner, rrtype, CNAME):
            return
        rdata = self._parse_data(rrtype, row)
        is_duplicate = (owner, rrtype, rdata) in self._seen
        self._seen.add((owner, rrtype, rdata))
        default_ttl = limits.ALIAS_TTL_S if rrtype == ALIAS else self._default_ttl
        record = ZoneRecord(owner, rrtype, default_ttl if row.ttl is None else row.ttl, rdata)
        comments = (Comment(row.comment),) if row.comment else ()
        if row.is_disabled:
            if not is_duplicate:
                self.annotations.append(ZoneFileAnnotation(row.line, record, comments, "disabled"))
            return
        if comments:
            self.annotations.append(
                ZoneFileAnnotation(row.line, record, comments, "comment" if rrtype == ALIAS else "served")
            )
        if is_duplicate:
            return
        if rrtype != ALIAS:
            self.records.append(ZoneFileRecord(row.line, record))
            return
        name = name_to_text(owner)
        self.aliases.append((row.line, RecordChange("set", name, "ALIAS", (name_to_text(rdata),), row.ttl)))
        if self._has_any(owner, A, AAAA):
            self._add_notice(
                Notice(row.line, "an ALIAS replaces both the A and AAAA records of its name", name)
            )

    def _has_any(self, owner: bytes, *rrtypes: int) -> bool:
        return any((owner, rrtype) in self._rrsets for rrtype in rrtypes)

    def _parse_data(self, rrtype: int, row: Row) -> bytes:
        check_quotes(row.data)
        type_text = "ALIAS" if rrtype == ALIAS else row.type
        data = self._qualifier.qualify_data(type_text, ascii_data(type_text, row.data, _ignore_note))
        if rrtype == ALIAS:
            return self._parse_name(data)
        return parse_rdata(rrtype, split_user_data(rrtype, data), self._apex)

    def _parse_name(self, text: str) -> bytes:
        if not _NAME.fullmatch(text):
            raise InputError(f"{text!r} is not a domain name")
        return parse_name(text, self._apex)

    def _add_notice(self, notice: Notice) -> None:
        warning = self._warnings.setdefault(notice.reason, _Warning(notice.line))
        subject = notice.subject[:_SUBJECT_CHARS]
        subject = subject if subject.isprintable() else repr(subject)
        if subject in warning.subjects:
            return
        if len(warning.subjects) < _CONVERTED_WARNING_NAMES:
            warning.subjects.append(subject)
        else:
            warning.unlisted += 1

    def _reject(self, row: Row, error: InputError) -> None:
        rule = error.rule if isinstance(error, ZoneRuleError) else "syntax"
        self._fail(MasterFileError(row.line, error.message, rule))

    def _fail(self, error: MasterFileError) -> None:
        self._has_failed = True
        self._on_error(error)


def _ignore_note(_text: str) -> None:
    """Names without a trailing dot are the norm in these formats, so they deserve no note."""
