"""Keeps the servers of each forwarding rule apart from the general resolvers, and from each other.

A query for a dead server waits until it times out, so such queries pile up. The rules therefore have a pool
of slots of their own. At every level, nobody can take more slots than are still free: neither a rule in that
pool, nor a client among the slots of a rule or of the general resolvers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

from aspen import limits
from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.resolvers import Question, Resolvers
from aspen.dns.wire.message import SOA
from aspen.dns.wire.splice import Response


class TooManyWaiting(Exception):
    """There is no slot in which a query could wait."""


class _Slots:
    def __init__(self, total: int) -> None:
        self._total = total
        self.taken: ConcurrencyLimiter[object] = ConcurrencyLimiter(total=total, per_client=total)

    @contextmanager
    def occupied_by(self, holder: str) -> Iterator[None]:
        if self.taken.count(holder) >= self._total - len(self.taken):
            raise TooManyWaiting
        slot = object()
        self.taken.admit(slot, holder)
        try:
            yield
        finally:
            self.taken.release(slot)


class _Route(NamedTuple):
    resolvers: Resolvers
    slots: _Slots


class UpstreamRoutes:
    """Sends each question to the servers of its rule, or to the general resolvers. Call `close` when done."""

    def __init__(self, general: Resolvers) -> None:
        self._general = _Route(general, _Slots(limits.DNS_UPSTREAM_WAITING))
        self._by_rule: dict[Rule, _Route] = {}
        self._rule_slots = _Slots(limits.FORWARD_RULES_WAITING)
        self._retired_shared_count = 0

    @property
    def waiting_count(self) -> int:
        return len(self._general.slots.taken) + len(self._rule_slots.taken)

    @property
    def shared_count(self) -> int:
        routes = (self._general, *self._by_rule.values())
        return self._retired_shared_count + sum(route.resolvers.shared_count for route in routes)

    def used_rules(self) -> dict[Rule, Resolvers]:
        """Return the servers of the rules that have had a query."""
        return {rule: route.resolvers for rule, route in self._by_rule.items()}

    async def query(self, rule: Rule | None, question: Question, client: bytes, holder: str) -> Response:
        """Like `Resolvers.query`, but occupy a slot in the name of `holder`, or raise `TooManyWaiting`."""
        route = self._general if rule is None else self._route(rule)
        # Rules with the same servers fail together, so they count as one.
        in_pool = nullcontext() if rule is None else self._rule_slots.occupied_by(str(rule.servers))
        with in_pool, route.slots.occupied_by(holder):
            return await route.resolvers.query(question, client)

    def _route(self, rule: Rule) -> _Route:
        if rule not in self._by_rule:
            # The servers may know nothing but the suffix, so they can't be probed for the root.
            resolvers = Resolvers(rule.servers, probe=Question(rule.suffix, SOA))
            self._by_rule[rule] = _Route(resolvers, _Slots(limits.FORWARD_RULES_WAITING // 2))
        return self._by_rule[rule]

    async def keep_only(self, rules: Collection[Rule]) -> None:
        """Stop probing the servers of all other rules, unless a query is still waiting for them."""
        for rule, route in list(self._by_rule.items()):
            if rule not in rules and not len(route.slots.taken):
                del self._by_rule[rule]
                self._retired_shared_count += route.resolvers.shared_count
                await route.resolvers.close()

    async def close(self) -> None:
        for route in (self._general, *self._by_rule.values()):
            await route.resolvers.close()
