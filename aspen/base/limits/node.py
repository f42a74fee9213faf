"""The node process: configuration, health, telemetry and the service manager."""

from typing import Final

# --- Logging and tracing -----------------------------------------------------------------------

# Sustained rate and burst size of the requests that one node traces through the cluster.
TRACES_PER_S: Final = 20
TRACES_BURST: Final = 100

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
# The node is unhealthy after this long without a leader. An election takes less time.
LEADERLESS_MS: Final = 15_000
# The node is degraded when it uses more than this percentage of its file descriptor limit.
FILES_WARN_PERCENT: Final = 80
# The node is degraded while it has had this many internal errors within the window.
INTERNAL_ERRORS_DEGRADED: Final = 3
INTERNAL_ERRORS_WINDOW_MS: Final = 300_000

# A scrape waits this long for a new list of problems, and a report for a scan of the services. Then they use
# the last.
PROBLEMS_REFRESH_WAIT_MS: Final = 500
# A member reports at most this many problems with the same code. One more entry stands for the rest.
PROBLEMS_PER_CODE: Final = 100
# The details in a problem's summary list at most this many examples.
PROBLEM_EXAMPLES: Final = 3

# Health reports background work that has been due for this long. A failover has two steps, the service and
# then its ALIAS, and both together must be done or reported within 30 seconds.
WORK_OVERDUE_MS: Final = 14_000
# Failed work is retried after this delay at first. Its error is cut to this length.
WORK_RETRY_MS: Final = 1_000
WORK_REASON_CHARS: Final = 200
# The extra time for a step that may take long, such as scanning all zones or querying other servers.
WORK_LONG_STEP_MS: Final = 600_000
# The leader lists this many items in its report of overdue work.
WORK_REPORTED_ITEMS: Final = 100

# --- The service manager (systemd) -------------------------------------------------------------

# Retry interval of the DNS query with which the node probes itself.
SERVICE_PROBE_RETRY_MS: Final = 100
# During a slow start or stop, the node asks systemd for at most this much more time in total.
SERVICE_MAX_EXTENSION_MS: Final = 1_800_000
# A member checks at this interval whether it still has the addresses that the membership lists for it.
OWN_ADDRESS_CHECK_MS: Final = 5_000

# --- Configuration and state files -------------------------------------------------------------

# Maximum size of a TOML configuration file. This includes joined.toml, which a node writes when it joins.
CONFIG_FILE_BYTES: Final = 1_048_576
# Maximum length of a string in a configuration file, an environment variable or a flag.
CONFIG_TEXT_CHARS: Final = 8_192
# Maximum size of all shared settings together, as JSON.
SHARED_SETTINGS_BYTES: Final = 32_768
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

# --- Garbage collection ------------------------------------------------------------------------

# Young objects are collected after this many allocations. Python's 700 are reached after only a few requests.
GC_ALLOCATIONS: Final = 10_000

# --- The spool -----------------------------------------------------------------------------------

# After this time, the rest of a zone transfer, export, backup or snapshot is written to temporary files, so
# that its read transaction can end. A spool that is out of space retries at the same interval.
SPOOL_DELAY_MS: Final = 2_000
# The total size of a spool's files.
SPOOL_BYTES: Final = 4 * 1024**3
# The files leave this much of the disk free, or as much as they take, whichever is more.
SPOOL_RESERVE_BYTES: Final = 256 * 1_048_576
