"""The HTTP server and its tokens."""

from typing import Final

TOKENS: Final = 1_000  # with limited rights, in the cluster
ADMIN_REFUSALS_LOGGED: Final = 100  # users and proxies that were refused administration
TOKEN_CHECK_S: Final = 1  # between two checks whether the tokens of open requests are still valid
TOKEN_EXPIRES_S: Final = 10 * 366 * 86_400  # maximum life of a token, if it has one
TOKEN_RESOURCES: Final = 64  # that one token may read or write
HTTP_BODY_BYTES: Final = 2 * 1_048_576
HTTP_HEADER_BYTES: Final = 8_190
HTTP_CONNECTIONS: Final = 4_096  # of an admin listener or an iroh relay; see also `http_max_connections`
HTTP_CONNECTIONS_FILE_SHARE: Final = 2 / 3  # of the file limit, for the public listeners by default
HTTP_CONNECTIONS_FILE_SHARE_MAX: Final = 3 / 4  # if the operator sets their number
HTTP_CONNECTIONS_MEMORY_SHARE: Final = 1 / 2  # of the memory, by default, if each of them took:
HTTP_CONNECTION_BYTES: Final = 65_536  # the most for an idle TLS connection, after large requests
HTTP_CONNECTIONS_PER_CLIENT: Final = 512  # from one address or IPv6 /64; loopback and proxies are exempt
HTTP_HEAD_MS: Final = 10_000  # to send the request line and headers
HTTP_BODY_MS: Final = 10_000  # to send the whole body, and a second more for each so many bytes received:
HTTP_BODY_BYTES_PER_S: Final = 10_000
HTTP_SEND_MS: Final = 60_000  # then a client that doesn't read its answer is disconnected
HTTP_KEEPALIVE_MS: Final = 620_000  # without a request; load balancers keep connections for up to 600 seconds
HTTP_IN_FLIGHT: Final = 2_048  # requests being answered; those whose body is still arriving don't count
HTTP_HEAD_BYTES: Final = 65_536  # request line and headers together
HTTP_USUAL_PUT_BYTES: Final = 4_096  # head and body of a PUT that needs no handler
HTTP_USUAL_HEADS: Final = 1_024  # heads of such PUTs that are remembered
HTTP_HEADERS: Final = 100
HTTP_READ_BUFFER_BYTES: Final = 65_536  # body of one request, read ahead of its handler
HTTP_DISCARD_BYTES: Final = 262_144  # read of a refused body, so that the client receives the answer
HTTP_DISCARD_MS: Final = 1_000
HTTP_REFUSAL_MS: Final = 10  # for the parser to refuse a part of a head after which the client sends no more
HTTP2_STREAMS: Final = 100  # requests of one HTTP/2 connection at the same time (RFC 9113 §6.5.2)
HTTP2_RESETS: Final = 200  # burst of cancellations on one connection; each completed response earns one back
HTTP2_RESETS_PER_S: Final = 50  # the sustained rate of cancellations beyond those that responses have earned
HTTP2_HEADER_BLOCK_BYTES: Final = 262_144  # Headers up to this size are decoded, so only their stream fails.
HTTP2_HEADER_LIST_BYTES: Final = 524_288  # the same limit after decompression, with 32 bytes for each field
HTTP2_BODY_WAIT_MS: Final = 50  # A request waits this long for a small body before its handler starts.
HTTP2_SEND_BUFFER_BYTES: Final = 65_536  # A handler is paused while more of its response is unsent.
HTTP2_UNSENT_BYTES: Final = 128 * 1_048_576  # in all streams of a listener; then the longest stalled is reset
HTTP2_UNSENT_STREAM_SHARE: Final = 1 / 8  # One stream counts for at most this share, so an export still fits.
HTTP_PRESENCE_MS: Final = 1_000  # for the system of a client that has closed its side to acknowledge a byte
HTTP2_IDLE_FRAMES: Final = 1_000  # pings, settings, window updates and empty data between two requests
HTTP_QUERY_PARAMETERS: Final = 16
HTTP_STREAMS: Final = 1_024  # of server-sent events, at the same time
WATCHERS_WOKEN: Final = 8  # by a change, before other tasks have their turn
HTTP_HEARTBEAT_MS: Final = 15_000  # without an event; then a stream sends a heartbeat
HTTP_PROBE_MS: Final = 250  # the same for a client that has closed its side
HTTP_STREAM_RETRY_MS: Final = 1_000  # sent to clients as the time before they reconnect
HTTP_CONTROL_BYTES: Final = 65_536  # body of a request that changes the cluster

# These relations must hold however the values above are tuned.
assert HTTP_HEADER_BYTES < HTTP_HEAD_BYTES < HTTP2_HEADER_BLOCK_BYTES < HTTP2_HEADER_LIST_BYTES
assert max(HTTP_STREAMS, HTTP_CONNECTIONS_PER_CLIENT) < HTTP_CONNECTIONS
assert HTTP_HEARTBEAT_MS < HTTP_SEND_MS
