"""The bounds that applying a command depends on. They are part of the replicated format: never change one.

Members of different versions apply the same log, and a node applies part of its log again after a crash.
With another value here, the same command would leave another state, and the replicas would diverge. To lower
a bound, add a check where commands enter. To raise one, add a constant, and a command type that uses it.

Code that `Machine.apply` can reach imports this module and never `aspen.limits`, which repeats these names
for all other code. `tests/state/test_format_limits.py` checks that, and pins the values.
"""

from __future__ import annotations

from typing import Final

# --- DNS names and records (RFC 1035 §2.3.4) ---------------------------------------------------
DNS_NAME_BYTES: Final = 255
DNS_LABEL_BYTES: Final = 63
DNS_NAME_POINTERS: Final = 127  # compression pointers followed in one name
DNS_CNAME_CHAIN: Final = 8  # CNAME records followed in one answer
DNS_ORIGIN_BYTES: Final = 101  # wire name of a pkarr origin; leaves room for a key and labels below it
DNS_READY_BYTES: Final = 65_535  # precomputed DNS answers that are stored with one packet
TTL_MAX_S: Final = 2**31 - 1  # RFC 2181 §8

# --- pkarr packets -----------------------------------------------------------------------------
PKARR_PACKET_BYTES: Final = 1_000  # the DNS message in a packet
PKARR_PAYLOAD_BYTES: Final = 64 + 8 + PKARR_PACKET_BYTES  # signature, timestamp, message
PKARR_PUT_BATCH: Final = 256  # packets stored by one command
PKARR_EXPIRE_BATCH: Final = 256  # packets removed by one command
PKARR_SOURCE_BYTES: Final = 6  # the tag that identifies the sender of a new key
PKARR_EVENTS: Final = 100_000  # changes kept for watchers

# --- key-value store ---------------------------------------------------------------------------
KV_KEY_BYTES: Final = 500
KV_VALUE_BYTES: Final = 1_048_576
KV_RESERVED_PREFIX: Final = b"_system:"
KV_BATCH_KEYS: Final = 100  # keys in one batch, and operations in each part of a transaction
KV_COMMAND_BYTES: Final = 2 * 1_048_576  # all keys and values in one command
KV_SCAN_BYTES: Final = 8 * 1_048_576  # keys and values in one page of a scan, or in a transaction's result
KV_DELETE_RANGE_KEYS: Final = 1_000  # keys deleted by one command
KV_DELETE_RANGE_BYTES: Final = 8 * 1_048_576  # values deleted by one command; at least one key is deleted
KV_HISTORY_EVENTS: Final = 200_000  # changes kept for watches and for reads of earlier revisions
KV_HISTORY_BYTES: Final = 128 * 1_048_576  # total size of these changes, with keys and replaced values
KV_HISTORY_EVENT_BYTES: Final = 64  # overhead that each change adds to this total
KV_HISTORY_COLLECT: Final = 64  # changes that one command compacts, in addition to twice the number it adds
KV_REQUEST_ID_BYTES: Final = 128  # length of an idempotency key
KV_REQUEST_MS: Final = 600_000  # how long an idempotency key and its result are kept
KV_REQUESTS: Final = 100_000  # idempotency keys kept
KV_REQUEST_RESULT_BYTES: Final = 4_096  # for a longer result, only the fact that the request ran is stored
KV_REQUESTS_COLLECT: Final = 16  # expired idempotency keys removed by one command
LEASES: Final = 100_000
LEASE_TTL_MIN_MS: Final = 1_000
LEASE_TTL_MAX_MS: Final = 365 * 86_400_000
LEASE_BATCH: Final = 100  # leases renewed or ended by one command

# --- cluster-wide settings ---------------------------------------------------------------------
SETTING_NAME_BYTES: Final = 500
SETTING_VALUE_BYTES: Final = 262_144

# --- the machine's time ------------------------------------------------------------------------
CLOCK_REWIND_BATCH: Final = 1_000  # packets, and idempotency keys, whose timestamps one command clamps

# --- zones -------------------------------------------------------------------------------------
ZONES: Final = 10_000
ZONE_RECORDS: Final = 5_000_000  # records in one zone
ZONE_NAME_BYTES: Final = DNS_NAME_BYTES - 2  # a name as text, without its final dot
ZONE_TTL_MIN_S: Final = 60  # lowest TTL that `ZoneUpdate`, the command of level 1, accepts
ZONE_TTL_MAX_S: Final = 604_800  # highest TTL that it accepts
ZONE_RRSET_BYTES: Final = 64_000  # an RRset must fit into one message
ZONE_NODE_BYTES: Final = 1_048_576  # all RRsets of one name
ZONE_UPDATE_CHANGES: Final = 10_000  # changes in one command; a DNS UPDATE message holds a few thousand
ZONE_UPDATE_BYTES: Final = 1_048_576  # total size of these changes
ZONE_STEP_BYTES: Final = 3 * 1_048_576  # one change of a signed zone, with its signatures
ZONE_SETTING_ENTRIES: Final = 64  # entries in each list of a zone's settings
ZONE_SETTING_CHARS: Final = 255  # length of one such entry
ZONE_STAGES: Final = 16  # concurrent imports
ZONE_STAGE_RECORDS: Final = 1_000  # records in one chunk of an import
ZONE_STAGE_BYTES: Final = 262_144  # total size of these records
ZONE_STAGE_MS: Final = 300_000  # an import that gets no chunk for this long is abandoned
ZONE_COLLECT_NAMES: Final = 2_000  # names of replaced or deleted zones removed by one command
ZONE_CHANGES: Final = 1_000  # diffs of one zone that are kept for IXFR
ZONE_CHANGES_BYTES: Final = 4 * 1_048_576  # total size of these diffs
ZONE_SIGNED_CHANGES: Final = 100  # a signed zone may keep one diff for every 100 records, if that is more
ZONE_SIGNED_CHANGES_BYTES: Final = 256  # and this many bytes of diffs per record: several days of re-signing
ZONE_DIFFERENCE_RECORDS: Final = 5_000  # a larger import keeps no diff for IXFR
ZONE_REFRESH_ERROR_CHARS: Final = 400  # length of the reason why a secondary zone's refresh failed
HISTORY_AUTHOR_CHARS: Final = 2_048  # fits a TSIG key's name with every octet escaped
DNSSEC_LEAST_S: Final = 86_400  # a new signature that expires sooner was made by a wrong clock: it is refused
