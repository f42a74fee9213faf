"""Registers the PowerDNS-compatible API, checks access to zones, and handles the requests that read zones.

The handlers translate each request and call the same code as `/v1`. All reads are linearizable.
`aspen.http.server.errors` converts errors to the PowerDNS format.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.export_marker import export_marker
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import HttpError, InputError, ViewError, ZoneError
from aspen.http.ignored import IgnoredInputLog
from aspen.http.permissions import ALL_ZONES, may_read_some_variant, zone_resource
from aspen.http.server.reply import Reply, Response
from aspen.http.server.request import unquote_text
from aspen.http.server.routing import Call, Handler, PathReaders, Router
from aspen.operations import JSON, Operation
from aspen.operations.zone_types import UserRRset
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.settings import LmdbSettings
from aspen.state.store.available_memory import available_bytes
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, ZoneSummary
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.state.zones.variant_reader import in_view
from aspen.zones.aliases.reader import Aliases
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.views import ViewAdmin
from aspen.zones.powerdns import apex_records, operations, representations, swagger
from aspen.zones.powerdns.dnssec_routes import DnssecRoutes
from aspen.zones.powerdns.metadata_routes import MetadataRoutes
from aspen.zones.powerdns.representations import parse_zone_id
from aspen.zones.powerdns.requests import PowerDnsZone, decode_body
from aspen.zones.powerdns.rrset_routes import RRsetRoutes
from aspen.zones.powerdns.tsig_routes import TsigRoutes
from aspen.zones.powerdns.variant_routes import VariantRoutes
from aspen.zones.powerdns.view_routes import ViewRoutes
from aspen.zones.powerdns.zone_fields import decode_zone
from aspen.zones.powerdns.zone_routes import ZoneRoutes
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.paths import view_from_path
from aspen.zones.routes.routes import send_zone
from aspen.zones.routes.search import ZoneSearch, all_zones, readable_names
from aspen.zones.secondary.transfer_client import TransferClient
from aspen.zones.user_zone import UserZone

_PATH_READERS: Final[PathReaders] = {
    operations.ZONE_ID: parse_zone_id,
    operations.VIEW_NAME: view_from_path,
    operations.KEY_TAG: unquote_text,
    operations.METADATA_KIND: str,
    operations.KEY_NAME: str,
    operations.NETWORK_ADDRESS: str,
    operations.PREFIX_LENGTH: str,
}

_RECORD_OPERATIONS: Final = (operations.CHANGE, operations.NOTIFY, operations.RECTIFY)
"""The writes that require only the permission to change some records. PowerDNS clients send NOTIFY and
RECTIFY after each change."""


class PowerDnsRoutes:
    def __init__(
        self,
        dnssec_admin: DnssecAdmin,
        transfers: TransferClient,
        aliases: Aliases,
        defaults: ZoneDefaults,
        views: ViewAdmin,
        notify: Callable[[bytes], None],
    ) -> None:
        """`notify` sends NOTIFY to the secondaries of a zone."""
        changes = dnssec_admin.changes
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._delegations = changes.delegations
        self._notify = notify
        ignored_log = IgnoredInputLog("powerdns")
        self._dnssec = DnssecRoutes(dnssec_admin, ignored_log)
        self._zone_routes = ZoneRoutes(changes, self._dnssec, transfers, aliases, defaults, ignored_log)
        self._rrset_routes = RRsetRoutes(changes, aliases, defaults, ignored_log)
        self._views = views
        self._variant_routes = VariantRoutes(changes, views, self._dnssec, aliases, ignored_log)
        self._view_routes = ViewRoutes(changes.proposer, views, self._variant_routes)
        self._metadata_routes = MetadataRoutes(changes.zones, ZoneEditor(changes), self._dnssec)
        self._tsig_routes = TsigRoutes(changes.proposer, TsigKeys(LmdbSettings(changes.zones.store)))
        self.zone_search = ZoneSearch(changes.zones)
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
            **self._view_routes.handlers(),
            operations.IN_VIEW[operations.SERVER]: self.view_server,
            operations.IN_VIEW[operations.CONFIG]: partial(_constant_response, []),
            operations.IN_VIEW[operations.LIST]: self.list_zones,
        }
        apex_handlers = (
            self._zone_routes.handlers() | self._dnssec.handlers() | self._metadata_routes.handlers()
        )
        zone_handlers: dict[Operation, Handler] = {
            operations.SHOW: self.show,
            operations.CHANGE: self._rrset_routes.change,
            operations.NOTIFY: self.notify,
            operations.RECTIFY: partial(_constant_response, {"result": "Rectified"}),
            operations.EXPORT: self.export,
            **{operation: partial(self._with_apex, handler) for operation, handler in apex_handlers.items()},
        }
        for operation, handler in zone_handlers.items():
            guarded = partial(self._with_zone_access, operation, handler)
            server_handlers[operation] = guarded
            if operation in operations.IN_VIEW:
                server_handlers[operations.IN_VIEW[operation]] = partial(_with_server_view, guarded)
        for operation, handler in server_handlers.items():
            router.add({operation: partial(_respond, handler)}, _PATH_READERS)

    async def _with_zone_access(
        self, operation: Operation, handler: Handler, call: Call, name: ZoneName, *args: object
    ) -> object:
        """Check that the zone or variant exists and that the caller may access it, then call the handler."""
        await call.wait_for_consistency(self._proposer)
        if has_taken_effect():  # An interrupted attempt may have deleted the zone, but not its delegations.
            await self._delegations.repair([name.apex])
        if not name.view:
            exists = self._zones.has(name.apex)
        elif operation is operations.CHANGE or _is_on_view_server(call):
            exists = self._variant_routes.can_exist(name)
        else:
            exists = self._variant_routes.exists(name)
        if not (exists and call.caller.may_read(zone_resource(name.apex, name.view))):
            raise ZoneError.NotFound(f"there is no zone {name}")
        if operation.method != "GET":
            if operation in _RECORD_OPERATIONS:
                call.caller.require_record_access(name.apex, (), name.view)
            else:
                call.caller.require_access(zone_resource(name.apex, name.view), write=True)
            if name.apex == self._zones.catalog():  # The catalog affects all zones and their secondaries.
                call.caller.require_access(ALL_ZONES, write=True)
        return await handler(call, name, *args)

    async def _with_apex(self, handler: Handler, call: Call, name: ZoneName, *args: Any) -> object:
        """Call a handler that knows only zones. A variant can read its zone's keys and metadata."""
        operation = call.route.operation
        if not name.view:
            return await handler(call, name.apex, *args)
        if operation is operations.CONFIGURE:
            await self._variant_routes.configure(call, name, *args)
            return None
        if operation is operations.DELETE:
            await self._variant_routes.delete(call, name)
            return None
        if operation.method != "GET":
            raise InputError(f"this applies to the zone {name_to_text(name.apex)}, not to its variants")
        call.caller.require_access(zone_resource(name.apex), write=False)
        return await handler(call, name.apex, *args)

    async def view_server(self, call: Call, view: str) -> object:
        await call.wait_for_consistency(self._proposer)
        self._require_view(call, view)
        return representations.view_server(view)

    def _require_view(self, call: Call, view: str) -> None:
        if not may_read_some_variant(call.caller):
            raise ViewError.NotFound(f"there is no view {view}")
        self._views.existing(view)

    async def statistics(self, _call: Call) -> object:
        uptime_s = int(time.monotonic() - self._started_s)
        return [{"name": "uptime", "type": "StatisticItem", "value": str(uptime_s)}]

    async def search(self, call: Call) -> object:
        await call.wait_for_consistency(self._proposer)
        limit = min(call.query["max"], limits.ZONE_SEARCH_RESULTS)
        object_type = call.query["object_type"]
        max_bytes = max(limits.ZONE_SEARCH_BYTES, int(available_bytes() * limits.ZONE_SEARCH_MEMORY_SHARE))
        results = await self.zone_search.find(
            call.caller,
            call.query["q"],
            limit,
            max_bytes=max_bytes,
            zones=object_type in ("all", "zone"),
            records=object_type in ("all", "record"),
            comments=object_type in ("all", "comment"),
        )
        if results.timed_out:  # The response format has no way to mark the results as incomplete.
            raise HttpError(503, "timeout", f"the search took over {limits.ZONE_SEARCH_MS // 1_000} seconds")
        if results.too_large:
            raise InputError(
                f"the results exceed the {max_bytes >> 20} MiB that this node has memory for: "
                f"narrow the search, or set max to {len(results.hits)}"
            )
        return [representations.search_result(hit.zone, hit.record) for hit in results.hits]

    async def list_zones(self, call: Call, view: str = "") -> object:
        """List the zones and their variants or, on a view's server, the zones as that view sees them."""
        await call.wait_for_consistency(self._proposer)
        if view:
            self._require_view(call, view)
        catalog = self._zones.catalog()
        audiences = Audiences(self._zones)

        def entries(zone: LmdbZone | ZoneSummary, only: ZoneName | None = None) -> list[dict[str, object]]:
            if audiences.is_absent_from(zone.settings, view):
                return []
            names = readable_names(zone, call.caller, [view] if view else None)
            return [self._zone_fields(call, zone, name, catalog) for name in names if only in (None, name)]

        if text := call.query.get("zone"):
            wanted = zone_name_from_text(text)
            with self._zones.reading(wanted.apex) as zone:
                return [] if zone is None else entries(zone, ZoneName(wanted.apex, wanted.view or view))
        batches = Pace().batches(await all_zones(self._zones), limits.ZONE_SLICE)
        return [entry async for batch in batches for summary in batch for entry in entries(summary)]

    def _zone_fields(
        self, call: Call, zone: LmdbZone | ZoneSummary, name: ZoneName, catalog: bytes | None
    ) -> dict[str, object]:
        fields = representations.zone_fields(
            zone, signed=self._dnssec.stays_signed(name.apex), catalog=catalog
        )
        return fields | representations.zone_identity(name, on_view_server=_is_on_view_server(call))

    async def show(self, call: Call, zone_name: ZoneName) -> object:
        apex = zone_name.apex
        name = call.query.get("rrset_name")
        rrset_type = call.query.get("rrset_type", "").upper()
        with self._zones.existing(apex) as base:
            zone = in_view(base, zone_name.view)
            fields = self._zone_fields(call, base, zone_name, self._zones.catalog())
            fields |= representations.zone_details(zone.settings, self._dnssec.nsec3param(apex))
            if not call.query["rrsets"]:
                return fields
            hidden_types = apex_records.hidden_types(base)
            if zone_name.view:
                hidden_types.discard("NS")  # A client must be able to read the variant's own NS records.
            deleted = {(name_to_text(apex), type_text) for type_text in hidden_types}

            def if_listed(rrset: UserRRset) -> UserRRset | None:
                if rrset_type not in ("", rrset.type):
                    return None
                if (rrset.name, rrset.type) in deleted:  # It may still have comments.
                    return msgspec.structs.replace(rrset, data=(), disabled=(), ttl=0)
                return rrset

            only_owner = parse_name(name, ROOT).lower() if name else None
            rrsets = map(if_listed, self._rrsets(zone, only_owner))
            chunks = representations.zone_json(
                zone, fields, rrsets, with_disabled=call.query.get("include_disabled", True)
            )
            return await send_zone(call, base, JSON, chunks)

    async def export(self, call: Call, name: ZoneName) -> Response:
        apex = name.apex
        as_json = JSON in call.request.headers.get("Accept", "")
        with self._zones.existing(apex) as zone:
            marker = export_marker(zone.settings, name.view)
            lines = representations.export(self._rrsets(in_view(zone, name.view)), marker, as_json=as_json)
            return await send_zone(call, zone, JSON if as_json else "text/plain; charset=us-ascii", lines)

    def _rrsets(self, zone: LmdbZone, only_owner: bytes | None = None) -> Iterable[UserRRset]:
        if zone.secondary_status and zone.secondary_status.awaits_first_transfer:
            return ()  # The zone has only placeholders.
        return UserZone(zone).rrsets(only_owner)

    async def create(self, call: Call, body: bytes) -> object:
        ignored: list[str] = []
        new = decode_zone(body, ignored)
        name = zone_name_from_text(new.name) if new.name else None
        if name is not None and name.view:
            await call.wait_for_consistency(self._proposer)
            await self._variant_routes.create(call, name, decode_body(body, PowerDnsZone))
        else:
            name = ZoneName(await self._zone_routes.create(call, new, ignored))
        return await self.show(call, name)

    async def notify(self, _call: Call, name: ZoneName) -> object:
        self._notify(name.apex)
        return {"result": "Notification queued"}


def _is_on_view_server(call: Call) -> bool:
    return call.route.operation in operations.IN_VIEW.values()


async def _with_server_view(handler: Handler, call: Call, view: str, name: ZoneName, *args: object) -> object:
    """Call a handler with the variant that a zone's name stands for on a view's server."""
    if name.view:
        raise InputError(f"the server ID has already selected a view: write {name_to_text(name.apex)}")
    return await handler(call, ZoneName(name.apex, view), *args)


async def _respond(handler: Handler, call: Call, *args: object) -> object:
    """Call a handler, and format its result as PowerDNS would."""
    result = await handler(call, *args)
    if not isinstance(result, list | dict):
        return result
    headers = call.headers | {"Content-Type": JSON}
    body = representations.to_json(result).encode()
    return Reply(body=body, status=call.route.operation.status, headers=headers)


async def _constant_response(response: object, *_: object) -> object:
    return response
