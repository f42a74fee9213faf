"""Converts between addresses and reverse names, and between networks and reverse zones.

A label of a reverse name stands for an octet of an IPv4 address (RFC 1035 §3.5) or a nibble of an IPv6
address (RFC 3596 §2.5). A network whose prefix ends within a label therefore has several zones. An IPv4
network smaller than a /24 can only have a *classless* zone, such as `0/26.2.0.192.in-addr.arpa`. The parent
zone chooses its name, and points into it with a CNAME for each address (RFC 2317).

Names are in presentation format. Those that this module returns are absolute.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from aspen.errors import InputError

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

_IPV4_SUFFIX: Final = ["in-addr", "arpa"]
_IPV6_SUFFIX: Final = ["ip6", "arpa"]
_OCTET: Final = re.compile(r"25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d", re.ASCII)
_NIBBLE: Final = re.compile("[0-9a-f]")
_CLASSLESS_LABEL: Final = re.compile(r"(\d{1,3})([/_-])(\d{1,3})", re.ASCII)
"""The first address of a classless zone, followed by its prefix length or its last address."""
_CLASSFUL_PREFIX: Final = 24
"""The longest IPv4 prefix that has a reverse zone of its own."""
_CLASSLESS_PREFIXES: Final = range(_CLASSFUL_PREFIX + 1, 33)


def parse_address(text: str) -> Address | None:
    """Return the IP address that a text consists of, or None. A scope, as in `fe80::1%eth0`, is invalid."""
    try:
        return None if "%" in text else ip_address(text)
    except ValueError:
        return None


def parse_network(text: str) -> Network:
    """Parse a network in CIDR notation, or a single address. Raises `InputError`."""
    try:
        network = ip_network(text.strip(), strict=False)
    except ValueError:
        network = None
    if network is None or "%" in text:
        raise InputError(f"{text[:100]!r} is not a network, such as 192.0.2.0/24 or 2001:db8::/48")
    if network.network_address != ip_address(text.strip().partition("/")[0]):
        raise InputError(f"{text} has host bits set: its network is {network}")
    return network


def reverse_name(address: Address) -> str:
    """Return the name at which resolvers look up the PTR record of an address."""
    if address.version == 4:
        return address.reverse_pointer + "."
    # `reverse_pointer` is wrong for IPv4-mapped addresses in some versions of Python.
    return ".".join([*reversed(address.packed.hex()), *_IPV6_SUFFIX]) + "."


def is_classless(network: Network) -> bool:
    return network.version == 4 and network.prefixlen > _CLASSFUL_PREFIX


def enclosing_name(network: Network) -> str:
    """Return the longest reverse name that all addresses of a network are at or below."""
    label_bits = _bits_per_label(network)
    host_label_count = network.max_prefixlen // label_bits - network.prefixlen // label_bits
    return reverse_name(network.network_address).split(".", host_label_count)[-1]


def reverse_zones(network: Network) -> dict[str, Network]:
    """Return the names and networks of the zones that cover a network exactly. There are at most 128.

    Raises `InputError` for an IPv4 network smaller than a /24, because the name of its zone can't be derived.
    """
    if is_classless(network):
        whole = network.supernet(new_prefix=_CLASSFUL_PREFIX)
        parent = enclosing_name(whole).removesuffix(".")
        first = network.network_address.packed[-1]
        last = network.broadcast_address.packed[-1]
        raise InputError(
            f"{network} is smaller than a /24, so it has no reverse zone of its own. In a private network, "
            f"use {whole}. Otherwise, use the name of the zone that your provider delegates (RFC 2317), "
            f"such as {first}/{network.prefixlen}.{parent} or {first}-{last}.{parent}"
        )
    extra_bits = -network.prefixlen % _bits_per_label(network)
    return {enclosing_name(subnet): subnet for subnet in network.subnets(prefixlen_diff=extra_bits)}


def is_reverse(name: str) -> bool:
    """Return True if a name is at or below `in-addr.arpa` or `ip6.arpa`."""
    return _labels(name)[-2:] in (_IPV4_SUFFIX, _IPV6_SUFFIX)


def network_of(name: str) -> Network | None:
    """Return the network that a reverse zone or name stands for, or None if it is no such name."""
    labels = _labels(name)
    digits = labels[-3::-1]  # The labels before the suffix, in the order of the address.
    if labels[-2:] == _IPV6_SUFFIX and len(digits) <= 32 and all(map(_NIBBLE.fullmatch, digits)):
        return IPv6Network((int("".join(digits).ljust(32, "0"), 16), 4 * len(digits)))
    if labels[-2:] != _IPV4_SUFFIX:
        return None
    if len(digits) <= 4 and all(map(_OCTET.fullmatch, digits)):
        return IPv4Network((bytes(map(int, digits)).ljust(4, b"\0"), 8 * len(digits)))
    if len(digits) == 4 and all(map(_OCTET.fullmatch, digits[:3])):
        return _classless_network(bytes(map(int, digits[:3])), digits[3])
    return None


def address_of(name: str) -> str | None:
    """Return the address that a reverse name stands for, or None. The name may be in a classless zone."""
    labels = _labels(name)
    digits = labels[-3::-1]
    if labels[-2:] == _IPV6_SUFFIX:
        is_address = len(digits) == 32 and all(map(_NIBBLE.fullmatch, digits))
        return str(IPv6Address(int("".join(digits), 16))) if is_address else None
    if len(digits) == 5 and not digits[3].isdigit():
        del digits[3]  # The label of the classless zone.
    is_address = labels[-2:] == _IPV4_SUFFIX and len(digits) == 4 and all(map(_OCTET.fullmatch, digits))
    return ".".join(digits) if is_address else None


def name_in_zone(address: Address, zone: str) -> str | None:
    """Return the owner of an address's PTR record in a reverse zone, or None if the zone doesn't cover it."""
    network = network_of(zone)
    if network is None or address not in network:
        return None
    labels = _labels(zone)
    if is_classless(network) and not labels[0].isdigit():
        return ".".join([str(address.packed[-1]), *labels]) + "."
    return reverse_name(address)


def _classless_network(first_octets: bytes, label: str) -> IPv4Network | None:
    """Return the network of a classless zone whose first label is like `64/26`, `64-26` or `64-127`."""
    match = _CLASSLESS_LABEL.fullmatch(label)
    if match is None:
        return None
    first = int(match[1])
    second = int(match[3])
    sizes = {2 ** (32 - prefix): prefix for prefix in _CLASSLESS_PREFIXES if first % 2 ** (32 - prefix) == 0}
    # `0-31` could be either form. A range is far more common than a /31.
    is_range = match[2] != "/" and second - first + 1 in sizes
    prefix = sizes[second - first + 1] if is_range else second
    if first > 255 or prefix not in sizes.values():
        return None
    return IPv4Network((first_octets + bytes([first]), prefix))


def _labels(name: str) -> list[str]:
    return name.lower().removesuffix(".").split(".")


def _bits_per_label(network: Network) -> int:
    return 8 if network.version == 4 else 4
