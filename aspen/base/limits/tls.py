"""Limits and timeouts for TCP listeners, TLS and ACME."""

from typing import Final

# --- TCP listeners --------------------------------------------------------------------------------

# While this many handshakes wait to start in each process of a listener, only health checkers can connect.
TCP_GATE_QUEUE: Final = 512
# The queue is then checked at this interval, until it has been short for this long.
TCP_GATE_CHECK_MS: Final = 20
TCP_GATE_LINGER_MS: Final = 5_000
# Without that socket too, each check takes at most this many connections from the backlog, and this share of
# the queue is reserved for health checkers.
TCP_GATE_SHED_BATCH: Final = 512
TCP_GATE_RESERVED_SHARE: Final = 1 / 8
# A peer that takes its data more slowly than this, on average, counts as having stopped.
SLOWEST_BYTES_PER_S: Final = 1_000
# When a connection is closed, the client may pause this long in reading the data that is still buffered.
TCP_FLUSH_MS: Final = 60_000
# The next two limits are not `Final`, because mypyc would inline them and tests couldn't change them.
# With more active (non-idle) connections than this, the oldest stalled one is closed.
TCP_ACTIVE_CONNECTIONS: int = 8_192
# A connection counts as stalled once the server has waited this long for the client.
TCP_EVICTION_GRACE_MS: int = 1_000

# --- PROXY protocol -------------------------------------------------------------------------------

# The size of a header, including its extensions. HAProxy's TLS extensions need a few hundred bytes.
PROXY_HEADER_BYTES: Final = 2_048
# A load balancer has this long to send its header. The specification asks for at least three seconds.
PROXY_HEADER_MS: Final = 5_000
# At most this many connections of one listener wait for their header. The oldest is closed to make room.
PROXY_HEADERS_WAITING: Final = 1_024

# --- TLS ------------------------------------------------------------------------------------------

# As above, the limits that tests change are not `Final`.
# A TLS handshake must complete within this time, which is checked at this interval.
TLS_HANDSHAKE_MS: int = 5_000
TLS_SWEEP_MS: Final = 250
# One listener has at most this many handshakes in progress or queued. They may also use at most this share
# of the file descriptor limit.
TLS_HANDSHAKES: int = 4_096
TLS_HANDSHAKES_FILE_SHARE: Final = 1 / 8
# One IPv4 address or IPv6 /64 may have this many handshakes at once. Loopback and proxies are exempt.
TLS_HANDSHAKES_PER_CLIENT: int = 256
# One iteration of the event loop spends this long on a listener's handshakes, and starts at most this many.
TLS_TURN_MS: Final = 5
TLS_NEW_BATCH: int = 16
# Each of those addresses gets priority for this many handshakes per second, with this burst size.
HEALTH_CHECKER_RATE: Final = (10, 20)
# After a TLS shutdown, the client has this long to read the remaining data and close the connection.
TLS_CLOSE_MS: Final = 2_000

# --- Certificates ---------------------------------------------------------------------------------

# A node checks for a new certificate at this interval.
TLS_REFRESH_MS: Final = 2_000
# The maximum size of a certificate or key file.
TLS_FILE_BYTES: Final = 262_144
# A chain may contain at most this many certificates.
TLS_CHAIN_CERTIFICATES: Final = 16
# A self-signed certificate is valid for this many days, and is renewed this many days before it expires.
TLS_SELF_SIGNED_DAYS: Final = 397
TLS_SELF_SIGNED_RENEW_DAYS: Final = 30

# --- ACME -----------------------------------------------------------------------------------------

# A certificate is renewed when this fraction of its lifetime remains.
ACME_RENEW_FRACTION: Final = 1 / 3
# A certificate whose lifetime is shorter than this is instead renewed when half of its lifetime remains.
ACME_SHORT_LIFETIME_S: Final = 10 * 86_400
ACME_RENEW_SHORT_FRACTION: Final = 1 / 2
# If the CA suggests a renewal time, renewal starts at the latest when this fraction of the lifetime remains.
ACME_RENEW_LATEST_FRACTION: Final = 0.3
# The name servers are polled for the dns-01 challenge records at this interval, until this timeout.
ACME_DNS_MS: Final = 3_000
ACME_DNS_MAX_MS: Final = 120_000
# An order must produce a certificate within this time.
ACME_ORDER_MS: Final = 240_000
# After a passing error from the CA, an order is resumed up to this many times. The delay doubles from this
# value. If the CA's Retry-After is longer than the maximum, the order fails instead.
ACME_RESUMPTIONS: Final = 3
ACME_RESUME_MS: Final = 1_000
ACME_RESUME_MAX_MS: Final = 60_000
# The most names in `acme_domains`. Some profiles of Let's Encrypt allow no more in one certificate.
ACME_DOMAINS: Final = 25
# The CA is asked to validate at most this many names at once with tls-alpn-01.
ACME_ALPN_NAMES: Final = 8
# The status of an order is polled at an interval that doubles from the first value to the second.
ACME_POLL_MS: Final = 250
ACME_POLL_MAX_MS: Final = 4_000
# Error messages from the CA are truncated to this length.
ACME_REASON_CHARS: Final = 500
# The backoff after a failed order doubles from the minimum to the maximum. CAs allow few failures per hour.
ACME_RETRY_MIN_MS: Final = 300_000
ACME_RETRY_MAX_MS: Final = 21_600_000

# These relations must hold however the values above are tuned.
assert 3 * ACME_ALPN_NAMES < TLS_HANDSHAKES_PER_CLIENT  # A CA may connect several times for each name.
assert ACME_DNS_MAX_MS < ACME_ORDER_MS
assert ACME_ORDER_MS < ACME_RETRY_MIN_MS  # The previous leader's order must end before the next attempt.
assert TLS_HANDSHAKES_PER_CLIENT < TLS_HANDSHAKES
