"""Serves the cluster's problems, and decides how much of each a caller may see.

The reader of a zone, service or rule sees its problems in full. A reader of `cluster` learns of every
problem, so that a monitor's verdict is complete, but gets only the names that the metrics would show it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from aspen.cluster.health import codes
from aspen.cluster.health.listing import Access, Survey
from aspen.cluster.health.report import Observation
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.errors import HttpError
from aspen.http.permissions import ALL_ZONES, may_know, zone_resource
from aspen.http.server.errors import json_response
from aspen.http.server.reply import Reply
from aspen.http.server.routing import Call, Caller, Router
from aspen.operations.problems import PROBLEMS, ProblemList
from aspen.operations.registry import service_key
from aspen.state.zones.reader import LmdbZones

_PUBLIC_CODES: Final = frozenset(
    code.name for code in (codes.NO_QUORUM, codes.NO_LEADER, codes.MEMBER_REMOVED, codes.NOT_A_MEMBER)
)
"""These stop every caller's writes, and `/health` tells them to anybody."""


def add_problems(router: Router, survey: Callable[[], Awaitable[Survey]], zones: LmdbZones) -> None:
    async def get(call: Call) -> ProblemList | Reply:
        listed = list_for(call.caller, await survey(), zones)
        if not (listed.problems and call.query.get("fail")):
            return listed
        error = {"error": "unhealthy", "reason": listed.problems[0].summary}
        return json_response(msgspec.structs.asdict(listed) | error, status=503, headers=call.headers)

    router.add({PROBLEMS: get})


def zone_subject(apex: bytes, view: str = "") -> str:
    """Return the name of a zone as the subject of a problem."""
    return zone_resource(apex, view).removeprefix("zone:")


def list_for(caller: Caller, survey: Survey, zones: LmdbZones) -> ProblemList:
    return survey.list_for(partial(_access, caller, zones), reads_cluster=caller.may_read("cluster"))


def _access(caller: Caller, zones: LmdbZones, observation: Observation) -> Access:
    kind = observation.code.subject_kind
    name = observation.name
    if _may_read_subject(caller, kind, name):
        return Access.NAME if observation.quotes_zones and not caller.may_read(ALL_ZONES) else Access.DETAILS
    if not caller.may_read("cluster"):
        return Access.CODE if observation.code.name in _PUBLIC_CODES else Access.NOTHING
    if not name or observation.is_name_private:
        return Access.CODE
    if kind == "service" or (kind == "zone" and may_know(caller, zones, zone_name_from_text(name).apex)):
        return Access.NAME
    return Access.CODE


def _may_read_subject(caller: Caller, kind: str, name: str) -> bool:
    match kind:
        case "cluster" | "member":
            return caller.may_read("cluster")
        case "zone" if name:
            return caller.may_read(f"zone:{name}")
        case "zone" | "rule":
            return caller.may_read(ALL_ZONES)
        case "service" if name:
            try:
                caller.require_key_access([service_key(name)], write=False)
            except HttpError:
                return False
            return True
        case _:
            return not caller.is_scoped
