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
    resolved: frozenset[str]
    """The resolver's answer. It is also empty if the lookup failed."""

    @property
    def obstacle(self) -> str:
        """Why a CA that connects to the name wouldn't reach the cluster, or empty if it might."""
        addresses = self.served | self.resolved
        if not addresses:
            return f"{self.name} has no address: add one to its zone"
        is_elsewhere = self.served and self.resolved and self.served.isdisjoint(self.resolved)
        # If one side is private, both may be the same machine behind a NAT.
        if is_elsewhere and all(ip_address(address).is_global for address in addresses):
            return f"{self.name} still leads to {min(self.resolved)}: delegate it to the cluster"
        return ""


class Conditions(NamedTuple):
    """What DNS says about the names of an order."""

    obstacles: tuple[str, ...] = ()
    addresses: tuple[NameAddresses, ...] = ()


ReadConditions = Callable[[Sequence[str]], Awaitable[Conditions]]


class OrderGate:
    """Decides when to try an order. Create one each time that a certificate becomes due."""

    def __init__(self) -> None:
        self._latest: Conditions | None = None
        self._has_changed = False
        self._postponed_at_s: float | None = None
        self._early_retries = 0
        self._is_early = False

    def allows(self, conditions: Conditions, *, is_backing_off: bool) -> bool:
        """Return True if an order should be tried now. A change in DNS ends the backoff."""
        previous = self._latest
        self._latest = conditions
        self._has_changed |= previous is not None and conditions != previous
        self._is_early = is_backing_off
        if not conditions.obstacles:
            self._postponed_at_s = None
            may_retry_early = self._has_changed and self._early_retries < limits.ACME_EARLY_RETRIES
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
            self._early_retries += 1
        self._has_changed = False
        self._postponed_at_s = None
