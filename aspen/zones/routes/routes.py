"""The `/v1/zones` routes: zones, their records, imports and exports, and DNSSEC.

A read first waits for the requested consistency level, which is linearizable by default, and is then served
from the local replica.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

import msgspec
import structlog
from aiohttp import web
from msgspec.structs import asdict

from aspen.base import limits
from aspen.base.spool import Spool
from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import Role, StoredKey
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.acl import acl_warnings
from aspen.dns.zones.record_input import apex_from_text, zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import HttpError, ZoneError
from aspen.http.audit_notes import record_note
from aspen.http.permissions import ALL_ZONES, closest_known_zone, zone_resource
from aspen.http.server.reply import Response
from aspen.http.server.request import bad_query, freshness_headers
from aspen.http.server.routing import Call, Caller, Handler, Router
from aspen.operations import Operation, Permission, bulk
from aspen.operations import zones as operations
from aspen.operations.dnssec_types import ImportedKeys, KeyImport, KeyList, SigningStatus, SigningStep
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import NewZone
from aspen.operations.zone_types import (
    AllZoneSettings,
    CatalogPrimaries,
    ImportList,
    ImportProgress,
    Primaries,
    RecordChanges,
    RecordList,
    RecordsChanged,
    SecondaryDetails,
    SettingsChange,
    ZoneChecked,
    ZoneDeleted,
    ZoneDetails,
    ZoneImported,
    ZoneList,
    ZoneProgress,
)
from aspen.state.audit.actor import allow_publishing
from aspen.state.audit.commands import DNSSEC, Note
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.reader import LmdbZone, LmdbZones, SecondaryZone, ZoneSummary
from aspen.state.zones.tables import ZoneCounters
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.state.zones.variant_reader import VariantZone, in_view, zones_in_view
from aspen.zones.admin import ImportOptions, ZoneAdmin
from aspen.zones.aliases.reader import Aliases
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.importing import ImportResult, resume_import
from aspen.zones.review.change import with_names
from aspen.zones.review.overdue_check import check_overdue
from aspen.zones.review.zone_check import ZoneChecker
from aspen.zones.routes.callers import reader_for, user_for
from aspen.zones.routes.history import HistoryRoutes
from aspen.zones.routes.listing import RecordListing
from aspen.zones.routes.paths import ZONE_READERS
from aspen.zones.routes.reverse import ReverseRoutes
from aspen.zones.routes.search import readable_names
from aspen.zones.routes.variants import match_client
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.catalog_admin import CatalogAdmin
from aspen.zones.secondary.catalog_state import ConsumedCatalogs
from aspen.zones.secondary.transfer_client import TransferClient, parse_primary
from aspen.zones.signing.previous_nsec3 import inherit_nsec3param
from aspen.zones.user_zone import export_zone, read_owner, read_user_type
from aspen.zones.variants.stage import require_view

log = structlog.get_logger("aspen.http")

# An export yields to the event loop after `ZONE_EXPORT_LINES` lines, or once they have this total length.
ZONE_EXPORT_CHARS: Final = 65_536


class ZoneRoutes:
    def __init__(
        self,
        proposer: Proposer,
        zones: LmdbZones,
        keys: TsigKeys,
        transfers: TransferClient,
        dnssec_admin: DnssecAdmin,
        aliases: Aliases,
    ) -> None:
        self._proposer = proposer
        self._zones = zones
        self._keys = keys
        self._transfers = transfers
        self._aliases = aliases
        self._changes = dnssec_admin.changes
        self._checker = ZoneChecker(zones, aliases, self._changes.origins, self._changes.now_s)
        self._secondary_zones = SecondaryZoneAdmin(self._changes, transfers)
        self._catalog_admin = CatalogAdmin(self._changes, self._secondary_zones)
        self._consumed_catalogs = ConsumedCatalogs(proposer, zones)
        self._dnssec_admin = dnssec_admin

    def add_routes(self, router: Router) -> None:
        ReverseRoutes(self._proposer, self._zones, ZoneEditor(self._changes)).add_routes(router)
        history = HistoryRoutes(self._changes, self._admin_for)
        also_for_variants: dict[Operation, Handler] = {
            operations.SHOW: self.show,
            operations.DELETE: self.delete,
            operations.RECORDS: self.records,
            operations.CHANGE: self.change,
            operations.IMPORTS: self.imports,
            operations.IMPORT: self.import_zone,
            operations.EXPORT: self.export,
            operations.CHECK: self.check,
            operations.HISTORY: history.history,
            operations.UNDO: history.undo,
        }
        handlers: dict[Operation, Handler] = {
            operations.LIST: self.list_zones,
            operations.CREATE: self.create,
            **{operation: partial(self._guard_view, each) for operation, each in also_for_variants.items()},
            operations.CONFIGURE: self.configure,
            bulk.COPY: self.create_copy,
            operations.MAKE_SECONDARY: self.make_secondary,
            operations.PROMOTE_SECONDARY: self.promote,
            operations.RETRANSFER: self.retransfer,
            operations.CONSUME_CATALOG: self.consume_catalog,
            operations.STOP_CONSUMING: self.stop_consuming,
            operations.CONFIRM_REMOVALS: self.confirm_removals,
            operations.CATALOG: self.create_catalog,
            operations.DNSSEC: self.dnssec,
            operations.SECURE: self.secure,
            operations.UNSECURE: self.unsecure,
            operations.SIGNING_KEYS: self.signing_keys,
            operations.IMPORT_KEYS: self.import_keys,
        }
        for operation, handler in handlers.items():
            changes_zone = (
                operation.right in (Permission.ZONE, Permission.RECORDS) and operation.method != "GET"
            )
            router.add(
                {operation: partial(self._guard_catalog, handler) if changes_zone else handler}, ZONE_READERS
            )

    async def _guard_view(self, handler: Handler, call: Call, name: ZoneName, *body: object) -> object:
        """Call `handler`, unless `name` refers to a view that doesn't exist."""
        try:
            require_view(self._zones, *name)
        except ZoneError.NotFound:  # The view may be so new that this replica doesn't have it yet.
            await self._proposer.barrier(Consistency.CONSISTENT)
            require_view(self._zones, *name)
        return await handler(call, name, *body)

    def _admin_for(self, call: Call) -> ZoneAdmin:
        is_dry_run = call.route.operation.is_dry_run
        return ZoneAdmin(self._changes, user_for(call.caller), self._aliases, is_dry_run=is_dry_run)

    def _read(self, name: ZoneName) -> LmdbZone:
        return in_view(self._zones.existing(name.apex), name.view)

    async def _guard_catalog(
        self, handler: Handler, call: Call, zone: bytes | ZoneName, *body: object
    ) -> object:
        """Call `handler`, but require write permission for all zones if `zone` is the catalog zone."""
        apex = zone.apex if isinstance(zone, ZoneName) else zone
        # Protect the catalog's name even if the catalog zone has been deleted.
        if apex == self._zones.catalog(existing=False):
            # The catalog's settings and records affect all zones and their secondaries.
            call.caller.require_access(ALL_ZONES, write=True)
        return await handler(call, zone, *body)

    # --- zones --------------------------------------------------------------------------------

    async def list_zones(self, call: Call) -> ZoneList:
        query = call.query
        limit = query["limit"]
        after = apex_from_text(query["after"]) if "after" in query else None
        await call.wait_for_consistency(self._proposer)
        if "for" in query:  # Return only the closest zone that encloses this name.
            name, view_name = zone_name_from_text(query["for"])
            zones = zones_in_view(self._zones, view_name)
            apex = closest_known_zone(call.caller, self._zones, name, view_name)
            if apex is None:
                return ZoneList((), more=False)
            call.caller.require_access(zone_resource(apex, view_name), write=False)
            require_view(zones, apex, view_name)
            with zones.existing(apex) as zone:
                return ZoneList((self._zone_details(zone, call.caller),), more=False)
        presigned = self._zones.presigned()
        catalog = self._zones.catalog()
        signed = {*self._zones.signed(), *presigned}
        listed: list[ZoneDetails] = []
        pace = Pace()
        more = True
        while more and len(listed) < limit:
            with pace:
                count = min(limit - len(listed), limits.ZONE_SLICE)
                summaries = self._zones.summaries(after, count + 1)
                more = len(summaries) > count
                for summary in summaries[:count]:
                    details = self._listed_details(
                        zone=summary,
                        counters=summary,  # A summary includes the zone's counters.
                        catalog=catalog,
                        signed=summary.apex in signed,
                        presigned=summary.apex in presigned,
                    )
                    listed.append(details)
                    after = summary.apex
            await pace.throttle()
        return ZoneList(tuple(listed), more)

    async def create(self, call: Call, new: NewZone) -> ZoneDetails:
        outcome = await self._admin_for(call).create(new)
        return self._zone_response(call, apex_from_text(new.name), outcome.warnings)

    async def show(self, call: Call, name: ZoneName) -> ZoneDetails:
        await call.wait_for_consistency(self._proposer)
        with self._read(name) as zone:
            return self._zone_details(zone, call.caller)

    async def configure(self, call: Call, apex: bytes, change: SettingsChange) -> ZoneDetails:
        if "notify" in change.settings:
            # Whoever sets `notify` can make the node send messages to any address and use any TSIG key.
            call.caller.require_access(ALL_ZONES, write=True)
        _, findings = await self._admin_for(call).configure(apex, change.settings)
        return self._zone_response(call, apex, findings)

    async def delete(self, call: Call, name: ZoneName) -> ZoneDeleted:
        outcome = await self._admin_for(call).delete(name)
        result = outcome.result
        return ZoneDeleted(str(name), result.serial, result.changed, outcome.warnings, outcome.variants)

    # --- records ------------------------------------------------------------------------------

    async def records(self, call: Call, name: ZoneName) -> RecordList:
        query = call.query
        differences = _wants_differences(call, name)
        rrtype = read_user_type(query["type"]) if "type" in query else None
        owner = read_owner(query["name"], name.apex) if "name" in query else None
        after = read_owner(query["after"], name.apex) if "after" in query else None
        await call.wait_for_consistency(self._proposer)
        with self._read(name) as zone:
            listing = RecordListing(zone, rrtype, inactive=query["inactive"], differences=differences)
            return await listing.page(owner, after, query["limit"])

    async def change(self, call: Call, name: ZoneName, body: RecordChanges) -> RecordsChanged:
        apex = name.apex
        rrsets = ((read_owner(change.name, apex), change.type) for change in body.changes)
        call.caller.require_record_access(apex, rrsets, name.view)
        if body.publish:
            allow_publishing()
        outcome = await self._admin_for(call).change(name, body.changes, ptr=body.ptr)
        result = outcome.result
        ptr = outcome.ptr if body.ptr else msgspec.UNSET
        return RecordsChanged(
            str(name), result.serial, result.changed, outcome.lookups, ptr, outcome.warnings
        )

    # --- whole zones --------------------------------------------------------------------------

    async def imports(self, call: Call, name: ZoneName) -> ImportList:
        """Report the progress of a zone's imports, on all nodes, and of its transfers to this node."""
        apex = name.apex
        progress = [ImportProgress(stage.records, stage.next_sequence) for stage in self._zones.imports(apex)]
        received = self._transfers.progress(apex)
        current = self._changes.signing.jobs.progress(apex)
        if current is None and progress:  # A transfer is stored only after it has arrived completely.
            stored = sum(stage.records for stage in progress)
            current = ZoneProgress("storing", stored, max(received, default=None))
        elif current is None and received:
            current = ZoneProgress("receiving", max(received))
        progress += [ImportProgress(records) for records in received]
        call.headers = freshness_headers(self._proposer) | call.headers
        return ImportList(tuple(progress), current or msgspec.UNSET)

    async def import_zone(self, call: Call, name: ZoneName) -> ZoneImported:
        query = call.query
        options = _import_options(call)
        if (earlier := await resume_import(self._changes, name.apex)) is not None:
            return ZoneImported(str(name), earlier.serial, earlier.changed)
        admin = self._admin_for(call)
        if "from" in query:
            async with self._transfers.transfer(name.apex, parse_primary(query["from"])) as transfer:
                return _import_response(name, await admin.transfer(name, transfer.batches(), options))
        chunks = call.upload
        assert chunks is not None  # for the type checker
        try:
            result = await admin.import_zone(name, chunks, options, disabled=query["disabled"])
        except ZoneError:
            # Drain the body. A client that is still sending would otherwise never read the error.
            async for _ in chunks:
                pass
            raise
        return _import_response(name, result)

    async def create_copy(self, call: Call, apex: bytes) -> ZoneImported:
        source = zone_name_from_text(call.query["source"])
        call.caller.require_access(zone_resource(*source), write=False)
        if (earlier := await self._changes.resume(apex)) is not None:
            await inherit_nsec3param(self._proposer, self._zones, apex, source.apex)
            return ZoneImported(name_to_text(apex), earlier.serial, earlier.changed)
        result = await self._admin_for(call).copy(source, apex, keep_targets=call.query["keep_targets"])
        return _import_response(ZoneName(apex), result)

    async def make_secondary(self, call: Call, apex: bytes, body: Primaries) -> ZoneDetails:
        findings = await self._admin_for(call).make_secondary(
            self._secondary_zones, apex, body.primaries, replace=body.replace, settings=body.settings
        )
        return self._zone_response(call, apex, findings)

    async def promote(self, call: Call, apex: bytes) -> ZoneDetails:
        await self._secondary_zones.promote(apex)
        return self._zone_response(call, apex)

    async def retransfer(self, call: Call, apex: bytes) -> ZoneDetails:
        await self._secondary_zones.retransfer(apex, user_for(call.caller).author)
        return self._zone_response(call, apex)

    async def consume_catalog(self, call: Call, apex: bytes, body: CatalogPrimaries) -> ZoneDetails:
        await self._catalog_admin.consume(apex, body.primaries, user_for(call.caller).author, body.query_acl)
        warnings = await self._catalog_admin.warnings(apex)
        details = self._zone_response(call, apex)
        return msgspec.structs.replace(details, warnings=(*details.warnings, *warnings))

    async def stop_consuming(self, call: Call, apex: bytes) -> ZoneDetails:
        await self._catalog_admin.stop(apex)
        return self._zone_response(call, apex)

    async def confirm_removals(self, call: Call, apex: bytes) -> ZoneDetails:
        await self._catalog_admin.confirm_removals(apex)
        return self._zone_response(call, apex)

    async def create_catalog(self, call: Call, apex: bytes, body: SettingsChange) -> ZoneDetails:
        findings = await self._admin_for(call).create_catalog(apex, body.settings)
        return self._zone_response(call, apex, findings)

    async def export(self, call: Call, name: ZoneName) -> Response:
        differences = _wants_differences(call, name)
        await call.wait_for_consistency(self._proposer)
        with self._read(name) as shown:
            call.headers["Aspen-Zone-Serial"] = str(shown.serial)
            zone = shown.own if differences and isinstance(shown, VariantZone) else shown
            lines = export_zone(zone, differences=differences)
            # Only comments need more than ASCII.
            charset = "utf-8" if zone.annotation_revision else "us-ascii"
            media_type = f"{operations.ZONE_FILE_MEDIA_TYPE}; charset={charset}"
            return await send_zone(call, shown, media_type, lines)

    async def check(self, call: Call, zone_name: ZoneName) -> ZoneChecked:
        apex = zone_name.apex
        query = call.query
        name = read_owner(query["name"], apex) if "name" in query else None
        if "as" in query and zone_name.view:
            raise bad_query(
                f"`as` selects the view itself, so it applies only to the zone {name_to_text(apex)}"
            )
        if query.get("overdue") and query.keys() & {"name", "as"}:
            raise bad_query("`overdue` can't be combined with `name` or `as`")
        await call.wait_for_consistency(self._proposer)
        if query.get("overdue"):
            return await check_overdue(self._zones, self._aliases, zone_name, reader_for(call.caller))
        match = None
        variants: tuple[str, ...] = ()
        with self._zones.existing(apex) as zone:
            if "as" in query:
                match = match_client(
                    self._aliases.settings, zone, _readable_views(zone, call.caller), query["as"]
                )
            elif not zone_name.view:
                variants = tuple(str(ZoneName(apex, view)) for view in _readable_views(zone, call.caller))
        checked = await self._checker.check(
            zone_name if match is None else ZoneName(apex, match.view),
            name,
            reader_for(call.caller),
            call.stop_if_abandoned,
            signatures=query["signatures"],
        )
        if match is None:
            return msgspec.structs.replace(checked, unchecked_variants=variants or msgspec.UNSET)
        return msgspec.structs.replace(checked, network=match.network)

    # --- signing ------------------------------------------------------------------------------

    async def dnssec(self, call: Call, apex: bytes) -> SigningStatus:
        await call.wait_for_consistency(self._proposer)
        return await self._dnssec_admin.status(apex)

    async def secure(self, call: Call, apex: bytes, body: SigningStep) -> SigningStatus:
        if body.step == "rollover":
            return await self._dnssec_admin.roll_over(apex, Role[body.role.upper()])
        if body.step == "check-parent":
            return await self._dnssec_admin.check_parent(apex)
        if body.step == "resume":
            return await self._dnssec_admin.resume(apex, body.policy)
        if body.step == "ds-seen":
            return await self._dnssec_admin.ds_seen(apex)
        if body.step == "key-seen":
            return await self._dnssec_admin.key_seen(apex)
        return await self._dnssec_admin.secure(apex, body.policy)

    async def unsecure(self, call: Call, apex: bytes) -> SigningStatus:
        return await self._dnssec_admin.unsecure(apex, force=call.query["force"])

    async def signing_keys(self, call: Call, apex: bytes) -> KeyList:
        private = call.query["private"]
        if private and call.caller.is_scoped:
            raise HttpError(403, "no_right", "a token with limited permissions may not read private keys")
        await call.wait_for_consistency(self._proposer)
        keys = self._dnssec_admin.list_keys(apex, private=private)
        if private and keys:
            await record_note(self._proposer, Note(DNSSEC, "keys_exported", apex=apex))
        return KeyList(keys)

    async def import_keys(self, call: Call, apex: bytes, body: KeyImport) -> ImportedKeys:
        keys = [StoredKey(key.private_key, key.algorithm, Role[key.role.upper()]) for key in body.keys]
        return await self._dnssec_admin.import_keys(apex, keys)

    # --- responses ----------------------------------------------------------------------------

    def _zone_response(self, call: Call, apex: bytes, findings: Iterable[ZoneFinding] = ()) -> ZoneDetails:
        call.headers = freshness_headers(self._proposer) | call.headers
        with self._zones.existing(apex) as zone:
            details = self._zone_details(zone, call.caller)
        return msgspec.structs.replace(details, warnings=details.warnings + with_names(findings, apex))

    def _zone_details(self, zone: LmdbZone, caller: Caller) -> ZoneDetails:
        signed = zone.signed is not None
        presigned = zone.presigned is not None
        details = self._listed_details(
            zone, zone.counters(), self._zones.catalog(), signed=signed, presigned=presigned
        )
        if isinstance(zone, VariantZone):
            name = str(ZoneName(zone.apex, zone.view))
            details = msgspec.structs.replace(
                details, name=name, records=zone.record_count(), view=zone.view, exists=zone.exists
            )
        return msgspec.structs.replace(
            details,
            variants=_readable_views(zone, caller) or msgspec.UNSET,
            annotation_revision=zone.annotation_revision or msgspec.UNSET,
            expires_at_ms=zone.expires_at_ms or msgspec.UNSET,
        )

    def _listed_details(
        self,
        zone: LmdbZone | ZoneSummary,
        counters: ZoneCounters | ZoneSummary,
        catalog: bytes | None,
        *,
        signed: bool,
        presigned: bool,
    ) -> ZoneDetails:
        name = name_to_text(zone.apex)
        details = ZoneDetails(
            name,
            counters.serial,
            counters.records,
            counters.changed_at_ms,
            AllZoneSettings(**asdict(zone.settings)),
            self._keys.missing(zone.settings),
            signed,
            _secondary_details(zone.secondary_status),
            presigned,
            zone.apex == catalog,
            acl_warnings(name, zone.settings),
            variants=tuple(variant.view for variant in zone.variants) or msgspec.UNSET,
        )
        consumer = self._consumed_catalogs.status(zone.zone_id) or msgspec.UNSET
        return msgspec.structs.replace(
            details, consumer=consumer, member_of=self._member_of(zone.secondary_status) or msgspec.UNSET
        )

    def _member_of(self, zone: SecondaryZone | None) -> str | None:
        """Return the name of the catalog that manages a zone, if that catalog is still consumed."""
        catalog = None if zone is None else self._consumed_catalogs.owner_of(zone)
        return None if catalog is None else name_to_text(catalog)


def _readable_views(zone: LmdbZone, caller: Caller) -> tuple[str, ...]:
    return tuple(name.view for name in readable_names(zone, caller) if name.view)


def _secondary_details(zone: SecondaryZone | None) -> SecondaryDetails | None:
    if zone is None:
        return None
    state = zone.state
    return SecondaryDetails(
        zone.primaries, state.refreshed_at_ms, zone.expired, state.error, state.failed_at_ms
    )


async def send_zone(call: Call, zone: LmdbZone, media_type: str, chunks: Iterable[str]) -> Response:
    """Stream a text response of any length, and close `zone` as soon as `chunks` has been read from it."""
    headers = call.headers | {"Content-Type": media_type}
    response = web.StreamResponse(status=call.route.operation.status, headers=headers)
    await response.prepare(call.request.for_streaming)
    name = name_to_text(zone.apex)
    spool = Spool(
        _encode_parts(iter(() if call.request.method == "HEAD" else chunks)),
        zone.data_dir,
        release=zone.close,
        on_no_space=lambda reason: log.warning("zone_export_not_spooled", zone=name, reason=reason),
    )
    try:
        with closing(spool):
            while (part := await spool.take()) is not None:
                await response.write(part)
    except Exception as error:  # The client stopped reading, or the store failed.
        # Abort the connection, so that a partial zone can't be mistaken for a complete one.
        log.warning("zone_export_aborted", zone=name, error=repr(error))
        call.request.exchange.abort()
        return response
    await response.write_eof()
    return response


def _encode_parts(chunks: Iterator[str]) -> Iterator[bytes]:
    """Join `chunks` into parts that are worth a system call. Yield b"" while a part is incomplete."""
    part = bytearray()
    while batch := _next_batch(chunks):
        part += "".join(batch).encode()
        if len(part) < ZONE_EXPORT_CHARS:
            yield b""
        else:
            yield bytes(part)
            part.clear()
    if part:
        yield bytes(part)


def _next_batch(chunks: Iterator[str]) -> list[str]:
    batch = []
    length = 0
    for chunk in islice(chunks, limits.ZONE_EXPORT_LINES):
        batch.append(chunk)
        length += len(chunk)
        if length >= ZONE_EXPORT_CHARS:
            break
    return batch


def _wants_differences(call: Call, name: ZoneName) -> bool:
    differences: bool = call.query["differences"]
    if differences and not name.view:
        raise bad_query(f"differences applies only to a variant, such as {ZoneName(name.apex, 'internal')}")
    return differences


def _import_options(call: Call) -> ImportOptions:
    query = call.query
    if query["drop_dnssec"] and query["presigned"]:
        raise bad_query("drop_dnssec and presigned exclude each other")
    if query["disabled"] and (query["replace"] or "from" in query):
        raise bad_query("disabled requires replace=false and a zone file")
    return ImportOptions(
        replace=query["replace"],
        drop_dnssec=query["drop_dnssec"],
        presigned=query["presigned"],
        views=query["views"].split(",") if "views" in query else (),
    )


def _import_response(name: ZoneName, result: ImportResult) -> ZoneImported:
    return ZoneImported(str(name), result.serial, result.changed, result.warnings, result.scope)
