"""Limits of the pkarr relay, its front-end workers, the pkarr clients and the BitTorrent DHT client."""

from typing import Final

# --- Packet lifetime --------------------------------------------------------------------------

# By default, a packet is rejected if its timestamp is further in the future than this.
PKARR_FUTURE_MS: Final = 300_000
# By default, a packet expires this long after it was last published.
PKARR_RETENTION_MS: Final = 7 * 86_400_000
# If an identical packet is republished within the first tenth of its lifetime, nothing is written. The leader
# also checks for expired packets this many times per lifetime.
PKARR_RENEW_DIVISOR: Final = 10
# The maximum interval between the leader's checks for expired packets.
PKARR_EXPIRE_MAX_MS: Final = 60_000

# --- Capacity ---------------------------------------------------------------------------------

# The default of the setting `max_packets`.
PKARR_MAX_PACKETS: Final = 10_000_000
# While the store is full, new keys are rate-limited per client address and per network. Each value is a pair
# of the rate per second and the burst size.
PKARR_HEADROOM_ADDRESS_RATE: Final = (10, 100)
PKARR_HEADROOM_NETWORK_RATE: Final = (40, 400)
# The leader checks the size of the store at this interval while the store is far from its limits.
PKARR_CAPACITY_FAR_MS: Final = 1_000

# --- Eviction ---------------------------------------------------------------------------------

# The first key from each client network is protected from eviction while it is among the newest keys. Their
# number is the number of all keys divided by this value (10%).
PKARR_NEWCOMER_DIVISOR: Final = 10

# --- HTTP routes of the pkarr relay -----------------------------------------------------------

# One client address may have this many watch streams open.
PKARR_WATCHES_PER_CLIENT: Final = 32
# Each rate limiter tracks at most this many clients.
RATE_LIMIT_PEERS: Final = 65_536
# The `max-age` of `GET /{key}` is the packet's lowest TTL, but at most this long.
PKARR_CACHE_MAX_MS: Final = 86_400_000

# The default and the maximum number of packets in a page of the listing.
PKARR_LIST_DEFAULT: Final = 100
PKARR_LIST_MAX: Final = 1_000
# A page ends after this time, however few packets have matched its filters.
PKARR_LIST_SCAN_MS: Final = 100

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
# At most this many lookups run concurrently. Further ones are rejected.
DHT_LOOKUPS: Final = 64
# The client remembers this many responsive nodes as starting points for later lookups.
DHT_NODES: Final = 512
# The rate and the burst size of the queries to one node.
DHT_NODE_QUERIES_PER_S: Final = 3.5
DHT_NODE_BURST: Final = 12
# The lookup cache holds this many results, both positive and negative.
DHT_CACHE_ENTRIES: Final = 4_096

# --- Publishing to the DHT --------------------------------------------------------------------

# A failed publication is queued again after a delay that doubles up to this maximum.
DHT_RETRY_MAX_MS: Final = 30_000
# A publication is dropped after this many attempts. None is made while the client isn't connected.
DHT_PUBLISH_ATTEMPTS: Final = 20
# The publication queue has one *lane* for each priority. Each lane holds at most this many packets.
DHT_PUBLISH_LANE_SIZE: Final = 8_192
# If a client keeps sending an identical packet, the first `DHT_REPEAT_BURST` copies are published. After
# that, one copy is published every `DHT_REPEAT_MS`.
DHT_REPEAT_BURST: Final = 5
DHT_REPEAT_MS: Final = 10_000

# --- Republishing to the DHT ------------------------------------------------------------------

# DHT nodes may drop an item after this time (BEP 44).
DHT_ITEM_LIFE_MS: Final = 7_200_000

# --- Front-end workers ----------------------------------------------------------------------------

# The maximum of the setting `http_workers`.
FRONT_END_WORKERS: Final = 64
# By default, there are at most this many workers, which is more than the node process can keep up with.
FRONT_END_DEFAULT_WORKERS: Final = 16
# By default, there is at most one worker for this much available memory.
FRONT_END_MEMORY_PER_WORKER_BYTES: Final = 256 * 1_048_576
# The node polls each worker at this interval.
FRONT_END_POLL_MS: Final = 1_000

# These relations must hold however the values above are tuned.
assert DHT_NODE_BURST + 10 * DHT_NODE_QUERIES_PER_S < 50  # libtorrent bans at 50 messages in ten seconds.
