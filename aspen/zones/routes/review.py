"""Reviews a request's change within the permissions of its caller (see `aspen.zones.review`)."""

from __future__ import annotations

from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Caller
from aspen.operations.zones import DRY_RUN_PREFIX
from aspen.state.zones.reader import LmdbZones
from aspen.zones.review.change import Review
from aspen.zones.review.subject import ADMINISTRATOR, Reader


def reader_for(caller: Caller) -> Reader:
    if not caller.is_scoped:
        return ADMINISTRATOR
    return Reader(lambda name: caller.may_read(zone_resource(*name)), caller.may_read(ALL_ZONES))


def review(call: Call, zones: LmdbZones) -> Review:
    return Review(zones, reader_for(call.caller), is_dry_run=DRY_RUN_PREFIX in call.route.operation.route)
