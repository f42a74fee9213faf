"""The addresses at which others can reach a socket of this machine (shell). Never cached: they may change."""

from __future__ import annotations

import ipaddress
import socket
from itertools import chain
from typing import Final

import ifaddr

from aspen.identity import Address
from aspen.limits import ADDRESSES_PER_PEER

_PROBES: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
"""Documentation addresses (RFC 5737, RFC 3849): they use the default route, and belong to no host."""


def reachable_addresses(bound: Address) -> tuple[Address, ...]:
    """The addresses at which others may reach a socket bound to `bound`.

    For a wildcard address, these are the source addresses of the default route, or the addresses of all
    interfaces if there is no such route.
    """
    host, port = bound
    if not host:
        return ()
    try:
        if not ipaddress.ip_address(host).is_unspecified:
            return ((host, port),)
    except ValueError:
        return ((host, port),)
    families = _PROBES if ":" in host else _PROBES[:1]
    found = [each for family, probe in families if (each := _sending_address(family, probe)) is not None]
    hosts = found or list(chain(*_interfaces(ipv6=":" in host).values())) or ["127.0.0.1"]
    return tuple((each, port) for each in hosts[:ADDRESSES_PER_PEER])


def _sending_address(family: socket.AddressFamily, towards: str) -> str | None:
    """This machine's source address for packets to `towards`. Sends nothing."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((towards, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return None


def link_addresses(host: str) -> dict[str, list[str]]:
    """The IPv4 addresses of a socket bound to `host`, by the interface to the link on which they are valid.
    Its name is empty if it isn't known."""
    found = _interfaces(ipv6=False)
    if host and not ipaddress.ip_address(host).is_unspecified:
        name = next((name for name, known in found.items() if host in known), "")
        return {} if ":" in host else {name: [host]}
    return found or {"": ["127.0.0.1"]}


def _interfaces(*, ipv6: bool) -> dict[str, list[str]]:
    """The addresses of each interface that others on the same link can use."""
    found: dict[str, list[str]] = {}
    for adapter in ifaddr.get_adapters():
        for ip in adapter.ips:
            text = ip.ip if isinstance(ip.ip, str) else ip.ip[0]
            address = ipaddress.ip_address(text)
            is_special = address.is_loopback or address.is_link_local or address.is_unspecified
            if not is_special and (address.version == 4 or ipv6):
                found.setdefault(adapter.name.partition(":")[0], []).append(text)  # `eth0:1` is a label
    return found
