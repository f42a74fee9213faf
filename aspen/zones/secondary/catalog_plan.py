"""Compares a consumed catalog with the cluster's zones, and plans the necessary changes (RFC 9432 §5).

| The catalog lists the zone | The zone in this cluster | Action |
|---|---|---|
| Yes | Doesn't exist | Transfer it from the catalog's primaries, unless it would hide local names |
| Yes | Is a member with another label | Reset it: transfer it again, whatever its serial (§5.4) |
| Yes | Is a member of a catalog whose `coo` names this one | Take it over (§5.5) |
| Yes | Is any other zone | Report a clash (§5.2) |
| No | Is a member | Delete it (§5.3) |
| Either | Was promoted, or was given other primaries | Nothing: it is *detached* |

A member's query ACL follows the catalog's `allow-query`, until an operator sets another one.

Queries are answered from the closest enclosing zone. A catalog could therefore take over `www.example.com`
from somebody else's zone `example.com`, merely by listing it. `_check_name` prevents that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, relative_to, split_labels
from aspen.dns.zones.acl import parse_query_acl
from aspen.dns.zones.catalog import Catalog, QueryRule
from aspen.dns.zones.zone import ZoneReader
from aspen.operations.zone_types import MemberNote, MemberState
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import CatalogMembership, ZoneInfo
from aspen.zones.secondary.catalog_state import ConsumerConfig, active_membership

# If this many zones leave a catalog at once, and they are most of its zones, their removal must be confirmed.
_CATALOG_MASS_REMOVAL: Final = 5

_SYNTHESIZED_LABELS: Final = frozenset({b"service", b"kv", b"_udp", b"ns1"})
"""The labels directly below a pkarr origin under which the cluster synthesizes names."""


class MemberChange(NamedTuple):
    """A change to a member zone. See `ZoneCatalogMember` for the meaning of `zone_id`."""

    apex: bytes
    zone_id: int
    membership: CatalogMembership


@dataclass
class CatalogPlan:
    """The differences between one catalog and the cluster's zones."""

    transfers: list[MemberChange] = field(default_factory=list)
    updates: list[MemberChange] = field(default_factory=list)
    """Members that keep their records, but get new primaries, a new query ACL or a new owner."""
    removals: list[MemberChange] = field(default_factory=list)
    notes: list[MemberNote] = field(default_factory=list)
    managed: int = 0
    """The number of zones that the catalog manages now, including those that have left it."""
    clashing_parents: set[bytes] = field(default_factory=set)
    """The zones whose names a member would hide. Adding a delegation to one of them changes the plan."""

    def note(self, apex: bytes, state: MemberState, reason: str) -> None:
        self.notes.append(MemberNote(name_to_text(apex), state, reason))

    @property
    def is_mass_removal(self) -> bool:
        """True if the catalog has lost all of its zones, or many zones that are most of them."""
        count = len(self.removals)
        return count == self.managed or (count >= _CATALOG_MASS_REMOVAL and 2 * count > self.managed)

    def hold_removals(self) -> None:
        for change in self.removals:
            self.note(change.apex, "held", "it has left the catalog, but its removal must be confirmed")
        self.removals.clear()


class CatalogPlanner:
    def __init__(
        self,
        zones: LmdbZones,
        origins: Collection[bytes],
        configs: Collection[ConsumerConfig],
        catalogs: Mapping[bytes, Catalog],
    ) -> None:
        """`origins` are the pkarr origins, and `catalogs` has all usable consumed catalogs, keyed by apex."""
        self._configs = {config.apex: config for config in configs}
        self._zones = zones
        self._origins = origins
        self._catalogs = catalogs
        self._published_catalog = zones.catalog(existing=False)

    async def plan(self, catalog: bytes, primaries: tuple[str, ...]) -> CatalogPlan:
        plan = CatalogPlan()
        labels = self._catalogs[catalog].labels
        default_rule = QueryRule(self._configs[catalog].query_acl or ())
        pace = Pace()
        async for members in pace.batches(labels.items(), limits.ZONE_SLICE):
            for apex, label in members:
                rule = self._catalogs[catalog].query_rule(label) or default_rule
                wanted = CatalogMembership(catalog, label, primaries, rule.acl)
                info = self._zones.info(apex)
                if rule.error and (info is None or info.settings.query_acl == rule.acl):
                    plan.note(apex, "clash", f"{rule.error}: set the zone's query ACL yourself")
                if info is None:
                    self._plan_new_zone(plan, apex, wanted)
                else:
                    self._plan_existing_zone(plan, apex, info, wanted)
        async for zones in pace.batches(self._zones.secondary_zones(), limits.ZONE_SLICE):
            for zone in zones:
                current = active_membership(self._zones, zone)
                if current is not None and self._configs[catalog].owns(current):
                    plan.managed += 1
                    if zone.apex not in labels:
                        plan.removals.append(MemberChange(zone.apex, zone.zone_id, current))
        return plan

    def _plan_new_zone(self, plan: CatalogPlan, apex: bytes, wanted: CatalogMembership) -> None:
        if reason := self._check_name(plan, apex, wanted.catalog, is_new=True):
            plan.note(apex, "clash", reason)
        else:
            plan.transfers.append(MemberChange(apex, 0, wanted))

    def _plan_existing_zone(
        self, plan: CatalogPlan, apex: bytes, info: ZoneInfo, wanted: CatalogMembership
    ) -> None:
        current = self._zones.membership(info.zone_id)
        if current is None:
            plan.note(apex, "clash", "a zone with this name exists, and no catalog created it")
            return
        if not current.manages(info.primaries):
            reason = "it has primaries of its own" if info.primaries else "it has been promoted"
            plan.note(apex, "detached", reason)
            return
        owner = self._configs.get(current.catalog)
        if owner is not None and not owner.owns(current):
            plan.note(apex, "clash", f"an earlier catalog created it from {', '.join(current.primaries)}")
            return
        if current.catalog != wanted.catalog:
            if self._is_handed_over(apex, wanted.catalog, current.catalog):
                return  # A catalog may keep listing a zone that it has handed over.
            if not self._is_handed_over(apex, current.catalog, wanted.catalog):
                plan.note(apex, "clash", f"it belongs to the catalog {name_to_text(current.catalog)}")
                return
        # The member may be older than a zone whose names it hides. Only an operator can tell which is right.
        if reason := self._check_name(plan, apex, wanted.catalog, is_new=False):
            plan.note(apex, "clash", f"it is served until you delete it, although {reason}")
        rule = self._catalogs[wanted.catalog].query_rule(wanted.label)
        if rule is not None and _is_overridden(rule, current, info.settings.query_acl):
            plan.note(
                apex, "clash", "its own query ACL admits clients that the catalog's allow-query doesn't"
            )
        if current.label != wanted.label:
            plan.transfers.append(MemberChange(apex, info.zone_id, wanted))
        elif current != wanted:
            plan.updates.append(MemberChange(apex, info.zone_id, wanted))

    def _is_handed_over(self, apex: bytes, old_catalog: bytes, new_catalog: bytes) -> bool:
        """Return True if the zone's `coo` property in one catalog names the other catalog."""
        content = self._catalogs.get(old_catalog)
        if content is None or apex not in content.labels:
            return False
        return content.new_owners.get(content.labels[apex]) == new_catalog

    def _check_name(self, plan: CatalogPlan, apex: bytes, catalog: bytes, *, is_new: bool) -> str:
        """Return the reason why a catalog must not have a member with this name, or an empty string."""
        if apex == ROOT:
            return "the root zone would answer for every name"
        if apex == self._published_catalog:
            return "this cluster's own catalog zone has its name"
        for origin in self._origins:
            if _is_part_of_origin(apex, origin):
                return f"its name is part of the pkarr origin {name_to_text(origin)}"
        parent = self._closest_parent(apex)
        if parent is None:
            return ""
        with self._zones.existing(parent) as zone:
            membership = self._zones.membership(zone.zone_id)
            is_from_catalog = membership is not None and self._configs[catalog].owns(membership)
            is_managed = membership is not None and membership.manages(zone.primaries)
            # A parent that an operator has taken over keeps its existing children, but gets no new ones.
            if (is_from_catalog and (is_managed or not is_new)) or _delegates_to_itself(zone, apex):
                return ""
        plan.clashing_parents.add(parent)
        return f"the zone {name_to_text(parent)} doesn't delegate it to one of that zone's own name servers"

    def _closest_parent(self, apex: bytes) -> bytes | None:
        """Return the apex of the closest zone above a name. A disabled zone counts too."""
        ancestors = (apex[offset:] for offset in label_offsets(apex)[1:])
        return next(filter(self._zones.has, ancestors), None)


def _is_overridden(rule: QueryRule, membership: CatalogMembership, query_acl: tuple[str, ...]) -> bool:
    """Return True if an operator has opened a member to more clients than a usable rule admits."""
    if rule.error or query_acl == membership.query_acl:
        return False
    return not parse_query_acl(rule.acl).unsigned.includes(parse_query_acl(query_acl).unsigned)


def _is_part_of_origin(name: bytes, origin: bytes) -> bool:
    if origin == ROOT:  # Every name is below this origin, but it serves only a few of them.
        return split_labels(name)[-1] in _SYNTHESIZED_LABELS
    return relative_to(name, origin) is not None


def _delegates_to_itself(zone: ZoneReader, name: bytes) -> bool:
    """Return True if a zone delegates a name to one of the servers in the NS RRset at its apex.

    Any other delegation leads to servers whose answers a child zone in this cluster would replace.
    """
    for offset in reversed(label_offsets(name)):  # The highest zone cut applies.
        owner = name[offset:]
        if len(owner) > len(zone.apex) and (servers := _name_servers(zone, owner)):
            return not servers.isdisjoint(_name_servers(zone, zone.apex))
    return False


def _name_servers(zone: ZoneReader, owner: bytes) -> set[bytes]:
    rrset = (zone.node(owner) or {}).get(NS)
    return set() if rrset is None else {rdata.lower() for rdata in rrset.rdatas}
