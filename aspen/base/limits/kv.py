"""Limits of the key-value store, leases and registered services."""

from typing import Final

from aspen.base.limits.format import KV_KEY_BYTES, KV_VALUE_BYTES, LEASE_TTL_MIN_MS, ZONE_RRSET_BYTES

# --- Shared log entries ------------------------------------------------------------------------

# A write shares its log entry with concurrent ones if its keys, values and result have at most this size,
# and it has at most this many keys.
KV_SHARED_WRITE_BYTES: Final = 8_192
KV_SHARED_WRITE_KEYS: Final = 8
# Such writes are batched until the previous batch has been applied, but for at most this long.
KV_ENTRY_WAIT_MS: Final = 10

# --- Registered services ----------------------------------------------------------------------

# An instance expires after this time unless it is registered again. This is the default TTL.
SERVICE_TTL_MS: Final = 15_000
# An instance may have at most this many addresses and tags.
SERVICE_ADDRESSES: Final = 16
SERVICE_TAGS: Final = 32
# Its tags may have this size in total, and its ID this length.
SERVICE_TAG_BYTES: Final = 2_048
SERVICE_ID_CHARS: Final = 200
# The output of a health check is truncated to this length.
SERVICE_OUTPUT_CHARS: Final = 1_000
# A service may have at most this many instances. Each instance uses one key in the key-value store, another
# while it is drained, and another while a successor is waiting.
SERVICE_INSTANCES: Final = 1_000
SERVICE_KEYS: Final = 3 * SERVICE_INSTANCES
# The records of one type for a service take at most this much of a DNS response. The rest of a TCP message is
# left for the question, aliases, signatures and EDNS options.
SERVICE_RRSET_BYTES: Final = 62_000
# A signed SRV response has at most this many additional RRsets, because each needs a signature.
SERVICE_SIGNED_ADDITIONAL: Final = 32
# The HTTP API caches encoded responses for this many services, and for this many filters per service.
SERVICE_RESPONSE_CACHE_SIZE: Final = 8
# A long poll waits at most this long for a service to change.
SERVICE_WAIT_MS: Final = 300_000
# A process that answers DNS queries looks for changed services at most this often. After more than this many
# changes to the store, it compares each service instead.
SERVICE_HISTORY_MS: Final = 1
SERVICE_HISTORY_CHANGES: Final = 4_096
# It reads a service that keeps changing at most this often.
SERVICE_CACHE_MS: Final = 200
# The estimated memory of its decoded services, which has room for 100,000 instances with a few tags each.
SERVICE_CACHE_BYTES: int = 96 * 1_048_576
# Its reply cache grows by this much for each of those instances, up to this total.
SERVICE_REPLY_BYTES: Final = 1_024
SERVICE_REPLIES_BYTES: Final = 100 * 1_048_576
# For each service, it also keeps the finished records for this many combinations of origin and tag.
SERVICE_CACHE_NODES: Final = 8

# --- Reads ------------------------------------------------------------------------------------

# These are the default and the maximum number of entries in one page of a scan.
KV_SCAN_DEFAULT: Final = 1_000
KV_SCAN_MAX: Final = 10_000
# One request counts at most this many keys.
KV_COUNT_MAX: int = 100_000
# A scan yields to the event loop after this many keys or bytes. A larger value gets a slice of its own.
KV_SLICE_KEYS: Final = 200
KV_SLICE_BYTES: Final = 262_144
# A stale read with `min_revision` waits at most this long for the replica to catch up.
KV_MIN_REVISION_MS: int = 4_000

# --- Restore and import -----------------------------------------------------------------------

# A restored or recovered cluster numbers its revisions and log indexes from the Unix time in microseconds. It
# ignores a clock that is before 2025 or after 2112, which leaves half of JSON's exact integers for counting.
ROLLBACK_EARLIEST_MS: Final = 1_735_689_600_000
ROLLBACK_START_MAX: Final = 2**52
# The operator is warned if the clock is further than this behind the time of the data.
ROLLBACK_CLOCK_SKEW_MS: Final = 10_000
# Without a usable clock, the numbers advance by a random gap in this range. Even the smallest exceeds the
# number of writes that can have been lost.
ROLLBACK_GAP: Final = 10_000_000_000
ROLLBACK_GAP_MAX: Final = 1_000 * ROLLBACK_GAP
# The store remembers this many such gaps.
ROLLBACKS_KEPT: Final = 64
# The serials of zones advance by a margin that grows with time. A secondary takes a serial for older if it is
# 2^31 or more ahead of its own (RFC 1982), so the largest jump leaves room for one that lags.
ROLLBACK_SERIAL_MARGIN: Final = 1_000_000
ROLLBACK_SERIALS_PER_S: Final = 100
ROLLBACK_SERIAL_JUMP_MAX: Final = 2_140_000_000
# `aspen kv import` writes up to this many bytes of keys and values in one command.
KV_IMPORT_BYTES: Final = 1_048_576
# `aspen kv import` checks all keys before it writes any. Beyond this size, they wait in a temporary file.
KV_IMPORT_MEMORY_BYTES: Final = 64 * 1_048_576
# This is the maximum size of an export of Consul or etcd, which `aspen kv import` parses in memory.
KV_IMPORT_DOCUMENT_BYTES: Final = 512 * 1_048_576
# This is the maximum size of an input line of `aspen kv import`, and of the input of `aspen kv txn`.
KV_JSON_BYTES: Final = 8 * 1_048_576

# --- Watches ----------------------------------------------------------------------------------

# A node serves at most this many watches concurrently.
KV_WATCHES: Final = 4_096
# A watch yields to the event loop after this many changes or bytes, but never splits a revision.
KV_WATCH_EVENTS: Final = 1_000
KV_WATCH_BYTES: Final = 262_144
# The watches of a node share a cache of recent changes, which is limited to this many revisions and bytes.
KV_WATCH_RECENT: Final = 1_024
KV_WATCH_RECENT_BYTES: Final = 8 * 1_048_576
# Watches are indexed by at most this many bytes of their keys, which bounds the lookups for one change.
KV_WATCH_INDEX_BYTES: Final = 64

# --- Leases -----------------------------------------------------------------------------------

# At this interval, the leader checks for expired leases, and the other members ask it for recent renewals.
LEASE_CHECK_MS: Final = 200
# If an expiry fails to commit, the leader proposes it again after this delay.
LEASE_RETRY_MS: Final = 1_000
# The leader checks at least this often whether a lease still exists. Otherwise, it would keep the timer of a
# revoked lease until the end of its TTL, which may be a year.
LEASE_RECHECK_MS: Final = 60_000
# A member reads or sends this many lease renewals before it yields to the event loop.
LEASE_READ_BATCH: Final = 1_000
# A member waits this long for the leader to renew a lease in memory, and then proposes the renewal.
LEASE_REQUEST_MS: Final = 700
# At most this many requests about leases may wait for the leader on one node.
LEASE_PENDING_REQUESTS: Final = 8_192
# If a new leader doesn't know when a lease was last renewed, it waits up to this long for a renewal before it
# writes checkpoints for the lease.
LEASE_GRACE_MS: Final = 60_000

# These relations must hold however the values above are tuned.
# An exported line may contain its key and value twice: as text, where each byte may need a six-character
# escape, and in base64.
assert (6 + 4 / 3) * (KV_KEY_BYTES + KV_VALUE_BYTES) < KV_JSON_BYTES
assert SERVICE_RRSET_BYTES <= ZONE_RRSET_BYTES  # An ALIAS can copy all addresses of a service into a zone.
assert 4 * LEASE_CHECK_MS < LEASE_TTL_MIN_MS

# The preview of a folder lists this many keys. It counts up to `KV_COUNT_MAX` keys, or this many bytes.
KV_PREVIEW_KEYS: Final = 100
KV_PREVIEW_BYTES: Final = 256 * 1_048_576
# One request copies or deletes at most this many keys of a folder.
KV_FOLDER_STEP_KEYS: Final = 1_000
# Each of its transactions is tried this many times if it conflicts with other writes.
KV_FOLDER_TRIES: Final = 10
