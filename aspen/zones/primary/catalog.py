"""The catalog zone (RFC 9432, version 2), which tells secondaries which of the cluster's zones to transfer.

It is an ordinary zone whose name is stored in a cluster setting. The leader maintains one PTR record in it
for each member zone, at `<zone ID>.zones.<catalog>`. A zone that is deleted and recreated gets a new ID, so
secondaries can tell that it is a different zone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import structlog

from aspen.base.tasks import Pace
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.entry_checks import PTR
from aspen.dns.zones.record_input import NewZone, RecordSet, apex_from_text, apply_setting_changes
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError, with_advice
from aspen.limits import CATALOG_CHANGES, CATALOG_CHECK_MS, ZONE_CHECK_NAMES, ZONE_TTL_DEFAULT_S
from aspen.state.ports import Consistency, propose_setting
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.commands import Author, ChangeKind, RecordUpdate, ZoneEdit, ZoneStatus
from aspen.zones.edit.commit import ZoneChanges
from aspen.zones.edit.editor import ZoneEditor

log = structlog.get_logger("aspen.dns.catalog")

_ZONES_LABEL: Final = b"\x05zones"
_PLACEHOLDER_NAME: Final = "invalid."
"""The name in the catalog's NS and SOA records. A catalog zone is only transferred, never resolved."""


async def create_catalog(changes: ZoneChanges, name: str, settings: dict[str, Any], author: Author) -> None:
    """Create the catalog zone. Raises `ZoneError` or `ProposalError`."""
    await changes.proposer.barrier(Consistency.CONSISTENT)
    catalog = changes.zones.catalog()
    if catalog is not None:
        raise ZoneError.Exists(
            with_advice(
                f"the catalog is {name_to_text(catalog)}: remove it first", " with `aspen zone delete`"
            )
        )
    version = RecordSet("version", "TXT", ZONE_TTL_DEFAULT_S, ("2",))
    zone_settings = apply_setting_changes(ZoneSettings(), settings)
    apex = apex_from_text(name)
    new = NewZone(name, (_PLACEHOLDER_NAME,), _PLACEHOLDER_NAME, records=(version,), settings=zone_settings)
    await ZoneEditor(changes, author).create(new)
    await propose_setting(changes.proposer, CATALOG_APEX.put(apex))


class CatalogTask:
    """Periodic leader task that keeps the catalog zone in sync with the cluster's zones."""

    name: Final = "catalog zone"
    interval_ms: Final = CATALOG_CHECK_MS

    def __init__(self, changes: ZoneChanges, unlisted: Callable[[], Collection[bytes]]) -> None:
        """`unlisted` returns the zones that the catalog must not list."""
        self._unlisted = unlisted
        self._submit = changes.submit
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._synced_version: object = None

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Update the catalog. Return True if changes remain that didn't fit in one command."""
        version = (self._zones.version(), set(self._unlisted()))
        if version == self._synced_version:
            return False
        catalog = self._zones.catalog(existing=False)  # The setting may name a zone that has been deleted.
        if catalog is not None:
            members_suffix = _ZONES_LABEL + catalog
            members = await self._read_members(catalog, members_suffix)
            if members is None:
                await propose_setting(self._proposer, CATALOG_APEX.delete())
                return False
            changes = self._member_updates(catalog, members_suffix, members)
            if changes:
                result = await self._submit(ZoneEdit(catalog, tuple(changes[:CATALOG_CHANGES])))
                if result.status is not ZoneStatus.DONE:
                    log.warning("catalog_not_changed", zone=name_to_text(catalog), reason=result.reason)
                    return False
                if len(changes) > CATALOG_CHANGES:
                    return True
        self._synced_version = version
        return False

    async def _read_members(self, catalog: bytes, members_suffix: bytes) -> set[bytes] | None:
        """Return the owner names of the catalog's member entries, or None if the catalog zone was deleted."""
        with self._zones.reading(catalog) as zone:
            if zone is None:
                return None
            members = set[bytes]()
            async for batch in Pace().batches(zone.walk(members_suffix), ZONE_CHECK_NAMES):
                members.update(owner for owner, _ in batch if relative_to(owner, members_suffix) is not None)
        return members

    def _member_updates(
        self, catalog: bytes, members_suffix: bytes, members: set[bytes]
    ) -> list[RecordUpdate]:
        """Return the updates that make the member entries match the enabled zones."""
        expected: dict[bytes, bytes] = {}
        excluded = {catalog, *self._unlisted()}
        for apex, zone_id in self._zones.enabled().items():
            label = str(zone_id).encode()
            if apex not in excluded:
                expected[bytes((len(label),)) + label + members_suffix] = apex
        removals = [
            RecordUpdate(ChangeKind.DELETE_NAME, owner) for owner in sorted(members - expected.keys())
        ]
        additions = [
            RecordUpdate(ChangeKind.ADD, owner, PTR, ZONE_TTL_DEFAULT_S, apex)
            for owner, apex in expected.items()
            if owner not in members
        ]
        return removals + additions
