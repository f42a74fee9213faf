"""The variant stage of a transaction, which turns a change to what a view shows into a change to its variant.

It plans what the variant must store (`aspen.zones.variants.plans`), has the result signed if the zone is
signed, and proposes it. A large variant is uploaded in chunks first.

The command is conditional on the variant's revision. A concurrent change to an unsigned zone doesn't conflict
with it, because the result is the same as if the variant had been changed first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import nullcontext

import msgspec

from aspen.base import limits
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variants import skip_below_dnames
from aspen.dns.zones.zone import Node, canonical_order
from aspen.errors import ZoneError, with_advice
from aspen.state.idempotency.attempt import expect_changed_records
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore
from aspen.state.zones.apply import IMPORT_LOST, NO_ZONE, serial_conflict, serial_mismatch
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    LayerChanges,
    VariantAction,
    VariantChanges,
    ZoneActivate,
    ZoneChunk,
    ZoneCommand,
    ZoneDelete,
    ZoneEdit,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import count_records
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.refusal import Refused
from aspen.state.zones.tables import ZoneInfo, ZoneTables
from aspen.state.zones.variant_reader import VariantZone
from aspen.state.zones.variant_table import NOT_OUR_ZONE
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.draft.conflicts import ZoneLocks, is_conflict
from aspen.zones.draft.draft import VariantPlan, ZoneDraft
from aspen.zones.draft.submit import propose_change
from aspen.zones.signing.placement import Placement
from aspen.zones.signing.stage import SigningStage
from aspen.zones.signing.variants import VariantDraft, fits_in_command, layer_changes
from aspen.zones.signing.whole_zone import with_zonemd_removed
from aspen.zones.variants.alias_rules import apply_alias_rules, displaced_by_plan
from aspen.zones.variants.delegation_rules import apply_delegation_rules
from aspen.zones.variants.plans import TOO_MANY_RECORDS, plan_deletion, plan_edit, plan_import, records_of


def require_view(zones: LmdbZones, apex: bytes, view: str) -> None:
    """Raise `ZoneError.NotFound` unless the view exists, or the zone still has a variant for it."""
    info = zones.info(apex)
    has_variant = info is not None and info.variant(view) is not None
    if view and not has_variant and not VIEW_DEFINITIONS.exists(LmdbSettings(zones.store), view):
        raise ZoneError.NotFound(
            with_advice(f"there is no view {view}", f": create it with `aspen view set {view}`"), field="view"
        )


class VariantStage:
    def __init__(self, zones: LmdbZones, locks: ZoneLocks, signing: SigningStage) -> None:
        self._zones = zones
        self._locks = locks
        self._signing = signing

    async def submit(self, draft: ZoneDraft) -> ZoneResult:
        """Try a draft once. Raises `ZoneError` or `ProposalError`."""
        await draft.catch_up()
        # A large change is computed in a thread, and doesn't hold up this node's other changes to the zone.
        large = _is_large(draft)
        try:
            async with nullcontext() if large else self._locks.exclusive(draft.apex):
                result = await self._plan_and_propose(draft, large)
        except Refused as refused:
            result = refused.result
        if draft.content is not None and not is_conflict(result):
            await draft.content.abandon()  # The variant stores only what differs from the zone.
        return result

    async def _plan_and_propose(self, draft: ZoneDraft, large: bool) -> ZoneResult:
        require_view(self._zones, *draft.name)
        change = draft.to_change()
        with self._zones.reading(draft.apex) as base:
            if base is None:
                return NO_ZONE
            zone = VariantZone(base, draft.name.view)
            self._check(zone, draft)
            plan = (
                await asyncio.to_thread(_plan, zone, draft, change) if large else _plan(zone, draft, change)
            )
            if not plan.moves_delegation:
                is_edit = draft.variant_plan is None and plan.action is VariantAction.EDIT
                apply_delegation_rules(Placement(self._zones), zone, plan, is_edit=is_edit)
            if draft.undelegated:  # An import needn't remove a delegation that would be restored at once.
                nodes = plan.nodes.items()
                if all(_keeps_records(zone, draft, owner, node) for owner, node in nodes):
                    plan.nodes = {
                        owner: node for owner, node in nodes if node != draft.undelegated.get(owner)
                    }
            creates = plan.action is VariantAction.IMPORT and not zone.exists
            renews = plan.stores_anew and zone.exists
            if not (plan.nodes or plan.aliases or creates or renews or plan.action is VariantAction.DELETE):
                return ZoneResult(ZoneStatus.DONE, zone.serial, plan.changed)
            displaced = tuple(displaced_by_plan(zone, plan))
            serial = zone.serial if draft.prerequisites else draft.serial  # Prerequisites read the zone too.
            command, variants = await self._encode(draft, zone, plan, large)
        change = ZoneChange(
            command,
            draft.author,
            serial,
            plan.aliases,
            displaced,
            variants=variants,
            alias_limit=draft.alias_limit,
            records_delegation=draft.records_delegation,
        )
        expect_changed_records(plan.changed)
        result = await propose_change(draft.proposer, change)
        if result.status is not ZoneStatus.DONE:
            return result
        return msgspec.structs.replace(result, changed=plan.changed)

    def _check(self, zone: VariantZone, draft: ZoneDraft) -> None:
        if zone.primaries or zone.presigned is not None:
            raise Refused(NOT_OUR_ZONE)
        if zone.apex == self._zones.catalog():
            reason = f"the catalog zone {name_to_text(zone.apex)} is the same in all views"
            raise Refused(
                ZoneResult(ZoneStatus.REFUSED, rule="variants", reason=reason, rcode=Rcode.REFUSED.value)
            )
        if draft.serial is not None and draft.serial != zone.serial:
            raise Refused(serial_mismatch(draft.serial, zone.serial))
        if draft.variant_revision not in (None, zone.revision):
            raise Refused(serial_conflict(zone.counters()))

    async def _encode(
        self, draft: ZoneDraft, zone: VariantZone, plan: VariantPlan, large: bool
    ) -> tuple[ZoneCommand, tuple[VariantChanges, ...]]:
        """Return the command for the zone itself, and the changes to this and any other variants."""

        async def upload(
            nodes: Mapping[bytes, Node], chunk_type: type[ZoneChunk] = ZoneChunk
        ) -> LayerChanges:
            stage = await draft.upload(nodes.items(), chunk_type)
            return LayerChanges(staged=stage.staged)

        variant, annotations = await asyncio.to_thread(_split, zone, plan) if large else _split(zone, plan)
        records = await upload(variant.annotated) if variant.is_whole else layer_changes(variant.records)
        changes = VariantChanges(zone.view, zone.zone_id, plan.action, zone.revision, records, annotations)
        no_edit = ZoneEdit(zone.apex, ())
        stays = zone.exists and plan.action is not VariantAction.DELETE
        if stays and not (variant.records or variant.is_whole or plan.aliases):
            return no_edit, (changes,)  # Only annotations change.
        signed = await self._signing.sign_variant(zone.apex, variant, in_thread=large or variant.is_whole)
        if signed is None:
            return with_zonemd_removed(self._zones.store, no_edit), (changes,)
        diff, others, chain_nodes, chunk_type = signed
        chain = layer_changes(chain_nodes) if chunk_type is None else await upload(chain_nodes, chunk_type)
        return diff, (msgspec.structs.replace(changes, chain=chain), *others)


def _keeps_records(zone: VariantZone, draft: ZoneDraft, owner: bytes, node: Node) -> bool:
    return node == draft.undelegated.get(owner) or records_of(node) == (zone.own.node(owner) or {})


def _is_large(draft: ZoneDraft) -> bool:
    size = len(draft.variant_plan.nodes) if draft.variant_plan else len(draft.entries) + len(draft.resets)
    return draft.content is not None or size > limits.DNSSEC_INLINE_CHANGES


def _plan(zone: VariantZone, draft: ZoneDraft, change: ZoneChange) -> VariantPlan:
    """Raises `Refused`."""
    plan = _plan_records(zone, draft, change)
    apply_alias_rules(zone, plan)
    return plan


def _plan_records(zone: VariantZone, draft: ZoneDraft, change: ZoneChange) -> VariantPlan:
    if draft.variant_plan is not None:
        return draft.variant_plan
    match command := change.command:
        case ZoneUpdate() | ZoneEdit():
            return plan_edit(zone, command, change, draft.resets)
        case ZoneDelete():
            return plan_deletion(zone)
        case ZoneActivate():
            return _plan_activation(draft.zones.store, zone, command, change)
    raise ZoneError.RuleBroken("this applies only to a zone, not to one of its variants", rule="variants")


def _plan_activation(
    store: TableStore, zone: VariantZone, command: ZoneActivate, change: ZoneChange
) -> VariantPlan:
    with store.read() as txn:
        stage = ZoneTables(store, txn).stage(command.stage_id)
        if stage is None:
            raise Refused(IMPORT_LOST)
        if zone.exists and not command.replace:
            raise Refused(ZoneResult(ZoneStatus.EXISTS, reason="the variant already exists"))
        staged = LmdbZone(store, txn, zone.apex, ZoneInfo(zone.zone_id, stage.content_id, zone.settings))
        return plan_import(zone, staged, change, stage.records)


def _split(zone: VariantZone, plan: VariantPlan) -> tuple[VariantDraft, tuple[ZoneRecord, ...]]:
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
    if fits_in_command(plan.nodes) and not plan.stores_anew:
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
