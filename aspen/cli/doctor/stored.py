"""Checks the zones and services that the cluster stores, as far as the token may read them.

The CNAME records of variants are not checked.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Sequence

from aspen.base.limits import CONFIG_TEXT_CHARS
from aspen.cli.findings import DoctorFinding, accepts_unsigned_updates, skipped, warning
from aspen.cli.public_names import is_public_name
from aspen.client import NodeClient, responses
from aspen.client.services import Services
from aspen.client.zones import NodeZones
from aspen.config.values import shortened
from aspen.dns.zones.acl import ONLY_EXCLUSIONS, parse_query_acl
from aspen.errors import ClientError
from aspen.operations.checks import CHECK_OWNER


async def stored_findings(client: NodeClient, origins: Sequence[str]) -> list[DoctorFinding]:
    findings: list[DoctorFinding] = []
    for topic, check in (("zones", _check_zones(client, origins)), ("services", _check_services(client))):
        try:
            async for finding in check:
                findings.append(finding)
        except ClientError as error:
            findings.append(skipped(topic, f"cannot read them: {error}"))
    return findings


async def _check_zones(client: NodeClient, origins: Sequence[str]) -> AsyncIterator[DoctorFinding]:
    zones = await NodeZones(client).list_all("stale")
    for finding in _acl_findings(zones):
        yield finding
    public_zones = {zone["name"] for zone in zones if _is_on_internet(zone)}
    if not (public_zones and origins):
        return
    found = await client.search(".service.")
    if names := _cnames_to_services(found["hits"], public_zones, origins):
        yield warning(
            "zones",
            f"public CNAME records point to services, which only inside clients get: {_listed(names)}",
            "replace each with an ALIAS (`aspen record delete NAME CNAME`, then "
            "`aspen record set NAME ALIAS TARGET`), or restrict its zone with --view or --query-acl",
        )
    if "zones" in found["stopped"]:
        yield skipped("zones", "there are too many records to find all CNAME records that point to services")


def _acl_findings(zones: Sequence[responses.ZoneDetails]) -> Iterator[DoctorFinding]:
    if names := [zone["name"] for zone in zones if accepts_unsigned_updates(zone)]:
        hint = "require a key: `aspen zone configure ZONE --update-acl 'NETWORK#KEY'`"
        yield warning("zones", f"unsigned updates are accepted from any address in {_listed(names)}", hint)
    if names := [zone["name"] for zone in zones if _has_only_exclusions(zone)]:
        yield warning(
            "zones",
            f"a transfer or update ACL has only exclusions, so it admits nobody, in {_listed(names)}",
            "add the networks to admit: `aspen zone configure ZONE` with --transfer-acl or --update-acl",
        )
    if names := [zone["name"] for zone in zones if _is_unrestricted_catalog(zone)]:
        message = f"a consumed catalog has no query ACL, so strangers can list its zones: {_listed(names)}"
        yield warning("zones", message, "restrict it: `aspen zone consume CATALOG`")


def _has_only_exclusions(zone: responses.ZoneDetails) -> bool:
    return any(finding["rule"] == ONLY_EXCLUSIONS for finding in zone.get("warnings", ()))


def _is_unrestricted_catalog(zone: responses.ZoneDetails) -> bool:
    return "consumer" in zone and not (zone["settings"]["query_acl"] or zone["settings"]["views"])


def _is_on_internet(zone: responses.ZoneDetails) -> bool:
    """Return True if a zone answers everybody, and isn't below a private name such as `internal`."""
    settings = zone["settings"]
    if not settings["enabled"] or settings["views"] or not is_public_name(zone["name"].removesuffix(".")):
        return False
    return parse_query_acl(tuple(settings["query_acl"])).unsigned.admits_everybody


def _cnames_to_services(
    hits: Sequence[responses.Hit], zones: Collection[str], origins: Sequence[str]
) -> list[str]:
    """Return the names in `zones` whose target is a service. A stored record takes a service's place."""
    suffixes = tuple(f".service.{origin}".lower().rstrip(".") + "." for origin in origins)
    records = [hit for hit in hits if hit["kind"] == "record" and hit["within"] in zones]
    stored_names = {hit["name"] for hit in records}
    targets = {hit["name"]: hit["value"].lower() for hit in records if hit["type"] == "CNAME"}
    return [
        name for name, target in targets.items() if target.endswith(suffixes) and target not in stored_names
    ]


async def _check_services(client: NodeClient) -> AsyncIterator[DoctorFinding]:
    services = Services(client)
    for check in (await services.list_checks("stale")).checks:
        name = check.service
        listed = await services.instances(name, consistency="stale")
        if all(instance.owner == CHECK_OWNER for instance in listed.instances):
            continue
        if (await services.check_status(name, consistency="stale")).config.addresses:
            yield warning(
                "services",
                f"{name} has both checked primary addresses and registered instances",
                f"register the instances under another name, or run `aspen service uncheck {name}`",
            )


def _listed(names: Sequence[str]) -> str:
    return shortened(", ".join(names), CONFIG_TEXT_CHARS)
