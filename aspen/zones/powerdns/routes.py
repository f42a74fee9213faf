"""The handlers of the PowerDNS-compatible API. They translate each request and call the same code as `/v1`.

All reads are linearizable. `aspen.http.server.errors` converts errors to the PowerDNS format.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aiohttp import web

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.rollover import Stage, ZoneKeys
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, relative_to
from aspen.dns.zones.powerdns_metadata import SOA_EDIT_API, with_stored_values
from aspen.dns.zones.record_input import RecordChange, apex_from_text, validate_zone_settings
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.dns.zones.zone import SETTING_LEVELS, ZoneSettings
from aspen.errors import HttpError, InputError, SigningKeyUnusable, ZoneError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Handler, Router
from aspen.operations import JSON, Operation
from aspen.state.level import LEVELS, cluster_level
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import Author, ChangeChannel, ZoneAddSecondary
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.proposing import wait_for_level
from aspen.zones.powerdns import (
    apex_records,
    operations,
    representations,
    requests,
    serials,
    swagger,
    zone_settings,
)
from aspen.zones.powerdns.metadata_routes import MetadataRoutes
from aspen.zones.powerdns.requests import PowerDnsChanges, PowerDnsKey, PowerDnsZone, decode_body
from aspen.zones.powerdns.tsig_routes import TsigRoutes
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.routes import send_zone
from aspen.zones.routes.search import ZoneSearch, readable_zones, user_rrsets
from aspen.zones.routes.types import RecordSetView
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.transfer_client import TransferClient

_METADATA_LEVEL: Final = SETTING_LEVELS["powerdns_metadata"]
_FIRST_SERIAL: Final = 1


class PowerDnsRoutes:
    def __init__(
        self,
        dnssec_admin: DnssecAdmin,
        transfers: TransferClient,
        aliases: Aliases,
        defaults: ZoneDefaults,
        notify: Callable[[bytes], None],
    ) -> None:
        """`notify` sends NOTIFY to the secondaries of a zone."""
        proposer = dnssec_admin.changes.proposer
        zones = dnssec_admin.changes.zones
        self._proposer = proposer
        self._zones = zones
        self._now_s = dnssec_admin.changes.now_s
        self._cluster_settings = LmdbSettings(zones.store)
        self._tsig_keys = TsigKeys(self._cluster_settings)
        self._dnssec_admin = dnssec_admin
        self._aliases = aliases
        self._defaults = defaults
        self._notify = notify
        self._secondary_zones = SecondaryZoneAdmin(proposer, zones, transfers)
        self.zone_search = ZoneSearch(zones, aliases)
        self._author = ZoneAuthor(dnssec_admin.changes)
        self._started_s = time.monotonic()

    def add_routes(self, router: Router) -> None:
        server_handlers: dict[Operation, Handler] = {
            operations.VERSIONS: partial(_constant_response, [{"url": "/api/v1", "version": 1}]),
            operations.VERSION: partial(_constant_response, [representations.API_VERSION]),
            operations.DOCS: partial(_constant_response, swagger.document()),
            operations.SERVERS: partial(_constant_response, [representations.SERVER]),
            operations.SERVER: partial(_constant_response, representations.SERVER),
            operations.CONFIG: partial(_constant_response, []),
            operations.STATISTICS: self.statistics,
            operations.SEARCH: self.search,
            operations.LIST: self.list_zones,
            operations.CREATE: self.create,
            **TsigRoutes(self._proposer, self._tsig_keys).handlers(),
        }
        zone_handlers: dict[Operation, Handler] = {
            operations.SHOW: self.show,
            operations.CHANGE: self.change,
            operations.CONFIGURE: self.configure,
            operations.DELETE: self.delete,
            operations.NOTIFY: self.notify,
            operations.RECTIFY: partial(_constant_response, {"result": "Rectified"}),
            operations.RETRIEVE: self.retrieve,
            operations.EXPORT: self.export,
            operations.KEYS: self.keys,
            operations.ADD_KEY: self.add_key,
            operations.KEY: self.key,
            operations.CONFIRM_KEY: self.confirm_key,
            operations.DELETE_KEY: self.delete_key,
            **MetadataRoutes(self._zones, self._author).handlers(),
        }
        for operation, handler in server_handlers.items():
            router.add({operation: partial(_respond, handler)})
        for operation, handler in zone_handlers.items():
            router.add({operation: partial(_respond, partial(self._with_zone_access, handler))})

    async def _with_zone_access(self, handler: Handler, call: Call, apex: bytes, *args: object) -> object:
        """Check that the zone exists and that the caller may access it, then call the handler."""
        await call.wait_for_consistency(self._proposer)
        if not (call.caller.may_read(zone_resource(apex)) and self._zones.has(apex)):
            raise ZoneError.NotFound(f"there is no zone {name_to_text(apex)}")
        if call.route.operation.method != "GET":
            # PowerDNS clients send NOTIFY and RECTIFY after changing records. These two operations therefore
            # require only the permission to change some records, like the change itself.
            if call.route.operation in (operations.CHANGE, operations.NOTIFY, operations.RECTIFY):
                call.caller.require_record_access(apex, ())
            else:
                call.caller.require_access(zone_resource(apex), write=True)
            if apex == self._zones.catalog():  # The catalog affects all zones and their secondaries.
                call.caller.require_access(ALL_ZONES, write=True)
        return await handler(call, apex, *args)

    async def statistics(self, _call: Call) -> object:
        uptime_s = int(time.monotonic() - self._started_s)
        return [{"name": "uptime", "type": "StatisticItem", "value": str(uptime_s)}]

    async def search(self, call: Call) -> object:
        await call.wait_for_consistency(self._proposer)
        limit = min(call.query["max"], limits.ZONE_SEARCH_RESULTS)
        object_type = call.query["object_type"]
        results = await self.zone_search.find(
            call.caller,
            call.query.get("q", ""),
            limit,
            zones=object_type in ("all", "zone"),
            records=object_type in ("all", "record"),
            comments=object_type in ("all", "comment"),
        )
        if results.timed_out:  # The response format has no way to mark the results as incomplete.
            raise HttpError(503, "timeout", f"the search took over {limits.ZONE_SEARCH_MS // 1_000} seconds")
        return [representations.search_result(hit.zone, hit.record) for hit in results.hits]

    # --- zones --------------------------------------------------------------------------------

    async def list_zones(self, call: Call) -> object:
        await call.wait_for_consistency(self._proposer)
        catalog = self._zones.catalog()
        name = call.query.get("zone")
        if name:
            apex = apex_from_text(name)
            with self._zones.reading(apex) as zone:
                if zone is None or not call.caller.may_read(zone_resource(apex)):
                    return []
                return [representations.zone_fields(zone, signed=self._stays_signed(apex), catalog=catalog)]
        batches = Pace().batches(await readable_zones(self._zones, call.caller), limits.ZONE_SLICE)
        return [
            representations.zone_fields(summary, signed=self._stays_signed(summary.apex), catalog=catalog)
            async for batch in batches
            for summary in batch
        ]

    async def show(self, call: Call, apex: bytes) -> object:
        name = call.query.get("rrset_name")
        rrset_type = call.query.get("rrset_type", "").upper()
        signed = self._stays_signed(apex)
        with self._zones.existing(apex) as zone:
            fields = representations.zone_fields(zone, signed=signed, catalog=self._zones.catalog())
            fields |= representations.zone_details(zone.settings)
            if not call.query["rrsets"]:
                return fields
            hidden = {(fields["name"], type_text) for type_text in apex_records.hidden_types(zone)}

            def if_listed(rrset: RecordSetView) -> RecordSetView | None:
                is_listed = rrset_type in ("", rrset.type) and (rrset.name, rrset.type) not in hidden
                return rrset if is_listed else None

            only_owner = parse_name(name, ROOT).lower() if name else None
            rrsets = user_rrsets(zone, self._aliases.in_zone(apex), only_owner)
            is_awaiting_transfer = zone.secondary_status and zone.secondary_status.awaits_first_transfer
            chunks = representations.zone_json(
                fields,
                () if is_awaiting_transfer else map(if_listed, rrsets),
                with_disabled=call.query.get("include_disabled", True),
            )
            return await send_zone(call, apex, JSON, chunks)

    async def export(self, call: Call, apex: bytes) -> web.StreamResponse:
        as_json = JSON in call.request.headers.get("Accept", "")
        with self._zones.existing(apex) as zone:
            lines = representations.export(user_rrsets(zone, self._aliases.in_zone(apex)), as_json=as_json)
            return await send_zone(call, apex, JSON if as_json else "text/plain; charset=us-ascii", lines)

    async def create(self, call: Call, body: bytes) -> object:
        call.caller.require_access(ALL_ZONES, write=True)
        new = decode_body(body, PowerDnsZone)
        if not (new.name and new.kind):
            raise InputError("a new zone needs `name` and `kind`")
        apex = apex_from_text(new.name)
        requests.require_same_spelling(new.name, apex)
        await call.wait_for_consistency(self._proposer)
        if self._zones.has(apex):
            raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} already")
        self._check_fields(apex, new, is_secondary=bool(new.is_secondary))
        settings = validate_zone_settings(zone_settings.requested_settings(ZoneSettings(), new))
        if settings.powerdns_metadata:
            await self._wait_for_metadata_level()
        if new.is_secondary:
            await self._create_secondary(call, apex, new, settings)
        else:
            await self._create_primary(call, apex, new, settings)
        return await self.show(call, apex)

    async def _create_primary(
        self, call: Call, apex: bytes, new: PowerDnsZone, settings: ZoneSettings
    ) -> None:
        if new.soa_edit_api is None and cluster_level(self._cluster_settings) >= _METADATA_LEVEL:
            settings = with_stored_values(
                settings, {SOA_EDIT_API: ("DEFAULT",)}
            )  # This is PowerDNS's default.
        bounds = serials.serials_after_deletion(self._zones, apex) + serials.policy_serials(
            settings, self._now_s()
        )
        has_policy = bool(new.soa_edit_api or new.soa_edit)
        # A serial that the client has chosen is kept, unless the client has also asked for a policy.
        if new.serial:
            serial = serials.newest_serial(new.serial, bounds if has_policy else ())
        else:
            serial = serials.newest_serial(bounds[0], bounds) if bounds else _FIRST_SERIAL
        await self._import_records(call, apex, new, settings, serial)
        if has_policy or new.serial or self._zones.existing(apex).serial == 0:
            await self._raise_serial(call, apex, [serial])  # The request may have had its own SOA record.
        if new.dnssec:
            await self._dnssec_admin.secure(apex)

    async def _create_secondary(
        self, call: Call, apex: bytes, new: PowerDnsZone, settings: ZoneSettings
    ) -> None:
        if new.nameservers or new.dnssec or new.serial:
            raise InputError("the primary determines a secondary zone's `nameservers`, `dnssec` and `serial`")
        primaries = zone_settings.signed_primaries(new.masters or (), settings)
        if cluster_level(self._cluster_settings) < LEVELS[ZoneAddSecondary]:
            await self._secondary_zones.make_secondary(apex, primaries, _request_author(call))
            await self._author.reconfigure(apex, lambda _: settings)
            return
        await self._secondary_zones.add_pending(apex, primaries, settings, _request_author(call))
        # If the primary responds promptly, the response can already include the records.
        for _ in range(limits.POWERDNS_TRANSFER_WAIT_MS // limits.POWERDNS_TRANSFER_CHECK_MS):
            with self._zones.existing(apex) as zone:
                status = zone.secondary_status
            if status is None or status.state.error or not status.awaits_first_transfer:
                return
            await asyncio.sleep(limits.POWERDNS_TRANSFER_CHECK_MS / 1_000)

    async def configure(self, call: Call, apex: bytes, body: bytes) -> None:
        requested = decode_body(body, PowerDnsZone)
        with self._zones.existing(apex) as zone:
            old_primaries = zone.primaries
            old_settings = zone.settings
            nameservers = {rdata.lower() for rdata in (zone.node(apex) or {})[NS].rdatas}
        if requested.name and apex_from_text(requested.name) != apex:
            raise InputError("a zone can't be renamed")
        if (
            requested.nameservers
            and {parse_name(name, ROOT).lower() for name in requested.nameservers} != nameservers
        ):
            raise InputError("`nameservers` applies only to a new zone: replace the NS RRset instead")
        is_secondary = bool(old_primaries) if requested.is_secondary is None else requested.is_secondary
        self._check_fields(apex, requested, is_secondary=is_secondary)

        def change_settings(old: ZoneSettings) -> ZoneSettings:
            new = zone_settings.requested_settings(old, requested)
            zone_settings.require_permission(call.caller, old, new)
            return validate_zone_settings(new)

        # Check the settings now, but store them last, because the other steps are more likely to fail.
        settings = change_settings(old_settings)
        if settings.powerdns_metadata:
            await self._wait_for_metadata_level()
        changes_role = is_secondary != bool(old_primaries)
        if changes_role or requested.masters or requested.slave_tsig_key_ids is not None:
            masters = requested.masters or representations.masters(old_primaries, old_settings)
            primaries = zone_settings.signed_primaries(masters, settings) if is_secondary else ()
            if changes_role or primaries != old_primaries:
                await self._set_primaries(call, apex, primaries if is_secondary else None)
        if requested.has_records:
            await self._import_records(call, apex, requested)
        if requested.dnssec is not None:
            await self._set_signing(apex, requested.dnssec)
        if settings != old_settings:
            await self._author.reconfigure(apex, change_settings)
        if requested.has_records:
            await self._hide_apex_records(apex, ())
        bounds = serials.policy_serials(settings, self._now_s()) if requested.has_records else []
        if not is_secondary:
            await self._raise_serial(call, apex, [requested.serial, *bounds] if requested.serial else bounds)

    def _check_fields(self, apex: bytes, requested: PowerDnsZone, *, is_secondary: bool) -> None:
        """Reject fields that could neither take effect nor be read back. The zone may not exist yet."""
        info = self._zones.info(apex)
        catalog = self._zones.catalog()
        if requested.kind and (requested.kind.lower() == "producer") != (apex == catalog):
            raise InputError("only the catalog zone has the `kind` Producer: see `aspen zone catalog`")
        if requested.catalog and apex_from_text(requested.catalog) != catalog:
            raise InputError("`catalog` must be empty or name the cluster's catalog zone")
        if requested.presigned and (info is None or info.presigned is None):
            raise InputError("use `aspen zone import --presigned` for a zone that another server signs")
        if is_secondary and requested.has_records:
            raise InputError("a secondary zone gets its records from its primary")
        # A client that promotes a zone may send back the primaries that it has read.
        old_masters = () if info is None else representations.masters(info.primaries, info.settings)
        if not is_secondary and requested.masters and requested.masters != old_masters:
            raise InputError("only a zone of the `kind` Slave has `masters`")
        for key_id in (*(requested.master_tsig_key_ids or ()), *(requested.slave_tsig_key_ids or ())):
            name = representations.parse_key_id(key_id)
            if self._tsig_keys.get(name_from_text(name)) is None:
                raise InputError(f"there is no TSIG key {name}")

    async def _wait_for_metadata_level(self) -> None:
        await wait_for_level(self._cluster_settings, _METADATA_LEVEL, "stores PowerDNS's zone fields")

    async def _set_primaries(self, call: Call, apex: bytes, primaries: Sequence[str] | None) -> None:
        """Make the zone a secondary zone, or a primary zone if `primaries` is None."""
        # Whoever sets the primaries can make the node connect to any address.
        call.caller.require_access(ALL_ZONES, write=True)
        if primaries is None:
            await self._secondary_zones.promote(apex)
        else:
            await self._secondary_zones.make_secondary(apex, primaries, _request_author(call), replace=True)

    async def _raise_serial(self, call: Call, apex: bytes, bounds: list[int]) -> None:
        await serials.raise_serial(
            self._author.on_behalf_of(_request_author(call)), self._zones, apex, bounds
        )

    async def _import_records(
        self,
        call: Call,
        apex: bytes,
        requested: PowerDnsZone,
        new_settings: ZoneSettings | None = None,
        first_serial: int = _FIRST_SERIAL,
    ) -> None:
        """Import the records in a request. With `new_settings`, this creates the zone."""
        zone_exists = new_settings is None
        changes = await requests.to_record_changes(
            requested.rrsets or (), apex, int(self._now_s()), "REPLACE"
        )
        changes = requests.adapt_to_zone(changes, zone=None)
        default_nameservers = None if zone_exists else self._defaults.nameservers()
        text = requests.to_zone_file(requested, changes, apex, default_nameservers, first_serial)
        try:
            await self._author.on_behalf_of(_request_author(call)).import_zone(
                apex,
                text,
                replace=zone_exists,
                settings=new_settings,
                allow_aliases=True,
                check_aliases=partial(self._check_targets, apex),
                annotate=None if requested.zone else changes,
            )
        except ZoneError.RuleBroken as error:
            if requested.zone:
                raise
            # The client sent RRsets rather than a file, so a line number would be meaningless.
            raise InputError(str(error).removeprefix(f"line {error.line}: ")) from None

    async def change(self, call: Call, apex: bytes, body: bytes) -> None:
        rrsets = decode_body(body, PowerDnsChanges).rrsets
        changes = await requests.to_record_changes(rrsets, apex, int(self._now_s()))
        call.caller.require_record_access(
            apex, ((parse_name(change.name, ROOT), change.type) for change in changes)
        )
        self._check_targets(apex, changes)
        aliased = {name_to_text(alias.owner) for alias in self._aliases.in_zone(apex)}
        with self._zones.existing(apex) as zone:
            changes = requests.adapt_to_zone(changes, zone, aliased)
            hidden = apex_records.hidden_types(zone)
            old_serial = zone.serial
            bounds = serials.policy_serials(zone.settings, self._now_s())
            is_secondary = bool(zone.primaries)
        written = apex_records.required_rrsets(changes, apex, "set")
        deleted = apex_records.required_rrsets(changes, apex, "delete") - written
        if deleted and not is_secondary:
            await self._wait_for_metadata_level()
            changes = apex_records.without_deletions(changes, apex, deleted, self._defaults.nameservers())
        if not changes:
            return
        author = self._author.on_behalf_of(_request_author(call), call.caller.require_record_access)
        result = await author.change(apex, changes, large=True)
        if written or deleted:
            await self._hide_apex_records(apex, (hidden - written) | deleted)
        if result.serial != old_serial and not is_secondary:
            await self._raise_serial(call, apex, bounds)

    async def _hide_apex_records(self, apex: bytes, types: Collection[str]) -> None:
        """Store which of the SOA and NS RRsets count as deleted."""

        def change(settings: ZoneSettings) -> ZoneSettings:
            with self._zones.existing(apex) as zone:
                return apex_records.with_hidden_types(settings, zone, types)

        settings = self._zones.existing(apex).settings
        if change(settings) != settings:
            await self._author.reconfigure(apex, change)

    def _check_targets(self, apex: bytes, changes: Sequence[RecordChange]) -> None:
        """Reject an ALIAS with an external target.

        PowerDNS can resolve any target, but Aspen can't, and this API has no way to return a warning.
        """
        for change in changes:
            if change.type == "ALIAS" and change.data:
                target = parse_name(change.data[0], apex).lower()
                if relative_to(target, apex) is None and self._aliases.is_external(target):
                    name = name_to_text(target)
                    raise InputError(f"an ALIAS can only point to a name that the cluster serves, not {name}")

    async def delete(self, call: Call, apex: bytes) -> None:
        await self._author.on_behalf_of(_request_author(call)).delete(apex)

    async def notify(self, _call: Call, apex: bytes) -> object:
        self._notify(apex)
        return {"result": "Notification queued"}

    async def retrieve(self, call: Call, apex: bytes) -> object:
        await self._secondary_zones.retransfer(apex, _request_author(call))
        return {"result": f"Added retrieval request for '{name_to_text(apex)}'"}

    # --- keys ---------------------------------------------------------------------------------

    def _lasting_keys(self, apex: bytes) -> ZoneKeys | None:
        """Return a zone's keys, or None if it is unsigned or will be once the parent removes the DS."""
        keys = self._dnssec_admin.keys_of(apex)
        return None if keys is None or keys.ring.rollover_at(Stage.LEAVE) else keys

    def _stays_signed(self, apex: bytes) -> bool:
        info = self._zones.info(apex)
        if info is None or not info.signatures_id:
            return False
        if info.presigned is None:
            with suppress(SigningKeyUnusable):  # The zone is signed even if this node can't read its keys.
                return self._lasting_keys(apex) is not None
        return True

    async def _set_signing(self, apex: bytes, signed: bool) -> None:
        if signed == self._stays_signed(apex):
            return
        if signed:
            await self._dnssec_admin.secure(apex)
        else:
            await self._dnssec_admin.unsecure(apex, force=False)

    def _keys_by_tag(self, apex: bytes) -> dict[str, dict[str, object]]:
        return representations.cryptokeys(apex, self._lasting_keys(apex))

    async def keys(self, _call: Call, apex: bytes) -> object:
        return [*self._keys_by_tag(apex).values()]

    async def key(self, _call: Call, apex: bytes, tag: str) -> dict[str, object]:
        key = self._keys_by_tag(apex).get(tag)
        if key is None:
            raise HttpError(404, "not_found", "the zone has no such key")
        return key

    async def add_key(self, _call: Call, apex: bytes, body: bytes) -> object:
        policy = decode_body(body, PowerDnsKey).policy()
        if self._keys_by_tag(apex):
            raise InputError("the zone is signed already: use `aspen zone rollover` to replace its keys")
        status = await self._dnssec_admin.secure(apex, policy)
        return self._keys_by_tag(apex)[str(status.key_tag)]

    async def confirm_key(self, call: Call, apex: bytes, tag: str, body: bytes) -> None:
        key = await self.key(call, apex, tag)
        requested = decode_body(body, PowerDnsKey)
        keeps_active = requested.active in (None, key["active"])
        keeps_published = requested.published in (None, key["published"])
        if not (keeps_active and keeps_published):
            raise InputError("keys can't be switched individually: use `aspen zone rollover` or `unsecure`")

    async def delete_key(self, call: Call, apex: bytes, tag: str) -> None:
        await self.key(call, apex, tag)
        key_types = sorted(str(key["keytype"]) for key in self._keys_by_tag(apex).values())
        # Outside a rollover, a zone has either one CSK, or one KSK and one ZSK.
        is_rolling_over = key_types not in (["csk"], ["ksk", "zsk"])
        if is_rolling_over:
            raise InputError(
                "a rollover removes its old key automatically; `aspen zone unsecure` stops signing"
            )
        await self._dnssec_admin.unsecure(apex, force=False)


async def _respond(handler: Handler, call: Call, *args: object) -> object:
    """Call a handler, and format its result as PowerDNS would."""
    result = await handler(call, *args)
    if not isinstance(result, list | dict):
        return result
    headers = call.headers | {"Content-Type": JSON}
    body = representations.to_json(result).encode()
    return web.Response(body=body, status=call.route.operation.status, headers=headers)


async def _constant_response(response: object, *_: object) -> object:
    return response


def _request_author(call: Call) -> Author:
    return Author(call.caller.author_name, ChangeChannel.POWERDNS)
