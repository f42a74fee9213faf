"""Limits for the LMDB store and its renewal journal."""

from typing import Final

from aspen.base.limits.format import DNS_NAME_BYTES, KV_KEY_BYTES

# --- LMDB ----------------------------------------------------------------------------------------

# LMDB's maximum key size.
LMDB_KEY_BYTES: Final = 511

# Size of the memory map. It reserves address space, not disk space.
LMDB_MAP_BYTES: Final = 64 * 1024**3

# --- The store -----------------------------------------------------------------------------------

# A scan of the store sleeps this long after each step, to let the event loop run.
STORE_SCAN_SLEEP_MS: Final = 0.2

# --- The renewal journal -------------------------------------------------------------------------

# A *renewal* is a pkarr packet that was re-signed with unchanged records. Renewals are appended to a journal,
# which is later merged into the packet table. See `aspen.state.store.renewals`.

# Each transaction that contains renewals advances the merge by this many steps, plus `RENEWAL_MERGE_STEPS`
# for each renewal. The merge also uses this value as its batch size when it reads or deletes journal rows,
# which take one step each.
RENEWAL_MERGE_MIN_STEPS: Final = 128

# At most this many rows are indexed, sorted or skipped without yielding.
RENEWAL_BATCH_ROWS: Final = 2_048

assert KV_KEY_BYTES + 8 < LMDB_KEY_BYTES  # Some tables prefix the key with a revision or a lease ID.
# A zone table's key consists of a content ID and an owner name, in which every byte may be escaped.
assert 8 + 2 * (DNS_NAME_BYTES - 5) + 3 <= LMDB_KEY_BYTES
