"""Limits of the HTTP server and of scoped tokens."""

from typing import Final

# --- Access control ----------------------------------------------------------------------------

# Maximum number of scoped tokens in the cluster.
TOKENS: Final = 1_000
# Maximum number of resources that one token may read or write.
TOKEN_RESOURCES: Final = 64
# Maximum lifetime of a token that expires.
TOKEN_MAX_LIFETIME_S: Final = 10 * 366 * 86_400
# The cluster remembers this many revoked secrets of tokens and TSIG keys, and forgets the oldest.
REVOKED_SECRETS_KEPT: Final = 2_000
# Denied admin requests are logged once for each sender, which is identified by its local user ID or by a
# proxy header. After this many senders, further denials are not logged.
ADMIN_DENIALS_LOGGED: Final = 100
# Maximum number of single sign-on users and groups that have a grant.
SSO_GRANTS: Final = 1_000
# Maximum length of the name of a single sign-on user or group, in UTF-8.
SSO_NAME_BYTES: Final = 256
# Maximum number of groups that a single sign-on proxy may list for one user.
SSO_GROUPS: Final = 1_000

# --- Connections -------------------------------------------------------------------------------

# Connection limit of an admin listener or an iroh relay. Public listeners use `http_max_connections`.
HTTP_CONNECTIONS: Final = 4_096
# By default, the public listeners may use this share of the file descriptor limit.
HTTP_CONNECTIONS_FILE_SHARE: Final = 2 / 3
# An explicit `http_max_connections` may use up to this share of the file descriptor limit.
HTTP_CONNECTIONS_FILE_SHARE_MAX: Final = 3 / 4
# By default, connections may also use at most this share of memory, assuming HTTP_CONNECTION_BYTES for each.
HTTP_CONNECTIONS_MEMORY_SHARE: Final = 1 / 2
# Worst-case memory use of an idle TLS connection that has served large requests.
HTTP_CONNECTION_BYTES: Final = 65_536
# Maximum connections from one IPv4 address or IPv6 /64. Loopback and trusted proxies are exempt.
HTTP_CONNECTIONS_PER_CLIENT: Final = 512
# Maximum number of requests being handled. Requests still receiving their body don't count.
HTTP_IN_FLIGHT: Final = 2_048

# --- Timeouts ----------------------------------------------------------------------------------

# A client must send the request line and headers within this time.
HTTP_HEAD_MS: Final = 10_000
# A client must send the body within HTTP_BODY_MS, plus one second per HTTP_BODY_BYTES_PER_S bytes received.
HTTP_BODY_MS: Final = 10_000
HTTP_BODY_BYTES_PER_S: Final = 10_000
# A client that reads none of its response for this long is disconnected.
HTTP_SEND_MS: Final = 60_000
# Idle timeout between requests. Load balancers keep idle connections for up to 600 seconds, and this timeout
# is longer so that the load balancer is the side that closes them.
HTTP_KEEPALIVE_MS: Final = 620_000

# --- Request sizes -----------------------------------------------------------------------------

# Default maximum size of a request body.
HTTP_BODY_BYTES: Final = 2 * 1_048_576
# Maximum body size of a cluster administration request.
HTTP_CONTROL_BYTES: Final = 65_536
# Maximum length of the request line or of one header line.
HTTP_HEADER_BYTES: Final = 8_190
# Maximum size of the request line and all headers together.
HTTP_HEAD_BYTES: Final = 65_536
# Maximum number of headers and of query parameters in a request.
HTTP_HEADERS: Final = 100
HTTP_QUERY_PARAMETERS: Final = 16

# Up to this much of a request body is buffered before the handler reads it.
HTTP_READ_BUFFER_BYTES: Final = 65_536

# --- Large responses ---------------------------------------------------------------------------

# Large responses may reserve this share of the memory that is available at startup. Their real use can be
# twice as high, because a response is copied into the write buffer.
RESPONSE_BUDGET_MEMORY_SHARE: Final = 1 / 5
# The budget stays within these bounds. A larger one would gain little, as one thread builds all responses.
RESPONSE_BUDGET_MIN_BYTES: Final = 32 * 1_048_576
RESPONSE_BUDGET_MAX_BYTES: Final = 96 * 1_048_576
# A client that holds this share of the budget must wait for its own responses to finish.
RESPONSE_BUDGET_CLIENT_SHARE: Final = 1 / 2
# A response that is known to be at most this large needs no reservation.
RESPONSE_SMALL_BYTES: Final = 32_768
# A response of unknown size reserves one of these amounts. They are for a task that keeps little in memory at
# a time, for a listing or an export of keys, and for the longest pages, such as those of a scan.
RESPONSE_CHUNK_BYTES: Final = 1_048_576
RESPONSE_LISTING_BYTES: Final = 4 * 1_048_576
RESPONSE_PAGE_BYTES: Final = 14 * 1_048_576
# Maximum number of requests that wait for the budget, and the longest time that each of them waits.
RESPONSE_WAITERS: Final = 3_072
RESPONSE_WAITERS_PER_CLIENT: Final = 2_048
RESPONSE_WAIT_MS: Final = 300_000
# While other requests wait for its memory, a client must read this share of its reservation in each interval.
RESPONSE_READ_SHARE: Final = 1 / 16
RESPONSE_READ_CHECK_MS: Final = 3_000

# --- Small requests ----------------------------------------------------------------------------

# A request is served without aiohttp only if its request line and headers have at most this size.
HTTP_SMALL_HEAD_BYTES: Final = 4_096
# Over HTTP/2 and in front-end workers, a request waits for the rest of a body of up to this size.
HTTP_SMALL_BODY_BYTES: Final = 4_096
# Each cache of headers has this many entries: parsed heads of either version, HPACK tables, and dates.
HTTP_HEAD_CACHE_SIZE: Final = 1_024

# --- HTTP/2 ------------------------------------------------------------------------------------

# Maximum number of concurrent streams per connection (RFC 9113 §6.5.2).
HTTP2_STREAMS: Final = 100
# Burst size and sustained rate of stream resets per connection. Each completed response entitles the client
# to one additional reset.
HTTP2_RESETS: int = 200
HTTP2_RESETS_PER_S: int = 50
# Header blocks up to this size are decoded even if they exceed the limits for a request, so that only their
# own stream fails. A larger block fails the whole connection.
HTTP2_HEADER_BLOCK_BYTES: Final = 262_144
# Maximum size of a header block after decompression, counting 32 bytes of overhead per field.
HTTP2_HEADER_LIST_BYTES: Final = 524_288
# Maximum unsent data across all streams of a listener. Above it, the longest-stalled stream is reset.
HTTP2_UNSENT_BYTES: Final = 128 * 1_048_576
# Maximum number of PING, SETTINGS, WINDOW_UPDATE and empty DATA frames between two requests.
HTTP2_IDLE_FRAMES: Final = 1_000

# --- Server-sent events ------------------------------------------------------------------------

# Maximum number of concurrent event streams.
HTTP_STREAMS: Final = 1_024
# Clients are told to wait this long before reconnecting.
HTTP_STREAM_RETRY_MS: Final = 1_000

# These relations must hold however the values above are tuned.
assert HTTP_HEADER_BYTES < HTTP_HEAD_BYTES < HTTP2_HEADER_BLOCK_BYTES < HTTP2_HEADER_LIST_BYTES
assert max(HTTP_STREAMS, HTTP_CONNECTIONS_PER_CLIENT) < HTTP_CONNECTIONS
# One client alone can't exhaust the budget, and a full budget doesn't get HTTP/2 streams reset.
assert RESPONSE_PAGE_BYTES < RESPONSE_BUDGET_MIN_BYTES * (1 - RESPONSE_BUDGET_CLIENT_SHARE)
assert RESPONSE_BUDGET_MAX_BYTES + RESPONSE_PAGE_BYTES < HTTP2_UNSENT_BYTES

# Automatic idempotency keys are refused once the table has this many keys, which leaves the rest for others.
AUTOMATIC_IDEMPOTENCY_KEYS: Final = 50_000

# Once the table has this size, a new key may hold no more for its later steps than for its response.
IDEMPOTENCY_TABLE_BYTES: Final = 256 * 1_048_576
