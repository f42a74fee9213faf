"""The routes under `/v1/queries`. They turn a request and its permissions into a `Selection`.

Everything that they read comes from the local replica, so they work without a leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

import lmdb
from msgspec.structs import replace

from aspen.base import limits
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName, check_view_name
from aspen.errors import ControlPlaneError, FieldError, StorageError, ViewError, ZoneError
from aspen.http.permissions import ALL_ZONES, granted_zones, zone_resource
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Caller, Router
from aspen.http.server.sse import EventStream, encode_event
from aspen.http.server.stall_guard import StallGuard
from aspen.nameserver.queries.client_names import ClientNames
from aspen.nameserver.queries.cluster import ClusterWatch, Members, gather_top
from aspen.nameserver.queries.core.summary import Grant, Reader, Selection, WatchFilter
from aspen.nameserver.queries.exchange import Exchange, Summarize
from aspen.nameserver.queries.slots import Slots
from aspen.nameserver.queries.watches import check_filter
from aspen.operations import queries as operations
from aspen.operations.queries import QueryEvent, TopQueries
from aspen.state.ports import Proposer, require_data
from aspen.state.settings import LmdbSettings
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS


@dataclass
class QueryRoutes:
    proposer: Proposer
    settings: LmdbSettings
    zones: LmdbZones
    origins: Collection[bytes]
    exchange: Exchange
    members: Callable[[], Members]
    _watch_slots: Slots = field(default_factory=lambda: Slots(limits.QUERY_WATCHES, "watches of queries"))

    def add_routes(self, router: Router) -> None:
        router.add({operations.TOP: self.top, operations.WATCH: self.watch})

    async def top(self, call: Call) -> TopQueries:
        require_data(self.proposer)
        question = Summarize(call.query["window"], self._selection(call), _reader(call.caller))
        top = await gather_top(self.exchange, self._selected_members(call), question, call.query["limit"])
        names = await ClientNames(self.zones, call.caller).find(row.key for row in top.clients.rows)
        rows = tuple(replace(row, client_name=names.get(row.key, "")) for row in top.clients.rows)
        return replace(top, clients=replace(top.clients, rows=rows))

    async def watch(self, call: Call) -> Response:
        require_data(self.proposer)
        filter_ = WatchFilter(**{name: call.query.get(name) for name in WatchFilter.__struct_fields__})
        check_filter(filter_)
        members = self._selected_members(call)

        def current_members() -> Members:
            nonlocal members
            with suppress(StorageError, lmdb.Error):  # The store is switching to a new environment.
                members = self._selected_members(call)
            return members

        reader = _reader(call.caller)
        watch = ClusterWatch(self.exchange, current_members, filter_, self._selection(call), reader)
        try:
            with self._watch_slots.hold(reader):
                await watch.start()
                return await _QueryStream(call, watch, ClientNames(self.zones, call.caller)).serve()
        finally:
            await watch.close()

    def _selected_members(self, call: Call) -> Members:
        members = self.members()
        wanted = call.query.get("node")
        if wanted is None:
            return members
        by_id = {node_id: name for node_id, name in members.items() if str(node_id) == wanted}
        by_name = {node_id: name for node_id, name in members.items() if name.lower() == wanted.lower()}
        selected = by_id or by_name
        if not wanted or not selected:
            raise ControlPlaneError.UnknownNode(f"no member has the node ID or name {wanted[:100]!r}")
        if len(selected) > 1:
            raise FieldError("node", f"several members have the name {wanted!r}: use a node ID")
        return selected

    def _selection(self, call: Call) -> Selection:
        zone: str | None = call.query.get("zone")
        view: str | None = call.query.get("view")
        if view:
            view = check_view_name(view)
        if zone:
            name = _parse_zone(zone)
            if name.view and view not in (None, name.view):
                raise FieldError("view", f"{name} belongs to another view than {view!r}")
            zone = name_to_text(name.apex)
            view = name.view or view
            self._check_zone(call.caller, name.apex, view)
        elif zone is not None:
            call.caller.require_access(ALL_ZONES, write=False)
        if view:
            self._check_view(call.caller, view)
        return Selection(zone=zone, view=view, grants=_grants(call.caller))

    def _check_zone(self, caller: Caller, apex: bytes, view: str | None) -> None:
        """Check the permission first, so that the error doesn't tell which other zones exist."""
        if view is not None or all(apex != granted for granted, _ in granted_zones(caller)):
            caller.require_access(zone_resource(apex, view or ""), write=False)
        if self.zones.info(apex) is None and apex not in self.origins:
            raise ZoneError.NotFound(f"there is no zone {name_to_text(apex)}")

    def _check_view(self, caller: Caller, view: str) -> None:
        if caller.may_read(ALL_ZONES):
            if view not in VIEW_DEFINITIONS.keys(self.settings):
                raise ViewError.NotFound(f"there is no view {view}")
        elif not any(caller.may_read(zone_resource(apex, view)) for apex in self.zones.with_variant(view)):
            raise ViewError.NotFound(f"the {caller.author_name} may read no variant for a view named {view}")


def _parse_zone(text_untrusted: str) -> ZoneName:
    try:
        return zone_name_from_text(text_untrusted)
    except ZoneError as error:
        raise FieldError("zone", str(error)) from None


def _reader(caller: Caller) -> Reader:
    return Reader(caller.author_name, is_admin=not caller.is_scoped)


def _grants(caller: Caller) -> tuple[Grant, ...] | None:
    if caller.may_read(ALL_ZONES):
        return None
    return tuple(Grant(name_to_text(apex), variant) for apex, variant in granted_zones(caller))


class _QueryStream(EventStream):
    """Prepares one event at a time in a task, because looking up the names of clients has to wait."""

    def __init__(self, call: Call, watch: ClusterWatch, client_names: ClientNames) -> None:
        super().__init__(call, StallGuard())  # The queries are live even if the replica isn't current.
        self._watch = watch
        self._client_names = client_names
        self._next_event = self._prepare_next_event()

    async def serve(self) -> Response:
        try:
            return await super().serve()
        finally:
            self._next_event.cancel()
            await asyncio.gather(self._next_event, return_exceptions=True)

    def first_events(self) -> bytes:
        return b""  # The first event of the watch is ready at once.

    def take_events(self) -> tuple[bytes, bool]:
        if not self._next_event.done():
            return b"", False
        event = self._next_event.result()
        self._next_event = self._prepare_next_event()
        return _encode(event), False

    def progress(self, stalled: str) -> bytes:
        return _encode(self._watch.progress())

    def _prepare_next_event(self) -> asyncio.Task[QueryEvent]:
        task = asyncio.create_task(self._read_event())
        task.add_done_callback(lambda _: self.deliver())
        return task

    async def _read_event(self) -> QueryEvent:
        event = await self._watch.next_event()
        names: dict[str, str] = {}
        with suppress(StorageError, lmdb.Error):  # The store is switching to a new environment.
            names = await self._client_names.find(query.client for query in event.queries)
        queries = tuple(replace(query, client_name=names.get(query.client, "")) for query in event.queries)
        return replace(event, queries=queries)


def _encode(event: QueryEvent) -> bytes:
    has_matches = event.queries or event.skipped or event.is_estimate
    return encode_event("queries" if has_matches else "progress", event)
