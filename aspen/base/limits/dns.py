"""Limits for the DNS server and client: messages, caches, workers, transports and the query log."""

from typing import Final

from aspen.base.limits.format import (
    DNS_NAME_BYTES,
    PKARR_PAYLOAD_BYTES,
    SETTING_VALUE_BYTES,
    ZONE_RRSET_BYTES,
    ZONES,
)

# --- Message sizes ---

# The maximum length of a character string, such as one string of a TXT record.
DNS_STRING_BYTES: Final = 255
# The maximum size of a UDP reply to a query without EDNS.
DNS_UDP_PLAIN_BYTES: Final = 512
# The UDP payload size that the server advertises, as recommended by DNS Flag Day 2020.
DNS_UDP_EDNS_BYTES: Final = 1232
# Only the answer for a service may exceed that size, up to this one (see `aspen.nameserver.large_replies`).
DNS_UDP_LARGE_BYTES: Final = 8_192
# The largest UDP payload size that resolvers offer by default. A client must offer more to get such a reply.
DNS_UDP_RESOLVER_BYTES: Final = 4_096
# The rate and the burst size of such replies from one process to one client, and the clients that it tracks.
DNS_UDP_LARGE_PER_S: Final = 50
DNS_UDP_LARGE_BURST: Final = 100
DNS_UDP_LARGE_CLIENTS: Final = 4_096
# The maximum size of a message over TCP.
DNS_TCP_MESSAGE_BYTES: Final = 65_535
# Queries larger than this are rejected as malformed.
DNS_QUERY_BYTES: Final = 4_096

# --- TTLs and synthesized records ---

# The negative-caching TTL. It is short because clients often look up a key just before it is published.
DNS_NEGATIVE_TTL_S: Final = 3
# Larger values in the key-value store are not exposed in DNS.
DNS_KV_TEXT_BYTES: Final = 4_096

# --- TCP ---

# The maximum number of open connections, in total and per client.
DNS_TCP_CONNECTIONS: int = 1_024
DNS_TCP_CONNECTIONS_PER_CLIENT: int = 64
# An idle connection is closed after this time.
DNS_TCP_IDLE_MS: int = 10_000
# A message must arrive completely within this time after its first byte.
DNS_TCP_READ_MS: int = 5_000
# A client that doesn't read its replies for this long is disconnected. Even steady reading shows only in
# steps, because the client's kernel reopens its window by about 100 KB at a time.
DNS_TCP_WRITE_MS: int = 30_000

# --- Caches in each process that answers queries ---

# The memory of the reply cache, which has room for about 60,000 unsigned replies.
DNS_CACHE_BYTES: int = 28 * 1_048_576
# The size of the ring buffer that notifies workers of changed pkarr packets. If it overflows, the workers
# read all packets again.
DNS_CHANGE_RING_SIZE: Final = 4_096
# The maximum number of zones and parent names that the reply cache remembers. A zone counts twice.
DNS_ZONE_LOOKUPS: Final = 24_576
# A worker keeps the names of a variant in memory once it has had this many lookups for each of its records.
DNS_INDEX_LOOKUPS_PER_RECORD: int = 8

# The maximum number of views, and of the networks, TSIG keys and secondaries in all views together. Every
# process that answers queries rebuilds its table of networks when a view changes.
VIEWS: Final = 256
VIEW_NETWORKS: Final = 4_096
VIEW_KEYS: Final = 256
VIEW_SECONDARIES: Final = 256

# --- UDP workers ---

# The maximum number of worker processes.
DNS_WORKERS: Final = 64
# The interval of a worker's periodic work.
DNS_TICK_MS: Final = 1_000
# A worker that sends no heartbeat for this long is considered stuck.
DNS_WORKER_STUCK_MS: Final = 10_000
# A worker that hasn't exited this long after being asked to stop is killed.
DNS_WORKER_STOP_MS: Final = 2_000
# If the previous node process was killed, its workers may still hold the port. A starting node waits this
# long for them to exit. That can take about a second if a worker was killed in the middle of its startup.
DNS_BIND_MS: Final = 2_000
# The maximum number of datagrams received or sent in one system call.
DNS_UDP_BATCH: Final = 32
# The period over which such rates are measured.
DNS_BATCH_WINDOW_MS: int = 50
# A failure to read the local database is logged at most once in this interval.
DNS_FAILURE_LOG_MS: Final = 60_000

# --- Queries that workers forward to the node process ---

# The maximum number of forwarded queries in flight, and their sustained rate.
DNS_FORWARDED: int = 1_024
DNS_FORWARDED_PER_S: float = 5_000
# The maximum size of a forwarded query, including the client's address.
DNS_FORWARD_BYTES: Final = 8_192
# The buffer size of the channel between a worker and the node process.
DNS_FORWARD_BUFFER_BYTES: Final = 1_048_576

# --- Forwarding to resolvers ---

# The maximum number of resolvers.
DNS_UPSTREAM_RESOLVERS: Final = 8
# The next resolver is asked if the current one has been silent for this long.
DNS_UPSTREAM_NEXT_MS: int = 800
# An unanswered datagram is sent again at this interval.
DNS_UPSTREAM_RESEND_MS: int = 800
# A question fails after this time, or as soon afterwards as every resolver has had its turn.
DNS_UPSTREAM_TIMEOUT_MS: int = 2_500
# A resolver that is silent or refuses queries is probed at this interval.
DNS_UPSTREAM_PROBE_MS: int = 2_000
# The sustained rate and the burst size of the queries that one node forwards.
DNS_UPSTREAM_PER_S: float = 7_500
DNS_UPSTREAM_BURST: int = 2_000
# This part of the burst is reserved for clients that stay within the following rate and burst size.
DNS_UPSTREAM_RESERVE: Final = 300
DNS_UPSTREAM_LIGHT_PER_S: Final = 50
DNS_UPSTREAM_LIGHT_BURST: Final = 50
# Above this rate and burst size, the node process drops the workers' datagrams instead of answering SERVFAIL.
DNS_UPSTREAM_DATAGRAMS_PER_S: float = 15_000
DNS_UPSTREAM_DATAGRAMS_BURST: int = 4_000
# Above this rate, the node process reads queries and responses only at intervals.
DNS_UPSTREAM_BATCH_PER_S: int = 2_000
DNS_UPSTREAM_BATCH_MS: Final = 2
# The maximum number of queries that wait for a resolver. One client can have at most half of them.
DNS_UPSTREAM_WAITING: int = 2_048
# A waiting query has a socket for each resolver that it has asked. If the process may open fewer than this
# many files for each, `DNS_UPSTREAM_WAITING` and `FORWARD_RULES_WAITING` shrink, down to their minimums.
DNS_UPSTREAM_FILES_PER_SLOT: Final = 20
DNS_UPSTREAM_WAITING_MIN: Final = 512
FORWARD_RULES_WAITING_MIN: Final = 384
# A response with more records is rejected, because processing it would delay Raft.
DNS_UPSTREAM_RECORDS: Final = 1_024
# A chain of aliases may leave the cluster's names this many times.
DNS_UPSTREAM_CROSSINGS: Final = 4
# The maximum number of forwarding rules.
FORWARD_RULE_COUNT: Final = 256
# The maximum number of queries that wait for the servers of all rules, besides `DNS_UPSTREAM_WAITING`.
FORWARD_RULES_WAITING: int = 2_048

# --- Stale data ---

# A node checks at this interval whether it is in contact with its cluster.
DNS_STALENESS_POLL_MS: Final = 500

# --- Outgoing queries ---

# The timeout and number of attempts for a query to another DNS server.
DNS_QUERY_TIMEOUT_MS: Final = 3_000
DNS_QUERY_ATTEMPTS: Final = 2
# A server that didn't respond is tried last for this long. A process remembers this many for each transport.
DNS_SILENT_SERVER_MS: int = 30_000
DNS_SILENT_SERVERS: Final = 1_024

# --- DNS over QUIC ---

# The maximum number of open connections, in total and per client.
DOQ_CONNECTIONS: Final = 256
DOQ_CONNECTIONS_PER_CLIENT: Final = 32
# The maximum number of concurrent handshakes.
DOQ_HANDSHAKES: Final = 64
# Above this many concurrent handshakes, new clients must first validate their address (QUIC Retry).
DOQ_RETRY_ABOVE: Final = 16
# The maximum number of concurrent queries on one connection.
DOQ_STREAMS: Final = 64
# A stream carries a two-byte length and one message.
DOQ_STREAM_BYTES: Final = 2 + 65_535
# The maximum amount of received but unprocessed data on one connection.
DOQ_WINDOW_BYTES: Final = 262_144
# A connection is closed after this long without a datagram.
DOQ_IDLE_MS: Final = 10_000
# A connection is closed after this long without a query, even if the client sends other traffic.
DOQ_QUERY_IDLE_MS: Final = 30_000

# --- Query log ---

# The maximum number of lines per second. Further queries are only counted.
QUERY_LOG_PER_S: Final = 10_000
# Queries are counted per zone for up to this many zones. All further zones share one counter.
QUERY_LOG_ZONES: Final = 1_000
# The same for views, including those that have been deleted since the node started.
QUERY_LOG_VIEWS: Final = 256
# The maximum number of replies per second that each UDP worker samples for the log. The rest are omitted.
QUERY_SAMPLES_PER_S = 5_000

# --- Query statistics and watches ---

# Each process counts every query up to this rate. Above it, it takes about this many samples per second.
QUERY_EXACT_PER_S = 300
# Counts stay exact during a burst of this many further queries.
QUERY_EXACT_BURST = 5_000
# The maximum number of samples in a report.
QUERY_REPORT_SAMPLES: Final = 64
# The maximum size of a message between a worker's sampler and the node process, in either direction.
QUERY_MESSAGE_BYTES: Final = 96 * 1_024
# The room for names in each time bucket. A name takes 25 bytes more than its length.
QUERY_NAME_TABLE_BYTES: Final = 288 * 1_024
# The maximum number of rows, and their size, in each ranking that a node contributes to a summary.
QUERY_SUMMARY_ROWS: Final = 5_000
QUERY_RANKING_BYTES: Final = 256 * 1_024
# The maximum number of watches on a node.
QUERY_WATCHES: Final = 16
# A watch shows every match up to this rate on each node.
QUERY_WATCH_PER_S = 100
# It also shows a burst of this many matches, and keeps as many for a reader that has fallen behind.
QUERY_WATCH_BURST = 1_000
# A watch shows up to this many records of an answer, if they are within the first bytes of the reply.
QUERY_WATCH_ANSWERS: Final = 4
QUERY_WATCH_REPLY_BYTES: Final = 768
# The room for the names of zones and views in a watch's filter. Beyond it, only the node process checks them.
QUERY_FILTER_BYTES: Final = 4_096

# These relations must hold however the values above are tuned.
assert DNS_UDP_PLAIN_BYTES <= DNS_UDP_EDNS_BYTES <= DNS_QUERY_BYTES <= DNS_TCP_MESSAGE_BYTES
assert DNS_UDP_EDNS_BYTES <= DNS_UDP_RESOLVER_BYTES < DNS_UDP_LARGE_BYTES
assert DNS_QUERY_BYTES + 1_024 < DNS_FORWARD_BYTES
assert DNS_UPSTREAM_LIGHT_BURST < DNS_UPSTREAM_RESERVE < DNS_UPSTREAM_BURST
# A query above the limits still has room to get its SERVFAIL.
assert DNS_UPSTREAM_PER_S < DNS_UPSTREAM_DATAGRAMS_PER_S
assert DNS_UPSTREAM_BURST < DNS_UPSTREAM_DATAGRAMS_BURST
assert DNS_CHANGE_RING_SIZE % 4 == 0  # The status page works with halves and quarters of the ring.
# A full report fits in a message, and so do the filters of all watches.
assert QUERY_REPORT_SAMPLES * (QUERY_WATCH_REPLY_BYTES + DNS_NAME_BYTES + 128) < QUERY_MESSAGE_BYTES
assert QUERY_WATCHES * (QUERY_FILTER_BYTES + 1_024) < QUERY_MESSAGE_BYTES
assert DNS_ZONE_LOOKUPS > 2 * ZONES  # The cache has room for every zone.
assert PKARR_PAYLOAD_BYTES == 1_072 < DNS_TCP_MESSAGE_BYTES
assert DOQ_STREAM_BYTES == 2 + DNS_TCP_MESSAGE_BYTES < DOQ_WINDOW_BYTES
assert DOQ_RETRY_ABOVE < DOQ_HANDSHAKES < DOQ_CONNECTIONS
assert 2 * DNS_STALENESS_POLL_MS < DNS_TICK_MS * 4 < DNS_WORKER_STUCK_MS
# The largest RRset fits in a reply together with the header, question, SOA and OPT record.
assert ZONE_RRSET_BYTES < DNS_TCP_MESSAGE_BYTES - DNS_NAME_BYTES - 200
# A worker receives the signing keys of a pkarr origin in a single message.
assert SETTING_VALUE_BYTES < DNS_FORWARD_BUFFER_BYTES // 2
