"""Looks up a name for everybody who sees a certain record.

Clients get the same answers if they have the same views, and either all or none of them may use forwarding.
An audience therefore falls into a few *groups*, and the explaining lookup runs once for each.

If the groups disagree, the *common answer* stands in. It comes from the zones that exist for the whole
audience, in the one view that the record was written for, if any. So a zone that overrides a foreign name
for some of the clients never affects what the others get.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import cached_property, lru_cache
from typing import NamedTuple

from aspen.base.networks import NO_ADDRESS, Networks
from aspen.dns.answer.explain import Explanation, Redirects, explain, no_redirects
from aspen.dns.answer.forward_rules import NO_RULES, RuleTable
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import label_offsets, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.audience import Audience
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.variants import inherits
from aspen.dns.zones.views import ViewDefinition
from aspen.dns.zones.zone import ZoneReader, make_rrset
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import Alias
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.forward_rules import FORWARD_RULES, compile_rule
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, first_variant, in_view, without_view


class Viewpoint(NamedTuple):
    """Everything that decides who sees the addresses at a name. Most public zones have equal viewpoints."""

    apex: bytes = b""
    """The zone, if it matters. Its own names are read from the layer that has the addresses."""
    view: str = ""
    """The variant that has the addresses, or empty for the zone itself."""
    views: tuple[str, ...] = ()
    query_acl: tuple[str, ...] = ()
    is_transferred: bool = False
    variants: tuple[tuple[str, bool], ...] = ()
    """The zone's variants, each with whether it shows the addresses."""

    @classmethod
    def of(cls, zone: LmdbZone | None, alias: Alias) -> Viewpoint:
        """Return the viewpoint of an ALIAS. Its `zone` is None until it has been created."""
        view = alias.view
        if zone is None:
            return cls(view=view)
        settings = zone.settings
        zone_matters = (
            settings.views
            or settings.query_acl
            or (zone.variants and alias.canonical_target.endswith(zone.apex))
        )
        names = [variant.view for variant in zone.variants]
        return cls(
            zone.apex if zone_matters else b"",
            view,
            settings.views,
            settings.query_acl,
            is_transferred=bool(settings.transfer_acl or settings.transfer_keys),
            variants=tuple(
                (name, name == view if view else _inherits(zone, name, alias.owner)) for name in names
            ),
        )

    @property
    def main_view(self) -> str:
        """The one view that the record was written for, if there is one."""
        return self.view or (self.views[0] if len(self.views) == 1 else "")

    def is_shown_to(self, views: ViewNames) -> bool:
        shows = {**dict(self.variants), self.view: True}
        return next((shows[view] for view in views if view in shows), not self.view)


def _inherits(zone: LmdbZone, view: str, owner: bytes) -> bool:
    own = VariantZone(zone, view).own.node(owner)
    if not own:
        return True
    base = zone.node(owner) or {}
    return any(inherits(base, own, rrtype, is_apex=owner == zone.apex) for rrtype in ADDRESS_TYPES)


class Group(NamedTuple):
    views: ViewNames
    has_rules: bool = False
    """True if forwarding rules apply. Without them, the general resolvers stand in for the clients' own."""


class Addresses:
    """The lookups of a name's IPv4 and IPv6 addresses, which take the same way."""

    def __init__(self, look_up: Callable[[int], Explanation]) -> None:
        self._look_up = look_up
        self.ipv4 = look_up(A)

    @cached_property
    def ipv6(self) -> Explanation:
        return self._look_up(AAAA)

    def rrsets(self) -> dict[int, RRset]:
        """Return the sorted addresses that the cluster has, by type, with the lowest TTL of their chain."""
        rrsets = {}
        for rrtype, found in ((A, self.ipv4), (AAAA, self.ipv6)):
            answer = found.resolution.answer
            rdatas = [rdata for records in answer if records.rrtype == rrtype for rdata in records.rdatas]
            ttl = min((records.ttl for records in answer), default=0)
            rrsets[rrtype] = make_rrset(rrtype, ttl, rdatas) if rdatas else RRset(0, ())
        return rrsets

    def rdatas(self) -> set[bytes]:
        return {rdata for rrset in self.rrsets().values() for rdata in rrset.rdatas}

    def outcome(self) -> object:
        """Return a value that is equal for equal answers.

        Answers from different servers count as different. They never change at the same moment, so any
        agreement between them would come and go.
        """
        return self.ipv4.outside_names, self.rdatas()


class _NoPackets:
    def packet_answers(self, public_key: bytes) -> bytes | None:
        return None


@lru_cache(maxsize=2)
def _addresses_by_views(views: tuple[tuple[str, ViewDefinition], ...]) -> dict[ViewNames, Networks]:
    return ViewTable(dict(views)).addresses_by_views()


class Clients:
    """The cluster's clients. It reads the views and rules once, so create one for each request or run."""

    def __init__(self, zones: LmdbZones, served: AnswerContext | None = None) -> None:
        """Without `served`, the data of the DNS server, there are no generated names and no forwarding."""
        self.zones = without_view(zones)
        self.audiences = Audiences(self.zones)
        self._served = served
        self._groups: dict[Viewpoint, tuple[Group, ...]] = {}

    @cached_property
    def context(self) -> AnswerContext:
        if self._served is not None:
            return self._served._replace(base_zones=self.zones)
        return AnswerContext.build(_NoPackets(), DnsSettings(), self.zones)._replace(origins={})

    @cached_property
    def rules(self) -> RuleTable:
        return RuleTable(map(compile_rule, FORWARD_RULES.all(LmdbSettings(self.zones.store)).values()))

    def audience(self, viewpoint: Viewpoint) -> Audience:
        settings = ZoneSettings(views=viewpoint.views, query_acl=viewpoint.query_acl)
        return self.audiences.with_settings(settings, viewpoint.view)

    def groups(self, viewpoint: Viewpoint) -> tuple[Group, ...]:
        viewpoint = viewpoint._replace(apex=b"")
        if viewpoint not in self._groups:
            groups = {group for group in self._divide(viewpoint) if viewpoint.is_shown_to(group.views)}
            self._groups[viewpoint] = tuple(sorted(groups))
        return self._groups[viewpoint]

    def _divide(self, viewpoint: Viewpoint) -> Iterator[Group]:
        policy = self.context.policy
        definitions = self.audiences.views
        audience = self.audience(viewpoint)
        # This node's own query ACL doesn't count, because other members may serve everybody.
        addresses = audience.addresses
        forwarded = (
            policy.upstream_clients if policy.upstream_clients and self.rules.by_suffix else NO_ADDRESS
        )
        for views, networks in _addresses_by_views(tuple(definitions.items())).items():
            members = addresses.intersection(networks)
            if members.overlaps(forwarded):
                yield Group(views, has_rules=True)
            if not forwarded.includes(members):
                yield Group(views)
        # Signed queries are never forwarded, but a view's key shouldn't cost its networks their rules.
        has_rules = bool(addresses) and forwarded.includes(addresses)
        for view in definitions if audience.views is None else audience.views:
            if definitions[view].keys or (definitions[view].secondaries and viewpoint.is_transferred):
                yield Group((view,), has_rules)
        # A secondary, or a resolver that names its clients' subnets, may serve those whom the ACL refuses.
        resolvers = policy.subnet_clients or NO_ADDRESS
        is_relayed = bool(viewpoint.query_acl) and resolvers.overlaps(audience.acl)
        if (viewpoint.is_transferred or is_relayed) and not viewpoint.views:
            yield Group(())

    def lookup_for(self, alias: Alias) -> AudienceLookup:
        return self.lookup(Viewpoint.of(self.zones.get(alias.apex), alias), self.context)

    def lookup(self, viewpoint: Viewpoint, context: AnswerContext) -> AudienceLookup:
        """A public record gets the members' private addresses only in a cluster that has no others."""
        if context.members.has_public_address and self.audience(viewpoint).is_public:
            context = context._replace(members=context.members.public)
        return AudienceLookup(self, viewpoint, context)


class AudienceLookup(NamedTuple):
    """Looks up lower-cased names from one viewpoint, ignoring query ACLs. Lookups may raise `UnknownKey`."""

    clients: Clients
    viewpoint: Viewpoint
    context: AnswerContext
    redirects: Redirects = no_redirects
    on_read: Callable[[bytes], None] = lambda _apex: None
    """Called with each name at which a zone, or the lack of one, affects a result."""

    @property
    def groups(self) -> tuple[Group, ...]:
        return self.clients.groups(self.viewpoint)

    def answer(self, name: bytes) -> Addresses:
        """Return the answer on which all clients agree, or else the common answer."""
        # If some clients get the common answer, it is the result either way. This is the usual case.
        if self.groups and self._common_group() not in self.groups:
            answers = (self._answer_for(group, name) for group in self.groups)
            first = next(answers)
            if all(other.outcome() == first.outcome() for other in answers):
                return first
        return self.common_answer(name)

    def real_answer(self, group: Group, name: bytes) -> Addresses:
        """Return what a group's queries get. Unlike the record, they also see its own zone's variants."""
        return self._replace(viewpoint=Viewpoint())._answer_for(group, name)

    def may_differ(self, others: list[Group], group: Group, answer: Addresses) -> list[Group]:
        """Return those of the `others` that may not get the `answer` of `group`.

        There can be hundreds of groups. Most differ only in views that no zone or rule on the way mentions.
        """
        names = [name for hop in answer.ipv4.hops for name in (hop.name, *hop.redirects)]
        views = set[str]()
        rule_views = set[str]()
        for suffix in {name[offset:] for name in names for offset in label_offsets(name)}:
            rule_views.update(self.clients.rules.by_suffix.get(suffix, ()))
            if (zone := self.read_zone(suffix)) is not None:
                views.update(zone.settings.views, (variant.view for variant in zone.variants))
        views |= rule_views

        def relevant_part(each: Group) -> object:
            return [view for view in each.views if view in views], each.has_rules and bool(rule_views)

        known = relevant_part(group)
        return [other for other in others if relevant_part(other) != known]

    def _answer_for(self, group: Group, name: bytes) -> Addresses:
        return self._look_up(name, group, lambda zone: zone.settings.exists_in(group.views))

    def common_answer(self, name: bytes, revealed: Collection[str] | None = ()) -> Addresses:
        """The `revealed` zones are read even if they are hidden. None stands for all zones."""

        def exists(zone: LmdbZone) -> bool:
            return revealed is None or not self.is_hidden(zone) or name_to_text(zone.apex) in revealed

        return self._look_up(name, self._common_group(), exists)

    def possible_zones(self, name: bytes) -> list[tuple[bytes, LmdbZone]]:
        """Return the names and zones on the way to the `answer`, and then on the way through hidden zones."""
        return [*stored_zones(self.answer(name)), *stored_zones(self.common_answer(name, revealed=None))]

    def hidden_answers(self, name: bytes) -> Iterator[tuple[LmdbZone, Addresses]]:
        """Yield the hidden zones that enclose a name, with what the clients of each of their views get."""
        for offset in label_offsets(name):
            zone = self.read_zone(name[offset:])
            if zone is not None and self.is_hidden(zone):
                for view in (*zone.settings.views, *(variant.view for variant in zone.variants)):
                    yield zone, self.real_answer(Group((view, *zone.settings.views)), name)

    def read_zone(self, apex: bytes) -> LmdbZone | None:
        """Return a zone, whoever may see it."""
        self.on_read(apex)
        return self.clients.zones.get(apex)

    def is_hidden(self, zone: ZoneReader) -> bool:
        """Return True if a zone doesn't exist for some of the audience."""
        views = zone.settings.views
        return bool(views) and self._excludes_some(zone, ZoneSettings(views=views))

    def is_refused(self, zone: ZoneReader) -> bool:
        """Return True if a zone's query ACL refuses some of the audience."""
        acl = zone.settings.query_acl
        return bool(acl) and self._excludes_some(zone, ZoneSettings(query_acl=acl))

    def is_private(self, zone: ZoneReader) -> bool:
        return self.is_hidden(zone) or self.is_refused(zone)

    def _excludes_some(self, zone: ZoneReader, settings: ZoneSettings) -> bool:
        admitted = self.clients.audiences.with_settings(settings)
        return zone.apex != self.viewpoint.apex and not admitted.includes(
            self.clients.audience(self.viewpoint)
        )

    def _common_group(self) -> Group:
        view = self.viewpoint.main_view
        has_rules = {group.has_rules for group in self.groups} == {True}
        return Group((view,) if view else (), has_rules)

    def _look_up(self, name: bytes, group: Group, exists: Callable[[LmdbZone], bool]) -> Addresses:
        context = self.context._replace(
            zones=_GroupZones(self, group.views, exists),
            views=group.views,
            forward_rules=self.clients.rules if group.has_rules else NO_RULES,
        )
        return Addresses(lambda rrtype: explain(context, name, rrtype, self.redirects))


def stored_zones(answer: Addresses) -> Iterator[tuple[bytes, LmdbZone]]:
    """Yield the names on the way to an answer that stored zones govern, each with its zone or variant."""
    for hop in answer.ipv4.hops:
        if isinstance(hop.governor, LmdbZone):
            yield hop.name, hop.governor


class _GroupZones:
    """The zones of one lookup. It implements `aspen.dns.zones.zone.Zones`."""

    def __init__(self, lookup: AudienceLookup, views: ViewNames, exists: Callable[[LmdbZone], bool]) -> None:
        self._lookup = lookup
        self._views = views
        self._exists = exists

    def find(self, name: bytes) -> LmdbZone | None:
        enclosing = (self.get(name[offset:]) for offset in label_offsets(name))
        return next((zone for zone in enclosing if zone is not None and zone.settings.enabled), None)

    def get(self, apex: bytes) -> LmdbZone | None:
        lookup = self._lookup
        zone = lookup.read_zone(apex)
        if zone is None or not self._exists(zone):
            return None
        if apex == lookup.viewpoint.apex:
            return in_view(zone, lookup.viewpoint.view)
        return first_variant(zone, self._views)

    def has(self, apex: bytes) -> bool:
        return self.get(apex) is not None
