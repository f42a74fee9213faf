"""Finds the addresses at which other hosts can reach this machine. They can change, so nothing is cached."""

from __future__ import annotations

import errno
import ipaddress
import socket
from itertools import chain
from typing import Final

import ifaddr

from aspen.identity import Address
from aspen.limits import ADDRESSES_PER_PEER

_ROUTE_PROBES: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses reserved for documentation (RFC 5737, RFC 3849). No real host has them, so the kernel reaches
them through the default route."""
_DISCARD_PORT: Final = 9


def reachable_addresses(bound: Address) -> tuple[Address, ...]:
    """Return the addresses at which other hosts may reach a socket that is bound to `bound`.

    If `bound` is a wildcard address, the result is the source addresses of the default route. If there is no
    default route, it is the addresses of all interfaces.
    """
    host, port = bound
    if not host:
        return ()
    try:
        if not ipaddress.ip_address(host).is_unspecified:
            return ((host, port),)
    except ValueError:
        return ((host, port),)  # It is a host name.
    ipv6 = ":" in host
    hosts = []
    families = (socket.AF_INET, socket.AF_INET6) if ipv6 else (socket.AF_INET,)
    for family in families:
        if (source := _source_address(family, _ROUTE_PROBES[family])) is not None:
            hosts.append(source)
    if not hosts:
        hosts = list(chain(*_interfaces(ipv6=ipv6).values())) or ["127.0.0.1"]
    return tuple((local_host, port) for local_host in hosts[:ADDRESSES_PER_PEER])


def has_default_route() -> bool:
    return any(_source_address(family, probe) for family, probe in _ROUTE_PROBES.items())


def is_local_address(host: str) -> bool:
    """Return True if this machine has the IP address `host`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        # Any other error, such as a lack of file descriptors, says nothing about the address.
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def _source_address(family: socket.AddressFamily, destination: str) -> str | None:
    """Return the source address that the kernel would use to reach `destination`. No packet is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, _DISCARD_PORT))
            return str(probe.getsockname()[0])
    except OSError:
        return None


def link_addresses(host: str) -> dict[str, list[str]]:
    """Return the IPv4 addresses of a socket bound to `host`, grouped by interface name.

    The name is empty if the interface is unknown.
    """
    by_interface = _interfaces(ipv6=False)
    if host and not ipaddress.ip_address(host).is_unspecified:
        name = next((name for name, addresses in by_interface.items() if host in addresses), "")
        return {} if ":" in host else {name: [host]}
    return by_interface or {"": ["127.0.0.1"]}


def _interfaces(*, ipv6: bool) -> dict[str, list[str]]:
    """Return each interface's addresses that other hosts on the same link can use."""
    by_interface: dict[str, list[str]] = {}
    for adapter in ifaddr.get_adapters():
        for ip in adapter.ips:
            text = ip.ip if isinstance(ip.ip, str) else ip.ip[0]  # ifaddr returns IPv6 addresses as tuples.
            address = ipaddress.ip_address(text)
            is_special = address.is_loopback or address.is_link_local or address.is_unspecified
            if not is_special and (address.version == 4 or ipv6):
                interface = adapter.name.partition(":")[0]  # `eth0:1` is an alias of `eth0`.
                by_interface.setdefault(interface, []).append(text)
    return by_interface
