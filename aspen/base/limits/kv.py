"""Limits of the key-value store, leases and registered services."""

from typing import Final

from aspen.base.limits.format import KV_KEY_BYTES, KV_VALUE_BYTES, LEASE_TTL_MIN_MS, ZONE_RRSET_BYTES

# --- Shared log entries ------------------------------------------------------------------------

# A write shares its log entry with concurrent ones if its keys, values and result have at most this size,
# and it has at most this many keys.
KV_SHARED_WRITE_BYTES: Final = 8_192
KV_SHARED_WRITE_KEYS: Final = 8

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
# A long poll waits at most this long for a service to change.
SERVICE_WAIT_MS: Final = 300_000
# The estimated memory of the decoded services in a process that answers DNS queries. It has room for 100,000
# instances with a few tags each.
SERVICE_CACHE_BYTES: int = 96 * 1_048_576
# The process's reply cache grows by this much for each of those instances, up to this total.
SERVICE_REPLY_BYTES: Final = 1_024
SERVICE_REPLIES_BYTES: Final = 100 * 1_048_576

# --- Reads ------------------------------------------------------------------------------------

# These are the default and the maximum number of entries in one page of a scan.
KV_SCAN_DEFAULT: Final = 1_000
KV_SCAN_MAX: Final = 10_000
# One request counts at most this many keys.
KV_COUNT_MAX: int = 100_000
# A scan yields to the event loop after this many keys.
KV_SLICE_KEYS: Final = 200

# --- Restore and import -----------------------------------------------------------------------

# A restored or recovered cluster numbers its revisions and log indexes from the Unix time in microseconds. It
# ignores a clock that is after 2112, which leaves half of JSON's exact integers for counting.
ROLLBACK_START_MAX: Final = 2**52
# `aspen kv import` writes up to this many bytes of keys and values in one command.
KV_IMPORT_BYTES: Final = 1_048_576
# This is the maximum size of an input line of `aspen kv import`, and of the input of `aspen kv txn`.
KV_JSON_BYTES: Final = 8 * 1_048_576

# --- Watches ----------------------------------------------------------------------------------

# A node serves at most this many watches concurrently.
KV_WATCHES: Final = 4_096
# A watch yields to the event loop after this many changes or bytes, but never splits a revision.
KV_WATCH_EVENTS: Final = 1_000
KV_WATCH_BYTES: Final = 262_144

# --- Leases -----------------------------------------------------------------------------------

# At this interval, the leader checks for expired leases, and the other members ask it for recent renewals.
LEASE_CHECK_MS: Final = 200
# A member reads or sends this many lease renewals before it yields to the event loop.
LEASE_READ_BATCH: Final = 1_000

# These relations must hold however the values above are tuned.
# An exported line may contain its key and value twice: as text, where each byte may need a six-character
# escape, and in base64.
assert (6 + 4 / 3) * (KV_KEY_BYTES + KV_VALUE_BYTES) < KV_JSON_BYTES
assert SERVICE_RRSET_BYTES <= ZONE_RRSET_BYTES  # An ALIAS can copy all addresses of a service into a zone.
assert 4 * LEASE_CHECK_MS < LEASE_TTL_MIN_MS

# The preview of a folder counts up to `KV_COUNT_MAX` keys, or this many bytes.
KV_PREVIEW_BYTES: Final = 256 * 1_048_576
# One request copies or deletes at most this many keys of a folder.
KV_FOLDER_STEP_KEYS: Final = 1_000
