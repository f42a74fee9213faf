"""Every bound in Aspen. The end of a name is its unit; a number without one is a count.

Limits are here even if only one module uses them, so that this file shows how large everything can grow, and
how long it can take. Relations between them are asserted at the end.

The values in this file can be tuned. Those that are part of the replicated format can't: they are defined in
`limits/format.py`, and repeated here by the import below.
"""

# ruff: noqa: F403, F405

from __future__ import annotations

from typing import Final

from aspen.limits.format import *

# --- DNS (RFC 1035 §2.3.4, RFC 6891, RFC 7766) -------------------------------------------------
DNS_STRING_BYTES: Final = 255
DNS_UDP_PLAIN_BYTES: Final = 512  # without EDNS
DNS_UDP_EDNS_BYTES: Final = 1232  # advertised and never exceeded (DNS flag day 2020)
DNS_TCP_MESSAGE_BYTES: Final = 65_535
DNS_QUERY_BYTES: Final = 4_096  # a longer datagram is not a query
DNS_TCP_CONNECTIONS: Final = 1_024
DNS_TCP_CONNECTIONS_PER_CLIENT: Final = 64
DNS_TCP_IDLE_MS: Final = 10_000
DNS_TCP_READ_MS: Final = 5_000  # from a message's first byte to its last
DNS_TCP_WRITE_MS: Final = 5_000  # then a client that doesn't read its answers is disconnected
DNS_TCP_WRITE_BYTES: Final = 262_144  # answers waiting for one client; then it gets no more until it has read
DNS_TCP_PIPELINE: Final = 128  # queries of one connection, before other connections have their turn
DNS_CACHEABLE_S: Final = 604_800  # maximum for a DoH answer in HTTP caches, whatever the TTL
DNS_PADDING_BLOCK_BYTES: Final = 468  # encrypted answers are padded to a multiple of this (RFC 8467 §4.1)
DNS_CACHE_ENTRIES: Final = 65_536  # replies in the cache of a UDP worker: about 20 MB, never over 45
DNS_CACHE_ENTRY_BYTES: Final = 512  # of a query and its reply; longer ones aren't cached
DNS_CACHE_TRUNCATED: Final = 1_024  # … beside them, replies that didn't fit into a datagram
DNS_CACHE_BYPASS_MIN_TICKS: Final = 10  # busy seconds for which a worker bypasses a cache that rarely hits
DNS_CACHE_BYPASS_MAX_TICKS: Final = 60  # that time doubles after each failed attempt, up to this
DNS_CACHE_LIFE_MS: Final = 5_000  # maximum age of a cached reply, even if its data hasn't changed
DNS_TICK_MS: Final = 1_000  # between two runs of a UDP worker's periodic work
DNS_CHANGES: Final = 4_096  # changed packets that workers learn one by one; beyond, caches are emptied
DNS_PLANS: Final = 1_024  # templates in a UDP worker, one for each form of query
DNS_PROOFS: Final = 16_384  # cached proofs that a name doesn't exist in a signed zone
DNS_PLACES: Final = 16_384  # names of which a UDP worker remembers the zone, to answer for names below them
DNS_COOKIE_LIFE_S: Final = 3_600  # validity of a server cookie (RFC 9018 §4.3)
DNS_COOKIE_FUTURE_S: Final = 300  # a cookie's timestamp may be so far ahead, because members' clocks differ
DNS_COOKIE_RENEW_S: Final = 1_800  # a client with an older cookie gets a new one
DNS_COOKIES_PROVEN: Final = 16_384  # cookies that a UDP worker remembers as good: 3 MB
DNS_COOKIE_SECRET_MS: Final = 86_400_000  # then the secret changes (RFC 7873 §7.1: within 26 hours)
DNS_COOKIE_CHECK_MS: Final = 1_000  # between two checks whether the secret must be changed
DNS_RRL_BUCKETS: Final = 16_384  # counters of networks and kinds of answers, in each worker
DNS_RRL_PREFIXES: Final = 4_096  # networks counted at the same time, in each worker
DNS_RRL_WINDOW_S: Final = 1  # a client may receive the answers of this time at once
DNS_WORKERS: Final = 64
DNS_WORKER_RESTART_MIN_MS: Final = 100  # before a crashed worker is started again; doubles
DNS_WORKER_RESTART_MAX_MS: Final = 5_000
DNS_WORKER_SILENT_MS: Final = 10_000  # without a heartbeat; then a worker counts as stuck
DNS_WORKER_RESTART_SHOWN_MS: Final = 300_000  # a restart makes the node's health `degraded` for this time
DNS_WORKER_STOP_MS: Final = 2_000  # for a worker to end; then it is killed
DNS_UDP_BUFFER_BYTES: Final = 4 * 1_048_576  # requested from the kernel for each UDP socket
DNS_UDP_BATCH: Final = 32  # datagrams received, answered and sent at a time
DNS_FORWARDED: Final = 1_024  # queries from workers that the node process answers at the same time
DNS_FORWARDED_PER_S: Final = 5_000  # long-term average of such queries
DNS_FORWARD_BYTES: Final = 8_192  # one such query with the client's address
DNS_FORWARD_BUFFER_BYTES: Final = 1_048_576  # queue from a worker to the node process
DNS_TRANSFERS: Final = 16  # zone transfers at the same time
DNS_TRANSFER_WAIT_MS: Final = 5_000  # for another transfer to end; then SERVFAIL: the secondary tries again
DNS_TRANSFER_RECORDS: Final = 50  # written before other tasks have their turn
DNS_TRANSFER_MESSAGE_BYTES: Final = 16_384  # target size; compression pointers reach no further
DNS_IXFR_BYTES: Final = 32 * 1_048_576  # memory for differences; beyond, the whole zone is transferred
DNS_TRANSFER_AHEAD_BYTES: Final = 1_048_576  # received before it is read
DNS_TRANSFER_KEPT_BYTES: Final = 1_048_576  # of a whole zone that arrives; a larger one is in a file
DNS_TRANSFER_CONNECT_MS: Final = 5_000  # to the primary that a zone comes from
DNS_TRANSFER_SILENCE_MS: Final = 15_000  # for this primary to send the next message
DNS_TRANSFER_MS: Final = 7_200_000  # for all messages
DNS_TRANSFER_BYTES_PER_S: Final = 1_000  # … or fewer bytes than this, on average
DNS_TCP_DEFERRED: Final = 16  # transfers, updates and similar requests of one connection at the same time
DNS_REFUSED_RECORD_CHARS: Final = 120  # length of a refused record in the answer and the log
DNS_UPDATES_REMEMBERED: Final = 4_096  # so that a retransmitted update isn't carried out again
DNS_UPDATES_UNSIGNED_MS: Final = 15_000  # for unsigned updates, which are recognized by sender and id alone
DNS_UPDATES_REMEMBERED_MS: Final = 600_000  # twice TSIG_FUDGE_S: a signature is valid for no longer
TSIG_KEY_NAME_CHARS: Final = 253
TSIG_SECRET_MIN_BYTES: Final = 16
TSIG_SECRET_BYTES: Final = 512
TSIG_FILE_BYTES: Final = 65_536  # a key file on standard input
ALIASES: Final = 1_000  # names with ALIAS in the cluster
ALIAS_CHANGES: Final = 1_000  # records of several such names, written into a zone by one command
ALIAS_CHECK_MS: Final = 1_000  # between two looks of the leader at their targets
ALIAS_RETRY_MS: Final = 60_000  # before one that the zone refuses is tried again
ALIAS_TTL_S: Final = 60  # maximum TTL of their addresses, unless the ALIAS has another
TSIG_KEY_RULES: Final = 64  # that limit one key to names and types
TSIG_ALGORITHM_CHARS: Final = 64  # length of an unknown algorithm's name in answers and logs
NOTIFY_DELAY_MS: Final = 200  # changes within this time share one NOTIFY
NOTIFY_IN_FLIGHT: Final = 64  # waiting for an answer at the same time
NOTIFY_RETRY_MIN_MS: Final = 1_000  # before the first repetition; doubles (RFC 1996 §3.6)
NOTIFY_RETRY_MAX_MS: Final = 60_000
NOTIFY_TRIES: Final = 8
TSIG_FUDGE_S: Final = 300  # RFC 8945 §10
TSIG_UNSIGNED: Final = 99  # messages of a transfer between two signed ones (RFC 8945 §5.3.1)
DNS_BIND_MS: Final = 2_000  # for the workers of a killed node to end: one that still starts takes a second
DNS_STALENESS_POLL_MS: Final = 500  # between two checks whether this node has contact with its cluster
DNS_MAX_STALE_MS: Final = 60_000  # without contact; then answers carry an extended error
DNS_MEMBERS_TTL_S: Final = 30  # of the records of the cluster's nodes; the same as in iroh
DNS_FAILURE_LOG_MS: Final = 60_000  # between two log entries about a replica that can't be read

# --- pkarr (https://pkarr.org, BEP 44) ---------------------------------------------------------
PKARR_FUTURE_MS: Final = 300_000  # a timestamp further ahead is refused
PKARR_RETENTION_MS: Final = 7 * 86_400_000  # a packet expires so long after it was last published
PKARR_RENEW_PART: Final = 10  # publishing the same packet again within a tenth of it needs no log entry
PKARR_TOGETHER_MS: Final = 500  # packets that repeat the stored records are written together at this interval
PKARR_ENTRY_WAIT_MS: Final = 20  # at most, for the entry of the packets before
PKARR_VERIFIED_TOGETHER: Final = 32  # packets; with more, the writer waits for their verdicts
PKARR_VERIFIER_FROM: Final = 8  # packets in one turn of the event loop that start the verifying process
PKARR_VERIFIER_MS: Final = 2_000  # for its answer to one batch; then it is ended
PKARR_VERIFIER_PAUSE_MS: Final = 10_000  # before another one is started
PKARR_EXPIRE_MIN_MS: Final = 100  # between two checks for expired packets
PKARR_EXPIRE_MAX_MS: Final = 60_000
PKARR_MAX_PACKETS: Final = 10_000_000  # the default of `max_packets`
PKARR_MAX_MIB: Final = 8_192  # the default of `max_mib`; with its headroom, under a fifth of `LMDB_MAP_BYTES`
# While the leader evicts, the store may exceed `max_packets` by a tenth and `max_mib` by half, or by these
# minima if they are larger.
PKARR_HEADROOM_PART: Final = 10
PKARR_HEADROOM_BYTES_PART: Final = 2
PKARR_HEADROOM_MIN_PACKETS: Final = 4_096
PKARR_HEADROOM_MIN_BYTES: Final = 2 * 1024**2
# Rate per second and burst of the new keys that a node admits from one source while the store is full.
PKARR_HEADROOM_ADDRESS_RATE: Final = (10, 100)
PKARR_HEADROOM_NETWORK_RATE: Final = (40, 400)
# With this much room left, the size of the store is checked only every `PKARR_CAPACITY_FAR_MS`.
PKARR_FAR_PACKETS: Final = 100_000
PKARR_FAR_BYTES: Final = 1024**3
PKARR_CAPACITY_FAR_MS: Final = 1_000
PKARR_CAPACITY_NEAR_MS: Final = 50  # with less room, the leader checks it at this interval
PKARR_NEWCOMER_PART: Final = 10  # eviction spares a network's first key while it is among the newest tenth
PKARR_NEWEST_WEIGHT: Final = 64  # in eviction, the newest key weighs this many times as much as the oldest
PKARR_EVICTION_PAGE: Final = 512  # rows of the admission list that are read in one transaction
PKARR_EVICTED_PER_SCAN: Final = 1_000_000  # bounds the memory of a scan: about 150 bytes for each
PKARR_EVICTION_IDLE_FACTOR: Final = 1  # after a scan, wait this many times its duration
PKARR_EVICTION_STEP_PART: Final = 100  # over `max_mib`, one command evicts at most a hundredth of the packets
PKARR_EVICTION_LOG_MS: Final = 60_000  # between two log events about evictions
PKARR_REASON_BYTES: Final = 1_024  # the text that says why a key is on a list
PKARR_WATCHES_PER_CLIENT: Final = 32  # streams open at the same time from one address
PKARR_WATCH_BATCH: Final = 1_000  # events read before other tasks have their turn
RATE_LIMIT_PEERS: Final = 65_536  # clients remembered by one rate limit
PKARR_CACHE_MIN_MS: Final = 300_000  # `Cache-Control` of GET /{key}, whatever the TTL
PKARR_CACHE_MAX_MS: Final = 86_400_000
PKARR_RELAY_MS: Final = 10_000  # for another pkarr relay to answer
DNS_ASK_MS: Final = 3_000  # for another DNS server to answer
DNS_ASK_TRIES: Final = 2
PKARR_RESOLVE_MS: Final = 12_000  # for all sources of a resolution together
PKARR_REPUBLISH_MS: Final = 600_000  # between two publications of a node's own packet
PKARR_PUBLISH_RETRY_MS: Final = 1_000  # before a failed publication is repeated; doubles
PKARR_RESIGN_MS: Final = 86_400_000  # then a node signs its packet again, even if nothing has changed

# --- the BitTorrent DHT (BEP 5, BEP 44) --------------------------------------------------------
DHT_CLOSEST: Final = 20  # nodes that store an item; Kademlia's k
DHT_ASKED_AT_ONCE: Final = 16  # nodes asked by one lookup at the same time
DHT_QUERY_MS: Final = 1_000  # for a node to answer
DHT_LOOKUP_MS: Final = 8_000  # then a lookup returns what it has found
DHT_SETTLE_MS: Final = 500  # a lookup waits so long after the first packet for a more recent one
DHT_LOOKUP_QUERIES: Final = 128  # sent by one lookup
DHT_LOOKUP_CANDIDATES: Final = 256  # nodes remembered by one lookup
DHT_CONTACTS_PER_ANSWER: Final = 20  # nodes taken from one answer
DHT_ADDRESS_TELLERS: Final = 5  # nodes that must report the same address of this node
DHT_LOOKUPS: Final = 64  # at the same time; more are refused
DHT_NODES: Final = 512  # nodes that have answered, remembered as starting points of later lookups
DHT_BOOTSTRAP_MS: Final = 600_000  # then the bootstrap nodes' names are resolved again
DHT_DATAGRAM_BYTES: Final = 4_096
DHT_CACHE_ENTRIES: Final = 4_096  # packets found, and keys without a packet
DHT_CACHE_MIN_MS: Final = 30_000  # a packet that was found is served so long, whatever its TTL
DHT_CACHE_MAX_MS: Final = 3_600_000
DHT_NEGATIVE_MS: Final = 30_000  # before a key without a packet is looked up again
DHT_UNREACHABLE_MS: Final = 2_000  # before the next lookup if no node has answered
DHT_RECEIVE_BUFFER_BYTES: Final = 2 * 1_048_576  # requested for the socket; net.core.rmem_max caps it
DHT_PUBLISH_PER_S: Final = 60  # publications that start each second, by default
DHT_PUBLISH_MAX_PER_S: Final = 1_000  # the highest setting
DHT_PUBLISH_OVERLAP_S: Final = 8  # the publications of this many seconds may be in progress at once
DHT_PUBLISH_WAITING: Final = 8_192  # packets in each lane of the publication queue
DHT_PUBLISH_BORROW_MS: Final = 1_000  # awaited publications may run this far ahead of the rate
DHT_PUBLISH_CATCH_UP_MS: Final = 250  # a busy event loop makes up for this much of the rate
DHT_REPEAT_BURST: Final = 5  # repeated PUTs of one packet that are published at once
DHT_REPEAT_MS: Final = 10_000  # after that burst, one is published per interval
DHT_REPORT_MS: Final = 1_500  # PUT /{key} is answered by then; pkarr's clients give up after two seconds
DHT_REPORT_STORE_MS: Final = 400  # the end of that time is reserved for storing at the nodes found so far
DHT_ITEM_LIFE_MS: Final = 7_200_000  # nodes may drop an item after this time (BEP 44)
DHT_REPUBLISH_MS: Final = DHT_ITEM_LIFE_MS // 2  # between the starts of two rounds of the leader
DHT_REPUBLISH_SKIP_MS: Final = 300_000  # a round skips a packet that this node has published so recently
DHT_REPUBLISH_PENDING_S: Final = 20  # a round runs at most this many seconds of work ahead of its position
DHT_REPUBLISH_SAVE_MS: Final = 10_000  # between two writes of the round's position to the log
DHT_REPUBLISH_SAVE_PART: Final = 4  # a new leader writes it sooner: after this fraction of its term
DHT_REPUBLISH_TURN_MS: Final = 1_000  # between two checks of the leader for packets to republish
DNS_NEGATIVE_S: Final = 3  # resolvers deny a name for so long that is looked up before it is published
DNS_ELSEWHERE_MS: Final = 2_500  # a DNS query for an unknown key waits so long for the DHT

# --- key-value store ---------------------------------------------------------------------------
DNS_KV_TTL_S: Final = 5  # of keys that are shown in DNS
DNS_KV_TEXT_BYTES: Final = 4_096  # a longer value isn't shown there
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
TOKENS: Final = 1_000  # with limited rights, in the cluster
ADMIN_REFUSALS_LOGGED: Final = 100  # users and proxies that were refused administration
TOKEN_CHECK_S: Final = 1  # between two checks whether the tokens of open requests are still valid
TOKEN_EXPIRES_S: Final = 10 * 366 * 86_400  # maximum life of a token, if it has one
TOKEN_RESOURCES: Final = 64  # that one token may read or write
DYNDNS_NAMES: Final = 20  # in one request of /nic/update
DYNDNS_PER_S: Final = 2  # such requests from one address
DYNDNS_BURST: Final = 60  # … at once, after a pause
DYNDNS_TTL_S: Final = 60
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

# --- authored zones ----------------------------------------------------------------------------
ZONE_TTL_DEFAULT_S: Final = 3_600
ZONE_BATCH_RECORDS: Final = 100  # in one change by `ZoneClient`; those of larger ones are read in a thread
ZONE_REWRITTEN_BYTES: Final = 8 * 1_048_576  # all records of the names that one command changes
ZONE_STAGE_KEEP_MS: Final = 10_000  # interval of empty chunks that keep an import alive while it is signed
ZONE_STAGE_RETRIES: Final = 20  # of a chunk whose outcome is unknown, or while there is no leader
ZONE_STAGE_RETRY_MS: Final = 250
ZONE_IMPORT_BYTES: Final = 512 * 1_048_576  # a master file over HTTP
ZONE_IMPORT_PIECE_MS: Final = 60_000  # for a client to send the next part of a master file
ZONE_PAGE: Final = 1_000  # zones, or names of a zone, in one answer
ZONE_PAGE_RECORDS: Final = 20_000  # records in one answer, before those of the last name
ZONE_SLICE: Final = 50  # zones listed before other tasks have their turn
ZONE_EXPORT_LINES: Final = 50  # written before other tasks have their turn
ZONE_SEARCH_MS: Final = 10_000  # for a search, with its wait for those before it
ZONE_SEARCH_RESULTS: Final = 10_000
ZONE_SEARCH_CHARS: Final = 255  # of its pattern
SEARCH_HITS: Final = 200  # of /v1/search: in zones, in keys, and in packets
SEARCH_PART_MS: Final = 3_000  # for its keys, and for its packets
SEARCH_VALUE_CHARS: Final = 200  # of the value of a key or packet that it shows
POWERDNS_BODY_BYTES: Final = 4 * 1_048_576  # a zone, or changes of one
ZONE_CHECK_MS: Final = 600_000  # for a check of a whole zone
ZONE_CHECK_NAMES: Final = 5  # checked before other tasks have their turn
ZONE_CHECK_FINDINGS: Final = 200  # listed by one check
ZONE_CHECK_UNASKED: Final = 100_000  # records of an imported zone that is checked at once, in about 2 s
DRY_RUN_RRSETS: Final = 1_000  # listed by a dry run; others are counted
ZONE_CHECK_DATA_CHARS: Final = 120  # length of a record's data in a finding
ZONE_CHECK_TARGETS: Final = 4_096  # host names whose addresses a check remembers
ZONE_ACLS_CACHED: Final = 1_024  # Parsed transfer and update ACLs that a node keeps.
ZONE_REFRESHES: Final = 128  # of followed zones at the same time; as many of zones that failed before
ZONE_REFRESHES_BEGUN: Final = 16  # … of them that began less than this time ago: most are over by then
ZONE_REFRESH_BEGUN_MS: Final = 1_000
ZONE_REFRESHES_WHOLE: Final = 2  # … that store a whole zone that has arrived; as many of large zones
ZONE_REFRESH_LATE_MS: Final = 30_000  # behind REFRESH and RETRY; then health names the zone
ZONE_REFRESH_LONG_MS: Final = 5_000  # after a refresh that took longer and failed, the zone rests …
ZONE_REFRESH_REST: Final = 3  # … for so many times this time
ZONE_REFRESH_REST_MS: Final = 300_000  # … at most
ZONE_REFRESH_MIN_S: Final = 2  # between two refreshes, whatever the SOA says
ZONE_REFRESH_DELAY_MS: Final = 50  # changes of the state within this time are looked at together
LOOKS_REST: Final = 10  # times as long as looking at all zones took, before they are looked at again
ZONE_REFRESH_RETRY_MS: Final = 1_000  # after a refresh that failed in this cluster, not at the primary
METRICS_FOLLOWED_ZONES: Final = 100  # with their age in the metrics, the oldest ones
ZONE_NOTICES_APART_MS: Final = 500  # between two stored ones of a zone: each costs a write and a refresh
ZONE_NOTICE_MS: Final = 50  # NOTIFY messages for a zone within this time are stored together
CATALOG_CHECK_MS: Final = 500  # between two checks whether the catalog zone lacks a zone
CATALOG_CHANGES: Final = 1_000  # zones added or removed there by one command
ZONE_STEP_RECORDS: Final = 40_000  # in one signed change or one diff from a primary: applied in 0.5 s
MASTER_PIECE_BYTES: Final = 4_096  # read before other tasks have their turn
MASTER_PIECE_RECORDS: Final = 64  # … and records
MASTER_ENTRY_BYTES: Final = 262_144  # one entry of a master file with its comments and line ends
MASTER_GENERATED_RECORDS: Final = 1_000_000  # by one $GENERATE
MASTER_INCLUDE_DEPTH: Final = 16  # files that include each other
MASTER_MISTAKES: Final = 50  # errors listed; then reading ends
MASTER_WARNINGS: Final = 50  # listed; the others are counted
ZONE_COLLECT_MS: Final = 1_000  # between two checks for such zones
ZONE_EDIT_CHANGES: Final = 15_000  # in one command with an author: applied in half a second
ZONE_REWRITE_RECORDS: Final = 100_000  # of a zone that is written anew for a change beyond one command
ZONE_REWRITE_TRIES: Final = 3  # … while others change it
HISTORY_MS: Final = 90 * 86_400_000  # an entry is kept
HISTORY_ZONE_ENTRIES: Final = 10_000  # of one zone; more while its last week has an import or a deletion
HISTORY_ZONE_BYTES: Final = 16 * 1_048_576  # … likewise; several of the largest steps
HISTORY_BYTES: Final = 512 * 1_048_576  # entries of all zones
HISTORY_KEPT_MS: Final = 7 * 86_400_000  # replaced and deleted contents are kept
HISTORY_KEPT_RECORDS: Final = ZONE_RECORDS  # … of all zones; the largest one fits
HISTORY_CHECK_MS: Final = 60_000  # between two checks of these bounds
HISTORY_PAGE: Final = 100  # entries in one answer
HISTORY_SHOWN_RECORDS: Final = 100  # removed by each of them, and as many added
HISTORY_ROW_CHARS: Final = 80  # of a change's records in a row of `aspen zone log`
UNDO_RETRY_MS: Final = 30_000  # so long an undo, or a change with `was`, starts again if the zone has changed
HISTORY_FORGET_ENTRIES: Final = 2_000  # removed by one command

# --- DNSSEC (RFC 4034) ---------------------------------------------------------------------------
DNSSEC_SIGNATURE_S: Final = 21 * 86_400  # maximum validity of a signature
DNSSEC_SPREAD_S: Final = 10 * 86_400  # up to so much less: each name has its own time in this period
DNSSEC_REFRESH_S: Final = 10 * 86_400  # a signature is renewed when it has less than this left
DNSSEC_EXPIRE_S: Final = DNSSEC_REFRESH_S - 86_400  # longest EXPIRE of a signed zone; signatures last longer
DNSSEC_AHEAD_S: Final = 21_600  # … together with those that will have less so soon
DNSSEC_INCEPTION_S: Final = 3_600  # signatures are valid from so long ago: validators' clocks may be late
DNSSEC_DNSKEY_TTL_S: Final = 3_600
DNSSEC_PROPAGATION_S: Final = 3_600  # until every member has a change
DNSSEC_CLOCKS_S: Final = 600  # between the clocks of one leader and the next
DNSSEC_RSA_KEYS: Final = 64  # that stay ready to sign when their ring changes
DNSSEC_CACHED_S: Final = 7 * 86_400  # resolvers keep nothing longer, whatever its TTL
DNSSEC_LONGEST_WAIT_S: Final = DNSSEC_REFRESH_S + DNSSEC_CACHED_S  # of one stage of a rollover, for caches
DNSSEC_DS_TTL_S: Final = 86_400  # of a DS whose TTL isn't known
DNSSEC_DS_CHECK_MS: Final = 21_600_000  # between two looks at the DS of a zone without rollovers
DNSSEC_LIFETIME_S: Final = 14 * 86_400  # the shortest one of a key: exchanging it takes up to ten days
DNSSEC_LIFETIME_MAX_S: Final = 100 * 366 * 86_400
DNSSEC_PARENT_MIN_S: Final = 600  # between two questions to the servers of one parent zone; doubled each time
DNSSEC_PARENT_MAX_S: Final = 3_600
DNSSEC_PARENT_SERVERS: Final = 32
DNSSEC_PARENT_ZONES: Final = 16  # whose parents are asked at the same time
DNSSEC_ROLLOVER_MS: Final = 60_000  # between two looks at what the rollovers of keys wait for
DNSSEC_TRIES: Final = 16  # attempts at a change while others change the zone
DNSSEC_CONFLICT_MS: Final = 5  # before the second attempt; grows with each
DNSSEC_WAITING: Final = 8_192  # changes of one zone that wait on one node
DNSSEC_BATCH_CHANGES: Final = 200  # changes of different requests in one command
DNSSEC_INLINE_CHANGES: Final = 20  # a larger change is signed in a thread
DNSSEC_SIGN_NAMES: Final = 8  # signed before other tasks have their turn
DNSSEC_SIGN_MS: Final = 1_800_000  # for signing a whole zone
DNSSEC_ONLINE_S: Final = 2 * 86_400  # validity of a signature that is made while answering
DNSSEC_ONLINE_STEP_S: Final = 86_400  # then it is replaced
DNSSEC_ONLINE_CACHE: Final = 32_768  # such signatures in each process: at most 25 MB
DNSSEC_ONLINE_CACHED_S: Final = 86_400  # resolvers keep nothing from an origin longer
DNSSEC_ONLINE_REPLIES: Final = 16_384  # kept in each UDP worker, with their packets: at most 15 MB
DNSSEC_ONLINE_PER_S: Final = 2_000  # new ones by UDP in each process; beyond, clients are sent to TCP
DNSSEC_LOOK_NAMES: Final = 50  # checked for old signatures before other tasks have their turn
DNSSEC_RENEW_NAMES: Final = 100  # names signed again by one command
DNSSEC_FIRST_LOOK_MS: Final = 5_000  # after the start of a node that leads, or is the first time to lead
DNSSEC_RENEW_MS: Final = 600_000  # between two checks for old signatures
DNSSEC_WARN_S: Final = 3 * 86_400  # before signatures of a presigned zone expire
DNSSEC_HASHES: Final = 4_096  # NSEC3 hashes of names that are kept
DNSSEC_ITERATIONS: Final = 150  # of NSEC3: with more, validators take a zone for unsigned
DNSSEC_SEAL_MS: Final = 5_000  # between two checks for keys encrypted with the previous cluster secret

# --- DNS over QUIC (RFC 9250) --------------------------------------------------------------------
DOQ_CONNECTIONS: Final = 256
DOQ_CONNECTIONS_PER_CLIENT: Final = 32
DOQ_HANDSHAKES: Final = 64  # connections in the handshake at the same time
DOQ_RETRY_ABOVE: Final = 16  # connections in the handshake; then new clients must prove their address first
DOQ_STREAMS: Final = 64  # queries of one connection at the same time
DOQ_STREAM_BYTES: Final = 2 + 65_535  # a length and a message
DOQ_WINDOW_BYTES: Final = 262_144  # received on one connection and not handled yet
DOQ_SEND_BYTES: Final = 1_048_576  # answers of one connection without acknowledgement; then it is closed
DOQ_IDLE_MS: Final = 10_000  # without a datagram
DOQ_QUIET_MS: Final = 30_000  # without a query, whatever else the client sends

# --- TLS (RFC 8446): HTTPS, DNS over TLS, DNS over QUIC --------------------------------------------
TCP_BACKLOG: Final = 4_096  # connections that the kernel holds before they are accepted
TCP_ACCEPT_BATCH: Final = 128  # connections accepted in one iteration of the event loop
TCP_POLL_BATCH: Final = 256  # connections of one listener that are served in one iteration
TCP_KEEPALIVE_IDLE_S: Final = 120  # before the first probe; longer than iroh keeps its idle connection
TCP_KEEPALIVE_INTERVAL_S: Final = 10
TCP_KEEPALIVE_PROBES: Final = 3  # unanswered; then the connection is closed
TCP_FLUSH_MS: Final = 60_000  # for a client to read what is still buffered when its connection is closed
# The next two aren't final, so that tests can change them for the compiled pool.
TCP_ACTIVE_CONNECTIONS: int = 8_192  # that aren't idle; beyond it, the oldest stalled one is closed
TCP_EVICTION_GRACE_MS: int = 1_000  # A client may take this long before it counts as stalled.
TLS_HANDSHAKE_MS: Final = 5_000
TLS_HANDSHAKES: Final = 4_096  # at the same time, on one listener, including those that are queued
TLS_HANDSHAKES_FILE_SHARE: Final = 1 / 8  # They also take at most this share of the file limit.
TLS_HANDSHAKES_PER_CLIENT: Final = 256  # from one address or IPv6 /64; loopback and proxies are exempt
TLS_NEW_BATCH: Final = 16  # new handshakes that are handed to the thread together
TLS_BEGUN_BATCH: Final = 64  # the same for those that have begun, whose next step is usually cheap
HEALTH_CHECKERS: Final = 256  # remembered addresses of health checks, whose handshakes go first
HEALTH_CHECKER_RATE: Final = (10, 20)  # such handshakes of one address per second, and at once
TLS_CLOSE_MS: Final = 2_000  # for a client to read the last bytes and close the connection
TLS_REFRESH_MS: Final = 2_000  # between two checks for a new certificate
TLS_FILE_BYTES: Final = 262_144  # a certificate or key file
TLS_CHAIN_CERTIFICATES: Final = 16
TLS_SELF_SIGNED_DAYS: Final = 397
TLS_SELF_SIGNED_RENEW_DAYS: Final = 30  # before it expires

# --- clocks ------------------------------------------------------------------------------------
CLOCK_DIFFERENCE_MS: Final = 5_000  # two clocks agree if they differ by less; a larger step is a jump
CLOCK_TICK_MS: Final = 100  # between two updates of the time that DNS workers use
CLOCK_PROBE_MS: Final = 1_000  # between two readings of a member's clock
CLOCK_ROUND_TRIP_MS: Final = 2_000  # a reading that took longer is too imprecise, and is discarded
CLOCK_READING_MS: Final = 3_600_000  # an unreachable member's last reading counts for this long
CLOCK_DISSENT_MS: Final = 10_000  # or only for this long, if it disagrees with the cluster's time
CLOCK_HANDOVER_MS: Final = 5_000  # between two attempts of a leader with a wrong clock to hand over
CLOCK_REPAIR_MS: Final = 250  # between two checks of the leader for a stored time in the future
CLOCK_REWIND_MS: Final = 30_000  # a stored time that is further ahead is set back
CLOCK_EARLIEST_MS: Final = 1_767_225_600_000  # 2026-01-01; a clock that shows an earlier date was never set
CLOCK_SAVE_MS: Final = 600_000  # between two writes of the current time to the data directory
CLOCK_DOWNTIME_MS: Final = 2 * CLOCK_SAVE_MS  # a longer gap before a start is treated as a jump
CLOCK_JUMPS: Final = 64  # forward jumps that are remembered; beyond that, the oldest two are merged
CLOCK_SETTLE_MS: Final = 86_400_000  # key rollovers pause for at most this long after a forward jump

# --- gossip ------------------------------------------------------------------------------------
HOST_CHARS: Final = 255
RELAY_URL_CHARS: Final = 512
GOSSIP_ANNOUNCE_MS: Final = 10_000
GOSSIP_TICK_MS: Final = 250
GOSSIP_PEERS: Final = 64  # nodes that one node exchanges messages with
GOSSIP_PEER_A_MINUTE: Final = 12  # announcements accepted from one author
GOSSIP_ALL_A_MINUTE: Final = GOSSIP_PEERS * GOSSIP_PEER_A_MINUTE
GOSSIP_INVALID_A_MINUTE: Final = 12  # announcements from one peer, which is then disconnected
GOSSIP_PAST_MS: Final = 120_000  # an older announcement is refused
GOSSIP_FUTURE_MS: Final = 60_000  # clocks may differ by so much
GOSSIP_KNOWN_MS: Final = 45_000  # then a node that wasn't heard again is forgotten
GOSSIP_KNOWN_PEERS: Final = 4_096
GOSSIP_ASK_MS: Final = 1_000  # between two rounds of asking nodes to be peers
GOSSIP_ASKED: Final = 4  # in one round
GOSSIP_ASK_AGAIN_MS: Final = 15_000  # before the same node is asked again
GOSSIP_OFFER_MS: Final = 4_000  # between two lists of announcements for the peers
GOSSIP_RECENT_MS: Final = 12_000  # age of the announcements in them
GOSSIP_SILENT_MS: Final = 15_000  # then a peer that sends nothing is given up
GOSSIP_SEEN_MESSAGES: Final = 4_096
GOSSIP_IDS: Final = 256  # message ids in one message
GOSSIP_SHUFFLED: Final = 8  # nodes named in one message of version 0.1
GOSSIP_OUTBOX: Final = 4_096
GOSSIP_ANNOUNCEMENT_BYTES: Final = 4_096
GOSSIP_MESSAGE_BYTES: Final = 16_384

# --- multicast DNS -----------------------------------------------------------------------------
MDNS_LINKS: Final = 16  # on which a node announces itself
MDNS_LOOKUPS: Final = 64  # services looked up at the same time
MDNS_LOOKUP_MS: Final = 3_000
MDNS_REFRESH_MS: Final = 5_000  # between two checks of this node's own addresses
MDNS_STARTUP_MS: Final = 15_000  # for the first four queries, which zeroconf sends by itself
MDNS_QUERY_MS: Final = 500  # for zeroconf to send one query, which it delays by up to 120 ms
MDNS_RETRY_MS: Final = 30_000

# --- sources of addresses: DNS, pkarr, bootstrap hosts -----------------------------------------
LOOKUP_MS: Final = 30_000  # for one source to answer all questions
LOOKUP_MIN_MS: Final = 1_000  # before a source is asked again while a node is missing; doubles
LOOKUP_MAX_MS: Final = 15_000
LOOKUP_REFRESH_MS: Final = 120_000  # between two requests while no node is missing
LOOKUP_MISSING: Final = 16  # nodes looked up by key at the same time
LOOKUP_NODES: Final = 64  # taken from one answer
LOOKUP_PROBES: Final = 16  # addresses asked for their key at the same time
BOOTSTRAP_NODES: Final = 64
DNS_DISCOVERY_ORIGINS: Final = 8
REMEMBERED_BYTES: Final = 1_048_576  # size of the file of last known addresses
REMEMBERED_ADDRESSES: Final = 4  # for one node, the newest
REMEMBER_MS: Final = 15_000  # between two checks whether the file must be written
BEHIND_MS: Final = 2_000  # between two attempts to get a newer membership

# --- tickets -----------------------------------------------------------------------------------
TICKET_NODES: Final = 16
TICKET_LIFE_S: Final = 86_400  # unless the issuer chose another time
TICKET_LIFE_MIN_S: Final = 1
TICKET_LIFE_MAX_S: Final = 7 * 86_400
TICKET_SKEW_S: Final = 300  # tolerated difference between clocks
TICKET_CHARS: Final = 8_192

# --- relays ------------------------------------------------------------------------------------
RELAY_DATAGRAM_BYTES: Final = 1_452  # the largest QUIC datagram on Ethernet; Aspen's own have 1,200
RELAY_FRAME_BYTES: Final = 2_048
RELAY_NAME_BYTES: Final = 261  # host and port
RELAY_CLIENTS: Final = 1_024
RELAY_UNPROVEN: Final = 64  # clients in the handshake at the same time
RELAY_UNPROVEN_PER_ADDRESS: Final = 8
RELAY_HANDSHAKE_MS: Final = 5_000
RELAY_QUEUE_BYTES: Final = 1_048_576  # queued for one client; then the oldest are dropped
RELAY_DATAGRAMS_PER_S: Final = 4_000  # from one client
RELAY_DATAGRAMS_BURST: Final = 4_000
RELAY_BYTES_PER_S: Final = 4 * 1_048_576  # from one client
RELAY_BYTES_BURST: Final = 2 * 1_048_576
RELAY_HEARTBEAT_MS: Final = 4_000  # of silence before a ping; the answer may take half of it
RELAY_RECONNECT_MIN_MS: Final = 100
RELAY_RECONNECT_MAX_MS: Final = 3_000  # before connections through the relay time out
RELAY_GONE_MS: Final = 10_000  # a relay that has reported a peer as not connected comes last for so long
RELAY_GONE_PEERS: Final = 1_024
RELAY_LOOK_MS: Final = 2_000  # between two checks which relays others announce
RELAY_PROBE_MS: Final = 20_000  # between two requests for this node's public address; keeps a NAT's mapping
RELAY_URLS: Final = 4  # relays that a node uses at the same time

# --- joining a cluster -------------------------------------------------------------------------
JOIN_FRAME_BYTES: Final = 65_536  # of a request or an answer
JOIN_TICKET_CLIENTS: Final = 16  # clients with a ticket, connected at the same time
JOIN_ASK_MS: Final = 5_000  # from a client's connection to its request
JOIN_REFUSED_A_MINUTE: Final = 60  # invalid tickets; then a pause follows
JOIN_LOGGED_A_MINUTE: Final = 12  # refusals; all are counted
JOIN_SERVE_MS: Final = 20_000  # for a member to add a node
JOIN_TRY_MS: Final = 30_000  # for a new node to find a member that adds it
JOIN_PAUSE_MS: Final = 500  # before a new node asks all members again
JOIN_REPORT_MS: Final = 1_000  # between two lines of progress

# --- founding a cluster without an operator ----------------------------------------------------
FOUNDING_TICK_MS: Final = 500
FOUNDING_ALIVE_MS: Final = 4_000  # then a node that wasn't heard again is forgotten
FOUNDING_SETTLE_MS: Final = 1_500  # after a new node was heard, to hear others
FOUNDING_PATIENCE_MS: Final = 10_000  # for all to promise; then the proposal is withdrawn
FOUNDING_BALLOT: Final = 2**63 - 1  # the highest
FOUNDING_SEEN: Final = 64  # nodes named in one message, and remembered
FOUNDING_FRAME_BYTES: Final = 65_536

# --- ACME (RFC 8555) ---------------------------------------------------------------------------
ACME_CHECK_MS: Final = 5_000  # between two checks whether a certificate must be renewed
ACME_RENEW_PART: Final = 1 / 3  # a certificate is renewed when this part of its life is left
ACME_SHORT_LIFE_S: Final = 10 * 86_400
ACME_RENEW_SHORT_PART: Final = 1 / 2  # … for certificates with a shorter life than that
ACME_RENEW_LATEST_PART: Final = 0.3  # … at the latest, whatever the authority suggests
ACME_SUGGESTION_S: Final = 21_600  # between two requests for it, unless the authority says otherwise
ACME_SUGGESTION_MIN_S: Final = 60
ACME_SUGGESTION_MAX_S: Final = 86_400
QUERY_LOG_FLUSH_MS: Final = 200  # before lines of the query log are written
QUERY_LOG_PER_S: Final = 10_000  # lines; others are counted
QUERY_LOG_ZONES: Final = 1_000  # whose queries are counted; those of others are counted together
QUERY_SAMPLES_PER_S: Final = 5_000  # from each UDP worker
ACME_DNS_MS: Final = 3_000  # before the name servers are asked for the records of a challenge, each time
ACME_DNS_MAX_MS: Final = 120_000  # for all of them to have these
ACME_ORDER_MS: Final = 240_000  # from the order to the certificate
ACME_REQUEST_MS: Final = 10_000  # for one request to the authority
ACME_ALPN_NAMES: Final = 8  # that the authority checks with tls-alpn-01 at the same time
ACME_POLL_MS: Final = 250  # before the state of an order is requested again; doubles
ACME_POLL_MAX_MS: Final = 4_000
ACME_REASON_CHARS: Final = 500  # length of the authority's reason in messages
ACME_RETRY_MIN_MS: Final = 300_000  # after a failure; doubles. Authorities allow few failures an hour
ACME_RETRY_MAX_MS: Final = 21_600_000
ACME_RETRY_AFTER_S: Final = 7 * 86_400  # … at most, whatever the authority asks for

# --- HTTP --------------------------------------------------------------------------------------
HTTP_BODY_BYTES: Final = 2 * 1_048_576
HTTP_HEADER_BYTES: Final = 8_190
HTTP_CONNECTIONS: Final = 4_096  # of an admin listener or an iroh relay; see also `http_max_connections`
HTTP_CONNECTIONS_FILE_SHARE: Final = 2 / 3  # of the file limit, for the public listeners by default
HTTP_CONNECTIONS_FILE_SHARE_MAX: Final = 3 / 4  # if the operator sets their number
HTTP_CONNECTIONS_MEMORY_SHARE: Final = 1 / 2  # of the memory, by default, if each of them took:
HTTP_CONNECTION_BYTES: Final = 65_536  # the most for an idle TLS connection, after large requests
HTTP_CONNECTIONS_PER_CLIENT: Final = 512  # from one address or IPv6 /64; loopback and proxies are exempt
HTTP_HEAD_MS: Final = 10_000  # to send the request line and headers
HTTP_BODY_MS: Final = 10_000  # to send the whole body, and a second more for each so many bytes received:
HTTP_BODY_BYTES_PER_S: Final = 10_000
HTTP_SEND_MS: Final = 60_000  # then a client that doesn't read its answer is disconnected
HTTP_KEEPALIVE_MS: Final = 620_000  # without a request; load balancers keep connections for up to 600 seconds
HTTP_IN_FLIGHT: Final = 2_048  # requests being answered; those whose body is still arriving don't count
HTTP_HEAD_BYTES: Final = 65_536  # request line and headers together
HTTP_USUAL_PUT_BYTES: Final = 4_096  # head and body of a PUT that needs no handler
HTTP_USUAL_HEADS: Final = 1_024  # heads of such PUTs that are remembered
HTTP_HEADERS: Final = 100
HTTP_READ_BUFFER_BYTES: Final = 65_536  # body of one request, read ahead of its handler
HTTP_DISCARD_BYTES: Final = 262_144  # read of a refused body, so that the client receives the answer
HTTP_DISCARD_MS: Final = 1_000
HTTP_REFUSAL_MS: Final = 10  # for the parser to refuse a part of a head after which the client sends no more
HTTP2_STREAMS: Final = 100  # requests of one HTTP/2 connection at the same time (RFC 9113 §6.5.2)
HTTP2_RESETS: Final = 200  # burst of cancellations on one connection; each completed response earns one back
HTTP2_RESETS_PER_S: Final = 50  # the sustained rate of cancellations beyond those that responses have earned
HTTP2_HEADER_BLOCK_BYTES: Final = 262_144  # Headers up to this size are decoded, so only their stream fails.
HTTP2_HEADER_LIST_BYTES: Final = 524_288  # the same limit after decompression, with 32 bytes for each field
HTTP2_BODY_WAIT_MS: Final = 50  # A request waits this long for a small body before its handler starts.
HTTP2_SEND_BUFFER_BYTES: Final = 65_536  # A handler is paused while more of its response is unsent.
HTTP2_UNSENT_BYTES: Final = 128 * 1_048_576  # in all streams of a listener; then the longest stalled is reset
HTTP2_UNSENT_STREAM_SHARE: Final = 1 / 8  # One stream counts for at most this share, so an export still fits.
HTTP_PRESENCE_MS: Final = 1_000  # for the system of a client that has closed its side to acknowledge a byte
HTTP2_IDLE_FRAMES: Final = 1_000  # pings, settings, window updates and empty data between two requests
HTTP_QUERY_PARAMETERS: Final = 16
HTTP_STREAMS: Final = 1_024  # of server-sent events, at the same time
WATCHERS_WOKEN: Final = 8  # by a change, before other tasks have their turn
HTTP_HEARTBEAT_MS: Final = 15_000  # without an event; then a stream sends a heartbeat
HTTP_PROBE_MS: Final = 250  # the same for a client that has closed its side
HTTP_STREAM_RETRY_MS: Final = 1_000  # sent to clients as the time before they reconnect
HTTP_CONTROL_BYTES: Final = 65_536  # body of a request that changes the cluster

# --- Raft --------------------------------------------------------------------------------------
LMDB_KEY_BYTES: Final = 511
RAFT_ENTRY_BYTES: Final = 4 * 1_048_576  # above the limits of all commands (see the end)
RAFT_MESSAGE_BYTES: Final = 1_048_576  # target size of one MsgApp's entries (a larger entry is sent alone)
RAFT_FRAME_BYTES: Final = 8 * 1_048_576
RAFT_INFLIGHT_MESSAGES: Final = 256
RAFT_INFLIGHT_BYTES: Final = 16 * 1_048_576
RAFT_UNCOMMITTED_BYTES: Final = 64 * 1_048_576
RAFT_COMMITTED_BYTES_PER_READY: Final = 4 * 1_048_576
RAFT_PENDING_PROPOSALS: Final = 8_192  # waiting for their outcome on one node
RAFT_PENDING_READS: Final = 8_192
RAFT_COMMIT_NOTICE_MS: Final = 5  # until a follower is told the commit index, if no append tells it before
RAFT_COMMIT_ASKED_MS: Final = 1_000  # followers that have asked for something meanwhile are told at once
# At most this many appends wait for the disk; then heartbeats wait too. So it must be more than a busy node
# produces during one slow sync. The limits on uncommitted and in-flight bytes bound their size.
RAFT_BATCHES_IN_FLIGHT: Final = 8_192
DISK_STALL_ELECTIONS: Final = 3  # A write or sync that takes this many minimum election timeouts is a stall.
DISK_STALL_MIN_MS: Final = 2_000  # A shorter one never is, however short the election timeout.
DISK_PROBE_MS: Final = 5_000  # An idle node tests its disk this often.
DISK_REPORT_MS: Final = 1_000  # A member repeats the report of its disk fault this often.
WRITER_APPLY_MS: Final = 500  # for the commands of one transaction; the next one applies the others
WRITER_YIELD_MS: Final = 5  # for the event loop to send acknowledgements before commands are applied
RAFT_PROPOSE_MS: Final = 4_000  # then the outcome of a write is unknown
PROPOSAL_REASON_CHARS: Final = 200  # length of a leader's reason for refusing a command
RAFT_READ_MS: Final = 4_000
RAFT_READ_RETRY_MS: Final = 500  # before an unanswered ReadIndex request is repeated
RAFT_ROOM_RETRY_MS: Final = 500  # between two attempts to write while the disk is full
RAFT_ASKED_AGAIN_MS: Final = 100  # waited for a leader; then the client must still be connected
RAFT_MAX_PROPOSALS_PER_TURN: Final = 512
RAFT_MEMBERS: Final = 16
NODE_NAME_CHARS: Final = 64  # as of a host's name on Linux
RAFT_NODE_ID: Final = 2**53 - 1  # the highest; JSON readers may round larger numbers (RFC 8259 §6)
RAFT_REMOVED_MEMBERS: Final = 64  # keys of former members remembered, to tell them that they were removed
RAFT_REMOVED_GRACE_MS: Final = 1_000  # a removed member stays connected, to receive its removal by the log
RAFT_REMOVED_VOTES_MS: Final = 10_000  # a removed member still votes: others may not know of it yet
NODE_REMOVED_MS: Final = 60_000  # then the process of a removed node ends, unless it was added again
REPLACE_AFTER_MIN_S: Final = 30  # a process needs some seconds to start again
REPLACE_AFTER_MAX_S: Final = 30 * 86_400
REPLACE_TELL_MS: Final = 10_000  # then the status tells when a silent voter is replaced
REPLACE_LOOK_MS: Final = 5_000  # between two checks for silent voters
INITIAL_SYNC_RETRY_MS: Final = 20  # A node without data waits this long before it repeats a failed barrier.
RAFT_READY_LAG_ENTRIES: Final = 1_000  # a node further behind is not ready for traffic
STEP_ASIDE_MS: Final = 1_000  # for a leader that stops to hand over
CONTROL_MS: Final = 30_000  # for a membership change, including the time that a learner needs to catch up
CONTROL_LOOK_MS: Final = 1_000  # then `aspen cluster` tells what a change waits for
CONTROL_MAX_MS: Final = 3_600_000
CONTROL_PAUSE_MIN_MS: Final = 20  # before a refused change is tried again; doubles
CONTROL_PAUSE_MAX_MS: Final = 500
CONTROL_POLL_MS: Final = 5  # between two checks of a condition that is waited for
RAFT_CATCH_UP_ENTRIES: Final = 1_000  # a learner further behind can't become a voter yet
RAFT_LOG_KEEP_ENTRIES: Final = 20_000  # applied entries kept for members that are behind
RAFT_LOG_KEEP_BYTES: Final = 256 * 1_048_576  # … or fewer, if the log needs more disk space than this
RAFT_COMPACT_ENTRIES: Final = 512  # minimum in two files of the log, which is compacted by whole files
RAFT_LOG_SEGMENT_BYTES: Final = 16 * 1_048_576  # size at which a new file of the log begins
RAFT_LOG_ALLOCATE_BYTES: Final = 1_048_576  # by which a file of the log grows
RAFT_LOG_RECORD_BYTES: Final = 4 * 1_048_576  # entries written with one sync (a larger one is written alone)
RAFT_LOG_CACHE_ENTRIES: Final = 4_096  # newest entries kept in memory
RAFT_LOG_CACHE_BYTES: Final = 32 * 1_048_576

# --- snapshots ---------------------------------------------------------------------------------
SNAPSHOT_CHUNK_BYTES: Final = 262_144  # pairs in one chunk; a larger pair is sent alone
SNAPSHOT_FRAME_BYTES: Final = 2 * 1_048_576
SNAPSHOT_OFFERS: Final = 2  # read transactions held open for members that fetch a snapshot
SNAPSHOT_ASK_MS: Final = 4_000  # An offer ends if the member hasn't asked for it within this time.
SNAPSHOT_OFFER_MS: Final = 20_000  # An offer stays this long after its stream has ended, for a resumption.
SNAPSHOT_STREAM_IDLE_MS: Final = 60_000  # An offer ends if its open stream takes no chunk for this long.
SNAPSHOT_SUPERSEDE_MS: Final = 1_000  # A newer offer replaces a transfer that gets no chunk for this long.
SNAPSHOT_NO_ROOM_MS: Final = 6_000  # A member without room for a snapshot reports a full disk for this long.
SNAPSHOT_RETRY_MS: Final = 1_000  # before an interrupted transfer continues
SNAPSHOT_TRIES: Final = 10  # interruptions without a chunk between them; then the transfer is given up
SNAPSHOT_PROGRESS_MS: Final = 2_000  # between two log entries about a transfer's progress

# --- logs, traces, slow operations, profiles ---------------------------------------------------
LOG_SECRET_CHARS: Final = 8  # shorter secrets may be ordinary words: log entries aren't searched for them
REQUEST_ID_CHARS: Final = 64  # a longer request id of a client is ignored
TRACES_PER_S: Final = 20  # requests of one node that are traced through the cluster
TRACES: Final = 100  # … at once, after a pause
TRACES_WAITING: Final = 1_024  # request ids that arrived before their entries
SLOW_OPERATION_MS: Final = 1_000  # longer operations are logged
SLOW_LINES_PER_S: Final = 5
SLOW_LINES: Final = 50  # … at once, after a pause
PROFILE_MS: Final = 60_000  # maximum
PROFILE_DEFAULT_MS: Final = 5_000
PROFILE_INTERVAL_MS: Final = 5  # between two samples
PROFILE_FRAMES: Final = 64  # of a stack, beginning with the innermost
PROFILE_ASK_MS: Final = 15_000  # for another member's profile, beyond the profile's own time
PROFILE_BYTES: Final = 32 * 1_048_576  # profile of another member
PROFILE_STACKS: Final = 20_000  # different ones; later ones count without their frames

# --- backups -----------------------------------------------------------------------------------
BACKUP_HEADER_BYTES: Final = 65_536  # first and last frame of a backup
BACKUP_CHUNK_BYTES: Final = SNAPSHOT_FRAME_BYTES  # a chunk, compressed or not
BACKUPS: Final = 1  # sent by a node at the same time: each holds a read transaction open
BACKUP_READ_BYTES: Final = 262_144  # read from a file at a time
BACKUP_COMMIT_CHUNKS: Final = 32  # of a backup restored in one transaction

# --- checkpoints (is every member's state the same?) -------------------------------------------
CLUSTER_LEVEL_CHECK_MS: Final = 5_000  # between two checks whether all members know newer commands
CLUSTER_LEVEL_WAIT_MS: Final = 5_000  # for that, before a zone isn't signed because of it
CLUSTER_LEVEL_RISE_MS: Final = 200  # … while the cluster's level is below this member's, as in a new cluster
CHECKPOINT_MS: Final = 30_000  # for every member to report its hash
CHECKPOINT_UNREACHED_MS: Final = 3_000  # … for members without a connection to the node that was asked
CHECKPOINT_LOOK_MS: Final = 1_000  # between two reports to a client that waits
CHECKPOINT_REPEAT_MS: Final = 1_000  # A check repeats its checkpoint at most this often.
CHECKPOINTS_KEPT: Final = 64
CHECKPOINT_BATCH_BYTES: Final = 1_048_576  # A batch of pairs ends early at this size.
CHECKPOINT_BATCH_PAIRS: Final = 512  # hashed before other tasks have their turn
CHECKPOINT_PAUSE_MS: Final = 0.5
HASH_CHECK_INTERVAL_S: Final = 300  # The default time between two periodic state hash checks.
HASH_CHECK_INTERVAL_MAX_S: Final = 30 * 86_400
HASH_RECHECK_MS: Final = 10_000  # The interval while hashes differ.
HASH_CHECK_IDLE_FACTOR: Final = 50  # After a hash, the leader waits at least 50 times as long as it took.
HASH_CHECK_POLL_MS: Final = 500  # The leader tests this often whether a check is due.

# --- QUIC endpoint -----------------------------------------------------------------------------
NET_HANDSHAKE_MS: Final = 5_000
NET_IDLE_MS: Final = 10_000
NET_SILENT_MS: Final = 5_000  # then a member counts as silent; others are heard more often
NET_CONNECTIONS: Final = 256
NET_UNAUTHENTICATED: Final = 64  # connections in the handshake at the same time
NET_SEND_BACKLOG_BYTES: Final = 32 * 1_048_576  # per peer; beyond it, messages are dropped
NET_DUPLICATE_ALIVE_MS: Final = 500  # A process is alive if it is heard this long after its rival appeared.
NET_DUPLICATE_WAIT_MS: Final = 2_000  # If it isn't heard within this time, the rival takes its place.
NET_DUPLICATE_RETRY_MS: Final = 300  # Meanwhile the rival dials again at this interval.
NET_RECONNECT_MIN_MS: Final = 50
NET_RECONNECT_MAX_MS: Final = 2_000
NET_HELLO_BYTES: Final = 1_024
NET_REFUSAL_LOG_MS: Final = 60_000  # between two logged refusals with the same code
NET_DIAL_MS: Final = 2_000  # from the first datagram to an authenticated connection, at one address
DIAL_NEXT_MS: Final = 250  # before the next address of a host is dialled, too (RFC 8305 §5)
NET_RELAY_AFTER_MS: Final = 300  # without a direct connection, before a relay is dialled, too
NET_PROBE_MIN_MS: Final = 1_000  # between two rounds of direct dials while a relay is used; doubles
NET_PROBE_MAX_MS: Final = 25_000  # many NATs keep a mapping for 30 s only (RFC 4787 §4.3 asks for more)
NET_PROBE_TICK_MS: Final = 500
NET_RETIRE_MS: Final = 30_000  # for streams to end on a replaced connection
NET_DIAL_BACKLOG_BYTES: Final = 1_048_576  # frames that wait for a dial (one larger frame waits alone)
NET_UNREACHABLE_MS: Final = 100  # between two reports that a peer is unreachable
NET_UNAUTHENTICATED_BYTES: Final = 262_144  # accepted from a peer before it is authenticated
NET_RETRY_ABOVE: Final = 16  # connections in the handshake; then new clients must prove their address first
NET_RECEIVE_WINDOW_BYTES: Final = 16 * 1_048_576  # received on one connection and not handled yet
NET_STREAMS: Final = 4  # streams of frames open on one connection, beside its Raft frames
NET_STREAM_WINDOW_BYTES: Final = 4 * 1_048_576  # received on one stream and not read yet
NET_STREAM_SEND_BYTES: Final = 1_048_576  # sent on one stream and not acknowledged; then the sender waits
NET_STREAM_TURN_BYTES: Final = 65_536  # given to QUIC for all streams in one turn of the loop
NET_DATAGRAM_BYTES: Final = 1_200  # fits every path (RFC 9000 §14.1)
NET_LOOPBACK_DATAGRAM_BYTES: Final = 16_384  # aioquic writes lengths of stream data in 14 bits
NET_RESETS_PER_S: Final = 100  # stateless resets
NET_KEY_PACKETS: Final = 2**22  # sent under one AES-GCM key; half of what RFC 9001 §6.6 allows
NET_SOCKET_BUFFER_BYTES: Final = 4 * 1_048_576  # asked for; the kernel may grant less
NET_DATAGRAMS_PER_TURN: Final = 64  # read in one turn of the loop
NET_ACK_EVERY: Final = 8  # packets acknowledged without delay
NET_BARE_ACKS: Final = 128  # packets with acknowledgements only, before a PING has the peer acknowledge them
NET_ACK_DELAY_MS: Final = 5  # an acknowledgement waits this long for data to ride with
NET_TCP_RECORD_BYTES: Final = 65_536  # encrypted at a time
NET_TCP_READ_BYTES: Final = 65_536  # received in one turn of the loop
NET_TCP_RETRY_MIN_MS: Final = 500  # before a TCP connection is tried again; doubles
NET_TCP_RETRY_MAX_MS: Final = 60_000
NET_TCP_ACCEPT_PAUSE_MS: Final = 1_000  # after an error, such as too many open files
ADDRESSES_PER_PEER: Final = 16
ADDRESS_BOOK_PEERS: Final = 1_024

# --- HTTP client and `aspen dev` ---------------------------------------------------------------
CLIENT_CONNECT_MS: Final = 3_000
CLIENT_REQUEST_MS: Final = 10_000
CLIENT_SILENCE_MS: Final = 30_000  # without data; then a stream counts as broken
CLIENT_WATCH_SILENCE_MS: Final = 20_000  # … and a watch, if other nodes are known
CLIENT_RETRY_MIN_MS: Final = 20  # before the next node is asked; doubles
CLIENT_RETRY_MAX_MS: Final = 1_000
CLIENT_IMPORT_BYTES: Final = 65_536  # part of a master file, sent at a time
CLIENT_PROGRESS_MS: Final = 200  # between two displays of the progress
CLIENT_RESPONSE_BYTES: Final = 64 * 1_048_576
ZONE_SHOWN_RECORDS: Final = 100  # by `aspen zone show`
TABLE_SLICE_ROWS: Final = 1_000  # written at a time by the command line
DEV_PORTS_MS: Final = 5_000  # for the ports of an earlier run to become free
DEV_READY_MS: Final = 30_000  # for all nodes to become ready
DEV_LINE_BYTES: Final = 1_048_576  # a longer line of a node's log is cut

# --- health ------------------------------------------------------------------------------------
WRITER_STUCK_MS: Final = 60_000  # a transaction that takes longer counts as stuck
DISK_WARN_PERCENT: Final = 80
DISK_UNHEALTHY_PERCENT: Final = 95
CERTIFICATE_WARN_S: Final = 14 * 86_400  # remaining life of a certificate
CERTIFICATE_WARN_PART: Final = 1 / 4  # … or this part of its life, if that is less; ACME renews at a third
LEADERLESS_MS: Final = 15_000  # an election takes less time
FILES_WARN_PERCENT: Final = 80  # of the file descriptors that the process may use
FILES_UNHEALTHY_PERCENT: Final = 95
HEALTH_ZONES: Final = 10  # named by a check; the others are counted
HEALTH_LOOK_MS: Final = 5_000  # between two checks for changes that are logged

# --- a service manager (systemd) -----------------------------------------------------------------
SERVICE_PROBE_MS: Final = 1_000  # for DNS to answer a query of the node itself
SERVICE_PROBE_RETRY_MS: Final = 100  # before that query is sent again
SERVICE_STATUS_MS: Final = 1_000  # between two updates of the status line
SERVICE_EXTEND_MS: Final = 5_000  # between two requests for more time, each for twice this time
SERVICE_PATIENCE_MS: Final = 1_800_000  # maximum time requested for a start or a stop
ADDRESS_PATIENCE_MS: Final = 120_000  # maximum time requested while a listen address is missing
ADDRESS_POLL_MS: Final = 500  # between two checks whether a missing listen address has appeared
ADDRESS_LOG_MS: Final = 60_000  # between two warnings about a missing listen address

# --- store -------------------------------------------------------------------------------------
LMDB_MAP_BYTES: Final = 64 * 1024**3  # address space, not disk
LMDB_READERS: Final = 512
LMDB_READERS_BYTES: Final = (LMDB_READERS - 1) * 64 + 192  # size of LMDB's file of readers
LMDB_TABLES: Final = 48
STORE_SYNC_MS: Final = 500  # from a write until the data is synced; the Raft log is synced at once
STORE_READERS_END_MS: Final = 10_000  # for the workers of a killed node to end
STORE_PRELOAD_POLL_MS: Final = 1_000  # between two checks whether the store has grown or been replaced
STORE_PRELOAD_SEGMENT_BYTES: Final = 16 * 1_048_576  # read, mapped and locked at a time
STORE_PRELOAD_BUFFER_BYTES: Final = 131_072  # receives the preloaded data, which is discarded
STORE_PRELOAD_MEMORY_PERCENT: Final = 80  # a store may fill this share of the available memory
STORE_SWEEP_MS: Final = 30_000  # between two sweeps; proactive reclaim takes pages that idle for minutes
STORE_SWEEP_IDLE_FACTOR: Final = 200  # after a sweep, wait at least 200 times as long as its CPU time
STORE_ROOM_BYTES: Final = 65_536  # a disk with less free space counts as full
# The renewal journal is merged when it has as many rows as there are packets, within these bounds.
RENEWAL_MERGE_MIN_ROWS: Final = 4_096
RENEWAL_MERGE_MAX_ROWS: Final = 250_000
RENEWAL_JOURNAL_ROWS: Final = 400_000  # Beyond this many rows, renewals are written in place.
# The renewal of an older packet is written in place, so that DNS and expiry rarely need the journal.
RENEWAL_DEFER_AGE_MS: Final = PKARR_RETENTION_MS - 86_400_000
RENEWAL_MERGE_STEPS: Final = 8  # Each renewal advances a merge by this many steps. A row takes up to four.
RENEWAL_MERGE_MIN_STEPS: Final = 128  # Each transaction with renewals adds this many steps.
RENEWAL_BATCH_ROWS: Final = 2_048  # At most this many rows are indexed, sorted or skipped without yielding.
RENEWAL_INDEX_SEGMENT_ROWS: Final = 40_000  # The index of the journal grows and shrinks by this many rows.

# --- configuration -----------------------------------------------------------------------------
CONFIG_FILE_BYTES: Final = 1_048_576  # a TOML file of settings, or joined.toml
CONFIG_TEXT_CHARS: Final = 8_192  # a text in a settings file, the environment or a flag
CONFIG_KEY_PARTS: Final = 64  # parts of a dotted key: the time to read it grows with their square
CONFIG_LIKE_NAMED: Final = 10  # problems of one kind that are listed; the others are counted
CONFIG_SHOWN_CHARS: Final = 400  # length of a value in a message

SHUTDOWN_MS: Final = 5_000
PACE_SLICE_MS: Final = 1  # after which a long task pauses for as long as it has worked
PACE_REST_MS: Final = 250  # maximum length of such a pause
SECRETS_ACCEPTED: Final = 4  # cluster secrets, or admin tokens, beside the one in use
SECRET_FILE_BYTES: Final = 4_096
STATE_FILE_BYTES: Final = 1_048_576  # a file that a node has written for itself, outside its store
ROTATION_MS: Final = 60_000  # for a node to restart with its new key
IDENTITY_RETRY_MS: Final = 1_000  # between two attempts to replace a changed key
RESTART_PAUSE_MS: Final = 500  # for an answer to be sent before the node ends
DOCTOR_ASK_MS: Final = 5_000  # for one external service to answer

# Relations that must hold whatever is tuned above.
assert DNS_UDP_PLAIN_BYTES <= DNS_UDP_EDNS_BYTES <= DNS_QUERY_BYTES <= DNS_TCP_MESSAGE_BYTES
assert DNS_UPDATES_REMEMBERED_MS >= 2_000 * TSIG_FUDGE_S
assert RENEWAL_MERGE_MAX_ROWS * (1 + 4 / RENEWAL_MERGE_STEPS) <= RENEWAL_JOURNAL_ROWS
assert PKARR_VERIFIED_TOGETHER <= PKARR_PUT_BATCH
assert TSIG_KEY_NAME_CHARS + 8 < SETTING_NAME_BYTES
assert DNS_QUERY_BYTES + 1_024 < DNS_FORWARD_BYTES
assert DNS_CHANGES % 4 == 0
assert DNS_PLACES > ZONES  # room for every zone
assert DNS_COOKIE_RENEW_S < DNS_COOKIE_LIFE_S
assert PKARR_PAYLOAD_BYTES == 1_072 < DNS_TCP_MESSAGE_BYTES
assert DOQ_STREAM_BYTES == 2 + DNS_TCP_MESSAGE_BYTES < DOQ_WINDOW_BYTES
assert DOQ_RETRY_ABOVE < DOQ_HANDSHAKES < DOQ_CONNECTIONS
assert 2 * DNS_STALENESS_POLL_MS < DNS_TICK_MS * 4 < DNS_WORKER_SILENT_MS
assert CERTIFICATE_WARN_PART < ACME_RENEW_LATEST_PART < ACME_RENEW_PART < ACME_RENEW_SHORT_PART
assert 3 * ACME_ALPN_NAMES < TLS_HANDSHAKES_PER_CLIENT  # an authority may connect several times for each
assert ACME_DNS_MAX_MS < ACME_ORDER_MS
assert ACME_ORDER_MS < ACME_RETRY_MIN_MS  # the previous leader's order has ended by then
assert TLS_HANDSHAKES_PER_CLIENT < TLS_HANDSHAKES
assert 2 * (HTTP_IN_FLIGHT + HTTP_STREAMS) < TCP_ACTIVE_CONNECTIONS  # HTTP and HTTPS share a pool
assert SNAPSHOT_CHUNK_BYTES + KV_VALUE_BYTES + KV_KEY_BYTES < SNAPSHOT_FRAME_BYTES
assert KV_VALUE_BYTES + KV_KEY_BYTES < KV_COMMAND_BYTES < RAFT_ENTRY_BYTES
# A line may have its key and value as text, with an escape of six characters for each byte, and in base64.
assert (6 + 4 / 3) * (KV_KEY_BYTES + KV_VALUE_BYTES) < KV_JSON_BYTES
assert KV_KEY_BYTES + 8 < LMDB_KEY_BYTES  # a revision or a lease stands before the key in some tables
assert 4 * LEASE_CHECK_MS < LEASE_TTL_MIN_MS
assert KV_VALUE_BYTES < HTTP_BODY_BYTES < RAFT_ENTRY_BYTES < RAFT_FRAME_BYTES
assert HTTP_HEADER_BYTES < HTTP_HEAD_BYTES < HTTP2_HEADER_BLOCK_BYTES < HTTP2_HEADER_LIST_BYTES
assert max(HTTP_STREAMS, HTTP_CONNECTIONS_PER_CLIENT) < HTTP_CONNECTIONS
assert HTTP_HEARTBEAT_MS < HTTP_SEND_MS
assert ZONE_RRSET_BYTES < DNS_TCP_MESSAGE_BYTES - DNS_NAME_BYTES - 200  # header, question, SOA, OPT
assert 3 * 2 * ZONE_REFRESHES_WHOLE < ZONE_STAGES  # records, signatures, NSEC3; and room for imports
assert 2 * ZONE_STAGE_KEEP_MS < CLIENT_SILENCE_MS  # a client sees that its import is worked on
assert HISTORY_KEPT_MS < 1_000 * (DNSSEC_REFRESH_S - DNSSEC_LEAST_S)  # a restored zone has valid signatures
assert ZONE_STAGE_BYTES < ZONE_UPDATE_BYTES < ZONE_STEP_BYTES < RAFT_ENTRY_BYTES
assert SETTING_VALUE_BYTES < DNS_FORWARD_BUFFER_BYTES // 2  # a worker gets an origin's keys in one message
assert DNSSEC_ONLINE_STEP_S < DNSSEC_ONLINE_S < DNSSEC_CACHED_S
assert DNSSEC_LEAST_S < DNSSEC_REFRESH_S < DNSSEC_SIGNATURE_S - DNSSEC_SPREAD_S - DNSSEC_AHEAD_S
assert 8 + 2 * (DNS_NAME_BYTES - 5) + 3 <= LMDB_KEY_BYTES  # a content's id, an owner all of escapes
assert RAFT_MESSAGE_BYTES <= RAFT_INFLIGHT_BYTES <= NET_SEND_BACKLOG_BYTES
assert RAFT_FRAME_BYTES < NET_RECEIVE_WINDOW_BYTES
# A whole frame always fits, though the window moves on in quarters.
assert SNAPSHOT_FRAME_BYTES < NET_STREAM_WINDOW_BYTES * 3 // 4
assert NET_STREAMS * NET_STREAM_WINDOW_BYTES <= NET_RECEIVE_WINDOW_BYTES
assert NET_STREAM_TURN_BYTES <= NET_STREAM_SEND_BYTES
assert NET_HELLO_BYTES < NET_UNAUTHENTICATED_BYTES < NET_RECEIVE_WINDOW_BYTES
assert NET_DATAGRAM_BYTES <= NET_LOOPBACK_DATAGRAM_BYTES <= 16_384
assert DIAL_NEXT_MS < NET_RELAY_AFTER_MS < NET_DIAL_MS < NET_HANDSHAKE_MS < NET_IDLE_MS
assert NET_DATAGRAM_BYTES <= RELAY_DATAGRAM_BYTES < RELAY_FRAME_BYTES < RELAY_BYTES_BURST
assert RELAY_UNPROVEN_PER_ADDRESS < RELAY_UNPROVEN  # one address can't keep newcomers out
assert RELAY_RECONNECT_MAX_MS < NET_IDLE_MS // 2
assert RELAY_CLIENTS + HTTP_CONNECTIONS_PER_CLIENT < HTTP_CONNECTIONS
assert NET_DIAL_MS < JOIN_SERVE_MS < JOIN_TRY_MS
assert JOIN_TICKET_CLIENTS < NET_UNAUTHENTICATED < NET_CONNECTIONS
assert TICKET_CHARS < JOIN_FRAME_BYTES
assert TICKET_CHARS <= CONFIG_TEXT_CHARS
assert RAFT_MEMBERS < GOSSIP_PEERS < GOSSIP_IDS
assert GOSSIP_ANNOUNCE_MS < GOSSIP_RECENT_MS < GOSSIP_SILENT_MS < GOSSIP_KNOWN_MS < GOSSIP_PAST_MS
assert 2 * GOSSIP_ALL_A_MINUTE < GOSSIP_KNOWN_PEERS  # a flood of new authors displaces no member
assert 4 * RAFT_MEMBERS <= FOUNDING_SEEN  # those who answer leave room for those who may
assert 4 * FOUNDING_TICK_MS < FOUNDING_ALIVE_MS < FOUNDING_PATIENCE_MS
assert TICKET_LIFE_MIN_S <= TICKET_LIFE_S <= TICKET_LIFE_MAX_S
assert HTTP_HEARTBEAT_MS < CLIENT_WATCH_SILENCE_MS < CLIENT_SILENCE_MS
assert 2 * DISK_REPORT_MS < NET_SILENT_MS  # a report expires after that time
assert REPLACE_LOOK_MS < SNAPSHOT_NO_ROOM_MS  # the leader's check sees each such report
assert NET_DIAL_MS + SNAPSHOT_SUPERSEDE_MS < SNAPSHOT_ASK_MS
assert RAFT_PROPOSE_MS < CLIENT_REQUEST_MS  # the node's own answer comes first
assert RAFT_PROPOSE_MS < 5_000  # a client hears within five seconds
assert STORE_PRELOAD_SEGMENT_BYTES // STORE_PRELOAD_BUFFER_BYTES <= 1_024  # IOV_MAX
