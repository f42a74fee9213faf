"""The handlers of the PowerDNS-compatible API. They translate each request and call the same code as `/v1`.

All reads are linearizable. `aspen.http.server.errors` converts errors to the PowerDNS format.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from aiohttp import web

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text, relative_to
from aspen.dns.zones.record_input import RecordChange, apex_from_text
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Handler, Router
from aspen.operations import JSON, Operation
from aspen.state.zones.commands import Author, ChangeChannel
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.powerdns import operations, representations, requests
from aspen.zones.powerdns.requests import PowerDnsChanges, PowerDnsKey, PowerDnsZone, decode_body
from aspen.zones.primary.notify import NotifyRecorder
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.routes import send_zone
from aspen.zones.routes.search import ZoneSearch, readable_zones, user_rrsets
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.transfer_client import TransferClient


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
        self._dnssec_admin = dnssec_admin
        self._aliases = aliases
        self._defaults = defaults
        self._notify = notify
        self._secondary_zones = SecondaryZoneAdmin(proposer, zones, transfers)
        self._notify_recorder = NotifyRecorder(proposer, zones)
        self.zone_search = ZoneSearch(zones, aliases)
        self._author = ZoneAuthor(dnssec_admin.changes)
        self._started_s = time.monotonic()

    def add_routes(self, router: Router) -> None:
        handlers: dict[Operation, Handler] = {
            operations.VERSIONS: partial(_constant_response, [{"url": "/api/v1", "version": 1}]),
            operations.SERVERS: partial(_constant_response, [representations.SERVER]),
            operations.SERVER: partial(_constant_response, representations.SERVER),
            operations.CONFIG: partial(_constant_response, []),
            operations.STATISTICS: self.statistics,
            operations.SEARCH: self.search,
            operations.LIST: self.list_zones,
            operations.CREATE: self.create,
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
        }
        for operation, handler in handlers.items():
            router.add(
                {operation: partial(self._with_zone_access, handler) if operation.in_path else handler}
            )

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
        )
        if results.timed_out:  # The response format has no way to mark the results as incomplete.
            raise HttpError(503, "timeout", f"the search took over {limits.ZONE_SEARCH_MS // 1_000} seconds")
        return [representations.search_result(hit.zone, hit.record) for hit in results.hits]

    # --- zones --------------------------------------------------------------------------------

    async def list_zones(self, call: Call) -> object:
        await call.wait_for_consistency(self._proposer)
        name = call.query.get("zone")
        if name:
            with self._zones.reading(apex_from_text(name)) as zone:
                if zone is None or not call.caller.may_read(zone_resource(zone.apex)):
                    return []
                return [
                    representations.zone_fields(zone, signed=bool(zone.signed), catalog=self._zones.catalog())
                ]
        signed = {*self._zones.signed(), *self._zones.presigned()}
        catalog = self._zones.catalog()
        batches = Pace().batches(await readable_zones(self._zones, call.caller), limits.ZONE_SLICE)
        return [
            representations.zone_fields(summary, signed=summary.apex in signed, catalog=catalog)
            async for batch in batches
            for summary in batch
        ]

    async def show(self, call: Call, apex: bytes) -> object:
        name = call.query.get("rrset_name")
        rrset_type = call.query.get("rrset_type", "").upper()
        with self._zones.existing(apex) as zone:
            fields = representations.zone_fields(
                zone, signed=bool(zone.signed), catalog=self._zones.catalog()
            )
            fields |= representations.ZONE_DETAILS
            if not call.query.get("rrsets", True):
                return fields
            only_owner = parse_name(name, ROOT).lower() if name else None
            rrsets = user_rrsets(zone, self._aliases.in_zone(apex), only_owner)
            return await send_zone(call, apex, JSON, representations.zone_json(fields, rrsets, rrset_type))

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
        await call.wait_for_consistency(self._proposer)
        if self._zones.has(apex):
            raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} already")
        if new.is_secondary:
            await self._secondary_zones.make_secondary(apex, new.masters or (), _request_author(call))
        else:
            await self._import_records(call, apex, new, self._defaults.nameservers())
            if new.dnssec:
                await self._dnssec_admin.secure(apex)
        return await self.show(call, apex)

    async def configure(self, call: Call, apex: bytes, body: bytes) -> None:
        requested = decode_body(body, PowerDnsZone)
        with self._zones.existing(apex) as zone:
            old_primaries = zone.primaries
            signed = bool(zone.signed)
        was_secondary = bool(old_primaries)
        is_secondary = was_secondary if requested.is_secondary is None else requested.is_secondary
        primaries = (requested.masters or old_primaries) if is_secondary else ()
        if primaries != old_primaries or is_secondary != was_secondary:
            # Whoever sets the primaries can make the node connect to any address.
            call.caller.require_access(ALL_ZONES, write=True)
            if is_secondary:
                await self._secondary_zones.make_secondary(
                    apex, primaries, _request_author(call), replace=True
                )
            else:
                await self._secondary_zones.promote(apex)
        if requested.rrsets:
            await self._import_records(call, apex, requested, default_nameservers=None)
        is_signed_elsewhere = signed and apex not in self._zones.signed()
        if requested.dnssec and not is_signed_elsewhere:
            await self._dnssec_admin.secure(apex)
        elif requested.dnssec is False and signed:
            await self._dnssec_admin.unsecure(apex, force=False)

    async def _import_records(
        self, call: Call, apex: bytes, requested: PowerDnsZone, default_nameservers: Sequence[str] | None
    ) -> None:
        """Import the records in a request. `default_nameservers` is None if the zone already exists."""
        changes = await requests.to_record_changes(requested.rrsets or (), apex, changetype="REPLACE")
        check = partial(self._check_targets, apex)
        author = self._author.on_behalf_of(_request_author(call))
        text = requests.to_zone_file(requested, changes, apex, default_nameservers)
        try:
            zone_exists = default_nameservers is None
            await author.import_zone(apex, text, replace=zone_exists, allow_aliases=True, check_aliases=check)
        except ZoneError.RuleBroken as error:
            if requested.zone:
                raise
            # The client sent RRsets rather than a file, so a line number would be meaningless.
            raise InputError(str(error).removeprefix(f"line {error.line}: ")) from None

    async def change(self, call: Call, apex: bytes, body: bytes) -> None:
        aliased = {name_to_text(alias.owner) for alias in self._aliases.in_zone(apex)}
        changes = await requests.to_record_changes(decode_body(body, PowerDnsChanges).rrsets, apex, aliased)
        self._check_targets(apex, changes)
        call.caller.require_record_access(
            apex, ((parse_name(change.name, ROOT), change.type) for change in changes)
        )
        if changes:
            await self._author.on_behalf_of(_request_author(call), call.caller.require_record_access).change(
                apex, changes, large=True
            )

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

    async def retrieve(self, _call: Call, apex: bytes) -> object:
        if not self._zones.existing(apex).primaries:
            raise InputError(f"{name_to_text(apex)} is not a secondary zone")
        await self._notify_recorder.record(apex)
        return {"result": f"Added retrieval request for '{name_to_text(apex)}'"}

    # --- keys ---------------------------------------------------------------------------------

    def _keys_by_tag(self, apex: bytes) -> dict[str, dict[str, object]]:
        return representations.cryptokeys(apex, self._dnssec_admin.keys_of(apex))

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


async def _constant_response(response: object, *_: object) -> object:
    return response


def _request_author(call: Call) -> Author:
    return Author(call.caller.author_name, ChangeChannel.POWERDNS)
