"""The times of renewals that aren't in the log, and the messages in which members exchange them.

The leader keeps a `LeaseTimes` record for each lease that it has renewed in memory or inherited from an
earlier leader, and the other members copy these records. They are estimates by the wall clock, for reporting
and for deciding when to write checkpoints. The expiry of a lease never depends on their accuracy.

A message is a frame on the Raft connection: `LEASE_FRAME`, followed by a MessagePack array.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Annotated, Final

import msgspec

from aspen.base.limits import LEASE_BATCH, LEASE_READ_BATCH
from aspen.state.kv.leases import KvLease, LmdbLeases

LEASE_FRAME: Final = b"\xc1lease"
"""The prefix of lease messages. No Raft message starts with it, because 0xc1 is invalid in MessagePack."""

Position = tuple[int, int]
"""The place of a record among all records: its leader's term, and a counter."""
_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class LeaseTimes(msgspec.Struct, frozen=True, array_like=True):
    lease: _Unsigned
    position: Position
    renewed_index: int
    """The log index of the lease's last logged renewal. A later one makes this record obsolete."""
    renewed_at_ms: int
    expires_at_ms: int


class RenewRequest(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """Asks the leader of `term` to renew leases in memory. The reply lists those that it has renewed."""

    request_id: bytes
    term: int
    leases: Annotated[tuple[_Unsigned, ...], msgspec.Meta(max_length=LEASE_BATCH)]


class FetchRequest(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """Asks the leader of `term` for the next page of its records."""

    request_id: bytes
    term: int
    after: Position


class Reply(msgspec.Struct, frozen=True, tag=3, array_like=True):
    request_id: bytes
    records: tuple[LeaseTimes, ...] | None
    """None if the member isn't the leader of the request's term."""
    is_page: bool = False
    """True in the reply to a `FetchRequest`."""


Request = RenewRequest | FetchRequest
_DECODER: Final[msgspec.msgpack.Decoder[Request | Reply]] = msgspec.msgpack.Decoder(Request | Reply)


def encode_frame(message: Request | Reply) -> bytes:
    return LEASE_FRAME + msgspec.msgpack.encode(message)


def decode_frame(frame_untrusted: bytes) -> Request | Reply:
    """Decode a frame that starts with `LEASE_FRAME`. Raises one of `DECODE_ERRORS`."""
    return _DECODER.decode(frame_untrusted[len(LEASE_FRAME) :])


class LeaseTimesTable:
    """The newest record of each lease that this member knows."""

    def __init__(self, leases: LmdbLeases) -> None:
        self._leases = leases
        self._records: dict[int, LeaseTimes] = {}
        """The records by lease ID, in the order in which they were added."""
        self._unswept: list[int] = []
        """The lease IDs that the current pass of `sweep` has yet to check."""

    def get(self, lease: KvLease) -> LeaseTimes | None:
        """Return the lease's record, or None if the replica has its latest times."""
        record = self._records.get(lease.lease)
        return record if record is not None and record.renewed_index >= lease.renewed_index else None

    def add(self, record: LeaseTimes) -> None:
        known = self._records.get(record.lease)
        if known is None or known.position < record.position:
            self._records.pop(record.lease, None)
            self._records[record.lease] = record

    def page(self, after: Position) -> tuple[LeaseTimes, ...]:
        """Return the next records after a position in this member's own term, oldest first."""
        newest_first = takewhile(lambda record: record.position > after, reversed(self._records.values()))
        oldest = list(newest_first)[-LEASE_READ_BATCH:]
        return tuple(reversed(oldest))

    def sweep(self, applied_index: int) -> None:
        """Drop a batch of the records of leases that have ended, if there are more records than leases."""
        if not self._unswept and self._records and len(self._records) > self._leases.count():
            self._unswept = list(self._records)
        for lease_id in self._unswept[-LEASE_READ_BATCH:]:
            # A lease's ID is the log index of its grant, which a lagging replica may not have applied yet.
            if lease_id <= applied_index and self._leases.get(lease_id) is None:
                del self._records[lease_id]
        del self._unswept[-LEASE_READ_BATCH:]
