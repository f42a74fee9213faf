"""Decides who may get a service's instances in a UDP reply that exceeds `DNS_UDP_EDNS_BYTES`.

HAProxy never retries over TCP, and takes a truncated SRV answer for the whole service. It offers a large UDP
payload size instead. Large replies are fragmented and amplify reflection attacks, so three conditions apply:

- The client offers more than any resolver does by default. Resolvers are better served by TCP.
- The client has a private address, so a spoofed query can't direct the reply at a host on the internet.
- The client stays within a rate, because a private address may be a NAT that stands for outside clients.
"""

from __future__ import annotations

from typing import Final

from aspen.base import limits
from aspen.base.networks import PRIVATE_NETWORKS
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.dns.wire.message import parse_query

# The largest UDP payload size that resolvers offer by default. A client must offer more to get a large reply.
DNS_UDP_RESOLVER_BYTES: Final = 4_096

# One process tracks the large replies to this many clients.
_DNS_UDP_LARGE_CLIENTS: Final = 4_096


class LargeReplyLimiter:
    """Applies these conditions in one process."""

    def __init__(self) -> None:
        rate = Rate(limits.DNS_UDP_LARGE_PER_S, limits.DNS_UDP_LARGE_BURST)
        self._clients = RateLimiter(rate, peers=_DNS_UDP_LARGE_CLIENTS)

    def admit(self, query: bytes, client: bytes, now_s: float) -> bool:
        """Return True if a valid query from `client`, a packed IP address, may get a large reply."""
        edns = parse_query(query).edns
        if edns is None or edns.udp_bytes <= DNS_UDP_RESOLVER_BYTES:
            return False
        return client in PRIVATE_NETWORKS and self._clients.take(client, now_s) == 0
