"""The node process: configuration, health, telemetry and the service manager."""

from typing import Final

# --- Logging and tracing -----------------------------------------------------------------------

# Minimum length of a secret that is redacted from the log. Shorter secrets could be ordinary words.
LOG_SECRET_CHARS: Final = 8
# A client's request ID is ignored if it is longer than this.
REQUEST_ID_CHARS: Final = 64
# Sustained rate and burst size of the requests that one node traces through the cluster.
TRACES_PER_S: Final = 20
TRACES_BURST: Final = 100
# The ID of a traced request can arrive before the Raft log entry that it belongs to. At most this many IDs
# are buffered until their entries arrive.
TRACES_WAITING: Final = 1_024
# By default, operations that take longer than this are logged as slow.
SLOW_OPERATION_MS: Final = 1_000
# Sustained rate and burst size of the slow log.
SLOW_LINES_PER_S: Final = 5
SLOW_LINES_BURST: Final = 50

# --- Profiling ---------------------------------------------------------------------------------

# Maximum and default duration of a profile.
PROFILE_MAX_MS: Final = 60_000
PROFILE_DEFAULT_MS: Final = 5_000
# Stacks are sampled at this interval.
PROFILE_INTERVAL_MS: Final = 5
# Maximum number of frames per stack, counted from the innermost.
PROFILE_FRAMES: Final = 64
# Timeout for fetching another member's profile, in addition to the duration of the profile.
PROFILE_FETCH_TIMEOUT_MS: Final = 15_000
# Maximum size of a profile sent between members.
PROFILE_BYTES: Final = 32 * 1_048_576
# Maximum number of distinct stacks in a profile. For further stacks, only the innermost frame is kept.
PROFILE_STACKS: Final = 20_000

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
# A background loop that has failed restarts after this pause.
BACKGROUND_RESTART_MS: Final = 1_000
# Maximum number of zones that a health check names in its message. It only counts the rest.
HEALTH_ZONES: Final = 10
# The checks run at this interval, so that status changes get logged.
HEALTH_POLL_MS: Final = 5_000

# A member that hasn't reported its problems within this time counts as unreachable.
PROBLEMS_MEMBER_TIMEOUT_MS: Final = 2_500
# A list is reused for this long, which bounds the work that callers can cause on the other members.
PROBLEMS_REUSE_MS: Final = 500
# A scrape waits this long for a new list, and a report for a scan of the services. Then they use the last.
PROBLEMS_REFRESH_WAIT_MS: Final = 500
# After more changes to keys than this, a member reads all services, rather than those that have changed.
PROBLEMS_FOLLOWED_CHANGES: Final = 2_000
# A member reports at most this many problems with the same code. One more entry stands for the rest.
PROBLEMS_PER_CODE: Final = 100
# The details in a problem's summary have at most this length, and list at most this many examples.
PROBLEM_DETAILS_CHARS: Final = 500
PROBLEM_EXAMPLES: Final = 3
# Backups have stopped after twice their usual interval, but not before this time.
BACKUP_OVERDUE_MS: Final = 2 * 86_400_000
# The usual interval is taken from this many days with a backup.
BACKUP_REMEMBERED_DAYS: Final = 8

# Health reports background work that has been due for this long. A failover has two steps, the service and
# then its ALIAS, and both together must be done or reported within 30 seconds.
WORK_OVERDUE_MS: Final = 14_000
# Failed work is retried after this delay, which doubles up to the maximum. Its error is cut to this length.
WORK_RETRY_MS: Final = 1_000
WORK_RETRY_MAX_MS: Final = 60_000
WORK_REASON_CHARS: Final = 200
# A task waits this long for slow items, and then leaves them to finish in the background.
WORK_PATIENCE_MS: Final = 1_000
# This many slow items of a task don't count towards its concurrency.
WORK_SLOW_ITEMS: Final = 8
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
# During a slow start or stop, the node asks systemd for more time at this interval. Each request extends the
# timeout by twice the interval.
SERVICE_EXTEND_MS: Final = 5_000
# Maximum total extension for a start or a stop.
SERVICE_MAX_EXTENSION_MS: Final = 1_800_000
# Maximum number of addresses in one setting, such as `host` or `http_addr`.
LISTEN_ADDRESSES: Final = 16
# Maximum total extension while waiting for a listen address to be assigned to the machine.
ADDRESS_MAX_EXTENSION_MS: Final = 120_000
# While a listen address is missing, the node polls for it and logs a warning at these intervals.
ADDRESS_POLL_MS: Final = 500
ADDRESS_LOG_MS: Final = 60_000
# A member checks at this interval whether it still has the addresses that the membership lists for it.
OWN_ADDRESS_CHECK_MS: Final = 5_000
# Maximum size of the file in which a member records those addresses.
OWN_ADDRESSES_FILE_BYTES: Final = 16_384

# A starting node waits this long for its peers' host names to resolve, to learn whether it needs IPv6.
PEER_FAMILY_LOOKUP_MS: Final = 1_000

# A node checks its listen addresses and its links to the other members at this interval.
CONNECTIVITY_POLL_MS: Final = 2_000
# It reports a direct link that has had no TCP connection for this long.
TCP_MISSING_MS: Final = 10_000

# --- Configuration and state files -------------------------------------------------------------

# Maximum size of a TOML configuration file. This includes joined.toml, which a node writes when it joins.
CONFIG_FILE_BYTES: Final = 1_048_576
# Maximum length of a string in a configuration file, an environment variable or a flag.
CONFIG_TEXT_CHARS: Final = 8_192
# Maximum size of all shared settings together, as JSON.
SHARED_SETTINGS_BYTES: Final = 32_768
# The largest number in a shared setting. Its reciprocal is the smallest one above 0.
SHARED_SETTINGS_NUMBER: Final = 10**12
# How often a change of the shared settings is tried while other clients change them too.
SHARED_SETTINGS_ATTEMPTS: Final = 8
# How many keys and packets `aspen config set` reads at most, to say what a value would publish or delete.
SHARED_SETTINGS_KEYS_READ: Final = 100
SHARED_SETTINGS_PACKETS_READ: Final = 2_000
# How long `aspen config` waits for a member to apply the latest change, and for its whole answer.
SHARED_SETTINGS_CATCH_UP_MS: Final = 1_500
SHARED_SETTINGS_MEMBER_TIMEOUT_MS: Final = 2_500
# Maximum number of components in a dotted TOML key. Parsing time is quadratic in that number.
CONFIG_KEY_PARTS: Final = 64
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
# A listener that is waiting for its requests checks them at this interval.
SHUTDOWN_POLL_MS: Final = 10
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
# A process that has nothing to do uses the CPU for less than this share of a sleep, mainly to wake up.
PACE_IDLE_SHARE: Final = 0.25

# --- Garbage collection ------------------------------------------------------------------------

# Young objects are collected after this many allocations. Python's 700 are reached after only a few requests.
GC_ALLOCATIONS: Final = 10_000
# All objects are collected at this interval, or less often if that would take more than this share of a CPU.
GC_INTERVAL_MS: Final = 60_000
GC_CPU_SHARE: Final = 0.001

# --- Identity key rotation ---------------------------------------------------------------------

# The CLI waits this long for a node to restart with its new key.
ROTATION_MS: Final = 60_000
# After the restart, the node retries replacing its old key in the membership at this interval.
IDENTITY_RETRY_MS: Final = 1_000
# The restart is delayed by this long, so that the HTTP response can be sent first.
RESTART_PAUSE_MS: Final = 500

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
