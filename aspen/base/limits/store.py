"""Limits for the LMDB store and its renewal journal."""

from typing import Final

from aspen.base.limits.format import DNS_NAME_BYTES, KV_KEY_BYTES
from aspen.base.limits.pkarr import PKARR_RETENTION_MS

# --- LMDB ----------------------------------------------------------------------------------------

# LMDB's maximum key size.
LMDB_KEY_BYTES: Final = 511

# Size of the memory map. It reserves address space, not disk space.
LMDB_MAP_BYTES: Final = 64 * 1024**3

# --- The store -----------------------------------------------------------------------------------

# A write to the store is synced to disk within this time. The Raft log is synced immediately.
STORE_SYNC_MS: Final = 500

# On startup, wait this long for the worker processes of a killed node to exit.
STORE_READERS_EXIT_MS: Final = 10_000

# A scan reads this much of the store in one step, and then sleeps to let the event loop run.
STORE_SCAN_STEP_BYTES: Final = 131_072
STORE_SCAN_SLEEP_MS: Final = 0.2

# A store up to this size is scanned at every start. A larger one would delay the first answers.
STORE_STARTUP_SCAN_BYTES: Final = 8 * 1_048_576

# --- Preloading the store into the page cache ----------------------------------------------------

# The preloader checks at this interval whether the store has grown or been replaced.
STORE_PRELOAD_POLL_MS: Final = 1_000

# The store is read, mapped and locked in segments of this size.
STORE_PRELOAD_SEGMENT_BYTES: Final = 16 * 1_048_576

# Size of the scratch buffer that preloaded data is read into.
STORE_PRELOAD_BUFFER_BYTES: Final = 131_072

# The preloaded pages are touched periodically (a *sweep*), because the kernel's proactive reclaim evicts
# pages that have been idle for minutes. This is the minimum interval between sweeps.
STORE_SWEEP_MS: Final = 30_000

# After a sweep, sleep at least 200 × the CPU time that the sweep used.
STORE_SWEEP_IDLE_FACTOR: Final = 200

# --- The renewal journal -------------------------------------------------------------------------

# A *renewal* is a pkarr packet that was re-signed with unchanged records. Renewals are appended to a journal,
# which is later merged into the packet table. See `aspen.state.store.renewals`.

# The journal is merged when it has as many rows as there are packets, clamped to this range.
RENEWAL_MERGE_MIN_ROWS: Final = 4_096
RENEWAL_MERGE_MAX_ROWS: Final = 250_000

# When the journal has this many rows, further renewals are written directly to the packet table.
RENEWAL_JOURNAL_ROWS: Final = 400_000

# If the stored packet is older than this, its renewal also bypasses the journal. A packet with a renewal in
# the journal is therefore rarely about to expire, so DNS lookups and expiry rarely have to read the journal.
RENEWAL_DEFER_AGE_MS: Final = PKARR_RETENTION_MS - 86_400_000

# Each renewal advances a running merge by this many steps. Merging a row takes up to four steps.
RENEWAL_MERGE_STEPS: Final = 8

# Each transaction that contains renewals advances the merge by this many additional steps. The merge also
# uses this value as its batch size when it reads or deletes journal rows, which take one step each.
RENEWAL_MERGE_MIN_STEPS: Final = 128

# At most this many rows are indexed, sorted or skipped without yielding.
RENEWAL_BATCH_ROWS: Final = 2_048

# The journal's index grows and shrinks in segments of this many rows.
RENEWAL_INDEX_SEGMENT_ROWS: Final = 40_000

# These relations must hold however the values above are tuned.
assert RENEWAL_MERGE_MAX_ROWS * (1 + 4 / RENEWAL_MERGE_STEPS) <= RENEWAL_JOURNAL_ROWS
assert KV_KEY_BYTES + 8 < LMDB_KEY_BYTES  # Some tables prefix the key with a revision or a lease ID.
# A zone table's key consists of a content ID and an owner name, in which every byte may be escaped.
assert 8 + 2 * (DNS_NAME_BYTES - 5) + 3 <= LMDB_KEY_BYTES
assert STORE_PRELOAD_SEGMENT_BYTES // STORE_PRELOAD_BUFFER_BYTES <= 1_024  # IOV_MAX
