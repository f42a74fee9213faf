"""Reads the description of a cluster, as far as the caller may."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from aspen.client import NodeClient
from aspen.client.calls import build_path, build_query
from aspen.client.zones import NodeZones
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.source import by_key
from aspen.errors import ClientError, ClientNotFound
from aspen.http.permissions import ALL_ZONES, ScopedCaller, granted_zones, validate_permissions
from aspen.http.server.routing import Caller
from aspen.operations.admin import OWN_TOKEN
from aspen.operations.source import APPLY_CONTEXT, SOURCE, ApplyContext, ZoneSource
from aspen.operations.token_types import TokenInfo
from aspen.tools.apply.core.description import Description, Layer, Progress, Zone, ZoneConfig, layer_name
from aspen.tools.apply.kinds import KINDS

if TYPE_CHECKING:
    from aspen.client import responses

# This many zones are read concurrently.
_APPLY_CONCURRENT_READS: Final = 4


class Cluster:
    def __init__(self, client: NodeClient, identity: TokenInfo) -> None:
        self.client = client
        self.zones = NodeZones(client)
        self.caller = Caller(identity.name, lambda: True)
        """The caller's permissions, as the node will check them."""
        if not identity.admin:
            rights = validate_permissions(identity.read, identity.write, identity.only)
            self.caller = ScopedCaller(identity.name, rights, lambda: True)
        self.own_grants: list[str] = []
        if identity.user is not None:
            self.own_grants = [f"user:{identity.name}", *(f"group:{group}" for group in identity.user.groups)]

    @classmethod
    async def connect(cls, client: NodeClient) -> Cluster:
        identity = await client.perform(OWN_TOKEN, TokenInfo, "self")
        return cls(client, identity)

    async def deleted_keys(self) -> set[str]:
        """Return the deleted zones whose DNSSEC keys the history still has."""
        context = await self.client.perform(APPLY_CONTEXT, ApplyContext)
        return {name for name, zone in context.deleted_zones.items() if zone.signed}

    async def name(self) -> str:
        """Return the address, and the cluster's ID if the caller may read that."""
        address = str(self.client.base)
        if not self.caller.may_read("cluster"):
            return address
        return f"{address} (ID {(await self.client.status())['cluster_id']})"

    async def describe(self, wanted: Description, progress: Progress, *, everything: bool) -> Description:
        """Without `everything`, only the zones in `wanted` have their records."""
        description = Description(has_all_zones=self.caller.may_read(ALL_ZONES))
        for kind, handler in KINDS.items():
            try:
                description.objects[kind] = await handler.read_all(self.client)
            except ClientError as error:
                if error.code != "no_right":
                    raise
        listed = await (self.zones.list_all() if description.has_all_zones else self._granted(wanted.zones))
        pending = iter(listed)

        async def work() -> None:
            for details in pending:
                name = details["name"]
                zone = _without_source(details)
                if everything or name in wanted.zones:
                    needs_records = name in wanted.zones and wanted.zones[name].config.has_source
                    await self._complete(zone, details, records=zone.config.has_source or needs_records)
                description.zones[name] = zone
                progress("reading zones", len(description.zones), len(listed))

        try:
            async with asyncio.TaskGroup() as workers:
                for _ in range(_APPLY_CONCURRENT_READS):
                    workers.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        description.zones = dict(sorted(description.zones.items()))
        return description

    async def _granted(self, named: Collection[str]) -> list[responses.ZoneDetails]:
        granted = (name_to_text(apex) for apex, view in granted_zones(self.caller) if not view)
        listed = []
        for name in sorted({*named, *granted}):
            with suppress(ClientNotFound):
                listed.append(await self.zones.show(name))
        return listed

    async def zone(self, name: str, *, records: bool) -> Zone | None:
        try:
            details = await self.zones.show(name)
        except ClientNotFound:
            return None
        zone = _without_source(details)
        await self._complete(zone, details, records=records)
        return zone

    async def _complete(self, zone: Zone, details: responses.ZoneDetails, *, records: bool) -> None:
        if zone.config.primaries and not (records or zone.config.catalog):
            return
        source = await self.source(details["name"], records=records)
        zone.signing = source.signing
        zone.config = replace(zone.config, member_query_acl=source.member_query_acl)
        if records:
            zone.layers[""] = to_layer(source)
            for view in details.get("variants", ()):
                zone.layers[view] = to_layer(await self.source(layer_name(details["name"], view)))

    async def source(self, name: str, *, records: bool = True) -> ZoneSource:
        chunks = self.client.parts(build_path(SOURCE, name), build_query(SOURCE, records=records))
        return msgspec.json.decode(b"".join([chunk async for chunk in chunks]), type=ZoneSource)


def to_layer(source: ZoneSource) -> Layer:
    is_automatic = bool(source.maintained) and not (source.rrsets or source.shadows)
    return Layer(by_key(source.rrsets), by_key(source.maintained), is_automatic)


def _without_source(details: responses.ZoneDetails) -> Zone:
    secondary = details["secondary"]
    role = {
        "primaries": secondary["primaries"] if secondary else (),
        "catalog": details["catalog"] or "consumer" in details,
        "presigned": details["presigned"] and not secondary,
    }
    try:
        config = msgspec.convert({**details["settings"], **role}, ZoneConfig)
    except msgspec.ValidationError as error:  # Leaving out a setting could make the zone public.
        raise ClientError(200, "unknown_setting", f"the node is newer than this program: {error}") from None
    return Zone(
        msgspec.structs.replace(config, include_generated=msgspec.UNSET),
        member_of=details.get("member_of", ""),
        has_signatures=details["signed"],
        variants=tuple(details.get("variants", ())),
    )
