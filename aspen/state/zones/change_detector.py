"""Finds the zones whose serial or metadata has changed, without decoding anything about the others."""

from __future__ import annotations

from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import SERIALS_VERSION, ZONES_VERSION, ZoneTables, counters_key


class ZoneChangeDetector:
    """The store has a log of changed metadata, but none of changed serials, so those are compared."""

    def __init__(self, zones: LmdbZones) -> None:
        self._store = zones.store
        self._zones_version = 0
        self._serials_version = 0
        self._keys: dict[bytes, bytes] = {}
        """The key of each zone's counters, by apex."""
        self._apexes: dict[bytes, bytes] = {}
        """The inverse of `_keys`."""
        self._counters: dict[bytes, bytes] = {}

    def poll(self) -> set[bytes]:
        """Return the apexes that may have changed since the last call, including those of deleted zones."""
        with self._store.read() as txn:
            tables = ZoneTables(self._store, txn)
            changed = self._poll_metadata(tables)
            return changed | self._poll_serials(tables)

    def _poll_metadata(self, tables: ZoneTables) -> set[bytes]:
        changed = tables.zones_changed_since(self._zones_version)
        self._zones_version = tables.read_counter(ZONES_VERSION)
        if changed is None:
            infos = dict(tables.infos())
            changed = infos.keys() | self._keys.keys()
        else:
            infos = {apex: info for apex in changed if (info := tables.info(apex)) is not None}
        for apex in changed:
            if apex in self._keys:
                del self._apexes[self._keys.pop(apex)]
        for apex, info in infos.items():
            key = counters_key(info.zone_id)
            self._keys[apex] = key
            self._apexes[key] = apex
        return changed

    def _poll_serials(self, tables: ZoneTables) -> set[bytes]:
        version = tables.read_counter(SERIALS_VERSION)
        if version == self._serials_version:
            return set()
        self._serials_version = version
        previous = self._counters
        self._counters = tables.encoded_counters(self._apexes)
        return {self._apexes[key] for key, value in self._counters.items() if previous.get(key) != value}
