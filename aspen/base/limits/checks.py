"""Limits of health-checked addresses."""

from typing import Final

from aspen.base.limits.format import KV_VALUE_BYTES, SETTING_VALUE_BYTES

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
# The maximum size of a service's configuration in a request.
CHECK_CONFIG_BYTES: Final = 196_608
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
# The reason for a failure is truncated to this length.
CHECK_OUTPUT_CHARS: Final = 100
# At this interval, voters publish changed verdicts, and the leader acts on them.
CHECK_POLL_MS: Final = 200
# While no address is checked, the leader looks for the leftovers of removed checks at this interval.
CHECK_IDLE_POLL_MS: Final = 60_000
# Every node compares the services with the verdicts at this interval.
CHECK_COMPARE_MS: Final = 1_000
# A voter's verdicts expire this long after it last renewed them.
CHECK_LEASE_MS: Final = 10_000
# Health reports a ballot that takes this long to commit. A failover needs two more commits, so the report
# outlasts the ballot by three times its delay, up to the second time.
CHECK_SLOW_BALLOT_MS: Final = 4_000
CHECK_SLOW_REPORT_MS: Final = 30_000
# The time allowed for a voter's verdict to reach the answers of all nodes, including the update of an ALIAS.
CHECK_PROPAGATION_MS: Final = 3_000
# This many recent changes are kept for each service.
CHECK_CHANGES: Final = 50
# A request waits at most this long for the verdicts on a service's addresses.
CHECK_WAIT_MS: Final = 30_000
# The removal of a check waits at most this long for the voters to stop and the addresses to leave DNS.
CHECK_REMOVE_MS: Final = 2_000

# --- Command line -----------------------------------------------------------------------------

# `aspen service register --file` reads files of at most this size, with at most this many instances in total.
CHECK_FILE_BYTES: Final = 4_194_304
CHECK_FILE_INSTANCES: Final = 1_000

# These relations must hold however the values above are tuned.
assert CHECK_CONFIG_BYTES < SETTING_VALUE_BYTES
# All verdicts of a voter share one key. An output is ASCII, but each character may need an escape in JSON.
assert CHECK_ADDRESSES * (2 * CHECK_OUTPUT_CHARS + 200) < KV_VALUE_BYTES
# With the defaults, a dead address leaves DNS within 20 seconds, even if its probes time out.
assert CHECK_THRESHOLD * CHECK_EVERY_MS + CHECK_EVERY_MS * 2 // 5 + CHECK_PROPAGATION_MS <= 20_000
