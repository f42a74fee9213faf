"""The DNS server and client: messages, caches, workers, transports and the query log."""

from typing import Final

from aspen.limits.format import (
    DNS_NAME_BYTES,
    PKARR_PAYLOAD_BYTES,
    SETTING_VALUE_BYTES,
    ZONE_RRSET_BYTES,
    ZONES,
)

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
DNS_TCP_DEFERRED: Final = 16  # transfers, updates and similar requests of one connection at the same time
DNS_BIND_MS: Final = 2_000  # for the workers of a killed node to end: one that still starts takes a second
DNS_STALENESS_POLL_MS: Final = 500  # between two checks whether this node has contact with its cluster
DNS_MAX_STALE_MS: Final = 60_000  # without contact; then answers carry an extended error
DNS_MEMBERS_TTL_S: Final = 30  # of the records of the cluster's nodes; the same as in iroh
DNS_FAILURE_LOG_MS: Final = 60_000  # between two log entries about a replica that can't be read
DNS_ASK_MS: Final = 3_000  # for another DNS server to answer
DNS_ASK_TRIES: Final = 2
DNS_NEGATIVE_S: Final = 3  # resolvers deny a name for so long that is looked up before it is published
DNS_ELSEWHERE_MS: Final = 2_500  # a DNS query for an unknown key waits so long for the DHT
DNS_KV_TTL_S: Final = 5  # of keys that are shown in DNS
DNS_KV_TEXT_BYTES: Final = 4_096  # a longer value isn't shown there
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
QUERY_LOG_FLUSH_MS: Final = 200  # before lines of the query log are written
QUERY_LOG_PER_S: Final = 10_000  # lines; others are counted
QUERY_LOG_ZONES: Final = 1_000  # whose queries are counted; those of others are counted together
QUERY_SAMPLES_PER_S: Final = 5_000  # from each UDP worker

# These relations must hold however the values above are tuned.
assert DNS_UDP_PLAIN_BYTES <= DNS_UDP_EDNS_BYTES <= DNS_QUERY_BYTES <= DNS_TCP_MESSAGE_BYTES
assert DNS_QUERY_BYTES + 1_024 < DNS_FORWARD_BYTES
assert DNS_CHANGES % 4 == 0
assert DNS_PLACES > ZONES  # room for every zone
assert DNS_COOKIE_RENEW_S < DNS_COOKIE_LIFE_S
assert PKARR_PAYLOAD_BYTES == 1_072 < DNS_TCP_MESSAGE_BYTES
assert DOQ_STREAM_BYTES == 2 + DNS_TCP_MESSAGE_BYTES < DOQ_WINDOW_BYTES
assert DOQ_RETRY_ABOVE < DOQ_HANDSHAKES < DOQ_CONNECTIONS
assert 2 * DNS_STALENESS_POLL_MS < DNS_TICK_MS * 4 < DNS_WORKER_SILENT_MS
assert ZONE_RRSET_BYTES < DNS_TCP_MESSAGE_BYTES - DNS_NAME_BYTES - 200  # header, question, SOA, OPT
assert SETTING_VALUE_BYTES < DNS_FORWARD_BUFFER_BYTES // 2  # a worker gets an origin's keys in one message
