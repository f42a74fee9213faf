"""Limits for the DNS server and client: messages, caches, workers, transports and the query log."""

from typing import Final

from aspen.base.limits.format import DNS_NAME_BYTES, PKARR_PAYLOAD_BYTES, ZONE_RRSET_BYTES

# --- Message sizes ---

# The maximum length of a character string, such as one string of a TXT record.
DNS_STRING_BYTES: Final = 255
# The maximum size of a UDP reply to a query without EDNS.
DNS_UDP_PLAIN_BYTES: Final = 512
# The UDP payload size that the server advertises, as recommended by DNS Flag Day 2020.
DNS_UDP_EDNS_BYTES: Final = 1232
# Only the answer for a service may exceed that size, up to this one (see `aspen.nameserver.large_replies`).
DNS_UDP_LARGE_BYTES: Final = 8_192
# The rate and the burst size of such replies from one process to one client.
DNS_UDP_LARGE_PER_S: Final = 50
DNS_UDP_LARGE_BURST: Final = 100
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
# The maximum number of datagrams received or sent in one system call.
DNS_UDP_BATCH: Final = 32
# The period over which a reader measures its rate of datagrams, to decide whether to read in batches.
DNS_BATCH_WINDOW_MS: int = 50
# A failure to read the local database is logged at most once in this interval.
DNS_FAILURE_LOG_MS: Final = 60_000

# --- Forwarding to resolvers ---

# The maximum number of resolvers.
DNS_UPSTREAM_RESOLVERS: Final = 8
# The next resolver is asked if the current one has been silent for this long.
DNS_UPSTREAM_NEXT_MS: int = 800
# A question fails after this time, or as soon afterwards as every resolver has had its turn.
DNS_UPSTREAM_TIMEOUT_MS: int = 2_500
# A resolver that is silent or refuses queries is probed at this interval.
DNS_UPSTREAM_PROBE_MS: int = 2_000
# The sustained rate and the burst size of the queries that one node forwards.
DNS_UPSTREAM_PER_S: float = 7_500
DNS_UPSTREAM_BURST: int = 2_000
# A part of the burst is reserved for clients that stay within this rate.
DNS_UPSTREAM_LIGHT_PER_S: Final = 50
# Above this rate, the node process drops the workers' datagrams instead of answering SERVFAIL.
DNS_UPSTREAM_DATAGRAMS_PER_S: float = 15_000
# Above this rate, the node process reads queries and responses only at intervals.
DNS_UPSTREAM_BATCH_PER_S: int = 2_000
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

# --- Outgoing queries ---

# The timeout and number of attempts for a query to another DNS server.
DNS_QUERY_TIMEOUT_MS: Final = 3_000
DNS_QUERY_ATTEMPTS: Final = 2

# --- DNS over QUIC ---

# The maximum number of open connections, in total and per client.
DOQ_CONNECTIONS: Final = 256
DOQ_CONNECTIONS_PER_CLIENT: Final = 32
# The maximum number of concurrent queries on one connection.
DOQ_STREAMS: Final = 64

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
# The maximum number of watches on a node.
QUERY_WATCHES: Final = 16
# A watch shows every match up to this rate on each node.
QUERY_WATCH_PER_S = 100
# It also shows a burst of this many matches, and keeps as many for a reader that has fallen behind.
QUERY_WATCH_BURST = 1_000

# --- Gathering the queries of all members ---------------------------------------------------------

# The default and the maximum number of rows in each ranking.
QUERY_TOP_DEFAULT: Final = 10
QUERY_TOP_MAX: Final = 100
# A member that doesn't answer a request within this time is reported as left out.
QUERY_MEMBER_TIMEOUT_MS: Final = 3_000
# A node works on at most this many summaries of its statistics at once.
QUERY_RUNNING_SUMMARIES: Final = 16
# One token or user may have this many of a node's watches, and as many of its summaries.
QUERY_READER_SLOTS: Final = 6
# Only administrators get this many last watches, and last summaries.
QUERY_ADMIN_SLOTS: Final = 4

# These relations must hold however the values above are tuned.
assert DNS_UDP_PLAIN_BYTES <= DNS_UDP_EDNS_BYTES <= DNS_QUERY_BYTES <= DNS_TCP_MESSAGE_BYTES
# A query above the limits still has room to get its SERVFAIL.
assert DNS_UPSTREAM_PER_S < DNS_UPSTREAM_DATAGRAMS_PER_S
assert DNS_CHANGE_RING_SIZE % 4 == 0  # The status page works with halves and quarters of the ring.
assert PKARR_PAYLOAD_BYTES == 1_072 < DNS_TCP_MESSAGE_BYTES
# The largest RRset fits in a reply together with the header, question, SOA and OPT record.
assert ZONE_RRSET_BYTES < DNS_TCP_MESSAGE_BYTES - DNS_NAME_BYTES - 200
