"""Dry runs: `/v1/dry-run/zones`. The handler of the real operation runs, and the state machine applies its
commands to an overlay of this replica. So refusals and warnings are the real ones.

Only the chunks of an import go to the cluster, since a zone may not fit into memory. They are abandoned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.zone_check import check_zone
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.diff import compare
from aspen.dns.zones.record_input import apex_from_text, owner_from_text
from aspen.dns.zones.zone import Node, canonical_order
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Call, Router
from aspen.operations import Operation
from aspen.operations import zones as declared
from aspen.state.commands import Command, Result, encode_command
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore
from aspen.state.store.overlay import Layer, Overlay
from aspen.state.zones.aliases import Alias
from aspen.state.zones.commands import StagedContent, ZoneAbandon, ZoneChunk, ZoneStage
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.edit.aliases import TYPE as ALIAS
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.staging import Stage
from aspen.zones.routes.types import DryRun, RecordSetView, RRsetDifference, record_sets


class Trial:
    """The `Proposer` of one dry run. `check` raises what the real one raises before it proposes."""

    def __init__(
        self, store: TableStore, real: Proposer, check: Callable[[Command], None], now_ms: Callable[[], int]
    ) -> None:
        self.store, self.barrier, self.freshness = Overlay(store), real.barrier, real.freshness
        self.stages: dict[bytes, Stage] = {}
        self._real, self._check, self._now_ms = real, check, now_ms

    async def propose(self, command: Command) -> Result:
        if isinstance(command, ZoneAbandon):
            self.stages.pop(command.stage_id, None)
        elif isinstance(command, ZoneChunk | ZoneStage):
            staged = StagedContent(command.stage_id, command.sequence + 1)
            self.stages[command.stage_id] = Stage(self._real, command.apex, Pace(), staged)
        else:
            self._check(command)
            layer, machine = self.store.layer or Layer(self.store.read()), Machine(self.store)
            machine.begin(layer)
            result = await asyncio.to_thread(machine.apply, layer, 0, self._now_ms(), encode_command(command))
            self.store.layer = layer if layer.written else None  # else later chunks must become visible
            return result
        return await self._real.propose(command)


def add_dry_runs(router: Router, begin: Callable[[], tuple[Trial, Router]]) -> None:
    """`begin` returns a new trial, and the real routes on its store."""
    router.add({dry: partial(_run, begin, real) for real, dry in declared.DRY_RUNS.items()})


async def _run(begin: Callable[[], tuple[Trial, Router]], real: Operation, call: Call, *given: Any) -> DryRun:
    apex = apex_from_text(given[0].name) if real is declared.CREATE else given[0]
    call.caller.need(zone_resource(apex), write=False)  # the answer shows records
    trial, routes = begin()
    try:
        await trial.barrier(Consistency.CONSISTENT)
        found = DryRun(await routes.handlers[real](call, *given))
        changes = given[1].changes if real is declared.CHANGE else ()
        names = [owner_from_text(each.name, apex) for each in changes]
        await _compare(found, trial, apex, names)
        if (zone := LmdbZones(trial.store).get(apex)) is not None:
            if names:
                with LmdbZones(trial.store.real).existing(apex) as before:
                    await _warn(found, before, zone, names)
            call.query = {"signatures": False}
            if len(names) == 1 or zone.numbers().records > limits.ZONE_CHECK_UNASKED:
                call.query["name"] = name_to_text(names[0] if len(names) == 1 else apex)
            found.check = await routes.handlers[declared.CHECK](call, apex)
        return found
    finally:
        trial.store.layer = None
        for stage in trial.stages.values():
            await stage.abandon()


async def _compare(found: DryRun, trial: Trial, apex: bytes, names: list[bytes]) -> None:
    """Enter what differs at these names, or without any in the whole zone."""
    layer = trial.store.layer = trial.store.layer or Layer(trial.store.read())
    stores = Overlay(trial.store.real, Layer(layer.base)), trial.store
    old, new = (
        {each.owner: each for each in Aliases(LmdbSettings(store), trial, lambda: None).within(apex)}
        for store in stores
    )
    if (zone := LmdbZones(stores[0]).get(apex)) is not None:
        nodes = (zone.node(owner) or {} for owner in old)
        derived = (node[kind] for node in nodes for kind in (A, AAAA) if kind in node)
        found.records = zone.numbers().records + len(old) - sum(len(each.rdatas) for each in derived)
    for owner in sorted({*old, *new}, key=canonical_order):
        _enter(found, _alias(old.get(owner)), _alias(new.get(owner)))
    changes = compare(_nodes(stores[0], apex, names, old), _nodes(stores[1], apex, names, new))
    async for batch in Pace().batches(changes, limits.ZONE_SLICE):
        for owner, rrtype, *rrsets in filter(None, batch):
            _enter(found, *(each and next(iter(record_sets(owner, {rrtype: each}))) for each in rrsets))
        for stage in trial.stages.values():
            await stage.keep()  # the client takes this as progress


async def _warn(found: DryRun, before: LmdbZone, zone: LmdbZone, names: list[bytes]) -> None:
    """Enter the new findings. What is removed may be missed at any other name."""
    whole = found.lost and zone.numbers().records <= limits.ZONE_CHECK_UNASKED
    findings = chain.from_iterable(check_zone(zone, name) for name in ([None] if whole else {*names}))
    async for batch in Pace().batches(findings, limits.ZONE_CHECK_NAMES):
        for each in filter(None, batch):
            if each not in check_zone(before, owner_from_text(each.name, zone.apex)):
                found.warnings.append(each)
        if len(found.warnings) >= limits.ZONE_CHECK_FINDINGS:
            break


def _nodes(
    store: TableStore, apex: bytes, names: list[bytes], aliases: dict[bytes, Alias]
) -> Iterator[tuple[bytes, Node]]:
    """What authors have written: with the zone's keys, which may be others', without addresses of ALIAS."""
    if (zone := LmdbZones(store).get(apex)) is None:
        return
    named = ((name, zone.node(name) or {}) for name in sorted({apex, *names}, key=canonical_order))
    for owner, node in named if names else zone.walk():
        if owner == apex and names:
            keys = zone.dnssec_node(apex)
            node = {**node, **{kind: keys[kind] for kind in KEY_TYPES if kind in keys}}
        if owner in aliases:
            node = {kind: each for kind, each in node.items() if kind not in (A, AAAA)}
        yield owner, node


def _alias(alias: Alias | None) -> RecordSetView | None:
    return RecordSetView(name_to_text(alias.owner), ALIAS, alias.ttl, (alias.target,)) if alias else None


def _enter(found: DryRun, before: RecordSetView | None, after: RecordSetView | None) -> None:
    old, new = ({(each.ttl, data) for data in each.data} if each else set() for each in (before, after))
    found.removed += len(old - new)
    found.added += len(new - old)
    found.lost += max(0, len(old) - len(new))
    if old != new and len(found.rrsets) < limits.DRY_RUN_RRSETS:
        found.rrsets.append(RRsetDifference(before, after))
    elif old != new:
        found.more = True
