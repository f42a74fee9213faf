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
# To allow for clock skew, an announcement's timestamp may be this far in the future.
GOSSIP_MAX_SKEW_MS: Final = 60_000

# --- Address lookups ------------------------------------------------------------------------------

# A node polls address sources, such as DNS, for the addresses of other nodes. A node is *missing* if this
# node expects it but is not connected to it.

# One poll of an address source must finish within this time.
LOOKUP_MS: Final = 30_000
# While no node is missing, sources are polled at this interval.
LOOKUP_REFRESH_MS: Final = 120_000
# One poll looks up at most this many missing nodes by key.
LOOKUP_MISSING: Final = 16
# At most this many addresses are probed concurrently to learn the key of the node behind them.
LOOKUP_PROBES: Final = 16
# The configuration may list at most this many bootstrap nodes.
BOOTSTRAP_NODES: Final = 64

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

# A member has this long to add a new node.
JOIN_SERVE_MS: Final = 20_000
# A new node spends at most this long looking for a member that will add it.
JOIN_TIMEOUT_MS: Final = 30_000
# After trying every member, a new node waits this long before the next round.
JOIN_RETRY_MS: Final = 500

# --- Bootstrapping a cluster ----------------------------------------------------------------------

# Nodes that are waiting for a cluster agree on its initial members with a two-phase commit. One node
# proposes a list of members, and each listed node promises to accept it. Proposals are numbered by *ballot*.

# A proposal is withdrawn unless all of its nodes promise within this time.
BOOTSTRAP_PROPOSAL_TIMEOUT_MS: Final = 10_000

assert TICKET_LIFETIME_MIN_S <= TICKET_LIFETIME_S <= TICKET_LIFETIME_MAX_S
