"""The LMDB store and its renewal journal."""

from typing import Final

from aspen.limits.format import DNS_NAME_BYTES, KV_KEY_BYTES
from aspen.limits.pkarr import PKARR_RETENTION_MS

LMDB_KEY_BYTES: Final = 511
LMDB_MAP_BYTES: Final = 64 * 1024**3  # address space, not disk
LMDB_READERS: Final = 512
LMDB_READERS_BYTES: Final = (LMDB_READERS - 1) * 64 + 192  # size of LMDB's file of readers
LMDB_TABLES: Final = 48
STORE_SYNC_MS: Final = 500  # from a write until the data is synced; the Raft log is synced at once
STORE_READERS_END_MS: Final = 10_000  # for the workers of a killed node to end
STORE_PRELOAD_POLL_MS: Final = 1_000  # between two checks whether the store has grown or been replaced
STORE_PRELOAD_SEGMENT_BYTES: Final = 16 * 1_048_576  # read, mapped and locked at a time
STORE_PRELOAD_BUFFER_BYTES: Final = 131_072  # receives the preloaded data, which is discarded
STORE_PRELOAD_MEMORY_PERCENT: Final = 80  # a store may fill this share of the available memory
STORE_SWEEP_MS: Final = 30_000  # between two sweeps; proactive reclaim takes pages that idle for minutes
STORE_SWEEP_IDLE_FACTOR: Final = 200  # after a sweep, wait at least 200 times as long as its CPU time
STORE_ROOM_BYTES: Final = 65_536  # a disk with less free space counts as full
# The renewal journal is merged when it has as many rows as there are packets, within these bounds.
RENEWAL_MERGE_MIN_ROWS: Final = 4_096
RENEWAL_MERGE_MAX_ROWS: Final = 250_000
RENEWAL_JOURNAL_ROWS: Final = 400_000  # Beyond this many rows, renewals are written in place.
# The renewal of an older packet is written in place, so that DNS and expiry rarely need the journal.
RENEWAL_DEFER_AGE_MS: Final = PKARR_RETENTION_MS - 86_400_000
RENEWAL_MERGE_STEPS: Final = 8  # Each renewal advances a merge by this many steps. A row takes up to four.
RENEWAL_MERGE_MIN_STEPS: Final = 128  # Each transaction with renewals adds this many steps.
RENEWAL_BATCH_ROWS: Final = 2_048  # At most this many rows are indexed, sorted or skipped without yielding.
RENEWAL_INDEX_SEGMENT_ROWS: Final = 40_000  # The index of the journal grows and shrinks by this many rows.

# These relations must hold however the values above are tuned.
assert RENEWAL_MERGE_MAX_ROWS * (1 + 4 / RENEWAL_MERGE_STEPS) <= RENEWAL_JOURNAL_ROWS
assert KV_KEY_BYTES + 8 < LMDB_KEY_BYTES  # a revision or a lease stands before the key in some tables
assert 8 + 2 * (DNS_NAME_BYTES - 5) + 3 <= LMDB_KEY_BYTES  # a content's id, an owner all of escapes
assert STORE_PRELOAD_SEGMENT_BYTES // STORE_PRELOAD_BUFFER_BYTES <= 1_024  # IOV_MAX
