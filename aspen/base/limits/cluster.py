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

# --- Backups -----------------------------------------------------------------------------------

# Maximum number of concurrent backups per node. Each one holds a read transaction open.
BACKUPS: Final = 1

# --- Feature levels ----------------------------------------------------------------------------

# The cluster's feature level is the newest set of features that all its members support.

# A member checks at this shorter interval while it supports a higher level than the cluster uses. That is
# the case in a new cluster, for example. It also does while it has no leader to publish its settings to.
CLUSTER_LEVEL_FAST_CHECK_MS: Final = 200

# --- State hash checks -------------------------------------------------------------------------

# In a state hash check, every member hashes its replica at the same log index, and the hashes are compared.

# Default time for every member to report its hash.
HASH_CHECK_TIMEOUT_MS: Final = 30_000
# This shorter timeout applies if all the members that have not reported yet are unreachable.
HASH_CHECK_UNREACHABLE_TIMEOUT_MS: Final = 3_000
# The hashes of this many recent checks are kept.
HASH_CHECKS_KEPT: Final = 64
# After computing a hash, the leader waits for at least this multiple of the computation time.
HASH_CHECK_IDLE_FACTOR: Final = 50
# The repair of a store waits this long for an offer, and again for the log to reach the snapshot.
REPAIR_STEP_MS: Final = 10_000
# It polls for the end of each step at this interval.
REPAIR_POLL_MS: Final = 50
