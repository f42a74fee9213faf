"""Converts between zone files and sources, with the parser and the rules of the node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from aspen.base import limits
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.text.lint import lint_record
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import ALIAS, CNAME, SOA
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import ANNOTATION, Annotation, StoredComment, is_annotation, record_id
from aspen.dns.zones.dormant_marks import DORMANT_MARKER, DormantMark
from aspen.dns.zones.entry_checks import check_placement
from aspen.dns.zones.export_marker import MARKER_PREFIX
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.record_input import owner_from_text, read_alias
from aspen.dns.zones.rules import ZoneRecord, below_dname_error, check_record
from aspen.dns.zones.source import (
    RRsets,
    by_key,
    check_source_node,
    from_node,
    is_same,
    to_node,
    without_alias_effects,
)
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import dname_above, hidden_types, with_marks
from aspen.dns.zones.zone import canonical_order, make_rrset
from aspen.dns.zones.zone_file import (
    ALIAS_PREFIX,
    ZoneFileAnnotation,
    ZoneFileRecord,
    owner_text,
    write_zone_file,
)
from aspen.errors import InputError, MasterFileError, ZoneError
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange, RRsetKey, SourceRRset


class FileWarning(NamedTuple):
    remark: ZoneFinding
    records: Sequence[ZoneRecord]
    """The records of its line, unless they were skipped."""

    @property
    def line(self) -> int:
        return self.remark.line or 0

    @property
    def reason(self) -> str:
        return self.remark.summary

    def is_introduced(self, old: RRsets, new: RRsets) -> bool:
        """Return True unless the cluster has the line already, or the zone check gives the same warning."""
        if not self.records:  # The cluster never has a line that is skipped.
            return bool(self.remark.record)
        for record in self.records:
            if self.remark.reason == lint_record(record.owner, record.rrtype, record.rdata):
                return False
            before, after = (rrsets.get(_key_of(record)) for rrsets in (old, new))
            if is_same(before, after):
                continue
            stored = to_node([before] if before else []).get(record.rrtype)
            if stored is None or record.rdata not in stored.rdatas or self.remark.rule == "rrset-ttl":
                return True
        return False


def _key_of(record: ZoneRecord) -> RRsetKey:
    return name_to_text(record.owner), type_name(record.rrtype)


class ParsedZoneFile:
    """A file's RRsets, and its mistakes and warnings, each with its line. Line 0 is the whole file."""

    def __init__(self, name: ZoneName, data_untrusted: bytes, default_ttl_s: int) -> None:
        self._name = name
        self.rrsets: dict[RRsetKey, SourceRRset] = {}
        self.lines: dict[RRsetKey, int] = {}
        self.mistakes: list[tuple[int, str]] = []
        self.markers: list[tuple[int, str]] = []
        """The lines that mark the file as private."""
        self._dormant: dict[bytes, DormantMark] = {}
        self._served: dict[tuple[bytes, int], list[ZoneRecord]] = {}
        self._annotations: dict[tuple[bytes, int], Annotation] = {}
        self._by_line: dict[int, list[ZoneRecord]] = {}
        self._last_lines: dict[bytes, int] = {}
        self._validator = ImportValidator(name.apex)
        self._validator.is_variant = bool(name.view)
        try:
            self._read(data_untrusted, default_ttl_s)
            self._validator.finish()
        except MasterFileError as error:
            self.mistakes.append((error.line, error.reason))
        except ZoneError as error:
            self.mistakes += [(remark.line or 0, remark.summary) for remark in error.mistakes]
        else:
            self._assemble()
            self._mark_dormant()
        self.warnings = [
            FileWarning(each, self._by_line.get(each.line or 0, ())) for each in self._validator.warnings()
        ]

    def _read(self, data: bytes, default_ttl_s: int) -> None:
        aliases: list[RecordChange] = []
        annotations: list[ZoneFileAnnotation] = []
        reader = ZoneFileReader(self._name.apex, default_ttl_s, self._validator.add_parse_error)
        reader.on_warning = self._validator.add_parse_warning
        reader.on_advice = self._validator.add_parse_warning
        reader.aliases = aliases
        reader.annotations = annotations
        lines = data.split(b"\n")
        for number, line in enumerate(lines, 1):  # The reader doesn't tell the line of an ALIAS.
            if line.startswith(MARKER_PREFIX.encode()):
                self.markers.append((number, line.decode(errors="replace")))
            entries = chain(reader.feed(line + b"\n"), reader.finish() if number == len(lines) else ())
            accepted = [
                each for each in map(self._validator.correct, entries) if self._validator.accepts(each)
            ]
            try:
                self._add_line(number, accepted, aliases, annotations)
            except InputError as error:
                self._validator.add_parse_error(MasterFileError(number, error.message))
            aliases.clear()
            annotations.clear()
        self._dormant = reader.dormant.by_owner
        for mistake in reader.dormant.mistakes:
            self._validator.add_parse_error(mistake)

    def _add_line(
        self,
        number: int,
        accepted: list[ZoneFileRecord],
        aliases: list[RecordChange],
        annotations: list[ZoneFileAnnotation],
    ) -> None:
        for line, record in accepted:
            check_record(record, self._name.apex, lenient=True)
            self._add_record(line, record)
        for alias in aliases:
            (record,) = read_alias(alias, self._name.apex).records
            self._add_record(number, record._replace(ttl=limits.ALIAS_TTL_S) if alias.ttl is None else record)
        for annotation in annotations:
            if annotation.kind != "served":
                self._add_annotation(annotation)
            elif accepted:
                self._add_annotation(annotation._replace(record=accepted[0].record))

    def _add_record(self, line: int, record: ZoneRecord) -> None:
        records = self._served.setdefault((record.owner, record.rrtype), [])
        if records and records[0].ttl != record.ttl:
            self._validator.warn_ttl_mismatch(line)
        records.append(record)
        self._by_line.setdefault(line, []).append(record)
        self._note_line(line, record)

    def _add_annotation(self, entry: ZoneFileAnnotation) -> None:
        owner, rrtype, ttl, rdata = entry.record
        owner_from_text(name_to_text(owner), self._name.apex)
        annotation = self._annotations.setdefault((owner, rrtype), Annotation())
        if entry.kind == "disabled":
            if rrtype != ALIAS:
                check_record(entry.record, self._name.apex, lenient=True)
                check_placement(entry.record, self._name.apex, is_edit=True)
            annotation.ttl = min(ttl, annotation.ttl) if annotation.disabled else ttl
            annotation.disabled.append(rdata)
        line_id = b"" if entry.kind == "comment" or rrtype == SOA else record_id(rdata)
        annotation.comments += [StoredComment(comment, line_id) for comment in entry.comments]
        if len(annotation.encode()) > limits.ANNOTATION_BYTES:
            raise InputError(
                f"an RRset can have {limits.ANNOTATION_BYTES} bytes of comments and disabled records"
            )
        self._note_line(entry.line, entry.record)

    def _note_line(self, line: int, record: ZoneRecord) -> None:
        self.lines.setdefault(_key_of(record), line)
        self._last_lines[record.owner] = line

    def _assemble(self) -> None:
        apex, view = self._name
        nodes: dict[bytes, dict[int, RRset]] = {apex: {}}
        for (owner, rrtype), records in self._served.items():
            ttl = min(record.ttl for record in records)
            syntax = CNAME if rrtype == ALIAS else rrtype
            nodes.setdefault(owner, {})[rrtype] = make_rrset(syntax, ttl, (each.rdata for each in records))
        for (owner, rrtype), annotation in self._annotations.items():
            nodes.setdefault(owner, {})[rrtype | ANNOTATION] = RRset(0, (annotation.encode(),))
        for owner, listed in nodes.items():
            node = without_alias_effects(listed)  # `aspen zone export` writes the addresses too.
            try:
                check_source_node(owner, node, apex, is_variant=bool(view))
                dname = None if view else dname_above(apex, owner, nodes.get)
                if dname is not None and not all(map(is_annotation, node)):
                    raise below_dname_error(owner, dname)
            except InputError as error:
                self.mistakes.append((self._last_lines.get(owner, 0), str(error)))
            else:
                self.rrsets |= by_key(
                    from_node(owner, with_marks(node, hidden_types(node)) if view else node)
                )

    def _mark_dormant(self) -> None:
        for owner, mark in self._dormant.items():
            if alias := self.rrsets.get((name_to_text(owner), "ALIAS")):
                self.rrsets[alias.key] = replace(alias, dormant=mark.zones)


def by_name(rrsets: Iterable[SourceRRset]) -> dict[str, list[SourceRRset]]:
    grouped: dict[str, list[SourceRRset]] = {}
    for rrset in rrsets:
        grouped.setdefault(rrset.name, []).append(rrset)
    return grouped


def name_order(name: str) -> tuple[bytes, ...]:
    return canonical_order(name_from_text(name))


def zone_file_lines(apex: bytes, rrsets: RRsets, marker: str = "") -> Iterator[str]:
    grouped = by_name(rrsets.values())
    nodes = ((name_from_text(name), to_node(grouped[name])) for name in sorted(grouped, key=name_order))
    dormant = {
        owner_text(name_from_text(each.name), apex): each.dormant for each in rrsets.values() if each.dormant
    }
    for line in write_zone_file(apex, nodes, marker=marker):
        is_alias = not line.startswith(";") and line.split("\t")[2:4] == ["IN", "ALIAS"]
        if is_alias and (zones := dormant.get(line.partition("\t")[0])):
            yield f"{DORMANT_MARKER} {' '.join(zones)}\n"
        yield ALIAS_PREFIX + line if is_alias else line
