"""Small facts that the cluster remembers about a zone in order to warn operators or stop a mistake.

DNS queries never read attributes. They are stored in the cluster's settings, which members of every version
replicate, and are written after the change that they describe. If that second write fails, the change still
counts as successful, so readers must tolerate a missing attribute.

A deleted zone keeps its attributes for as long as it can be restored.
"""

from __future__ import annotations

from typing import Final

import structlog

from aspen.errors import ProposalError
from aspen.operations.zone_data import Kind
from aspen.state.ports import Proposer, propose_setting
from aspen.state.setting_kinds import RAW, SettingKind
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.store.environment import TableStore
from aspen.state.zones.history import Entry, HistoryTable, ZoneHistory
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import ZoneTables

log = structlog.get_logger("aspen.dns.updates")

ZONE_ATTRIBUTES: Final = SettingKind("zone-attribute/", RAW, is_bookkeeping=True)
"""The key of an attribute is `<zone ID>/<name>`."""
_RECONFIGURED_AFTER: Final = "reconfigured-after"
"""The number of the history entry that created or restored the zone, if it was reconfigured afterwards."""


class ZoneAttributes:
    """The attributes of the zone that currently has this apex. If there is no such zone, there are none."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, apex: bytes) -> None:
        self._proposer = proposer
        self._store = zones.store
        self._settings = LmdbSettings(self._store)
        self._apex = apex
        info = zones.info(apex)
        self._prefix = None if info is None else f"{info.zone_id}/"

    def get(self, name: str) -> bytes | None:
        return None if self._prefix is None else ZONE_ATTRIBUTES.get(self._settings, self._prefix + name)

    async def put(self, name: str, value: bytes) -> None:
        if self._prefix is not None and self.get(name) != value:
            await self._propose(ZONE_ATTRIBUTES.put(self._prefix + name, value))

    async def put_first(self, name: str, value: bytes) -> None:
        """Store an attribute before a change that relies on it. Unlike `put`, this raises `ProposalError`."""
        if self._prefix is not None:
            await propose_setting(self._proposer, ZONE_ATTRIBUTES.put(self._prefix + name, value))

    async def delete(self, name: str) -> None:
        if self._prefix is not None and self.get(name) is not None:
            await self._propose(ZONE_ATTRIBUTES.delete(self._prefix + name))

    async def mark_reconfigured(self) -> None:
        """Note a change of settings or keys, which the history doesn't record.

        It matters only while the latest entry is the zone's creation, because undoing that deletes the zone.
        """
        with ZoneHistory(self._store, self._apex) as history:
            latest = next(history.entries(), None)
        if latest is not None and latest.kind in (Kind.CREATED, Kind.RESTORED):
            await self.put(_RECONFIGURED_AFTER, b"%d" % latest.number)

    async def forget_reconfigured(self) -> None:
        await self.delete(_RECONFIGURED_AFTER)

    def was_reconfigured_after(self, creation: Entry) -> bool:
        return self.get(_RECONFIGURED_AFTER) == b"%d" % creation.number

    async def _propose(self, command: SettingPut | SettingDelete) -> None:
        try:
            await propose_setting(self._proposer, command)
        except ProposalError as error:
            log.warning("zone_attribute_not_stored", setting=command.name, reason=str(error))


def orphaned_attributes(store: TableStore) -> list[str]:
    """Return the keys of the attributes whose zone is deleted and can no longer be restored."""
    # Read the keys first, so that those of a zone that is created meanwhile don't look orphaned.
    keys = ZONE_ATTRIBUTES.keys(LmdbSettings(store))
    if not keys:
        return []
    with store.read() as txn:
        zone_ids = {str(info.zone_id) for _, info in ZoneTables(store, txn).infos()}
        zone_ids.update(str(copy.info.zone_id) for _, _, copy in HistoryTable(store, txn).retained_copies())
    return [key for key in keys if key.partition("/")[0] not in zone_ids]
