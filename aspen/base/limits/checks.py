"""Limits of health-checked addresses."""

from typing import Final

# --- Configuration ----------------------------------------------------------------------------

# The default interval between two probes of an address, and its range.
CHECK_EVERY_MS: Final = 5_000
CHECK_EVERY_MIN_MS: Final = 200
CHECK_EVERY_MAX_MS: Final = 3_600_000
# A probe may take at most this long. Together with `CHECK_PROBES_PER_S`, this bounds the open connections.
CHECK_TIMEOUT_MAX_MS: Final = 5_000
# By default, a voter changes its verdict after this many consecutive results. The second is the maximum.
CHECK_THRESHOLD: Final = 3
CHECK_THRESHOLD_MAX: Final = 100
# The default TTL of the DNS records of checked addresses.
CHECK_TTL_S: Final = 30
# The cluster checks at most this many addresses in total.
CHECK_ADDRESSES: Final = 2_000
# Each voter starts at most this many probes per second, because they run in the same process as Raft. That
# allows for 600 addresses at the default interval.
CHECK_PROBES_PER_S: Final = 120

# --- Probes and verdicts ----------------------------------------------------------------------

# A probe searches this much of a response body for the expected text.
CHECK_BODY_BYTES: Final = 65_536
# It reads at most this much of a response. That leaves room for the 300 KiB of headers that curl accepts.
CHECK_RESPONSE_BYTES: Final = 524_288
# The check of an instance that registers itself follows at most this many redirects.
CHECK_REDIRECTS: Final = 10
# A process that registers instances runs at most this many of their commands at a time.
CHECK_COMMANDS: Final = 64
# After a silence of this length, a node reports that failover has stopped, and its verdicts are void.
CHECK_OUTAGE_MS: Final = 10_000
# At this interval, voters publish changed verdicts, and the leader acts on them.
CHECK_POLL_MS: Final = 200
# While no address is checked, the leader looks for the leftovers of removed checks at this interval.
CHECK_IDLE_POLL_MS: Final = 60_000
# This many recent changes are kept for each service.
CHECK_CHANGES: Final = 50
# A request waits at most this long for the verdicts on a service's addresses.
CHECK_WAIT_MS: Final = 30_000

# --- Command line -----------------------------------------------------------------------------

# `aspen service register --file` reads files of at most this size, with at most this many instances in total.
CHECK_FILE_BYTES: Final = 4_194_304
CHECK_FILE_INSTANCES: Final = 1_000
