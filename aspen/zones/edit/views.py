"""Creates, changes and deletes views (see `aspen.dns.zones.views`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog

from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.tsig_keys import TsigKeys, setting_name
from aspen.dns.zones.variant_name import ZoneName, check_view_name
from aspen.dns.zones.views import (
    ViewDefinition,
    check_totals,
    encode_view,
    normalize_view,
    read_views,
    view_setting,
)
from aspen.errors import HttpError, InputError, LevelTooLow
from aspen.state.level import LEVELS, cluster_level
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.zones.commands import ZoneLayers
from aspen.state.zones.reader import LmdbZones

log = structlog.get_logger("aspen.zones.views")

VIEWS_LEVEL: Final = LEVELS[ZoneLayers]
"""The level of the command that writes variants. An older member would ignore views when it answers."""


class ViewChange(NamedTuple):
    definition: ViewDefinition
    created: bool
    warnings: tuple[str, ...]


class ViewAdmin:
    """Its methods raise `InputError`, `HttpError` (404 or 409) and the errors of `Proposer.propose`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self._proposer = proposer
        self._zones = zones
        self._settings = LmdbSettings(zones.store)
        self._lock = asyncio.Lock()
        """Keeps concurrent requests to this node from overwriting each other's changes."""

    def all(self) -> dict[str, ViewDefinition]:
        """Return all views, sorted by name."""
        return read_views(self._settings)

    def existing(self, name: str) -> ViewDefinition:
        definition = self.all().get(name)
        if definition is None:
            raise HttpError(404, "not_found", f"there is no view {name}")
        return definition

    def zones(self, name: str) -> list[bytes]:
        """Return the apexes of the zones that have a variant for a view."""
        return self._zones.with_variant(name)

    async def change(self, name: str, edit: Callable[[ViewDefinition], ViewDefinition]) -> ViewChange:
        """Store the definition that `edit` makes of a view's current one, which is empty for a new view."""
        name = check_view_name(name)
        async with self._lock:
            await self._proposer.barrier(Consistency.CONSISTENT)
            self._require_level()
            others = self.all()
            previous = others.pop(name, None)
            old = previous or ViewDefinition()
            new = normalize_view(edit(old))
            check_totals({**others, name: new})
            _check_conflicts(new, others)
            self._require_keys(new)
            if new != previous:
                await propose_setting(self._proposer, SettingPut(view_setting(name), encode_view(new)))
                log.info("view_configured", view=name, networks=len(new.networks), keys=len(new.keys))
        warnings = _transfer_warnings(old, new) if self.zones(name) else ()
        return ViewChange(new, created=previous is None, warnings=warnings)

    async def delete(self, name: str) -> None:
        name = check_view_name(name)
        async with self._lock:
            await self._proposer.barrier(Consistency.CONSISTENT)
            self.existing(name)
            if apexes := self.zones(name):
                reason = f"the view {name} is in use: first delete the variant {ZoneName(apexes[0], name)}"
                if len(apexes) > 1:
                    reason += f" and {len(apexes) - 1} more"
                raise HttpError(409, "view_in_use", reason)
            await propose_setting(self._proposer, SettingDelete(view_setting(name)))
            log.info("view_deleted", view=name)

    def _require_level(self) -> None:
        level = cluster_level(self._settings)
        if level < VIEWS_LEVEL:
            raise LevelTooLow(
                f"views need feature level {VIEWS_LEVEL}, but the cluster is at level {level}: "
                "upgrade all members first"
            )

    def _require_keys(self, definition: ViewDefinition) -> None:
        keys = TsigKeys(self._settings)
        for key in definition.keys:
            if keys.get(name_from_text(key)) is None:
                raise InputError(f"there is no TSIG key {key}: add it first with `aspen zone key add`")


async def require_key_unused(proposer: Proposer, keys: TsigKeys, key_name: str) -> None:
    """Raise `HttpError` 409 if a view lists a TSIG key that is about to be removed.

    Otherwise, whoever later adds a key of the same name would get access to the view.
    """
    await proposer.barrier(Consistency.CONSISTENT)
    for name, definition in read_views(keys.settings).items():
        if setting_name(key_name) in map(setting_name, definition.keys):
            raise HttpError(409, "key_in_use", f"the view {name} uses this key: remove it from there first")


def _check_conflicts(definition: ViewDefinition, others: Mapping[str, ViewDefinition]) -> None:
    own = set(definition.selectors())
    for name, other in others.items():
        for selector in other.selectors():
            if selector in own:
                reason = f"{selector} belongs to the view {name}: remove it from there first"
                raise HttpError(409, "view_conflict", reason)


def _transfer_warnings(old: ViewDefinition, new: ViewDefinition) -> tuple[str, ...]:
    """Warn about secondaries that now get another view. No serial has changed, so they won't notice."""
    moved = set(old.transfer_selectors()).symmetric_difference(new.transfer_selectors())
    if not moved:
        return ()
    return (
        f"transfers now get another view for {', '.join(sorted(moved))}. Secondaries that already hold "
        "a zone must transfer it anew, in full (`rndc retransfer`, `knotc zone-retransfer`)",
    )
