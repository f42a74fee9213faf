"""Tells from DNS whether a CA could validate a name, so that no order is wasted on one that it can't.

CAs allow few failures, so each one is followed by a long backoff. A new relay would run into it twice:
before its name is delegated, and while the name still leads to the server that it replaces.

Only the CA knows what the CA sees. With split-horizon DNS, both the cluster and its resolver may see
something else. An obstacle therefore only postpones an order, and never prevents it.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

import structlog

from aspen.base import limits

log = structlog.get_logger("aspen.tls.acme")

# A change in the addresses of the names ends the backoff. The interval between such early retries doubles
# from ACME_RETRY_MIN_MS to this value.
ACME_EARLY_RETRY_MAX_MS: Final = 3_600_000
# While DNS suggests that an order can't succeed, each attempt is postponed for up to this long.
ACME_POSTPONE_MS: Final = 3_600_000
# An order waits this long for the resolver to forget that a newly delegated name didn't exist.
ACME_CACHED_DENIAL_MS: Final = 90_000


def delegation_records(zone: str, servers: Mapping[str, Iterable[str]]) -> list[str]:
    """Return the NS and glue records to enter in the parent zone, given the addresses of each name server."""
    apex = zone.rstrip(".") + "."
    hosts = {server.rstrip(".") + ".": addresses for server, addresses in servers.items()}
    glue = (
        f"{server} {'AAAA' if ':' in address else 'A'} {address}"
        for server, addresses in hosts.items()
        if f".{server}".endswith(f".{apex}")
        for address in addresses
    )
    return [*(f"{apex} NS {server}" for server in hosts), *glue]


class NameAddresses(NamedTuple):
    """The addresses of a name, as the cluster and others see them."""

    name: str
    served: frozenset[str]
    """The cluster's own answer. It is empty if the name is in none of its zones."""
    resolved: frozenset[str] | None
    """The resolver's answer, or None if the lookup failed."""
    traced: frozenset[str] | None = None
    """The answer that the parent zone leads to, which no cache delays, or None if that is unknown."""
    delegation: tuple[str, ...] = ()
    """The records that would delegate the name's zone to the cluster."""

    @property
    def _public(self) -> frozenset[str]:
        return self.traced or self.resolved or frozenset()

    @property
    def _is_elsewhere(self) -> bool:
        # If one side is private, both may be the same machine behind a NAT.
        is_global = all(ip_address(address).is_global for address in self.served | self._public)
        return bool(self.served and self._public) and self.served.isdisjoint(self._public) and is_global

    @property
    def seems_undelegated(self) -> bool:
        """Whether there is no sign that the name leads to the cluster, if only because lookups fail."""
        return bool(self.served) and (not self._public or self._is_elsewhere)

    @property
    def has_cached_denial(self) -> bool:
        """Whether the resolver still denies a name that has begun to exist. The CA's may do the same."""
        return bool(self.traced) and self.resolved is not None and not self.resolved

    @property
    def obstacle(self) -> str:
        """Why a CA that connects to the name wouldn't reach the cluster, or empty if it might."""
        if not (self.served or self._public):
            return f"{self.name} has no address: add one to its zone"
        if self._is_elsewhere:
            return f"{self.name} still leads to {min(self._public)}: delegate it to the cluster"
        if not self._public and self.traced is not None:
            return f"{self.name} isn't delegated to the cluster"
        return ""


class Conditions(NamedTuple):
    """What DNS says about the names of an order."""

    zone_obstacles: tuple[str, ...] = ()
    addresses: tuple[NameAddresses, ...] = ()
    account: tuple[str | None, ...] = ()
    """The settings with which the CA is contacted. Correcting them ends a backoff too."""

    @property
    def obstacles(self) -> tuple[str, ...]:
        return (*self.zone_obstacles, *(each.obstacle for each in self.addresses if each.obstacle))

    def completed_from(self, previous: Conditions) -> Conditions:
        """Replace each failed lookup with the previous answer, because a failure says nothing new."""
        known = {each.name: each for each in previous.addresses}
        addresses = []
        for each in self.addresses:
            earlier = known.get(each.name, each)
            resolved = earlier.resolved if each.resolved is None else each.resolved
            traced = earlier.traced if each.traced is None else each.traced
            addresses.append(each._replace(resolved=resolved, traced=traced))
        return self._replace(addresses=tuple(addresses))


ReadConditions = Callable[[Sequence[str]], Awaitable[Conditions]]


class OrderGate:
    """Decides when to try an order. Create one each time that a certificate becomes due."""

    def __init__(self) -> None:
        self.latest: Conditions | None = None
        self._has_changed = False
        self._postponed_at_s: float | None = None
        self._denied_at_s: float | None = None
        self._next_early_retry_s = time.monotonic()
        self._early_interval_ms = limits.ACME_RETRY_MIN_MS
        self._is_early = False

    def allows(self, conditions: Conditions, *, is_backing_off: bool) -> bool:
        """Return True if an order should be tried now. A change in DNS ends the backoff."""
        previous = self.latest
        if previous is not None:
            conditions = conditions.completed_from(previous)
        self.latest = conditions
        self._has_changed |= previous is not None and conditions != previous
        self._is_early = is_backing_off
        if not conditions.obstacles:
            self._postponed_at_s = None
            if self._waits_for_caches(conditions):
                return False
            may_retry_early = self._has_changed and time.monotonic() >= self._next_early_retry_s
            return not is_backing_off or may_retry_early
        if previous is None or conditions.obstacles != previous.obstacles:
            reason = "; ".join(conditions.obstacles)[: limits.ACME_REASON_CHARS]
            log.warning("acme_order_postponed", reason=reason)
        if self._postponed_at_s is None:
            self._postponed_at_s = time.monotonic()
        postponed_ms = (time.monotonic() - self._postponed_at_s) * 1_000
        return not is_backing_off and postponed_ms >= ACME_POSTPONE_MS

    def _waits_for_caches(self, conditions: Conditions) -> bool:
        """Give a cached denial a moment to expire. If it lasts and the order fails, its end is a change."""
        if not any(each.has_cached_denial for each in conditions.addresses):
            self._denied_at_s = None
            return False
        if self._denied_at_s is None:
            self._denied_at_s = time.monotonic()
        return (time.monotonic() - self._denied_at_s) * 1_000 < ACME_CACHED_DENIAL_MS

    def record_attempt(self) -> None:
        if self._is_early:
            self._next_early_retry_s = time.monotonic() + self._early_interval_ms / 1_000
            self._early_interval_ms = min(2 * self._early_interval_ms, ACME_EARLY_RETRY_MAX_MS)
        self._has_changed = False
        self._postponed_at_s = None
