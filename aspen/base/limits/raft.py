"""Limits for Raft: replication, the log, membership changes and snapshots."""

from typing import Final

from aspen.base.limits.format import (
    KV_COMMAND_BYTES,
    KV_KEY_BYTES,
    KV_VALUE_BYTES,
    ZONE_STAGE_BYTES,
    ZONE_STEP_BYTES,
    ZONE_UPDATE_BYTES,
)

# --- Replication ---------------------------------------------------------------------------------

# Maximum size of a log entry. It exceeds the size limit of every command (see the assertions below).
RAFT_ENTRY_BYTES: Final = 4 * 1_048_576

# Maximum size of an encoded Raft message.
RAFT_FRAME_BYTES: Final = 8 * 1_048_576

# Maximum size of the committed entries that are handed to the state machine at a time.
RAFT_COMMITTED_BYTES_PER_READY: Final = 4 * 1_048_576

# --- Proposals and reads -------------------------------------------------------------------------

# At most this many writes, and this many linearizable reads, may be pending on one node.
RAFT_PENDING_PROPOSALS: int = 8_192
RAFT_PENDING_READS: int = 8_192

# A write times out after this long. If it was already proposed by then, it may or may not be committed.
RAFT_PROPOSE_MS: Final = 4_000

# Long election timeouts and large commands extend the time limits of writes and reads by at most this much,
# so that a node responds before its client gives up.
RAFT_EXTRA_WAIT_MS: Final = 5_000

# A linearizable read times out after this long.
RAFT_READ_MS: int = 4_000

# --- Lag behind a working majority ---------------------------------------------------------------

# Members ask each other for their progress at this interval.
LAG_POLL_MS: Final = 1_000

# A node is behind if it lacks an entry that another member has had for this long, plus the time that a few
# writes take on that member.
LAG_ALLOWED_MS: Final = 6_000

# --- Whether a node is current -------------------------------------------------------------------

# A node that isn't current ends a watch or a long poll once it has lasted this long.
STALLED_WAIT_MS: Final = 2_000

# --- Membership ----------------------------------------------------------------------------------

# Maximum number of members, voters and learners together.
RAFT_MEMBERS: Final = 16

# Maximum length of a node name, the same as for a Linux hostname.
NODE_NAME_CHARS: Final = 64

# The highest node ID. JSON parsers may round larger numbers (RFC 8259 §6).
RAFT_NODE_ID: Final = 2**53 - 1

# Default and maximum timeout of a membership change, including the time that a learner needs to catch up.
CONTROL_MS: Final = 30_000
CONTROL_MAX_MS: Final = 3_600_000

# A rejected membership change is retried with exponential backoff, up to this delay.
CONTROL_BACKOFF_MAX_MS: Final = 500

# Polling interval while a membership operation waits for a condition.
CONTROL_POLL_MS: Final = 5

# --- The log -------------------------------------------------------------------------------------

# Maximum size of the entries that are written with one fsync. A larger entry is written alone.
RAFT_LOG_RECORD_BYTES: Final = 4 * 1_048_576

# --- Snapshots -----------------------------------------------------------------------------------

# Target size of the key-value pairs in one chunk. A larger pair is sent alone.
SNAPSHOT_CHUNK_BYTES: Final = 262_144

# Maximum size of an encoded chunk.
SNAPSHOT_FRAME_BYTES: Final = 2 * 1_048_576

# These relations must hold however the values above are tuned.
assert SNAPSHOT_CHUNK_BYTES + KV_VALUE_BYTES + KV_KEY_BYTES < SNAPSHOT_FRAME_BYTES
assert KV_VALUE_BYTES + KV_KEY_BYTES < KV_COMMAND_BYTES < RAFT_ENTRY_BYTES
assert ZONE_STAGE_BYTES < ZONE_UPDATE_BYTES < ZONE_STEP_BYTES < RAFT_ENTRY_BYTES
assert RAFT_PROPOSE_MS < 5_000  # By default, a small write gets a response within five seconds.
