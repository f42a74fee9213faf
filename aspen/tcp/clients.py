"""Decides which limits apply to the client of a connection."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Final

from aspen.ratelimit import peer_of

_LOCALHOST: Final = frozenset({"127.0.0.1", "::1"})
_MAPPED: Final = "::ffff:"
"""The prefix of an IPv4 client's address on an IPv6 socket (RFC 4291 §2.5.5.2)."""


class Clients:
    """The methods take the host of a socket's peer address. They run for each connection, so they parse it
    only if they must."""

    def __init__(self, proxies: Sequence[IPv4Network | IPv6Network] = ()) -> None:
        self._proxies = tuple(proxies)

    def limited_as(self, host: str) -> str | None:
        """The client whose limits a connection counts against. None for loopback addresses and trusted
        proxies, which stand for many clients."""
        host = host.removeprefix(_MAPPED)
        if host.startswith("127.") or self.has_priority(host):
            return None
        return peer_of(host) if ":" in host else host

    def has_priority(self, host: str) -> bool:
        """Whether this is localhost or a trusted proxy, where health checks come from."""
        host = host.removeprefix(_MAPPED)
        if host in _LOCALHOST:
            return True
        if not self._proxies:
            return False
        address = ip_address(host.partition("%")[0])
        return any(address in network for network in self._proxies)
