"""Connections between nodes, direct or through a NAT relay."""

from typing import Final

RELAY_DATAGRAM_BYTES: Final = 1_452  # the largest QUIC datagram on Ethernet; Aspen's own have 1,200
RELAY_FRAME_BYTES: Final = 2_048
RELAY_NAME_BYTES: Final = 261  # host and port
RELAY_CLIENTS: Final = 1_024
RELAY_UNPROVEN: Final = 64  # clients in the handshake at the same time
RELAY_UNPROVEN_PER_ADDRESS: Final = 8
RELAY_HANDSHAKE_MS: Final = 5_000
RELAY_QUEUE_BYTES: Final = 1_048_576  # queued for one client; then the oldest are dropped
RELAY_DATAGRAMS_PER_S: Final = 4_000  # from one client
RELAY_DATAGRAMS_BURST: Final = 4_000
RELAY_BYTES_PER_S: Final = 4 * 1_048_576  # from one client
RELAY_BYTES_BURST: Final = 2 * 1_048_576
RELAY_HEARTBEAT_MS: Final = 4_000  # of silence before a ping; the answer may take half of it
RELAY_RECONNECT_MIN_MS: Final = 100
RELAY_RECONNECT_MAX_MS: Final = 3_000  # before connections through the relay time out
RELAY_GONE_MS: Final = 10_000  # a relay that has reported a peer as not connected comes last for so long
RELAY_GONE_PEERS: Final = 1_024
RELAY_LOOK_MS: Final = 2_000  # between two checks which relays others announce
RELAY_PROBE_MS: Final = 20_000  # between two requests for this node's public address; keeps a NAT's mapping
RELAY_URLS: Final = 4  # relays that a node uses at the same time
NET_HANDSHAKE_MS: Final = 5_000
NET_IDLE_MS: Final = 10_000
NET_SILENT_MS: Final = 5_000  # then a member counts as silent; others are heard more often
NET_CONNECTIONS: Final = 256
NET_UNAUTHENTICATED: Final = 64  # connections in the handshake at the same time
NET_SEND_BACKLOG_BYTES: Final = 32 * 1_048_576  # per peer; beyond it, messages are dropped
NET_DUPLICATE_ALIVE_MS: Final = 500  # A process is alive if it is heard this long after its rival appeared.
NET_DUPLICATE_WAIT_MS: Final = 2_000  # If it isn't heard within this time, the rival takes its place.
NET_DUPLICATE_RETRY_MS: Final = 300  # Meanwhile the rival dials again at this interval.
NET_RECONNECT_MIN_MS: Final = 50
NET_RECONNECT_MAX_MS: Final = 2_000
NET_HELLO_BYTES: Final = 1_024
NET_REFUSAL_LOG_MS: Final = 60_000  # between two logged refusals with the same code
NET_DIAL_MS: Final = 2_000  # from the first datagram to an authenticated connection, at one address
DIAL_NEXT_MS: Final = 250  # before the next address of a host is dialled, too (RFC 8305 §5)
NET_RELAY_AFTER_MS: Final = 300  # without a direct connection, before a relay is dialled, too
NET_PROBE_MIN_MS: Final = 1_000  # between two rounds of direct dials while a relay is used; doubles
NET_PROBE_MAX_MS: Final = 25_000  # many NATs keep a mapping for 30 s only (RFC 4787 §4.3 asks for more)
NET_PROBE_TICK_MS: Final = 500
NET_RETIRE_MS: Final = 30_000  # for streams to end on a replaced connection
NET_DIAL_BACKLOG_BYTES: Final = 1_048_576  # frames that wait for a dial (one larger frame waits alone)
NET_UNREACHABLE_MS: Final = 100  # between two reports that a peer is unreachable
NET_UNAUTHENTICATED_BYTES: Final = 262_144  # accepted from a peer before it is authenticated
NET_RETRY_ABOVE: Final = 16  # connections in the handshake; then new clients must prove their address first
NET_RECEIVE_WINDOW_BYTES: Final = 16 * 1_048_576  # received on one connection and not handled yet
NET_STREAMS: Final = 4  # streams of frames open on one connection, beside its Raft frames
NET_STREAM_WINDOW_BYTES: Final = 4 * 1_048_576  # received on one stream and not read yet
NET_STREAM_SEND_BYTES: Final = 1_048_576  # sent on one stream and not acknowledged; then the sender waits
NET_STREAM_TURN_BYTES: Final = 65_536  # given to QUIC for all streams in one turn of the loop
NET_DATAGRAM_BYTES: Final = 1_200  # fits every path (RFC 9000 §14.1)
NET_LOOPBACK_DATAGRAM_BYTES: Final = 16_384  # aioquic writes lengths of stream data in 14 bits
NET_RESETS_PER_S: Final = 100  # stateless resets
NET_KEY_PACKETS: Final = 2**22  # sent under one AES-GCM key; half of what RFC 9001 §6.6 allows
NET_SOCKET_BUFFER_BYTES: Final = 4 * 1_048_576  # asked for; the kernel may grant less
NET_DATAGRAMS_PER_TURN: Final = 64  # read in one turn of the loop
NET_ACK_EVERY: Final = 8  # packets acknowledged without delay
NET_BARE_ACKS: Final = 128  # packets with acknowledgements only, before a PING has the peer acknowledge them
NET_ACK_DELAY_MS: Final = 5  # an acknowledgement waits this long for data to ride with
NET_TCP_RECORD_BYTES: Final = 65_536  # encrypted at a time
NET_TCP_READ_BYTES: Final = 65_536  # received in one turn of the loop
NET_TCP_RETRY_MIN_MS: Final = 500  # before a TCP connection is tried again; doubles
NET_TCP_RETRY_MAX_MS: Final = 60_000
NET_TCP_ACCEPT_PAUSE_MS: Final = 1_000  # after an error, such as too many open files
ADDRESSES_PER_PEER: Final = 16
ADDRESS_BOOK_PEERS: Final = 1_024

# These relations must hold however the values above are tuned.
assert NET_STREAMS * NET_STREAM_WINDOW_BYTES <= NET_RECEIVE_WINDOW_BYTES
assert NET_STREAM_TURN_BYTES <= NET_STREAM_SEND_BYTES
assert NET_HELLO_BYTES < NET_UNAUTHENTICATED_BYTES < NET_RECEIVE_WINDOW_BYTES
assert NET_DATAGRAM_BYTES <= NET_LOOPBACK_DATAGRAM_BYTES <= 16_384
assert DIAL_NEXT_MS < NET_RELAY_AFTER_MS < NET_DIAL_MS < NET_HANDSHAKE_MS < NET_IDLE_MS
assert NET_DATAGRAM_BYTES <= RELAY_DATAGRAM_BYTES < RELAY_FRAME_BYTES < RELAY_BYTES_BURST
assert RELAY_UNPROVEN_PER_ADDRESS < RELAY_UNPROVEN  # one address can't keep newcomers out
assert RELAY_RECONNECT_MAX_MS < NET_IDLE_MS // 2
