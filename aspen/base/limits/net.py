"""Limits and timeouts for connections between nodes, direct or through a NAT relay."""

from typing import Final

# --- NAT relay: server ----------------------------------------------------------------------------

# The maximum size of one frame of the NAT relay protocol.
RELAY_FRAME_BYTES: Final = 2_048
# The maximum number of clients of one NAT relay.
RELAY_CLIENTS: Final = 1_024
# A client must complete the handshake within this time.
RELAY_HANDSHAKE_MS: Final = 5_000
# When more than this is queued for one client, the oldest datagrams are dropped.
RELAY_QUEUE_BYTES: Final = 1_048_576
# Each client may send at these rates, with a burst of this many bytes.
RELAY_DATAGRAMS_PER_S: Final = 4_000
RELAY_BYTES_PER_S: Final = 4 * 1_048_576
RELAY_BYTES_BURST: Final = 2 * 1_048_576
# A connection is pinged after being idle this long. The reply must arrive within half of this time.
RELAY_HEARTBEAT_MS: Final = 4_000

# --- NAT relay: client ----------------------------------------------------------------------------

# A node uses at most this many NAT relays at once.
RELAY_URLS: Final = 4

# --- Connections and handshakes -------------------------------------------------------------------

# A member counts as unreachable if nothing arrives from it for this long. Healthy members send more often.
NET_MEMBER_TIMEOUT_MS: Final = 5_000
# A node has at most this many QUIC connections to other nodes.
NET_CONNECTIONS: Final = 256
# At most this many connections may be in the handshake at once.
NET_UNAUTHENTICATED: Final = 64
# A peer may send at most this much before it is authenticated.
NET_UNAUTHENTICATED_BYTES: Final = 262_144

# --- Dialling -------------------------------------------------------------------------------------

# The backoff after a failed dial starts at this delay.
NET_RECONNECT_MIN_MS: Final = 50
# A dial to one address may take this long, from the first datagram to an authenticated connection.
NET_DIAL_MS: Final = 2_000
# The address book keeps at most this many addresses for each peer, and this many peers.
ADDRESSES_PER_PEER: Final = 16
ADDRESS_BOOK_PEERS: Final = 1_024

# --- Flow control ---------------------------------------------------------------------------------

# When more than this is unacknowledged, urgent frames such as heartbeats overtake it.
NET_CONGESTED_BYTES: Final = 16_384
# A connection may have this many open streams, in addition to the one that carries Raft frames.
NET_STREAMS: Final = 4

# --- QUIC -----------------------------------------------------------------------------------------

# Datagrams of this size fit on every network path that supports QUIC (RFC 9000 §14.1).
NET_DATAGRAM_BYTES: Final = 1_200
