"""Keeps the cluster's secondary zones in line with the catalog zones that it consumes (RFC 9432 §5).

A catalog is transferred like any secondary zone. Whenever it or the list of zones changes, the leader
compares the two (see `aspen.zones.secondary.catalog_plan`) and applies the differences. It keeps no record of
what it has done, so a new leader simply compares them again.

A broken, expired, disabled or promoted catalog changes nothing (§5.1). Removals that look like an accident
are held until an operator confirms them.

Each member is transferred by a task of its own, and each catalog has its own share of the transfer slots, so
a slow or failing primary doesn't delay other catalogs.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.dns.wire.name import name_to_text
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
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.catalog_plan import CatalogPlan, CatalogPlanner, MemberChange
from aspen.zones.secondary.catalog_state import (
    ConsumedCatalogs,
    ConsumerConfig,
    ConsumerStatus,
    MemberNote,
    read_catalog,
)
from aspen.zones.secondary.sharing import FairSlots, check_free_space
from aspen.zones.secondary.transfer_client import TransferClient
from aspen.zones.transaction.proposing import check_result, propose_zone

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
        """`origins` are the names of the pkarr origins, which a catalog must not be able to hide."""
        self._proposer = proposer
        self._zones = zones
        self._leading_term = leading_term
        self._origins = origins
        self._catalogs = ConsumedCatalogs(proposer, zones)
        self._admin = SecondaryZoneAdmin(proposer, zones, transfers)
        self._task_group = Tasks()
        self.close = self._task_group.stop
        self._versions: dict[bytes, _CatalogVersion] = {}
        self._clashing_parents: set[bytes] = set()
        self._transfers: dict[MemberChange, asyncio.Task[None]] = {}
        self._errors: dict[MemberChange, str] = {}
        """The last error of each transfer that is being retried."""
        self._processed: object = None
        """The inputs of the last complete run."""
        self._transfer_slots = FairSlots(limits.CATALOG_TRANSFERS_IN_ALL, limits.CATALOG_TRANSFERS)
        self._store_slots = FairSlots(limits.CATALOG_AXFR_SLOTS, limits.CATALOG_AXFR_SLOTS)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if not (self._catalogs.configs() or self._transfers) or self._inputs() == self._processed:
            return False
        await self._proposer.barrier(Consistency.CONSISTENT)  # A new leader's replica may lag.
        inputs = self._inputs()
        configs = await self._load_catalogs()
        usable = {apex: each.content for apex, each in self._versions.items() if each.content is not None}
        planner = CatalogPlanner(self._zones, self._origins, configs.values(), usable)
        plans = [await self._process(planner, zone_id, config) for zone_id, config in configs.items()]
        self._schedule_transfers([change for plan in plans for change in plan.transfers])
        self._clashing_parents = {parent for plan in plans for parent in plan.clashing_parents}
        self._processed = inputs
        return False

    def _inputs(self) -> object:
        """Return a value that changes whenever the result of a run may."""
        configs = self._catalogs.configs()
        editions = {}
        for apex in self._clashing_parents.union(config.apex for config in configs.values()):
            with self._zones.reading(apex) as zone:
                editions[apex] = None if zone is None else zone.edition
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

    async def _process(self, planner: CatalogPlanner, zone_id: int, config: ConsumerConfig) -> CatalogPlan:
        """Store a catalog's status, and update and delete its members. The plan's transfers remain to do."""
        version = self._versions[config.apex]
        previous = self._catalogs.status(zone_id)
        if previous is None:  # An operator has just stopped consuming the catalog.
            return CatalogPlan()
        if version.content is None:
            # Keep the other fields, so that held removals are still held when the catalog recovers.
            status = msgspec.structs.replace(previous, error=version.error)
            await self._report(zone_id, config.apex, previous, status)
            return CatalogPlan()
        plan = await planner.plan(config.apex, version.primaries)
        is_confirmed = config.confirmed_at_ms == version.changed_at_ms
        # Removals stay held while a producer that lost its zones is gradually getting them back.
        if not is_confirmed and (previous.held or plan.is_mass_removal):
            plan.hold_removals()
        status = self._status(version, len(version.content.labels), plan)
        await self._report(zone_id, config.apex, previous, status)
        for change in plan.updates:
            await self._apply(change, ZoneSetPrimaries(change.apex, change.membership.primaries))
        for change in plan.removals[: limits.CATALOG_REMOVALS]:  # Deleting a zone triggers the next run.
            if self._catalogs.is_consumed(zone_id):
                await self._apply(change, ZoneDelete(change.apex))
        return plan

    def _status(self, version: _CatalogVersion, members: int, plan: CatalogPlan) -> ConsumerStatus:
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

    async def _apply(self, change: MemberChange, command: ZoneSetPrimaries | ZoneDelete) -> None:
        """Propose a change that needs no transfer. If the zone has changed meanwhile, another run follows."""
        with suppress(ZoneError.PrerequisiteFailed):
            await self._propose(change, command)

    async def _propose(self, change: MemberChange, command: ZoneSetPrimaries | ZoneDelete) -> ZoneResult:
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

    def _schedule_transfers(self, wanted: list[MemberChange]) -> None:
        """Make sure that exactly the wanted transfers have a task."""
        for change in self._transfers.keys() - set(wanted):
            self._transfers.pop(change).cancel()
            self._errors.pop(change, None)
        for change in wanted:
            task = self._transfers.get(change)
            if task is None or task.done():
                self._transfers[change] = self._task_group.start(self._transfer(change), "catalog member")

    async def _transfer(self, change: MemberChange) -> None:
        """Transfer a member, and retry with exponential backoff for as long as this node is the leader."""
        catalog = change.membership.catalog
        primaries = change.membership.primaries
        store_slot = partial(self._store_slots.hold, catalog)

        async def commit(content: StagedZone) -> ZoneResult:
            self._check_room(change)  # Other members may have been added during the transfer.
            return await self._propose(change, ZoneSetPrimaries(change.apex, primaries, content))

        delay_ms = limits.CATALOG_RETRY_MIN_MS
        while True:
            is_retry = change in self._errors  # Retries get separate slots, so they can't starve new members.
            try:
                async with self._transfer_slots.hold((catalog, is_retry)):
                    if self._leading_term() is None:
                        return
                    self._check_room(change)
                    await self._admin.transfer_in_full(
                        change.apex, primaries, commit, store_slot, is_member=True
                    )
                    return
            except (ZoneError, ProposalError) as error:
                self._errors[change] = str(error)[: limits.ZONE_REFRESH_ERROR_CHARS]
            await asyncio.sleep(delay_ms / 1_000)
            delay_ms = min(2 * delay_ms, limits.CATALOG_RETRY_MAX_MS)

    def _check_room(self, change: MemberChange) -> None:
        """Raise `ZoneError.Limit` if a member would take room that is reserved for other zones."""
        if change.zone_id == 0 and self._zones.count() >= limits.CATALOG_ZONES:
            raise ZoneError.Limit(f"catalogs add no zones once the cluster has {limits.CATALOG_ZONES}")
        check_free_space(self._zones.store, is_member=True)
