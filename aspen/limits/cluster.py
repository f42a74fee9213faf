"""Cluster maintenance: clocks, backups, feature levels, state hash checks and voter replacement."""

from typing import Final

from aspen.limits.raft import SNAPSHOT_FRAME_BYTES

CLOCK_DIFFERENCE_MS: Final = 5_000  # two clocks agree if they differ by less; a larger step is a jump
CLOCK_TICK_MS: Final = 100  # between two updates of the time that DNS workers use
CLOCK_PROBE_MS: Final = 1_000  # between two readings of a member's clock
CLOCK_ROUND_TRIP_MS: Final = 2_000  # a reading that took longer is too imprecise, and is discarded
CLOCK_READING_MS: Final = 3_600_000  # an unreachable member's last reading counts for this long
CLOCK_DISSENT_MS: Final = 10_000  # or only for this long, if it disagrees with the cluster's time
CLOCK_HANDOVER_MS: Final = 5_000  # between two attempts of a leader with a wrong clock to hand over
CLOCK_REPAIR_MS: Final = 250  # between two checks of the leader for a stored time in the future
CLOCK_REWIND_MS: Final = 30_000  # a stored time that is further ahead is set back
CLOCK_EARLIEST_MS: Final = 1_767_225_600_000  # 2026-01-01; a clock that shows an earlier date was never set
CLOCK_SAVE_MS: Final = 600_000  # between two writes of the current time to the data directory
CLOCK_DOWNTIME_MS: Final = 2 * CLOCK_SAVE_MS  # a longer gap before a start is treated as a jump
CLOCK_JUMPS: Final = 64  # forward jumps that are remembered; beyond that, the oldest two are merged
CLOCK_SETTLE_MS: Final = 86_400_000  # key rollovers pause for at most this long after a forward jump
REPLACE_AFTER_MIN_S: Final = 30  # a process needs some seconds to start again
REPLACE_AFTER_MAX_S: Final = 30 * 86_400
REPLACE_TELL_MS: Final = 10_000  # then the status tells when a silent voter is replaced
REPLACE_LOOK_MS: Final = 5_000  # between two checks for silent voters
INITIAL_SYNC_RETRY_MS: Final = 20  # A node without data waits this long before it repeats a failed barrier.
BACKUP_HEADER_BYTES: Final = 65_536  # first and last frame of a backup
BACKUP_CHUNK_BYTES: Final = SNAPSHOT_FRAME_BYTES  # a chunk, compressed or not
BACKUPS: Final = 1  # sent by a node at the same time: each holds a read transaction open
BACKUP_READ_BYTES: Final = 262_144  # read from a file at a time
BACKUP_COMMIT_CHUNKS: Final = 32  # of a backup restored in one transaction
CLUSTER_LEVEL_CHECK_MS: Final = 5_000  # between two checks whether all members know newer commands
CLUSTER_LEVEL_WAIT_MS: Final = 5_000  # for that, before a zone isn't signed because of it
CLUSTER_LEVEL_RISE_MS: Final = 200  # … while the cluster's level is below this member's, as in a new cluster
CHECKPOINT_MS: Final = 30_000  # for every member to report its hash
CHECKPOINT_UNREACHED_MS: Final = 3_000  # … for members without a connection to the node that was asked
CHECKPOINT_LOOK_MS: Final = 1_000  # between two reports to a client that waits
CHECKPOINT_REPEAT_MS: Final = 1_000  # A check repeats its checkpoint at most this often.
CHECKPOINTS_KEPT: Final = 64
CHECKPOINT_BATCH_BYTES: Final = 1_048_576  # A batch of pairs ends early at this size.
CHECKPOINT_BATCH_PAIRS: Final = 512  # hashed before other tasks have their turn
CHECKPOINT_PAUSE_MS: Final = 0.5
HASH_CHECK_INTERVAL_S: Final = 300  # The default time between two periodic state hash checks.
HASH_CHECK_INTERVAL_MAX_S: Final = 30 * 86_400
HASH_RECHECK_MS: Final = 10_000  # The interval while hashes differ.
HASH_CHECK_IDLE_FACTOR: Final = 50  # After a hash, the leader waits at least 50 times as long as it took.
HASH_CHECK_POLL_MS: Final = 500  # The leader tests this often whether a check is due.
