"""Keeps the cluster's secondary zones in line with the catalog zones that it consumes (RFC 9432 §5).

A catalog is transferred like any secondary zone. Whenever it or the list of zones changes, the leader
compares the two. It keeps no record of what it has done, so a new leader simply compares them again.

| The catalog lists the zone | The zone in this cluster | Action |
|---|---|---|
| Yes | Doesn't exist | Transfer it from the catalog's primaries |
| Yes | Is a member with another label | Reset it: transfer it again, whatever its serial (§5.4) |
| Yes | Is a member of a catalog whose `coo` names this one | Take it over (§5.5) |
| Yes | Is any other zone | Report a clash (§5.2) |
| No | Is a member | Delete it (§5.3), unless this looks like an accident (`_is_mass_removal`) |
| Either | Was promoted, or was given other primaries | Nothing: it is *detached* |

A broken, expired, disabled or promoted catalog changes nothing (§5.1).

Each member is transferred by a task of its own, so a slow or failing one doesn't delay the others.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Pace, Tasks
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.catalog import Catalog
from aspen.errors import ProposalError, ZoneError
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.commands import (
    Author,
    ChangeChannel,
    StagedZone,
    ZoneCatalogMember,
    ZoneDelete,
    ZoneResult,
    ZoneSetPrimaries,
)
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import CatalogMembership
from aspen.zones.edit.delegation import delegates
from aspen.zones.edit.proposing import check_result, propose_zone
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.catalog_state import (
    ConsumedCatalogs,
    ConsumerConfig,
    ConsumerStatus,
    MemberNote,
    MemberState,
    read_catalog,
)
from aspen.zones.secondary.transfer_client import TransferClient

log = structlog.get_logger("aspen.dns.catalog")


class _CatalogVersion(NamedTuple):
    """One version of a consumed catalog."""

    edition: object
    serial: int
    changed_at_ms: int
    primaries: tuple[str, ...]
    content: Catalog | None
    """None if the catalog must not be processed. `error` then says why."""
    error: str = ""


class _Change(NamedTuple):
    """A change to a member zone. See `ZoneCatalogMember` for the meaning of `zone_id`."""

    apex: bytes
    zone_id: int
    membership: CatalogMembership


@dataclass
class _Plan:
    """The differences between one catalog and the cluster's zones."""

    transfers: list[_Change] = field(default_factory=list)
    updates: list[_Change] = field(default_factory=list)
    """Members that keep their records, but get new primaries or a new owner."""
    removals: list[_Change] = field(default_factory=list)
    notes: list[MemberNote] = field(default_factory=list)
    managed: int = 0
    """The number of zones that the catalog manages now, including those that have left it."""

    def note(self, apex: bytes, state: MemberState, reason: str) -> None:
        self.notes.append(MemberNote(name_to_text(apex), state, reason))


def _is_mass_removal(removals: int, managed: int) -> bool:
    """Return True if a catalog has lost all of its zones, or many zones that are most of them."""
    return removals == managed or (removals >= limits.CATALOG_MASS_REMOVAL and 2 * removals > managed)


class CatalogConsumer:
    """The periodic leader task that processes consumed catalogs."""

    name: Final = "consumed catalogs"
    interval_ms: Final = limits.CATALOG_CHECK_MS

    def __init__(
        self,
        proposer: Proposer,
        zones: LmdbZones,
        transfers: TransferClient,
        leading_term: Callable[[], int | None],
        origins: Collection[bytes],
    ) -> None:
        """`origins` are the names of the pkarr origins, which a catalog must not be able to shadow."""
        self._proposer = proposer
        self._zones = zones
        self._leading_term = leading_term
        self._origins = origins
        self._catalogs = ConsumedCatalogs(proposer, zones)
        self._admin = SecondaryZoneAdmin(proposer, zones, transfers)
        self._task_group = Tasks()
        self.close = self._task_group.stop
        self._versions: dict[bytes, _CatalogVersion] = {}
        self._transfers: dict[_Change, asyncio.Task[None]] = {}
        self._errors: dict[_Change, str] = {}
        """The last error of each transfer that is being retried."""
        self._processed: object = None
        """The inputs of the last complete run."""
        # Retries get separate slots, so that they can't starve new members.
        self._first_slots = asyncio.Semaphore(limits.CATALOG_TRANSFERS)
        self._retry_slots = asyncio.Semaphore(limits.CATALOG_TRANSFERS)
        self._store_slots = asyncio.Semaphore(limits.CATALOG_AXFR_SLOTS)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if not (self._catalogs.configs() or self._transfers) or self._inputs() == self._processed:
            return False
        await self._proposer.barrier(Consistency.CONSISTENT)  # A new leader's replica may lag.
        inputs = self._inputs()
        configs = await self._load_catalogs()
        wanted: list[_Change] = []
        for zone_id, config in configs.items():
            wanted += await self._process(zone_id, config)
        self._schedule_transfers(wanted)
        self._processed = inputs
        return False

    def _inputs(self) -> object:
        """Return a value that changes whenever the result of a run may."""
        configs = self._catalogs.configs()
        editions = []
        for config in configs.values():
            with self._zones.reading(config.apex) as zone:
                editions.append(None if zone is None else zone.edition)
        statuses = self._catalogs.statuses()
        return self._leading_term(), self._zones.version(), configs, statuses, editions, dict(self._errors)

    # --- reading catalogs ---------------------------------------------------------------------

    async def _load_catalogs(self) -> dict[int, ConsumerConfig]:
        """Update `_versions`, forget deleted catalogs, and return the configuration of the others."""
        configs = {}
        versions = {}
        for zone_id, config in self._catalogs.configs().items():
            version = await self._load_catalog(zone_id, config.apex)
            if version is None:
                await self._catalogs.remove(zone_id)
            else:
                configs[zone_id] = config
                versions[config.apex] = version
        self._versions = versions
        return configs

    async def _load_catalog(self, zone_id: int, apex: bytes) -> _CatalogVersion | None:
        with self._zones.reading(apex) as zone:
            if zone is None or zone.zone_id != zone_id:
                return None
            cached = self._versions.get(apex)
            if cached is not None and cached.edition == zone.edition:
                return cached
            content = None
            error = ""
            if not zone.primaries:
                error = "the catalog has been promoted to a primary zone"
            elif zone.expired:
                error = "the catalog has expired"
            elif not zone.settings.enabled:
                error = "the catalog is disabled"
            else:
                try:
                    content = await read_catalog(zone)
                except ZoneError.RuleBroken as broken:
                    error = str(broken)
            changed_at_ms = zone.counters().changed_at_ms
            return _CatalogVersion(zone.edition, zone.serial, changed_at_ms, zone.primaries, content, error)

    # --- processing one catalog ---------------------------------------------------------------

    async def _process(self, zone_id: int, config: ConsumerConfig) -> list[_Change]:
        """Store a catalog's status, update and delete its members, and return the transfers that it needs."""
        version = self._versions[config.apex]
        previous = self._catalogs.status(zone_id)
        if previous is None:  # An operator has just stopped consuming the catalog.
            return []
        if version.content is None:
            # Keep the other fields, so that held removals are still held when the catalog recovers.
            status = msgspec.structs.replace(previous, error=version.error)
            await self._report(zone_id, config.apex, previous, status)
            return []
        plan = await self._plan(config.apex, version.content, version.primaries)
        is_confirmed = config.confirmed_at_ms == version.changed_at_ms
        # Removals stay held while a producer that lost its zones is gradually getting them back.
        if not is_confirmed and (previous.held or _is_mass_removal(len(plan.removals), plan.managed)):
            for change in plan.removals:
                plan.note(change.apex, "held", "it has left the catalog, but its removal must be confirmed")
            plan.removals.clear()
        status = self._status(version, len(version.content.labels), plan)
        await self._report(zone_id, config.apex, previous, status)
        for change in plan.updates:
            await self._apply(change, ZoneSetPrimaries(change.apex, change.membership.primaries))
        for change in plan.removals[: limits.CATALOG_REMOVALS]:  # Deleting a zone triggers the next run.
            await self._apply(change, ZoneDelete(change.apex))
        return plan.transfers

    async def _plan(self, catalog: bytes, content: Catalog, primaries: tuple[str, ...]) -> _Plan:
        plan = _Plan()
        pace = Pace()
        async for members in pace.batches(content.labels.items(), limits.ZONE_SLICE):
            for apex, label in members:
                self._plan_member(plan, apex, CatalogMembership(catalog, label, primaries))
        async for zones in pace.batches(self._zones.secondary_zones(), limits.ZONE_SLICE):
            for zone in zones:
                current = self._zones.membership(zone.zone_id)
                if current is not None and current.catalog == catalog and current.manages(zone.primaries):
                    plan.managed += 1
                    if zone.apex not in content.labels:
                        plan.removals.append(_Change(zone.apex, zone.zone_id, current))
        return plan

    def _plan_member(self, plan: _Plan, apex: bytes, wanted: CatalogMembership) -> None:
        info = self._zones.info(apex)
        if info is None:
            if reason := self._shadowing(apex):
                plan.note(apex, "clash", reason)
            else:
                plan.transfers.append(_Change(apex, 0, wanted))
            return
        current = self._zones.membership(info.zone_id)
        if current is None:
            plan.note(apex, "clash", "a zone with this name exists, and no catalog created it")
            return
        is_foreign = current.catalog != wanted.catalog
        if not current.manages(info.primaries):
            reason = "it has primaries of its own" if info.primaries else "it has been promoted"
            plan.note(apex, "detached", reason)
        elif is_foreign and self._is_handed_over(apex, wanted.catalog, current.catalog):
            pass  # A catalog may keep listing a zone that it has handed over.
        elif is_foreign and not self._is_handed_over(apex, current.catalog, wanted.catalog):
            plan.note(apex, "clash", f"it belongs to the catalog {name_to_text(current.catalog)}")
        elif current.label != wanted.label:
            plan.transfers.append(_Change(apex, info.zone_id, wanted))
        elif current != wanted:
            plan.updates.append(_Change(apex, info.zone_id, wanted))

    def _shadowing(self, apex: bytes) -> str:
        """Describe the local data that a new zone would hide, or return an empty string if there is none."""
        for origin in self._origins:
            if relative_to(apex, origin) is not None:
                return f"its name is part of the pkarr origin {name_to_text(origin)}"
        parent = self._zones.find(apex)
        if parent is not None and not parent.primaries and not delegates(parent, apex):
            return f"the primary zone {name_to_text(parent.apex)} contains its name, and doesn't delegate it"
        return ""

    def _is_handed_over(self, apex: bytes, old_catalog: bytes, new_catalog: bytes) -> bool:
        """Return True if the zone's `coo` property in one catalog names the other catalog."""
        version = self._versions.get(old_catalog)
        if version is None or version.content is None or apex not in version.content.labels:
            return False
        return version.content.new_owners.get(version.content.labels[apex]) == new_catalog

    def _status(self, version: _CatalogVersion, members: int, plan: _Plan) -> ConsumerStatus:
        failures = [
            MemberNote(name_to_text(change.apex), "failed", self._errors[change])
            for change in plan.transfers
            if change in self._errors
        ]
        notes = sorted([*failures, *plan.notes], key=lambda note: (note.state == "detached", note.zone))
        counts = Counter(note.state for note in notes)
        return ConsumerStatus(
            version.serial,
            version.changed_at_ms,
            members=members,
            pending=len(plan.transfers) - len(failures),
            failed=len(failures),
            clashes=counts["clash"],
            held=counts["held"],
            detached=counts["detached"],
            notes=tuple(notes[: limits.CATALOG_NOTES]),
        )

    async def _report(
        self, zone_id: int, catalog: bytes, previous: ConsumerStatus, status: ConsumerStatus
    ) -> None:
        """Store a status if it has changed, and log what is new in it."""
        if status == previous:
            return
        await self._catalogs.put_status(zone_id, status)
        name = name_to_text(catalog)
        if status.error and status.error != previous.error:
            log.warning("catalog_not_processed", catalog=name, reason=status.error)
        for note in status.notes:
            if note.state != "detached" and note not in previous.notes:
                log.warning(
                    "catalog_member_skipped",
                    catalog=name,
                    zone=note.zone,
                    state=note.state,
                    reason=note.reason,
                )

    # --- changing members ---------------------------------------------------------------------

    async def _apply(self, change: _Change, command: ZoneSetPrimaries | ZoneDelete) -> None:
        """Propose a change that needs no transfer. If the zone has changed meanwhile, another run follows."""
        with suppress(ZoneError.PrerequisiteFailed):
            await self._propose(change, command)

    async def _propose(self, change: _Change, command: ZoneSetPrimaries | ZoneDelete) -> ZoneResult:
        membership = change.membership
        catalog = name_to_text(membership.catalog)
        author = Author(f"catalog {catalog}", ChangeChannel.TRANSFER)
        member = ZoneCatalogMember(command, author, change.zone_id, membership.catalog, membership.label)
        result = check_result(await propose_zone(self._proposer, member))
        zone = name_to_text(change.apex)
        if isinstance(command, ZoneDelete):
            log.info("catalog_member_removed", catalog=catalog, zone=zone)
        elif command.content is not None:
            log.info("catalog_member_transferred", catalog=catalog, zone=zone, reset=change.zone_id != 0)
        return result

    def _schedule_transfers(self, wanted: list[_Change]) -> None:
        """Make sure that exactly the wanted transfers have a task."""
        for change in self._transfers.keys() - set(wanted):
            self._transfers.pop(change).cancel()
            self._errors.pop(change, None)
        for change in wanted:
            task = self._transfers.get(change)
            if task is None or task.done():
                self._transfers[change] = self._task_group.start(self._transfer(change), "catalog member")

    async def _transfer(self, change: _Change) -> None:
        """Transfer a member, and retry with exponential backoff for as long as this node is the leader."""
        primaries = change.membership.primaries

        async def commit(content: StagedZone) -> ZoneResult:
            return await self._propose(change, ZoneSetPrimaries(change.apex, primaries, content))

        delay_ms = limits.CATALOG_RETRY_MIN_MS
        while True:
            try:
                async with self._retry_slots if change in self._errors else self._first_slots:
                    if self._leading_term() is None:
                        return
                    await self._admin.transfer_in_full(change.apex, primaries, commit, self._store_slots)
                    return
            except (ZoneError, ProposalError) as error:
                self._errors[change] = str(error)[: limits.ZONE_REFRESH_ERROR_CHARS]
            await asyncio.sleep(delay_ms / 1_000)
            delay_ms = min(2 * delay_ms, limits.CATALOG_RETRY_MAX_MS)
