"""Access control lists of networks in CIDR notation (RFC 4632), optimized for fast matching.

Addresses are packed into 4 or 16 bytes. Dual-stack sockets report IPv4 clients as IPv4-mapped IPv6 addresses
(RFC 4291 §2.5.5.2), which are treated as the IPv4 address they contain.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from aspen.errors import ConfigError

_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
UNKNOWN_ADDRESS: Final = b""
"""The address of a client that has no IP address, such as a program that embeds Aspen."""


class Networks:
    """A set of IP networks that supports `packed_address in networks`."""

    def __init__(self, texts: Iterable[str]) -> None:
        """Parse addresses and networks. Raises `ConfigError` if one is invalid."""
        # Networks are grouped by address size and number of host bits, so each group needs one set lookup.
        groups: dict[tuple[int, int], set[int]] = {}
        for text in texts:
            try:
                network = ipaddress.ip_network(text, strict=False)
            except ValueError:
                raise ConfigError(
                    f"{text!r} is not a valid IP address or network, such as 192.0.2.0/24"
                ) from None
            octets = network.network_address.packed
            host_bits = 8 * len(octets) - network.prefixlen
            prefix = int.from_bytes(octets, "big") >> host_bits
            groups.setdefault((len(octets), host_bits), set()).add(prefix)
        self._groups = tuple(
            (size, host_bits, frozenset(prefixes)) for (size, host_bits), prefixes in groups.items()
        )

    def __contains__(self, address: bytes) -> bool:
        """Return True if a packed address is in one of the networks. `UNKNOWN_ADDRESS` never matches."""
        address = unmapped(address)
        number = int.from_bytes(address, "big")
        return any(
            len(address) == size and (number >> host_bits) in prefixes
            for size, host_bits, prefixes in self._groups
        )


def unmapped(address: bytes) -> bytes:
    """Convert an IPv4-mapped IPv6 address to IPv4. Other addresses are returned unchanged."""
    return address[12:] if len(address) == 16 and address.startswith(_IPV4_MAPPED_PREFIX) else address


def packed_address(address: Any) -> bytes:
    """Return the packed IP address of a socket address, or `UNKNOWN_ADDRESS` if it has none."""
    try:
        return ipaddress.ip_address(str(address[0]).partition("%")[0]).packed
    except (ValueError, TypeError, IndexError):
        return UNKNOWN_ADDRESS


@lru_cache(maxsize=1_024)
def networks(texts: tuple[str, ...]) -> Networks:
    """Return a cached `Networks` object for `texts`. Raises `ConfigError`."""
    return Networks(texts)
