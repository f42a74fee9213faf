"""The pkarr relay, its clients, and the BitTorrent DHT."""

from typing import Final

from aspen.limits.format import PKARR_PUT_BATCH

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
PKARR_MAX_MIB: Final = 8_192  # the default of `max_mib`; with its headroom, under half of `LMDB_MAP_BYTES`
# While the leader evicts, the store may exceed `max_packets` by a tenth and `max_mib` by twice its value,
# or by these minima if they are larger. Pages that were two thirds full can split until they are a quarter
# full, so gaps alone can make the table 2.7 times as large.
PKARR_HEADROOM_PART: Final = 10
PKARR_HEADROOM_BYTES_FACTOR: Final = 2
PKARR_HEADROOM_MIN_PACKETS: Final = 4_096
PKARR_HEADROOM_MIN_BYTES: Final = 2 * 1024**2
PKARR_HEADROOM_GAP_SHARE: Final = 7 / 8  # Gaps in pages may take this share of the headroom of `max_mib`.
PKARR_OVERSIZE_FACTOR: Final = 1.25  # Above this multiple of `max_mib`, the leader estimates the live bytes.
PKARR_PAGE_FILL: Final = 2 / 3  # It then evicts until they are at most this share of `max_mib`.
PKARR_SAMPLED_PACKETS: Final = 4_096  # The estimate reads this many packets, or up to twice as many.
PKARR_RESAMPLE_PART: Final = 100  # It is repeated when the table has changed by a hundredth.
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
PKARR_RESOLVE_MS: Final = 12_000  # for all sources of a resolution together
PKARR_REPUBLISH_MS: Final = 600_000  # between two publications of a node's own packet
PKARR_PUBLISH_RETRY_MS: Final = 1_000  # before a failed publication is repeated; doubles
PKARR_RESIGN_MS: Final = 86_400_000  # then a node signs its packet again, even if nothing has changed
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

# These relations must hold however the values above are tuned.
assert PKARR_VERIFIED_TOGETHER <= PKARR_PUT_BATCH
