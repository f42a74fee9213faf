"""Reads zones from the local replica. Implements `Zones` and `ZoneReader` of `aspen.dns.zones.zone`.

The list of zones is cached. It is reloaded only when a zone has been created, deleted or reconfigured.

A zone reader holds a read transaction, so it sees a consistent snapshot. LMDB can't reuse the snapshot's
pages until the transaction ends. A coroutine must therefore not keep a reader alive while it awaits. Use a
`with` block, which ends the transaction on exit::

    with zones.existing(apex) as zone: ...  # Raises if there is no such zone.
    with zones.reading(apex) as zone: ...  # Gives None if there is no such zone.

Without a `with` block, the transaction ends when the last reference to the reader is dropped.
`zones.info(apex)` returns a zone's ID, settings and primaries without holding a transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspen.base.limits import ZONES
from aspen.dns.dnssec.records import NSEC3PARAM, join_dnssec
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.annotation import merge_nodes
from aspen.dns.zones.zone import (
    NO_DATA,
    NO_NAME,
    EncodedRRset,
    Node,
    NotifyingZone,
    canonical_order,
    soa_timers,
)
from aspen.errors import ZoneError
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store, TableStore, Txn, pairs_under
from aspen.state.zones.aliases import Alias, alias_setting, get_alias, read_aliases
from aspen.state.zones.annotation_table import annotations_id, as_annotations
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.content import (
    Content,
    content_prefix,
    decode_node,
    encode_answer_rrset,
    entry_before,
    find_rrsig,
    is_descendant_key,
    key_to_name,
    name_key,
    nsec3_half,
    read_node,
    slice_nsec3,
    walk_content,
)
from aspen.state.zones.tables import (
    SECONDARY_STATE_VERSION,
    SERIALS_VERSION,
    ZONES_VERSION,
    CatalogMembership,
    LayeredDifference,
    Presigned,
    SecondaryState,
    StageInfo,
    VariantInfo,
    ZoneCounters,
    ZoneDifference,
    ZoneInfo,
    ZoneTables,
    counters_key,
    decode_secondary_state,
)

_ID_BYTES: Final = len(content_prefix(0))
_NOT_LOADED: Final = -1
"""The version of the zone cache before its first load."""


class LmdbZone:
    """A snapshot of one zone. It implements `ZoneReader` and exposes the fields of the zone's `ZoneInfo`."""

    def __init__(self, store: TableStore, txn: Txn, apex: bytes, info: ZoneInfo) -> None:
        self._store = store
        self._txn = txn
        self._info = info
        self._prefix = content_prefix(info.content_id)
        self._rrsets = store.tables["rrsets"]
        self.apex = apex
        self.zone_id = info.zone_id
        self.settings = info.settings
        self.primaries = info.primaries
        self.expired = info.expired
        self.is_catalog = False
        self.presigned = info.presigned
        self.signatures_id = info.signatures_id
        """The ID under which the DNSSEC records are stored, or 0 if the zone is unsigned. Re-signing the
        whole zone assigns a new ID."""
        presigned = info.presigned
        self._nsec3_id = nsec3_half(self.signatures_id) if presigned is None else presigned.nsec3_id
        self._nsec3param = b"" if presigned is None else presigned.nsec3param
        self._chain_prefix = b""
        self.is_reused = False
        """Set this on a reader for many queries. It then keeps a cursor and the apex's records."""
        self._apex_node: Node | None = None
        self._cursor: Any = None
        self.variants = info.variants
        self.view = ""
        """The view whose records this reader shows, or empty for the zone itself."""

    def __enter__(self) -> LmdbZone:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def close(self) -> None:
        """End the read transaction. This may be called more than once."""
        self._txn.abort()

    @property
    def data_dir(self) -> Path:
        assert isinstance(self._store, Store)  # Dry runs serve no transfers or exports.
        return self._store.data_dir

    @property
    def serial(self) -> int:
        return self.counters().serial

    def counters(self) -> ZoneCounters:
        return ZoneTables(self._store, self._txn).counters(self.zone_id)

    def record_count(self) -> int:
        return self.counters().records

    @property
    def edition(self) -> object:
        """An opaque value that identifies this version of the zone, including its settings and records."""
        return self._info, self._txn.get(counters_key(self.zone_id), None, self._store.tables["zones"])

    def node(self, owner: bytes) -> Node | None:
        relative = relative_to(owner, self.apex)
        if relative is None:
            return None
        if relative or not self.is_reused:
            return read_node(self._txn, self._rrsets, self._prefix, relative)
        if self._apex_node is None:
            self._apex_node = read_node(self._txn, self._rrsets, self._prefix, relative)
        return self._apex_node

    def ready(self, owner: bytes, rrtype: int) -> EncodedRRset:
        """Implement `ZoneReader.ready` with a single read."""
        key = self._prefix + name_key(owner[: len(owner) - len(self.apex)])
        cursor = self._shared_cursor()
        if not cursor.set_range(key):
            return NO_NAME
        found: bytes = cursor.key()
        if found == key:
            return encode_answer_rrset(cursor.value(), rrtype)
        return NO_DATA if is_descendant_key(found, key) else NO_NAME

    def _shared_cursor(self) -> Any:
        """Return a cursor for a single search. Opening one would take as long as the search itself."""
        if not self.is_reused:
            return self._txn.cursor(self._rrsets)
        if self._cursor is None:
            self._cursor = self._txn.cursor(self._rrsets)
        return self._cursor

    def draft(self) -> Content:
        """Return an in-memory view for trying out changes. It must never be flushed."""
        return Content(self._txn, self._rrsets, self._info.content_id, self.apex)

    def walk(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        """Yield (owner, node) pairs in canonical order, starting at the apex or after `after`."""
        relative = None if after is None else after[: len(after) - len(self.apex)]
        return self._walk(self._info.content_id, relative)

    def _walk(self, content_id: int, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        if content_id:
            for name, node in walk_content(self._txn, self._rrsets, content_id, after):
                yield name + self.apex, node

    # --- annotations --------------------------------------------------------------------------

    @property
    def annotation_revision(self) -> int:
        """A number that changes whenever the zone's annotations do. It is 0 if the zone has none."""
        return ZoneTables(self._store, self._txn).annotation_counters(self._info.content_id).revision

    def annotated_node(self, owner: bytes) -> Node:
        """Return a name's records together with their annotations (see `aspen.dns.zones.annotation`)."""
        relative = relative_to(owner, self.apex)
        if relative is None:
            return {}
        node = self.node(owner) or {}
        key = content_prefix(annotations_id(self._info.content_id)) + name_key(relative)
        value = self._txn.get(key, None, self._rrsets)
        return node if value is None else {**node, **as_annotations(decode_node(value))}

    def walk_annotations(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        """Like `walk`, but yield the annotations instead of the records."""
        relative = None if after is None else after[: len(after) - len(self.apex)]
        for owner, node in self._walk(annotations_id(self._info.content_id), relative):
            yield owner, as_annotations(node)

    def walk_annotated(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        """Like `walk`, but include the annotations, and the names that have nothing else."""
        if not self.annotation_revision:
            return self.walk(after)
        return merge_nodes(self.walk(after), self.walk_annotations(after))

    def alias(self, owner: bytes) -> Alias | None:
        return get_alias(self._store, self._txn, self.apex, owner, self.view)

    def aliases(self) -> dict[bytes, Alias]:
        """Return the ALIAS records by owner name."""
        prefix = alias_setting(self.apex, view=self.view).encode()
        pairs = pairs_under(self._txn, self._store.tables["settings"], prefix)
        stored = read_aliases([(name.decode(), value) for name, value in pairs])
        return {alias.owner: alias for alias in stored}

    # --- signatures ---------------------------------------------------------------------------

    @property
    def signed(self) -> LmdbZone | None:
        """This zone as an `aspen.dns.zones.zone.SignedZone`, or None if it is unsigned."""
        return self if self.signatures_id else None

    def dnssec_node(self, owner: bytes) -> Node:
        """Return a name's DNSSEC records: RRSIG, NSEC and, at the apex, DNSKEY.

        The node is empty for a name that has no records or is below a delegation. It never includes NSEC3
        records, whose owners don't exist as names (RFC 5155 §7.2.8).
        """
        return self._read_owner(self.signatures_id, owner)

    def nsec3_node(self, owner: bytes) -> Node:
        """Return the NSEC3 record that has this owner, with its signatures, or an empty node."""
        return self._read_owner(self._nsec3_id, owner)

    def all_dnssec(self, owner: bytes) -> Node:
        """Return the DNSSEC records of an owner, which may be a name or a hash."""
        return join_dnssec(self.dnssec_node(owner), self.nsec3_node(owner))

    def _read_owner(self, content_id: int, owner: bytes) -> Node:
        if not content_id:
            return {}
        key = content_prefix(content_id) + name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(key, None, self._rrsets)
        return {} if value is None else decode_node(value)

    def rrsig(self, owner: bytes, rrtype: int) -> bytes:
        """Return the signature of an RRset, or empty bytes if it has none or more than one."""
        key = content_prefix(self.signatures_id) + name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(key, None, self._rrsets)
        return b"" if value is None else find_rrsig(value, rrtype)

    def previous_in_chain(self, name: bytes) -> tuple[bytes, Node]:
        """Return the link that precedes an owner in the denial chain, as an owner and its DNSSEC records.

        That link proves that nothing exists between it and the next one.
        """
        key, value = self._link_before(name_key(name[: len(name) - len(self.apex)]))
        return key_to_name(key[_ID_BYTES:]) + self.apex, decode_node(value)

    def gap(self, name: bytes) -> bytes:
        """Return an identifier for the NSEC record that covers `name`."""
        key, _ = self._link_before(name_key(name[: len(name) - len(self.apex)]))
        return key

    @property
    def nsec3param(self) -> bytes:
        """The RDATA of the NSEC3PARAM record, or empty bytes if the zone uses NSEC."""
        if self._nsec3_id and not self._nsec3param:
            self._nsec3param = self._read_owner(self.signatures_id, self.apex)[NSEC3PARAM].rdatas[0]
        return self._nsec3param

    def nsec3(self, hashed: bytes) -> tuple[tuple[bytes, Node], bool]:
        """Find the NSEC3 record that matches or covers a hash. Return ((owner, node), is_exact_match)."""
        key, value = self._link_before(hashed + b"\0")  # No key lies between the hash and this one.
        found = key[_ID_BYTES:]
        return (key_to_name(found) + self.apex, decode_node(value)), found == hashed

    def encoded_nsec3(self, hashed: bytes) -> tuple[bytes, list[bytes]]:
        """Implement `SignedZone.encoded_nsec3`, for the reply cache."""
        key, value = self._link_before(hashed + b"\0")
        return key[_ID_BYTES:], slice_nsec3(value)

    def _link_before(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the stored key and value of the link before a name key."""
        if not self._chain_prefix:
            self._chain_prefix = content_prefix(self._nsec3_id or self.signatures_id)
        return entry_before(self._txn, self._rrsets, self._chain_prefix, key)

    def walk_dnssec(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the names that have DNSSEC records, with those records, in canonical order."""
        return self._walk(self.signatures_id)

    def walk_stored_dnssec(self) -> Iterator[tuple[bytes, Node]]:
        """Like `walk_dnssec`, but go on with Aspen's NSEC3 records, and with what the variants store."""
        content_ids = [self.signatures_id, *[variant.signatures_id for variant in self.variants]]
        content_ids += [nsec3_half(content_id) for content_id in content_ids]
        return chain(*[self._walk(content_id) for content_id in content_ids])

    def walk_nsec3(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the NSEC3 records with their signatures, ordered by owner."""
        return self._walk(self._nsec3_id)

    def walk_served(self) -> Iterator[tuple[bytes, Node]]:
        """Like `walk`, but include the DNSSEC records."""
        dnssec = self.walk_dnssec()
        next_signed = next(dnssec, None)
        for owner, node in self.walk():
            if next_signed is not None and next_signed[0] == owner:
                _, dnssec_records = next_signed
                node = {**node, **dnssec_records}
                next_signed = next(dnssec, None)
            yield owner, node
        yield from self.walk_nsec3()

    @property
    def secondary_status(self) -> SecondaryZone | None:
        """The zone's status as a secondary zone, or None if it is a primary zone."""
        state = ZoneTables(self._store, self._txn).get_secondary_state(self.zone_id)
        return None if state is None else _secondary_zone(self.apex, self._info, state)

    @property
    def expires_at_ms(self) -> int | None:
        """When a secondary zone expires unless it is refreshed, or None for a primary zone."""
        state = ZoneTables(self._store, self._txn).get_secondary_state(self.zone_id)
        if state is None:
            return None
        soa = (self.node(self.apex) or {})[SOA]
        _, _, soa_expire_s = soa_timers(soa.rdatas[0])
        return state.refreshed_at_ms + 1_000 * state.lifetime_s(soa_expire_s)

    def differences(self, serial: int) -> Iterator[ZoneDifference] | None:
        """Return the IXFR diffs since `serial`, oldest first, or None if they are no longer stored."""
        return ZoneTables(self._store, self._txn).differences(self.zone_id, serial)

    def journal_diffs(self) -> Iterator[LayeredDifference]:
        """Yield all stored IXFR diffs, oldest first."""
        return ZoneTables(self._store, self._txn).journal_diffs(self.zone_id)


class SecondaryZone(NamedTuple):
    """A secondary zone and its refresh status."""

    apex: bytes
    zone_id: int
    primaries: tuple[str, ...]
    expired: bool
    state: SecondaryState

    @property
    def awaits_first_transfer(self) -> bool:
        """True if the zone has only the placeholder records of `ZoneAddSecondary`."""
        return self.state.refreshed_at_ms == 0


def _secondary_zone(apex: bytes, info: ZoneInfo, state: SecondaryState) -> SecondaryZone:
    return SecondaryZone(apex, info.zone_id, info.primaries, info.expired, state)


def _exists_in(info: ZoneInfo, views: tuple[str, ...] | None) -> bool:
    # Most zones have no views, and are decided without a call into interpreted code.
    return views is None or not info.settings.views or info.settings.exists_in(views)


def _presence(info: ZoneInfo | None) -> object:
    """Return what decides whether a query finds a zone."""
    return None if info is None else (info.settings.enabled, info.settings.views)


class ZoneSummary(NamedTuple):
    """One entry in a listing of zones."""

    apex: bytes
    zone_id: int
    settings: ZoneSettings
    serial: int
    records: int
    changed_at_ms: int
    secondary_status: SecondaryZone | None = None
    """None for a primary zone."""
    variants: tuple[VariantInfo, ...] = ()


class LmdbZones:
    """The zones of the local replica. It implements `aspen.dns.zones.zone.Zones`."""

    def __init__(self, store: TableStore) -> None:
        self.store = store
        self.view = ""
        """The view in which the zones are read (see `aspen.state.zones.variant_reader`), if any."""
        self._version = _NOT_LOADED
        self._zones_by_apex: dict[bytes, ZoneInfo] = {}
        self._layout_changes = 0
        self._layout_versions: dict[bytes, int] = {}
        """For the ancestors of the zones that have recently come or gone: `_layout_changes` at that time."""
        self._oldest_layout = 0
        """The layout version of all other names."""
        # Few zones change between calls, so the previous results are cached and mostly reused.
        self._notifying_cache: dict[bytes, NotifyingZone] = {}
        self._secondary_cache: dict[bytes, tuple[bytes, ZoneInfo, SecondaryZone]] = {}
        """For each secondary zone: its encoded state, its metadata, and the result built from them."""

    def forget(self) -> None:
        """Drop the cached zones. A repair replaces them without changing their version."""
        self._version = _NOT_LOADED
        self._notifying_cache = {}
        self._secondary_cache = {}

    def count(self) -> int:
        """Return the number of zones, including disabled ones."""
        self._begin_and_reload()
        return len(self._zones_by_apex)

    def find(self, name: bytes, views: tuple[str, ...] | None = None) -> LmdbZone | None:
        """Return the closest enabled zone that contains `name`, if any.

        If `views` is given, skip the zones that don't exist for a client in those views.
        """
        return self.find_in(self._begin_and_reload(), name, views)

    def begin(self) -> Txn:
        """Start a read transaction for `find_in`, `get_in` and `has_in`, which must follow at once."""
        return self._begin_and_reload()

    def find_in(self, txn: Txn, name: bytes, views: tuple[str, ...] | None) -> LmdbZone | None:
        apex = self.find_apex(name, views)
        return None if apex is None else LmdbZone(self.store, txn, apex, self._zones_by_apex[apex])

    def find_apex(self, name: bytes, views: tuple[str, ...] | None) -> bytes | None:
        while True:
            info = self._zones_by_apex.get(name)
            if info is not None and info.settings.enabled and _exists_in(info, views):
                return name
            if not name[0]:
                return None
            name = name[1 + name[0] :]

    def get(self, apex: bytes) -> LmdbZone | None:
        return self.get_in(self._begin_and_reload(), apex)

    def get_in(self, txn: Txn, apex: bytes) -> LmdbZone | None:
        info = self._zones_by_apex.get(apex)
        return None if info is None else LmdbZone(self.store, txn, apex, info)

    def has_in(self, apex: bytes, views: tuple[str, ...] | None) -> bool:
        info = self._zones_by_apex.get(apex)
        return info is not None and _exists_in(info, views)

    def layout_version(self, name: bytes) -> int:
        """Implement `ViewSource.layout_version`, for the transaction of the last `begin`."""
        return self._layout_versions.get(name, self._oldest_layout)

    def limited_to(self, view: str) -> list[bytes]:
        """Return the apexes of the zones whose `views` include a view, in canonical order."""
        self._begin_and_reload()
        apexes = [apex for apex, info in self._zones_by_apex.items() if view in info.settings.views]
        return sorted(apexes, key=canonical_order)

    def with_variant(self, view: str) -> list[bytes]:
        """Return the apexes of the zones that have a variant for a view, in canonical order."""
        self._begin_and_reload()
        apexes = [apex for apex, info in self._zones_by_apex.items() if info.variant(view) is not None]
        return sorted(apexes, key=canonical_order)

    def existing(self, apex: bytes) -> LmdbZone:
        """Return a zone. Raises `ZoneError.NotFound` if it doesn't exist."""
        zone = self.get(apex)
        if zone is None:
            raise ZoneError.NotFound(f"there is no zone {name_to_text(apex)}")
        return zone

    def reading(self, apex: bytes) -> AbstractContextManager[LmdbZone | None]:
        """Like `get`, but for use in a `with` statement."""
        zone = self.get(apex)
        return nullcontext() if zone is None else zone

    def info(self, apex: bytes) -> ZoneInfo | None:
        """Return a zone's metadata. It holds no transaction, so it is safe to keep."""
        self._begin_and_reload()
        return self._zones_by_apex.get(apex)

    def has(self, apex: bytes) -> bool:
        self._begin_and_reload()
        return apex in self._zones_by_apex

    def below(self, apex: bytes) -> list[bytes]:
        """Return the apexes of all zones below a name, including disabled ones, in canonical order."""
        with self.store.read() as txn:
            return list(ZoneTables(self.store, txn).below(apex))

    def summaries(self, after: bytes | None = None, limit: int | None = None) -> list[ZoneSummary]:
        """Return a page of zones in name order, starting after the zone `after`."""
        summaries: list[ZoneSummary] = []
        with self.store.read() as txn:
            tables = ZoneTables(self.store, txn)
            for apex, info in islice(tables.infos(after), limit):
                counters = tables.counters(info.zone_id)
                state = tables.get_secondary_state(info.zone_id) if info.primaries else None
                secondary_status = None if state is None else _secondary_zone(apex, info, state)
                summary = ZoneSummary(
                    apex,
                    info.zone_id,
                    info.settings,
                    counters.serial,
                    counters.records,
                    counters.changed_at_ms,
                    secondary_status,
                    info.variants,
                )
                summaries.append(summary)
        return summaries

    def signed(self) -> list[bytes]:
        """Return the apexes of the zones that Aspen signs."""
        self._begin_and_reload()
        return [
            apex
            for apex, info in self._zones_by_apex.items()
            if info.signatures_id and info.presigned is None
        ]

    def presigned(self, *, followed: bool = True) -> dict[bytes, Presigned]:
        """Return the presigned zones by apex. Pass `followed=False` to leave out secondary zones."""
        self._begin_and_reload()
        return {
            apex: info.presigned
            for apex, info in self._zones_by_apex.items()
            if info.presigned is not None and (followed or not info.primaries)
        }

    def change_counter(self) -> int:
        """Return a counter that changes whenever any zone's serial or settings change."""
        return self._sum_counters(ZONES_VERSION, SERIALS_VERSION)

    def notifying_zones(self) -> list[NotifyingZone]:
        """Return the enabled zones that have secondaries to notify.

        A zone without its own `notify` setting inherits the catalog zone's. `SecondaryAccess` tells which of
        those may know of it.
        """
        tables = ZoneTables(self.store, self._begin_and_reload())
        previous = self._notifying_cache
        catalog = self._zones_by_apex.get(self.catalog() or b"")
        default_targets = () if catalog is None else catalog.settings.notify
        current: dict[bytes, NotifyingZone] = {}
        self._notifying_cache = current
        for apex, info in self._zones_by_apex.items():
            targets = info.settings.notify or default_targets
            if info.settings.enabled and targets:
                zone = previous.get(apex)
                serial = tables.serial(info.zone_id)
                # Settings are cached, so unchanged targets are the same object and need no deep comparison.
                if zone is None or zone.serial != serial or zone.targets is not targets:
                    zone = NotifyingZone(apex, targets, serial)
                current[apex] = zone
        return list(current.values())

    # --- the catalog zone ---------------------------------------------------------------------

    def catalog(self, *, existing: bool = True) -> bytes | None:
        """Return the apex of the catalog zone, or None if there is none.

        With `existing=False`, the configured apex is returned even if the zone has been deleted.
        """
        apex = CATALOG_APEX.get(LmdbSettings(self.store))
        if apex is not None and existing and not self.has(apex):
            return None
        return apex

    def infos(self) -> dict[bytes, ZoneInfo]:
        """Return the metadata of all zones, including disabled ones, keyed by apex."""
        self._begin_and_reload()
        return self._zones_by_apex.copy()

    def version(self) -> int:
        """Return a counter that changes whenever a zone is created, deleted or configured."""
        return self._sum_counters(ZONES_VERSION)

    def _sum_counters(self, *names: bytes) -> int:
        with self.store.read() as txn:
            return sum(map(ZoneTables(self.store, txn).read_counter, names))

    # --- secondary zones ----------------------------------------------------------------------

    def secondary_version(self) -> int:
        """Return a counter that changes whenever the list of secondary zones or their status changes."""
        return self._sum_counters(ZONES_VERSION, SECONDARY_STATE_VERSION)

    def secondary_zones(self) -> list[SecondaryZone]:
        """Return all secondary zones with their refresh status."""
        tables = ZoneTables(self.store, self._begin_and_reload())
        previous = self._secondary_cache
        current: dict[bytes, tuple[bytes, ZoneInfo, SecondaryZone]] = {}
        self._secondary_cache = current
        for apex, info in self._zones_by_apex.items():
            if info.primaries and (value := tables.encoded_secondary_state(info.zone_id)) is not None:
                cached = previous.get(apex)
                # Decode the state only if the zone is new, or its encoded state or metadata has changed.
                if cached is None or cached[0] != value or cached[1] is not info:
                    cached = value, info, _secondary_zone(apex, info, decode_secondary_state(value))
                current[apex] = cached
        return [zone for _, _, zone in current.values()]

    def membership(self, zone_id: int) -> CatalogMembership | None:
        """Return a zone's link to the consumed catalog that created it, or None if no catalog did."""
        with self.store.read() as txn:
            return ZoneTables(self.store, txn).membership(zone_id)

    def imports(self, apex: bytes) -> list[StageInfo]:
        """Return the imports in progress for a zone."""
        with self.store.read() as txn:
            stages = ZoneTables(self.store, txn).stages()
        return [stage for _, stage in stages if stage.apex == apex]

    def staged(self, stage_id: bytes, owner: bytes) -> Node | None:
        """Return the records that an import in progress has staged for a name."""
        with self.store.read() as txn:
            stage = ZoneTables(self.store, txn).stage(stage_id)
            relative = None if stage is None else relative_to(owner, stage.apex)
            if stage is None or relative is None:
                return None
            return read_node(txn, self.store.tables["rrsets"], content_prefix(stage.content_id), relative)

    def has_garbage(self, before_ms: int) -> bool:
        """Return True if replaced records need deleting, or an import has been idle since `before_ms`."""
        with self.store.read() as txn:
            tables = ZoneTables(self.store, txn)
            return tables.first_garbage() is not None or any(
                stage.at_ms < before_ms for _, stage in tables.stages()
            )

    def _begin_and_reload(self) -> Txn:
        """Start a read transaction, and refresh the cached list of zones if it has changed."""
        txn = self.store.read()
        tables = ZoneTables(self.store, txn)
        version = tables.read_counter(ZONES_VERSION)
        if version != self._version:
            self._reload_zones(tables)
            self._version = version
        return txn

    def _reload_zones(self, tables: ZoneTables) -> None:
        """Reload the zones that have changed, or all zones if it isn't known which ones have."""
        changed = None if self._version == _NOT_LOADED else tables.zones_changed_since(self._version)
        self._layout_changes += 1
        if changed is None or len(self._layout_versions) > ZONES:
            self._layout_versions.clear()
            self._oldest_layout = self._layout_changes
        if changed is None:
            self._zones_by_apex = dict(tables.infos())
            return
        for apex in changed:
            info = tables.info(apex)
            if _presence(info) != _presence(self._zones_by_apex.get(apex)):
                for offset in label_offsets(apex):
                    self._layout_versions[apex[offset:]] = self._layout_changes
            if info is None:
                self._zones_by_apex.pop(apex, None)
            else:
                self._zones_by_apex[apex] = info


class SharedSnapshotZones(LmdbZones):
    """A variant of `LmdbZones` for UDP workers, which shares one read transaction among many queries.

    The transaction starts with the first query after a `release`. LMDB can't reuse pages while it is open, so
    call `release` after every change to the data, and at least once a second. Don't use the zone readers in
    `with` blocks, because that would end the shared transaction.
    """

    def __init__(self, store: TableStore) -> None:
        super().__init__(store)
        self._txn: Txn | None = None
        self._readers: dict[bytes, LmdbZone] = {}
        """The zone readers for the current transaction, keyed by apex."""

    def release(self) -> None:
        """End the transaction, by dropping all references to it."""
        self._txn = None
        self._readers.clear()

    def get(self, apex: bytes) -> LmdbZone | None:
        zone = self._readers.get(apex)
        if zone is None:
            zone = super().get(apex)
            if zone is not None:
                self._readers[apex] = zone
        return zone

    def has(self, apex: bytes) -> bool:
        if self._txn is None:
            self._begin_and_reload()
        return apex in self._zones_by_apex

    def _begin_and_reload(self) -> Txn:
        txn = self._txn
        if txn is None:
            txn = self._txn = super()._begin_and_reload()
        return txn
