"""Reads the views and the zones of the local replica in one read transaction.

If the two were read separately, a client that has just been removed from a view could be shown a record that
was added to that view afterwards.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Final

from aspen.dns.answer.forward_rules import NO_RULES, RuleTable
from aspen.dns.answer.views import NO_VIEWS, ViewNames, ViewTable
from aspen.errors import invariant
from aspen.state.store.environment import Txn, pairs_under
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.catalog_copy import CatalogCopy
from aspen.state.zones.forward_rules import FORWARD_RULES, compile_rule
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.tables import SERIALS_VERSION, ZONES_VERSION, ZoneTables
from aspen.state.zones.variant_index import VariantIndexes
from aspen.state.zones.variant_reader import VariantZone, first_variant
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS

# This many zones in one snapshot keep a cursor and the decoded records of their apex.
_DNS_REUSED_READERS: Final = 128

_PREFIX: Final = VIEW_DEFINITIONS.prefix.encode()
_RULE_PREFIX: Final = FORWARD_RULES.prefix.encode()
_CATALOG_SETTING: Final = CATALOG_APEX.name.encode()


class ViewReader:
    """Implements `aspen.dns.answer.views.ViewSource`.

    With `is_shared`, many queries share a snapshot, which lasts until `release` instead of until `end`.
    """

    def __init__(self, zones: LmdbZones, *, is_shared: bool = False) -> None:
        self.zones = zones
        self._is_shared = is_shared
        self.indexes = VariantIndexes() if is_shared else None
        self._txn: Txn | None = None
        self._readers: list[dict[bytes, LmdbZone]] = []
        """The caches of zone readers that refer to the transaction."""
        self._readers_by_views: dict[ViewNames | None, dict[bytes, LmdbZone]] = {}
        self.reader_count = 0
        self.catalog = b""
        """The apex of the catalog zone, if there is one."""
        self.zones_version: object = None
        self._table = NO_VIEWS
        self._settings: list[tuple[bytes, bytes]] = []
        """The settings from which `_table` was built."""
        self._rules = NO_RULES
        self._rule_settings: list[tuple[bytes, bytes]] = []
        self._environment: object = None
        self._txn_id = 0
        """Together with `_environment`, this identifies the snapshot in which `_settings` were last read."""

    def begin(self) -> ViewTable:
        if self._txn is None:
            txn = self.zones.begin()
            self._reload(txn)
            self._txn = txn
        return self._table

    def end(self) -> None:
        if not self._is_shared:
            self.release()

    def release(self) -> None:
        """End the transaction, by dropping all references to it."""
        self._txn = None
        self.reader_count = 0
        while self._readers:
            self._readers.pop().clear()

    def layout_version(self, name: bytes) -> int:
        return self.zones.layout_version(name)

    def forward_rules(self) -> RuleTable:
        return self._rules

    def zones_in(self, views: ViewNames | None) -> ClientZones:
        return ClientZones(self, views, self._readers_by_views.setdefault(views, {}))

    def transfer_view(self, client: bytes, key: bytes) -> str:
        """Return the view that a transfer or an update uses, or an empty string for the zone itself."""
        views = self.begin().for_transfer(client, key)
        self.end()
        return views[0] if views else ""

    def network_view(self, client: bytes) -> str:
        """Return the view with the longest network that holds an address, or an empty string."""
        views = self.begin().for_address(client)
        self.end()
        return views[0] if views else ""

    def transferring(self, apex: bytes, client: bytes, key: bytes) -> AbstractContextManager[LmdbZone | None]:
        """Like `LmdbZones.reading`, but give the zone as a secondary gets it. It outlasts the snapshot."""
        views = self.begin().for_transfer(client, key)
        try:
            zone = self.zones.get_in(self.transaction(), apex)
        finally:
            self.end()
        if zone is None or not zone.settings.exists_in(views):
            return nullcontext()
        return first_variant(zone, views)

    def transaction(self) -> Txn:
        invariant(self._txn is not None, "zones are read in the snapshot in which their view was chosen")
        return self._txn

    def clear_on_release(self, readers: dict[bytes, LmdbZone]) -> None:
        self._readers.append(readers)

    def _reload(self, txn: Txn) -> None:
        store = self.zones.store
        txn_id: int = txn.id()
        is_new_store = store.environment is not self._environment
        if txn_id == self._txn_id and not is_new_store:
            return
        settings = list(pairs_under(txn, store.tables["settings"], _PREFIX))
        rule_settings = list(pairs_under(txn, store.tables["settings"], _RULE_PREFIX))
        if is_new_store or settings != self._settings or rule_settings != self._rule_settings:
            stored = [(name.decode(), value) for name, value in settings]
            self._table = ViewTable(VIEW_DEFINITIONS.decode_all(stored))
            self._readers_by_views.clear()
            self._settings = settings
            rules = [FORWARD_RULES.codec.decode(value) for _, value in rule_settings]
            self._rules = RuleTable([compile_rule(rule) for rule in rules])
            self._rule_settings = rule_settings
        self.catalog = txn.get(_CATALOG_SETTING, b"", store.tables["settings"])
        tables = ZoneTables(store, txn)
        counters = tables.read_counter(ZONES_VERSION), tables.read_counter(SERIALS_VERSION)
        self.zones_version = counters, self.catalog
        self._environment = store.environment
        self._txn_id = txn_id


class ClientZones:
    """The zones as the clients of some views see them. It implements `aspen.dns.zones.zone.Zones`."""

    def __init__(self, source: ViewReader, views: ViewNames | None, readers: dict[bytes, LmdbZone]) -> None:
        self._source = source
        self._zones = source.zones
        self._views = views
        self._readers = readers
        """The zone readers for the current transaction, keyed by apex."""

    def find(self, name: bytes) -> LmdbZone | None:
        apex = self._zones.find_apex(name, self._views)
        return None if apex is None else self.get(apex)

    def get(self, apex: bytes) -> LmdbZone | None:
        zone = self._readers.get(apex)
        if zone is None:
            zone = self._zones.get_in(self._source.transaction(), apex)
            if zone is None or not self.has(apex):
                return None
            self._source.reader_count += 1
            zone.is_reused = self._source.reader_count <= _DNS_REUSED_READERS
            zone = first_variant(zone, self._views or ())
            indexes = self._source.indexes
            if indexes is not None and isinstance(zone, VariantZone):
                zone = indexes.indexed(zone)
            if apex == self._source.catalog:
                zone = CatalogCopy(zone, is_listed=lambda _member: False)  # Queries get no private members.
            if not self._readers:
                self._source.clear_on_release(self._readers)
            self._readers[apex] = zone
        return zone

    def has(self, apex: bytes) -> bool:
        return self._zones.has_in(apex, self._views)
