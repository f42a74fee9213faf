"""Turns pasted text into the record changes that add it to an existing zone."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.formats.conversion import Conversion
from aspen.dns.formats.detection import recognize
from aspen.dns.formats.pasted_text import NO_TTL, PastedTextReader, pasted_lines
from aspen.dns.formats.rows import Format
from aspen.dns.text.lenient import NameQualifier
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import ALIAS, SOA
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.zones.annotation import read_annotation
from aspen.dns.zones.entry_checks import DNSSEC_TYPES, check_placement
from aspen.dns.zones.record_input import SYNTAX
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone_file import ZoneFileAnnotation, ZoneFileRecord
from aspen.errors import InputError, MasterFileError, Message, ZoneError, ZoneRuleError
from aspen.operations.findings import ZoneFinding, file_problem, file_warning
from aspen.operations.zone_data import Comment, RecordChange
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone
from aspen.zones.privacy import check_export


class Paste(NamedTuple):
    changes: tuple[RecordChange, ...]
    warnings: tuple[ZoneFinding, ...]
    """Lines that were skipped or corrected."""
    notes: tuple[str, ...]
    """How the names without a final dot were read."""


@dataclass
class _PastedRRset:
    ttl: int | None = None
    data: list[str] = field(default_factory=list)
    disabled: list[str] = field(default_factory=list)
    comments: list[Comment] = field(default_factory=list)


async def read_paste(zone: LmdbZone, audiences: Audiences, text_untrusted: bytes, *, replace: bool) -> Paste:
    """Parse pasted text. Raises `ZoneError`, whose `mistakes` lists the invalid lines.

    With `replace`, the pasted records replace those with the same name and type. Otherwise they join them.
    """
    if len(text_untrusted) > limits.PASTE_BYTES:
        raise ZoneError.Limit(f"the text is longer than {limits.PASTE_BYTES} bytes: import it as a zone file")
    check_marker = partial(check_export, audiences.views, ZoneName(zone.apex, zone.view), zone.settings)
    parser = _PasteParser(zone, check_marker)
    try:
        await parser.run(parser.parse(text_untrusted))
    except ZoneError.RuleBroken as error:
        file_format = recognize(text_untrusted) if error.rule == SYNTAX else None
        if file_format is None:
            raise
        parser = _PasteParser(zone, check_marker)
        await parser.run(parser.convert(file_format, text_untrusted))
    changes = [
        _to_change(zone, owner, rrtype, rrset, replace=replace)
        async for [((owner, rrtype), rrset)] in Pace().batches(parser.rrsets.items(), 1)
    ]
    return Paste(tuple(changes), tuple(parser.warnings), tuple(parser.notes))


def _to_change(
    zone: LmdbZone, owner: bytes, rrtype: int, pasted: _PastedRRset, *, replace: bool
) -> RecordChange:
    node = zone.annotated_node(owner)
    name = name_to_text(owner)
    comments = None
    if pasted.comments:
        kept = [] if replace else [stored.comment for stored in read_annotation(node, rrtype).comments]
        comments = tuple(dict.fromkeys([*kept, *pasted.comments]))
    if not (pasted.data or pasted.disabled):
        return RecordChange("comment", name, type_name(rrtype), comments=comments)
    is_served_alias = rrtype == ALIAS and bool(pasted.data)  # A name can have only one.
    return RecordChange(
        "set" if replace or is_served_alias else "add",
        name,
        type_name(rrtype),
        data=tuple(dict.fromkeys(pasted.data)),
        ttl=pasted.ttl,
        comments=comments,
        disabled=tuple(dict.fromkeys(pasted.disabled)) or None,
    )


class _PasteParser:
    """Groups the records of a text into RRsets, and collects its errors and warnings."""

    def __init__(self, zone: LmdbZone, check_marker: Callable[[str], None]) -> None:
        self._zone = zone
        self._check_marker = check_marker
        self._errors: list[ZoneFinding] = []
        self._record_count = 0
        self._pasted_names: set[str] = set()
        self.rrsets: dict[tuple[bytes, int], _PastedRRset] = {}
        self.warnings: list[ZoneFinding] = []
        self.notes: list[str] = []

    async def run(self, steps: Iterator[None]) -> None:
        """Take the steps of `parse` or `convert`. Raises `ZoneError` unless they find only valid records."""
        async for _ in Pace().batches(steps, 1):
            pass
        self.raise_errors()
        if not self.rrsets:
            skipped = "".join(f"; {warning.reason}" for warning in self.warnings[:1])
            raise ZoneError.RuleBroken(f"the text has no records to add{skipped}", rule=SYNTAX)

    def convert(self, file_format: Format, text_untrusted: bytes) -> Iterator[None]:
        """Like `parse`, but for a text in another format."""
        conversion = Conversion(self._zone.apex, NO_TTL, self._add_parse_error, self._exists)
        yield from conversion.run(file_format, text_untrusted)
        self._note(f"the text is read as {file_format.name}")
        for line, reason in conversion.warnings():
            self._warn(line, reason)
        for entry in conversion.records:
            self._add_record(entry)
            yield None
        for line, alias in conversion.aliases:
            self._add_alias(line, alias)
            yield None
        for annotation in conversion.annotations:
            self._add_annotation(annotation)
            yield None

    def parse(self, text_untrusted: bytes) -> Iterator[None]:
        """Parse the text, yielding after each line and record so that the caller can pace the work."""
        apex = self._zone.apex
        qualifier = NameQualifier(name_to_text(apex), self._exists, self._note)
        reader = PastedTextReader(apex, qualifier, self._add_parse_error)
        reader.on_warning = self._warn
        reader.on_advice = self._warn
        reader.on_marker = self._check_marker
        aliases = reader.aliases = []
        annotations = reader.annotations = []
        try:
            lines = pasted_lines(text_untrusted)
        except InputError as error:
            raise ZoneError.RuleBroken(str(error), rule=SYNTAX) from None
        for name in _first_words(lines):
            absolute = name.removesuffix(".") + "."
            is_full_name = f".{absolute}".endswith(f".{name_to_text(apex)}")
            self._pasted_names.add(absolute if is_full_name else qualifier.append_zone(name))
        try:
            for line in lines:
                for entry in reader.feed(f"{line}\n".encode()):
                    self._add_record(entry)
                    yield None
                while aliases:
                    self._add_alias(reader.line_number, aliases.pop())
                while annotations:
                    self._add_annotation(annotations.pop(0))
                yield None
            for entry in reader.finish():
                self._add_record(entry)
        except MasterFileError as error:  # The rest of the text can't be parsed.
            self._add_parse_error(error)
        for mark in reader.dormant.by_owner.values():
            reader.dormant.report(mark.line, "a pasted ALIAS can't be dormant, but an imported one can")
        self.warnings += reader.dormant.warnings()

    def _exists(self, name: str) -> bool:
        if name.lower() in self._pasted_names:
            return True
        try:
            return bool(self._zone.node(name_from_text(name).lower()))
        except InputError:  # The name is too long with the zone's name appended.
            return False

    def _add_record(self, entry: ZoneFileRecord, *, is_disabled: bool = False) -> None:
        line, record = entry
        self._record_count += 1
        if self._record_count > limits.PASTE_RECORDS:
            raise ZoneError.Limit(f"at most {limits.PASTE_RECORDS} records can be pasted: import a zone file")
        if _is_maintained_by_zone(record):
            self._warn(
                line, f"the {type_name(record.rrtype)} record was skipped, because the zone has its own"
            )
            return
        if not self._check(line, record):
            return
        rrset = self.rrsets.setdefault((record.owner, record.rrtype), _PastedRRset())
        texts = rrset.disabled if is_disabled else rrset.data
        texts.append(format_rdata(record.rrtype, record.rdata))
        if record.ttl == NO_TTL:
            return
        if rrset.ttl not in (None, record.ttl):
            self._warn(
                line, "the TTL differs from the rest of the RRset, so the lowest is used (RFC 2181 §5.2)"
            )
        rrset.ttl = record.ttl if rrset.ttl is None else min(rrset.ttl, record.ttl)

    def _add_alias(self, line: int, alias: RecordChange) -> None:
        ttl = NO_TTL if alias.ttl is None else alias.ttl
        record = ZoneRecord(name_from_text(alias.name), ALIAS, ttl, name_from_text(alias.data[0]))
        self._add_record(ZoneFileRecord(line, record))

    def _add_annotation(self, annotation: ZoneFileAnnotation) -> None:
        line, record, comments, kind = annotation
        if kind == "disabled":
            self._add_record(ZoneFileRecord(line, record), is_disabled=True)
        if comments and not _is_maintained_by_zone(record):
            self.rrsets.setdefault((record.owner, record.rrtype), _PastedRRset()).comments += comments

    def _check(self, line: int, record: ZoneRecord) -> bool:
        """Return True if the zone accepts the record. The change checks this too, without line numbers."""
        apex = self._zone.apex
        try:
            if relative_to(record.owner, apex) is None:
                reason = f"{name_to_text(record.owner)} is not in the zone {name_to_text(apex)}"
                raise ZoneRuleError("out-of-zone", reason)
            if record.rrtype != ALIAS:
                check_record(record._replace(ttl=max(record.ttl, 0)), apex)
                check_placement(record, apex, is_edit=True)
        except ZoneRuleError as error:
            self._add_parse_error(MasterFileError(line, error.message, error.rule))
            return False
        return True

    def _add_parse_error(self, error: MasterFileError) -> None:
        self._errors.append(file_problem(error.line, Message(error.reason, error.summary), error.rule))
        if len(self._errors) == limits.ZONE_FILE_ERRORS:
            self.raise_errors()

    def raise_errors(self) -> None:
        if self._errors:
            first = self._errors[0]
            raise ZoneError.RuleBroken(
                first.message, rule=first.rule, line=first.line or 0, mistakes=self._errors
            )

    def _warn(self, line: int, reason: str) -> None:
        if len(self.warnings) < limits.ZONE_FILE_WARNINGS:
            self.warnings.append(file_warning(line, reason))

    def _note(self, text: str) -> None:
        if len(self.notes) < limits.ZONE_FILE_WARNINGS:
            self.notes.append(text)


def _is_maintained_by_zone(record: ZoneRecord) -> bool:
    return record.rrtype == SOA or record.rrtype in DNSSEC_TYPES


def _first_words(lines: Sequence[str]) -> set[str]:
    """Return the lower-cased first word of each line that may start with an owner name."""
    return {line.split(maxsplit=1)[0].lower() for line in lines if line[:1].strip()}
