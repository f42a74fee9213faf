"""Dry runs of zone operations, under `/v1/dry-run/zones`.

A dry run calls the handler of the real operation, but its commands are applied to an in-memory overlay of the
local replica. It therefore reports exactly the errors and warnings that the real operation would.

An import is the exception, because a zone may not fit in memory. Its records are uploaded to the cluster in
chunks as usual (see `aspen.zones.draft.staging`), but they are discarded when the dry run ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import chain, islice, takewhile
from typing import Any, NamedTuple

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.change_check import check_change
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.diff import compare
from aspen.dns.zones.record_input import apex_from_text, owner_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import ABSENT
from aspen.dns.zones.zone import Node, canonical_order
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Call, Router
from aspen.operations import Operation, bulk
from aspen.operations import zones as operations
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RRsetState
from aspen.operations.zone_types import DryRun, RRsetDifference, UserRRset
from aspen.state.commands import Command, Result, encode_command
from aspen.state.idempotency.attempt import part_of
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Proposer
from aspen.state.store.environment import TableStore
from aspen.state.store.overlay import Layer, Overlay, ReadOnlyLayer
from aspen.state.zones.aliases import Alias
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.change import Wrapper, ZoneChange, unwrap
from aspen.state.zones.commands import (
    StagedContent,
    VariantAction,
    ZoneAbandon,
    ZoneChunk,
    ZoneEdit,
    ZoneLayers,
    ZoneSignedDiff,
    ZoneStage,
)
from aspen.state.zones.history import THE_CLUSTER, ZoneHistory
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, read_in_view, zones_in_view
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.aliases.reader import Aliases
from aspen.zones.bulk.ptr import Addresses, served_addresses
from aspen.zones.draft.staging import Upload
from aspen.zones.review.origins import check_records_below_origins, without_generated_targets
from aspen.zones.review.subject import Subject
from aspen.zones.review.variants import check_layers
from aspen.zones.routes.callers import reader_for, user_for
from aspen.zones.routes.paths import ZONE_READERS
from aspen.zones.routes.variants import stored_rrsets
from aspen.zones.user_zone import UserZone, annotation_rrset, record_sets


class DryRunProposer:
    """A `Proposer` that applies commands to an in-memory overlay. `check` validates each command first."""

    def __init__(
        self,
        store: TableStore,
        real: Proposer,
        check: Callable[[Command], Awaitable[None]],
        now_ms: Callable[[], int],
    ) -> None:
        self.store = Overlay(store)
        self.barrier = real.barrier
        self.freshness = real.freshness
        self.uploads: dict[bytes, Upload] = {}
        self.delegating_layers: set[ZoneName] = set()
        """The zones and variants in which the commands have edited delegations."""
        self._real = real
        self._check = check
        self._now_ms = now_ms

    def original_store(self) -> Overlay:
        """Return the snapshot of the replica that the dry run's changes are based on."""
        self.store.layer = self.store.layer or Layer(self.store.read())
        return Overlay(self.store.real, ReadOnlyLayer(self.store.layer.base))

    async def propose(self, command: Command) -> Result:
        inner = unwrap(command).command if isinstance(command, Wrapper) else command
        if isinstance(inner, ZoneAbandon):
            self.uploads.pop(inner.stage_id, None)
        elif isinstance(inner, ZoneChunk | ZoneStage):
            staged = StagedContent(inner.stage_id, inner.sequence + 1)
            self.uploads[inner.stage_id] = Upload(self._real, inner.apex, Pace(), staged)
        else:
            await self._check(command)
            if isinstance(command, ZoneLayers) and isinstance(inner, ZoneEdit | ZoneSignedDiff):
                self._note_delegation(inner.apex, unwrap(command))
            layer = self.store.layer or Layer(self.store.read())
            machine = Machine(self.store)
            machine.begin(layer)
            index = 0  # The command is not in the Raft log.
            result = await asyncio.to_thread(
                machine.apply, layer, index, self._now_ms(), encode_command(command)
            )
            # Keep the layer only if it has writes. A layer reads from a fixed snapshot of the replica, so it
            # wouldn't see the chunks that are staged later.
            self.store.layer = layer if layer.written else None
            return result
        return await self._real.propose(command)

    def _note_delegation(self, apex: bytes, change: ZoneChange) -> None:
        if change.records_delegation:
            edited = (each.view for each in change.variants if each.action is not VariantAction.RESIGN)
            self.delegating_layers.add(ZoneName(apex, next(edited, "")))


class DryRunParts(NamedTuple):
    """The proposer of one dry run, and the routes and ALIAS records that work on its overlay."""

    proposer: DryRunProposer
    routes: Router
    aliases: Aliases


def add_dry_runs(router: Router, begin: Callable[[], DryRunParts]) -> None:
    """Add the dry-run routes. `begin` is called for each dry run."""
    for operation, dry_run_operation in (operations.DRY_RUNS | {bulk.COPY: bulk.DRY_RUNS[bulk.COPY]}).items():
        router.add({dry_run_operation: partial(_run, begin, operation)}, ZONE_READERS)


async def _run(begin: Callable[[], DryRunParts], operation: Operation, call: Call, *args: Any) -> DryRun:
    """Run the handler of `operation` against an overlay, and report what it changed.

    `args` are the handler's arguments: the zone, if the path has one, and then the request body.
    """
    target = apex_from_text(args[0].name) if operation is operations.CREATE else args[0]
    zone_name = target if isinstance(target, ZoneName) else ZoneName(target)
    apex, view = zone_name
    call.caller.require_access(zone_resource(apex, view), write=False)  # The response reveals records.
    proposer, routes, aliases = begin()
    try:
        await proposer.barrier(Consistency.CONSISTENT)
        with part_of(None):  # A real request may make a dry run to get its warnings.
            report = DryRun(await routes.handlers[operation](call, *args))
        changes = args[1].changes if operation is operations.CHANGE else ()
        names = [owner_from_text(change.name, apex) for change in changes]
        if operation is not operations.CONFIGURE:  # It changes no records.
            await _report_differences(report, proposer, zone_name, names)
        if operation in (operations.DELETE, operations.UNDO):
            for variant in report.answer.variants:
                await _report_variant(report, proposer, ZoneName(apex, variant))
        for layer in sorted(filter(reader_for(call.caller).may_read, proposer.delegating_layers)):
            if layer != zone_name or operation in (operations.CONFIGURE, operations.CHANGE):
                _report_delegations(report, proposer, layer)
        new_zones = zones_in_view(LmdbZones(proposer.store), view)
        zone = new_zones.get(apex)
        old_zones = zones_in_view(LmdbZones(proposer.original_store()), view)
        changed = {*names}
        if operation is operations.UNDO:  # Only the diff tells which names it changes, and it may be cut off.
            changed = _changed_names(report, apex)
            report.more_warnings = report.more
        if zone is not None and changed and old_zones.has(apex):
            subject = Subject(zone, new_zones, Audiences(new_zones), reader_for(call.caller), changed)
            await _report_warnings(report, old_zones.existing(apex), subject, aliases)
            has_made_ptr_changes = operation is operations.CHANGE and args[1].ptr
            # A variant's names must stay out of the public reverse zone.
            if not (has_made_ptr_changes or view):
                old = await _served_addresses(old_zones, apex, changed)
                new = await _served_addresses(new_zones, apex, changed)
                ptr_records = user_for(call.caller).ptr_records(new_zones)
                offers = ptr_records.offers(old - new, new - old, dict.fromkeys(changed, apex))
                report.ptr, report.more_ptr = await offers
        if operation in (operations.CHANGE, operations.UNDO, operations.DELETE):
            report.warnings += _further_warnings(report)
        if zone is not None and call.query.get("check", True):
            # Reuse the handler of the zone check. For a large zone, check only the apex.
            call.query = {"signatures": False}
            if len(names) == 1 or zone.counters().records > limits.ZONE_AUTO_CHECK_RECORDS:
                call.query["name"] = name_to_text(names[0] if len(names) == 1 else apex)
            report.check = await routes.handlers[operations.CHECK](call, zone_name)
        return report
    finally:
        proposer.store.layer = None
        for upload in proposer.uploads.values():
            await upload.abandon()


async def _served_addresses(zones: LmdbZones, apex: bytes, names: set[bytes]) -> Addresses:
    """Like `served_addresses`, but yield to the event loop, because a change may have thousands of names."""
    addresses: Addresses = set()
    async for batch in Pace().batches(names, limits.PTR_OFFERS):
        addresses |= served_addresses(zones, apex, batch)
    return addresses


def _changed_names(report: DryRun, apex: bytes) -> set[bytes]:
    rrsets = (difference.after or difference.before for difference in report.rrsets)
    return {owner_from_text(rrset.name, apex) for rrset in rrsets if rrset is not None}


async def _report_differences(
    report: DryRun, proposer: DryRunProposer, zone_name: ZoneName, names: list[bytes]
) -> None:
    """Add the changed RRsets to the report. If `names` isn't empty, compare only those names."""
    zone = _read_zone(proposer.original_store(), zone_name)
    new_zone = _read_zone(proposer.store, zone_name)
    old_aliases = {} if zone is None else zone.aliases
    new_aliases = {} if new_zone is None else new_zone.aliases
    report.records = 0 if zone is None else zone.record_count()
    changed_owners = {owner for owner, _ in old_aliases.items() ^ new_aliases.items()}
    async for [owner] in Pace().batches(sorted(changed_owners, key=canonical_order), 1):
        _add_difference(report, _alias_rrset(old_aliases.get(owner)), _alias_rrset(new_aliases.get(owner)))
    changes = compare(_compared_nodes(zone, names), _compared_nodes(new_zone, names))
    async for batch in Pace().batches(changes, limits.ZONE_SLICE):
        for owner, rrtype, before, after in filter(None, batch):
            _add_difference(report, _user_rrset(owner, rrtype, before), _user_rrset(owner, rrtype, after))
        for upload in proposer.uploads.values():
            await upload.keep_alive()  # This also counts as progress for a client that polls the import.


async def _report_variant(report: DryRun, proposer: DryRunProposer, name: ZoneName) -> None:
    """Add what a variant stores to the report, because it is deleted or restored with its zone."""
    deleted = read_in_view(proposer.original_store(), *name)
    variant = deleted or read_in_view(proposer.store, *name)
    if not isinstance(variant, VariantZone):  # Somebody else has deleted the zone meanwhile.
        return
    async for batch in Pace().batches(stored_rrsets(variant), limits.ZONE_SLICE):
        for rrset in batch:
            if deleted is None:
                _add_difference(report, None, rrset, name.view)
            else:
                report.records += len(_counted_items(rrset))
                _add_difference(report, rrset, None, name.view)


def _report_delegations(report: DryRun, proposer: DryRunProposer, layer: ZoneName) -> None:
    """Add the RRsets that the cluster's new entries in the history of a zone or variant concern."""
    stores = (proposer.original_store(), proposer.store)
    old, new = (ZoneHistory(store, *layer) for store in stores)
    entries = takewhile(lambda entry: entry.number >= old.span.end, new.entries(with_delegations=True))
    records = (
        each for entry in entries if entry.author == THE_CLUSTER for each in entry.removed + entry.added
    )
    rrsets = dict.fromkeys((record.owner, record.rrtype) for record in records if record.rrtype != ABSENT)
    by_layer = report.delegations or {}
    room = limits.DRY_RUN_RRSETS - sum(map(len, by_layer.values()))
    report.more |= len(rrsets) > room
    for owner, rrtype in islice(rrsets, room):
        before, after = (_stored_rrset(history.zone, owner, rrtype) for history in (old, new))
        if before != after:
            by_layer.setdefault(str(layer), []).append(RRsetDifference(before, after))
            report.delegations = by_layer


def _stored_rrset(layer: LmdbZone | None, owner: bytes, rrtype: int) -> UserRRset | None:
    stored = layer.own if isinstance(layer, VariantZone) else layer
    return None if stored is None else _user_rrset(owner, rrtype, (stored.node(owner) or {}).get(rrtype))


async def _report_warnings(report: DryRun, before: LmdbZone, subject: Subject, aliases: Aliases) -> None:
    """Add the findings of the zone check that the change of the subject's names would introduce."""
    after = subject.zone
    names = set(subject.names or ())
    may_scan = after.counters().records <= limits.ZONE_AUTO_CHECK_RECORDS
    report.more_warnings |= not may_scan and report.lost > 0
    affected_aliases = {
        alias.owner for alias in after.aliases().values() if names & {alias.owner, alias.canonical_target}
    }
    report.warnings += await aliases.findings(after, affected_aliases)
    findings = check_change(before, after, names, is_signed=bool(after.signatures_id), may_scan=may_scan)
    served = aliases.served()
    findings = without_generated_targets(served, after, findings)
    hidden = check_records_below_origins(subject._replace(origins=served.origins if served else ()))
    async for batch in Pace().batches(
        chain(findings, hidden, check_layers(subject)), limits.ZONE_CHECK_NAMES
    ):
        report.warnings += filter(None, batch)
        if len(report.warnings) >= limits.ZONE_CHECK_FINDINGS:
            report.more_warnings = True
            break


def _further_warnings(report: DryRun) -> list[ZoneFinding]:
    """Return the findings of the real operation that neither the report's warnings nor its diff show yet."""
    findings: tuple[ZoneFinding, ...] = report.answer.warnings
    return [each for each in findings if each not in report.warnings and each.rule != "same-as-zone"]


def _read_zone(store: TableStore, name: ZoneName) -> UserZone | None:
    reader = read_in_view(store, *name)
    return None if reader is None else UserZone(reader)


def _compared_nodes(zone: UserZone | None, names: list[bytes]) -> Iterator[tuple[bytes, Node]]:
    """Yield the nodes at `names`, or those of the whole zone if `names` is empty.

    If `names` is given, the apex includes its DNSSEC key records, because users may add and remove the keys
    of other DNS providers.
    """
    if zone is None:
        return
    if not names:
        yield from zone.nodes()
        return
    apex = zone.reader.apex
    for owner in sorted({apex, *names}, key=canonical_order):
        node = zone.shown(owner, zone.reader.annotated_node(owner))
        if owner == apex:
            keys = zone.reader.dnssec_node(apex)
            node = {**node, **{rrtype: keys[rrtype] for rrtype in KEY_TYPES if rrtype in keys}}
        yield owner, node


def _alias_rrset(alias: Alias | None) -> UserRRset | None:
    return UserRRset(name_to_text(alias.owner), ALIAS, alias.ttl, (alias.target,)) if alias else None


def _user_rrset(owner: bytes, rrtype: int, rrset: RRset | None) -> UserRRset | None:
    if rrset is None:
        return None
    if is_annotation(rrtype):
        return annotation_rrset(owner, rrtype, rrset)
    return next(iter(record_sets(owner, {rrtype: rrset})))


def _add_difference(
    report: DryRun, before: UserRRset | None, after: UserRRset | None, view: str = ""
) -> None:
    """Add the difference between two versions of an RRset to the report."""
    old = _counted_items(before)
    new = _counted_items(after)
    report.removed += len(old - new)
    report.added += len(new - old)
    report.lost += max(0, len(old) - len(new))
    if old == new and _annotation_items(before) == _annotation_items(after):
        return
    in_variants = report.variant_rrsets or {}
    if len(report.rrsets) + sum(map(len, in_variants.values())) >= limits.DRY_RUN_RRSETS:
        report.more = True
    elif view:
        in_variants.setdefault(view, []).append(RRsetDifference(before, after))
        report.variant_rrsets = in_variants
    else:
        report.rrsets.append(RRsetDifference(before, after))


def _counted_items(rrset: UserRRset | None) -> set[object]:
    """Return an RRset's records. An absent mark counts as one, as it does in the result of a deletion."""
    if rrset is None:
        return set()
    return {rrset.state} if rrset.state is RRsetState.HIDDEN else {(rrset.ttl, data) for data in rrset.data}


def _annotation_items(rrset: UserRRset | None) -> set[object]:
    if rrset is None:
        return set()
    return {*rrset.comments, *((rrset.ttl, data) for data in rrset.disabled)}
