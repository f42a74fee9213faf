"""Creates a zone as a copy of another one, by importing the source's records under the new name."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from itertools import chain, islice
from typing import Final

import msgspec

from aspen.base import limits
from aspen.dns.text.presentation import type_name, type_number
from aspen.dns.wire.message import ALIAS, CNAME, DS, NS, SOA
from aspen.dns.wire.name import ROOT, label_offsets, name_from_text, name_to_text, relative_to
from aspen.dns.wire.rdata import REST, read_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import Annotation, annotated_type, is_annotation
from aspen.dns.zones.dormant_marks import DORMANT_MARKER
from aspen.dns.zones.entry_checks import DNSSEC_TYPES, ZONEMD
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, WILDCARD, Node
from aspen.dns.zones.zone_file import write_zone_file
from aspen.errors import ZoneError
from aspen.operations.findings import ZoneFinding, file_warning
from aspen.operations.zone_data import ZoneSettings
from aspen.state.audit.purpose import copy_of
from aspen.state.zones.aliases import Alias
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import in_view
from aspen.zones.aliases.resolution import approvals
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.importing import ImportResult
from aspen.zones.lookup.audiences import Clients
from aspen.zones.privacy import check_copy
from aspen.zones.user_zone import UserZone
from aspen.zones.variants.stage import require_view

_COPIED_SETTINGS: Final = ("default_ttl_s", "consistency", "rotate_addresses", "query_acl", "views")
"""The settings that affect answers. Those that let others transfer or update the zone aren't copied."""
_KEY_TYPES: Final = DNSSEC_TYPES | {ZONEMD, type_number("CDS"), type_number("CDNSKEY")}
"""Types that are valid only for the source's name and keys."""
_TEXT_TYPES: Final = frozenset(map(type_number, ("TXT", "SPF", "CAA")))
_FIRST_SERIAL: Final = (1).to_bytes(4, "big")


async def copy_zone(
    editor: ZoneEditor,
    name: ZoneName,
    apex: bytes,
    *,
    keep_targets: bool,
    may_read: Callable[[ZoneName], bool] = lambda _name: True,
) -> ImportResult:
    """Create the zone `apex` from the zone or variant `name`. Raises `ZoneError` or `ProposalError`.

    A record that points to a name of the source points to that name's copy, unless `keep_targets` is set.
    """
    require_view(editor.zones, *name)
    with editor.zones.existing(name.apex) as zone:
        if zone.secondary_status is not None and zone.secondary_status.awaits_first_transfer:
            raise ZoneError.RuleBroken(f"{name} hasn't been transferred yet", rule="secondary")
        copy = _ZoneCopy(in_view(zone, name.view), apex, Clients(editor.zones), keep_targets=keep_targets)
        settings = _copy_settings(Audiences(editor.zones), name, zone.settings)
        if not name.view and any(may_read(ZoneName(name.apex, each.view)) for each in zone.variants):
            reason = f"the variants of {str(name).removesuffix('.')} for views were not copied"
            copy.warnings.append(file_warning(0, reason))
        editor = editor.for_purpose(copy_of(name, apex))
        async with aclosing(copy.chunks()) as chunks:
            result = await editor.import_zone(ZoneName(apex), chunks, replace=False, settings=settings)
    # The user has no file to which line numbers could refer.
    warnings = [msgspec.structs.replace(warning, line=0) for warning in result.warnings]
    return msgspec.structs.replace(result, warnings=(*copy.warnings, *warnings))


def _copy_settings(audiences: Audiences, source: ZoneName, original: ZoneSettings) -> ZoneSettings:
    settings = ZoneSettings(**{field: getattr(original, field) for field in _COPIED_SETTINGS})
    clients = audiences.of(source)
    if original.views and source.view:
        narrowed = msgspec.structs.replace(settings, views=(source.view,))
        if clients.includes(audiences.with_settings(narrowed)):
            return narrowed
    summary = f"the copy would show the private records of {source} to other clients"
    check_copy(
        clients, audiences.with_settings(settings), summary, "export them, and import them with --view"
    )
    return settings


class _ZoneCopy:
    """Writes the records of a zone as the zone file of another."""

    def __init__(self, source: LmdbZone, apex: bytes, clients: Clients, *, keep_targets: bool) -> None:
        self._clients = clients
        self._source = source
        self._apex = apex
        self._keeps_targets = keep_targets or source.apex == ROOT
        self._user_zone = UserZone(source)
        self._source_text = name_to_text(source.apex).removesuffix(".")
        self.warnings: list[ZoneFinding] = []

    async def chunks(self) -> AsyncGenerator[bytes]:
        lines = chain(write_zone_file(self._apex, self._nodes()), self._alias_lines())
        while batch := list(islice(lines, limits.ZONE_EXPORT_LINES)):  # The import paces the work.
            yield "".join(batch).encode()

    def _alias_lines(self) -> Iterator[str]:
        """A copied ALIAS gets no approval that the original lacks, whoever copies it."""
        for owner, alias in self._user_zone.aliases.items():
            target = name_to_text(self._target(name_from_text(alias.target)))
            copied = Alias(self._apex, self._move(owner), target, alias.ttl)
            approved = (name_to_text(self._source.apex), *alias.approved)
            dormant = [zone for zone in approvals(self._clients, copied, old=None) if zone not in approved]
            mark = f"{DORMANT_MARKER} {' '.join(dormant)}\n" if dormant else ""
            yield from write_zone_file(self._apex, (), [(copied.owner, copied.ttl, target)], mark)

    def _nodes(self) -> Iterator[tuple[bytes, Node]]:
        for owner, node in self._user_zone.nodes():
            new_owner = self._move(owner)
            if DS in node:
                self._warn(
                    f"the DS records of {name_to_text(owner)} were not copied: they fit only that name"
                )
            copied = {
                rrtype: self._copy_rrset(new_owner, rrtype, rrset)
                for rrtype, rrset in node.items()
                if annotated_type(rrtype) not in (DS, *_KEY_TYPES)
            }
            yield new_owner, copied

    def _copy_rrset(self, owner: bytes, rrtype: int, rrset: RRset) -> RRset:
        if is_annotation(rrtype):
            return self._copy_annotation(owner, annotated_type(rrtype), rrset)
        source_name = self._source_text.encode()
        if (
            rrtype in _TEXT_TYPES
            and source_name
            and any(source_name in data.lower() for data in rrset.rdatas)
        ):
            self._warn(f"{name_to_text(owner)} {type_name(rrtype)} still mentions {self._source_text}")
        return RRset(rrset.ttl, tuple(self._copy_rdata(owner, rrtype, rdata) for rdata in rrset.rdatas))

    def _copy_annotation(self, owner: bytes, rrtype: int, rrset: RRset) -> RRset:
        annotation = Annotation.decode(rrset)
        disabled = [self._copy_rdata(owner, rrtype, rdata) for rdata in annotation.disabled]
        copied = Annotation(annotation.comments, disabled, annotation.ttl, annotation.texts)
        return RRset(rrset.ttl, (copied.encode(),))

    def _copy_rdata(self, owner: bytes, rrtype: int, rdata: bytes) -> bytes:
        if rrtype == SOA:
            serial_start = len(rdata) - SOA_NUMBERS_BYTES
            return rdata[:serial_start] + _FIRST_SERIAL + rdata[serial_start + len(_FIRST_SERIAL) :]
        if rrtype == NS and owner == self._apex:
            return rdata  # The same name servers serve the copy, and only their present names have glue.
        layout_type = CNAME if rrtype == ALIAS else rrtype
        fields = read_rdata(rdata, layout_type, 0, len(rdata))
        return b"".join(data if kind == REST else self._target(data) for kind, data in fields)

    def _target(self, name: bytes) -> bytes:
        """Return the name that a copied record points to. Only names that get a copy are replaced."""
        lowered = name.lower()
        if self._keeps_targets or relative_to(lowered, self._source.apex) is None:
            return name
        wildcards = [WILDCARD + lowered[offset:] for offset in label_offsets(lowered)[1:]]
        is_copied = any(self._source.annotated_node(candidate) for candidate in (lowered, *wildcards))
        return self._move(lowered) if is_copied else name

    def _move(self, name: bytes) -> bytes:
        moved = name.removesuffix(self._source.apex) + self._apex
        if len(moved) > limits.DNS_NAME_BYTES:
            reason = f"{name_to_text(name)} would be too long in {name_to_text(self._apex)}"
            raise ZoneError.RuleBroken(reason, rule="name")
        return moved

    def _warn(self, reason: str) -> None:
        if len(self.warnings) < limits.ZONE_FILE_WARNINGS:
            self.warnings.append(file_warning(0, reason))
