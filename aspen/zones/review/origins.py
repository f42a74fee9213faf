"""Checks how the zone of a pkarr origin and the names that are generated below it affect each other."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from shlex import join
from typing import Final

from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.service_names import is_service_name
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, relative_to
from aspen.dns.zones.placeholder import has_addresses
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import ZoneReader
from aspen.operations.findings import ZoneFinding
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import STORED_ALIASES, read_aliases
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.review.subject import Subject
from aspen.zones.signing.placement import delegates, parent_records

_MISSING_TARGET: Final = ("no-address", "missing-dot")


def check_generated_names(subject: Subject) -> Iterator[ZoneFinding | None]:
    zone = subject.zone
    if not zone.view and zone.apex in subject.origins and not subject.audience.is_public:
        yield from _check_other_origins(subject)
        yield from _check_service_aliases(subject)


def check_records_below_origins(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report the names for which an origin without a zone answers, although it lies in this zone."""
    zone = subject.zone
    for origin in () if zone.view else subject.origins:
        if origin == zone.apex or relative_to(origin, zone.apex) is None or subject.zones.has(origin):
            continue
        if subject.names is None:
            owners: Iterable[bytes] = (owner for owner, _node in parent_records(zone, origin))
        else:
            below = (name for name in sorted(subject.names) if relative_to(name, origin) is not None)
            owners = (name for name in below if zone.node(name) and not delegates(zone, name))
        reason = (
            f"the pkarr origin {name_to_text(origin)} answers for this name, so these records are never "
            f"served: move them to a zone named {name_to_text(origin)}"
        )
        for owner in owners:
            yield ZoneFinding("warning", name_to_text(owner), "", "below-origin", reason)


def without_generated_targets(
    served: AnswerContext | None, zone: ZoneReader, findings: Iterable[ZoneFinding | None]
) -> Iterator[ZoneFinding | None]:
    """Drop the findings about targets that aren't in an origin's zone, but get the members' addresses."""
    members = served.members if served is not None and zone.apex in served.origins else None
    for finding in findings:
        if members is not None and finding is not None and finding.rule in _MISSING_TARGET and finding.target:
            target = name_from_text(finding.target).lower()
            stored = zone.node(target)
            generated = members.apply_layer(zone, target, stored)
            if has_addresses(generated or {}) and not has_addresses(stored or {}):
                continue
        yield finding


def _check_service_aliases(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report the names in other zones that get no addresses because this zone hides their services."""
    origin = subject.zone.apex
    stored = LmdbSettings(subject.zones.store).under(STORED_ALIASES.prefix)
    for alias in read_aliases(stored.items()):
        yield None
        if not is_service_name(alias.canonical_target, origin) or name_to_text(origin) in alias.approved:
            continue
        zone = ZoneName(alias.apex, alias.view)
        if not subject.zones.has(alias.apex) or not subject.reader.may_read(zone):
            continue
        if not subject.audience.includes(subject.audiences.of(zone)):
            owner = name_to_text(alias.owner)
            summary = (
                f"{owner} gets no addresses from the hidden {alias.target} until you set its ALIAS again"
            )
            command = ["aspen", "record", "set", "--zone", str(zone), owner, ALIAS, alias.target]
            yield subject.warning("alias-private", summary, f": run `{join(command)} --ttl {alias.ttl}`")


def _check_other_origins(subject: Subject) -> Iterator[ZoneFinding]:
    """Every origin serves the same data, so a single public one defeats the restriction."""
    for origin in subject.origins:
        if origin == subject.zone.apex or _is_restricted(subject, origin):
            continue
        summary = f"the origin `{name_to_text(origin)}` serves the same packets, and no zone restricts them"
        # A root zone would make the cluster authoritative for every name.
        remedy = "set dns_server.query_acl" if origin == ROOT else "restrict its zone too"
        yield subject.warning("public-origin", summary, f": {remedy}, or leave it out of dns_server.origins")


def _is_restricted(subject: Subject, origin: bytes) -> bool:
    info = subject.zones.info(origin)
    return info is not None and not subject.audiences.with_settings(info.settings).is_public
