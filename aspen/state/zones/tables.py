"""Which zones there are: table `zones`, and the differences between their serials, `zone_changes`.

::

    zones         "z" ‖ apex as a key      → ZoneInfo: what changes seldom; counted by `zones_version`
                  "n" ‖ zone id u64        → ZoneNumbers: what changes with every record
                  "f" ‖ zone id u64        → FollowState: how a zone that follows primaries stands
                  "s" ‖ stage id           → StageInfo: an import under way
                  "g" ‖ content id u64     → nothing: a content out of use
                  "v" ‖ version u64        → apex: whose `ZoneInfo` moved the version to this; the newest
    zone_changes  zone id u64 ‖ number u64 → ZoneDifference, the newest of each zone
                  0xFF ‖ …                 → `aspen.state.zones.history`

In table `machine`: `zones_version` moves whenever a `ZoneInfo` does, so that readers keep an index
of them; `zones_serials` whenever a serial may have; `zones_follows` whenever a `FollowState` does;
`zones_last_id` is the last id given to a zone or a content; `zones_count`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.limits.format import (
    ZONE_CHANGES,
    ZONE_CHANGES_BYTES,
    ZONE_SIGNED_CHANGES,
    ZONE_SIGNED_CHANGES_BYTES,
)
from aspen.state.store.environment import TableStore, Txn, pairs_under
from aspen.state.zones.content import Content, name_key, name_of_key

_U64: Final = struct.Struct(">Q")
_CHANGE_KEY: Final = struct.Struct(">QQ")
_NUMBERS: Final = struct.Struct(">IQQQQQ")
VERSION: Final = b"zones_version"
SERIALS: Final = b"zones_serials"
FOLLOWS: Final = b"zones_follows"
_LAST_ID: Final = b"zones_last_id"
_COUNT: Final = b"zones_count"
ZONE: Final = b"z"
_NUMBERS_OF: Final = b"n"
_FOLLOW: Final = b"f"
_STAGE: Final = b"s"
_GARBAGE: Final = b"g"
_MOVED: Final = b"v"
_SERIAL_HALF: Final = 1 << 31
_SERIAL_MASK: Final = (1 << 32) - 1


class Presigned(msgspec.Struct, frozen=True, array_like=True):
    """What is known of a zone that another server has signed."""

    expires_s: int
    """When the first of its signatures expires, as far as known when it came."""
    nsec3_id: int = 0
    """The content with its NSEC3 records; 0 if it has NSEC."""
    nsec3param: bytes = b""
    """RDATA: how its names are hashed (RFC 5155 §4.2)."""


class ZoneInfo(msgspec.Struct, frozen=True, array_like=True):
    zone_id: int
    """Never reused, not even for a zone of the same name."""
    content_id: int
    settings: ZoneSettings
    signatures_id: int = 0
    """The content with the DNSSEC records: RRSIG, NSEC, DNSKEY. 0: the zone isn't signed."""
    presigned: Presigned | None = None
    """None if Aspen signs the zone, or nobody does."""
    primaries: tuple[str, ...] = ()
    """The servers that the zone follows. It can't be edited then."""
    expired: bool = False
    """Whether no primary was reached for the SOA's EXPIRE (RFC 1034 §4.3.5). The zone isn't served then."""

    @property
    def nsec3_id(self) -> int:
        return 0 if self.presigned is None else self.presigned.nsec3_id

    @property
    def contents(self) -> tuple[int, ...]:
        """The ids of its contents."""
        return tuple(filter(None, (self.content_id, self.signatures_id, self.nsec3_id)))


class ZoneNumbers(NamedTuple):
    serial: int
    records: int
    changed_at_ms: int
    first_change: int
    """The number of the oldest stored difference."""
    next_change: int
    change_bytes: int
    """The size of the stored differences."""


class FollowState(msgspec.Struct, frozen=True, array_like=True):
    """How a zone that follows primaries stands. Times are those of the leader."""

    refreshed_at_ms: int
    """When a primary last had this serial or sent a newer one."""
    refresh_s: int
    retry_s: int
    expire_s: int
    """The timers in the SOA."""
    notices: int = 0
    """The number of stored NOTIFY messages."""
    handled: int = 0
    """… of which the last refresh knew when it began."""
    failed_at_ms: int = 0
    error: str = ""
    """Why the last refresh failed; empty if it didn't."""


class StageInfo(msgspec.Struct, frozen=True, array_like=True):
    apex: bytes
    content_id: int
    next_sequence: int
    records: int
    at_ms: int
    """The time of the last chunk."""


class ZoneDifference(msgspec.Struct, frozen=True, array_like=True):
    """The difference between two serials (RFC 1995 §4). The SOA records are among the records."""

    from_serial: int
    to_serial: int
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]


class _From(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a `ZoneDifference`."""

    from_serial: int


_ENCODER: Final = msgspec.msgpack.Encoder()
_STAGE_DECODER: Final = msgspec.msgpack.Decoder(StageInfo)
_DIFFERENCE_DECODER: Final = msgspec.msgpack.Decoder(ZoneDifference)
_FROM_DECODER: Final = msgspec.msgpack.Decoder(_From)
_INFO_DECODER: Final = msgspec.msgpack.Decoder(ZoneInfo)
decode_follow_state: Final = msgspec.msgpack.Decoder(FollowState).decode


def next_serial(serial: int) -> int:
    """The next serial, modulo 2^32 (RFC 1982 §3.1). 0 is skipped, because some programs read it as "none"."""
    return (serial + 1) & _SERIAL_MASK or 1


def is_newer(serial: int, than: int) -> bool:
    """RFC 1982 §3.2."""
    return 0 < (serial - than) & _SERIAL_MASK < _SERIAL_HALF


class ZoneTables:
    """Reads and writes these tables within one transaction."""

    __slots__ = ("_txn", "changes", "machine", "rrsets", "zones")

    def __init__(self, store: TableStore, txn: Txn) -> None:
        self._txn = txn
        tables = store.tables
        self.zones, self.rrsets = tables["zones"], tables["rrsets"]
        self.changes, self.machine = tables["zone_changes"], tables["machine"]

    def word(self, name: bytes) -> int:
        value = self._txn.get(name, db=self.machine)
        return 0 if value is None else int(_U64.unpack(value)[0])

    def _add(self, name: bytes, amount: int) -> int:
        word = self.word(name) + amount
        self._txn.put(name, _U64.pack(word), db=self.machine)
        return word

    def next_id(self) -> int:
        """The id that `new_id` would return."""
        return self.word(_LAST_ID) + 1

    def new_id(self) -> int:
        """A new id for a zone or a content, which was never used before."""
        return self._add(_LAST_ID, 1)

    def count(self) -> int:
        return self.word(_COUNT)

    # --- zones --------------------------------------------------------------------------------

    def info(self, apex: bytes) -> ZoneInfo | None:
        value = self._txn.get(zone_key(apex), db=self.zones)
        return None if value is None else _INFO_DECODER.decode(value)

    def put_info(self, apex: bytes, info: ZoneInfo) -> None:
        if self._txn.get(zone_key(apex), db=self.zones) is None:
            self._add(_COUNT, 1)
        self._txn.put(zone_key(apex), _encode_info(info), db=self.zones)
        self._move_version(apex)

    def delete_zone(self, apex: bytes, info: ZoneInfo) -> None:
        """Delete a zone with its numbers and differences. `ZoneCollect` removes its contents later."""
        self.forget_changes(info.zone_id, self.numbers(info.zone_id))
        self._txn.delete(zone_key(apex), db=self.zones)
        self._txn.delete(_NUMBERS_OF + _U64.pack(info.zone_id), db=self.zones)
        self._txn.delete(_FOLLOW + _U64.pack(info.zone_id), db=self.zones)
        self._add(_COUNT, -1)
        self._move_version(apex)
        self.put_garbage(*info.contents)

    def _move_version(self, apex: bytes) -> None:
        version = self._add(VERSION, 1)
        self._txn.put(_MOVED + _U64.pack(version), apex, db=self.zones)
        if version > ZONE_CHANGES:
            self._txn.delete(_MOVED + _U64.pack(version - ZONE_CHANGES), db=self.zones)

    def content(self, content_id: int, apex: bytes) -> Content:
        return Content(self._txn, self.rrsets, content_id, apex)

    def moved_since(self, version: int) -> set[bytes] | None:
        """The zones whose `ZoneInfo` has changed since that version; None if this isn't known any more."""
        now = self.word(VERSION)
        if not 0 <= now - version <= ZONE_CHANGES:
            return None
        keys = (_MOVED + _U64.pack(each) for each in range(version + 1, now + 1))
        return {self._txn.get(key, db=self.zones) for key in keys}

    def numbers(self, zone_id: int) -> ZoneNumbers:
        """All are 0 for a zone that doesn't exist yet."""
        value = self._txn.get(_NUMBERS_OF + _U64.pack(zone_id), db=self.zones)
        return ZoneNumbers(*_NUMBERS.unpack(value)) if value is not None else ZoneNumbers(0, 0, 0, 0, 0, 0)

    def put_numbers(self, zone_id: int, numbers: ZoneNumbers) -> None:
        self._txn.put(_NUMBERS_OF + _U64.pack(zone_id), _NUMBERS.pack(*numbers), db=self.zones)
        self._add(SERIALS, 1)

    def serial(self, zone_id: int) -> int:
        """As `numbers(zone_id).serial`, in a third of the time."""
        value = self._txn.get(_NUMBERS_OF + _U64.pack(zone_id), None, self.zones)
        return 0 if value is None else int.from_bytes(value[:4], "big")

    def follow_value(self, zone_id: int) -> bytes | None:
        """The encoded `FollowState` of a zone; None if it follows no primary."""
        value: bytes | None = self._txn.get(_FOLLOW + _U64.pack(zone_id), None, self.zones)
        return value

    def follow_state(self, zone_id: int) -> FollowState | None:
        """None for a zone that follows no primary."""
        value = self.follow_value(zone_id)
        return None if value is None else decode_follow_state(value)

    def follow_states(self) -> list[tuple[int, FollowState]]:
        """The id and state of each secondary zone."""
        pairs = pairs_under(self._txn, self.zones, _FOLLOW)
        return [(_U64.unpack(key[len(_FOLLOW) :])[0], decode_follow_state(value)) for key, value in pairs]

    def put_follow_state(self, zone_id: int, state: FollowState | None) -> None:
        key = _FOLLOW + _U64.pack(zone_id)
        if state is None:
            self._txn.delete(key, db=self.zones)
        else:
            self._txn.put(key, _ENCODER.encode(state), db=self.zones)
        self._add(FOLLOWS, 1)

    def infos(self, after: bytes | None = None) -> Iterator[tuple[bytes, ZoneInfo]]:
        """All zones with their apexes, or those after one, in canonical order."""
        start = b"" if after is None else zone_key(after) + b"\0"
        for key, value in pairs_under(self._txn, self.zones, ZONE, start):
            yield apex_of_key(key), _INFO_DECODER.decode(value)

    def below(self, apex: bytes) -> Iterator[bytes]:
        """The apexes of the zones below a name, in canonical order."""
        for key, _ in pairs_under(self._txn, self.zones, zone_key(apex) + b"\0" if len(apex) > 1 else ZONE):
            if key != ZONE:  # the root's
                yield apex_of_key(key)

    # --- differences --------------------------------------------------------------------------

    def add_difference(self, info: ZoneInfo, numbers: ZoneNumbers, difference: ZoneDifference) -> ZoneNumbers:
        """Store a difference, and remove the oldest ones if there are too many. Returns the new numbers. A
        large zone keeps more if it is signed, because its signatures are renewed all the time."""
        zone_id, value = info.zone_id, _ENCODER.encode(difference)
        most, most_bytes = ZONE_CHANGES, ZONE_CHANGES_BYTES
        if info.signatures_id:
            most += numbers.records // ZONE_SIGNED_CHANGES
            most_bytes = max(most_bytes, numbers.records * ZONE_SIGNED_CHANGES_BYTES)
        if len(value) > most_bytes:
            return self.forget_changes(zone_id, numbers)
        self._txn.put(_CHANGE_KEY.pack(zone_id, numbers.next_change), value, db=self.changes)
        first, end = numbers.first_change, numbers.next_change + 1
        size = numbers.change_bytes + len(value)
        while end - first > most or size > most_bytes:
            size -= len(self._change(zone_id, first))
            self._txn.delete(_CHANGE_KEY.pack(zone_id, first), db=self.changes)
            first += 1
        return numbers._replace(first_change=first, next_change=end, change_bytes=size)

    def forget_changes(self, zone_id: int, numbers: ZoneNumbers) -> ZoneNumbers:
        """Delete all differences. Secondaries with an earlier serial must then transfer the whole zone."""
        for number in range(numbers.first_change, numbers.next_change):
            self._txn.delete(_CHANGE_KEY.pack(zone_id, number), db=self.changes)
        return numbers._replace(first_change=numbers.next_change, change_bytes=0)

    def differences(self, zone_id: int, serial: int) -> Iterator[ZoneDifference] | None:
        """The differences from `serial` to the current one; None if they aren't stored any more."""
        numbers = self.numbers(zone_id)
        reached, number = numbers.serial, numbers.next_change
        while reached != serial:
            number -= 1
            if number < numbers.first_change:
                return None
            reached = _FROM_DECODER.decode(self._change(zone_id, number)).from_serial
        return self.kept_differences(zone_id, number)

    def kept_differences(self, zone_id: int, first: int | None = None) -> Iterator[ZoneDifference]:
        """All stored differences, the oldest first, or those from a number on."""
        numbers = self.numbers(zone_id)
        wanted = range(numbers.first_change if first is None else first, numbers.next_change)
        # One at a time: those of a large zone are larger than memory should be.
        return (_DIFFERENCE_DECODER.decode(self._change(zone_id, number)) for number in wanted)

    def _change(self, zone_id: int, number: int) -> bytes:
        value: bytes = self._txn.get(_CHANGE_KEY.pack(zone_id, number), db=self.changes)
        return value

    # --- stages and garbage -------------------------------------------------------------------

    def stage(self, stage_id: bytes) -> StageInfo | None:
        value = self._txn.get(_STAGE + stage_id, db=self.zones)
        return None if value is None else _STAGE_DECODER.decode(value)

    def put_stage(self, stage_id: bytes, stage: StageInfo) -> None:
        self._txn.put(_STAGE + stage_id, _ENCODER.encode(stage), db=self.zones)

    def delete_stage(self, stage_id: bytes) -> None:
        """Delete an import, but not its content."""
        self._txn.delete(_STAGE + stage_id, db=self.zones)

    def give_up(self, stage_id: bytes, stage: StageInfo) -> None:
        self.delete_stage(stage_id)
        self.put_garbage(stage.content_id)

    def stages(self) -> list[tuple[bytes, StageInfo]]:
        pairs = pairs_under(self._txn, self.zones, _STAGE)
        return [(key[1:], _STAGE_DECODER.decode(value)) for key, value in pairs]

    def put_garbage(self, *content_ids: int) -> None:
        for content_id in content_ids:
            self._txn.put(_GARBAGE + _U64.pack(content_id), b"", db=self.zones)

    def delete_garbage(self, content_id: int) -> None:
        self._txn.delete(_GARBAGE + _U64.pack(content_id), db=self.zones)

    def first_garbage(self) -> int | None:
        for key, _ in pairs_under(self._txn, self.zones, _GARBAGE):
            return int(_U64.unpack(key[1:])[0])
        return None


def zone_key(apex: bytes) -> bytes:
    return ZONE + name_key(apex[:-1])


def apex_of_key(key: bytes) -> bytes:
    return name_of_key(key[1:]) + b"\0"


def _encode_info(info: ZoneInfo) -> bytes:
    """Encode it without the fields at the end that have their defaults: the first release had three."""
    fields = list(msgspec.structs.astuple(info))
    while not fields[-1]:
        fields.pop()
    return _ENCODER.encode(fields)
