"""Checks the ALIAS records whose targets are private, or aren't the same for all of their clients.

The holders of a view's TSIG key count as clients, as do the secondaries of a zone without `views`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.operations.findings import ZoneFinding
from aspen.state.zones.aliases import Alias
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone, first_variant
from aspen.zones.aliases.reader import TYPE
from aspen.zones.lookup.audiences import Addresses, AudienceLookup, Clients, Group, stored_zones
from aspen.zones.review.subject import Subject


def check_private_targets(subject: Subject) -> Iterator[ZoneFinding | None]:
    stored = Clients(subject.zones)
    served = Clients(subject.zones, subject.served)
    for owner, alias in subject.zone.aliases().items():
        is_selected = (
            subject.names is None or owner in subject.names or alias.canonical_target in subject.names
        )
        if is_selected and alias.view == subject.zone.view:
            finding = _check_privacy(subject, alias, stored.lookup_for(alias))
            yield finding
            if finding is None:
                with suppress(UnknownKey):  # The ALIAS is reported as failing.
                    yield from _check_agreement(subject, alias, served.lookup_for(alias))


def _check_agreement(subject: Subject, alias: Alias, lookup: AudienceLookup) -> Iterator[ZoneFinding | None]:
    """Warn if some clients get another answer for the target than the one that the ALIAS copies."""
    if lookup.groups == (Group(()),):
        return
    target = alias.canonical_target
    zone = subject.zone.base if isinstance(subject.zone, VariantZone) else subject.zone
    lookup = lookup._replace(redirects=subject.redirects)
    copied = lookup.answer(target).outcome()
    groups = list(lookup.groups)
    while groups:
        group = groups.pop(0)
        layer = first_variant(zone, group.views)
        if isinstance(layer, VariantZone) and not alias.view:
            has_own_finding = bool(layer.own.node(target))  # That is `inherited-alias`.
            if has_own_finding or layer.alias(alias.owner) != alias:
                continue
        answer = lookup.real_answer(group, target)
        if answer.outcome() != copied and _may_know(subject, answer):
            reason = _describe_difference(alias, group if subject.reader.may_read_views else None, answer)
            yield ZoneFinding("warning", name_to_text(alias.owner), TYPE, "alias-differs", reason)
            return
        groups = lookup.may_differ(groups, group, answer)
        del answer  # It holds database readers.
        yield None


def _may_know(subject: Subject, answer: Addresses) -> bool:
    reader = subject.reader
    if any(hop.rule for hop in answer.ipv4.hops) and not reader.may_read_views:
        return False
    return all(reader.may_read(ZoneName(zone.apex, zone.view)) for _, zone in stored_zones(answer))


def _describe_difference(alias: Alias, group: Group | None, answer: Addresses) -> str:
    clients = f"clients in the view {group.views[0]}" if group and group.views else "some clients"
    rule = next((hop.rule for hop in answer.ipv4.hops if hop.rule), None)
    if rule is not None:
        return (
            f"{clients} get {alias.target} through the forwarding rule for {name_to_text(rule.suffix)}, "
            "which the ALIAS doesn't follow, because other clients lack it or aren't in `forward_for`"
        )
    return (
        f"{clients} get another answer for {alias.target} than the ALIAS gives them: "
        "set the ALIAS in their variant too, or use a CNAME"
    )


def private_source(lookup: AudienceLookup, target: bytes) -> tuple[bytes, LmdbZone] | None:
    """Return the first name on the way to a target's addresses that fewer clients may see, and its zone."""
    for name, zone in lookup.possible_zones(target):
        if lookup.is_private(zone):
            return name, zone
    return None


def _check_privacy(subject: Subject, alias: Alias, lookup: AudienceLookup) -> ZoneFinding | None:
    target = alias.canonical_target
    found = private_source(lookup._replace(redirects=subject.redirects), target)
    if found is None:
        return None
    name, zone = found
    is_hidden = lookup.is_hidden(zone)
    if is_hidden and not subject.reader.may_read(ZoneName(zone.apex)):
        return None
    source = f"{name_to_text(zone.apex)}, which fewer clients may see"
    if name_to_text(zone.apex) in alias.approved:
        rule = "alias-publishes"
        reason = f"the ALIAS publishes addresses from {source}"
        if is_hidden:
            reason += ", whenever the other clients find nothing at its target"
    else:
        rule = "alias-private"
        reason = f"the ALIAS gets no addresses from {source}: somebody who may read it must set the ALIAS"
        if name not in dict(lookup.possible_zones(target)):  # Another server's CNAME can't be approved.
            reason = (
                f"the target leads into {source}, so the ALIAS gets at most the resolver's routable "
                f"addresses: somebody who may read that zone must set the ALIAS to {name_to_text(name)}"
            )
    return ZoneFinding("warning", name_to_text(alias.owner), TYPE, rule, reason)
