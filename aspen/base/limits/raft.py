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

# Target size of the entries in one append message. A larger entry is sent alone.
RAFT_MESSAGE_BYTES: Final = 1_048_576

# Maximum size of an encoded Raft message.
RAFT_FRAME_BYTES: Final = 8 * 1_048_576

# The flow control window: the unacknowledged appends that the leader may have in flight to one follower.
RAFT_INFLIGHT_MESSAGES: Final = 256
RAFT_INFLIGHT_BYTES: Final = 16 * 1_048_576

# Maximum size of the committed entries that are handed to the state machine at a time.
RAFT_COMMITTED_BYTES_PER_READY: Final = 4 * 1_048_576

# --- Proposals and reads -------------------------------------------------------------------------

# At most this many writes, and this many linearizable reads, may be pending on one node.
RAFT_PENDING_PROPOSALS: int = 8_192
RAFT_PENDING_READS: int = 8_192

# Proposals are batched into one message until it has this many, or has reached this size.
RAFT_PROPOSAL_BATCH: Final = 512
RAFT_PROPOSAL_BATCH_BYTES: Final = 2 * 1_048_576

# While a leader hands over leadership, it holds forwarded proposals up to this total size.
RAFT_HELD_BYTES: int = 64 * 1_048_576

# A write times out after this long. If it was already proposed by then, it may or may not be committed.
RAFT_PROPOSE_MS: Final = 4_000

# Together, these two rules add at most this much, so that a node responds before its client gives up.
RAFT_EXTRA_WAIT_MS: Final = 5_000

# A write that has waited this long for a leader is proposed only if its client is still connected.
RAFT_CLIENT_RECHECK_MS: Final = 100

# A linearizable read times out after this long.
RAFT_READ_MS: int = 4_000

# --- Lag behind a working majority ---------------------------------------------------------------

# Members ask each other for their progress at this interval.
LAG_POLL_MS: Final = 1_000

# A member's report, and the news that a majority works, count for this long.
LAG_EVIDENCE_MS: Final = 5_000

# A node is behind if it lacks an entry that another member has had for `LAG_ALLOWED_MS`, plus the time that
# `LAG_ALLOWED_WRITES` writes take on that member. Its slowest write in `LAG_WRITE_SAMPLES` polls counts.
LAG_ALLOWED_MS: Final = 6_000
LAG_ALLOWED_WRITES: Final = 4
LAG_WRITE_SAMPLES: Final = 30

# Evidence must survive being passed on, but must expire before an election has used up the allowance.
assert 3 * LAG_POLL_MS < LAG_EVIDENCE_MS < LAG_ALLOWED_MS

# --- Whether a node is current -------------------------------------------------------------------

# A node isn't current after `CONTACT_LOST_MS` without contact with a leader, or `CONTACT_LOST_ELECTIONS` of
# its longest election timeouts if that is longer. This leaves time for an election with one split vote.
CONTACT_LOST_MS: Final = 6_500
CONTACT_LOST_ELECTIONS: Final = 2

# A node checks whether it is current at the first interval, and tells the other members at the second.
CURRENCY_POLL_MS: Final = 250
CURRENCY_ANNOUNCE_MS: Final = 1_000

# A node that isn't current ends a watch or a long poll once it has lasted this long.
STALLED_WAIT_MS: Final = 2_000

# The manual promises that a watch leaves a stalled node within ten seconds.
assert LAG_POLL_MS + max(CONTACT_LOST_MS, LAG_ALLOWED_MS) + STALLED_WAIT_MS + 2 * CURRENCY_POLL_MS <= 10_000

# --- The disk and the writer thread --------------------------------------------------------------

# The disk counts as stalled when a write or fsync takes `DISK_STALL_ELECTIONS` times the minimum election
# timeout, or `DISK_STALL_MIN_MS` if that is longer.
DISK_STALL_ELECTIONS: Final = 3
DISK_STALL_MIN_MS: Final = 2_000

# An idle node probes its disk at this interval, so that it reports a stall within five minutes.
DISK_PROBE_MS: int = 280_000

# At this interval, the writer checks that its log hasn't been deleted, and whether the store is idle.
WRITER_TICK_MS: int = 1_000

# A member with a disk fault reports it to the other members at this interval.
DISK_REPORT_MS: Final = 1_000

# While the disk is full, a failed write is retried at this interval.
RAFT_DISK_FULL_RETRY_MS: int = 500

# Before it applies commands, the writer waits up to this long for the event loop to send acknowledgements.
WRITER_YIELD_MS: Final = 5

# --- Membership ----------------------------------------------------------------------------------

# Maximum number of members, voters and learners together.
RAFT_MEMBERS: Final = 16

# Maximum length of a node name, the same as for a Linux hostname.
NODE_NAME_CHARS: Final = 64

# The highest node ID. JSON parsers may round larger numbers (RFC 8259 §6).
RAFT_NODE_ID: Final = 2**53 - 1

# The process of a removed node exits after this long, unless the node has been added again.
NODE_REMOVED_MS: Final = 60_000

# A node that lags by more entries than this for `LAG_ALLOWED_MS` isn't current.
RAFT_READY_LAG_ENTRIES: Final = 1_000

# A leader that is shutting down spends at most this long on transferring leadership.
SHUTDOWN_LEADER_TRANSFER_MS: Final = 1_000

# Default and maximum timeout of a membership change, including the time that a learner needs to catch up.
CONTROL_MS: Final = 30_000
CONTROL_MAX_MS: Final = 3_600_000

# A rejected membership change is retried with exponential backoff between these delays.
CONTROL_BACKOFF_MIN_MS: Final = 20
CONTROL_BACKOFF_MAX_MS: Final = 500

# Polling interval while a membership operation waits for a condition.
CONTROL_POLL_MS: Final = 5

# --- The log -------------------------------------------------------------------------------------

# The log is compacted by deleting whole segment files, so a segment holds only a fraction of the retained
# entries. To avoid tiny files, the entry limit of a segment is never lower than half of this value.
RAFT_COMPACT_ENTRIES: Final = 512

# Segment files are preallocated in steps of this size.
RAFT_LOG_ALLOCATE_BYTES: Final = 1_048_576

# Maximum size of the entries that are written with one fsync. A larger entry is written alone.
RAFT_LOG_RECORD_BYTES: Final = 4 * 1_048_576

# The newest entries are cached in memory, up to this number and this total size.
RAFT_LOG_CACHE_ENTRIES: Final = 4_096
RAFT_LOG_CACHE_BYTES: Final = 32 * 1_048_576

# --- Snapshots -----------------------------------------------------------------------------------

# Target size of the key-value pairs in one chunk. A larger pair is sent alone.
SNAPSHOT_CHUNK_BYTES: Final = 262_144

# Maximum size of an encoded chunk.
SNAPSHOT_FRAME_BYTES: Final = 2 * 1_048_576

# The leader *offers* a snapshot, which a lagging member then fetches. Each offer holds a read transaction
# open, so at most this many exist at a time.
SNAPSHOT_OFFERS: Final = 2

# The sender keeps this much of what it has sent, so that an interrupted transfer can resume. It exceeds what
# the stream's and the kernels' buffers can lose.
SNAPSHOT_RESUME_BYTES: Final = 24 * 1_048_576

# An offer expires if the member hasn't requested the snapshot within this time.
SNAPSHOT_REQUEST_TIMEOUT_MS: Final = 4_000

# An offer stays valid this long after its stream has ended, so that the transfer can be resumed.
SNAPSHOT_OFFER_MS: Final = 20_000

# A newer offer replaces a transfer that has received nothing for this long.
SNAPSHOT_SUPERSEDE_MS: Final = 1_000

# A member without disk space for a snapshot reports a full disk for this long.
SNAPSHOT_DISK_FULL_MS: Final = 6_000

# An interrupted transfer is resumed after this delay.
SNAPSHOT_RETRY_MS: Final = 1_000

# A transfer is abandoned after this many consecutive interruptions without progress.
SNAPSHOT_TRIES: Final = 10

# These relations must hold however the values above are tuned.
assert SNAPSHOT_CHUNK_BYTES + KV_VALUE_BYTES + KV_KEY_BYTES < SNAPSHOT_FRAME_BYTES
assert KV_VALUE_BYTES + KV_KEY_BYTES < KV_COMMAND_BYTES < RAFT_ENTRY_BYTES
assert ZONE_STAGE_BYTES < ZONE_UPDATE_BYTES < ZONE_STEP_BYTES < RAFT_ENTRY_BYTES
assert RAFT_PROPOSAL_BATCH_BYTES + RAFT_ENTRY_BYTES < RAFT_FRAME_BYTES
assert RAFT_PROPOSE_MS < 5_000  # By default, a small write gets a response within five seconds.
