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

# A host name is looked up again after this time.
CLIENT_LOOKUP_MS: Final = 30_000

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

# Long tables are printed in batches of this many rows.
TABLE_BATCH_ROWS: Final = 1_000

# `aspen setup` waits this long for the service to start, and again for the node to become a voter.
SETUP_WAIT_MS: Final = 120_000

# --- `aspen export` and `aspen apply` -------------------------------------------------------------

# A zone's edit is split once its old and new RRsets have this many records, or this many bytes of JSON.
APPLY_EDIT_RECORDS: Final = 10_000
APPLY_EDIT_BYTES: Final = 1_048_576

# In a zone that is too large to be rewritten, an edit and its signatures must fit in one command.
APPLY_LARGE_ZONE_EDIT_RECORDS: Final = 500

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

# Access to a zone is probed with this many keys of each of its lists.
MIGRATE_PROBED_KEYS: Final = 4

# A report lists this many differences for each zone, and counts the rest.
MIGRATE_SHOWN_DIFFERENCES: Final = 20

# The store of iroh-dns-server is read into memory.
MIGRATE_STORE_BYTES: Final = 8 << 30

# --- commands that `aspen kv` runs ----------------------------------------------------------------

# A client repeats a write only for this long after the first attempt, so that its key is still remembered.
CLIENT_REPEAT_MS: Final = 300_000
