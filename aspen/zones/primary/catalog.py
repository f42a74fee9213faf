"""The catalog zone (RFC 9432, version 2): a list of this cluster's zones, by which secondaries know what to
transfer.

It is an ordinary zone, whose name is in a setting of the cluster. The leader adds and removes the zones. The
label of each is its id, which is never used again. So secondaries notice that a zone was created anew.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import structlog

from aspen.base.tasks import Pace
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.entry_checks import PTR
from aspen.dns.zones.record_input import NewZone, RecordSet, apex_from_text, changed_settings
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.limits import CATALOG_CHANGES, CATALOG_CHECK_MS, ZONE_CHECK_NAMES, ZONE_TTL_DEFAULT_S
from aspen.state.ports import Consistency, propose_setting
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones.commands import Author, ChangeKind, RecordUpdate, ZoneEdit, ZoneStatus
from aspen.state.zones.reader import CATALOG_SETTING
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.changes import ZoneChanges

log = structlog.get_logger("aspen.dns.catalog")

_ZONES: Final = b"\x05zones"
_NOBODY: Final = "invalid."


async def create_catalog(changes: ZoneChanges, name: str, settings: dict[str, Any], by: Author) -> None:
    """Create the catalog zone. Raises `ZoneError` or `ProposalError`."""
    await changes.proposer.barrier(Consistency.CONSISTENT)
    if (catalog := changes.zones.catalog()) is not None:
        raise ZoneError.Exists(f"the catalog is {name_to_text(catalog)}: `aspen zone delete` it first")
    version = RecordSet("version", "TXT", ZONE_TTL_DEFAULT_S, ("2",))
    wanted = changed_settings(ZoneSettings(), settings)
    apex = apex_from_text(name)
    new = NewZone(name, (_NOBODY,), _NOBODY, records=(version,), settings=wanted)
    await ZoneAuthor(changes, by).create(new)
    await propose_setting(changes.proposer, SettingPut(CATALOG_SETTING, apex))


class CatalogDuty:
    """`aspen.cluster.duties.Duty`: keeps the catalog up to date."""

    name: Final = "catalog zone"
    interval_ms: Final = CATALOG_CHECK_MS

    def __init__(self, changes: ZoneChanges, signed_online: Callable[[], Collection[bytes]]) -> None:
        """`signed_online` returns the zones that can't be transferred."""
        self._signed_online = signed_online
        self._make, self._proposer, self._zones = changes.make, changes.proposer, changes.zones
        self._seen: object = None

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        seen = self._zones.version()
        if seen == self._seen:
            return False
        if (catalog := self._zones.catalog(existing=False)) is not None:
            parent = _ZONES + catalog
            if (there := await self._listed(catalog, parent)) is None:
                await propose_setting(self._proposer, SettingDelete(CATALOG_SETTING))
                return False
            if changes := self._changes(catalog, parent, there):
                result = await self._make(ZoneEdit(catalog, tuple(changes[:CATALOG_CHANGES])))
                if result.status is not ZoneStatus.DONE:
                    log.warning("catalog_not_changed", zone=name_to_text(catalog), reason=result.reason)
                    return False
                if len(changes) > CATALOG_CHANGES:
                    return True
        self._seen = seen
        return False

    async def _listed(self, catalog: bytes, parent: bytes) -> set[bytes] | None:
        """The names of the catalog's members; None if it was deleted."""
        with self._zones.reading(catalog) as zone:
            if zone is None:
                return None
            there = set[bytes]()
            async for batch in Pace().batches(zone.walk(parent), ZONE_CHECK_NAMES):
                there.update(owner for owner, _ in batch if relative_to(owner, parent) is not None)
        return there

    def _changes(self, catalog: bytes, parent: bytes, there: set[bytes]) -> list[RecordUpdate]:
        wanted: dict[bytes, bytes] = {}
        others = {catalog, *self._signed_online()}
        for apex, zone_id in self._zones.enabled().items():
            label = str(zone_id).encode()
            if apex not in others:
                wanted[bytes((len(label),)) + label + parent] = apex
        gone = [RecordUpdate(ChangeKind.DELETE_NAME, owner) for owner in sorted(there - wanted.keys())]
        new = [
            RecordUpdate(ChangeKind.ADD, owner, PTR, ZONE_TTL_DEFAULT_S, apex)
            for owner, apex in wanted.items()
            if owner not in there
        ]
        return gone + new
