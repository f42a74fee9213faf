"""The node process: configuration, health, telemetry and the service manager."""

from typing import Final

# --- Logging and tracing -----------------------------------------------------------------------

# Sustained rate and burst size of the requests that one node traces through the cluster.
TRACES_PER_S: Final = 20
TRACES_BURST: Final = 100
# Sustained rate and burst size of the slow log.
SLOW_LINES_PER_S: Final = 5
SLOW_LINES_BURST: Final = 50

# --- Profiling ---------------------------------------------------------------------------------

# Maximum and default duration of a profile.
PROFILE_MAX_MS: Final = 60_000
PROFILE_DEFAULT_MS: Final = 5_000
# Timeout for fetching another member's profile, in addition to the duration of the profile.
PROFILE_FETCH_TIMEOUT_MS: Final = 15_000

# --- Health checks -----------------------------------------------------------------------------

# The writer is considered stuck if one transaction takes longer than this.
WRITER_STUCK_MS: Final = 60_000
# The node is degraded when the disk or the LMDB map is fuller than the first percentage, and unhealthy when
# it is fuller than the second.
DISK_WARN_PERCENT: Final = 80
DISK_UNHEALTHY_PERCENT: Final = 95
# The node is degraded when its certificate expires within 14 days or within a quarter of its lifetime,
# whichever is shorter. ACME renews earlier, when a third of the lifetime remains.
CERTIFICATE_WARN_S: Final = 14 * 86_400
CERTIFICATE_WARN_FRACTION: Final = 1 / 4
# The node is unhealthy after this long without a leader. An election takes less time.
LEADERLESS_MS: Final = 15_000
# The node is degraded when it uses more than the first percentage of its file descriptor limit, and unhealthy
# when it uses more than the second.
FILES_WARN_PERCENT: Final = 80
FILES_UNHEALTHY_PERCENT: Final = 95
# The node is degraded while it has had this many internal errors within the window.
INTERNAL_ERRORS_DEGRADED: Final = 3
INTERNAL_ERRORS_WINDOW_MS: Final = 300_000

# A member that hasn't reported its problems within this time counts as unreachable.
PROBLEMS_MEMBER_TIMEOUT_MS: Final = 2_500
# A list is reused for this long, which bounds the work that callers can cause on the other members.
PROBLEMS_REUSE_MS: Final = 500
# A scrape waits this long for a new list, and a report for a scan of the services. Then they use the last.
PROBLEMS_REFRESH_WAIT_MS: Final = 500
# A member reports at most this many problems with the same code. One more entry stands for the rest.
PROBLEMS_PER_CODE: Final = 100
# The details in a problem's summary have at most this length, and list at most this many examples.
PROBLEM_DETAILS_CHARS: Final = 500
PROBLEM_EXAMPLES: Final = 3

# Health reports background work that has been due for this long. A failover has two steps, the service and
# then its ALIAS, and both together must be done or reported within 30 seconds.
WORK_OVERDUE_MS: Final = 14_000
# Failed work is retried after this delay, which doubles up to the maximum. Its error is cut to this length.
WORK_RETRY_MS: Final = 1_000
WORK_RETRY_MAX_MS: Final = 60_000
WORK_REASON_CHARS: Final = 200
# A task waits this long for slow items, and then leaves them to finish in the background.
WORK_PATIENCE_MS: Final = 1_000
# The extra time for a step that may take long, such as scanning all zones or querying other servers.
WORK_LONG_STEP_MS: Final = 600_000
# The leader replicates its report of overdue work at most this often, and lists this many items in it.
WORK_REPORT_MS: Final = 5_000
WORK_REPORTED_ITEMS: Final = 100

# --- The service manager (systemd) -------------------------------------------------------------

# Timeout and retry interval of the DNS query with which the node probes itself.
SERVICE_PROBE_MS: Final = 1_000
SERVICE_PROBE_RETRY_MS: Final = 100
# The status line is updated at this interval.
SERVICE_STATUS_MS: Final = 1_000
# Maximum total extension for a start or a stop.
SERVICE_MAX_EXTENSION_MS: Final = 1_800_000
# Maximum number of addresses in one setting, such as `host` or `http_addr`.
LISTEN_ADDRESSES: Final = 16
# A member checks at this interval whether it still has the addresses that the membership lists for it.
OWN_ADDRESS_CHECK_MS: Final = 5_000

# --- Configuration and state files -------------------------------------------------------------

# Maximum size of a TOML configuration file. This includes joined.toml, which a node writes when it joins.
CONFIG_FILE_BYTES: Final = 1_048_576
# Maximum length of a string in a configuration file, an environment variable or a flag.
CONFIG_TEXT_CHARS: Final = 8_192
# Maximum size of all shared settings together, as JSON.
SHARED_SETTINGS_BYTES: Final = 32_768
# How many keys and packets `aspen config set` reads at most, to say what a value would publish or delete.
SHARED_SETTINGS_KEYS_READ: Final = 100
SHARED_SETTINGS_PACKETS_READ: Final = 2_000
# An error message lists at most this many similar problems, and counts the rest.
CONFIG_PROBLEMS_LISTED: Final = 10
# Values are truncated to this length in messages.
CONFIG_SHOWN_CHARS: Final = 400
# Maximum number of extra cluster secrets, and of extra admin tokens, that a node accepts during a rotation.
SECRETS_ACCEPTED: Final = 4
# Maximum size of a file that contains a secret.
SECRET_FILE_BYTES: Final = 4_096
# Maximum size of a state file that the node keeps outside its store.
STATE_FILE_BYTES: Final = 1_048_576

# --- Scheduling and shutdown -------------------------------------------------------------------

# On shutdown, the requests in progress on all listeners together get this long to finish.
SHUTDOWN_MS: Final = 5_000
# A node that was removed, or whose disk is stalled, exits after this long even if its store hasn't closed.
# The stop timeouts of the systemd units, the Compose file and the Helm chart must be longer.
SHUTDOWN_FORCED_MS: Final = 20_000
# A long task looks for other work after every PACE_SLICE_MS, and sleeps while there is some. It sleeps no
# longer than it has worked, up to PACE_MAX_SLEEP_MS, plus up to PACE_SAVED_MS that earlier sleeps left over.
PACE_SLICE_MS: Final = 1
PACE_MAX_SLEEP_MS: Final = 250
PACE_SAVED_MS: Final = 5

# An event loop that has nothing to do takes less than this to poll.
PACE_IDLE_US: Final = 100

# --- Garbage collection ------------------------------------------------------------------------

# Young objects are collected after this many allocations. Python's 700 are reached after only a few requests.
GC_ALLOCATIONS: Final = 10_000

# --- Identity key rotation ---------------------------------------------------------------------

# For the dashboard's charts, a node samples a few metrics at this interval, and keeps five minutes of them.
METRICS_HISTORY_INTERVAL_MS: Final = 2_000
METRICS_HISTORY_SAMPLES: Final = 151

# --- The spool -----------------------------------------------------------------------------------

# After this time, the rest of a zone transfer, export, backup or snapshot is written to temporary files, so
# that its read transaction can end. A spool that is out of space retries at the same interval.
SPOOL_DELAY_MS: Final = 2_000
# The total size of these files, and the size at which a new one is started.
SPOOL_BYTES: Final = 4 * 1024**3
SPOOL_FILE_BYTES: Final = 32 * 1_048_576
# They leave this much of the disk free, or as much as they take, whichever is more.
SPOOL_RESERVE_BYTES: Final = 256 * 1_048_576
