"""The key-value store, leases and registered services."""

from typing import Final

from aspen.limits.format import KV_KEY_BYTES, KV_VALUE_BYTES, LEASE_TTL_MIN_MS

SERVICE_ADDRESSES: Final = 16  # of one instance
SERVICE_ANSWERS: Final = 20  # instances in one DNS answer
SERVICE_ANSWERS_KEPT: Final = 8  # services whose instances are kept as JSON for those who ask next
SERVICE_CACHE_MS: Final = 200  # DNS reads the instances of a service again after this time
SERVICE_CACHE_NAMES: Final = 1_024  # services whose instances DNS remembers
SERVICE_CACHE_INSTANCES: Final = 10_000  # of all of them together: about 10 MB in each UDP worker
SERVICE_INSTANCES: Final = 1_000  # of one service, in DNS and lists
SERVICE_KEYS: Final = 2 * SERVICE_INSTANCES  # of one service: each instance may be drained
SERVICE_OUTPUT_CHARS: Final = 1_000  # of a check's output that is kept
SERVICE_TAGS: Final = 32  # of one instance
SERVICE_TTL_MS: Final = 15_000  # an instance that isn't registered again ends after this time
SERVICE_WAIT_MS: Final = 300_000  # maximum wait for a change of a service
KV_SCAN_DEFAULT: Final = 1_000
KV_SCAN_MAX: Final = 10_000
KV_COUNT_MAX: Final = 100_000  # keys counted by one request
KV_SLICE_KEYS: Final = 200  # read before other tasks have their turn
KV_SLICE_BYTES: Final = 262_144  # … or so many bytes of keys and values (one larger value is read alone)
SET_BACK_GAP: Final = 10_000_000_000  # revisions and log indexes that a restore skips: more than can be lost
SET_BACKS: Final = 64  # such gaps remembered
KV_IMPORT_BYTES: Final = 1_048_576  # keys and values that `aspen kv import` sets by one command
KV_JSON_BYTES: Final = 8 * 1_048_576  # a line for `aspen kv import`, or the body of a transaction
KV_WATCHES: Final = 4_096  # on one node
KV_WATCH_EVENTS: Final = 1_000  # changes read before other tasks have their turn
KV_WATCH_BYTES: Final = 262_144  # … or bytes sent (changes of one revision stay together)
KV_WATCH_RECENT: Final = 1_024  # newest revisions cached for watches
KV_WATCH_RECENT_BYTES: Final = 8 * 1_048_576
KV_MIN_REVISION_MS: Final = 4_000  # a read with `min_revision` waits so long
LEASE_CHECK_MS: Final = 200  # between two checks for expired leases
LEASE_RETRY_MS: Final = 1_000  # before a failed expiry is proposed again
LEASE_READ: Final = 1_000  # renewals read before other tasks have their turn

# These relations must hold however the values above are tuned.
# A line may have its key and value as text, with an escape of six characters for each byte, and in base64.
assert (6 + 4 / 3) * (KV_KEY_BYTES + KV_VALUE_BYTES) < KV_JSON_BYTES
assert 4 * LEASE_CHECK_MS < LEASE_TTL_MIN_MS
