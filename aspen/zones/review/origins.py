"""Checks whether the settings of a pkarr origin's zone cover the names that are generated below it."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import join

from aspen.dns.answer.lookup import has_query_acl
from aspen.dns.answer.service_names import is_service_name
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import Message
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import STORED_ALIASES, Alias, read_aliases
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.review.subject import Subject


def check_generated_names(subject: Subject) -> Iterator[ZoneFinding | None]:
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
        yield from _check_service_aliases(subject)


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


def check_service_names(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report each private ALIAS of a service whose own name gives everyone the same addresses."""
    if subject.audience.is_public:
        return
    public_origins = [origin for origin in subject.origins if not _hides_services(subject, origin)]
    for owner, alias in subject.zone.aliases().items():
        if alias.view == subject.zone.view and (subject.names is None or owner in subject.names):
            yield from _check_service_name(subject, alias, public_origins)
            yield None


def _hides_services(subject: Subject, origin: bytes) -> bool:
    """A query ACL covers the services even without `include_generated`, if all clients get the zone."""
    info = subject.zones.info(origin)
    if info is not None and info.settings.enabled and not info.settings.views:
        return not subject.audiences.with_settings(info.settings).is_public
    return _is_restricted(subject, origin)


def _check_service_name(subject: Subject, alias: Alias, public_origins: list[bytes]) -> Iterator[ZoneFinding]:
    """Every origin serves the service, whichever of them the ALIAS names."""
    target = alias.canonical_target
    own_origin = next((origin for origin in subject.origins if is_service_name(target, origin)), None)
    if own_origin is None:
        return
    for origin in public_origins:
        service_name = name_to_text(target.removesuffix(own_origin) + origin)
        problem = (
            f"the name is private, but the service name {service_name} is public and has the same addresses"
        )
        reason, summary = (f"{problem}: to hide it, {remedy}" for remedy in _how_to_hide(subject, origin))
        yield ZoneFinding(
            "warning", name_to_text(alias.owner), ALIAS, "public-service", reason, summary=summary
        )


def _how_to_hide(subject: Subject, origin: bytes) -> Message:
    """Explain how to restrict an origin to the clients of the subject."""
    if origin == ROOT:  # A root zone would make the cluster authoritative for every name.
        remedy = "leave `.` out of dns_server.origins"
        return Message(remedy, remedy)
    name = name_to_text(origin)
    if subject.zones.has(origin) and subject.reader.may_read(ZoneName(origin)):
        command = ["aspen", "zone", "configure", name]
    else:
        command = ["aspen", "zone", "create", name]
        for server in (subject.zone.node(subject.zone.apex) or {})[NS].rdatas:
            command += ["--ns", name_to_text(server)]
    settings = subject.zone.settings
    for view in (subject.zone.view,) if subject.zone.view else settings.views:
        command += ["--view", view]
    for entry in settings.query_acl:
        command += ["--query-acl", entry]
    side_effect = "which also hides the origin's other names, including pkarr names"
    return Message(
        f"run `{join(command)} --include-generated`, {side_effect} (try --dry-run first)",
        f"give {name} a private zone and turn on its setting “Include generated names”, {side_effect}",
    )


def check_deletion(subject: Subject) -> Iterator[ZoneFinding]:
    """Examine a zone that is about to be deleted. Its origin will remain."""
    zone = subject.zone
    governs = zone.settings.include_generated and zone.apex in subject.origins
    if governs and not zone.view and not subject.audience.is_public:
        summary = "without the zone, the pkarr, service and member names below it are visible to everyone"
        yield subject.warning("wider-audience", summary)
