"""Limits that affect how a command is applied. They are part of the replicated format and must never change.

Members that run different versions apply the same log, and a node replays part of its log after a crash. If a
value here changed, the same command could produce a different state, and the replicas would diverge. To lower
a limit, add a check at the point where commands are accepted. To raise one, add a new constant and a new
command type that uses it.

Code that is reachable from `Machine.apply` must import this module, never `aspen.base.limits`, which
re-exports these names for all other code. `tests/state/test_format_limits.py` enforces this rule and pins the
values.
"""

from __future__ import annotations

from typing import Final

# --- DNS names and records -----------------------------------------------------------------------

# Maximum lengths of a name and of a label in wire format (RFC 1035 §2.3.4).
DNS_NAME_BYTES: Final = 255
DNS_LABEL_BYTES: Final = 63

# At most this many compression pointers are followed in one name.
DNS_NAME_POINTERS: Final = 127

# At most this many CNAME records are followed in one answer.
DNS_CNAME_CHAIN: Final = 8

# Maximum length in wire format of a pkarr origin, the domain under which pkarr keys are served. Names have
# the form `<labels>.<key>.<origin>`, so the limit leaves room for the key and the labels before it.
DNS_ORIGIN_BYTES: Final = 101

# Maximum size of the precomputed DNS answers that are stored with one pkarr packet.
DNS_PRECOMPUTED_BYTES: Final = 65_535

# The highest valid TTL (RFC 2181 §8).
TTL_MAX_S: Final = 2**31 - 1

# --- pkarr packets -------------------------------------------------------------------------------

# Maximum size of the DNS message in a packet.
PKARR_PACKET_BYTES: Final = 1_000

# A payload consists of a signature, a timestamp and the DNS message.
PKARR_PAYLOAD_BYTES: Final = 64 + 8 + PKARR_PACKET_BYTES

# One command stores, or expires, at most this many packets.
PKARR_PUT_BATCH: Final = 256
PKARR_EXPIRE_BATCH: Final = 256

# Length of the tag that identifies the network and address from which a key was first published.
PKARR_SOURCE_BYTES: Final = 6

# This many packet changes are retained for watchers.
PKARR_EVENTS: Final = 100_000

# --- Key-value store -----------------------------------------------------------------------------

# Maximum sizes of a key and of a value.
KV_KEY_BYTES: Final = 500
KV_VALUE_BYTES: Final = 1_048_576

# Keys with this prefix are reserved for Aspen itself.
KV_RESERVED_PREFIX: Final = b"_system:"

# Maximum number of keys in a batch, and of operations in each part of a transaction.
KV_BATCH_KEYS: Final = 100

# Maximum number of independent writes that share one log entry.
KV_BATCH_COMMANDS: Final = 128

# Maximum total size of the keys and values in one command, and in the writes that share one log entry.
KV_COMMAND_BYTES: Final = 2 * 1_048_576

# Maximum total size of the keys and values in one page of a scan, or in a transaction's result.
KV_SCAN_BYTES: int = 8 * 1_048_576

# One range deletion stops once it has removed this many keys or this many bytes of values. The next command
# removes the remaining keys.
KV_DELETE_RANGE_KEYS: int = 1_000
KV_DELETE_RANGE_BYTES: int = 8 * 1_048_576

# The history of changes serves watches and reads of earlier revisions. It retains this many changes, up to
# this total size. The size includes keys and replaced values.
KV_HISTORY_EVENTS: int = 200_000
KV_HISTORY_BYTES: int = 128 * 1_048_576

# Each change counts this many additional bytes towards the size of the history.
KV_HISTORY_EVENT_BYTES: Final = 64

# Each command may remove this many old changes from the history. It may remove two more for each change that
# it adds, so that removal keeps up with growth.
KV_HISTORY_COLLECT: Final = 64

# Maximum length of an idempotency key.
KV_REQUEST_ID_BYTES: Final = 128

# Idempotency keys and their results are retained for this long, up to this number of keys.
KV_REQUEST_MS: int = 600_000
KV_REQUESTS: int = 100_000

# Maximum size of a result that is stored with its idempotency key. For a larger result, only the fact that
# the request ran is stored.
KV_REQUEST_RESULT_BYTES: Final = 4_096

# Until a request is finished, its idempotency key holds at most this much data for its later steps.
REQUEST_CONTINUATION_BYTES: Final = 524_288

# Steps that leave this data unchanged restart the key's retention at most this often.
REQUEST_REFRESH_MS: int = 10_000

# One command removes at most this many expired idempotency keys.
KV_REQUESTS_COLLECT: Final = 16

# Maximum number of leases.
LEASES: int = 100_000

# The range of a lease's TTL.
LEASE_TTL_MIN_MS: Final = 1_000
LEASE_TTL_MAX_MS: Final = 365 * 86_400_000

# One command renews or ends at most this many leases.
LEASE_BATCH: Final = 100

# --- Cluster-wide settings -----------------------------------------------------------------------

# Maximum sizes of a setting's name and value.
SETTING_NAME_BYTES: Final = 500
SETTING_VALUE_BYTES: Final = 262_144

# --- The state machine's clock -------------------------------------------------------------------

# When the clock is rewound, one command clamps the timestamps of at most this many packets and this many
# idempotency keys.
CLOCK_REWIND_BATCH: Final = 1_000

# --- Zones ---------------------------------------------------------------------------------------

# Maximum number of zones, and of records in one zone.
ZONES: Final = 10_000
ZONE_RECORDS: Final = 5_000_000

# Maximum length of a name in text form, without its trailing dot.
ZONE_NAME_BYTES: Final = DNS_NAME_BYTES - 2

# The range of TTLs that the command `ZoneUpdate` accepts.
ZONE_TTL_MIN_S: Final = 60
ZONE_TTL_MAX_S: Final = 604_800

# An RRset must fit into one DNS message.
ZONE_RRSET_BYTES: Final = 64_000

# Maximum total size of the RRsets of one name.
ZONE_NODE_BYTES: Final = 1_048_576

# Maximum number and total size of the changes in one command. For comparison, a DNS UPDATE message holds a
# few thousand changes.
ZONE_UPDATE_CHANGES: Final = 10_000
ZONE_UPDATE_BYTES: Final = 1_048_576

# Maximum size of one change to a signed zone, including its signatures.
ZONE_STEP_BYTES: Final = 3 * 1_048_576

# Maximum number of entries in each list of a zone's settings, and maximum length of an entry.
ZONE_SETTING_ENTRIES: Final = 64
ZONE_SETTING_CHARS: Final = 255

# At most this many zone imports can be in progress at a time.
ZONE_STAGES: Final = 16

# Maximum number and total size of the records in one chunk of an import.
ZONE_STAGE_RECORDS: Final = 1_000
ZONE_STAGE_BYTES: Final = 262_144

# An import is abandoned if no chunk arrives for this long.
ZONE_STAGE_MS: Final = 300_000

# One command garbage-collects at most this many names of replaced or deleted zones.
ZONE_COLLECT_NAMES: Final = 2_000

# Each zone retains this many diffs for IXFR, up to this total size.
ZONE_CHANGES: Final = 1_000
ZONE_CHANGES_BYTES: Final = 4 * 1_048_576

# A large signed zone retains more diffs, to cover several days of re-signing. Despite their names, these two
# values are ratios. The first is the number of records in the zone for each additional diff. The second is
# the size limit in bytes per record, which applies if the result exceeds `ZONE_CHANGES_BYTES`.
ZONE_SIGNED_CHANGES: Final = 100
ZONE_SIGNED_CHANGES_BYTES: Final = 256

# An import with more records than this stores no diff for IXFR.
ZONE_DIFFERENCE_RECORDS: Final = 5_000

# Maximum size of the comments, disabled records and verbatim texts of one RRset, of all RRsets that one
# command changes, and of one zone.
ANNOTATION_BYTES: Final = 65_535
ANNOTATION_COMMAND_BYTES: Final = 524_288
ANNOTATION_ZONE_BYTES: Final = 32 * 1_048_576

# Maximum length of the stored reason why the refresh of a secondary zone failed.
ZONE_REFRESH_ERROR_CHARS: Final = 400

# Maximum length of an author in the zone history. The author can be the name of a TSIG key, which fits even
# if every octet is escaped.
HISTORY_AUTHOR_CHARS: Final = 2_048

# An entry of the audit log lists at most this many removed records, of at most this total size. The same
# limits apply to the added records.
AUDIT_ENTRY_RECORDS: Final = 100
AUDIT_ENTRY_RECORD_BYTES: Final = 16_384

# Maximum encoded size of everything that a command adds for the audit log.
AUDIT_DESCRIPTION_BYTES: Final = 262_144

# One command removes at most this many entries from the audit log.
AUDIT_TRIM_ENTRIES: Final = 1_000

# A new signature that expires sooner than this is rejected, because the signer's clock must have been wrong.
DNSSEC_MIN_VALIDITY_S: Final = 86_400
