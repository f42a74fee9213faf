"""Creates, changes and deletes views (see `aspen.dns.zones.views`)."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from aspen.base.networks import NEGATION
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.variant_name import ZoneName, check_view_name
from aspen.dns.zones.views import ViewDefinition, check_conflicts, check_totals, normalize_view
from aspen.errors import InputError, ProposalError, ViewError, ZoneError, with_advice
from aspen.state.audit.actor import is_requested
from aspen.state.idempotency.attempt import part_of
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import VariantAction
from aspen.state.zones.forward_rules import FORWARD_RULES
from aspen.state.zones.tsig_keys import TsigKeys, stored_key_name
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.draft.draft import VariantPlan, ZoneDraft
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.privacy import Layout, check_change
from aspen.zones.variants.intermediaries import Intermediaries, intermediary_warnings

log = structlog.get_logger("aspen.zones.views")

# How often a node tries to store a change of views while other nodes keep changing them.
_VIEW_CHANGE_ATTEMPTS: Final = 20

Views = Mapping[str, ViewDefinition]


class ViewChange(NamedTuple):
    definition: ViewDefinition
    created: bool
    warnings: tuple[str, ...]


class ViewAdmin:
    """Its methods raise `InputError`, `ViewError`, `ZoneError.RuleBroken` and `ProposalError`."""

    def __init__(self, changes: ZoneCommitter, intermediaries: Intermediaries) -> None:
        self._changes = changes
        self._intermediaries = intermediaries
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._settings = LmdbSettings(changes.zones.store)
        self._lock = asyncio.Lock()
        """Queues the requests to this node, so that they don't make each other start over."""

    def all(self) -> dict[str, ViewDefinition]:
        """Return all views, sorted by name."""
        return VIEW_DEFINITIONS.all(self._settings)

    def existing(self, name: str) -> ViewDefinition:
        definition = self.all().get(name)
        if definition is None:
            raise ViewError.NotFound(f"there is no view {name}")
        return definition

    def zones(self, name: str) -> list[bytes]:
        """Return the apexes of the zones that have a variant for a view."""
        return self._zones.with_variant(name)

    def private_zones(self, name: str) -> list[bytes]:
        """Return the apexes of the zones that exist only in a view, and possibly in other views."""
        return self._zones.limited_to(name)

    def log_intermediaries(self) -> None:
        """Repeat the warnings about this node's proxies, whose settings may be newer than the views."""
        for name, definition in self.all().items():
            for warning in intermediary_warnings(self._intermediaries, name, definition):
                log.warning("configuration", says=warning)

    async def change(self, name: str, edit: Callable[[ViewDefinition], ViewDefinition]) -> ViewChange:
        """Store the definition that `edit` makes of a view's current one, which is empty for a new view."""
        name = check_view_name(name)

        def edit_one(views: Views) -> Views:
            return {name: edit(views.get(name, ViewDefinition()))}

        before, after = await self._change_views(edit_one)
        old, new = before.get(name, ViewDefinition()), after[name]
        warnings = tuple(intermediary_warnings(self._intermediaries, name, new))
        if {*old.keys, *old.secondaries} != {*new.keys, *new.secondaries}:
            try:
                await self._renew_variants(name)
            except (ProposalError, ZoneError) as error:
                advice = "retransfer the view's zones on the secondaries that have joined or left it"
                warnings += (f"the view was changed, but not all serials were raised ({error}): {advice}",)
        return ViewChange(new, created=name not in before, warnings=warnings)

    async def _renew_variants(self, view: str) -> None:
        """Make the secondaries that have joined or left a view transfer its zones in full.

        They hold other records under the current serial. Storing a variant anew raises the serial, and drops
        the IXFR diffs, which wouldn't fit those records.
        """

        async def build(draft: ZoneDraft) -> None:
            draft.variant_plan = VariantPlan(VariantAction.EDIT, stores_anew=True)

        for apex in self.zones(view):
            settings = self._zones.existing(apex).settings
            if settings.transfer_acl or settings.transfer_keys or self._zones.catalog():
                with part_of(None):
                    await self._changes.commit(ZoneName(apex, view), build)

    async def move_network(self, network: str, target: str | None) -> None:
        """Take a normalized network out of its view, and put it into `target`, which is created if necessary.

        This is one step, because in between, its clients would get the view of an enclosing network.
        """

        def move(views: Views) -> Views:
            edited = {
                name: replace(view, networks=tuple(other for other in view.networks if other != network))
                for name, view in views.items()
                if name != target and network in view.networks
            }
            if target is not None:
                old = views.get(target, ViewDefinition())
                if NEGATION + network in old.networks:  # The negation would win the tie.
                    raise InputError(
                        f"the view {target} excludes {network}: first remove that entry with `aspen view set`"
                    )
                edited[target] = replace(old, networks=(*old.networks, network))
            return edited

        await self._change_views(move)

    async def _change_views(self, edit: Callable[[Views], Views]) -> tuple[Views, Views]:
        """Store the definitions that `edit` returns, and return all views before and after that.

        If another node has changed any view in the meantime, `edit` is called again with the new ones.
        """
        async with self._lock:
            for _ in range(_VIEW_CHANGE_ATTEMPTS):
                await self._proposer.barrier(Consistency.CONSISTENT)
                stored = self._settings.under(VIEW_DEFINITIONS.prefix)
                before = VIEW_DEFINITIONS.decode_all(stored.items())
                edited = {name: normalize_view(view) for name, view in edit(before).items()}
                after = before | edited
                self._check(edited, after)
                changed = {name: view for name, view in edited.items() if view != before.get(name)}
                await self._check_privacy(after)
                async with self._changes.delegations.changing_views(after):
                    if not changed or await self._swap(stored, changed):
                        return before, after
        raise ViewError.Conflict("other clients keep changing the views: try again")

    def _check(self, edited: Views, views: Views) -> None:
        """Check the `edited` views, which are among `views`."""
        check_totals(views)
        for name, definition in edited.items():
            check_conflicts(name, views)
            self._require_keys(definition)

    async def _check_privacy(self, views: Views) -> None:
        if is_requested():
            before = Layout.read(self._zones, self._zones.infos())
            await check_change(self._zones, before, dataclasses.replace(before, views=views))

    async def _swap(self, stored: Mapping[str, bytes], changed: Views) -> bool:
        """Store the `changed` views. Return False if the settings are no longer those in `stored`."""
        if not await propose_setting(self._proposer, VIEW_DEFINITIONS.swap(stored, changed)):
            return False
        for name, view in changed.items():
            log.info("view_configured", view=name, networks=len(view.networks), keys=len(view.keys))
        return True

    async def delete(self, name: str) -> None:
        name = check_view_name(name)
        async with self._lock:
            await self._proposer.barrier(Consistency.CONSISTENT)
            self.existing(name)
            if apexes := self.zones(name):
                reason = f"the view {name} is in use: first delete the variant {ZoneName(apexes[0], name)}"
                if len(apexes) > 1:
                    reason += f" and {len(apexes) - 1} more"
                raise ViewError.InUse(reason)
            if apexes := self.private_zones(name):
                zone = name_to_text(apexes[0])
                raise ViewError.InUse(f"the view {name} is in use: first delete {zone} or change its views")
            for rule in FORWARD_RULES.all(self._settings).values():
                if rule.view == name:
                    raise ViewError.InUse(
                        f"the view {name} is in use: first delete its forwarding rule for {rule.suffix}"
                    )
            await self._check_privacy({other: view for other, view in self.all().items() if other != name})
            await propose_setting(self._proposer, VIEW_DEFINITIONS.delete(name))
            log.info("view_deleted", view=name)

    def _require_keys(self, definition: ViewDefinition) -> None:
        keys = TsigKeys(self._settings)
        for key in definition.keys:
            if keys.get(name_from_text(key)) is None:
                raise InputError(
                    with_advice(f"there is no TSIG key {key}: add it first", " with `aspen zone key add`")
                )


async def require_key_unused(proposer: Proposer, keys: TsigKeys, key_name: str) -> None:
    """Raise `ViewError.KeyInUse` if a view lists a TSIG key that is about to be removed.

    Otherwise, whoever later adds a key of the same name would get access to the view.
    """
    await proposer.barrier(Consistency.CONSISTENT)
    for name, definition in VIEW_DEFINITIONS.all(keys.settings).items():
        if stored_key_name(key_name) in map(stored_key_name, definition.keys):
            raise ViewError.KeyInUse(f"the view {name} uses this key: remove it from there first")
