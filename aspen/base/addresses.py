"""The syntax of an address with a port: `192.0.2.1:53`, `ns.example:53` or `[2001:db8::1]:53`."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

_HOST_AND_PORT: Final = re.compile(r"(?:\[([^][]+)\]|([^][:]+))(?::0*([0-9]{1,5}))?")
MAX_PORT: Final = 65_535


def split_host_port(
    text_untrusted: str, default_port: int | None = None, *, min_port: int = 1
) -> tuple[str, int] | None:
    """Return the host and the port, or None if the text is malformed. The caller validates the host.

    The port is optional if there is a `default_port`. An IPv6 address without brackets never has a port,
    because that couldn't be told from its last group.
    """
    if match := _HOST_AND_PORT.fullmatch(text_untrusted):
        in_brackets, plain, digits = match.groups()
        host = in_brackets or plain
        port = default_port if digits is None else int(digits)
    elif text_untrusted.count(":") > 1 and "[" not in text_untrusted and "]" not in text_untrusted:
        host = text_untrusted
        port = default_port
    else:
        return None
    return (host, port) if port is not None and min_port <= port <= MAX_PORT else None


def split_peer_address(text_untrusted: str) -> tuple[str, int] | None:
    """Like `split_host_port`, but also accept an IPv6 address and a port without brackets: `fd00::1:7300`.

    Released versions accept that form for members and DHT nodes, whose port is never optional.
    """
    host, _, port = text_untrusted.rpartition(":")
    try:
        IPv6Address(host)
    except ValueError:
        return split_host_port(text_untrusted)
    return split_host_port(f"[{host}]:{port}")


def unmapped_ip(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, and convert it to IPv4 if it is IPv4-mapped. Raises `ValueError`."""
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def includes_host(bound_host: str, host: str) -> bool:
    """Return True if a socket that is bound to `bound_host` occupies `host`. Names are not resolved."""
    try:
        bound = unmapped_ip(bound_host)
        address = unmapped_ip(host)
    except ValueError:
        return bound_host == "::" or bound_host.lower() == host.lower()
    return bound == address or (bound.is_unspecified and bound.version >= address.version)


def describe_overlap(first: str, second: str) -> str | None:
    """Explain why two hosts can't be bound with the same port, or return None if they can."""
    if includes_host(first, second) and includes_host(second, first):
        return f"{first} is listed twice"
    for wildcard, host in ((first, second), (second, first)):
        if includes_host(wildcard, host):
            families = "IPv4" if unmapped_ip(wildcard).version == 4 else "IPv4 and IPv6"
            return f"{wildcard} means all {families} addresses, which includes {host}: remove one of the two"
    return None
