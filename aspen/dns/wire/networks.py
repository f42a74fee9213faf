"""Access lists: networks in CIDR notation (RFC 4632), compiled for fast checks.

Addresses are packed: 4 or 16 octets. An IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2), which a socket for both
families reports, counts as the IPv4 address.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from aspen.errors import ConfigError

_MAPPED: Final = bytes(10) + b"\xff\xff"
UNKNOWN: Final = b""
"""The address of a client without one, such as a program that embeds Aspen."""


class Networks:
    def __init__(self, texts: Iterable[str]) -> None:
        """Raises `ConfigError` if a text is neither an address nor a network."""
        masks: dict[tuple[int, int], set[int]] = {}
        for text in texts:
            try:
                network = ipaddress.ip_network(text, strict=False)
            except ValueError:
                raise ConfigError(f"{text!r} is neither an address nor a network like 192.0.2.0/24") from None
            octets = network.network_address.packed
            shift = 8 * len(octets) - network.prefixlen
            masks.setdefault((len(octets), shift), set()).add(int.from_bytes(octets, "big") >> shift)
        self._masks = tuple((size, shift, frozenset(prefixes)) for (size, shift), prefixes in masks.items())

    def __contains__(self, address: bytes) -> bool:
        """Whether a packed address is in one of the networks. `UNKNOWN` is in none."""
        address = unmapped(address)
        number = int.from_bytes(address, "big")
        return any(
            len(address) == size and number >> shift in prefixes for size, shift, prefixes in self._masks
        )


def unmapped(address: bytes) -> bytes:
    """A packed address, without the mapping into IPv6."""
    return address[12:] if len(address) == 16 and address.startswith(_MAPPED) else address


def packed_address(address: Any) -> bytes:
    """The packed form of a socket's address; `UNKNOWN` if it has none."""
    try:
        return ipaddress.ip_address(str(address[0]).partition("%")[0]).packed
    except (ValueError, TypeError, IndexError):
        return UNKNOWN


@lru_cache(maxsize=1_024)
def networks(texts: tuple[str, ...]) -> Networks:
    """`Networks` from a cache. Raises `ConfigError`."""
    return Networks(texts)
