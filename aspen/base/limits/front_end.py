"""Limits of the front-end workers."""

from typing import Final

# --- Processes --------------------------------------------------------------------------------

# The maximum of the setting `http_workers`.
FRONT_END_WORKERS: Final = 64
# By default, there are at most this many workers, which is more than the node process can keep up with.
FRONT_END_DEFAULT_WORKERS: Final = 16
# By default, there is at most one worker for this much available memory.
FRONT_END_MEMORY_PER_WORKER_BYTES: Final = 256 * 1_048_576
# By default, the workers start after this many successful PUTs and TLS connections in one poll interval.
FRONT_END_START_LOAD: Final = 200
# The node polls each worker at this interval.
FRONT_END_POLL_MS: Final = 1_000
# A worker is replaced if it hasn't started after this many intervals, or leaves this many polls unanswered.
FRONT_END_START_POLLS: Final = 60
FRONT_END_SILENT_POLLS: Final = 10
# The delay before a worker is replaced doubles from the minimum to the maximum while it keeps failing.
FRONT_END_RESTART_MIN_MS: Final = 100
FRONT_END_RESTART_MAX_MS: Final = 30_000
# The node's health is degraded for this long after a worker has failed.
FRONT_END_DEGRADED_MS: Final = 60_000

# --- The channel to the node ------------------------------------------------------------------

# No message is added to a datagram that has reached this size or this number of sockets.
FRONT_END_BATCH_BYTES: Final = 65_536
FRONT_END_BATCH_SOCKETS: Final = 64
# The maximum size of a datagram. The largest ones contain a certificate chain.
FRONT_END_DATAGRAM_BYTES: Final = 393_216
# The flow-control window for each direction of a tunnel.
FRONT_END_WINDOW_BYTES: Final = 65_536

# --- Connections ------------------------------------------------------------------------------

# These relations must hold however the values above are tuned.
assert FRONT_END_BATCH_BYTES + FRONT_END_WINDOW_BYTES < FRONT_END_DATAGRAM_BYTES
assert FRONT_END_RESTART_MAX_MS < FRONT_END_DEGRADED_MS  # A worker that keeps failing is always reported.
