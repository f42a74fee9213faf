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
# A worker that has ended its service is killed unless it exits within this time.
FRONT_END_EXIT_MS: Final = 200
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
# At most this many datagrams are read from a channel in one iteration of the event loop.
FRONT_END_READ_DATAGRAMS: Final = 8
# The workers stop accepting while the sockets on their way to the node reach this share of the file limit.
FRONT_END_TRANSIT_FILE_SHARE: Final = 1 / 8
# If the kernel allows no more sockets in transit, the sender tries again at this interval.
FRONT_END_RETRY_MS: Final = 20
# The flow-control window for each direction of a tunnel.
FRONT_END_WINDOW_BYTES: Final = 65_536

# --- Connections ------------------------------------------------------------------------------

# A worker counts as busy while it has this many handshakes and unanswered PUTs.
FRONT_END_BUSY_CLIENTS: Final = 12
# For a proxy, it counts as busy while it has this many unanswered PUTs.
FRONT_END_BUSY_PROXY_PUTS: Final = 3
# A worker recognizes this many recent clients behind proxies.
FRONT_END_PROXIED_CLIENTS: Final = 128
# A busy worker collects the PUTs of new connections for this long before it sends them to the node.
FRONT_END_HOLD_MS: Final = 10
# It sends them earlier whenever it has verified this many PUTs.
FRONT_END_HOLD_PUTS: Final = 32
# PUTs that aren't held are sent at the end of an iteration of the event loop, or once there are this many.
FRONT_END_FLUSH_PUTS: Final = 8
# A poll lowers the workers' limit per client for at most this many clients.
FRONT_END_POLL_CLIENTS: Final = 1_024
# If the body of a PUT takes longer than this to arrive, the connection is passed on to the node.
FRONT_END_BODY_MS: Final = 1_000
# A worker waits for at most this many clients to close a connection that the node has closed.
FRONT_END_CLOSING: Final = 1_024
# Those connections may use at most this share of the file limit.
FRONT_END_CLOSING_FILE_SHARE: Final = 1 / 16
# The node hands a connection without TLS to a worker after this many consecutive PUTs of packets.
FRONT_END_HANDOVER_PUTS: Final = 16

# These relations must hold however the values above are tuned.
assert FRONT_END_BATCH_BYTES + FRONT_END_WINDOW_BYTES < FRONT_END_DATAGRAM_BYTES
assert FRONT_END_RESTART_MAX_MS < FRONT_END_DEGRADED_MS  # A worker that keeps failing is always reported.
