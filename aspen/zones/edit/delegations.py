"""Moves the delegations of the cluster's zones to where they belong (`aspen.zones.signing.placement`).

The command that creates or deletes a zone can change only one parent, and none of its variants. Everything
else follows in further commands, and the leader repeats them if a node fails in between or a view changes.

Records alone don't tell who wrote them: a parent may well delegate a name to other servers, while one view
has a zone of that name. So wherever views are involved, the cluster notes the layers in which it keeps a
delegation, and removes it only from those.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import build_ds
from aspen.dns.dnssec.rollover import Stage
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import ProposalError, SigningKeyUnusable, ZoneError
from aspen.limits import DNSSEC_SCAN_NAMES
from aspen.state.idempotency.attempt import part_of
from aspen.state.ports import Proposer, propose_setting
from aspen.state.setting_kinds import SettingKind, json_codec
from aspen.state.zones.commands import (
    ChangeKind,
    RecordUpdate,
    VariantAction,
    ZoneActivate,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZonePresigned,
    ZoneReconfigure,
    ZoneResult,
    ZoneStatus,
)
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.tables import ZoneInfo
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.signing.delegation import (
    additions,
    child_ds_records,
    delegation_records,
    is_private_glue,
    is_signed_here,
    points_to,
    publishable,
    removals,
)
from aspen.zones.signing.incremental import KeyStore
from aspen.zones.signing.placement import Placement, stores_delegation
from aspen.zones.transaction.draft import Commit, VariantPlan, ZoneDraft
from aspen.zones.transaction.proposing import check_result
from aspen.zones.variants.delegation_plans import Nodes, plan_delegation, plan_inherited_ds, plan_withdrawal

log = structlog.get_logger("aspen.dnssec")

_WHOLE_ZONE_COMMANDS: Final = (ZoneCreate, ZoneActivate, ZonePresigned, ZoneReconfigure, ZoneDelete)
_Rejections = list[tuple[bytes, ZoneResult]]


class _Kept(msgspec.Struct, frozen=True):
    """The layers in which the cluster keeps the delegation of a zone."""

    child: bytes
    layers: tuple[ZoneName, ...]


KEPT_DELEGATIONS: Final = SettingKind(
    "delegation/", json_codec(_Kept), is_bookkeeping=True, skips_undecodable=True
)


class ZoneBefore(NamedTuple):
    """A zone before a change that may move delegations."""

    name: ZoneName
    info: ZoneInfo | None
    delegated_in: Sequence[ZoneName] = ()


class Delegations:
    def __init__(self, proposer: Proposer, zones: LmdbZones, keys: KeyStore, try_commit: Commit) -> None:
        """`try_commit` returns the result of a rejected command, and must not call `follow`."""
        self._proposer = proposer
        self._zones = zones
        self._keys = keys
        self._try_commit = try_commit

    # --- around a change ----------------------------------------------------------------------

    async def prepare(self, draft: ZoneDraft) -> ZoneBefore | None:
        """Return what `follow` needs to know afterwards, or None if the draft can't move a delegation."""
        if draft.name.view:
            return ZoneBefore(draft.name, self._zones.info(draft.apex))
        if not isinstance(draft.command, _WHOLE_ZONE_COMMANDS):
            return None
        if isinstance(draft.command, ZoneReconfigure):
            with part_of(None):  # This only prepares the requested change.
                await self._withdraw_before_widening(draft.command)
        child = self._zones.get(draft.apex)
        if child is None:
            return ZoneBefore(draft.name, None)
        placement = Placement(self._zones)
        layers = [
            layer
            for layer in placement.of(child.apex).layers
            if self._is_automatic(layer) and points_to(placement.read(layer).node, child)
        ]
        return ZoneBefore(draft.name, self._zones.info(draft.apex), layers)

    async def _withdraw_before_widening(self, command: ZoneReconfigure) -> None:
        """Remove the delegations that a parent's new clients must not see. `follow` adds them to variants."""
        if command.settings.views == command.expected.views:
            return
        placement = Placement(self._zones)
        parent = ZoneName(command.apex)
        async for (child,) in Pace().batches(self._zones.below(command.apex), 1):
            info = self._zones.info(child)
            is_revealed = info is not None and not placement.exists_throughout(
                info.settings, command.settings
            )
            if is_revealed and parent in self._kept(child):
                await self._withdraw(placement, child, parent)

    async def follow(self, before: ZoneBefore) -> None:
        """Update the delegations after a change. It has been committed, so a failure is only logged."""
        try:
            with part_of(None):  # A repeat of the request must not cut this short.
                _log_rejections(await self._follow(before))
        except (ProposalError, ZoneError) as error:
            log.error("zones_not_delegated", reason=str(error))

    async def _follow(self, before: ZoneBefore) -> _Rejections:
        apex, view = before.name
        old = before.info
        new = self._zones.info(apex)
        if view:
            if old is None or new is None or (old.variant(view) is None) == (new.variant(view) is None):
                return []
            return await self._update(self._zones.below(apex))
        views = {info.settings.views for info in (old, new) if info is not None}
        if old is not None and new is not None:
            placement = Placement(self._zones)
            is_as_wide = placement.answers_throughout(new.settings, old.settings)
            is_as_narrow = placement.answers_throughout(old.settings, new.settings)
            if is_as_wide and is_as_narrow and len(views) == 1:
                return []
        rejections = await self._update([apex], previous=before.delegated_in)
        if old is not None and new is not None:
            await self._update_private_glue(apex)
        if any(views):  # Some clients now see another parent above the zones further down.
            rejections += await self._update(self._zones.below(apex))
        return rejections

    async def restore(self, apex: bytes, records: Sequence[ZoneRecord]) -> None:
        """Delegate a restored zone. `records` are those that its deletion removed from a parent."""
        placement = Placement(self._zones)
        layer = next((layer for layer in placement.of(apex).layers if not layer.view), None)
        if records and layer is not None and not stores_delegation(placement.read(layer), apex):
            settings = self._zones.existing(apex).settings
            await self._edit(layer.apex, additions(publishable(placement, layer, settings, records)))
        await self.follow(ZoneBefore(ZoneName(apex), None))

    # --- for whole parents --------------------------------------------------------------------

    async def prepare_signing(self, apex: bytes) -> _Rejections:
        """Delegate the children of a zone that is about to be signed, and return those that it rejects.

        Raises `ZoneError` or `ProposalError`.
        """
        return await self._update(self._zones.below(apex), signing=apex)

    async def children(self, parents: Iterable[bytes]) -> Collection[bytes]:
        """Return the zones below `parents`, and all zones whose delegations depend on views."""
        children = dict.fromkeys(kept.child for kept in KEPT_DELEGATIONS.all(self._keys.settings).values())
        async for (parent,) in Pace().batches(parents, 1):
            children |= dict.fromkeys(self._zones.below(parent))
        return children

    async def repair(self, parents: Iterable[bytes]) -> None:
        """Update the delegations of all `children` during a request. Failures are logged."""
        try:
            _log_rejections(await self._update(await self.children(parents)))
        except (ProposalError, ZoneError) as error:
            log.error("zones_not_delegated", reason=str(error))

    async def repair_child(self, child: bytes) -> None:
        """Bring a zone's delegations up to date. Raises `ZoneError` or `ProposalError`."""
        for _, rejection in await self._update([child], raises_all=True):
            check_result(rejection)

    # --- moving delegations -------------------------------------------------------------------

    async def _update(
        self,
        children: Iterable[bytes],
        previous: Sequence[ZoneName] = (),
        signing: bytes = b"",
        *,
        raises_all: bool = False,
    ) -> _Rejections:
        """Add the missing delegations, and only then remove those in the wrong place.

        `previous` are the layers that delegated the only child before a change. `signing` counts as signed.
        """
        rejections: _Rejections = []
        with_new_variants: set[bytes] = set()
        async for batch in Pace().batches(children, DNSSEC_SCAN_NAMES):
            placement = Placement(self._zones)
            missing: dict[bytes, list[tuple[bytes, list[RecordUpdate]]]] = {}
            for child in batch:
                for layer in self._automatic_layers(placement, child, signing):
                    if not layer.view and not stores_delegation(placement.read(layer), child):
                        records = self._records(placement, child, layer, previous)
                        missing.setdefault(layer.apex, []).append((child, additions(records)))
            for parent, delegations in missing.items():
                rejected = await self._add_to_zone(parent, delegations)
                rejections += rejected if signing in (b"", parent) else []
            for child in batch:
                try:
                    with_new_variants |= await self._update_variants(placement, child, previous, signing)
                except ZoneError as error:
                    if raises_all:
                        raise
                    # Whoever changes the parent may not be allowed to know the child.
                    log.error("zone_not_delegated", zone=name_to_text(child), reason=str(error))
        for parent in with_new_variants:  # Their clients no longer get the delegations of a wider view.
            await self._update(self._zones.below(parent), signing=signing)
        return rejections

    async def _update_variants(
        self, placement: Placement, child: bytes, previous: Sequence[ZoneName], signing: bytes
    ) -> set[bytes]:
        """Finish `_update` for one child, and return the parents that have gained a variant."""
        info = self._zones.info(child)
        is_in_views = info is not None and not info.settings.exists_in(())
        held = {*self._kept(child), *previous}
        automatic = self._automatic_layers(placement, child, signing)
        # The records depend on what was kept so far, and the note must be there before they are written.
        additions_by_layer = {
            layer: self._records(placement, child, layer, previous)
            for layer in automatic
            if layer.view
            and ((is_in_views and layer not in held) or not stores_delegation(placement.read(layer), child))
        }
        depends_on_views = is_in_views or len({layer.apex for layer in automatic}) > 1
        if depends_on_views:
            with self._zones.existing(child) as zone:
                held.update(
                    layer for layer in automatic if layer.view or points_to(placement.read(layer).node, zone)
                )
            await self._keep(child, held)
        with_new_variants = set()
        for layer, records in additions_by_layer.items():
            is_new = not self._variant(layer).exists
            if await self._plan(layer, partial(plan_delegation, child=child, records=records)) and is_new:
                with_new_variants.add(layer.apex)
        if held:
            obsolete = held.difference(placement.of(child).layers if self._zones.has(child) else ())
            for layer in sorted(obsolete):
                await self._withdraw(placement, child, layer)
            await self._keep(child, held - obsolete if depends_on_views else ())
        for parent, view in automatic:
            if not view and stores_delegation(self._zones.existing(parent), child):
                for variant in self._zones.existing(parent).variants:
                    await self._plan(ZoneName(parent, variant.view), partial(plan_inherited_ds, child=child))
        return with_new_variants

    async def _withdraw(self, placement: Placement, child: bytes, layer: ZoneName) -> None:
        info = self._zones.info(layer.apex)
        if info is None or info.primaries or info.presigned is not None:
            return
        if not layer.view:
            if updates := removals(placement.read(layer).node, child):
                check_result(await self._edit(layer.apex, updates))
            return

        async def delete_if_unused(draft: ZoneDraft) -> None:
            variant = self._variant(layer)
            draft.command = ZoneDelete(layer.apex)
            draft.variant_revision = variant.revision
            # An operator's empty variant may be there to keep an enclosing view's records from its clients.
            is_used = any(variant.own.walk_annotated()) or placement.shadowed_by(variant.base, layer.view)
            draft.is_cancelled = bool(is_used) or has_history(self._zones, layer)

        if await self._plan(layer, partial(plan_withdrawal, child=child)):
            await self._try_commit(layer, delete_if_unused)

    async def _update_private_glue(self, child: bytes) -> None:
        """Add or remove the glue whose publication depends on the child's query ACL."""
        placement = Placement(self._zones)
        for layer in self._automatic_layers(placement, child):
            with self._zones.existing(child) as zone, placement.read(layer) as parent:
                if layer.view or not points_to(parent.node, zone):
                    continue
                published = list(filter(is_private_glue, delegation_records(child, parent.node)))
                if not placement.answers_throughout(zone.settings, parent.settings):
                    updates = [RecordUpdate(ChangeKind.DELETE_RECORD, *record) for record in published]
                else:
                    glue = filter(is_private_glue, delegation_records(child, zone.node))
                    updates = additions(r for r in glue if r.rrtype not in (parent.node(r.owner) or {}))
            if updates:
                check_result(await self._edit(layer.apex, updates))

    # --- reading ------------------------------------------------------------------------------

    def _is_automatic(self, layer: ZoneName) -> bool:
        """Return True if the cluster adds delegations to a layer. In an origin itself, the operator does."""
        is_stored_signed = bool(self._zones.existing(layer.apex).signatures_id)
        return is_signed_here(self._zones, layer.apex) and (is_stored_signed or bool(layer.view))

    def _automatic_layers(self, placement: Placement, child: bytes, signing: bytes = b"") -> list[ZoneName]:
        info = self._zones.info(child)
        if info is None or not info.settings.enabled:
            return []
        return [
            layer
            for layer in placement.of(child).layers
            if layer.apex == signing or self._is_automatic(layer)
        ]

    def _records(
        self, placement: Placement, child: bytes, layer: ZoneName, previous: Sequence[ZoneName]
    ) -> list[ZoneRecord]:
        with self._zones.existing(child) as zone, placement.read(layer) as parent:
            records = publishable(placement, layer, zone.settings, delegation_records(child, zone.node))
            ds = self._ds(placement, zone, parent, previous) if records else ()
            return records + [ZoneRecord(child, DS, parent.settings.default_ttl_s, rdata) for rdata in ds]

    def _ds(
        self, placement: Placement, child: LmdbZone, parent: LmdbZone, previous: Sequence[ZoneName]
    ) -> Sequence[bytes]:
        """Return the DS records for a new delegation, so that the child stays secure when it moves."""
        apex = child.apex
        others = placement.of(apex).layers if child.settings.exists_in(()) else []
        for layer in (*previous, *self._kept(apex), *others):
            if self._zones.has(layer.apex) and stores_delegation(placement.read(layer), apex):
                return child_ds_records(placement.read(layer), apex)
        if not parent.view and parent.settings.exists_in(()):
            return ()  # `KeyRollovers` notices that a public parent lacks the DS, and reports it.
        if child.primaries or child.presigned is not None:
            return child_ds_records(parent, apex)
        if child.signatures_id:
            with suppress(SigningKeyUnusable):  # `SignatureRenewal` reports this error.
                keys = self._keys.of(child.zone_id)
                if keys.ring.rollover_at(Stage.SETTLE, Stage.LEAVE) is None:
                    return [build_ds(apex, key.dnskey) for key in keys.ds_keys]
        return ()

    def _variant(self, layer: ZoneName) -> VariantZone:
        return VariantZone(self._zones.existing(layer.apex), layer.view)

    def _kept(self, child: bytes) -> tuple[ZoneName, ...]:
        kept = KEPT_DELEGATIONS.get(self._keys.settings, _setting_key(child))
        return () if kept is None else kept.layers

    # --- writing ------------------------------------------------------------------------------

    async def _keep(self, child: bytes, layers: Collection[ZoneName]) -> None:
        kept = _Kept(child, tuple(sorted(layers)))
        if kept.layers != self._kept(child):
            key = _setting_key(child)
            await propose_setting(
                self._proposer, KEPT_DELEGATIONS.put(key, kept) if layers else KEPT_DELEGATIONS.delete(key)
            )

    async def _add_to_zone(
        self, parent: bytes, missing: Sequence[tuple[bytes, list[RecordUpdate]]]
    ) -> _Rejections:
        """Add delegations in one command. If it is rejected, bisect to find the zones that cause it."""
        all_updates = [update for _, updates in missing for update in updates]
        if not all_updates or (result := await self._edit(parent, all_updates)).status is ZoneStatus.DONE:
            return []
        if len(missing) == 1:
            [(child, _)] = missing
            return [(child, result)]
        middle = len(missing) // 2
        return [
            *await self._add_to_zone(parent, missing[:middle]),
            *await self._add_to_zone(parent, missing[middle:]),
        ]

    async def _edit(self, parent: bytes, updates: Sequence[RecordUpdate]) -> ZoneResult:
        async def build(draft: ZoneDraft) -> None:
            draft.command = ZoneEdit(parent, tuple(updates))

        return await self._try_commit(ZoneName(parent), build)

    async def _plan(self, layer: ZoneName, plan: Callable[[VariantZone], Nodes]) -> bool:
        """Store what `plan` returns in a variant. Return False if that changes nothing."""

        def changes(variant: VariantZone) -> Nodes:
            return {
                owner: node
                for owner, node in plan(variant).items()
                if node != variant.own.annotated_node(owner)
            }

        async def build(draft: ZoneDraft) -> None:
            variant = self._variant(layer)
            draft.variant_revision = variant.revision
            draft.variant_plan = VariantPlan(VariantAction.EDIT, changes(variant), moves_delegation=True)

        if not changes(self._variant(layer)):
            return False
        check_result(await self._try_commit(layer, build))
        return True


def has_history(zones: LmdbZones, variant: ZoneName) -> bool:
    """Return True if somebody other than the cluster has changed a variant."""
    with ZoneHistory(zones.store, *variant) as history:
        return next(history.entries(), None) is not None


def _log_rejections(rejections: _Rejections) -> None:
    for apex, result in rejections:
        log.error("zone_not_delegated", zone=name_to_text(apex), reason=result.reason)


def _setting_key(child: bytes) -> str:
    return hashlib.sha256(child).hexdigest()  # A domain name can be too long for the name of a setting.
