"""Limits and timeouts for gossip, multicast DNS, address lookups, tickets, joining and bootstrapping."""

from typing import Final

# The maximum lengths of a host name and of a NAT relay's URL in discovery messages.
HOST_CHARS: Final = 255
RELAY_URL_CHARS: Final = 512

# --- Gossip ---------------------------------------------------------------------------------------

# A node announces itself at this interval.
GOSSIP_ANNOUNCE_MS: Final = 10_000
# A node exchanges messages with at most this many peers.
GOSSIP_PEERS: Final = 64
# An announcement is rejected if it is older than this.
GOSSIP_MAX_AGE_MS: Final = 120_000
# To allow for clock skew, an announcement's timestamp may be this far in the future.
GOSSIP_MAX_SKEW_MS: Final = 60_000
# A node is forgotten if no announcement from it arrives for this long.
GOSSIP_NODE_TTL_MS: Final = 45_000
# An announcement counts as recent for this long after it arrives.
GOSSIP_RECENT_MS: Final = 12_000
# A peer is dropped if it sends nothing for this long.
GOSSIP_PEER_TIMEOUT_MS: Final = 15_000
# One message may list at most this many message IDs.
GOSSIP_IDS: Final = 256

# --- Multicast DNS --------------------------------------------------------------------------------

# A node checks its own addresses for changes at this interval.
MDNS_REFRESH_MS: Final = 5_000
# The zeroconf library sends four queries by itself during this startup period. Aspen's own queries start
# when the period ends.
MDNS_STARTUP_MS: Final = 15_000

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
# At most this many addresses are probed concurrently to learn the key of the node behind them.
LOOKUP_PROBES: Final = 16
# A bootstrap host's name is reported as unresolved if the resolver is silent for this long.
LOOKUP_OVERDUE_MS: Final = 4_000
# A failing address is logged if two checks at this interval both find it failing.
ADDRESS_FAILURE_CHECK_MS: Final = 500
# The configuration may list at most this many bootstrap nodes and DNS discovery origins.
BOOTSTRAP_NODES: Final = 64
DNS_DISCOVERY_ORIGINS: Final = 8

# --- Tickets --------------------------------------------------------------------------------------

# A ticket lists at most this many nodes.
TICKET_NODES: Final = 16
# The default, minimum and maximum lifetime of a signed ticket.
TICKET_LIFETIME_S: Final = 86_400
TICKET_LIFETIME_MIN_S: Final = 1
TICKET_LIFETIME_MAX_S: Final = 7 * 86_400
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
# A member has this long to add a new node.
JOIN_SERVE_MS: Final = 20_000
# A new node spends at most this long looking for a member that will add it.
JOIN_TIMEOUT_MS: Final = 30_000
# After trying every member, a new node waits this long before the next round.
JOIN_RETRY_MS: Final = 500
# A joining node inherits at most this much JSON. Only a very long list of keys or networks exceeds it.
JOIN_INHERITED_BYTES: Final = 262_144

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
# A node tracks at most this many other nodes, and lists at most this many in one message.
BOOTSTRAP_CONTACTS: Final = 64

# These relations must hold however the values above are tuned.
assert TICKET_CHARS < JOIN_FRAME_BYTES
assert GOSSIP_ANNOUNCE_MS < GOSSIP_RECENT_MS < GOSSIP_PEER_TIMEOUT_MS < GOSSIP_NODE_TTL_MS < GOSSIP_MAX_AGE_MS
assert 4 * BOOTSTRAP_TICK_MS < BOOTSTRAP_ALIVE_MS < BOOTSTRAP_PROPOSAL_TIMEOUT_MS
assert TICKET_LIFETIME_MIN_S <= TICKET_LIFETIME_S <= TICKET_LIFETIME_MAX_S
