"""Changes variants with the commands that change zones.

`VariantEditor` takes the place of `ZoneChanges`, and its zone reader shows one view. Code that edits or
imports zones therefore works on a variant unchanged. For each command, the editor:

1. plans what the variant must store (`variant_plans`),
2. signs the result if the zone is signed (`variant_signing`), and
3. proposes it as a `ZoneLayers`, after uploading the variant in chunks if the change is large.

The command is conditional on the variant's revision. A concurrent change to an unsigned zone doesn't conflict
with it, because the result is the same as if the variant had been changed first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, nullcontext
from functools import partial

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import VIEW_SETTING
from aspen.dns.zones.variants import skip_below_dnames
from aspen.dns.zones.zone import Node, canonical_order
from aspen.errors import ZoneError
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings
from aspen.state.zones.apply import IMPORT_LOST, NO_ZONE, Refused, serial_mismatch
from aspen.state.zones.commands import (
    LayerChanges,
    StagedContent,
    VariantAction,
    VariantChanges,
    ZoneActivate,
    ZoneCommand,
    ZoneDelete,
    ZoneEdit,
    ZoneResult,
    ZoneSignedDiff,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import count_records
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.tables import ZoneInfo, ZoneTables
from aspen.state.zones.variant_reader import VariantsOfView, VariantZone, ZonesInView
from aspen.state.zones.variant_table import NOT_OUR_ZONE
from aspen.zones.edit.full_signing import with_zonemd_removed
from aspen.zones.edit.proposing import (
    AUTOMATIC,
    ChangeMetadata,
    ConflictBackoff,
    UnsignedChanges,
    propose_zone,
)
from aspen.zones.edit.staging import Stage, stage_nodes
from aspen.zones.edit.variant_plans import (
    TOO_MANY_RECORDS,
    Plan,
    plan_deletion,
    plan_edit,
    plan_import,
    records_of,
)
from aspen.zones.edit.variant_signing import VariantDraft, fits_in_command, layer_changes

Planner = Callable[[VariantZone], Plan]
"""Plans a change from the current state of a view. It may be called again, and may raise `Refused`."""


def changes_in_view(changes: UnsignedChanges, view: str) -> UnsignedChanges:
    """Return the object that changes the variants for a view, or `changes` itself if `view` is empty."""
    return VariantEditor(changes, view) if view else changes


def require_view(zones: LmdbZones, apex: bytes, view: str) -> None:
    """Raise `ZoneError.NotFound` unless the view exists, or the zone still has a variant for it."""
    info = zones.info(apex)
    has_variant = info is not None and info.variant(view) is not None
    if view and not has_variant and LmdbSettings(zones.store).get(VIEW_SETTING.format(view)) is None:
        raise ZoneError.NotFound(f"there is no view {view}: create it with `aspen view set {view}`")


class VariantEditor(UnsignedChanges):
    """Changes the variants for one view. Every method can raise `ZoneError` or `ProposalError`."""

    def __init__(self, changes: UnsignedChanges, view: str, *, reads_differences: bool = False) -> None:
        """With `reads_differences`, `zones` shows what the variants store instead of the whole view."""
        reader = VariantsOfView if reads_differences else ZonesInView
        super().__init__(changes.proposer, reader(changes.zones, view))
        self._changes = changes
        self._view = view

    def for_differences(self) -> VariantEditor:
        return VariantEditor(self._changes, self._view, reads_differences=True)

    async def submit(self, command: ZoneCommand, metadata: ChangeMetadata = AUTOMATIC) -> ZoneResult:
        """Apply an edit, an update, an import or a deletion to the variant of the zone that it names."""
        match command:
            case ZoneUpdate() | ZoneEdit():
                planner = partial(plan_edit, command=command, metadata=metadata)
                is_large = len(command.changes) > limits.DNSSEC_INLINE_CHANGES
                reads_zone = isinstance(command, ZoneUpdate) and bool(command.prerequisites)
                return await self.write(command.apex, planner, metadata, large=is_large, strict=reads_zone)
            case ZoneDelete():
                return await self.write(command.apex, plan_deletion, metadata)
            case ZoneActivate():
                return await self._import(command, metadata)
        raise ZoneError.RuleBroken("this applies only to a zone, not to one of its variants", rule="variants")

    async def annotate(self, apex: bytes, metadata: ChangeMetadata) -> ZoneResult:
        return await self.submit(ZoneEdit(apex, ()), metadata)

    async def _import(self, command: ZoneActivate, metadata: ChangeMetadata) -> ZoneResult:
        store = self.zones.store
        with store.read() as txn:
            stage = ZoneTables(store, txn).stage(command.stage_id)
            if stage is None:
                return IMPORT_LOST
            apex = stage.apex

            def planner(zone: VariantZone) -> Plan:
                if zone.exists and not command.replace:
                    raise Refused(ZoneResult(ZoneStatus.EXISTS, reason="the variant already exists"))
                staged = LmdbZone(store, txn, apex, ZoneInfo(zone.zone_id, stage.content_id, zone.settings))
                return plan_import(zone, staged, metadata, stage.records)

            result = await self.write(apex, planner, metadata, large=True)
        await Stage(self.proposer, apex, Pace(), StagedContent(command.stage_id, command.chunks)).abandon()
        return result

    async def write(
        self,
        apex: bytes,
        planner: Planner,
        metadata: ChangeMetadata,
        *,
        large: bool = False,
        strict: bool = False,
    ) -> ZoneResult:
        """Plan and propose a change, and start over if a concurrent change interferes.

        A `large` change is computed in a thread, and doesn't hold up this node's other changes to the zone.
        A `strict` one also starts over if the zone itself changes.
        """
        await self.proposer.barrier(Consistency.CONSISTENT)
        backoff = ConflictBackoff()
        while True:
            try:
                async with nullcontext() if large else self._changes.exclusive(apex):
                    result = await self._attempt(apex, planner, metadata, large, strict)
            except Refused as refused:
                return refused.result
            is_own_condition = result.rule == "serial" and metadata.serial is None
            if result.status is not ZoneStatus.CONFLICT and not is_own_condition:
                return result
            await backoff.wait()

    async def _attempt(
        self, apex: bytes, planner: Planner, metadata: ChangeMetadata, large: bool, strict: bool
    ) -> ZoneResult:
        require_view(self.zones, apex, self._view)
        with self._changes.zones.reading(apex) as base:
            if base is None:
                return NO_ZONE
            zone = VariantZone(base, self._view)
            serial = zone.serial
            self._check(zone, metadata)
            plan = await asyncio.to_thread(planner, zone) if large else planner(zone)
            creates = plan.action is VariantAction.IMPORT and not zone.exists
            if not (plan.nodes or plan.aliases or creates or plan.action is VariantAction.DELETE):
                return ZoneResult(ZoneStatus.DONE, serial, plan.changed)
            displaced = tuple(record for record in metadata.displaced if _has_record(zone.own, record))
            metadata = metadata._replace(aliases=plan.aliases, annotations=None, displaced=displaced)
            if strict:
                metadata = metadata._replace(serial=serial)
            result = await self._propose(zone, plan, metadata, large)
        if result.status is not ZoneStatus.DONE:
            return result
        return msgspec.structs.replace(result, changed=plan.changed)

    def _check(self, zone: VariantZone, metadata: ChangeMetadata) -> None:
        if zone.primaries or zone.presigned is not None:
            raise Refused(NOT_OUR_ZONE)
        if zone.apex == self.zones.catalog():
            reason = f"the catalog zone {name_to_text(zone.apex)} is the same in all views"
            raise Refused(
                ZoneResult(ZoneStatus.REFUSED, rule="variants", reason=reason, rcode=Rcode.REFUSED.value)
            )
        if metadata.serial is not None and metadata.serial != zone.serial:
            raise Refused(serial_mismatch(metadata.serial, zone.serial))

    async def _propose(
        self, zone: VariantZone, plan: Plan, metadata: ChangeMetadata, large: bool
    ) -> ZoneResult:
        apex = zone.apex
        draft, annotations = await asyncio.to_thread(_split, zone, plan) if large else _split(zone, plan)
        changes = VariantChanges(self._view, zone.zone_id, plan.action, zone.revision)
        async with AsyncExitStack() as stack:

            async def upload(nodes: Iterable[tuple[bytes, Node]]) -> LayerChanges:
                stage = Stage(self.proposer, apex, Pace())
                stack.push_async_callback(stage.abandon)
                await stage_nodes(stage, nodes)
                return LayerChanges(staged=stage.staged)

            if draft.is_whole:
                changes = msgspec.structs.replace(changes, records=await upload(draft.annotated.items()))
            else:
                records = layer_changes(draft.records)
                changes = msgspec.structs.replace(changes, records=records, annotations=annotations)
            command: ZoneUpdate | ZoneEdit | ZoneSignedDiff = ZoneEdit(apex, ())
            others: tuple[VariantChanges, ...] = ()
            is_served_unchanged = zone.exists and plan.action is not VariantAction.DELETE
            if draft.records or draft.is_whole or plan.aliases or not is_served_unchanged:
                signed = await self._changes.sign_variant(apex, draft, in_thread=large or draft.is_whole)
                if signed is None:
                    command = with_zonemd_removed(self.zones.store, ZoneEdit(apex, ()))
                else:
                    command, others, chain = signed
                    changes = msgspec.structs.replace(
                        changes, chain=await upload(chain.items()) if draft.is_whole else layer_changes(chain)
                    )
            result = await propose_zone(
                self.proposer, command, metadata._replace(variants=(changes, *others))
            )
            if result.status is ZoneStatus.DONE:
                stack.pop_all()  # The command has used the stages up.
            return result


def _has_record(zone: LmdbZone, record: ZoneRecord) -> bool:
    rrset = (zone.node(record.owner) or {}).get(record.rrtype)
    return rrset is not None and record.rdata in rrset.rdatas


def _split(zone: VariantZone, plan: Plan) -> tuple[VariantDraft, tuple[ZoneRecord, ...]]:
    """Return the changes to the variant's records and annotations, or its whole content if they are large.

    Raises `Refused` if the variant would have too many records.
    """
    own = zone.own
    records: dict[bytes, Node] = {}
    annotations: list[ZoneRecord] = []
    count = zone.stored_records
    for owner, node in plan.nodes.items():
        stored = own.annotated_node(owner)
        if records_of(node) != records_of(stored):
            records[owner] = records_of(node)
            count += count_records([records[owner]]) - count_records([records_of(stored)])
        annotations += _annotation_changes(owner, stored, node)
    if count > max(limits.VARIANT_RECORDS, zone.stored_records):
        raise Refused(TOO_MANY_RECORDS)
    deletes = plan.action is VariantAction.DELETE
    if fits_in_command(plan.nodes):
        return VariantDraft(zone.view, records, deletes=deletes), tuple(annotations)
    nodes = {**dict(own.walk_annotated()), **plan.nodes}
    whole = dict(
        skip_below_dnames(zone.apex, sorted(nodes.items(), key=lambda item: canonical_order(item[0])))
    )
    all_records = {owner: records_of(node) for owner, node in whole.items()}
    return VariantDraft(zone.view, all_records, is_whole=True, annotated=whole), ()


def _annotation_changes(owner: bytes, old: Node, new: Node) -> Iterator[ZoneRecord]:
    for rrtype in sorted(filter(is_annotation, {*old, *new})):
        if old.get(rrtype) != new.get(rrtype):
            yield ZoneRecord(owner, rrtype, ttl=0, rdata=new[rrtype].rdatas[0] if rrtype in new else b"")
