"""The handlers that create, replace and delete variants.

To a client, a variant is a whole zone, as in PowerDNS. Its SOA record, keys and settings are those of its
zone, so a request may repeat them but can't change them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError, ZoneError
from aspen.http.ignored import IgnoredInputLog
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call
from aspen.state.idempotency.attempt import has_taken_effect, part_of
from aspen.state.zones.tables import is_newer
from aspen.state.zones.variant_reader import in_view
from aspen.zones.aliases.reader import Aliases
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.views import ViewAdmin
from aspen.zones.powerdns import record_changes, zone_settings
from aspen.zones.powerdns.dnssec_routes import DnssecRoutes
from aspen.zones.powerdns.requests import PowerDnsZone, decode_body, request_author

_PLACEHOLDER_SERIAL: Final = 1


class VariantRoutes:
    def __init__(
        self,
        changes: ZoneCommitter,
        views: ViewAdmin,
        dnssec: DnssecRoutes,
        aliases: Aliases,
        ignored_log: IgnoredInputLog,
    ) -> None:
        self._zones = changes.zones
        self._now_s = changes.now_s
        self._editor = ZoneEditor(changes)
        self._delegations = changes.delegations
        self._views = views
        self._dnssec = dnssec
        self._aliases = aliases
        self._ignored_log = ignored_log

    def exists(self, name: ZoneName) -> bool:
        info = self._zones.info(name.apex)
        return info is not None and info.variant(name.view) is not None

    def can_exist(self, name: ZoneName) -> bool:
        """Return True if the variant exists, or its first change would create it."""
        return self.exists(name) or (self._zones.has(name.apex) and name.view in self._views.all())

    async def create(self, call: Call, name: ZoneName, new: PowerDnsZone) -> None:
        """Create a variant. If the request has no records, it inherits all of the zone's."""
        call.caller.require_access(zone_resource(name.apex, name.view), write=True)
        if has_taken_effect():
            await self._delegations.repair([name.apex])
            return
        if self.exists(name):
            raise ZoneError.Exists(f"there is a variant {name} already")
        self._require_zone(name)
        # For a new zone, `"dnssec": false` and an empty `nsec3param` don't ask for anything.
        self._check_shared_fields(
            name, replace(new, dnssec=new.dnssec or None, nsec3param=new.nsec3param or None)
        )
        with part_of(None):  # This only prepares the requested change.
            await self._create_view(call, name.view)
        await self._import(call, name, new)

    async def create_empty(self, call: Call, name: ZoneName) -> None:
        await self.create(call, name, PowerDnsZone())

    async def configure(self, call: Call, name: ZoneName, body: bytes) -> None:
        if has_taken_effect():
            return
        requested = decode_body(body, PowerDnsZone)
        if requested.name and requested.name.lower().removesuffix(".") != str(name):
            raise InputError("a variant can't be renamed")
        if requested.nameservers and {*map(str.lower, requested.nameservers)} != self._nameservers(name):
            raise InputError("`nameservers` applies only to a new variant: replace the NS RRset instead")
        self._check_shared_fields(name, requested)
        if requested.has_records:
            await self._import(call, name, requested)

    async def delete(self, call: Call, name: ZoneName) -> None:
        await self._editor.on_behalf_of(request_author(call)).delete(name)

    def _require_zone(self, name: ZoneName) -> None:
        if not self._zones.has(name.apex):
            raise InputError(f"a variant inherits from its zone: create {name_to_text(name.apex)} first")

    async def _create_view(self, call: Call, view: str) -> None:
        """Create a missing view. PowerDNS clients create the variant first, and assign networks later."""
        if view not in self._views.all():
            call.caller.require_access(ALL_ZONES, write=True)
            await self._views.change(view, lambda empty: empty)

    def _nameservers(self, name: ZoneName) -> set[str]:
        with self._zones.existing(name.apex) as zone:
            rdatas = (in_view(zone, name.view).node(name.apex) or {})[NS].rdatas
        return {format_rdata(NS, rdata).lower() for rdata in rdatas}

    def _check_shared_fields(self, name: ZoneName, requested: PowerDnsZone) -> None:
        """Reject fields that would be read back differently, because they belong to the zone."""
        with self._zones.existing(name.apex) as zone:
            settings = zone.settings
            serial = zone.serial
        differs = {
            "`kind` and `masters`": requested.is_secondary or requested.masters or requested.presigned,
            "`nsec3narrow`": requested.nsec3narrow,
            "`nsec3param`": requested.changes_nsec3param(self._dnssec.nsec3param(name.apex)),
            "`dnssec`": requested.dnssec not in (None, self._dnssec.stays_signed(name.apex)),
            "`serial`": (requested.serial or 0) > _PLACEHOLDER_SERIAL
            and is_newer(requested.serial or 0, serial),
            "`kind`, `account`, `soa_edit_api` and other settings": (
                zone_settings.requested_settings(settings, requested) != settings
            ),
        }
        for fields, is_different in differs.items():
            if is_different:
                zone_name = name_to_text(name.apex)
                raise InputError(f"a variant has the {fields} of its zone: send the same as {zone_name} has")

    async def _import(self, call: Call, name: ZoneName, requested: PowerDnsZone) -> None:
        apex = name.apex
        ignored: list[str] = []
        changes = await record_changes.to_record_changes(
            requested.rrsets or (), apex, int(self._now_s()), ignored, "REPLACE"
        )
        self._ignored_log.record(call.caller, ignored, zone=name_to_text(apex))
        changes = record_changes.adapt_to_zone(changes, zone=None)
        nameservers = self._nameservers(name)
        if requested.has_records:
            # This adds an SOA record if there is none, so the file stands for the whole view.
            text = record_changes.to_zone_file(
                requested, changes, apex, sorted(nameservers), serial=_PLACEHOLDER_SERIAL
            )
        else:
            text = self._other_nameservers(name, requested, nameservers)
        try:
            await self._editor.on_behalf_of(request_author(call)).import_zone(
                name,
                text,
                replace=True,
                check_aliases=partial(record_changes.check_alias_targets, self._aliases, name),
                annotate=changes if requested.rrsets else None,
            )
        except ZoneError.RuleBroken as error:
            if requested.zone:
                raise
            # The client sent RRsets rather than a file, so a line number would be meaningless.
            raise InputError(str(error).removeprefix(f"line {error.line}: ")) from None

    async def _other_nameservers(
        self, name: ZoneName, requested: PowerDnsZone, inherited: set[str]
    ) -> AsyncIterator[bytes]:
        """Yield a file of differences with the requested NS records, unless they are the zone's."""
        servers = requested.nameservers or ()
        if {*map(str.lower, servers)} != inherited:
            ttl = self._zones.existing(name.apex).settings.default_ttl_s
            yield record_changes.nameserver_lines(servers, name.apex, ttl).encode()
