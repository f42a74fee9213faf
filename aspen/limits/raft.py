"""Raft: replication, the log, membership changes and snapshots."""

from typing import Final

from aspen.limits.format import (
    KV_COMMAND_BYTES,
    KV_KEY_BYTES,
    KV_VALUE_BYTES,
    ZONE_STAGE_BYTES,
    ZONE_STEP_BYTES,
    ZONE_UPDATE_BYTES,
)

RAFT_ENTRY_BYTES: Final = 4 * 1_048_576  # above the limits of all commands (see the end)
RAFT_MESSAGE_BYTES: Final = 1_048_576  # target size of one MsgApp's entries (a larger entry is sent alone)
RAFT_FRAME_BYTES: Final = 8 * 1_048_576
RAFT_INFLIGHT_MESSAGES: Final = 256
RAFT_INFLIGHT_BYTES: Final = 16 * 1_048_576
RAFT_UNCOMMITTED_BYTES: Final = 64 * 1_048_576
RAFT_COMMITTED_BYTES_PER_READY: Final = 4 * 1_048_576
RAFT_PENDING_PROPOSALS: Final = 8_192  # waiting for their outcome on one node
RAFT_PENDING_READS: Final = 8_192
RAFT_COMMIT_NOTICE_MS: Final = 5  # until a follower is told the commit index, if no append tells it before
RAFT_COMMIT_ASKED_MS: Final = 1_000  # followers that have asked for something meanwhile are told at once
# At most this many appends wait for the disk; then heartbeats wait too. So it must be more than a busy node
# produces during one slow sync. The limits on uncommitted and in-flight bytes bound their size.
RAFT_BATCHES_IN_FLIGHT: Final = 8_192
DISK_STALL_ELECTIONS: Final = 3  # A write or sync that takes this many minimum election timeouts is a stall.
DISK_STALL_MIN_MS: Final = 2_000  # A shorter one never is, however short the election timeout.
DISK_PROBE_MS: Final = 5_000  # An idle node tests its disk this often.
DISK_REPORT_MS: Final = 1_000  # A member repeats the report of its disk fault this often.
WRITER_APPLY_MS: Final = 500  # for the commands of one transaction; the next one applies the others
WRITER_YIELD_MS: Final = 5  # for the event loop to send acknowledgements before commands are applied
RAFT_PROPOSE_MS: Final = 4_000  # then the outcome of a write is unknown
PROPOSAL_REASON_CHARS: Final = 200  # length of a leader's reason for refusing a command
RAFT_READ_MS: Final = 4_000
RAFT_READ_RETRY_MS: Final = 500  # before an unanswered ReadIndex request is repeated
RAFT_ROOM_RETRY_MS: Final = 500  # between two attempts to write while the disk is full
RAFT_ASKED_AGAIN_MS: Final = 100  # waited for a leader; then the client must still be connected
RAFT_MAX_PROPOSALS_PER_TURN: Final = 512
RAFT_MEMBERS: Final = 16
NODE_NAME_CHARS: Final = 64  # as of a host's name on Linux
RAFT_NODE_ID: Final = 2**53 - 1  # the highest; JSON readers may round larger numbers (RFC 8259 §6)
RAFT_REMOVED_MEMBERS: Final = 64  # keys of former members remembered, to tell them that they were removed
RAFT_REMOVED_GRACE_MS: Final = 1_000  # a removed member stays connected, to receive its removal by the log
RAFT_REMOVED_VOTES_MS: Final = 10_000  # a removed member still votes: others may not know of it yet
NODE_REMOVED_MS: Final = 60_000  # then the process of a removed node ends, unless it was added again
RAFT_READY_LAG_ENTRIES: Final = 1_000  # a node further behind is not ready for traffic
STEP_ASIDE_MS: Final = 1_000  # for a leader that stops to hand over
CONTROL_MS: Final = 30_000  # for a membership change, including the time that a learner needs to catch up
CONTROL_LOOK_MS: Final = 1_000  # then `aspen cluster` tells what a change waits for
CONTROL_MAX_MS: Final = 3_600_000
CONTROL_PAUSE_MIN_MS: Final = 20  # before a refused change is tried again; doubles
CONTROL_PAUSE_MAX_MS: Final = 500
CONTROL_POLL_MS: Final = 5  # between two checks of a condition that is waited for
RAFT_CATCH_UP_ENTRIES: Final = 1_000  # a learner further behind can't become a voter yet
RAFT_LOG_KEEP_ENTRIES: Final = 20_000  # applied entries kept for members that are behind
RAFT_LOG_KEEP_BYTES: Final = 256 * 1_048_576  # … or fewer, if the log needs more disk space than this
RAFT_COMPACT_ENTRIES: Final = 512  # minimum in two files of the log, which is compacted by whole files
RAFT_LOG_SEGMENT_BYTES: Final = 16 * 1_048_576  # size at which a new file of the log begins
RAFT_LOG_ALLOCATE_BYTES: Final = 1_048_576  # by which a file of the log grows
RAFT_LOG_RECORD_BYTES: Final = 4 * 1_048_576  # entries written with one sync (a larger one is written alone)
RAFT_LOG_CACHE_ENTRIES: Final = 4_096  # newest entries kept in memory
RAFT_LOG_CACHE_BYTES: Final = 32 * 1_048_576
SNAPSHOT_CHUNK_BYTES: Final = 262_144  # pairs in one chunk; a larger pair is sent alone
SNAPSHOT_FRAME_BYTES: Final = 2 * 1_048_576
SNAPSHOT_OFFERS: Final = 2  # read transactions held open for members that fetch a snapshot
SNAPSHOT_ASK_MS: Final = 4_000  # An offer ends if the member hasn't asked for it within this time.
SNAPSHOT_OFFER_MS: Final = 20_000  # An offer stays this long after its stream has ended, for a resumption.
SNAPSHOT_STREAM_IDLE_MS: Final = 60_000  # An offer ends if its open stream takes no chunk for this long.
SNAPSHOT_SUPERSEDE_MS: Final = 1_000  # A newer offer replaces a transfer that gets no chunk for this long.
SNAPSHOT_NO_ROOM_MS: Final = 6_000  # A member without room for a snapshot reports a full disk for this long.
SNAPSHOT_RETRY_MS: Final = 1_000  # before an interrupted transfer continues
SNAPSHOT_TRIES: Final = 10  # interruptions without a chunk between them; then the transfer is given up
SNAPSHOT_PROGRESS_MS: Final = 2_000  # between two log entries about a transfer's progress

# These relations must hold however the values above are tuned.
assert SNAPSHOT_CHUNK_BYTES + KV_VALUE_BYTES + KV_KEY_BYTES < SNAPSHOT_FRAME_BYTES
assert KV_VALUE_BYTES + KV_KEY_BYTES < KV_COMMAND_BYTES < RAFT_ENTRY_BYTES
assert ZONE_STAGE_BYTES < ZONE_UPDATE_BYTES < ZONE_STEP_BYTES < RAFT_ENTRY_BYTES
assert RAFT_PROPOSE_MS < 5_000  # a client hears within five seconds
