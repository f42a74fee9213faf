"""The `/v1/reverse-zones` routes."""

from __future__ import annotations

from functools import partial

from aspen.http.permissions import may_know, zone_resource
from aspen.http.server.routing import Call, Caller, Router
from aspen.operations import reverse as operations
from aspen.operations.reverse import NewReverseZones, ReverseZones, ReverseZonesCreated
from aspen.state.ports import Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.zones.bulk.reverse_zones import create_reverse_zones, find_reverse_zones
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.routes.callers import user_for
from aspen.zones.routes.parse import parse


class ReverseRoutes:
    def __init__(self, proposer: Proposer, zones: LmdbZones, editor: ZoneEditor) -> None:
        self._proposer = proposer
        self._zones = zones
        self._editor = editor

    def add_routes(self, router: Router) -> None:
        router.add(
            {
                operations.FIND_REVERSE_ZONES: self.find,
                operations.CREATE_REVERSE_ZONES: self.create,
                operations.PARSE: partial(parse, self._zones),
            }
        )

    async def find(self, call: Call) -> ReverseZones:
        await call.wait_for_consistency(self._proposer)
        return await find_reverse_zones(
            self._zones,
            call.query["network"],
            partial(_may_read, call.caller),
            partial(may_know, call.caller, self._zones),
        )

    async def create(self, call: Call, new: NewReverseZones) -> ReverseZonesCreated:
        editor = self._editor.on_behalf_of(user_for(call.caller).author)
        return await create_reverse_zones(editor, new)


def _may_read(caller: Caller, apex: bytes) -> bool:
    return caller.may_read(zone_resource(apex))
