"""Reads any name server, such as Knot or NSD, by zone transfer.

The zones come from the server's catalog zone (RFC 9432) or from a list. Transfers don't reveal access rules,
secondaries or private keys, so the operator supplies those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.catalog import CatalogParser, QueryRule
from aspen.dns.zones.record_input import apex_from_text, apply_setting_changes
from aspen.dns.zones.zone import make_rrset
from aspen.errors import InputError, ZoneError
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.core.description import (
    KeyDescription,
    Progress,
    RRsetKey,
    ServerDescription,
    ZoneDescription,
    ignore_progress,
    settings_to_json,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.zone_checks import check_zone
from aspen.tools.migrate.key_files import read_key_directory
from aspen.tools.migrate.remote import Credentials, RemoteServer, parse_address

_UNKNOWN_SETTINGS: Final = Finding(
    Consequence.UNCHECKED,
    "a zone transfer doesn't reveal access rules or secondaries. Unless you set them, everyone may query a "
    "new zone, and nobody may update it. Only the secondaries of this cluster's catalog, if it has one, may "
    "transfer it",
)


async def read_axfr(
    server: str,
    *,
    zones: Collection[str] = (),
    catalog: str | None = None,
    key: KeyDescription | None = None,
    key_directory: Path | None = None,
    settings: Mapping[str, Any] | None = None,
    progress: Progress = ignore_progress,
) -> ServerDescription:
    """Describe the `zones` and the members of the `catalog` that the server at `ADDRESS[:PORT]` has.

    `key` signs the transfers, and `key_directory` has the private DNSSEC keys. Every zone gets the
    `settings`, which are those of `NodeZones.configure`. Raises `AspenError` or `OSError`.
    """
    if not zones and catalog is None:
        raise InputError("name the zones to move with --catalog, --zone-list or --zone")
    chosen_settings = _normalized(settings or {})
    description = ServerDescription(parse_address(server), findings=[_UNKNOWN_SETTINGS])
    credentials = (None if key is None else key.name,)
    if key is not None:
        description.keys[key.name] = key
    remote = RemoteServer(description.address, description.keys)
    private_keys = await asyncio.to_thread(read_key_directory, key_directory)
    apexes = set(map(apex_from_text, zones))
    members = {} if catalog is None else await _catalog_members(remote, apex_from_text(catalog), credentials)
    apexes.update(members)
    for position, apex in enumerate(sorted(apexes, key=name_to_text), 1):
        zone = ZoneDescription(
            apex, chosen_settings=chosen_settings, source="transfer", credentials=credentials
        )
        description.zones.append(zone)
        if (rule := members.get(apex)) and "query_acl" not in chosen_settings:
            _restrict(zone, rule)
        progress(f"reading {zone.name}", position, len(apexes))
        try:
            zone.records = await remote.transfer(apex, credentials)
        except ZoneError.TransferFailed as error:
            zone.error = str(error)
            continue
        check_zone(zone, private_keys)
    description.fill_problems()
    return description


def _normalized(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Validate settings, and return them as the cluster will store them."""
    stored = settings_to_json(apply_setting_changes(ZoneSettings(), dict(settings)))
    return {name: stored[name] for name in settings}


async def _catalog_members(
    remote: RemoteServer, apex: bytes, credentials: Credentials
) -> dict[bytes, QueryRule | None]:
    """Return each member of a catalog with its `allow-query`."""
    rrsets: dict[RRsetKey, list[bytes]] = {}
    for record in await remote.transfer(apex, credentials):
        rrsets.setdefault((record.owner, record.rrtype), []).append(record.rdata)
    parser = CatalogParser(apex)
    for (owner, rrtype), rdatas in rrsets.items():
        parser.feed(owner, {rrtype: make_rrset(rrtype, 0, rdatas)})
    catalog = parser.finish()
    return {member: catalog.query_rule(label) for member, label in catalog.labels.items()}


def _restrict(zone: ZoneDescription, rule: QueryRule) -> None:
    zone.chosen_settings = {**(zone.chosen_settings or {}), "query_acl": list(rule.acl)}
    zone.findings.append(Finding(Consequence.NOTE, "its query ACL is the catalog's allow-query"))
    if rule.error:
        zone.error = f"{rule.error}: move the zone with --zone and --query-acl"
