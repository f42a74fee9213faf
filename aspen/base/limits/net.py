"""Limits and timeouts for connections between nodes, direct or through a NAT relay."""

from typing import Final

# --- NAT relay: server ----------------------------------------------------------------------------

# The largest datagram that a NAT relay forwards. It is the largest QUIC datagram that fits in an Ethernet
# frame. Aspen itself sends datagrams of at most 1,200 bytes.
RELAY_DATAGRAM_BYTES: Final = 1_452
# The maximum size of one frame of the NAT relay protocol.
RELAY_FRAME_BYTES: Final = 2_048
# The maximum number of clients of one NAT relay.
RELAY_CLIENTS: Final = 1_024
# A client must complete the handshake within this time.
RELAY_HANDSHAKE_MS: Final = 5_000
# When more than this is queued for one client, the oldest datagrams are dropped.
RELAY_QUEUE_BYTES: Final = 1_048_576
# Each client may send at these rates, with bursts of these sizes.
RELAY_DATAGRAMS_PER_S: Final = 4_000
RELAY_DATAGRAMS_BURST: Final = 4_000
RELAY_BYTES_PER_S: Final = 4 * 1_048_576
RELAY_BYTES_BURST: Final = 2 * 1_048_576
# A connection is pinged after being idle this long. The reply must arrive within half of this time.
RELAY_HEARTBEAT_MS: Final = 4_000

# --- NAT relay: client ----------------------------------------------------------------------------

# The backoff for reconnecting to a NAT relay stays in this range. The maximum is kept low, so that a client
# reconnects before its relayed QUIC connections time out.
RELAY_RECONNECT_MIN_MS: Final = 100
RELAY_RECONNECT_MAX_MS: Final = 3_000
# A node uses at most this many NAT relays at once.
RELAY_URLS: Final = 4

# --- Connections and handshakes -------------------------------------------------------------------

# An inbound connection must be authenticated within this time.
NET_HANDSHAKE_MS: Final = 5_000
# The connection to a dead peer is closed within this time.
NET_IDLE_MS: Final = 10_000
# A member counts as unreachable if nothing arrives from it for this long. Healthy members send more often.
NET_MEMBER_TIMEOUT_MS: Final = 5_000
# A node has at most this many QUIC connections to other nodes.
NET_CONNECTIONS: Final = 256
# At most this many connections may be in the handshake at once.
NET_UNAUTHENTICATED: Final = 64
# A peer may send at most this much before it is authenticated.
NET_UNAUTHENTICATED_BYTES: Final = 262_144
# With this many connections in the handshake, new clients must first validate their address (QUIC Retry).
NET_RETRY_ABOVE: Final = 16
# The maximum size of one handshake message.
NET_HELLO_BYTES: Final = 1_024

# --- Two processes with the same identity key (see `aspen.peers.duplicates`) ------------------------

# If the first process does not respond within this time, the second one replaces it.
NET_DUPLICATE_WAIT_MS: Final = 2_000

# --- Dialling -------------------------------------------------------------------------------------

# The backoff after a failed dial stays in this range.
NET_RECONNECT_MIN_MS: Final = 50
NET_RECONNECT_MAX_MS: Final = 2_000
# A dial to one address may take this long, from the first datagram to an authenticated connection.
NET_DIAL_MS: Final = 2_000
# The next address of a host is dialled after this delay (Happy Eyeballs, RFC 8305 §5).
DIAL_NEXT_MS: Final = 250
# If there is no direct connection after this long, the peer is also dialled through a NAT relay.
NET_RELAY_AFTER_MS: Final = 300
# While a peer is reached through a NAT relay, direct dials are retried at an interval that doubles from the
# minimum to the maximum. The maximum is below 30 s because many NATs forget a mapping after that time, even
# though RFC 4787 §4.3 requires them to keep it longer.
NET_PROBE_MIN_MS: Final = 1_000
NET_PROBE_MAX_MS: Final = 25_000
# The address book keeps at most this many addresses for each peer, and this many peers.
ADDRESSES_PER_PEER: Final = 16
ADDRESS_BOOK_PEERS: Final = 1_024

# --- Flow control ---------------------------------------------------------------------------------

# When this much is queued for one peer, further messages are dropped.
NET_SEND_BACKLOG_BYTES: Final = 32 * 1_048_576
# When more than this is unacknowledged, urgent frames such as heartbeats overtake it.
NET_CONGESTED_BYTES: Final = 16_384
# The receive window of a connection limits the data that has been received but not yet processed.
NET_RECEIVE_WINDOW_BYTES: Final = 16 * 1_048_576
# A connection may have this many open streams, in addition to the one that carries Raft frames.
NET_STREAMS: Final = 4
# The receive window of a stream limits the data that has been received but not yet read.
NET_STREAM_WINDOW_BYTES: Final = 4 * 1_048_576

# --- QUIC -----------------------------------------------------------------------------------------

# Datagrams of this size fit on every network path that supports QUIC (RFC 9000 §14.1).
NET_DATAGRAM_BYTES: Final = 1_200
# Datagrams on loopback can be larger. This is the most that aioquic supports, because it encodes the length
# of stream data in 14 bits.
NET_LOOPBACK_DATAGRAM_BYTES: Final = 16_384
# The AES-GCM key is updated after this many packets, which is half of the limit in RFC 9001 §6.6.
NET_KEY_PACKETS: Final = 2**22

# --- TCP between members --------------------------------------------------------------------------

# The backoff between TCP connection attempts doubles from the minimum to the maximum.
NET_TCP_RETRY_MIN_MS: Final = 500
NET_TCP_RETRY_MAX_MS: Final = 60_000

# These relations must hold however the values above are tuned.
assert NET_STREAMS * NET_STREAM_WINDOW_BYTES <= NET_RECEIVE_WINDOW_BYTES
assert NET_HELLO_BYTES < NET_UNAUTHENTICATED_BYTES < NET_RECEIVE_WINDOW_BYTES
assert NET_DATAGRAM_BYTES <= NET_LOOPBACK_DATAGRAM_BYTES <= 16_384
assert DIAL_NEXT_MS < NET_RELAY_AFTER_MS < NET_DIAL_MS < NET_HANDSHAKE_MS < NET_IDLE_MS
assert NET_DATAGRAM_BYTES <= RELAY_DATAGRAM_BYTES < RELAY_FRAME_BYTES < RELAY_BYTES_BURST
assert RELAY_RECONNECT_MAX_MS < NET_IDLE_MS // 2
