"""Reads the zones of the local replica (`aspen.dns.zones.zone.Zones`, `ZoneReader`).

The list of zones is cached, and read again only when `zones_version` has changed; changes of records don't
affect it.

A reader of a zone holds a read transaction, so it sees one version of the data, and LMDB can't reuse the
pages of that version. A coroutine that waits after it has read therefore uses a block, whose end ends the
transaction::

    with zones.existing(apex) as zone: ...  # raises if there is none
    with zones.reading(apex) as zone: ...  # None if there is none

Without a block, the transaction ends with the last reference to the reader.
`zones.info(apex)` has a zone's id, settings and primaries without a transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any, Final, NamedTuple

from aspen.dns.dnssec.denial import hash_name
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.zone import NO_DATA, NO_NAME, Node, NotifyingZone, Ready, ZoneSettings
from aspen.errors import ZoneError
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.content import (
    Content,
    content_prefix,
    decode_node,
    find_rrsig,
    has_below,
    name_key,
    name_of_key,
    read_node,
    ready_records,
    walk_content,
)
from aspen.state.zones.tables import (
    FOLLOWS,
    SERIALS,
    VERSION,
    FollowState,
    Presigned,
    StageInfo,
    ZoneDifference,
    ZoneInfo,
    ZoneNumbers,
    ZoneTables,
    decode_follow_state,
)

CATALOG_SETTING: Final = "catalog-zone"
"""The setting with the apex of the catalog zone."""
_ID_BYTES: Final = len(content_prefix(0))


class LmdbZone:
    """One version of a zone (`aspen.dns.zones.zone.ZoneReader`), with the fields of its `ZoneInfo`."""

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
        self.presigned = info.presigned
        self.signatures_id = info.signatures_id
        """Changes whenever the whole zone is signed again; 0 for an unsigned zone."""

    def __enter__(self) -> LmdbZone:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._txn.abort()

    @property
    def serial(self) -> int:
        return self.numbers().serial

    def numbers(self) -> ZoneNumbers:
        return ZoneTables(self._store, self._txn).numbers(self.zone_id)

    @property
    def edition(self) -> object:
        # Every change of records moves the serial.
        numbers = self.numbers()
        return self._info, numbers.serial, numbers.changed_at_ms

    def node(self, owner: bytes) -> Node | None:
        relative = relative_to(owner, self.apex)
        if relative is None:
            return None
        return read_node(self._txn, self._rrsets, self._prefix, relative)

    def ready(self, owner: bytes, rrtype: int) -> Ready | None:
        """`ZoneReader.ready`. A datagram's answer takes this one read."""
        key = self._prefix + name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(key, None, self._rrsets)
        if value is not None:
            return ready_records(value, rrtype)
        return NO_DATA if has_below(self._txn, self._rrsets, key) else NO_NAME

    def draft(self) -> Content:
        """Its records, for changes that are worked out and never written."""
        return Content(self._txn, self._rrsets, self._info.content_id, self.apex)

    def walk(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        """Owners and their records in canonical order, from the apex or after an owner."""
        relative = None if after is None else after[: len(after) - len(self.apex)]
        return self._walk(self._info.content_id, relative)

    def _walk(self, content_id: int, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        if content_id:
            for name, node in walk_content(self._txn, self._rrsets, content_id, after):
                yield name + self.apex, node

    # --- signatures ---------------------------------------------------------------------------

    @property
    def signed(self) -> LmdbZone | None:
        """`aspen.dns.zones.zone.SignedZone`; None for an unsigned zone."""
        return self if self.signatures_id else None

    def dnssec_node(self, owner: bytes) -> Node:
        """The DNSSEC records of a name: RRSIG, NSEC and, at the apex, DNSKEY. Empty for a name without
        records, or below a delegation."""
        if not self.signatures_id:
            return {}
        key = content_prefix(self.signatures_id) + name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(key, None, self._rrsets)
        return {} if value is None else decode_node(value)

    def rrsig(self, owner: bytes, rrtype: int) -> bytes:
        """The signature of an RRset; empty if there is none or several."""
        key = content_prefix(self.signatures_id) + name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(key, None, self._rrsets)
        return b"" if value is None else find_rrsig(value, rrtype)

    def previous_in_chain(self, name: bytes) -> tuple[bytes, Node]:
        """The previous name with an NSEC, and its DNSSEC records. They prove that there is no name in
        between. Only for signed zones."""
        key, value = self._cursor_before(name).item()
        return name_of_key(key[_ID_BYTES:]) + self.apex, decode_node(value)

    def gap(self, name: bytes) -> bytes:
        """A value that is equal for exactly those names that lie between the same two names of the chain."""
        if self.nsec3param:
            return self.nsec3(hash_name(name, self.nsec3param))[0][0]
        key: bytes = self._cursor_before(name).key()
        return key

    @property
    def nsec3param(self) -> bytes:
        """How the names of the NSEC3 chain are hashed; empty for a zone with NSEC."""
        return b"" if self.presigned is None else self.presigned.nsec3param

    def nsec3(self, hashed: bytes) -> tuple[tuple[bytes, Node], bool]:
        """The NSEC3 record of a hash, or the one before it, by owner; and whether it is the hash's own."""
        cursor, prefix = self._txn.cursor(self._rrsets), content_prefix(self._info.nsec3_id)
        found = cursor.set_range(prefix + hashed)
        has_own = found and cursor.key() == prefix + hashed
        if not has_own and not (found and cursor.prev() and cursor.key().startswith(prefix)):
            # Before the first one is the last.
            if cursor.set_range(content_prefix(self._info.nsec3_id + 1)):
                cursor.prev()
            else:
                cursor.last()
        key, value = cursor.item()
        return (name_of_key(key[_ID_BYTES:]) + self.apex, decode_node(value)), has_own

    def _cursor_before(self, name: bytes) -> Any:
        cursor = self._txn.cursor(self._rrsets)
        relative = name[: len(name) - len(self.apex)]
        if cursor.set_range(content_prefix(self.signatures_id) + name_key(relative)):
            cursor.prev()
        else:
            cursor.last()
        return cursor

    def walk_dnssec(self) -> Iterator[tuple[bytes, Node]]:
        """The names with DNSSEC records, in canonical order."""
        return self._walk(self.signatures_id)

    def walk_nsec3(self) -> Iterator[tuple[bytes, Node]]:
        """The NSEC3 records with their signatures, by owner."""
        return self._walk(self._info.nsec3_id)

    def walk_served(self) -> Iterator[tuple[bytes, Node]]:
        """As `walk`, with the DNSSEC records."""
        dnssec = self.walk_dnssec()
        ahead = next(dnssec, None)
        for owner, node in self.walk():
            if ahead is not None and ahead[0] == owner:
                node = {**node, **ahead[1]}
                ahead = next(dnssec, None)
            yield owner, node
        yield from self.walk_nsec3()

    @property
    def followed(self) -> FollowedZone | None:
        """None for a zone that follows no primary."""
        state = ZoneTables(self._store, self._txn).follow_state(self.zone_id)
        return None if state is None else _followed(self.apex, self._info, state)

    def differences(self, serial: int) -> Iterator[ZoneDifference] | None:
        """The differences from `serial` to the current one, the oldest first (RFC 1995); None if they aren't
        stored any more."""
        return ZoneTables(self._store, self._txn).differences(self.zone_id, serial)

    def kept_differences(self) -> Iterator[ZoneDifference]:
        """All stored differences, the oldest first."""
        return ZoneTables(self._store, self._txn).kept_differences(self.zone_id)


class FollowedZone(NamedTuple):
    apex: bytes
    zone_id: int
    primaries: tuple[str, ...]
    expired: bool
    state: FollowState


def _followed(apex: bytes, info: ZoneInfo, state: FollowState) -> FollowedZone:
    return FollowedZone(apex, info.zone_id, info.primaries, info.expired, state)


class ZoneSummary(NamedTuple):
    """A zone in a list of zones."""

    apex: bytes
    zone_id: int
    settings: ZoneSettings
    serial: int
    records: int
    changed_at_ms: int
    followed: FollowedZone | None = None
    """None for a zone that follows no primary."""


class LmdbZones:
    """The zones of the local replica (`aspen.dns.zones.zone.Zones`)."""

    def __init__(self, store: TableStore) -> None:
        self.store = store
        self._version = -1
        self._index: dict[bytes, ZoneInfo] = {}
        # What `announced` and `followed` have returned: few zones change between two calls.
        self._announced: dict[bytes, NotifyingZone] = {}
        self._followed: dict[bytes, tuple[bytes, ZoneInfo, FollowedZone]] = {}
        """With what it was made of."""

    def count(self) -> int:
        """The number of zones, enabled or not."""
        self._begin()
        return len(self._index)

    def find(self, name: bytes) -> LmdbZone | None:
        txn = self._begin()
        index = self._index
        for offset in label_offsets(name) if index else ():
            info = index.get(name[offset:])
            if info is not None and info.settings.enabled:
                return LmdbZone(self.store, txn, name[offset:], info)
        return None

    def get(self, apex: bytes) -> LmdbZone | None:
        txn = self._begin()
        info = self._index.get(apex)
        return None if info is None else LmdbZone(self.store, txn, apex, info)

    def existing(self, apex: bytes) -> LmdbZone:
        """Raises `ZoneError.NotFound`."""
        zone = self.get(apex)
        if zone is None:
            raise ZoneError.NotFound(f"there is no zone {name_to_text(apex)}")
        return zone

    def reading(self, apex: bytes) -> AbstractContextManager[LmdbZone | None]:
        """As `get`, for a `with` block."""
        zone = self.get(apex)
        return nullcontext() if zone is None else zone

    def info(self, apex: bytes) -> ZoneInfo | None:
        """What is known of a zone beside its records. It may be kept."""
        self._begin()
        return self._index.get(apex)

    def has(self, apex: bytes) -> bool:
        self._begin()
        return apex in self._index

    def below(self, apex: bytes) -> list[bytes]:
        """The apexes of the zones below a name, enabled or not, in canonical order."""
        with self.store.read() as txn:
            return list(ZoneTables(self.store, txn).below(apex))

    def summaries(self, after: bytes | None = None, limit: int | None = None) -> list[ZoneSummary]:
        """A page of zones in the order of their names, after the zone `after`."""
        found: list[ZoneSummary] = []
        with self.store.read() as txn:
            tables = ZoneTables(self.store, txn)
            for apex, info in islice(tables.infos(after), limit):
                serial, records, at_ms = tables.numbers(info.zone_id)[:3]
                state = tables.follow_state(info.zone_id) if info.primaries else None
                followed = None if state is None else _followed(apex, info, state)
                found.append(ZoneSummary(apex, info.zone_id, info.settings, serial, records, at_ms, followed))
        return found

    def signed(self) -> list[bytes]:
        """The apexes of the zones that Aspen signs."""
        self._begin()
        return [apex for apex, info in self._index.items() if info.signatures_id and info.presigned is None]

    def presigned(self, *, followed: bool = True) -> dict[bytes, Presigned]:
        """The zones that another server has signed, by apex."""
        self._begin()
        return {
            apex: info.presigned
            for apex, info in self._index.items()
            if info.presigned is not None and (followed or not info.primaries)
        }

    def changes(self) -> int:
        """A number that changes with every serial and setting of a zone."""
        return self._sum(VERSION, SERIALS)

    def announced(self) -> list[NotifyingZone]:
        """The enabled zones with secondaries to notify. Those that name none have those of the catalog."""
        tables, known = ZoneTables(self.store, self._begin()), self._announced
        catalog = self._index.get(self.catalog() or b"")
        others = () if catalog is None else catalog.settings.notify
        self._announced = now = {}
        for apex, info in self._index.items():
            settings = info.settings
            if settings.enabled and (targets := settings.notify or others):
                found, serial = known.get(apex), tables.serial(info.zone_id)
                if found is None or found.serial != serial or found.targets is not targets:
                    found = NotifyingZone(apex, targets, serial)
                now[apex] = found
        return list(now.values())

    def secondaries(self, apex: bytes) -> tuple[str, ...]:
        """Those that `announced` names for a zone."""
        self._begin()
        catalog = self._index.get(self.catalog() or b"")
        return self._index[apex].settings.notify or (() if catalog is None else catalog.settings.notify)

    # --- the catalog zone ---------------------------------------------------------------------

    def catalog(self, *, existing: bool = True) -> bytes | None:
        """The apex of the catalog zone; None if there is none. It may have been deleted unless it must be
        `existing`."""
        apex = LmdbSettings(self.store).get(CATALOG_SETTING)
        return apex if apex is None or not existing or self.has(apex) else None

    def transfer_settings(self, apex: bytes) -> ZoneSettings:
        """The settings that say who may transfer a zone. If its own name nobody, those of the catalog do."""
        self._begin()
        own = self._index[apex].settings
        if own.transfer_acl or own.transfer_keys or (catalog := self.catalog()) is None:
            return own
        return self._index[catalog].settings

    def enabled(self) -> dict[bytes, int]:
        """The enabled zones with their ids."""
        self._begin()
        return {apex: info.zone_id for apex, info in self._index.items() if info.settings.enabled}

    def version(self) -> int:
        """A number that changes when a zone is created, deleted or configured."""
        return self._sum(VERSION)

    def _sum(self, *words: bytes) -> int:
        with self.store.read() as txn:
            return sum(map(ZoneTables(self.store, txn).word, words))

    # --- zones that follow primaries ----------------------------------------------------------

    def follow_changes(self) -> int:
        """A number that changes with the result of `followed`."""
        return self._sum(VERSION, FOLLOWS)

    def followed(self) -> list[FollowedZone]:
        tables, known = ZoneTables(self.store, self._begin()), self._followed
        self._followed = now = {}
        for apex, info in self._index.items():
            if info.primaries and (value := tables.follow_value(info.zone_id)) is not None:
                found = known.get(apex)
                if found is None or found[0] != value or found[1] is not info:
                    found = value, info, _followed(apex, info, decode_follow_state(value))
                now[apex] = found
        return [zone for _, _, zone in now.values()]

    def imports(self, apex: bytes) -> list[StageInfo]:
        """The running imports."""
        with self.store.read() as txn:
            stages = ZoneTables(self.store, txn).stages()
        return [stage for _, stage in stages if stage.apex == apex]

    def staged(self, stage_id: bytes, owner: bytes) -> Node | None:
        """What a running import has brought for a name."""
        with self.store.read() as txn:
            stage = ZoneTables(self.store, txn).stage(stage_id)
            relative = None if stage is None else relative_to(owner, stage.apex)
            if stage is None or relative is None:
                return None
            return read_node(txn, self.store.tables["rrsets"], content_prefix(stage.content_id), relative)

    def has_garbage(self, before_ms: int) -> bool:
        """Whether a replaced content, or an import without a chunk since then, must be removed."""
        with self.store.read() as txn:
            tables = ZoneTables(self.store, txn)
            return tables.first_garbage() is not None or any(
                stage.at_ms < before_ms for _, stage in tables.stages()
            )

    def _begin(self) -> Txn:
        """A read transaction. The list of zones is read again if it has changed."""
        txn = self.store.read()
        tables = ZoneTables(self.store, txn)
        version = tables.word(VERSION)
        if version != self._version:
            self._take_up(tables)
            self._version = version
        return txn

    def _take_up(self, tables: ZoneTables) -> None:
        """Read the changed zones again, or all if it isn't known which have changed."""
        moved = tables.moved_since(self._version) if self._version >= 0 else None
        if moved is None:
            self._index = dict(tables.infos())
            return
        for apex in moved:
            info = tables.info(apex)
            if info is None:
                self._index.pop(apex, None)
            else:
                self._index[apex] = info


class MomentZones(LmdbZones):
    """As `LmdbZones`, but with one read transaction for many queries, for UDP workers.

    The transaction begins with the first query after a `release`. LMDB can't reuse the pages that it sees, so
    call `release` after each change of the data, and every second. Its readers share the transaction, so they
    aren't for `with` blocks.
    """

    def __init__(self, store: TableStore) -> None:
        super().__init__(store)
        self._txn: Txn | None = None
        self._readers: dict[bytes, LmdbZone] = {}
        """The readers of this transaction, by apex."""

    def release(self) -> None:
        """End the transaction."""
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
            self._begin()
        return apex in self._index

    def _begin(self) -> Txn:
        txn = self._txn
        if txn is None:
            txn = self._txn = super()._begin()
        return txn
