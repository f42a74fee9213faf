"""Limits and timeouts for connections between nodes, direct or through a NAT relay."""

from typing import Final

# --- NAT relay: server ----------------------------------------------------------------------------

# The largest datagram that a NAT relay forwards. It is the largest QUIC datagram that fits in an Ethernet
# frame. Aspen itself sends datagrams of at most 1,200 bytes.
RELAY_DATAGRAM_BYTES: Final = 1_452
# The maximum size of one frame of the NAT relay protocol.
RELAY_FRAME_BYTES: Final = 2_048
# The maximum length of a NAT relay's name, which consists of its host and port.
RELAY_NAME_BYTES: Final = 261
# The maximum number of clients of one NAT relay.
RELAY_CLIENTS: Final = 1_024
# At most this many clients may be in the handshake at once, in total and from one address.
RELAY_HANDSHAKES: Final = 64
RELAY_HANDSHAKES_PER_ADDRESS: Final = 8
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
# After a NAT relay reports that a peer isn't connected to it, dials to that peer prefer other relays for this
# long.
RELAY_PEER_ABSENT_MS: Final = 10_000
# A client remembers such reports for at most this many peers.
RELAY_ABSENT_PEERS: Final = 1_024
# A node checks at this interval which NAT relays the other nodes announce.
RELAY_DISCOVERY_INTERVAL_MS: Final = 2_000
# A node queries its public address at this interval, which also keeps its NAT mapping alive.
RELAY_PROBE_MS: Final = 20_000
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
# Refused connections are logged at most once in this interval for each refusal code.
NET_REFUSAL_LOG_MS: Final = 60_000
# A reason for refusing connections or announcements counts as repaired once it hasn't occurred for this long.
NET_REFUSAL_RECENT_MS: Final = 60_000

# --- Two processes with the same identity key (see `aspen.peers.duplicates`) ------------------------

# If the first process still sends something this long after the second one appeared, it counts as alive.
NET_DUPLICATE_ALIVE_MS: Final = 500
# If the first process does not respond within this time, the second one replaces it.
NET_DUPLICATE_WAIT_MS: Final = 2_000
# Until that is decided, the second process redials at this interval.
NET_DUPLICATE_RETRY_MS: Final = 300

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
# The timer that starts those retries fires at this interval.
NET_PROBE_TICK_MS: Final = 500
# A connection that has been replaced stays open for at most this long, so that its streams can finish.
NET_RETIRE_MS: Final = 30_000
# At most this much may be queued for a peer during a dial. A larger frame is accepted if the queue is empty.
NET_DIAL_BACKLOG_BYTES: Final = 1_048_576
# A peer is reported as unreachable at most once in this interval.
NET_UNREACHABLE_REPORT_INTERVAL_MS: Final = 100
# The address book keeps at most this many addresses for each peer, and this many peers.
ADDRESSES_PER_PEER: Final = 16
ADDRESS_BOOK_PEERS: Final = 1_024

# --- Flow control ---------------------------------------------------------------------------------

# When this much is queued for one peer, further messages are dropped.
NET_SEND_BACKLOG_BYTES: Final = 32 * 1_048_576
# When more than this is unacknowledged, urgent frames such as heartbeats overtake it.
NET_CONGESTED_BYTES: Final = 16_384
# Only a frame of up to this size can overtake, because it must fit in one datagram.
NET_URGENT_FRAME_BYTES: Final = 1_024
# At most this many such datagrams wait for the congestion window. After that, the oldest is dropped.
NET_URGENT_FRAMES: Final = 64
# The receive window of a connection limits the data that has been received but not yet processed.
NET_RECEIVE_WINDOW_BYTES: Final = 16 * 1_048_576
# A connection may have this many open streams, in addition to the one that carries Raft frames.
NET_STREAMS: Final = 4
# The receive window of a stream limits the data that has been received but not yet read.
NET_STREAM_WINDOW_BYTES: Final = 4 * 1_048_576
# A sender waits while more than this is unacknowledged on its stream.
NET_STREAM_SEND_BYTES: Final = 1_048_576
# All streams of a connection together pass at most this much to QUIC in one event loop iteration.
NET_STREAM_BATCH_BYTES: Final = 65_536

# --- QUIC -----------------------------------------------------------------------------------------

# Datagrams of this size fit on every network path that supports QUIC (RFC 9000 §14.1).
NET_DATAGRAM_BYTES: Final = 1_200
# Datagrams on loopback can be larger. This is the most that aioquic supports, because it encodes the length
# of stream data in 14 bits.
NET_LOOPBACK_DATAGRAM_BYTES: Final = 16_384
# Stateless resets are limited to this rate.
NET_RESETS_PER_S: Final = 100
# The AES-GCM key is updated after this many packets, which is half of the limit in RFC 9001 §6.6.
NET_KEY_PACKETS: Final = 2**22
# Socket buffers of this size are requested. The kernel may grant less.
NET_SOCKET_BUFFER_BYTES: Final = 4 * 1_048_576
# At most this many datagrams are read in one event loop iteration.
NET_DATAGRAM_BATCH: Final = 64
# After this many received packets, an acknowledgement is sent without delay.
NET_ACK_EVERY: Final = 8
# An acknowledgement is delayed by up to this long in the hope of piggybacking it on outgoing data.
NET_ACK_DELAY_MS: Final = 5

# --- TCP between members --------------------------------------------------------------------------

# One encrypted record carries at most this much plaintext.
NET_TCP_RECORD_BYTES: Final = 65_536
# At most this much is read from a connection in one event loop iteration.
NET_TCP_READ_BYTES: Final = 65_536
# TCP gets at least this many round trips to recover from packet loss before a connection counts as broken.
NET_TCP_RECOVERY_ROUND_TRIPS: Final = 16
# A new connection must first deliver this much padding, which fills a jumbo frame. It is polled until then.
NET_TCP_PADDING_BYTES: Final = 9_000
NET_TCP_PADDING_POLL_MS: Final = 10
# When a connection breaks, at most this much is resent over QUIC. Raft resends the entries that are missing.
NET_TCP_RESEND_BYTES: Final = 65_536
# A stream that delivers nothing for this long is abandoned, so that its transfer can resume over QUIC.
NET_TCP_STALL_MS: Final = 5_000
# The backoff between TCP connection attempts doubles from the minimum to the maximum.
NET_TCP_RETRY_MIN_MS: Final = 500
NET_TCP_RETRY_MAX_MS: Final = 60_000
# If the TCP port can't be bound at startup, the node tries again at this interval.
NET_TCP_BIND_RETRY_MS: Final = 2_000
# The listener waits this long after `accept` fails, for example because too many files are open.
NET_TCP_ACCEPT_BACKOFF_MS: Final = 1_000

# These relations must hold however the values above are tuned.
assert NET_STREAMS * NET_STREAM_WINDOW_BYTES <= NET_RECEIVE_WINDOW_BYTES
assert NET_STREAM_BATCH_BYTES <= NET_STREAM_SEND_BYTES
assert NET_HELLO_BYTES < NET_UNAUTHENTICATED_BYTES < NET_RECEIVE_WINDOW_BYTES
assert NET_DATAGRAM_BYTES <= NET_LOOPBACK_DATAGRAM_BYTES <= 16_384
assert DIAL_NEXT_MS < NET_RELAY_AFTER_MS < NET_DIAL_MS < NET_HANDSHAKE_MS < NET_IDLE_MS
assert NET_DATAGRAM_BYTES <= RELAY_DATAGRAM_BYTES < RELAY_FRAME_BYTES < RELAY_BYTES_BURST
assert RELAY_HANDSHAKES_PER_ADDRESS < RELAY_HANDSHAKES  # A single address must not lock out new clients.
assert RELAY_RECONNECT_MAX_MS < NET_IDLE_MS // 2
