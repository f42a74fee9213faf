"""Recognizes the IPv6 addresses that a DNS64 resolver synthesizes (RFC 6147).

They lead to the NAT64 gateway of the resolver's network, so they are useless to anybody else. Their prefix is
either well known, or specific to the network. A resolver reveals the latter in its AAAA records for
`ipv4only.arpa`, which really has only two fixed IPv4 addresses (RFC 7050).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from typing import Final

from aspen.dns.wire.name import name_from_text

# The query for a resolver's DNS64 prefixes may take this long, and its result is cached for this long.
_ALIAS_DNS64_QUERY_MS: Final = 2_000
ALIAS_DNS64_CACHE_MS: Final = 10_000


DISCOVERY_NAME: Final = name_from_text("ipv4only.arpa.")
_DISCOVERY_ADDRESSES: Final = (ip_address("192.0.0.170").packed, ip_address("192.0.0.171").packed)
_WELL_KNOWN_PREFIXES: Final = (ip_address("64:ff9b::").packed[:12], ip_address("64:ff9b:1::").packed[:6])
"""64:ff9b::/96 (RFC 6052) and 64:ff9b:1::/48 (RFC 8215)."""
_PREFIX_BYTES: Final = (4, 5, 6, 7, 8, 12)
_RESERVED_BYTE: Final = 8

Discover = Callable[[], Awaitable[Sequence[bytes] | str]]
"""Returns the AAAA records of `DISCOVERY_NAME`, or the reason why the query failed."""


def _embeddings(address: bytes) -> dict[bytes, bytes]:
    """Return the IPv4 address that an IPv6 address has after each possible prefix (RFC 6052 §2.2)."""
    embeddings = {}
    for length in _PREFIX_BYTES:
        ipv4 = (address[length:_RESERVED_BYTE] + address[max(length, _RESERVED_BYTE + 1) :])[:4]
        if ipv4[0]:  # No host has an address in 0.0.0.0/8.
            embeddings[address[:length]] = ipv4
    return embeddings


def _find_prefixes(addresses: Sequence[bytes], embedded: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the prefix of each address that embeds one of these IPv4 addresses."""
    prefixes = []
    for address in addresses:
        matches = [prefix for prefix, ipv4 in _embeddings(address).items() if ipv4 in embedded]
        prefixes += matches[-1:]  # An earlier match is a coincidence within the prefix.
    return tuple(prefixes)


class Dns64Filter:
    """Removes synthesized addresses from the answers of one resolver, and caches its prefixes."""

    def __init__(self) -> None:
        self._prefixes: tuple[bytes, ...] = ()
        self._error = ""
        self._expires_s = 0.0
        self._lock = asyncio.Lock()

    async def keep_real(
        self, ipv6: Sequence[bytes], ipv4: Sequence[bytes] | None, discover: Discover
    ) -> tuple[bytes, ...] | str:
        """Return the real ones among a name's IPv6 addresses, or the reason why that can't be decided.

        `ipv4` has the name's IPv4 addresses, or is None if they are unknown.
        """
        real = tuple(address for address in ipv6 if not address.startswith(_WELL_KNOWN_PREFIXES))
        if not any(map(_embeddings, real)):
            return real
        await self._refresh(discover)
        real = tuple(address for address in real if not address.startswith(self._prefixes))
        # Some resolvers never answer the discovery query. That matters only if an address looks synthesized.
        if self._error and (ipv4 is None or _find_prefixes(real, ipv4)):
            return (
                f"its IPv6 addresses may come from DNS64, and looking up ipv4only.arpa failed: {self._error}"
            )
        return real

    async def _refresh(self, discover: Discover) -> None:
        loop = asyncio.get_running_loop()
        async with self._lock:
            if loop.time() < self._expires_s:
                return
            try:
                async with asyncio.timeout(_ALIAS_DNS64_QUERY_MS / 1_000):
                    result = await discover()
            except TimeoutError:
                result = "timed out"
            if isinstance(result, str):
                self._error = result
            else:
                self._error = ""
                self._prefixes = _find_prefixes(result, _DISCOVERY_ADDRESSES)
            self._expires_s = loop.time() + ALIAS_DNS64_CACHE_MS / 1_000
