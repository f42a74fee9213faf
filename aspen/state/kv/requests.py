"""The table of idempotency keys.

- `requests` maps each key to the time, the hash and the outcome of its request.
- `requests_by_time` is an index for expiry. Its keys are a time followed by an idempotency key.

Outcomes are retained for ten minutes, measured by the timestamps in the log. When the table is full, new
requests are rejected, because evicting an outcome early could let a write be applied twice.
"""

from __future__ import annotations

import struct
from itertools import islice
from typing import Final, NamedTuple

from aspen.base.limits import format
from aspen.state.kv.revisions import U64
from aspen.state.store.environment import TableStore, Txn, pairs_under

REQUEST_DIGEST_BYTES: Final = 16
_TIME_AND_DIGEST: Final = struct.Struct(f">Q{REQUEST_DIGEST_BYTES}s")
KEY_USED_FOR_OTHER_REQUEST: Final = "the idempotency key was already used for a different request"


def table_full_reason() -> str:
    return f"the limit of {format.KV_REQUESTS} idempotency keys has been reached; try again later"


class StoredRequest(NamedTuple):
    digest: bytes
    outcome: bytes


class RequestTable:
    def __init__(self, store: TableStore, txn: Txn, now_ms: int) -> None:
        self._txn = txn
        self._requests = store.tables["requests"]
        self._by_time = store.tables["requests_by_time"]
        self._now_ms = now_ms

    def get(self, key: bytes) -> StoredRequest | None:
        row = self._txn.get(key, db=self._requests)
        if row is None or self._has_expired(row):
            return None
        _, digest = _TIME_AND_DIGEST.unpack_from(row)
        return StoredRequest(digest, row[_TIME_AND_DIGEST.size :])

    def count(self) -> int:
        """Return the number of keys, including expired ones that haven't been collected."""
        return int(self._txn.stat(self._requests)["entries"])

    def size_on_disk(self) -> int:
        """Return the size in bytes. It differs between members, so applying a command must not use it."""
        stat = self._txn.stat(self._requests)
        return int((stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * stat["psize"])

    def is_recent(self, key: bytes) -> bool:
        """Return True if the key's retention has only just been restarted."""
        row = self._txn.get(key, db=self._requests)
        return row is not None and self._now_ms < U64.unpack_from(row)[0] + format.REQUEST_REFRESH_MS

    def has_room_for(self, key: bytes) -> bool:
        return self.count() < format.KV_REQUESTS or self._txn.get(key, db=self._requests) is not None

    def put(self, key: bytes, digest: bytes, outcome: bytes) -> None:
        """Store an outcome, and restart the key's retention."""
        old_row = self._txn.get(key, db=self._requests)
        if old_row is not None:
            self._txn.delete(old_row[: U64.size] + key, db=self._by_time)
        self._txn.put(key, _TIME_AND_DIGEST.pack(self._now_ms, digest) + outcome, db=self._requests)
        self._txn.put(U64.pack(self._now_ms) + key, b"", db=self._by_time)

    def first_expired(self) -> bytes | None:
        """Return the index entry of the oldest key, if that has expired."""
        cursor = self._txn.cursor(db=self._by_time)
        return cursor.key() if cursor.first() and self._has_expired(cursor.key()) else None

    def collect_expired(self) -> None:
        """Remove a few expired keys. This runs with every command that has a key."""
        for time_key in islice(iter(self.first_expired, None), format.KV_REQUESTS_COLLECT):
            self._txn.delete(time_key, db=self._by_time)
            self._txn.delete(time_key[U64.size :], db=self._requests)

    def clamp_times(self, limit: int) -> int:
        """Move up to `limit` keys from a future time to the current time. Return the number moved."""
        future_entries = pairs_under(self._txn, self._by_time, start=U64.pack(self._now_ms + 1))
        keys = [time_key[U64.size :] for time_key, _ in islice(future_entries, limit)]
        for key in keys:
            if (stored := self.get(key)) is not None:
                self.put(key, *stored)
        return len(keys)

    def _has_expired(self, starts_with_time: bytes) -> bool:
        stored_at_ms: int = U64.unpack_from(starts_with_time)[0]
        return stored_at_ms + format.KV_REQUEST_MS <= self._now_ms
