"""Undoes a change in a zone's history, using a new change that restores the earlier RRsets.

The new change is conditional on the serial that was read, and is worked out again if the zone changes in the
meantime.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import OutcomeUnknown, ProposalError, ZoneError, with_advice
from aspen.operations.zone_data import Kind
from aspen.state.audit.purpose import undo_of
from aspen.state.idempotency.continuation import Continuation
from aspen.state.zones.catalog_copy import has_access_marks
from aspen.state.zones.commands import AnnotationChanges, RecordUpdate, ZoneResult
from aspen.state.zones.history import THE_CLUSTER, Entry, ZoneHistory
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.refusal import Refused
from aspen.zones.aliases.edit import AliasEdit
from aspen.zones.aliases.importing import add_imported_aliases, stage_alias_records
from aspen.zones.draft.attributes import ZoneAttributes
from aspen.zones.draft.draft import DraftEntry, RecordEntry, ZoneDraft
from aspen.zones.draft.proposing import check_editable
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.history.past_change import (
    PastChange,
    changed_records,
    changes_only_annotations,
    conflict_error,
    current_zone_entries,
    other_zone_error,
)
from aspen.zones.history.variant_undo import undo_in_variant
from aspen.zones.signing.whole_zone import PRESIGNED_READ_ONLY

_EDIT_ONLY_RULES: Final = ("target-address", "dname-and-ns")
"""Rules that apply to edits but not to imports."""


class _KeyStep(NamedTuple):
    """The second change of an undo by import. An import never changes other providers' key records."""

    number: int
    since: bool
    updates: Sequence[RecordUpdate]


_KEY_STEP: Final = Continuation("key records of other providers", _KeyStep)


async def undo(editor: ZoneEditor, name: ZoneName, entry: Entry, *, since: bool) -> ZoneResult:
    """Undo the change `entry`. If the flag `since` is true, also undo all later changes.

    Raises `ZoneError` or `ProposalError`.
    """
    if entry.author == THE_CLUSTER:
        raise ZoneError.NoChange(
            "the cluster maintains this delegation: change the zone or forwarding rule that it is for"
        )
    editor = editor.for_purpose(undo_of(name.apex, entry.number, since=since))
    if name.view:
        return await editor.commit(name, partial(undo_in_variant, entry=entry, since=since))
    if entry.kind is Kind.DELETED:
        return await _undo_deletion(editor, name.apex, entry)
    if entry.kind in (Kind.CREATED, Kind.RESTORED):
        return await editor.delete(name, partial(_check_undo_of_creation, entry=entry, since=since))
    return await _RecordUndo(entry, since).run(editor, name)


async def resume_undo(editor: ZoneEditor, name: ZoneName) -> None:
    """Make the second change of an undo, if an earlier attempt has made only the first."""
    step = _KEY_STEP.load()
    if step is not None and step.updates:
        await _restore_keys(editor.for_purpose(undo_of(name.apex, step.number, since=step.since)), name, step)


async def _restore_keys(editor: ZoneEditor, name: ZoneName, step: _KeyStep) -> ZoneResult:
    async def build(draft: ZoneDraft) -> None:
        draft.add_updates(step.updates)

    _KEY_STEP.save(step._replace(updates=()))
    return await editor.commit(name, build)


async def _undo_deletion(editor: ZoneEditor, apex: bytes, entry: Entry) -> ZoneResult:
    with ZoneHistory(editor.zones.store, apex) as history:
        if history.zone is not None:
            raise ZoneError.Exists(f"a zone named {name_to_text(apex)} exists again: delete it first")
        deleted = history.before(entry)
        if deleted is None:
            raise ZoneError.NotKept("the deleted zone is no longer retained")
        if has_access_marks(deleted):
            reason = (
                "this catalog would return as an ordinary zone, and would publish the names of private zones"
            )
            raise ZoneError.RuleBroken(
                with_advice(reason, ": run `aspen zone catalog` instead"), rule="catalog"
            )
    return await editor.restore(apex, entry)


def _current_zone(history: ZoneHistory) -> LmdbZone:
    if history.zone is None:
        raise ZoneError.ChangedSince("the zone was deleted later: undo that first")
    return history.zone


def _check_undo_of_creation(draft: ZoneDraft, entry: Entry, since: bool) -> None:
    attributes = ZoneAttributes(draft.proposer, draft.zones, draft.apex)
    with ZoneHistory(draft.zones.store, draft.apex) as history:
        zone = _current_zone(history)
        draft.serial = zone.serial
        newest = next(history.entries())
        if entry.number not in (candidate.number for candidate in current_zone_entries(history)):
            raise other_zone_error()
        if newest.number != entry.number and not since:
            raise conflict_error("the zone", newest)
        # Older versions don't mark a zone as reconfigured, but its signatures still show that it was.
        was_signed_later = entry.kind is Kind.CREATED and zone.signatures_id and zone.presigned is None
        if not since and (was_signed_later or attributes.was_reconfigured_after(entry)):
            raise ZoneError.ChangedSince(
                with_advice(
                    "the zone was signed or reconfigured later, which can't be undone: undoing this change "
                    "would delete the whole zone",
                    ". Add --since if you want that",
                )
            )
        if not since and entry.kind is Kind.CREATED and zone.variants:
            raise ZoneError.ChangedSince(
                with_advice(
                    "the zone has variants now, and undoing this change would delete them with it",
                    ". Add --since if you want that",
                )
            )


@dataclass(slots=True)
class _Reversal:
    """What restores the RRsets of a past change. If it is too large for an edit, it lists only a part."""

    records: list[DraftEntry] = field(default_factory=list)
    keys: list[DraftEntry] = field(default_factory=list)
    """The key records of other providers that sign the zone."""
    aliases: list[DraftEntry] = field(default_factory=list)
    annotations: list[ZoneRecord] = field(default_factory=list)
    record_count: int = 0

    @property
    def fits_in_edit(self) -> bool:
        return self.record_count <= limits.ZONE_UPDATE_CHANGES


async def _reverse(zone: LmdbZone, change: PastChange) -> _Reversal:
    reversal = _Reversal()
    async for batch in Pace().batches(change.rrsets(), limits.ZONE_SLICE):
        for rrset in filter(None, batch):
            change.check_no_conflict(rrset)
            reversal.record_count += sum(map(len, changed_records(rrset)))
            if rrset.rrtype == ALIAS:
                reversal.aliases += change.reverse_entries(rrset)
            elif zone.signatures_id and rrset.owner == zone.apex and rrset.rrtype in KEY_TYPES:
                reversal.keys += change.reverse_entries(rrset)
            elif not reversal.fits_in_edit:
                continue
            elif is_annotation(rrset.rrtype):
                earlier = b"" if rrset.before is None else rrset.before.rdatas[0]
                reversal.annotations.append(ZoneRecord(rrset.owner, rrset.rrtype, ttl=0, rdata=earlier))
            else:
                reversal.records += change.reverse_entries(rrset)
    return reversal


class _RecordUndo:
    """Undoes a change of records with an edit or, if an edit can't do that, by importing a reverted copy."""

    def __init__(self, entry: Entry, since: bool) -> None:
        self._entry = entry
        self._since = since
        self._imports = False
        self._reversal = _Reversal()

    async def run(self, editor: ZoneEditor, name: ZoneName) -> ZoneResult:
        try:
            result = await editor.commit(name, self._build)
        except (ZoneError.Limit, ZoneError.RuleBroken) as error:
            if self._imports or not (isinstance(error, ZoneError.Limit) or error.rule in _EDIT_ONLY_RULES):
                raise
            self._imports = True
            result = await editor.commit(name, self._build)
        if not self._imports:
            return result
        if self._reversal.keys:
            result = await self._take_key_step(editor, name)
        return ZoneResult(result.status, result.serial, self._reversal.record_count)

    async def _build(self, draft: ZoneDraft) -> None:
        with ZoneHistory(draft.zones.store, draft.apex) as history:
            zone = _current_zone(history)
            if self._since or not changes_only_annotations(self._entry):
                check_editable(zone)
                if zone.presigned is not None:
                    raise Refused(PRESIGNED_READ_ONLY)
            change = PastChange(draft.zones, history, zone)
            await change.read(self._entry, since=self._since)
            self._reversal = reversal = await _reverse(zone, change)
            self._imports |= not reversal.fits_in_edit
            if self._imports:
                _KEY_STEP.save(self._key_step())
                await self._add_import(draft, zone, change)
                return
            draft.serial = zone.serial
            draft.entries += (*reversal.records, *reversal.keys, *reversal.aliases)
            if reversal.annotations:
                draft.annotations = AnnotationChanges(tuple(reversal.annotations), zone.annotation_revision)

    async def _add_import(self, draft: ZoneDraft, zone: LmdbZone, change: PastChange) -> None:
        aliases = AliasEdit(draft.zones, draft.apex)
        await aliases.apply(self._reversal.aliases)
        copy = await draft.upload(change.reverted_nodes())
        await stage_alias_records(draft.zones, draft.apex, copy, aliases, keeps_addresses=False)
        add_imported_aliases(draft, aliases, copy)
        draft.activate_copy(copy, zone.serial, zone.annotation_revision)

    def _key_step(self) -> _KeyStep:
        updates = [entry.update for entry in self._reversal.keys if isinstance(entry, RecordEntry)]
        return _KeyStep(self._entry.number, self._since, updates)

    async def _take_key_step(self, editor: ZoneEditor, name: ZoneName) -> ZoneResult:
        try:
            return await _restore_keys(editor, name, self._key_step())
        except (ZoneError, ProposalError) as error:
            raise OutcomeUnknown(
                f"the records were restored, but the DNSKEY records of other providers may not be: {error}"
            ) from None
