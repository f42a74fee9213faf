"""Cluster maintenance: clocks, backups, feature levels, state hash checks and voter replacement."""

from typing import Final

# --- Clocks ------------------------------------------------------------------------------------

# Two clocks agree if they differ by less than this. If one clock changes by more than this, it has *jumped*.
CLOCK_TOLERANCE_MS: Final = 5_000
# Each member's clock is probed at this interval.
CLOCK_PROBE_MS: Final = 1_000
# A probe whose round trip takes longer than this is discarded, because its clock reading is imprecise.
CLOCK_ROUND_TRIP_MS: Final = 2_000
# If the stored time is more than this far in the future, the leader rewinds it.
CLOCK_REWIND_MS: Final = 30_000
# This is 2026-01-01 in Unix time. A clock that shows an earlier date is assumed never to have been set.
CLOCK_EARLIEST_MS: Final = 1_767_225_600_000
# The current time is saved to the data directory at this interval.
CLOCK_SAVE_MS: Final = 600_000

# --- Voter replacement and initial sync --------------------------------------------------------

# The range of `replace_after_secs`. The minimum leaves enough time for a process to restart.
REPLACE_AFTER_MIN_S: Final = 30
REPLACE_AFTER_MAX_S: Final = 30 * 86_400
# Once a voter has been unreachable for this long, the cluster status shows when it will be replaced.
REPLACE_ANNOUNCE_MS: Final = 10_000
# The leader checks for unreachable voters at this interval.
REPLACE_POLL_MS: Final = 5_000

# --- Backups -----------------------------------------------------------------------------------

# Maximum number of concurrent backups per node. Each one holds a read transaction open.
BACKUPS: Final = 1
# A restore commits this many chunks per transaction.
BACKUP_COMMIT_CHUNKS: Final = 32

# --- Feature levels ----------------------------------------------------------------------------

# The cluster's feature level is the newest set of features that all its members support.

# A member checks at this shorter interval while it supports a higher level than the cluster uses. That is
# the case in a new cluster, for example. It also does while it has no leader to publish its settings to.
CLUSTER_LEVEL_FAST_CHECK_MS: Final = 200
# While the level may still be rising, a write waits this long for it.
CLUSTER_LEVEL_WAIT_MS: Final = 5_000

# --- State hash checks -------------------------------------------------------------------------

# In a state hash check, every member hashes its replica at the same log index, and the hashes are compared.

# Default time for every member to report its hash.
HASH_CHECK_TIMEOUT_MS: Final = 30_000
# This shorter timeout applies if all the members that have not reported yet are unreachable.
HASH_CHECK_UNREACHABLE_TIMEOUT_MS: Final = 3_000
# The CLI polls for the progress of a check at this interval.
HASH_CHECK_PROGRESS_MS: Final = 1_000
# Minimum interval between repetitions of a check for members that missed it.
HASH_CHECK_REPEAT_MS: Final = 1_000
# The hashes of this many recent checks are kept.
HASH_CHECKS_KEPT: Final = 64
# The state is hashed in batches of at most this many bytes and key-value pairs. After each batch, the hashing
# thread sleeps for HASH_BATCH_SLEEP_MS to let the event loop run.
HASH_BATCH_BYTES: Final = 1_048_576
HASH_BATCH_PAIRS: Final = 512
HASH_BATCH_SLEEP_MS: Final = 0.5
# Checks run at this shorter interval while the hashes differ.
HASH_RECHECK_MS: Final = 10_000
# After computing a hash, the leader waits for at least this multiple of the computation time.
HASH_CHECK_IDLE_FACTOR: Final = 50
# A node tests at this interval whether a scan is due. If it is damaged, it also asks who is intact.
REPAIR_ROUND_MS: int = 250
# A repair waits this long for an offer, and again for the log to reach the snapshot.
REPAIR_STEP_MS: Final = 10_000
# It polls for the end of each step at this interval.
REPAIR_POLL_MS: Final = 50
# The first and the longest pause between the attempts to repair a store.
REPAIR_RETRY_MS: int = 1_000
REPAIR_RETRY_MAX_MS: Final = 60_000
