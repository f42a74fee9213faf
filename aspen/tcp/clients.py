"""Decides which limits apply to the client of a connection."""

from __future__ import annotations

import time
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Final

from aspen import limits
from aspen.base.ratelimit import Rate, RateLimiter, keep_latest, peer_of

_LOCALHOST: Final = frozenset({"127.0.0.1", "::1"})
_MAPPED: Final = "::ffff:"
"""The prefix of an IPv4 client's address on an IPv6 socket (RFC 4291 §2.5.5.2)."""


class Clients:
    """The methods take the host of a socket's peer address. They run for each connection, so they parse it
    only if they must."""

    def __init__(self, proxies: Sequence[IPv4Network | IPv6Network] = ()) -> None:
        self._proxies = tuple(proxies)
        self._health_checkers: dict[str, None] = {}
        self._priority_rate = RateLimiter(Rate(*limits.HEALTH_CHECKER_RATE))

    def limited_as(self, host: str) -> str | None:
        """The client whose limits a connection counts against. None for loopback addresses and trusted
        proxies, which stand for many clients."""
        host = host.removeprefix(_MAPPED)
        if host.startswith("127.") or self._is_trusted(host):
            return None
        return peer_of(host) if ":" in host else host

    def note_health_check(self, host: str) -> None:
        keep_latest(self._health_checkers, host, None, limits.HEALTH_CHECKERS)

    def takes_priority(self, host: str) -> bool:
        """Whether a new connection goes before others, because it may be a health check.

        That applies to localhost, trusted proxies, and addresses that have checked before. Anybody can become
        one of the latter, so their priority has a rate limit.
        """
        if host in self._health_checkers and not self._priority_rate.take(host, time.monotonic()):
            return True
        return self._is_trusted(host)

    def _is_trusted(self, host: str) -> bool:
        host = host.removeprefix(_MAPPED)
        if host in _LOCALHOST:
            return True
        if not self._proxies:
            return False
        address = ip_address(host.partition("%")[0])
        return any(address in network for network in self._proxies)
