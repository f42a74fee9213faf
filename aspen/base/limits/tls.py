"""Limits and timeouts for TCP listeners, TLS and ACME."""

from typing import Final

# --- TCP listeners --------------------------------------------------------------------------------

# While this many handshakes wait to start in each process of a listener, only health checkers can connect.
TCP_GATE_QUEUE: Final = 512
# Without a socket filter or a side door, this share of the queue is reserved for health checkers.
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

# --- TLS ------------------------------------------------------------------------------------------

# A TLS handshake must complete within this time. Tests change it, so it isn't `Final`.
TLS_HANDSHAKE_MS: int = 5_000
# One listener has at most this many handshakes in progress or queued. They may also use at most this share
# of the file descriptor limit.
TLS_HANDSHAKES: int = 4_096
TLS_HANDSHAKES_FILE_SHARE: Final = 1 / 8
# One IPv4 address or IPv6 /64 may have this many handshakes at once. Loopback and proxies are exempt.
TLS_HANDSHAKES_PER_CLIENT: int = 256
# Each address of a health checker gets priority for this many handshakes per second, with this burst size.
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

# --- ACME -----------------------------------------------------------------------------------------

# Error messages from the CA are truncated to this length.
ACME_REASON_CHARS: Final = 500
# The backoff after a failed order starts at this delay. CAs allow few failures per hour.
ACME_RETRY_MIN_MS: Final = 300_000

assert TLS_HANDSHAKES_PER_CLIENT < TLS_HANDSHAKES
