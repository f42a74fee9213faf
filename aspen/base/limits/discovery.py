"""Limits and timeouts for gossip, multicast DNS, address lookups, tickets, joining and bootstrapping."""

from typing import Final

# The maximum lengths of a host name and of a NAT relay's URL in discovery messages.
HOST_CHARS: Final = 255
RELAY_URL_CHARS: Final = 512

# --- Gossip ---------------------------------------------------------------------------------------

# A node announces itself at this interval.
GOSSIP_ANNOUNCE_MS: Final = 10_000
# The gossip timers are checked at this interval.
GOSSIP_TICK_MS: Final = 250
# A node exchanges messages with at most this many peers.
GOSSIP_PEERS: Final = 64
# A node accepts at most this many announcements per minute from one author, and from all authors together.
GOSSIP_AUTHOR_PER_MINUTE: Final = 12
GOSSIP_TOTAL_PER_MINUTE: Final = GOSSIP_PEERS * GOSSIP_AUTHOR_PER_MINUTE
# A peer that sends more invalid announcements per minute than this is disconnected.
GOSSIP_INVALID_PER_MINUTE: Final = 12
# An announcement is rejected if it is older than this.
GOSSIP_MAX_AGE_MS: Final = 120_000
# To allow for clock skew, an announcement's timestamp may be this far in the future.
GOSSIP_MAX_SKEW_MS: Final = 60_000
# A node is forgotten if no announcement from it arrives for this long.
GOSSIP_NODE_TTL_MS: Final = 45_000
# Announcements from at most this many nodes are remembered.
GOSSIP_KNOWN_PEERS: Final = 4_096
# Once per interval, a node invites a few discovered nodes to become its peers. These are the interval and the
# maximum number of invitations each time.
GOSSIP_INVITE_INTERVAL_MS: Final = 1_000
GOSSIP_INVITES_PER_ROUND: Final = 4
# A node that already has peers waits this long before it invites the same contact again.
GOSSIP_REINVITE_MS: Final = 15_000
# At this interval, a node sends its peers the IDs of recent announcements.
GOSSIP_OFFER_MS: Final = 4_000
# An announcement counts as recent for this long after it arrives.
GOSSIP_RECENT_MS: Final = 12_000
# A peer is dropped if it sends nothing for this long.
GOSSIP_PEER_TIMEOUT_MS: Final = 15_000
# This many message IDs are remembered in order to detect duplicates.
GOSSIP_SEEN_MESSAGES: Final = 4_096
# One message may list at most this many message IDs.
GOSSIP_IDS: Final = 256
# At most this many outgoing messages are queued. Beyond that, the oldest are dropped.
GOSSIP_OUTBOX: Final = 4_096
# The maximum sizes of an announcement and of a whole gossip message.
GOSSIP_ANNOUNCEMENT_BYTES: Final = 4_096
GOSSIP_MESSAGE_BYTES: Final = 16_384

# --- Multicast DNS --------------------------------------------------------------------------------

# A node announces itself on at most this many network links.
MDNS_LINKS: Final = 16
# At most this many services are resolved concurrently, each with this timeout.
MDNS_LOOKUPS: Final = 64
MDNS_LOOKUP_MS: Final = 3_000
# A node checks its own addresses for changes at this interval.
MDNS_REFRESH_MS: Final = 5_000
# The zeroconf library sends four queries by itself during this startup period. Aspen's own queries start
# when the period ends.
MDNS_STARTUP_MS: Final = 15_000
# Aspen waits this long for zeroconf to send a query, because zeroconf delays each query by up to 120 ms.
MDNS_QUERY_MS: Final = 500
# After multicast DNS fails on a link, it is retried after this delay.
MDNS_RETRY_MS: Final = 30_000

# --- Address lookups ------------------------------------------------------------------------------

# A node polls address sources, such as DNS, for the addresses of other nodes. A node is *missing* if this
# node expects it but is not connected to it.

# One poll of an address source must finish within this time.
LOOKUP_MS: Final = 30_000
# While a node is missing, the polling interval doubles from the minimum to the maximum.
LOOKUP_MIN_MS: Final = 1_000
LOOKUP_MAX_MS: Final = 15_000
# While no node is missing, sources are polled at this interval.
LOOKUP_REFRESH_MS: Final = 120_000
# One poll looks up at most this many missing nodes by key.
LOOKUP_MISSING: Final = 16
# At most this many nodes are used from one response.
LOOKUP_NODES: Final = 64
# At most this many addresses are probed concurrently to learn the key of the node behind them.
LOOKUP_PROBES: Final = 16
# A bootstrap host's name is reported as unresolved if the resolver is silent for this long.
LOOKUP_OVERDUE_MS: Final = 4_000
# A node keeps the failures of this many hosts whose key it doesn't know.
ADDRESS_BOOK_HOSTS: Final = 256
# Such a failure is forgotten unless the next poll repeats it.
ADDRESS_FAILURE_LIFE_MS: Final = LOOKUP_REFRESH_MS + LOOKUP_MS
# A failing address is logged if two checks at this interval both find it failing.
ADDRESS_FAILURE_CHECK_MS: Final = 500
# One error message lists at most this many failing addresses.
ADDRESS_FAILURES_SHOWN: Final = 16
# The configuration may list at most this many bootstrap nodes and DNS discovery origins.
BOOTSTRAP_NODES: Final = 64
DNS_DISCOVERY_ORIGINS: Final = 8
# The maximum size of the file that caches the members' last known addresses.
ADDRESS_CACHE_BYTES: Final = 1_048_576
# The file stores this many of each node's most recent addresses.
ADDRESS_CACHE_PER_NODE: Final = 4
# A node checks at this interval whether the file needs to be rewritten.
ADDRESS_CACHE_INTERVAL_MS: Final = 15_000
# A node whose membership is out of date tries to fetch a newer one at this interval.
MEMBERSHIP_CATCH_UP_MS: Final = 2_000

# --- Tickets --------------------------------------------------------------------------------------

# A ticket lists at most this many nodes.
TICKET_NODES: Final = 16
# The default, minimum and maximum lifetime of a signed ticket.
TICKET_LIFETIME_S: Final = 86_400
TICKET_LIFETIME_MIN_S: Final = 1
TICKET_LIFETIME_MAX_S: Final = 7 * 86_400
# This much clock skew is tolerated when a ticket's validity period is checked.
TICKET_SKEW_S: Final = 300
# The maximum length of an encoded ticket.
TICKET_CHARS: Final = 8_192

# --- Joining a cluster ----------------------------------------------------------------------------

# The maximum size of a join request or response.
JOIN_FRAME_BYTES: Final = 65_536
# At most this many clients may be connected at once to join with a ticket.
JOIN_TICKET_CLIENTS: Final = 16
# A client must send its request within this time after connecting.
JOIN_REQUEST_TIMEOUT_MS: Final = 5_000
# After this many invalid tickets per minute, further attempts are throttled.
JOIN_REFUSED_PER_MINUTE: Final = 60
# At most this many rejected requests are logged per minute. All of them are counted.
JOIN_LOGGED_PER_MINUTE: Final = 12
# A member has this long to add a new node.
JOIN_SERVE_MS: Final = 20_000
# A new node spends at most this long looking for a member that will add it.
JOIN_TIMEOUT_MS: Final = 30_000
# After trying every member, a new node waits this long before the next round.
JOIN_RETRY_MS: Final = 500
# A joining node inherits the settings of the member that admits it. It therefore asks the other members only
# when the ticket's issuer has failed, or has had this long.
JOIN_ISSUER_HEAD_START_MS: Final = 3_000
# A joining node inherits at most this much JSON. Only a very long list of keys or networks exceeds it.
JOIN_INHERITED_BYTES: Final = 262_144
# A joining node reports its progress at this interval.
JOIN_REPORT_MS: Final = 1_000

# --- Bootstrapping a cluster ----------------------------------------------------------------------

# A new node with `init` and no `peers` first looks for an existing cluster for this long. Members call a
# missing node more often than that.
INIT_SEARCH_MS: int = 3_000

# Nodes that are waiting for a cluster agree on its initial members with a two-phase commit. One node
# proposes a list of members, and each listed node promises to accept it. Proposals are numbered by *ballot*.

# A waiting node repeats its messages at this interval.
BOOTSTRAP_TICK_MS: Final = 500
# A waiting node is forgotten if no message from it arrives for this long.
BOOTSTRAP_ALIVE_MS: Final = 4_000
# After discovering a new node, the proposer waits this long in case more nodes appear.
BOOTSTRAP_SETTLE_MS: Final = 1_500
# A proposal is withdrawn unless all of its nodes promise within this time.
BOOTSTRAP_PROPOSAL_TIMEOUT_MS: Final = 10_000
# The highest ballot number.
BOOTSTRAP_MAX_BALLOT: Final = 2**63 - 1
# A node tracks at most this many other nodes, and lists at most this many in one message.
BOOTSTRAP_CONTACTS: Final = 64
# The maximum size of a bootstrap message.
BOOTSTRAP_FRAME_BYTES: Final = 65_536

# These relations must hold however the values above are tuned.
assert TICKET_CHARS < JOIN_FRAME_BYTES
assert GOSSIP_ANNOUNCE_MS < GOSSIP_RECENT_MS < GOSSIP_PEER_TIMEOUT_MS < GOSSIP_NODE_TTL_MS < GOSSIP_MAX_AGE_MS
assert 2 * GOSSIP_TOTAL_PER_MINUTE < GOSSIP_KNOWN_PEERS  # A flood of new authors must not evict a member.
assert 4 * BOOTSTRAP_TICK_MS < BOOTSTRAP_ALIVE_MS < BOOTSTRAP_PROPOSAL_TIMEOUT_MS
assert TICKET_LIFETIME_MIN_S <= TICKET_LIFETIME_S <= TICKET_LIFETIME_MAX_S
