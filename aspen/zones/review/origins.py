"""Checks whether the settings of a pkarr origin's zone cover the names that are generated below it."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.answer.lookup import has_query_acl
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.zones.review.subject import Subject


def check_generated_names(subject: Subject) -> Iterator[ZoneFinding]:
    zone = subject.zone
    if zone.view or not subject.origins:
        return
    is_origin = zone.apex in subject.origins
    if is_origin and not zone.settings.include_generated:
        advice = f": to cover them, run `aspen zone configure {name_to_text(zone.apex)} --include-generated`"
        for summary in _describe_gaps(subject):
            yield subject.warning("generated-names", summary, advice)
    elif zone.settings.include_generated and not is_origin:
        summary = "the zone is not a pkarr origin of this node, so including generated names has no effect"
        yield subject.warning("not-an-origin", summary, ": set it on a zone that dns_server.origins lists")
    elif is_origin and not subject.audience.is_public:
        yield from _check_other_origins(subject)


def _check_other_origins(subject: Subject) -> Iterator[ZoneFinding]:
    """Every origin serves the same data, so a single public one defeats the restriction."""
    for origin in subject.origins:
        if origin == subject.zone.apex or _is_restricted(subject, origin):
            continue
        summary = f"the origin `{name_to_text(origin)}` serves the same packets, and no zone restricts them"
        # A root zone would make the cluster authoritative for every name.
        remedy = "set dns_server.query_acl" if origin == ROOT else "restrict it with --include-generated too"
        yield subject.warning("public-origin", summary, f": {remedy}, or leave it out of dns_server.origins")


def _is_restricted(subject: Subject, origin: bytes) -> bool:
    info = subject.zones.info(origin)
    if info is None or not info.settings.include_generated:
        return False
    return not subject.audiences.with_settings(info.settings).is_public


def _describe_gaps(subject: Subject) -> Iterator[str]:
    """Services and members are served as part of the zone, for the clients for which that exists."""
    settings = subject.zone.settings
    if settings.views:
        yield "the zone's views don't cover the pkarr, service and member names below it"
    if has_query_acl(subject.zone):
        yield "the zone's query ACL doesn't cover the pkarr names below it"
    if settings.consistency != "stale":
        yield "the zone's consistency mode doesn't cover the pkarr names below it"


def check_deletion(subject: Subject) -> Iterator[ZoneFinding]:
    """Examine a zone that is about to be deleted. Its origin will remain."""
    zone = subject.zone
    governs = zone.settings.include_generated and zone.apex in subject.origins
    if governs and not zone.view and not subject.audience.is_public:
        summary = "without the zone, the pkarr, service and member names below it are visible to everyone"
        yield subject.warning("wider-audience", summary)
