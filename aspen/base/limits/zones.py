"""Zone editing, imports, history, transfers, dynamic updates and secondary zones."""

from typing import Final

from aspen.base.limits.format import ZONE_RECORDS, ZONES

# --- Outgoing zone transfers ----------------------------------------------------------------------

# A node serves at most `DNS_TRANSFERS` transfers concurrently. A further request waits for a free slot for up
# to `DNS_TRANSFER_WAIT_MS`. It then gets SERVFAIL, which makes the secondary retry.
DNS_TRANSFERS: Final = 16
DNS_TRANSFER_WAIT_MS: Final = 5_000
# This many further slots are only for clients that have no transfer running.
DNS_SPARE_TRANSFERS: Final = 32

# --- Incoming zone transfers ----------------------------------------------------------------------

# The diffs of an IXFR may use this much memory. Beyond that, the client falls back to AXFR.
DNS_IXFR_BYTES: Final = 32 * 1_048_576
# The same limit for all of a node's incoming transfers together.
DNS_IXFR_TOTAL_BYTES: Final = 4 * DNS_IXFR_BYTES

# A transfer fails if the primary sends nothing for this long, or sends more slowly than this on average.
DNS_TRANSFER_IDLE_MS: Final = 15_000
DNS_TRANSFER_BYTES_PER_S: Final = 1_000

# The timeout for a whole transfer, which also applies to outgoing ones.
DNS_TRANSFER_MS: Final = 7_200_000

# --- TSIG -----------------------------------------------------------------------------------------

# The allowed lengths of a key's secret.
TSIG_SECRET_MIN_BYTES: Final = 16
TSIG_SECRET_BYTES: Final = 512

# The maximum size of a key file read from standard input.
TSIG_FILE_BYTES: Final = 65_536

# A key can have this many rules that restrict it to certain names and record types.
TSIG_KEY_RULES: Final = 64

# The permitted clock difference between the signer and the verifier (RFC 8945 §10).
TSIG_FUDGE_S: Final = 300

# --- ALIAS records --------------------------------------------------------------------------------

# The maximum number of ALIAS records in the cluster.
ALIASES: Final = 20_000

# Address updates for the aliases of a zone are batched into commands of about this many changes.
ALIAS_CHANGES: Final = 1_000

# An ALIAS copies at most this many addresses of each type from a service. By default, a BIND secondary
# rejects a whole zone that has a larger RRset.
ALIAS_SERVICE_ADDRESSES: Final = 100

# An ALIAS copies at most this many addresses of each type from an external target.
ALIAS_EXTERNAL_ADDRESSES: Final = 20

# An external target is looked up again when its TTL has passed, but not within this time. A zone that
# external targets have changed isn't changed by them again for this time, except for new or empty aliases.
ALIAS_LOOKUP_MIN_MS: Final = 10_000

# The leader looks up at most this many external targets at a time, and as many whose last lookup has failed.
# Each node may also look up this many for waiting clients.
ALIAS_LOOKUPS: Final = 16

# The leader's replicated list of failing aliases has at most this many entries.
ALIAS_REPORTED_FAILURES: Final = 50

# What can change unnoticed, such as the expiry of a packet, is examined at this interval.
ALIAS_RECHECK_MS: Final = 10_000

# The default TTL of an ALIAS, which caps the TTL of its addresses.
ALIAS_TTL_S: Final = 60

# --- NOTIFY ---------------------------------------------------------------------------------------

# An unanswered NOTIFY is sent this many times in all (RFC 1996 §3.6).
NOTIFY_TRIES: Final = 8

# --- dyndns2 --------------------------------------------------------------------------------------

# One request to /nic/update can update this many names.
DYNDNS_NAMES: Final = 20

# The rate limit for requests from one client address.
DYNDNS_PER_S: Final = 2
DYNDNS_BURST: Final = 60

# The TTL of the address records that such a request sets.
DYNDNS_TTL_S: Final = 60

# --- Editing --------------------------------------------------------------------------------------

# The default TTL of a zone's records.
ZONE_TTL_DEFAULT_S: Final = 3_600

# A change with more records than this is parsed in a thread.
ZONE_BATCH_RECORDS: Final = 100

# One edit command can contain this many changes, which take about half a second to apply.
ZONE_EDIT_CHANGES: Final = 15_000

# A signed change or an IXFR diff can contain this many records, which take about half a second to apply.
ZONE_DIFF_COMMAND_RECORDS: Final = 40_000

# A change that doesn't fit in one command is applied by rewriting the whole zone. Only zones of up to
# `ZONE_REWRITE_RECORDS` records can be rewritten.
ZONE_REWRITE_RECORDS: Final = 100_000

# A change that conflicts with concurrent ones is retried for this long, but attempted at least this often.
ZONE_CONFLICT_RETRY_MS: Final = 30_000
ZONE_CONFLICT_TRIES: Final = 3

# A dry run lists this many changed RRsets, and only counts the rest.
DRY_RUN_RRSETS: Final = 1_000

# The maximum size of a zone or a set of changes sent to the PowerDNS-compatible API.
POWERDNS_BODY_BYTES: Final = 4 * 1_048_576

# A node caches this many parsed transfer and update ACLs.
ZONE_ACLS_CACHED: Final = 1_024

# --- Imports --------------------------------------------------------------------------------------

# An import uploads its records to a staging area (a *stage*) in chunks, with one Raft command per chunk.

# The maximum size of an uploaded zone file or an incoming transfer.
ZONE_IMPORT_BYTES: Final = 512 * 1_048_576

# An upload fails if the client sends no data for this long.
ZONE_IMPORT_IDLE_MS: Final = 60_000

# An import yields to the event loop after parsing this many bytes or records.
ZONE_FILE_BATCH_BYTES: Final = 4_096
ZONE_FILE_BATCH_RECORDS: Final = 64

# The maximum size of one entry in a zone file, including its comments and line breaks.
ZONE_FILE_ENTRY_BYTES: Final = 262_144

# One $GENERATE directive can produce this many records.
ZONE_FILE_GENERATED_RECORDS: Final = 1_000_000

# The maximum nesting depth of $INCLUDE directives.
ZONE_FILE_INCLUDE_DEPTH: Final = 16

# An import stops after this many errors.
ZONE_FILE_ERRORS: Final = 50

# An import lists this many warnings, and only counts the rest.
ZONE_FILE_WARNINGS: Final = 50

# --- Listing and search ---------------------------------------------------------------------------

# One response lists at most this many zones, or names of a zone.
ZONE_PAGE: Final = 1_000

# A page of records ends once it has this many records. The records of one name are never split across pages.
ZONE_PAGE_RECORDS: Final = 20_000

# A page of records or of history entries also ends once its JSON has this size.
ZONE_PAGE_BYTES: Final = 2 * 1_048_576

# Long loops over zones, names or RRsets yield to the event loop after this many items.
ZONE_SLICE: Final = 50

# An export yields to the event loop after this many lines.
ZONE_EXPORT_LINES: Final = 50

# The timeout for a search of zones, including the time spent queued behind other searches.
ZONE_SEARCH_MS: Final = 10_000

# The maximum number of results of a zone search, and the maximum length of its pattern.
ZONE_SEARCH_RESULTS: Final = 10_000
ZONE_SEARCH_CHARS: Final = 255

# The results of a search in the PowerDNS API may have this share of the available memory, or at least this
# size. Building the response takes several times as much.
ZONE_SEARCH_MEMORY_SHARE: Final = 1 / 16
ZONE_SEARCH_BYTES: Final = 8 * 1_048_576

# /v1/search returns up to this many hits of each kind.
SEARCH_HITS: Final = 200

# /v1/search spends at most this long on each of services, key-value entries and pkarr packets.
SEARCH_SCAN_MS: Final = 3_000

# --- Zone checks ----------------------------------------------------------------------------------

# The timeout for checking a whole zone.
ZONE_CHECK_MS: Final = 600_000

# A check yields to the event loop after this many names.
ZONE_CHECK_NAMES: Final = 5

# A check lists at most this many findings of each severity.
ZONE_CHECK_FINDINGS: Final = 200

# An imported zone with up to this many records is checked automatically, which takes about 2 seconds.
ZONE_AUTO_CHECK_RECORDS: Final = 100_000

# An edit searches this many names of a zone's variants for records that depend on it. A dry run searches
# `ZONE_AUTO_CHECK_RECORDS`.
REVIEW_EDIT_SCANNED_NAMES: Final = 1_000

# The requests of a plan can have this many bytes together. The commands that they cause, which include
# signatures, take up to eight times their size in the node's memory.
PLAN_REQUEST_BYTES: Final = 64 * 1_048_576
PLAN_STORED_BYTES: Final = 64 * 1_048_576

# A plan may take this long, including the wait for other plans.
PLAN_MS: Final = 900_000

# --- Secondary zones ------------------------------------------------------------------------------

# This many healthy zones can be refreshed concurrently. Zones whose last refresh failed have a separate pool
# of the same size.
ZONE_REFRESHES: Final = 128
# Zones that have the same primaries can take this many slots of a pool.
ZONE_REFRESHES_PER_PRIMARY: Final = ZONE_REFRESHES // 2

# A transfer is stored only while this share of the disk and of the LMDB map is free, or this many bytes.
ZONE_TRANSFER_RESERVE_PERCENT: Final = 1
ZONE_TRANSFER_RESERVE_BYTES: Final = 256 * 1_048_576

# If a refresh fails after more than `ZONE_REFRESH_LONG_MS`, the zone backs off for a multiple of the time
# that it took, up to a maximum.
ZONE_REFRESH_LONG_MS: Final = 5_000
ZONE_REFRESH_BACKOFF_FACTOR: Final = 3
ZONE_REFRESH_BACKOFF_MAX_MS: Final = 300_000

# After scanning all zones, sleep for this multiple of the scan's duration.
ZONE_SCAN_IDLE_FACTOR: Final = 10

# --- The catalog zone -----------------------------------------------------------------------------

# At this interval, the leader checks whether the catalog needs updating.
CATALOG_CHECK_MS: Final = 500

# --- Consumed catalog zones -----------------------------------------------------------------------

# The cluster can consume this many catalogs.
CATALOGS_CONSUMED: Final = 16

# A catalog with more members or records is treated as broken.
CATALOG_MEMBERS: Final = 9_000
CATALOG_RECORDS: Final = 100_000

# Catalogs add no members once the cluster has this many zones. The rest of `ZONES` is left to operators.
CATALOG_ZONES: Final = 9_500

# These replace `ZONE_TRANSFER_RESERVE_PERCENT` and `ZONE_TRANSFER_RESERVE_BYTES` for members.
CATALOG_RESERVE_PERCENT: Final = 10
CATALOG_RESERVE_BYTES: Final = 4 * 1024**3

# Each catalog transfers this many new members concurrently, and retries as many.
CATALOG_TRANSFERS: Final = 8

# --- History and undo -----------------------------------------------------------------------------

# History entries are retained for this long.
HISTORY_MS: Final = 90 * 86_400_000

# The size limits of one zone's history. They leave room for several changes of the maximum size. A history
# may exceed them in order to retain a zone import or zone deletion from the last week.
HISTORY_ZONE_ENTRIES: Final = 10_000
HISTORY_ZONE_BYTES: Final = 16 * 1_048_576

# The size limit of all zones' histories together.
HISTORY_BYTES: Final = 512 * 1_048_576

# Copies of replaced and deleted zones are retained for this long, up to this many records in total. The total
# is enough for one zone of the maximum size.
HISTORY_COPY_RETENTION_MS: Final = 7 * 86_400_000
HISTORY_COPY_RECORDS: Final = ZONE_RECORDS

# One response lists this many history entries.
HISTORY_PAGE: Final = 100

# The removed records of an entry are cut off once their JSON has this size, and so are the added records.
HISTORY_SHOWN_BYTES: Final = 4 * 1_048_576

# `aspen zone log` truncates a change's records to this width.
HISTORY_ROW_CHARS: Final = 80

# A variant can store this many records and absent marks. An import computes them in memory.
VARIANT_RECORDS: Final = 250_000

# A view's IXFR diff is computed when it is requested. Beyond this many journal records, AXFR is used instead.
VARIANT_IXFR_RECORDS: Final = 20_000

# --- PTR records ----------------------------------------------------------------------------------

# One change of records offers or makes PTR changes for at most this many addresses.
PTR_OFFERS: Final = 1_000

# The search for the PTR record of an address follows at most this many CNAME and DNAME records.
PTR_REDIRECTS: Final = 8

assert CATALOG_MEMBERS < CATALOG_ZONES < ZONES
