"""TCP listeners, TLS and ACME."""

from typing import Final

TCP_BACKLOG: Final = 4_096  # connections that the kernel holds before they are accepted
TCP_ACCEPT_BATCH: Final = 128  # connections accepted in one iteration of the event loop
TCP_POLL_BATCH: Final = 256  # connections of one listener that are served in one iteration
TCP_KEEPALIVE_IDLE_S: Final = 120  # before the first probe; longer than iroh keeps its idle connection
TCP_KEEPALIVE_INTERVAL_S: Final = 10
TCP_KEEPALIVE_PROBES: Final = 3  # unanswered; then the connection is closed
TCP_FLUSH_MS: Final = 60_000  # for a client to read what is still buffered when its connection is closed
# The next two aren't final, so that tests can change them for the compiled pool.
TCP_ACTIVE_CONNECTIONS: int = 8_192  # that aren't idle; beyond it, the oldest stalled one is closed
TCP_EVICTION_GRACE_MS: int = 1_000  # A client may take this long before it counts as stalled.
TLS_HANDSHAKE_MS: Final = 5_000
TLS_HANDSHAKES: Final = 4_096  # at the same time, on one listener, including those that are queued
TLS_HANDSHAKES_FILE_SHARE: Final = 1 / 8  # They also take at most this share of the file limit.
TLS_HANDSHAKES_PER_CLIENT: Final = 256  # from one address or IPv6 /64; loopback and proxies are exempt
TLS_NEW_BATCH: Final = 16  # new handshakes that are handed to the thread together
TLS_BEGUN_BATCH: Final = 64  # the same for those that have begun, whose next step is usually cheap
HEALTH_CHECKERS: Final = 256  # remembered addresses of health checks, whose handshakes go first
HEALTH_CHECKER_RATE: Final = (10, 20)  # such handshakes of one address per second, and at once
TLS_CLOSE_MS: Final = 2_000  # for a client to read the last bytes and close the connection
TLS_REFRESH_MS: Final = 2_000  # between two checks for a new certificate
TLS_FILE_BYTES: Final = 262_144  # a certificate or key file
TLS_CHAIN_CERTIFICATES: Final = 16
TLS_SELF_SIGNED_DAYS: Final = 397
TLS_SELF_SIGNED_RENEW_DAYS: Final = 30  # before it expires
ACME_CHECK_MS: Final = 5_000  # between two checks whether a certificate must be renewed
ACME_RENEW_PART: Final = 1 / 3  # a certificate is renewed when this part of its life is left
ACME_SHORT_LIFE_S: Final = 10 * 86_400
ACME_RENEW_SHORT_PART: Final = 1 / 2  # … for certificates with a shorter life than that
ACME_RENEW_LATEST_PART: Final = 0.3  # … at the latest, whatever the authority suggests
ACME_SUGGESTION_S: Final = 21_600  # between two requests for it, unless the authority says otherwise
ACME_SUGGESTION_MIN_S: Final = 60
ACME_SUGGESTION_MAX_S: Final = 86_400
ACME_DNS_MS: Final = 3_000  # before the name servers are asked for the records of a challenge, each time
ACME_DNS_MAX_MS: Final = 120_000  # for all of them to have these
ACME_ORDER_MS: Final = 240_000  # from the order to the certificate
ACME_REQUEST_MS: Final = 10_000  # for one request to the authority
ACME_ALPN_NAMES: Final = 8  # that the authority checks with tls-alpn-01 at the same time
ACME_POLL_MS: Final = 250  # before the state of an order is requested again; doubles
ACME_POLL_MAX_MS: Final = 4_000
ACME_REASON_CHARS: Final = 500  # length of the authority's reason in messages
ACME_RETRY_MIN_MS: Final = 300_000  # after a failure; doubles. Authorities allow few failures an hour
ACME_RETRY_MAX_MS: Final = 21_600_000
ACME_RETRY_AFTER_S: Final = 7 * 86_400  # … at most, whatever the authority asks for

# These relations must hold however the values above are tuned.
assert 3 * ACME_ALPN_NAMES < TLS_HANDSHAKES_PER_CLIENT  # an authority may connect several times for each
assert ACME_DNS_MAX_MS < ACME_ORDER_MS
assert ACME_ORDER_MS < ACME_RETRY_MIN_MS  # the previous leader's order has ended by then
assert TLS_HANDSHAKES_PER_CLIENT < TLS_HANDSHAKES
