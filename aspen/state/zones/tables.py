"""The on-disk format of zone metadata (table `zones`) and of the IXFR journal (table `zone_changes`)::

    zones         "z" ‖ apex as a key      → ZoneInfo: the metadata that rarely changes
                  "n" ‖ zone id u64        → ZoneCounters: the counters that change with every edit
                  "f" ‖ zone id u64        → SecondaryState: the refresh status of a secondary zone
                  "m" ‖ zone id u64        → CatalogMembership: only for a zone that a catalog created
                  "a" ‖ content id u64     → AnnotationCounters: only for a content that has annotations
                  "w" ‖ content id u64     → VariantCounters: only for the records of a variant
                  "s" ‖ stage id           → StageInfo: an import in progress
                  "g" ‖ content id u64     → (empty): an unused content that awaits deletion
                  "v" ‖ version u64        → apex: the zone that changed at this recent `zones_version`
                  "l" ‖ …, "t" ‖ …         → see `aspen.state.alias_index`
    zone_changes  zone id u64 ‖ number u64 → ZoneDifference: the most recent diffs of each zone
                  0xFF ‖ …                 → see `aspen.state.zones.history`

A *content* is a complete set of records, stored under a numeric ID (see `aspen.state.zones.content`). While
an import is still filling a content, it is called a *stage*.

The `machine` table holds these counters:

- `zones_version` increases whenever a `ZoneInfo` changes, so that readers can cache the list of zones.
- `zones_serials` increases whenever a serial may have changed.
- `zones_follows` increases whenever a `SecondaryState` changes.
- `zones_last_id` is the last ID assigned to a zone or a content.
- `zones_count` is the number of zones.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from aspen.base.limits.format import (
    ZONE_CHANGES,
    ZONE_CHANGES_BYTES,
    ZONE_SIGNED_CHANGES,
    ZONE_SIGNED_CHANGES_BYTES,
)
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ZoneSettings
from aspen.state.store.environment import HasTables, Txn, pairs_under
from aspen.state.zones.content import Content, key_to_name, name_key

_U64: Final = struct.Struct(">Q")
_CHANGE_KEY: Final = struct.Struct(">QQ")
_COUNTERS_FORMAT: Final = struct.Struct(">IQQQQQ")
_ANNOTATION_COUNTERS_FORMAT: Final = struct.Struct(">QQ")
_VARIANT_COUNTERS_FORMAT: Final = struct.Struct(">QQ")
ZONES_VERSION: Final = b"zones_version"
SERIALS_VERSION: Final = b"zones_serials"
SECONDARY_STATE_VERSION: Final = b"zones_follows"
_LAST_ID: Final = b"zones_last_id"
_ZONE_COUNT: Final = b"zones_count"
ZONE_KEY_PREFIX: Final = b"z"
_COUNTERS: Final = b"n"
_SECONDARY_STATE: Final = b"f"
_MEMBERSHIP: Final = b"m"
_ANNOTATION_COUNTERS: Final = b"a"
_VARIANT_COUNTERS: Final = b"w"
_STAGE: Final = b"s"
_GARBAGE: Final = b"g"
_VERSION_LOG: Final = b"v"
_SERIAL_BYTES: Final = 4
_SERIAL_HALF: Final = 1 << 31
_SERIAL_MASK: Final = (1 << 32) - 1


class Presigned(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a zone that another server has signed."""

    expires_s: int
    """When the earliest signature expires, as determined when the zone was imported or transferred."""
    nsec3_id: int = 0
    """The content ID of the NSEC3 records, or 0 if the zone uses NSEC."""
    nsec3param: bytes = b""
    """The RDATA of the NSEC3PARAM record, which defines how names are hashed (RFC 5155 §4.2)."""


class VariantInfo(msgspec.Struct, frozen=True, array_like=True):
    """What a zone has for one view (see `aspen.dns.zones.variants`)."""

    view: str
    content_id: int
    """The content ID of the variant's records and absent marks."""
    signatures_id: int = 0
    """The content ID of the DNSSEC records that differ from the zone's, or 0 if the zone is unsigned."""

    @property
    def content_ids(self) -> tuple[int, ...]:
        return tuple(filter(None, (self.content_id, self.signatures_id)))


class ZoneInfo(msgspec.Struct, frozen=True, array_like=True):
    zone_id: int
    """Never reused, not even for a zone of the same name."""
    content_id: int
    settings: ZoneSettings
    signatures_id: int = 0
    """The content ID of the DNSSEC records (RRSIG, NSEC, DNSKEY), or 0 if the zone is unsigned."""
    presigned: Presigned | None = None
    """None if the zone is unsigned or signed by Aspen."""
    primaries: tuple[str, ...] = ()
    """The primaries of a secondary zone, which is read-only. Empty for a primary zone."""
    expired: bool = False
    """True if no refresh succeeded within the SOA's EXPIRE (RFC 1034 §4.3.5), so the zone isn't served."""
    variants: tuple[VariantInfo, ...] = ()
    """The zone's variants, sorted by view."""

    def variant(self, view: str) -> VariantInfo | None:
        for variant in self.variants:
            if variant.view == view:
                return variant
        return None

    @property
    def nsec3_id(self) -> int:
        """The content ID of a presigned zone's NSEC3 records, or 0. Aspen's own belong to `signatures_id`."""
        return 0 if self.presigned is None else self.presigned.nsec3_id

    @property
    def content_ids(self) -> tuple[int, ...]:
        """The IDs of all contents that the zone and its variants use."""
        of_variants = (content_id for variant in self.variants for content_id in variant.content_ids)
        return tuple(filter(None, (self.content_id, self.signatures_id, self.nsec3_id, *of_variants)))


class ZoneCounters(NamedTuple):
    serial: int
    records: int
    changed_at_ms: int
    first_change: int
    """The number of the oldest diff in the journal."""
    next_change: int
    change_bytes: int
    """The total size of the diffs in the journal."""


_ZERO_COUNTERS: Final = ZoneCounters(
    serial=0, records=0, changed_at_ms=0, first_change=0, next_change=0, change_bytes=0
)


class AnnotationCounters(NamedTuple):
    """A summary of a content's annotations. Both fields are 0 if it has none."""

    revision: int = 0
    """A number that changes whenever the annotations do, because the serial doesn't."""
    size: int = 0
    """The total size of the annotations and their owner names, in bytes."""


class VariantCounters(NamedTuple):
    """A summary of a variant. Both fields are 0 if it doesn't exist."""

    revision: int = 0
    """A number that changes whenever the variant's records or annotations do."""
    records: int = 0
    """The number of records and absent marks that the variant stores."""


class SecondaryState(msgspec.Struct, frozen=True, array_like=True):
    """The refresh status of a secondary zone. Timestamps come from the leader's clock."""

    refreshed_at_ms: int
    """When a primary last confirmed the current serial or sent a newer one."""
    refresh_s: int
    retry_s: int
    expire_s: int
    """REFRESH, RETRY and EXPIRE are copied from the SOA record. `ZoneConfirm` may lower them."""
    notify_count: int = 0
    """The number of NOTIFY messages received so far."""
    handled_notify_count: int = 0
    """The number of NOTIFY messages that had been received when the last successful refresh began."""
    failed_at_ms: int = 0
    error: str = ""
    """Why the last refresh failed, or empty if it succeeded."""

    def lifetime_s(self, soa_expire_s: int) -> int:
        """Return how long after its last refresh the zone expires."""
        if self.expire_s < soa_expire_s:  # The primary's own copy expires then (RFC 7314 §4).
            return self.expire_s
        return max(self.expire_s, self.refresh_s + self.retry_s)  # Allow at least one retry.


class CatalogMembership(msgspec.Struct, frozen=True, array_like=True):
    """Links a zone to the consumed catalog that created it (RFC 9432)."""

    catalog: bytes
    label: bytes
    primaries: tuple[str, ...]
    """The primaries that the catalog gave the zone."""
    query_acl: tuple[str, ...] = ()
    """The query ACL that the catalog has for the zone."""

    def manages(self, primaries: tuple[str, ...]) -> bool:
        """Return False if an operator has taken the zone over, by promoting it or changing its primaries."""
        return primaries == self.primaries


class StageInfo(msgspec.Struct, frozen=True, array_like=True):
    """An import in progress."""

    apex: bytes
    content_id: int
    next_sequence: int
    records: int
    at_ms: int
    """When the last chunk was added."""


class ZoneDifference(msgspec.Struct, frozen=True, array_like=True):
    """The diff between two serials (RFC 1995 §4). It includes the old and the new SOA record."""

    from_serial: int
    to_serial: int
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]


class VariantDifference(msgspec.Struct, frozen=True, array_like=True):
    """The changes to what one variant stores, including its DNSSEC records."""

    view: str
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]


class LayeredDifference(ZoneDifference, frozen=True, array_like=True):
    """An entry of the journal. One that changed no variant is stored as a plain `ZoneDifference`."""

    variants: tuple[VariantDifference, ...] = ()


class _DiffHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first field of a `ZoneDifference`, which can be decoded without its records."""

    from_serial: int


_ENCODER: Final = msgspec.msgpack.Encoder()
_STAGE_DECODER: Final = msgspec.msgpack.Decoder(StageInfo)
_DIFFERENCE_DECODER: Final = msgspec.msgpack.Decoder(LayeredDifference)
_DIFF_HEADER_DECODER: Final = msgspec.msgpack.Decoder(_DiffHeader)
_INFO_DECODER: Final = msgspec.msgpack.Decoder(ZoneInfo)
_MEMBERSHIP_DECODER: Final = msgspec.msgpack.Decoder(CatalogMembership)
decode_secondary_state: Final = msgspec.msgpack.Decoder(SecondaryState).decode


def next_serial(serial: int) -> int:
    """Return the next serial, modulo 2^32 (RFC 1982 §3.1). Skip 0, which some programs treat as "none"."""
    return (serial + 1) & _SERIAL_MASK or 1


def is_newer(serial: int, than: int) -> bool:
    """Compare two serials using serial number arithmetic (RFC 1982 §3.2)."""
    return 0 < (serial - than) & _SERIAL_MASK < _SERIAL_HALF


def counters_key(zone_id: int) -> bytes:
    return _COUNTERS + _U64.pack(zone_id)


class ZoneTables:
    """Reads and writes the zone tables within one transaction."""

    __slots__ = ("_txn", "changes", "machine", "rrsets", "zones")

    def __init__(self, store: HasTables, txn: Txn) -> None:
        self._txn = txn
        tables = store.tables
        self.zones = tables["zones"]
        self.rrsets = tables["rrsets"]
        self.changes = tables["zone_changes"]
        self.machine = tables["machine"]

    def read_counter(self, name: bytes) -> int:
        """Return the value of a counter in the `machine` table."""
        value = self._txn.get(name, db=self.machine)
        return 0 if value is None else int(_U64.unpack(value)[0])

    def _add_to_counter(self, name: bytes, amount: int) -> int:
        value = self.read_counter(name) + amount
        self._txn.put(name, _U64.pack(value), db=self.machine)
        return value

    def peek_next_id(self) -> int:
        """Return the ID that `allocate_id` would return, without allocating it."""
        return self.read_counter(_LAST_ID) + 1

    def allocate_id(self) -> int:
        """Allocate a new ID for a zone or a content. IDs are never reused."""
        return self._add_to_counter(_LAST_ID, 1)

    def count(self) -> int:
        return self.read_counter(_ZONE_COUNT)

    # --- zones --------------------------------------------------------------------------------

    def info(self, apex: bytes) -> ZoneInfo | None:
        value = self._txn.get(zone_key(apex), db=self.zones)
        return None if value is None else _INFO_DECODER.decode(value)

    def put_info(self, apex: bytes, info: ZoneInfo) -> None:
        if self._txn.get(zone_key(apex), db=self.zones) is None:
            self._add_to_counter(_ZONE_COUNT, 1)
        self._txn.put(zone_key(apex), _encode_info(info), db=self.zones)
        self._bump_version(apex)

    def delete_zone(self, apex: bytes, info: ZoneInfo) -> None:
        """Delete a zone with its counters and journal. `ZoneCollect` deletes its contents later."""
        self.clear_journal(info.zone_id, self.counters(info.zone_id))
        self._txn.delete(zone_key(apex), db=self.zones)
        self._txn.delete(counters_key(info.zone_id), db=self.zones)
        self._txn.delete(_SECONDARY_STATE + _U64.pack(info.zone_id), db=self.zones)
        self._txn.delete(_MEMBERSHIP + _U64.pack(info.zone_id), db=self.zones)
        self._add_to_counter(_ZONE_COUNT, -1)
        self._bump_version(apex)
        self.put_garbage(*info.content_ids)

    def _bump_version(self, apex: bytes) -> None:
        version = self._add_to_counter(ZONES_VERSION, 1)
        self._txn.put(_VERSION_LOG + _U64.pack(version), apex, db=self.zones)
        # Keep only recent versions. This log has the same length limit as a zone's IXFR journal.
        if version > ZONE_CHANGES:
            self._txn.delete(_VERSION_LOG + _U64.pack(version - ZONE_CHANGES), db=self.zones)

    def content(self, content_id: int, apex: bytes) -> Content:
        return Content(self._txn, self.rrsets, content_id, apex)

    def zones_changed_since(self, version: int) -> set[bytes] | None:
        """Return the apexes whose `ZoneInfo` has changed since `version`.

        Return None if the log of versions doesn't go back that far.
        """
        current_version = self.read_counter(ZONES_VERSION)
        if not 0 <= current_version - version <= ZONE_CHANGES:
            return None
        keys = (_VERSION_LOG + _U64.pack(number) for number in range(version + 1, current_version + 1))
        return {self._txn.get(key, db=self.zones) for key in keys}

    def counters(self, zone_id: int) -> ZoneCounters:
        """Return a zone's counters. They are all 0 for a zone that doesn't exist yet."""
        value = self._txn.get(counters_key(zone_id), db=self.zones)
        if value is None:
            return _ZERO_COUNTERS
        return ZoneCounters(*_COUNTERS_FORMAT.unpack(value))

    def encoded_counters(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Read the counters of many zones in one call, given the `counters_key` of each."""
        return dict(self._txn.cursor(db=self.zones).getmulti(keys))

    def put_counters(self, zone_id: int, counters: ZoneCounters) -> None:
        self._txn.put(counters_key(zone_id), _COUNTERS_FORMAT.pack(*counters), db=self.zones)
        self._add_to_counter(SERIALS_VERSION, 1)

    def serial(self, zone_id: int) -> int:
        """Return a zone's serial. This is three times as fast as decoding all of its counters."""
        value = self._txn.get(counters_key(zone_id), None, self.zones)
        return 0 if value is None else int.from_bytes(value[:_SERIAL_BYTES], "big")

    def annotation_counters(self, content_id: int) -> AnnotationCounters:
        value = self._txn.get(_ANNOTATION_COUNTERS + _U64.pack(content_id), db=self.zones)
        if value is None:
            return AnnotationCounters()
        return AnnotationCounters(*_ANNOTATION_COUNTERS_FORMAT.unpack(value))

    def put_annotation_counters(self, content_id: int, counters: AnnotationCounters) -> None:
        key = _ANNOTATION_COUNTERS + _U64.pack(content_id)
        if counters.size:
            self._txn.put(key, _ANNOTATION_COUNTERS_FORMAT.pack(*counters), db=self.zones)
        else:
            self._txn.delete(key, db=self.zones)

    def variant_counters(self, content_id: int) -> VariantCounters:
        value = self._txn.get(_VARIANT_COUNTERS + _U64.pack(content_id), db=self.zones)
        if value is None:
            return VariantCounters()
        return VariantCounters(*_VARIANT_COUNTERS_FORMAT.unpack(value))

    def put_variant_counters(self, content_id: int, counters: VariantCounters) -> None:
        key = _VARIANT_COUNTERS + _U64.pack(content_id)
        if counters.revision:
            self._txn.put(key, _VARIANT_COUNTERS_FORMAT.pack(*counters), db=self.zones)
        else:
            self._txn.delete(key, db=self.zones)

    def encoded_secondary_state(self, zone_id: int) -> bytes | None:
        """Return the encoded `SecondaryState` of a secondary zone, or None for a primary zone."""
        value: bytes | None = self._txn.get(_SECONDARY_STATE + _U64.pack(zone_id), None, self.zones)
        return value

    def get_secondary_state(self, zone_id: int) -> SecondaryState | None:
        """Return the refresh status of a secondary zone, or None for a primary zone."""
        value = self.encoded_secondary_state(zone_id)
        return None if value is None else decode_secondary_state(value)

    def secondary_states(self) -> list[tuple[int, SecondaryState]]:
        """Return the ID and refresh status of each secondary zone."""
        pairs = pairs_under(self._txn, self.zones, _SECONDARY_STATE)
        return [
            (_U64.unpack(key[len(_SECONDARY_STATE) :])[0], decode_secondary_state(value))
            for key, value in pairs
        ]

    def put_secondary_state(self, zone_id: int, state: SecondaryState | None) -> None:
        key = _SECONDARY_STATE + _U64.pack(zone_id)
        if state is None:
            self._txn.delete(key, db=self.zones)
        else:
            self._txn.put(key, _ENCODER.encode(state), db=self.zones)
        self._add_to_counter(SECONDARY_STATE_VERSION, 1)

    def membership(self, zone_id: int) -> CatalogMembership | None:
        value = self._txn.get(_MEMBERSHIP + _U64.pack(zone_id), db=self.zones)
        return None if value is None else _MEMBERSHIP_DECODER.decode(value)

    def put_membership(self, zone_id: int, membership: CatalogMembership) -> None:
        fields = msgspec.structs.astuple(membership)
        if not membership.query_acl:
            fields = fields[:-1]  # Feature level 7 doesn't have this field.
        self._txn.put(_MEMBERSHIP + _U64.pack(zone_id), _ENCODER.encode(fields), db=self.zones)

    def infos(self, after: bytes | None = None) -> Iterator[tuple[bytes, ZoneInfo]]:
        """Yield (apex, metadata) for all zones in canonical order, optionally starting after `after`."""
        start = b"" if after is None else zone_key(after) + b"\0"
        for key, value in pairs_under(self._txn, self.zones, ZONE_KEY_PREFIX, start):
            yield key_to_apex(key), _INFO_DECODER.decode(value)

    def below(self, apex: bytes) -> Iterator[bytes]:
        """Yield the apexes of the zones below a name, in canonical order."""
        is_root = len(apex) == 1
        prefix = ZONE_KEY_PREFIX if is_root else zone_key(apex) + b"\0"
        for key, _ in pairs_under(self._txn, self.zones, prefix):
            if key != ZONE_KEY_PREFIX:  # Skip the root zone itself.
                yield key_to_apex(key)

    # --- the IXFR journal ---------------------------------------------------------------------

    def append_to_journal(
        self, info: ZoneInfo, counters: ZoneCounters, difference: ZoneDifference
    ) -> ZoneCounters:
        """Append a diff to the journal, evict the oldest diffs if necessary, and return the new counters.

        A large signed zone gets a larger journal, because its signatures are renewed continuously.
        """
        zone_id = info.zone_id
        value = _ENCODER.encode(difference)
        max_diffs = ZONE_CHANGES
        max_bytes = ZONE_CHANGES_BYTES
        # For a signed zone, allow one more diff per `ZONE_SIGNED_CHANGES` records, and
        # `ZONE_SIGNED_CHANGES_BYTES` bytes per record.
        if info.signatures_id:
            max_diffs += counters.records // ZONE_SIGNED_CHANGES
            max_bytes = max(max_bytes, counters.records * ZONE_SIGNED_CHANGES_BYTES)
        if len(value) > max_bytes:
            return self.clear_journal(zone_id, counters)
        self._txn.put(_CHANGE_KEY.pack(zone_id, counters.next_change), value, db=self.changes)
        first = counters.first_change
        end = counters.next_change + 1
        size = counters.change_bytes + len(value)
        while end - first > max_diffs or size > max_bytes:
            size -= len(self._read_diff(zone_id, first))
            self._txn.delete(_CHANGE_KEY.pack(zone_id, first), db=self.changes)
            first += 1
        return counters._replace(first_change=first, next_change=end, change_bytes=size)

    def extend_last_diff(
        self, info: ZoneInfo, counters: ZoneCounters, variants: tuple[VariantDifference, ...]
    ) -> ZoneCounters:
        """Add the changes of variants to the newest diff, if it is stored. Return the new counters."""
        if counters.first_change == counters.next_change:
            return counters
        number = counters.next_change - 1
        value = self._read_diff(info.zone_id, number)
        self._txn.delete(_CHANGE_KEY.pack(info.zone_id, number), db=self.changes)
        counters = counters._replace(next_change=number, change_bytes=counters.change_bytes - len(value))
        extended = msgspec.structs.replace(_DIFFERENCE_DECODER.decode(value), variants=variants)
        return self.append_to_journal(info, counters, extended)

    def clear_journal(self, zone_id: int, counters: ZoneCounters) -> ZoneCounters:
        """Clear a zone's journal. Secondaries with an earlier serial will need a full transfer."""
        for number in range(counters.first_change, counters.next_change):
            self._txn.delete(_CHANGE_KEY.pack(zone_id, number), db=self.changes)
        return counters._replace(first_change=counters.next_change, change_bytes=0)

    def differences(self, zone_id: int, serial: int) -> Iterator[LayeredDifference] | None:
        """Return the diffs from `serial` to the current serial, or None if they are no longer stored."""
        counters = self.counters(zone_id)
        oldest_serial = counters.serial
        number = counters.next_change
        while oldest_serial != serial:
            number -= 1
            if number < counters.first_change:
                return None
            oldest_serial = _DIFF_HEADER_DECODER.decode(self._read_diff(zone_id, number)).from_serial
        return self.journal_diffs(zone_id, number)

    def journal_diffs(self, zone_id: int, first: int | None = None) -> Iterator[LayeredDifference]:
        """Yield the diffs in the journal, oldest first, optionally starting at number `first`."""
        counters = self.counters(zone_id)
        diff_numbers = range(counters.first_change if first is None else first, counters.next_change)
        # Decode lazily, because a large zone's journal is too big to load into memory.
        return (_DIFFERENCE_DECODER.decode(self._read_diff(zone_id, number)) for number in diff_numbers)

    def _read_diff(self, zone_id: int, number: int) -> bytes:
        value: bytes = self._txn.get(_CHANGE_KEY.pack(zone_id, number), db=self.changes)
        return value

    # --- stages and garbage -------------------------------------------------------------------

    def stage(self, stage_id: bytes) -> StageInfo | None:
        value = self._txn.get(_STAGE + stage_id, db=self.zones)
        return None if value is None else _STAGE_DECODER.decode(value)

    def put_stage(self, stage_id: bytes, stage: StageInfo) -> None:
        self._txn.put(_STAGE + stage_id, _ENCODER.encode(stage), db=self.zones)

    def delete_stage(self, stage_id: bytes) -> None:
        """Delete an import's metadata, but keep its content."""
        self._txn.delete(_STAGE + stage_id, db=self.zones)

    def abandon_stage(self, stage_id: bytes, stage: StageInfo) -> None:
        """Abandon an import, and mark its content for deletion."""
        self.delete_stage(stage_id)
        self.put_garbage(stage.content_id)

    def stages(self) -> list[tuple[bytes, StageInfo]]:
        pairs = pairs_under(self._txn, self.zones, _STAGE)
        return [(key[len(_STAGE) :], _STAGE_DECODER.decode(value)) for key, value in pairs]

    def put_garbage(self, *content_ids: int) -> None:
        """Mark contents as unused, so that `ZoneCollect` deletes their records."""
        for content_id in content_ids:
            self._txn.put(_GARBAGE + _U64.pack(content_id), b"", db=self.zones)

    def delete_garbage(self, content_id: int) -> None:
        """Remove a content from the list of unused contents, without touching its records."""
        self._txn.delete(_GARBAGE + _U64.pack(content_id), db=self.zones)

    def first_garbage(self) -> int | None:
        for key, _ in pairs_under(self._txn, self.zones, _GARBAGE):
            return int(_U64.unpack(key[len(_GARBAGE) :])[0])
        return None


def zone_key(apex: bytes) -> bytes:
    relative_to_root = apex[:-1]  # Drop the root label, which is the final zero octet.
    return ZONE_KEY_PREFIX + name_key(relative_to_root)


def key_to_apex(key: bytes) -> bytes:
    return key_to_name(key[len(ZONE_KEY_PREFIX) :]) + b"\0"


def _encode_info(info: ZoneInfo) -> bytes:
    """Encode a `ZoneInfo`, omitting trailing empty fields.

    The first release had only three fields. Members of all versions must store identical bytes, so a zone
    that uses none of the newer fields keeps the three-field encoding.
    """
    fields = list(msgspec.structs.astuple(info))
    while not fields[-1]:
        fields.pop()
    return _ENCODER.encode(fields)
