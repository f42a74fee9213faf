"""Checks the ALIAS records whose targets have a narrower audience (see `aspen.zones.aliases.sources`)."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.answer.service_names import is_service_name
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.state.zones.aliases import Alias
from aspen.state.zones.variant_reader import without_view
from aspen.zones.aliases.reader import TYPE
from aspen.zones.aliases.sources import AliasSources
from aspen.zones.review.subject import Subject


def check_private_targets(subject: Subject) -> Iterator[ZoneFinding | None]:
    for owner, alias in subject.zone.aliases().items():
        is_selected = (
            subject.names is None or owner in subject.names or alias.canonical_target in subject.names
        )
        if is_selected and alias.view == subject.zone.view:
            yield _check_alias(subject, alias)


def _check_alias(subject: Subject, alias: Alias) -> ZoneFinding | None:
    sources = AliasSources(without_view(subject.zones), subject.audiences, alias)
    for name, zone in sources.possible_chains():
        is_service = is_service_name(name, zone.apex) and not zone.node(name)
        if not sources.is_private(zone) or (is_service and not zone.settings.include_generated):
            continue
        is_hidden = sources.is_hidden(zone)
        if is_hidden and not subject.reader.may_read(ZoneName(zone.apex)):
            return None
        source = f"{name_to_text(zone.apex)}, which fewer clients may see"
        if sources.is_approved(zone):
            rule = "alias-publishes"
            reason = f"the ALIAS publishes addresses from {source}"
            if is_hidden:
                reason += ", whenever the other clients find nothing at its target"
        else:
            rule = "alias-private"
            reason = f"the ALIAS gets no addresses from {source}: somebody who may read it must set the ALIAS"
        return ZoneFinding("warning", name_to_text(alias.owner), TYPE, rule, reason)
    return None
