"""Forwarding rules, which send the names under a suffix to other servers than the general resolvers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from aspen.dns.wire.name import ROOT
from aspen.operations.zone_data import ZoneSettings


class Rule(NamedTuple):
    suffix: bytes
    """A lower-cased name in wire format."""
    view: str
    """The view whose clients have the rule, or empty if all clients do."""
    servers: tuple[tuple[str, int], ...]


def hides_zone_of_same_name(rule: Rule, settings: ZoneSettings) -> bool:
    """Break the tie between a rule and a zone. The zone wins, unless only the rule is specific to a view."""
    return bool(rule.view) and not settings.views


class RuleTable:
    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.by_suffix: dict[bytes, dict[str, Rule]] = {}
        """The rules of each suffix, by view."""
        for rule in rules:
            self.by_suffix.setdefault(rule.suffix, {})[rule.view] = rule

    def find(self, name: bytes, views: tuple[str, ...]) -> Rule | None:
        """Return a client's rule for a lower-cased name. The longest suffix wins, and then the first view."""
        if not self.by_suffix:
            return None
        while True:
            by_view = self.by_suffix.get(name)
            if by_view is not None:
                for view in (*views, ""):
                    if view in by_view:
                        return by_view[view]
            if name == ROOT:
                return None
            name = name[1 + name[0] :]


NO_RULES: Final = RuleTable()
