"""Keeps the servers of each forwarding rule apart from the general resolvers, and from each other.

A query for a dead server waits until it times out, so such queries pile up. The rules therefore have a pool
of slots of their own. At every level, nobody can take more slots than are still free: neither a rule in that
pool, nor a client among the slots of a rule or of the general resolvers.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable

from aspen.base import limits
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.resolver_query import Question
from aspen.dns.resolvers import Resolvers
from aspen.dns.wire.message import SOA


class _Slots:
    def __init__(self, total: int) -> None:
        self.total = total
        self.taken = 0
        self._by_holder: dict[Hashable, int] = {}

    def has_room_for(self, holder: Hashable) -> bool:
        return self._by_holder.get(holder, 0) < self.total - self.taken

    def add(self, holder: Hashable, change: int) -> None:
        self.taken += change
        if count := self._by_holder.get(holder, 0) + change:
            self._by_holder[holder] = count
        else:
            del self._by_holder[holder]


class Route:
    """The servers for some names. A client needs a slot before it may ask them."""

    def __init__(
        self, resolvers: Resolvers, slots: _Slots, pool: _Slots | None = None, pool_holder: Hashable = None
    ) -> None:
        """Each slot also occupies one in `pool`, in the name of `pool_holder`."""
        self.resolvers = resolvers
        self.slots = slots
        self._pool = pool
        self._pool_holder = pool_holder

    def take_slot(self, client: str) -> bool:
        """Return False if the client, as identified by `client_key`, can't have another slot."""
        if not self.slots.has_room_for(client):
            return False
        if self._pool is not None:
            if not self._pool.has_room_for(self._pool_holder):
                return False
            self._pool.add(self._pool_holder, 1)
        self.slots.add(client, 1)
        return True

    def release_slot(self, client: str) -> None:
        self.slots.add(client, -1)
        if self._pool is not None:
            self._pool.add(self._pool_holder, -1)


class UpstreamRoutes:
    """The routes to the servers of each rule, and to the general resolvers. Call `close` when done."""

    def __init__(self, general: Resolvers, file_limit: int) -> None:
        affordable = file_limit // limits.DNS_UPSTREAM_FILES_PER_SLOT
        general_slots = min(limits.DNS_UPSTREAM_WAITING, max(limits.DNS_UPSTREAM_WAITING_MIN, affordable))
        rule_slots = min(limits.FORWARD_RULES_WAITING, max(limits.FORWARD_RULES_WAITING_MIN, affordable))
        self._general = Route(general, _Slots(general_slots))
        self._replaced: list[Resolvers] = []
        """Former general resolvers, for which queries may still be waiting."""
        self._by_rule: dict[Rule, Route] = {}
        self._rule_slots = _Slots(rule_slots)
        self._retired_shared_count = 0

    @property
    def waiting_count(self) -> int:
        return self._general.slots.taken + self._rule_slots.taken

    @property
    def shared_count(self) -> int:
        routes = [self._general, *self._by_rule.values()]
        return self._retired_shared_count + sum(route.resolvers.shared_count for route in routes)

    def used_rules(self) -> dict[Rule, Resolvers]:
        """Return the servers of the rules that have had a query."""
        return {rule: route.resolvers for rule, route in self._by_rule.items()}

    def route(self, rule: Rule | None) -> Route:
        if rule is None:
            return self._general
        if rule not in self._by_rule:
            # The servers may know nothing but the suffix, so they can't be probed for the root.
            resolvers = Resolvers(rule.servers, probe=Question(rule.suffix, SOA))
            pool = self._rule_slots
            # Rules with the same servers fail together, so they count as one.
            self._by_rule[rule] = Route(resolvers, _Slots(pool.total // 2), pool, rule.servers)
        return self._by_rule[rule]

    def replace_general(self, general: Resolvers) -> None:
        """Send new queries to other resolvers. The waiting ones still get their answers."""
        self._replaced.append(self._general.resolvers)
        self._retired_shared_count += self._general.resolvers.shared_count
        self._general.resolvers = general

    async def close_replaced(self) -> None:
        """Stop probing the former general resolvers, unless a query is still waiting for them."""
        for resolvers in self._replaced.copy():
            if resolvers.is_idle:
                await resolvers.close()
                self._replaced.remove(resolvers)

    async def keep_only(self, rules: Collection[Rule]) -> None:
        """Stop probing the servers of all other rules, unless a query is still waiting for them."""
        for rule, route in list(self._by_rule.items()):
            if rule not in rules and not route.slots.taken:
                del self._by_rule[rule]
                self._retired_shared_count += route.resolvers.shared_count
                await route.resolvers.close()

    async def close(self) -> None:
        for resolvers in self._replaced:
            await resolvers.close()
        for route in [self._general, *self._by_rule.values()]:
            await route.resolvers.close()
