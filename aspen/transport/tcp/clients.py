"""Classifies TCP clients by address, for per-client limits and for handshake priority."""

from __future__ import annotations

import time
from ipaddress import ip_address
from typing import Final

from aspen.base import limits
from aspen.base.networks import NO_ADDRESS, Networks
from aspen.base.ratelimit import Rate, RateLimiter, keep_latest, rate_limit_key

# This many addresses of health checkers are remembered, so that their handshakes can get priority.
_HEALTH_CHECKERS: Final = 256

_LOCALHOST: Final = frozenset({"127.0.0.1", "::1"})
_IPV4_MAPPED_PREFIX: Final = "::ffff:"
"""The prefix of an IPv4 client's address on an IPv6 socket (RFC 4291 §2.5.5.2)."""


class Clients:
    """Classifies clients by the host part of their socket address.

    The methods run for every connection, so they avoid parsing the address when they can.
    """

    def __init__(self, proxies: Networks = NO_ADDRESS) -> None:
        self._proxies = proxies
        self._health_checkers: dict[str, None] = {}
        self._priority_limiter = RateLimiter(Rate(*limits.HEALTH_CHECKER_RATE))

    def limit_key(self, host: str) -> str | None:
        """Return the key under which a connection counts towards the per-client limits.

        Return None for loopback addresses and trusted proxies, which represent many clients.
        """
        host = host.removeprefix(_IPV4_MAPPED_PREFIX)
        if host.startswith("127.") or self._is_trusted(host):
            return None
        return rate_limit_key(host) if ":" in host else host

    def record_health_check(self, host: str) -> None:
        keep_latest(self._health_checkers, host, None, _HEALTH_CHECKERS)

    @property
    def health_checkers(self) -> list[str]:
        return list(self._health_checkers)

    def likely_health_checkers(self) -> list[str]:
        return [*_LOCALHOST, f"{_IPV4_MAPPED_PREFIX}127.0.0.1", *self._health_checkers]

    def has_priority(self, host: str) -> bool:
        """Return True if a new connection should be served first, because it may be a health check.

        This applies to localhost, trusted proxies, and addresses that have made a health check before. Any
        client can get onto that list by making a health check, so priority for those addresses is
        rate-limited.
        """
        if host in self._health_checkers:
            wait_s = self._priority_limiter.take(host, time.monotonic())
            if not wait_s:
                return True
        return self._is_trusted(host)

    def _is_trusted(self, host: str) -> bool:
        host = host.removeprefix(_IPV4_MAPPED_PREFIX)
        return host in _LOCALHOST or self.is_proxy(host)

    def is_proxy(self, host: str) -> bool:
        if not self._proxies:
            return False
        address = ip_address(host.removeprefix(_IPV4_MAPPED_PREFIX).partition("%")[0])
        return address.packed in self._proxies
