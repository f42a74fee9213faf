"""Limits of the pkarr relay, the pkarr clients and the BitTorrent DHT client."""

from typing import Final

# --- Packet lifetime --------------------------------------------------------------------------

# By default, a packet is rejected if its timestamp is further in the future than this.
PKARR_FUTURE_MS: Final = 300_000
# By default, a packet expires this long after it was last published.
PKARR_RETENTION_MS: Final = 7 * 86_400_000
# If an identical packet is republished within the first tenth of its lifetime, nothing is written. The leader
# also checks for expired packets this many times per lifetime.
PKARR_RENEW_DIVISOR: Final = 10
# The interval between the leader's checks for expired packets is clamped to this range.
PKARR_EXPIRE_MIN_MS: Final = 100
PKARR_EXPIRE_MAX_MS: Final = 60_000

# --- Batching and verification of PUTs --------------------------------------------------------

# Re-signed packets whose records are unchanged are collected and written at this interval.
PKARR_RENEWAL_BATCH_MS: Final = 500

# --- Capacity ---------------------------------------------------------------------------------

# The default of the setting `max_packets`.
PKARR_MAX_PACKETS: Final = 10_000_000
# The *headroom* is the amount by which the store may exceed those two settings while the leader evicts
# packets. The headroom in packets is a tenth of `max_packets`, and the headroom in bytes is twice `max_mib`.
# Neither is less than its minimum below.
#
# The headroom in bytes is large because the table can grow without gaining any data. LMDB pages that were two
# thirds full can split until they are only a quarter full, which makes the table 2.7 times as large.
PKARR_HEADROOM_DIVISOR: Final = 10
PKARR_HEADROOM_BYTES_FACTOR: Final = 2
PKARR_HEADROOM_MIN_PACKETS: Final = 4_096
PKARR_HEADROOM_MIN_BYTES: Final = 2 * 1024**2
# Once the table has used this share of its headroom in bytes, packets are evicted even if the table's pages
# are mostly empty.
PKARR_HEADROOM_GAP_SHARE: Final = 7 / 8
# While the store is full, new keys are rate-limited per client address and per network. Each value is a pair
# of the rate per second and the burst size.
PKARR_HEADROOM_ADDRESS_RATE: Final = (10, 100)
PKARR_HEADROOM_NETWORK_RATE: Final = (40, 400)
# The leader checks the size of the store at the first interval while the store is far from its limits, and at
# the second interval otherwise.
PKARR_CAPACITY_FAR_MS: Final = 1_000
PKARR_CAPACITY_NEAR_MS: Final = 50

# --- Eviction ---------------------------------------------------------------------------------

# The first key from each client network is protected from eviction while it is among the newest keys. Their
# number is the number of all keys divided by this value (10%).
PKARR_NEWCOMER_DIVISOR: Final = 10
# An eviction scan reads this many keys per transaction from the list of evictable keys.
PKARR_EVICTION_PAGE: Final = 512
# After a scan, the leader waits for this multiple of the scan's duration.
PKARR_EVICTION_IDLE_FACTOR: Final = 1

# --- HTTP routes of the pkarr relay -----------------------------------------------------------

# One client address may have this many watch streams open.
PKARR_WATCHES_PER_CLIENT: Final = 32
# A watch reads this many events before it yields to the event loop.
PKARR_WATCH_BATCH: Final = 1_000
# Each rate limiter tracks at most this many clients.
RATE_LIMIT_PEERS: Final = 65_536
# The `max-age` of `GET /{key}` is the packet's lowest TTL, clamped to this range.
PKARR_CACHE_MIN_MS: Final = 300_000
PKARR_CACHE_MAX_MS: Final = 86_400_000

# The default and the maximum number of packets in a page of the listing.
PKARR_LIST_DEFAULT: Final = 100
PKARR_LIST_MAX: Final = 1_000
# A page ends after this time, however few packets have matched its filters.
PKARR_LIST_SCAN_MS: Final = 100
# The listing reads this many rows in one step, between which other requests are served.
PKARR_LIST_SLICE: Final = 32

# --- pkarr clients ----------------------------------------------------------------------------

# The size of a file of records for one packet. It leaves plenty of room for comments.
PKARR_RECORD_FILE_BYTES: Final = 65_536

# --- DHT lookups ------------------------------------------------------------------------------

# An item is stored on this many nodes (Kademlia's k).
DHT_CLOSEST: Final = 20
# A result counts if this many of those nodes have contributed to it, or a majority in a smaller DHT.
DHT_ENOUGH_NODES: Final = 5
# A lookup starts from this many known nodes.
DHT_SEEDS: Final = 2 * DHT_CLOSEST
# The timeout for a single query.
DHT_QUERY_MS: Final = 1_000
# A lookup checks at this interval whether a query has stalled, or may now be sent.
DHT_TICK_MS: Final = 50
# After this time, a lookup returns the best result that it has so far.
DHT_LOOKUP_MS: Final = 8_000
# After finding its first packet, a lookup continues for this long in case another node has a newer one.
DHT_SETTLE_MS: Final = 500
# At most this many lookups run concurrently. Further ones are rejected.
DHT_LOOKUPS: Final = 64
# The client remembers this many responsive nodes as starting points for later lookups.
DHT_NODES: Final = 512
# The rate and the burst size of the queries to one node. Publications leave the reserve to other lookups.
DHT_NODE_QUERIES_PER_S: Final = 3.5
DHT_NODE_BURST: Final = 12
DHT_NODE_RESERVE: Final = 4
# The lookup cache holds this many results, both positive and negative.
DHT_CACHE_ENTRIES: Final = 4_096
# A negative result is cached for this long.
DHT_NEGATIVE_MS: Final = 30_000
# A request for a stored packet waits this long for a newer one. pkarr's clients time out after two seconds.
DHT_REFRESH_WAIT_MS: Final = 1_500

# --- The connection to the DHT ----------------------------------------------------------------

# The pause between two attempts.
DHT_JOIN_PAUSE_MS: Final = 500
# While the DHT is unreachable, the pause is longer by this time, unless a lookup is waiting.
DHT_REJOIN_MS: Final = 10_000
# The connection is checked if no lookup has confirmed it during a period of this length.
DHT_CHECK_MS: Final = 30_000
# The host names of the bootstrap nodes are resolved again after the first time, or the second if one failed.
DHT_BOOTSTRAP_MS: Final = 600_000
DHT_BOOTSTRAP_RETRY_MS: Final = 10_000

# --- Publishing to the DHT --------------------------------------------------------------------

# A failed publication is queued again after a delay that doubles within this range.
DHT_RETRY_MIN_MS: Final = 2_000
DHT_RETRY_MAX_MS: Final = 30_000
# It is dropped after this many attempts. None is made while the client isn't connected.
DHT_PUBLISH_ATTEMPTS: Final = 20
# The publication queue has one *lane* for each priority. Each lane holds at most this many packets.
DHT_PUBLISH_LANE_SIZE: Final = 8_192
# If a client keeps sending an identical packet, the first `DHT_REPEAT_BURST` copies are published. After
# that, one copy is published every `DHT_REPEAT_MS`.
DHT_REPEAT_BURST: Final = 5
DHT_REPEAT_MS: Final = 10_000
# `PUT /{key}` responds within this time, because pkarr's clients time out after two seconds.
DHT_REPORT_MS: int = 1_500
# The last part of `DHT_REPORT_MS` is reserved for storing the packet on the DHT nodes found so far.
DHT_REPORT_STORE_MS: Final = 400

# --- Republishing to the DHT ------------------------------------------------------------------

# DHT nodes may drop an item after this time (BEP 44).
DHT_ITEM_LIFE_MS: Final = 7_200_000
# At this interval, the leader starts a *round*, in which it republishes the stored packets.
DHT_REPUBLISH_MS: Final = DHT_ITEM_LIFE_MS // 2
# A packet whose turn is this late is about to expire, and is limited only by `dht_publish_per_sec`.
DHT_REPUBLISH_URGENT_MS: Final = 2_700_000
# A round skips packets that this node has published within this time.
DHT_REPUBLISH_SKIP_MS: Final = 300_000

# These relations must hold however the values above are tuned.
assert DHT_NODE_BURST + 10 * DHT_NODE_QUERIES_PER_S < 50  # libtorrent bans at 50 messages in ten seconds.
assert DHT_REPUBLISH_SKIP_MS + DHT_REPUBLISH_MS + DHT_REPUBLISH_URGENT_MS < DHT_ITEM_LIFE_MS
