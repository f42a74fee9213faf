"""Turns the records that iroh-dns-server serves at an origin into a zone."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Final

from aspen.client import NodeClient
from aspen.client.zones import DryRunZones, NodeZones
from aspen.dns.wire.message import ALIAS, SOA
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import record_text
from aspen.errors import AspenError, ClientOutcomeUnknown, ClientUnavailable
from aspen.tools.migrate.core.content import read_zone_file
from aspen.tools.migrate.core.description import is_within
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.iroh.config import Dns
from aspen.tools.migrate.report import PartReport, Result

# iroh-dns-server uses these TTLs whatever its configuration says.
_SOA_TTL_S: Final = 14 * 86_400
_NS_TTL_S: Final = 12 * 3_600
_ADDRESS_TTL_S: Final = 3_600


class OriginReport(PartReport):
    """What happened to the zone of an origin, or what would happen in a dry run."""

    name: str
    result: Result

    @property
    def subject(self) -> str:
        return self.name


def check_origins(dns: Dns) -> Iterator[str]:
    """Yield the reasons why zones can't be created, as far as they are known without a node."""
    for origin in _zone_names(dns):
        apex = name_from_text(origin)
        try:
            read_zone_file(apex, "".join(_zone_file_lines(dns, apex)).encode())
        except AspenError as error:
            yield f"default_soa and the rr_ settings don't make a valid zone {origin}: {error}"


async def move_origins(client: NodeClient, dns: Dns, *, dry_run: bool) -> list[OriginReport]:
    zones = DryRunZones(client, {}) if dry_run else NodeZones(client)
    existing = {zone["name"] for zone in await zones.list_all()}
    return [await _move_origin(zones, dns, origin, exists=origin in existing) for origin in _zone_names(dns)]


def _zone_names(dns: Dns) -> list[str]:
    """A root zone would make the cluster authoritative for every name."""
    return [origin for origin in dns.origins if origin != "."]


async def _move_origin(zones: NodeZones, dns: Dns, origin: str, *, exists: bool) -> OriginReport:
    """Create the zone. One that exists is only compared, because it may already lead to the new nodes."""
    apex = name_from_text(origin)
    report = OriginReport(origin, "unchanged" if exists else "created")
    zone_file = "".join(_zone_file_lines(dns, apex)).encode()

    async def chunks() -> AsyncIterator[bytes]:
        yield zone_file

    try:
        wanted = read_zone_file(apex, zone_file)
        if exists:
            present = read_zone_file(apex, await zones.export(origin))
            report.add(*_missing(apex, wanted, present))
        else:
            await zones.import_zone(origin, chunks(), replace=False)
    except ClientUnavailable, ClientOutcomeUnknown:
        raise
    except AspenError as error:
        report.result = "failed"
        report.add(Finding(Consequence.NOT_MOVED, str(error)))
    return report


def _zone_file_lines(dns: Dns, apex: bytes) -> Iterator[str]:
    """Unlike iroh-dns-server, a zone always has an NS record, and an address for a name server inside it."""
    name_server = dns.rr_ns or dns.default_soa.split()[0]
    yield f"@ {_SOA_TTL_S} SOA {dns.default_soa}\n"
    yield f"@ {_NS_TTL_S} NS {name_server}\n"
    owners = ["@"]
    if name_from_text(name_server) != apex and is_within(name_from_text(name_server), apex):
        owners.append(name_server)
    for rrtype, address in (("A", dns.rr_a), ("AAAA", dns.rr_aaaa)):
        if address is not None:
            yield from (f"{owner} {_ADDRESS_TTL_S} {rrtype} {address}\n" for owner in owners)


def _missing(apex: bytes, wanted: list[ZoneRecord], present: list[ZoneRecord]) -> Iterator[Finding]:
    """Other data is the operator's choice, but clients notice if the origin has no such records at all."""
    apex_types = {record.rrtype for record in present if record.owner == apex}
    known = {(record.owner, record.rrtype, record.rdata) for record in present}
    for record in wanted:
        if record.rrtype != SOA and (record.owner, record.rrtype, record.rdata) not in known:
            is_gone = record.owner == apex and apex_types.isdisjoint((record.rrtype, ALIAS))
            message = f"the existing zone lacks {' '.join(record_text(record).split())}"
            yield Finding(Consequence.DIFFERENT_ANSWERS if is_gone else Consequence.NOTE, message)
