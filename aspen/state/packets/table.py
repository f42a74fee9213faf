"""The table of signed packets, indexed by public key.

Each value contains the payload together with the DNS answers precomputed from it, so that a query needs one
read and no parsing::

    timestamp µs u64 ‖ received_at ms u64 ‖ flags u8 ‖ length of answers u16 ‖ answers ‖ payload

If the key may be evicted, the value ends with the key's *admission number* (u64). Keys are numbered in the
order in which they were added, which helps the leader to choose the keys to evict when the store is full (see
`aspen.state.packets.admissions`).

The table `packets_by_age` indexes the keys by the time of their last publication, for expiry.

The most recent packet wins: the one with the higher timestamp, or on a tie, the bytewise greater message.
This is decided when the command is applied, in log order, so all members reach the same decision.

Republishing the same records is called a *renewal*. Renewals are buffered in a journal, so the stored value
may lack the latest one (see `aspen.state.store.renewals`). Only the DNS fast path reads the stored value
directly. All other code goes through `store.renewals`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple, cast

from aspen.base.limits import PKARR_CACHE_MAX_MS, PKARR_RENEW_DIVISOR, PKARR_RETENTION_MS
from aspen.base.limits.format import PKARR_PACKET_BYTES
from aspen.base.z32 import encode_key
from aspen.dns.answer.packet_zone import build_answer_block
from aspen.dns.wire.message import read_records
from aspen.errors import InvariantViolation
from aspen.state.context import ApplyContext
from aspen.state.packets.admissions import NOT_EVICTABLE, admit, forget_admission
from aspen.state.packets.commands import (
    ExpireResult,
    PacketCommandResult,
    PacketDelete,
    PacketOutcome,
    PacketPut,
    PacketReplace,
    PacketResult,
    PacketsExpire,
    PacketsPut,
    PacketsResult,
)
from aspen.state.packets.events import PacketEventKind, append_events, event_row
from aspen.state.store.environment import TableStore, pairs_under
from aspen.state.store.renewals.writer import PacketWriter

# The `max-age` of `GET /{key}` is the packet's lowest TTL, but at least this long.
_PKARR_CACHE_MIN_MS: Final = 300_000


_HEADER: Final = struct.Struct(">QQBH")
# The byte offsets (`_AT`) of the header's fields, for the reader on the DNS fast path.
_RECEIVED_AT: Final = 8
_FLAGS_AT: Final = 16
_LENGTH_AT: Final = 17
_ANSWERS_AT: Final = 19
assert _HEADER.size == _ANSWERS_AT
_AGE_KEY: Final = struct.Struct(">BQ32s")
"""A key in `packets_by_age`: live or tombstone, time in ms, and public key."""
# The first byte of a key in `packets_by_age`.
_AGE_LIVE: Final = 0
_AGE_TOMBSTONE: Final = 1
# The bits of a value's flags.
_FLAG_TOMBSTONE: Final = 1
_FLAG_EVICTABLE: Final = 2
_ADMISSION_BYTES: Final = 8
_KEY_BYTES: Final = 32
_SIGNATURE_BYTES: Final = 64
_MESSAGE_START: Final = 72
_ANSWER_COUNT_AT: Final = 78
"""The offset in a payload of the DNS header's ANCOUNT field."""
_ABOVE_ALL_MESSAGES: Final = b"\xff" * (PKARR_PACKET_BYTES + 1)
"""A byte string that sorts after every DNS message."""


class PacketRecord(NamedTuple):
    """A stored packet or tombstone.

    `payload` is signature (64) ‖ timestamp u64 BE µs (8) ‖ DNS message. It is empty if an operator deleted
    the packet.
    """

    public_key: bytes
    timestamp_us: int
    received_at_ms: int
    tombstone: bool
    answers: bytes
    payload: bytes
    admission: int = NOT_EVICTABLE
    """The key's admission number (see the module docstring)."""

    @property
    def message(self) -> bytes:
        return self.payload[_MESSAGE_START:]

    @property
    def recency_key(self) -> bytes:
        """The sort key for recency, timestamp ‖ message. A more recent packet has a greater key."""
        if self.payload:
            return self.payload[_SIGNATURE_BYTES:]
        # The tombstone of a deleted packet outranks every packet with the same timestamp.
        return self.timestamp_us.to_bytes(8, "big") + _ABOVE_ALL_MESSAGES


def unpublishes(payload: bytes) -> bool:
    """Return True if the packet's DNS message has no answers."""
    return not (payload[_ANSWER_COUNT_AT] | payload[_ANSWER_COUNT_AT + 1])


def decode_record(public_key: bytes, value: bytes) -> PacketRecord:
    # `answers_bytes` is the length of the answers.
    timestamp_us, received_at_ms, flags, answers_bytes = _HEADER.unpack_from(value)
    end = _HEADER.size + answers_bytes
    answers = value[_HEADER.size : end]
    if flags & _FLAG_EVICTABLE:
        payload = value[end:-_ADMISSION_BYTES]
        admission = int.from_bytes(value[-_ADMISSION_BYTES:], "big")
    else:
        payload = value[end:]
        admission = NOT_EVICTABLE
    tombstone = bool(flags & _FLAG_TOMBSTONE)
    return PacketRecord(public_key, timestamp_us, received_at_ms, tombstone, answers, payload, admission)


def encode_record(record: PacketRecord) -> bytes:
    flags = _FLAG_TOMBSTONE if record.tombstone else 0
    admission = b""
    if record.admission != NOT_EVICTABLE:
        flags |= _FLAG_EVICTABLE
        admission = record.admission.to_bytes(_ADMISSION_BYTES, "big")
    header = _HEADER.pack(record.timestamp_us, record.received_at_ms, flags, len(record.answers))
    return header + record.answers + record.payload + admission


def _writer(context: ApplyContext) -> PacketWriter:
    return context.store.renewals.writer(context.txn)


def read_record(context: ApplyContext, public_key: bytes) -> PacketRecord | None:
    """Return the packet or tombstone that is stored under a key, if any."""
    value = _writer(context).get(public_key)
    return None if value is None else decode_record(public_key, value)


def remove_record(context: ApplyContext, record: PacketRecord) -> None:
    """Remove a stored packet or tombstone, and its index entries."""
    _writer(context).delete(record.public_key, _age_key(record))
    forget_admission(context, record.admission)


def _replace_record(context: ApplyContext, old: PacketRecord, new: PacketRecord) -> None:
    _writer(context).replace(new.public_key, encode_record(new), _age_key(new), _age_key(old))


def apply_packet_put(context: ApplyContext, command: PacketPut) -> PacketResult:
    """Store a packet unless a more recent one is stored. An identical packet only renews its receive time."""
    result, event_rows = _put(context, command)
    append_events(context, event_rows)
    return result


def apply_packets_put(context: ApplyContext, command: PacketsPut) -> PacketsResult:
    puts = [_put(context, PacketPut(public_key, payload)) for public_key, payload in command.packets]
    append_events(context, [row for _, event_rows in puts for row in event_rows])
    return PacketsResult(tuple([result for result, _ in puts]))


def _put(context: ApplyContext, command: PacketPut) -> tuple[PacketResult, Sequence[bytes]]:
    """Store one packet. Return the result and the event rows: one row if the packet changed, else none."""
    writer = _writer(context)
    key = command.public_key
    payload = command.payload
    message = payload[_MESSAGE_START:]
    timestamp_us = int.from_bytes(payload[_SIGNATURE_BYTES:_MESSAGE_START], "big")
    tombstone = unpublishes(payload)
    outcome = PacketOutcome.STORED
    answers = b"" if tombstone else None  # None means that the answers still have to be built.
    stored = writer.get(key)
    if stored is not None:
        old = decode_record(key, stored)
        new_recency_key = payload[_SIGNATURE_BYTES:]
        old_recency_key = old.recency_key
        limit_us = command.unless_after_us  # A precondition: the stored timestamp must not exceed this.
        # If the same packet is already stored, this request is a retry and must not fail its precondition.
        if limit_us is not None and old.timestamp_us > limit_us and new_recency_key != old_recency_key:
            return PacketResult(PacketOutcome.MODIFIED, old.timestamp_us), ()
        if new_recency_key < old_recency_key:
            return PacketResult(PacketOutcome.OLDER, old.timestamp_us), ()
        if new_recency_key == old_recency_key:
            outcome = PacketOutcome.IDENTICAL
            answers = old.answers
            payload = old.payload
        elif message == old.payload[_MESSAGE_START:]:
            answers = old.answers  # The answers depend only on the key and the message.
        admission = old.admission
    else:
        admission = admit(context, key)
    if answers is None:
        answers = build_answer_block(message, encode_key(key).encode())
    record = PacketRecord(key, timestamp_us, context.time_ms, tombstone, answers, payload, admission)
    value = encode_record(record)
    age_key = _age_key(record)
    if stored is None:
        writer.insert(key, value, age_key)
    else:
        is_journaled = context.may_defer_renewals and writer.defer(key, stored, value, age_key)
        if not is_journaled:
            writer.replace(key, value, age_key, _age_key(old))
    result = PacketResult(outcome, timestamp_us)
    if outcome is not PacketOutcome.STORED:
        return result, ()
    context.changed_packets.append(key)
    kind = PacketEventKind.UNPUBLISHED if tombstone else PacketEventKind.STORED
    return result, (event_row(kind, timestamp_us, key),)


def apply_packet_replace(context: ApplyContext, command: PacketReplace) -> PacketResult:
    """Store the packet only if the current packet has the expected signature, `command.replaced`."""
    key = command.public_key
    payload = command.payload
    stored = read_record(context, key)
    if stored is not None:
        # If the same packet is already stored, this request is a retry and must not fail its precondition.
        is_already_stored = stored.payload[_SIGNATURE_BYTES:] == payload[_SIGNATURE_BYTES:]
        if stored.payload[:_SIGNATURE_BYTES] != command.replaced and not is_already_stored:
            return PacketResult(PacketOutcome.MODIFIED, stored.timestamp_us)
    elif command.replaced:
        return PacketResult(PacketOutcome.MODIFIED, timestamp_us=0)
    return apply_packet_put(context, PacketPut(key, payload))


def apply_packet_delete(context: ApplyContext, command: PacketDelete) -> PacketResult:
    """Replace a packet with a tombstone that has no payload."""
    key = command.public_key
    old = read_record(context, key)
    if old is None:
        return PacketResult(PacketOutcome.ABSENT, timestamp_us=0)
    if old.tombstone and not old.payload:
        return PacketResult(PacketOutcome.ABSENT, old.timestamp_us)
    record = PacketRecord(key, old.timestamp_us, context.time_ms, tombstone=True, answers=b"", payload=b"")
    forget_admission(context, old.admission)
    _replace_record(context, old, record)
    if not old.tombstone:
        context.changed_packets.append(key)
    append_events(context, [event_row(PacketEventKind.DELETED, old.timestamp_us, key)])
    return PacketResult(PacketOutcome.DELETED, old.timestamp_us)


def apply_packets_expire(context: ApplyContext, command: PacketsExpire) -> ExpireResult:
    """Remove the packets and tombstones that are older than the command's cutoffs, up to its limit."""
    expired: list[bytes] = []
    removed = 0
    for kind, before_ms in (
        (_AGE_LIVE, command.packets_before_ms),
        (_AGE_TOMBSTONE, command.tombstones_before_ms),
    ):
        start = _first_age_key(kind, time_ms=0)
        end = _first_age_key(kind, before_ms)
        for record in _records_by_age(context, start, end, command.limit - removed):
            remove_record(context, record)
            removed += 1
            if kind == _AGE_LIVE:
                expired.append(record.public_key)
    if expired:
        context.changed_packets.extend(expired)
        no_timestamp = 0
        append_events(context, [event_row(PacketEventKind.EXPIRED, no_timestamp, *expired)])
    return ExpireResult(removed, more=removed >= command.limit)


def clamp_packet_times(context: ApplyContext, limit: int) -> int:
    """Move up to `limit` packets from a future publication time to the current time. Return how many."""
    start = _first_age_key(_AGE_LIVE, context.time_ms + 1)
    end = _first_age_key(_AGE_TOMBSTONE, time_ms=0)
    future_records = _records_by_age(context, start, end, limit)
    for record in future_records:
        _replace_record(context, record, record._replace(received_at_ms=context.time_ms))
    return len(future_records)


def _records_by_age(context: ApplyContext, start: bytes, end: bytes, limit: int) -> list[PacketRecord]:
    """Return up to `limit` records whose keys in `packets_by_age` are in [start, end), oldest first."""
    records: list[PacketRecord] = []
    for age_key in _writer(context).find_ages(start, end, limit):
        record = read_record(context, age_key[-_KEY_BYTES:])
        if record is None:
            raise InvariantViolation("an age entry has no packet")
        records.append(record)
    return records


def _first_age_key(kind: int, time_ms: int) -> bytes:
    return _AGE_KEY.pack(kind, max(0, time_ms), bytes(_KEY_BYTES))


def _age_key(record: PacketRecord) -> bytes:
    """Return a record's key in `packets_by_age`.

    A tombstone is normally dated by its receive time. If the signer's timestamp is later, that is used
    instead, because the tombstone must keep blocking older packets for as long as they could be published.
    """
    if not record.tombstone:
        return _AGE_KEY.pack(_AGE_LIVE, record.received_at_ms, record.public_key)
    since_ms = max(record.received_at_ms, record.timestamp_us // 1_000)
    return _AGE_KEY.pack(_AGE_TOMBSTONE, since_ms, record.public_key)


class PacketClock(NamedTuple):
    """The clock functions that a node uses to determine the age of packets (`aspen.cluster.clock`)."""

    wall_ms: Callable[[], int]
    cutoff_ms: Callable[[], int]
    """Returns the expiry cutoff. A packet that was last published before that time has expired."""


class PacketRetention(NamedTuple):
    """The policy for how long a packet is served after its last publication. The leader removes it later."""

    retention_ms: int = PKARR_RETENTION_MS
    strict_ttl: bool = False
    """Serve each record only for its own TTL, as a resolver's cache would."""

    def is_expired(self, record: PacketRecord, clock: PacketClock) -> bool:
        """Return True if all of the packet's records have expired."""
        if record.received_at_ms < clock.cutoff_ms():
            return True
        if not self.strict_ttl:
            return False
        longest_ttl_s = max(answer_ttls(record.payload[_MESSAGE_START:]), default=0)
        return clock.wall_ms() - record.received_at_ms > 1_000 * longest_ttl_s

    def min_renewal_interval_ms(self, record: PacketRecord) -> int:
        """Return the minimum interval between renewals.

        An identical packet that arrives within this interval is not written to the store.
        """
        lifetime_ms = self.retention_ms
        if self.strict_ttl:
            lifetime_ms = min(
                lifetime_ms, 1_000 * min(answer_ttls(record.payload[_MESSAGE_START:]), default=0)
            )
        return lifetime_ms // PKARR_RENEW_DIVISOR


def cache_ms(message: bytes) -> int:
    """Return how long a resolver may cache a packet: the lowest TTL of its answers, clamped to a range."""
    shortest_ttl_ms = 1_000 * min(answer_ttls(message), default=0)
    return min(max(_PKARR_CACHE_MIN_MS, shortest_ttl_ms), PKARR_CACHE_MAX_MS)


def answer_ttls(message: bytes) -> Iterator[int]:
    """Yield the TTLs of a DNS message's answers, in seconds."""
    for record in read_records(message):
        yield 0 if record.ttl >> 31 else record.ttl  # A TTL with the top bit set counts as 0 (RFC 2181 §8).


class LmdbPackets:
    """Reads packets from the local replica."""

    def __init__(self, store: TableStore) -> None:
        self._store = store

    def get(self, public_key: bytes) -> PacketRecord | None:
        """Return the record for a key, even if it has expired or is a tombstone."""
        return _current_record(self._store, public_key)

    def get_many(self, public_keys: list[bytes]) -> dict[bytes, PacketRecord]:
        """Like `get`, but read all keys in one transaction. Keys without a record are omitted."""
        return {key: decode_record(key, value) for key, value in self._store.renewals.get_many(public_keys)}

    def payloads(self, after: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Return (public key, payload) for up to `limit` packets whose keys sort after `after`.

        Pass `b""` to start at the first key. Tombstones are skipped. A short result means there are no more.
        """
        payloads: list[tuple[bytes, bytes]] = []
        start = after + b"\0" if after else b""
        with self._store.renewals.read() as packets:
            # mypyc would turn a generator expression into a list of the whole table.
            for key, value in pairs_under(packets.txn, self._store.packets_table, start=start):
                if len(payloads) == limit:
                    break
                record = decode_record(key, packets.logical_value(key, value))
                if not record.tombstone:
                    payloads.append((key, record.payload))
        return payloads

    def records(self, after: bytes, limit: int) -> list[PacketRecord]:
        """Like `payloads`, but return whole records and include tombstones, so `limit` bounds the work."""
        records: list[PacketRecord] = []
        start = after + b"\0" if after else b""
        with self._store.renewals.read() as packets:
            for key, value in pairs_under(packets.txn, self._store.packets_table, start=start):
                if len(records) == limit:
                    break
                records.append(decode_record(key, packets.logical_value(key, value)))
        return records

    def count(self) -> int:
        """Return the number of packets, including tombstones."""
        return self.usage().packets

    def usage(self) -> PacketUsage:
        """Return the number of packets, including tombstones, and their size on disk."""
        with self._store.read() as txn:
            stat = txn.stat(self._store.packets_table)
        pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return PacketUsage(int(stat["entries"]), int(pages * stat["psize"]))

    def has_expired(self, packets_before_ms: int, tombstones_before_ms: int) -> bool:
        """Return True if a `PacketsExpire` with these cutoffs would remove anything.

        The result can be a false positive, because index entries that a renewal has superseded count too.
        That is deliberate: `PacketsExpire` deletes those entries, whereas skipping them here would repeat a
        possibly slow scan at every check.
        """
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["packets_by_age"])
            for kind, before_ms in ((_AGE_LIVE, packets_before_ms), (_AGE_TOMBSTONE, tombstones_before_ms)):
                has_entry = cursor.set_range(_first_age_key(kind, time_ms=0))
                if has_entry and cursor.key() < _first_age_key(kind, before_ms):
                    return True
        return False


def _current_record(store: TableStore, public_key: bytes) -> PacketRecord | None:
    value = store.renewals.get(public_key)
    return None if value is None else decode_record(public_key, value)


def _unexpired_record(store: TableStore, public_key: bytes, cutoff_ms: int) -> PacketRecord | None:
    """Return the key's packet with its latest renewal, or None if it is a tombstone or has expired."""
    record = _current_record(store, public_key)
    if record is None or record.tombstone or record.received_at_ms < cutoff_ms:
        return None
    return record


def _answers_if_renewed(store: TableStore, public_key: bytes, cutoff_ms: int) -> bytes | None:
    """Return the answers of a packet that looks expired, if the renewal journal has a later time for it.

    This is the slow path of a DNS lookup.
    """
    record = _unexpired_record(store, public_key, cutoff_ms)
    return None if record is None else record.answers


class PacketUsage(NamedTuple):
    packets: int
    disk_bytes: int


class LmdbRecords:
    """Reads the precomputed DNS answers of unexpired packets (implements `cluster_records.PacketSource`)."""

    def __init__(self, store: TableStore, clock: PacketClock, *, strict_ttl: bool) -> None:
        self._store = store
        self._clock = clock
        self._strict_ttl = strict_ttl

    def packet_answers(self, public_key: bytes) -> bytes | None:
        store = self._store
        # The transaction ends when its last reference is dropped. A `with` block would be 50% slower.
        value = store.environment.begin().get(public_key, db=store.packets_table)
        if value is None:
            return None
        _, received_at_ms, flags, length = _HEADER.unpack_from(value)
        if flags & _FLAG_TOMBSTONE:
            return None
        cutoff_ms = self._clock.cutoff_ms()
        if self._strict_ttl:
            return self._strict_answers(decode_record(public_key, value), cutoff_ms)
        if received_at_ms < cutoff_ms:
            return _answers_if_renewed(store, public_key, cutoff_ms)
        answers: bytes = value[_HEADER.size : _HEADER.size + length]
        return answers

    def _strict_answers(self, stored: PacketRecord, cutoff_ms: int) -> bytes | None:
        """Return the answers that are still within their TTL.

        The renewal journal is read only if a record appears expired according to the stored receive time.
        """
        now_ms = self._clock.wall_ms()
        shortest_ttl_ms = 1_000 * min(answer_ttls(stored.payload[_MESSAGE_START:]))
        if stored.received_at_ms >= max(cutoff_ms, now_ms - shortest_ttl_ms):
            return stored.answers
        record = _unexpired_record(self._store, stored.public_key, cutoff_ms)
        return None if record is None else _answers_still_valid(record, now_ms - record.received_at_ms)


class SnapshotRecords:
    """A faster `LmdbRecords` for high query rates, in which many reads share one transaction and one cutoff.

    The first read after a `release` opens the transaction and computes the expiry cutoff. The transaction
    prevents LMDB from reusing pages, so the caller must call `release` whenever the data has changed, and at
    least once per second. This class doesn't support `strict_ttl`, which needs the current time for each
    read.
    """

    def __init__(self, store: TableStore, clock: PacketClock) -> None:
        self._store = store
        self._clock = clock
        self._cutoff = b""
        """The expiry cutoff as big-endian bytes, so that stored times can be compared without decoding."""
        self._get: Callable[[bytes], bytes | None] = self._begin_and_get
        """The open transaction's `get` method, or a function that opens the transaction first."""

    def release(self) -> None:
        """End the transaction, by dropping the only reference to it."""
        self._get = self._begin_and_get

    def packet_answers(self, public_key: bytes) -> bytes | None:
        value = self._get(public_key)
        if value is None:
            return None
        if value[_RECEIVED_AT:_FLAGS_AT] < self._cutoff:
            return _answers_if_renewed(self._store, public_key, int.from_bytes(self._cutoff, "big"))
        # A tombstone needs no separate check: its answers are empty, so the result is None.
        end = _ANSWERS_AT + (value[_LENGTH_AT] << 8 | value[_LENGTH_AT + 1])
        return value[_ANSWERS_AT:end] or None

    def _begin_and_get(self, public_key: bytes) -> bytes | None:
        store = self._store
        self._cutoff = self._clock.cutoff_ms().to_bytes(8, "big")
        self._get = get = store.environment.begin(db=store.packets_table).get
        return cast("bytes | None", get(public_key))


def _answers_still_valid(record: PacketRecord, age_ms: int) -> bytes | None:
    """Return the answers without the records that have outlived their TTL, or None if none remain."""
    message = record.payload[_MESSAGE_START:]
    ttls = list(answer_ttls(message))
    if age_ms <= 1_000 * min(ttls):
        return record.answers
    if age_ms > 1_000 * max(ttls):
        return None
    return build_answer_block(message, encode_key(record.public_key).encode(), expired_ms=age_ms)


HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], PacketCommandResult]]] = {
    PacketPut: apply_packet_put,
    PacketsPut: apply_packets_put,
    PacketReplace: apply_packet_replace,
    PacketDelete: apply_packet_delete,
    PacketsExpire: apply_packets_expire,
}
