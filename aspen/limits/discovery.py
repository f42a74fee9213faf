"""Discovery: gossip, multicast DNS, address lookups, tickets, joining and bootstrapping."""

from typing import Final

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
MDNS_LINKS: Final = 16  # on which a node announces itself
MDNS_LOOKUPS: Final = 64  # services looked up at the same time
MDNS_LOOKUP_MS: Final = 3_000
MDNS_REFRESH_MS: Final = 5_000  # between two checks of this node's own addresses
MDNS_STARTUP_MS: Final = 15_000  # for the first four queries, which zeroconf sends by itself
MDNS_QUERY_MS: Final = 500  # for zeroconf to send one query, which it delays by up to 120 ms
MDNS_RETRY_MS: Final = 30_000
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
TICKET_NODES: Final = 16
TICKET_LIFE_S: Final = 86_400  # unless the issuer chose another time
TICKET_LIFE_MIN_S: Final = 1
TICKET_LIFE_MAX_S: Final = 7 * 86_400
TICKET_SKEW_S: Final = 300  # tolerated difference between clocks
TICKET_CHARS: Final = 8_192
JOIN_FRAME_BYTES: Final = 65_536  # of a request or an answer
JOIN_TICKET_CLIENTS: Final = 16  # clients with a ticket, connected at the same time
JOIN_ASK_MS: Final = 5_000  # from a client's connection to its request
JOIN_REFUSED_A_MINUTE: Final = 60  # invalid tickets; then a pause follows
JOIN_LOGGED_A_MINUTE: Final = 12  # refusals; all are counted
JOIN_SERVE_MS: Final = 20_000  # for a member to add a node
JOIN_TRY_MS: Final = 30_000  # for a new node to find a member that adds it
JOIN_PAUSE_MS: Final = 500  # before a new node asks all members again
JOIN_REPORT_MS: Final = 1_000  # between two lines of progress
FOUNDING_TICK_MS: Final = 500
FOUNDING_ALIVE_MS: Final = 4_000  # then a node that wasn't heard again is forgotten
FOUNDING_SETTLE_MS: Final = 1_500  # after a new node was heard, to hear others
FOUNDING_PATIENCE_MS: Final = 10_000  # for all to promise; then the proposal is withdrawn
FOUNDING_BALLOT: Final = 2**63 - 1  # the highest
FOUNDING_SEEN: Final = 64  # nodes named in one message, and remembered
FOUNDING_FRAME_BYTES: Final = 65_536

# These relations must hold however the values above are tuned.
assert TICKET_CHARS < JOIN_FRAME_BYTES
assert GOSSIP_ANNOUNCE_MS < GOSSIP_RECENT_MS < GOSSIP_SILENT_MS < GOSSIP_KNOWN_MS < GOSSIP_PAST_MS
assert 2 * GOSSIP_ALL_A_MINUTE < GOSSIP_KNOWN_PEERS  # a flood of new authors displaces no member
assert 4 * FOUNDING_TICK_MS < FOUNDING_ALIVE_MS < FOUNDING_PATIENCE_MS
assert TICKET_LIFE_MIN_S <= TICKET_LIFE_S <= TICKET_LIFE_MAX_S
