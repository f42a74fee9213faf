"""Finds out about the machine on which a migration runs, which is often the old server's. Nothing is sent."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import NamedTuple

import ifaddr


class Interfaces(NamedTuple):
    """This machine's addresses and their networks, without link-local ones."""

    addresses: list[str]
    networks: list[str]


def interfaces() -> Interfaces:
    found = Interfaces([], [])
    for ip in (ip for adapter in ifaddr.get_adapters() for ip in adapter.ips):
        address = ip.ip if isinstance(ip.ip, str) else ip.ip[0]  # ifaddr returns IPv6 addresses as tuples.
        if not address.startswith("fe80:"):
            found.addresses.append(address)
            found.networks.append(f"{address}/{ip.network_prefix}")
    return found


def source_address(server: tuple[str, int]) -> str | None:
    """Return the address from which this machine reaches a server, or None if it can't."""
    with suppress(OSError, UnicodeError):
        family, kind, _, _, address = socket.getaddrinfo(*server, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0]).partition("%")[0]
    return None


def is_local(host: str) -> bool:
    """Return True if a host is this machine, which is the case if we can bind its address."""
    with suppress(OSError, UnicodeError):
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
            return True
    return False
