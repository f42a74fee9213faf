"""Tries the requests of a plan on an overlay, and reports what they change and what is wrong with them.

Each request may publish private records, because the rule about those judges only the result.

A token that may only read gets a *preview*, in which it may change whatever it may read. With settings of its
own choice, it could probe the views and the other zones. So unless it may read all of those, its preview
covers only records.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, cast
from urllib.parse import unquote

import msgspec
from multidict import CIMultiDict

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.base.telemetry.logs import muted
from aspen.base.telemetry.tracing import Trace
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.dns.zones.source import by_key
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import AspenError, InputError
from aspen.http.permissions import ALL_ZONES, ScopedCaller, TokenPermissions
from aspen.http.server.errors import error_response
from aspen.http.server.exchange import Exchange, Request
from aspen.http.server.reply import Reply
from aspen.http.server.routing import Call, Caller, Route
from aspen.http.server.service import HttpLimits, HttpService
from aspen.operations import grants, zones
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.plan_types import PlanEvent, PlannedRequest, PlanRequest, Refusal, RRsetChange, Tried
from aspen.operations.source import EDIT_SOURCE, PLANNED, SourceChange
from aspen.operations.zone_data import RRsetKey, SourceRRset
from aspen.state.store.environment import TableStore, Txn
from aspen.state.store.overlay import Layer, ReadOnlyLayer
from aspen.state.zones.variant_reader import in_view
from aspen.zones.edit.source import read_source
from aspen.zones.lookup.audiences import Clients
from aspen.zones.plans.findings import Comparison
from aspen.zones.plans.overlay import NodeFacts, PlanOverlay
from aspen.zones.privacy import PRIVACY_RULE, Layout, find_exposures
from aspen.zones.routes.callers import reader_for
from aspen.zones.user_zone import read_owner

Emit = Callable[[Sequence[PlanEvent]], Awaitable[None]]

_RECORD_OPERATIONS: Final = (zones.IMPORT, EDIT_SOURCE, zones.DELETE)
_WITH_OWN_WARNINGS: Final = (grants.SET_GRANT, zones.ADD_TSIG_KEY)
"""The warnings of the other operations may concern a state in between, so `findings` replaces them."""


class _Outcome(msgspec.Struct):
    """The fields that matter in any response."""

    error: str = ""
    summary: str = ""
    rule: str = ""
    field: str = ""
    warnings: tuple[Any, ...] = ()

    def as_refusal(self, rrset: RRsetKey | None = None) -> Refusal:
        return Refusal(self.error, self.summary, self.rule, self.field, rrset=rrset)


class _Routed(NamedTuple):
    request: PlannedRequest
    route: Route
    path_parameters: tuple[str, ...]


class Trial:
    def __init__(self, store: TableStore, snapshot: Txn, node: NodeFacts, caller: Caller, emit: Emit) -> None:
        self._before = PlanOverlay(store, ReadOnlyLayer(snapshot), node)
        self.overlay = PlanOverlay(store, Layer(snapshot), node)
        self._caller = caller
        self._emit = emit
        # The requests arrive on no connection.
        self._exchange = Exchange(HttpService(cast(Any, None), cast(Any, None), HttpLimits()))
        self._touched: set[bytes] = set()
        self._edits: dict[ZoneName, set[bytes] | None] = {}
        self._is_preview = False
        self._has_failed = False

    def route(self, requests: Sequence[PlannedRequest]) -> list[_Routed]:
        """Raises `InputError` unless a plan can have all of these."""
        routed = []
        for request in requests:
            path, _, query = request.target.partition("?")
            resource, parameters = self.overlay.router.find(path)
            route = resource.routes.get(request.method) if resource else None
            if route is None or route.operation not in PLANNED or IF_UNCHANGED.name in unquote(query):
                raise InputError(
                    f"a plan can't have the request {request.method[:10]} {request.target[:100]}"
                )
            routed.append(_Routed(request, route, parameters))
        return routed

    async def run(self, requests: Sequence[_Routed], plan: PlanRequest) -> None:
        with muted():
            async for [each] in Pace().batches(requests, 1):
                await self._emit(await self._try(each))
                if self.overlay.is_full:
                    return
        for name, owners in self._edits.items():
            await self._report_changes(name, owners)
        if self._has_failed:  # The result isn't the one that was asked for.
            return
        reader = reader_for(self._caller)._replace(may_list_keys=not self._is_preview)
        comparison = Comparison(self._before, self.overlay, self._touched, reader)
        async for finding in comparison.of_records(self._edits):
            await self._emit([finding])
        if self._is_preview and not self._caller.may_read(ALL_ZONES):
            return
        async for finding in comparison.of_settings():
            await self._emit([finding])
        if not plan.publish:
            await self._report_exposures(set(map(apex_from_text, plan.opened)))

    # --- requests -----------------------------------------------------------------------------

    async def _try(self, routed: _Routed) -> list[PlanEvent]:
        operation = routed.route.operation
        caller = self._caller
        outcome = await self._call(routed, caller)
        forbidden = outcome.summary if outcome.error == "no_right" else ""
        if forbidden and isinstance(caller, ScopedCaller):
            self._is_preview = True
            if caller.may_read(ALL_ZONES) or operation in _RECORD_OPERATIONS:
                readable = caller.rights.read + caller.rights.edit + caller.rights.write
                caller = ScopedCaller(caller.name, TokenPermissions(write=readable), lambda: True)
                outcome = await self._call(routed, caller)
        if outcome.error in ("no_right", ""):
            if not outcome.error:
                self._note(routed)
            return [Tried(forbidden, outcome.warnings if operation in _WITH_OWN_WARNINGS else ())]
        if operation is zones.DELETE and outcome.error == "no_such_zone":
            return [Tried(forbidden)]  # A variant goes with its last delegation.
        self._has_failed = True
        refusals = []
        if operation is EDIT_SOURCE and outcome.error in ("rule_broken", "bad_request", "limit"):
            refusals = await self._find_refused_rrsets(routed, caller)
        return [*(refusals or [outcome.as_refusal()]), Tried(forbidden)]

    async def _call(self, routed: _Routed, caller: Caller, body: object = None) -> _Outcome:
        """Call a handler as the HTTP server does. `body` replaces that of the request."""
        planned, route, parameters = routed
        data = planned.body.encode() if body is None else msgspec.json.encode(body)
        request = Request(planned.method, planned.target, CIMultiDict(), data, self._exchange)
        try:
            caller.check(route, request, parameters)
            call = Call(
                route, request, route.query(request), caller, Trace("plan", False, request.received_s)
            )
            reply = await call.run(route.answer(call, parameters))
        except AspenError as error:
            reply = error_response(error)
        return msgspec.json.decode(cast(Reply, reply).body, type=_Outcome)

    def _note(self, routed: _Routed) -> None:
        """Remember the zone and the names that a request has changed."""
        operation = routed.route.operation
        if not operation.path.startswith(zones.LIST.path):
            return
        (zone,) = routed.route.path_values(routed.path_parameters)
        name = zone if isinstance(zone, ZoneName) else ZoneName(zone)
        self._touched.add(name.apex)
        if operation is EDIT_SOURCE:
            change = msgspec.json.decode(routed.request.body, type=SourceChange)
            if (owners := self._edits.setdefault(name, set())) is not None:
                owners.update(read_owner(each.name, name.apex) for each in change.before + change.after)
        elif operation is zones.IMPORT or (operation is zones.DELETE and name.view):
            self._edits[name] = None

    async def _find_refused_rrsets(self, routed: _Routed, caller: Caller) -> list[Refusal]:
        """A refusal needn't name a record. To find it, delete the old ones, and add the new ones in parts."""
        change = msgspec.json.decode(routed.request.body, type=SourceChange)
        (zone,) = routed.route.path_values(routed.path_parameters)
        required = by_key(each for each in change.before if each.key in _apex_keys(zone))
        obsolete = tuple(each for each in change.before if each.key not in required)
        if (await self._call(routed, caller, SourceChange(obsolete, ()))).error:
            return []
        refusals: list[Refusal] = []
        parts = [change.after] if change.after else []
        while parts and len(refusals) < limits.ZONE_FILE_ERRORS:
            part = parts.pop()
            replaced = tuple(required[each.key] for each in part if each.key in required)
            outcome = await self._call(routed, caller, SourceChange(replaced, part))
            if outcome.error and len(part) > 1:
                parts += (part[len(part) // 2 :], part[: len(part) // 2])
            elif outcome.error:
                refusals.append(outcome.as_refusal(part[0].key))
        return refusals

    # --- the result ---------------------------------------------------------------------------

    async def _report_changes(self, name: ZoneName, owners: set[bytes] | None) -> None:
        old, new = [await _read_rrsets(state, name, owners) for state in (self._before, self.overlay)]
        changes = (RRsetChange(str(name), old.get(key), new.get(key)) for key in old | new)
        async for batch in Pace().batches(changes, limits.ZONE_SLICE):
            await self._emit([each for each in batch if each.before != each.after])

    async def _report_exposures(self, opened: set[bytes]) -> None:
        stored = self.overlay.zones
        names = {*self._before.zones.infos(), *stored.infos()}
        before, after = (Layout.read(each, names) for each in (self._before.zones, stored))
        may_read = reader_for(self._caller).may_read
        for apex, error in await find_exposures(stored, before, after, self.overlay.node.origins, opened):
            zone = name_to_text(apex) if may_read(ZoneName(apex)) else ""
            await self._emit([Refusal(error.code, error.message.summary, PRIVACY_RULE, zone=zone)])


def _apex_keys(name: ZoneName) -> list[RRsetKey]:
    """Return the keys of the RRsets that a zone can't be without."""
    return [] if name.view else [(name_to_text(name.apex), rrtype) for rrtype in ("SOA", "NS")]


async def _read_rrsets(
    state: PlanOverlay, name: ZoneName, owners: set[bytes] | None
) -> dict[RRsetKey, SourceRRset]:
    zone = state.zones.get(name.apex)
    if zone is None:
        return {}
    source = await read_source(state.zones, in_view(zone, name.view))
    rrsets = source.rrsets(Clients(state.zones), owners)
    return {each.key: each async for batch in Pace().batches(rrsets, limits.ZONE_SLICE) for each in batch}
