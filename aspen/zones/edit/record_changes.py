"""Fills a draft with record changes as users write them (see `aspen.dns.zones.record_input`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from aspen.base import limits
from aspen.dns.wire.message import ALIAS
from aspen.dns.zones.annotation import read_annotation
from aspen.dns.zones.record_input import Edit, count_records, read_changes
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import WHOLE_NAME
from aspen.dns.zones.zone_file import record_text
from aspen.errors import ZoneError
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.commands import UNSPECIFIED_TTL, ChangeKind, RecordUpdate, ZoneResult
from aspen.state.zones.reader import LmdbZone
from aspen.zones.annotations.stage import annotate
from aspen.zones.draft.draft import AliasEntry, DraftEntry, RecordEntry, Reset, ZoneDraft


async def add_changes(draft: ZoneDraft, changes: Sequence[RecordChange]) -> None:
    """Call this once for a draft, after setting the versions that it is based on."""
    if not draft.zones.has(draft.apex):  # The zone may be so new that this replica doesn't have it yet.
        await draft.catch_up()
    is_large = count_records(changes) > limits.ZONE_BATCH_RECORDS
    draft.may_rewrite |= is_large
    parse = partial(_read_edits, draft, changes)
    edits = await asyncio.to_thread(parse) if is_large else parse()
    draft.resets += [Reset(edit.owner, edit.rrtype or WHOLE_NAME) for edit in edits if edit.is_reset]
    if draft.resets and not draft.name.view:
        reason = f"reset applies only to a variant, such as {ZoneName(draft.apex, 'internal')}"
        raise ZoneError.RuleBroken(reason, rule="reset")
    served = await annotate(draft, edits, in_thread=is_large)
    draft.entries += await asyncio.to_thread(_to_entries, served) if is_large else _to_entries(served)


def _read_edits(draft: ZoneDraft, changes: Sequence[RecordChange]) -> list[Edit]:
    with draft.read() as zone:
        edits = read_changes(
            changes, draft.apex, zone.settings.default_ttl_s, limits.ZONE_DIFF_COMMAND_RECORDS
        )
        return [
            _with_current_ttl(zone, edit) if change.op == "set" and change.ttl is None else edit
            for change, edit in zip(changes, edits, strict=True)
        ]


def _with_current_ttl(zone: LmdbZone, edit: Edit) -> Edit:
    """Give an edit the TTL of the RRset that it replaces, if there is one."""
    rrtype = edit.rrtype or 0
    node = zone.annotated_node(edit.owner)
    if rrtype == ALIAS and (alias := zone.alias(edit.owner)) is not None:
        ttl = alias.ttl
    elif rrtype in node:
        ttl = node[rrtype].ttl
    elif (annotation := read_annotation(node, rrtype)).disabled:
        ttl = annotation.ttl
    else:
        return edit
    return replace(edit, ttl=ttl, records=tuple([record._replace(ttl=ttl) for record in edit.records]))


def with_user_count(result: ZoneResult, changes: Sequence[RecordChange]) -> ZoneResult:
    """Count the change of a single ALIAS as one record, regardless of its addresses."""
    is_single_alias = len(changes) == 1 and (changes[0].type or "").upper() == "ALIAS"
    return replace(result, changed=min(result.changed, 1)) if is_single_alias else result


def _to_entries(edits: Iterable[Edit]) -> list[DraftEntry]:
    entries: list[DraftEntry] = []
    for edit in edits:
        ttl = UNSPECIFIED_TTL if edit.ttl is None else edit.ttl
        entries += _alias_entries(edit, ttl) if edit.rrtype == ALIAS else _record_entries(edit, ttl)
    return entries


def _alias_entries(edit: Edit, ttl: int) -> Iterator[AliasEntry]:
    if edit.removes == "rrset":
        yield AliasEntry(edit.owner)
    for record in edit.records:
        yield AliasEntry(edit.owner, None if edit.removes == "records" else record.rdata, ttl)


def _record_entries(edit: Edit, ttl: int) -> Iterator[RecordEntry]:
    if edit.removes == "name":
        yield RecordEntry(RecordUpdate(ChangeKind.DELETE_NAME, edit.owner), lambda: edit.text)
    elif edit.removes == "rrset":
        yield RecordEntry(
            RecordUpdate(ChangeKind.DELETE_RRSET, edit.owner, edit.rrtype or 0), lambda: edit.text
        )
    kind = ChangeKind.DELETE_RECORD if edit.removes == "records" else ChangeKind.ADD
    for record in edit.records:
        update = RecordUpdate(kind, record.owner, record.rrtype, ttl, record.rdata)
        yield RecordEntry(update, partial(_describe_record, record, edit.ttl))


def _describe_record(record: ZoneRecord, ttl: int | None) -> str:
    """Format a record for error messages, omitting the TTL if the user didn't specify one."""
    text = record_text(record)
    return text if ttl is not None else text.replace(f" {record.ttl} IN ", " IN ", 1)
