"""Compares a zone in the cluster with the same zone on another server.

If the other server allows a zone transfer, all records of both are compared. Otherwise it is queried for each
RRset that the cluster has, which can't reveal additional RRsets. A view that the server doesn't show to this
machine is compared with the server's files instead.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

import msgspec

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.text.presentation import parse_rdata
from aspen.dns.wire.message import ALIAS, DS, NS
from aspen.dns.wire.name import label_offsets, name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import split_view
from aspen.errors import ZoneError
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.description import KeyDescription, RRsetKey, ZoneDescription, find_serial
from aspen.tools.migrate.core.differences import Difference, as_imported, compare_records, compared_records
from aspen.tools.migrate.remote import Credentials, RemoteServer, parse_address

Method = Literal["transfer", "queries", "files"]


class Comparison(msgspec.Struct, frozen=True):
    """The result of comparing a zone with another server."""

    zone: str
    server: str
    method: Method
    serial: int | None
    other_serial: int | None
    matching: int
    """The number of records that both servers have."""
    unchecked: int
    """The number of records that couldn't be compared, such as ALIAS records."""
    different: int
    differences: list[Difference]
    """In a migration report, these are only the first differences."""


async def compare_zone(
    client: NodeClient, zone: str, server: str, *, key: KeyDescription | None = None
) -> Comparison:
    """Compare a zone with the server at `ADDRESS[:PORT]`, signing the requests with `key` if it is given.

    Raises `ClientError`, `ConfigError`, or `NetworkError` if the other server doesn't serve the zone to us.
    """
    remote = RemoteServer(parse_address(server), {} if key is None else {key.name: key})
    name, view = split_view(zone)
    credentials = (None if key is None else key.name,)
    description = ZoneDescription(apex_from_text(name), credentials=credentials, view=view)
    return await compare_with(NodeZones(client), description, remote)


async def compare_with(zones: NodeZones, zone: ZoneDescription, remote: RemoteServer) -> Comparison:
    """Compare a zone or a variant in the cluster with the reference that its description names."""
    apex = zone.apex
    name = zone.name
    view = await zones.show(name_to_text(apex))
    exported = content.read_zone_file(apex, await zones.export(name))
    aliases = {record.owner for record in exported if record.rrtype == ALIAS}
    ours = compared_records(apex, exported, aliases)
    # The API doesn't list the keys of a zone that another server signs.
    compares_keys = not view.get("presigned")
    if compares_keys and view.get("signed"):
        for key in await zones.signing_keys(name_to_text(apex)):
            ours.append(ZoneRecord(apex, DNSKEY, 0, parse_rdata(DNSKEY, key["dnskey"].split(), apex)))
        ours += zone.other_dnskeys  # The API doesn't list them, but a migration has just set them.
    return await _compare(zone, remote, ours, aliases, compares_keys=compares_keys)


async def preview_comparison(zone: ZoneDescription, remote: RemoteServer) -> Comparison:
    """Return what `compare_with` will find once the described records have been imported."""
    aliases = {record.owner for record in zone.records if record.rrtype == ALIAS}
    ours = compared_records(zone.apex, as_imported(zone.apex, zone.records) + zone.dnskeys, aliases)
    return await _compare(zone, remote, ours, aliases, compares_keys=True)


async def _compare(
    zone: ZoneDescription,
    remote: RemoteServer,
    ours: list[ZoneRecord],
    aliases: Collection[bytes],
    *,
    compares_keys: bool,
) -> Comparison:
    apex = zone.apex
    method, theirs, hidden = await _read_reference(zone, remote, ours, aliases)
    if not compares_keys:
        theirs = [record for record in theirs if (record.owner, record.rrtype) != (apex, DNSKEY)]
    known_to_differ = {(apex, rrtype) for rrtype in zone.uncompared}
    hidden |= known_to_differ
    visible = [record for record in ours if (record.owner, record.rrtype) not in hidden]
    expected = [record for record in theirs if (record.owner, record.rrtype) not in known_to_differ]
    matching, differences = compare_records(visible, expected)
    return Comparison(
        zone.name,
        str(remote),
        method,
        find_serial(apex, ours),
        find_serial(apex, theirs),
        matching,
        unchecked=len(aliases) + len(ours) - len(visible),
        different=len(differences),
        differences=differences,
    )


async def _read_reference(
    zone: ZoneDescription, remote: RemoteServer, ours: list[ZoneRecord], aliases: Collection[bytes]
) -> tuple[Method, list[ZoneRecord], set[RRsetKey]]:
    """Return how the other server's records were read, those records, and the RRsets that can't be read."""
    apex = zone.apex
    if zone.reference == "files":
        return "files", compared_records(apex, (*zone.records, *zone.dnskeys), aliases), set()
    try:
        return (
            "transfer",
            compared_records(apex, await remote.transfer(apex, zone.credentials), aliases),
            set(),
        )
    except ZoneError.TransferFailed:
        theirs, hidden = await _query_rrsets(apex, ours, remote, zone.credentials)
        return "queries", theirs, hidden


async def _query_rrsets(
    apex: bytes, ours: list[ZoneRecord], remote: RemoteServer, credentials: Credentials
) -> tuple[list[ZoneRecord], set[RRsetKey]]:
    """Return the other server's records for our RRsets, and the RRsets that queries can't show.

    Those are at or below a delegation. The server answers them from the child zone if it has that too, and a
    referral has only the delegation's NS records and their addresses.
    """
    rrsets = sorted({(apex, DNSKEY), *((record.owner, record.rrtype) for record in ours)})
    delegations = {owner for owner, rrtype in rrsets if rrtype == NS and owner != apex}
    theirs: list[ZoneRecord] = []
    hidden = set()
    for (owner, rrtype), reply in zip(rrsets, await remote.query_all(apex, rrsets, credentials), strict=True):
        is_delegated = any(owner[offset:] in delegations for offset in label_offsets(owner))
        belongs_to_parent = rrtype == DS and owner in delegations
        is_in_referral = bool(reply.records) and not reply.is_authoritative
        if is_delegated and not belongs_to_parent and not is_in_referral:
            hidden.add((owner, rrtype))
        else:
            theirs += reply.records
    return theirs, hidden
