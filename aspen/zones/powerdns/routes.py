"""Registers the PowerDNS-compatible API, checks access to zones, and handles the requests that read zones.

The handlers translate each request and call the same code as `/v1`. All reads are linearizable.
`aspen.http.server.errors` converts errors to the PowerDNS format.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial

import msgspec
from aiohttp import web

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.errors import HttpError, ZoneError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Handler, Router
from aspen.operations import JSON, Operation
from aspen.state.settings import LmdbSettings
from aspen.state.zones.reader import LmdbZone
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.powerdns import apex_records, operations, representations, swagger
from aspen.zones.powerdns.dnssec_routes import DnssecRoutes
from aspen.zones.powerdns.metadata_routes import MetadataRoutes
from aspen.zones.powerdns.rrset_routes import RRsetRoutes
from aspen.zones.powerdns.tsig_routes import TsigRoutes
from aspen.zones.powerdns.zone_routes import ZoneRoutes
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.routes import send_zone
from aspen.zones.routes.search import ZoneSearch, readable_zones, user_rrsets
from aspen.zones.routes.types import RecordSetView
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
        changes = dnssec_admin.changes
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._aliases = aliases
        self._notify = notify
        self._dnssec = DnssecRoutes(dnssec_admin)
        self._zone_routes = ZoneRoutes(changes, self._dnssec, transfers, aliases, defaults)
        self._rrset_routes = RRsetRoutes(changes, aliases, defaults)
        self._metadata_routes = MetadataRoutes(changes.zones, ZoneAuthor(changes))
        self._tsig_routes = TsigRoutes(changes.proposer, TsigKeys(LmdbSettings(changes.zones.store)))
        self.zone_search = ZoneSearch(changes.zones, aliases)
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
            **self._tsig_routes.handlers(),
        }
        zone_handlers: dict[Operation, Handler] = {
            operations.SHOW: self.show,
            **self._rrset_routes.handlers(),
            **self._zone_routes.handlers(),
            operations.NOTIFY: self.notify,
            operations.RECTIFY: partial(_constant_response, {"result": "Rectified"}),
            operations.EXPORT: self.export,
            **self._dnssec.handlers(),
            **self._metadata_routes.handlers(),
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

    async def list_zones(self, call: Call) -> object:
        await call.wait_for_consistency(self._proposer)
        catalog = self._zones.catalog()
        name = call.query.get("zone")
        if name:
            apex = apex_from_text(name)
            with self._zones.reading(apex) as zone:
                if zone is None or not call.caller.may_read(zone_resource(apex)):
                    return []
                return [
                    representations.zone_fields(zone, signed=self._dnssec.stays_signed(apex), catalog=catalog)
                ]
        batches = Pace().batches(await readable_zones(self._zones, call.caller), limits.ZONE_SLICE)
        return [
            representations.zone_fields(
                summary, signed=self._dnssec.stays_signed(summary.apex), catalog=catalog
            )
            async for batch in batches
            for summary in batch
        ]

    async def show(self, call: Call, apex: bytes) -> object:
        name = call.query.get("rrset_name")
        rrset_type = call.query.get("rrset_type", "").upper()
        signed = self._dnssec.stays_signed(apex)
        with self._zones.existing(apex) as zone:
            fields = representations.zone_fields(zone, signed=signed, catalog=self._zones.catalog())
            fields |= representations.zone_details(zone.settings)
            if not call.query["rrsets"]:
                return fields
            deleted = {(fields["name"], type_text) for type_text in apex_records.hidden_types(zone)}

            def if_listed(rrset: RecordSetView) -> RecordSetView | None:
                if rrset_type not in ("", rrset.type):
                    return None
                if (rrset.name, rrset.type) in deleted:  # It may still have comments.
                    return msgspec.structs.replace(rrset, data=(), disabled=(), ttl=0)
                return rrset

            only_owner = parse_name(name, ROOT).lower() if name else None
            rrsets = map(if_listed, self._rrsets(zone, only_owner))
            chunks = representations.zone_json(
                fields, rrsets, with_disabled=call.query.get("include_disabled", True)
            )
            return await send_zone(call, apex, JSON, chunks)

    async def export(self, call: Call, apex: bytes) -> web.StreamResponse:
        as_json = JSON in call.request.headers.get("Accept", "")
        with self._zones.existing(apex) as zone:
            lines = representations.export(self._rrsets(zone), as_json=as_json)
            return await send_zone(call, apex, JSON if as_json else "text/plain; charset=us-ascii", lines)

    def _rrsets(self, zone: LmdbZone, only_owner: bytes | None = None) -> Iterable[RecordSetView]:
        if zone.secondary_status and zone.secondary_status.awaits_first_transfer:
            return ()  # The zone has only placeholders.
        return user_rrsets(zone, self._aliases.in_zone(zone.apex), only_owner)

    async def create(self, call: Call, body: bytes) -> object:
        apex = await self._zone_routes.create(call, body)
        return await self.show(call, apex)

    async def notify(self, _call: Call, apex: bytes) -> object:
        self._notify(apex)
        return {"result": "Notification queued"}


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
