"""Timeouts and size limits of the HTTP client and the command line."""

from typing import Final

# --- the HTTP client ------------------------------------------------------------------------------

# These are the default timeouts for establishing a connection and for a whole request.
CLIENT_CONNECT_MS: Final = 3_000
CLIENT_REQUEST_MS: Final = 10_000

# The asyncio client has at most this many requests open at one node, and queues the others. Watches, long
# polls and renewals don't count, and never wait.
CLIENT_OPEN_REQUESTS: Final = 100

# Of several nodes, a command tries last those that don't answer a probe within this time.
CLIENT_PROBE_MS: Final = 2_000

# A stream is considered broken after this long without data.
CLIENT_IDLE_TIMEOUT_MS: Final = 30_000

# A watch uses this shorter idle timeout if its client can fail over.
CLIENT_WATCH_IDLE_TIMEOUT_MS: Final = 20_000

# Such a client also has the kernel probe an idle connection at this interval. After this many probes without
# a reply, the machine counts as gone.
CLIENT_KEEPALIVE_S: Final = 1
CLIENT_KEEPALIVE_PROBES: Final = 4

# A host name is looked up again after this time, and after a failure of a node, but not within the minimum.
CLIENT_LOOKUP_MS: Final = 30_000
CLIENT_LOOKUP_MIN_MS: Final = 1_000

# The backoff between retries starts at the minimum and doubles up to the maximum.
CLIENT_RETRY_MIN_MS: Final = 20
CLIENT_RETRY_MAX_MS: Final = 1_000

# Zone files are uploaded in chunks of this size.
CLIENT_IMPORT_BYTES: Final = 65_536

# The client rejects a response body, or a line of a stream, that is larger than this.
CLIENT_RESPONSE_BYTES: Final = 64 * 1_048_576

# A semaphore admits at most this many holders. Its keys have four digits for the limit.
SEMAPHORE_HOLDERS: Final = 9_999

# --- the command line -----------------------------------------------------------------------------

# Progress displays are updated at this interval.
CLIENT_PROGRESS_MS: Final = 200
# An operation on a whole zone shows its progress once it has taken this long.
CLIENT_PROGRESS_DELAY_MS: Final = 1_000

# Long tables are printed in batches of this many rows.
TABLE_BATCH_ROWS: Final = 1_000

# By default, `aspen dig` waits this long for each response, and sends a query this many times.
DIG_TIMEOUT_MS: Final = 3_000
DIG_TRIES: Final = 2

# These are the largest values of its options +timeout and +tries.
DIG_TIMEOUT_MAX_MS: Final = 3_600_000
DIG_TRIES_MAX: Final = 100

# `aspen dev` waits this long for the ports of a previous run to become free.
DEV_PORTS_MS: Final = 5_000

# `aspen dev` waits this long for all nodes to become ready.
DEV_READY_MS: Final = 30_000

# `aspen dev` truncates log lines of its nodes that are longer than this.
DEV_LINE_BYTES: Final = 1_048_576

# `aspen doctor` waits this long for each external service to respond.
DOCTOR_TIMEOUT_MS: Final = 5_000
# `aspen setup` waits this long for the service to start, and again for the node to become a voter.
SETUP_WAIT_MS: Final = 120_000

# --- `aspen export` and `aspen apply` -------------------------------------------------------------

# The maximum size of the TOML file.
APPLY_FILE_BYTES: Final = 16 << 20

# This many zones are read concurrently.
APPLY_CONCURRENT_READS: Final = 4

# A zone's edit is split once its old and new RRsets have this many records, or this many bytes of JSON.
APPLY_EDIT_RECORDS: Final = 10_000
APPLY_EDIT_BYTES: Final = 1_048_576

# In a zone that is too large to be rewritten, an edit and its signatures must fit in one command.
APPLY_LARGE_ZONE_EDIT_RECORDS: Final = 500

# A terminal shows this many lines of each step.
APPLY_SHOWN_LINES: Final = 50

# The interval between progress messages.
APPLY_PROGRESS_MS: Final = 2_000

# --- migration from another server ----------------------------------------------------------------

# The old server, a secondary or the system resolver must answer a query within this time.
MIGRATE_QUERY_MS: Final = 3_000

# A program of BIND must finish within this time, and so must a request to the PowerDNS API.
MIGRATE_READ_MS: Final = 600_000

# The maximum size of BIND's configuration, of a zone that is read from a file, and of an API response.
MIGRATE_READ_BYTES: Final = 1 << 30

# The maximum size of a DNSSEC key file.
MIGRATE_KEY_FILE_BYTES: Final = 65_536

# Blocks in BIND's configuration, and references to named lists, may be nested this deeply.
MIGRATE_NESTING_DEPTH: Final = 32

# BIND's configuration, or one of its zone files, may include this many files in all.
MIGRATE_INCLUDED_FILES: Final = 200_000

# A path in the old server's root may lead through this many symbolic links, as in Linux.
MIGRATE_SYMBOLIC_LINKS: Final = 40

# This much of a file is read to find a zone's serial or a process ID.
MIGRATE_FILE_HEAD_BYTES: Final = 65_536

# If a zone's content differs from what its secondaries have, its serial is raised by this much. The old
# server may still be changing the zone, and must not reach the same serial with other content.
MIGRATE_SERIAL_MARGIN: Final = 100

# To find the address at which BIND serves the most zones to its own machine, this many are evaluated.
MIGRATE_SERVER_ADDRESSES: Final = 8

# If BIND lets at most this many adjacent addresses transfer or update a view, they become its secondaries.
MIGRATE_SECONDARY_NETWORK_ADDRESSES: Final = 8

# Access to a zone is probed from this many addresses, and with this many keys of each of its lists.
MIGRATE_PROBED_ADDRESSES: Final = 8
MIGRATE_PROBED_KEYS: Final = 4

# This many zones get all of those probes, and at most this many that have the same rules.
MIGRATE_PROBED_ZONES: Final = 200
MIGRATE_PROBED_ALIKE_ZONES: Final = 10

# After this many probes without a response, an address sends no more over that transport.
MIGRATE_UNANSWERED_PROBES: Final = 2

# The maximum size of a file that lists zones.
MIGRATE_ZONE_LIST_BYTES: Final = 16 << 20

# A report lists this many differences for each zone, and counts the rest.
MIGRATE_SHOWN_DIFFERENCES: Final = 20

# The store of iroh-dns-server is read into memory. It is read again if the server commits meanwhile.
MIGRATE_STORE_BYTES: Final = 8 << 30
MIGRATE_STORE_READS: Final = 10

# This many packets are copied concurrently, so that they share log entries.
MIGRATE_PACKET_BATCH: Final = 64

# A request for a packet is retried for this long, which lets a whole batch pass the default rate limit.
MIGRATE_PACKET_MS: Final = 60_000
MIGRATE_PACKET_RETRY_MS: Final = 500

# The interval between progress messages while packets are copied.
MIGRATE_PROGRESS_MS: Final = 2_000

# --- commands that `aspen kv` runs ----------------------------------------------------------------

# This is the default TTL of the lease of `aspen kv lock`.
LOCK_TTL_MS: Final = 15_000

# If the lease isn't renewed, the command gets SIGTERM and then SIGKILL after these fractions of the TTL. The
# rest of the TTL is a margin for scheduling delays and for clocks that run at different rates.
LOCK_TERMINATE_FRACTION: Final = 0.75
LOCK_KILL_FRACTION: Final = 0.9

# `aspen kv lock` tries to revoke its lease for at least this long, even if the lease may have expired.
LOCK_RELEASE_MIN_MS: Final = 1_000

# A waiter that has lost its place in the queue waits this long before each attempt to queue again.
LOCK_REQUEUE_DELAY_MS: Final = 250

# If changes never pause, `aspen kv watch --debounce` runs its command after this many debounce periods.
WATCH_DEBOUNCE_PERIODS: Final = 10

# A watch of services or several prefixes repeats a failed command after a delay that doubles in this range.
WATCH_RETRY_MIN_MS: Final = 1_000
WATCH_RETRY_MAX_MS: Final = 30_000

# A watch of a service repeats its long poll after this time. It notices a silent node only afterwards.
WATCH_SERVICE_POLL_MS: Final = 5_000

# When `aspen kv watch` stops its command, SIGKILL follows SIGTERM after this long.
WATCH_COMMAND_GRACE_MS: Final = 2_000

# A command in the background that needs the terminal is resumed at most once in this time.
JOB_RESUME_DELAY_MS: Final = 100

assert LOCK_TERMINATE_FRACTION < LOCK_KILL_FRACTION < 1

# A client repeats a write only for this long after the first attempt, so that its key is still remembered.
CLIENT_REPEAT_MS: Final = 300_000
