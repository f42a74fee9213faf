"""The catalog zone (RFC 9432, version 2), which tells secondaries which of the cluster's zones to transfer.

It is an ordinary zone whose name is stored in a cluster setting. The leader maintains one PTR record in it
for each member zone, at `<zone ID>.zones.<catalog>`. A zone that is deleted and recreated gets a new ID, so
secondaries can tell that it is a different zone. A private member is listed only for the secondaries that may
know of it (see `aspen.state.zones.catalog_copy`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import islice
from typing import Any, Final

import structlog

from aspen.base.backlog import Backlog
from aspen.base.limits import CATALOG_CHECK_MS, ZONE_CHECK_NAMES, ZONE_TTL_DEFAULT_S
from aspen.base.tasks import Pace
from aspen.dns.wire.message import PTR
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.record_input import apex_from_text, apply_setting_changes, new_zone_records
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneError, with_advice
from aspen.operations.zone_data import NewZone, RecordSet, ZoneSettings
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.ports import Consistency, propose_setting
from aspen.state.settings import LmdbSettings
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.catalog_copy import ACCESS_MARK, ACCESS_MARK_PREFIX, ZONES_LABEL
from aspen.state.zones.commands import Author, ChangeKind, RecordUpdate, ZoneEdit, ZoneStatus
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.secondary_access import SecondaryAccess
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.draft.proposing import check_result
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor

log = structlog.get_logger("aspen.dns.catalog")

# One command adds or removes at most this many member zones.
_CATALOG_CHANGES: Final = 1_000

_PLACEHOLDER_NAME: Final = "invalid."
"""The name in the catalog's NS and SOA records. A catalog zone is only transferred, never resolved."""


async def create_catalog(changes: ZoneCommitter, name: str, settings: dict[str, Any], author: Author) -> None:
    """Create the catalog zone. Raises `ZoneError` or `ProposalError`.

    Until the second command names it, it is an ordinary zone, with only the records that all catalogs share.
    The name can't come first, because the leader clears a name that has no zone.
    """
    await changes.proposer.barrier(Consistency.CONSISTENT)
    apex = apex_from_text(name)
    catalog = changes.zones.catalog()
    if catalog is not None and not (catalog == apex and has_taken_effect()):
        raise ZoneError.Exists(
            with_advice(
                f"the catalog is {name_to_text(catalog)}: remove it first", " with `aspen zone delete`"
            )
        )
    version = RecordSet("version", "TXT", ZONE_TTL_DEFAULT_S, ("2",))
    zone_settings = apply_setting_changes(ZoneSettings(), settings)
    new = NewZone(name, (_PLACEHOLDER_NAME,), _PLACEHOLDER_NAME, records=(version,), settings=zone_settings)
    if has_taken_effect() or not _exists_unchanged(changes.zones, apex, new):
        await ZoneEditor(changes, author).create(new)
    await propose_setting(changes.proposer, CATALOG_APEX.put(apex))


def _exists_unchanged(zones: LmdbZones, apex: bytes, new: NewZone) -> bool:
    """Return True if the zone is exactly what an interrupted request for `new` leaves behind."""
    with zones.reading(apex) as zone:
        if zone is None or zone.primaries or zone.variants or zone.settings != new.settings:
            return False
        expected = {
            (each.owner, each.rrtype, each.rdata) for each in new_zone_records(new, apex, zone.serial)
        }
        return expected == {
            (owner, rrtype, rdata)
            for owner, node in islice(zone.walk(), len(expected) + 1)
            for rrtype, rrset in node.items()
            for rdata in rrset.rdatas
        }


class CatalogTask:
    """Periodic leader task that keeps the catalog zone in sync with the cluster's zones."""

    name: Final = "catalog zone"
    has_long_runs: Final = True
    interval_ms: Final = CATALOG_CHECK_MS

    def __init__(self, changes: ZoneCommitter, unlisted: Callable[[], Collection[bytes]]) -> None:
        """`unlisted` returns the zones that the catalog must not list."""
        self._unlisted = unlisted
        self._submit = changes.submit
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._is_synced = False
        self._compared_version: object = None
        self._catalog = b""
        self._backlog = Backlog[bytes](
            self.name, name_to_text, zone_of=lambda _: self._catalog, log_error=self._log_error
        )
        """The items are the owner names of member entries, and the apex for errors that affect them all."""
        self.backlogs = (self._backlog,)

    def _log_error(self, _owner: str, reason: str) -> None:
        log.warning("catalog_not_changed", zone=name_to_text(self._catalog), reason=reason)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Update the catalog. Return True if changes remain that didn't fit in one command."""
        catalog = self._zones.catalog(existing=False)  # The setting may name a zone that has been deleted.
        views = LmdbSettings(self._zones.store).under(VIEW_DEFINITIONS.prefix)
        version = (catalog, self._zones.version(), set(self._unlisted()), views)
        backlog = self._backlog
        if catalog is None:
            backlog.cancel_all()
            return False
        is_backing_off = bool(backlog.due) and not any(map(backlog.may_attempt, backlog.due))
        if version == self._compared_version and (self._is_synced or is_backing_off):
            return False
        self._catalog = catalog
        self._compared_version = version
        self._is_synced = False
        has_more = False
        with backlog.attempt(catalog):
            has_more = await self._update(catalog)
            backlog.mark_done(catalog)
        return has_more

    async def _update(self, catalog: bytes) -> bool:
        members_suffix = ZONES_LABEL + catalog
        members = await self._read_members(catalog, members_suffix)
        if members is None:
            await propose_setting(self._proposer, CATALOG_APEX.delete())
            return False
        changes = {each[0].owner: each for each in self._member_updates(catalog, members_suffix, members)}
        self._backlog.keep_only({catalog, *changes})
        self._is_synced = not changes
        ready = [updates for owner, updates in changes.items() if self._backlog.may_attempt(owner)]
        if ready:
            await self._write(catalog, ready[:_CATALOG_CHANGES])
        return len(ready) > _CATALOG_CHANGES

    async def _write(self, catalog: bytes, members: list[list[RecordUpdate]]) -> None:
        """Update entries in one command. If it is rejected, bisect to find those that are at fault."""
        result = await self._submit(ZoneEdit(catalog, tuple(update for each in members for update in each)))
        if result.status is ZoneStatus.DONE:
            for updates in members:
                self._backlog.mark_due(updates[0].owner)  # The next comparison confirms the change.
        elif len(members) > 1:
            middle = len(members) // 2
            await self._write(catalog, members[:middle])
            await self._write(catalog, members[middle:])
        else:
            with self._backlog.attempt(members[0][0].owner):
                check_result(result)

    async def _read_members(self, catalog: bytes, members_suffix: bytes) -> dict[bytes, Node] | None:
        """Return the catalog's member entries by owner name, or None if the catalog zone was deleted."""
        with self._zones.reading(catalog) as zone:
            if zone is None:
                return None
            members: dict[bytes, Node] = {}
            async for batch in Pace().batches(zone.walk(members_suffix), ZONE_CHECK_NAMES):
                members.update(
                    (owner, node) for owner, node in batch if relative_to(owner, members_suffix) is not None
                )
        return members

    def _member_updates(
        self, catalog: bytes, members_suffix: bytes, members: dict[bytes, Node]
    ) -> list[list[RecordUpdate]]:
        """Return the updates that make the entries match the enabled zones, with a list for each member."""
        expected: dict[bytes, tuple[bytes, bytes]] = {}
        excluded = {catalog, *self._unlisted()}
        access = SecondaryAccess(self._zones)
        for apex, info in self._zones.infos().items():
            label = str(info.zone_id).encode()
            if info.settings.enabled and apex not in excluded:
                expected[_with_length(label) + members_suffix] = (apex, access.access_digest(info.settings))
        updates = [
            [RecordUpdate(ChangeKind.DELETE_NAME, owner)] for owner in sorted(members.keys() - expected)
        ]
        for owner, (apex, digest) in expected.items():
            if changes := _entry_updates(owner, members.get(owner, {}), apex, digest):
                updates.append(changes)
        return updates


def _entry_updates(owner: bytes, node: Node, apex: bytes, digest: bytes) -> list[RecordUpdate]:
    updates = [] if PTR in node else [RecordUpdate(ChangeKind.ADD, owner, PTR, ZONE_TTL_DEFAULT_S, apex)]
    marks = node[ACCESS_MARK].rdatas if ACCESS_MARK in node else ()
    expected = (_with_length(ACCESS_MARK_PREFIX + digest),) if digest else ()
    if marks != expected:
        if marks:
            updates.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, ACCESS_MARK))
        updates += [
            RecordUpdate(ChangeKind.ADD, owner, ACCESS_MARK, ZONE_TTL_DEFAULT_S, mark) for mark in expected
        ]
    return updates


def _with_length(text: bytes) -> bytes:
    return bytes((len(text),)) + text
