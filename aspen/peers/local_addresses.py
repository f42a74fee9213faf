"""Finds the addresses at which other hosts can reach this machine. They can change, so nothing is cached."""

from __future__ import annotations

import errno
import ipaddress
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

import ifaddr

from aspen.base.limits import ADDRESSES_PER_PEER
from aspen.errors import InputError
from aspen.identity import Address

_ROUTE_PROBES: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses reserved for documentation (RFC 5737, RFC 3849). No real host has them, so the kernel reaches
them through the default route."""
_DISCARD_PORT: Final = 9

# Linux's values for choosing a source address (RFC 5014), which the `socket` module lacks.
_IPV6_ADDR_PREFERENCES: Final = 72
_IPV6_PREFER_SRC_PUBLIC: Final = 2

_IPV6_ADDRESS_TABLE: Final = Path("/proc/thread-self/net/if_inet6")
_TEMPORARY: Final = 0x01
_DEPRECATED: Final = 0x20
_TENTATIVE: Final = 0x40


def reachable_addresses(bound: Address) -> tuple[Address, ...]:
    """Return the main addresses at which other hosts may reach a socket that is bound to `bound`.

    If `bound` is a wildcard address, the result is the stable source addresses of the default route. If there
    is no default route, it is the stable addresses of all interfaces.
    """
    host, port = bound
    if not _is_wildcard(host):
        return (bound,) if host else ()
    ipv6 = ":" in host
    hosts = _default_sources(ipv6=ipv6)
    if not hosts:
        stable, expiring = _split_by_stability(_interface_hosts(ipv6=ipv6))
        hosts = stable or expiring
    return _with_port(hosts, port)


def usable_addresses(bound: Address) -> tuple[Address, ...]:
    """Return all addresses at which other hosts may reach a socket that is bound to `bound`.

    Those of the default route come first, and IPv6 addresses that will expire (RFC 8981) come last.
    """
    host, port = bound
    if not _is_wildcard(host):
        return reachable_addresses(bound)
    ipv6 = ":" in host
    stable, expiring = _split_by_stability([*_default_sources(ipv6=ipv6), *_interface_hosts(ipv6=ipv6)])
    return _with_port([*stable, *expiring], port)


def own_addresses() -> list[str]:
    """Return the addresses that other machines may reach, starting with those of the default routes."""
    return [host for host, _port in usable_addresses(("::", 0)) if not ipaddress.ip_address(host).is_loopback]


def machine_address(is_preferred: Callable[[str], bool] = lambda _host: True) -> str:
    """Return the address that commands assume for this machine. Raises `InputError` if it has none."""
    own = own_addresses()
    if not own:
        raise InputError("this machine has no network address: connect it, or pass --address")
    return next(filter(is_preferred, own), own[0])


def has_only_ipv6() -> bool:
    """Return True if other hosts can reach this machine over IPv6, but not over IPv4."""
    hosts = _interface_hosts(ipv6=True)
    return bool(hosts) and all(":" in host for host in hosts)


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


def _is_wildcard(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def _with_port(hosts: list[str], port: int) -> tuple[Address, ...]:
    return tuple((host, port) for host in hosts[:ADDRESSES_PER_PEER] or ["127.0.0.1"])


def _split_by_stability(hosts: list[str]) -> tuple[list[str], list[str]]:
    """Return the stable hosts and the expiring ones, without duplicates and those that aren't usable yet."""
    flags = _ipv6_flags()
    usable = [host for host in dict.fromkeys(hosts) if not flags.get(host, 0) & _TENTATIVE]
    expiring = [host for host in usable if flags.get(host, 0) & (_TEMPORARY | _DEPRECATED)]
    return [host for host in usable if host not in expiring], expiring


def _ipv6_flags() -> dict[str, int]:
    """Return the kernel's flags for each IPv6 address. Only Linux with IPv6 has this table."""
    try:
        rows = [line.split() for line in _IPV6_ADDRESS_TABLE.read_text(errors="replace").splitlines()]
    except OSError:
        return {}
    return {
        str(ipaddress.IPv6Address(int(address, 16))): int(flags, 16)
        for address, _index, _prefix, _scope, flags, *_interface in rows
    }


def _default_sources(*, ipv6: bool) -> list[str]:
    families = (socket.AF_INET, socket.AF_INET6) if ipv6 else (socket.AF_INET,)
    return [source for family in families if (source := _source_address(family, _ROUTE_PROBES[family]))]


def _source_address(family: socket.AddressFamily, destination: str) -> str | None:
    """Return the source address that the kernel would use to reach `destination`. No packet is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            if family == socket.AF_INET6 and sys.platform == "linux":
                with suppress(OSError):  # Some sandboxes lack the option.
                    probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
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


def _interface_hosts(*, ipv6: bool) -> list[str]:
    return list(chain(*_interfaces(ipv6=ipv6).values()))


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
