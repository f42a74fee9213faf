"""Tells from DNS whether a CA could validate a name, so that no order is wasted on one that it can't.

CAs allow few failures, so each one is followed by a long backoff. A new relay would run into it twice:
before its zone exists, and while its name is still delegated to the server that it replaces.

Only the CA knows what the CA sees. With split-horizon DNS, both the cluster and its resolver may see
something else. An obstacle therefore only postpones an order, and never prevents it.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

import structlog

from aspen import limits

log = structlog.get_logger("aspen.tls.acme")


class NameAddresses(NamedTuple):
    """The addresses of a name for which the cluster is authoritative."""

    name: str
    served: frozenset[str]
    """The cluster's own answer."""
    resolved: frozenset[str] | None
    """The resolver's answer, or None if the lookup failed."""

    @property
    def obstacle(self) -> str:
        """Why a CA that connects to the name wouldn't reach the cluster, or empty if it might."""
        resolved = self.resolved or frozenset()
        addresses = self.served | resolved
        if not addresses:
            return f"{self.name} has no address: add one to its zone"
        is_elsewhere = self.served and resolved and self.served.isdisjoint(resolved)
        # If one side is private, both may be the same machine behind a NAT.
        if is_elsewhere and all(ip_address(address).is_global for address in addresses):
            return f"{self.name} still leads to {min(resolved)}: delegate it to the cluster"
        return ""


class Conditions(NamedTuple):
    """What DNS says about the names of an order."""

    zone_obstacles: tuple[str, ...] = ()
    addresses: tuple[NameAddresses, ...] = ()

    @property
    def obstacles(self) -> tuple[str, ...]:
        return (*self.zone_obstacles, *(each.obstacle for each in self.addresses if each.obstacle))

    def completed_from(self, previous: Conditions) -> Conditions:
        """Replace each failed lookup with the previous answer, because a failure says nothing new."""
        known = {each.name: each.resolved for each in previous.addresses}
        addresses = (
            each._replace(resolved=known.get(each.name)) if each.resolved is None else each
            for each in self.addresses
        )
        return self._replace(addresses=tuple(addresses))


ReadConditions = Callable[[Sequence[str]], Awaitable[Conditions]]


class OrderGate:
    """Decides when to try an order. Create one each time that a certificate becomes due."""

    def __init__(self) -> None:
        self._latest: Conditions | None = None
        self._has_changed = False
        self._postponed_at_s: float | None = None
        self._next_early_retry_s = time.monotonic()
        self._early_interval_ms = limits.ACME_RETRY_MIN_MS
        self._is_early = False

    def allows(self, conditions: Conditions, *, is_backing_off: bool) -> bool:
        """Return True if an order should be tried now. A change in DNS ends the backoff."""
        previous = self._latest
        if previous is not None:
            conditions = conditions.completed_from(previous)
        self._latest = conditions
        self._has_changed |= previous is not None and conditions != previous
        self._is_early = is_backing_off
        if not conditions.obstacles:
            self._postponed_at_s = None
            may_retry_early = self._has_changed and time.monotonic() >= self._next_early_retry_s
            return not is_backing_off or may_retry_early
        if previous is None or conditions.obstacles != previous.obstacles:
            reason = "; ".join(conditions.obstacles)[: limits.ACME_REASON_CHARS]
            log.warning("acme_order_postponed", reason=reason)
        if self._postponed_at_s is None:
            self._postponed_at_s = time.monotonic()
        postponed_ms = (time.monotonic() - self._postponed_at_s) * 1_000
        return not is_backing_off and postponed_ms >= limits.ACME_POSTPONE_MS

    def record_attempt(self) -> None:
        if self._is_early:
            self._next_early_retry_s = time.monotonic() + self._early_interval_ms / 1_000
            self._early_interval_ms = min(2 * self._early_interval_ms, limits.ACME_EARLY_RETRY_MAX_MS)
        self._has_changed = False
        self._postponed_at_s = None
