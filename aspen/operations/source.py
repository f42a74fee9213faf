"""Declares the operations of `aspen apply`. `zones/routes/source.py` and `node/plans.py` serve them."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen.base import limits
from aspen.operations import (
    CONSISTENCY,
    Body,
    Exempt,
    Idempotency,
    Operation,
    Parameter,
    Permission,
    admin,
    checks,
    forwards,
    grants,
    views,
    zones,
)
from aspen.operations.zones import ZONE_OR_VARIANT

JSON_LINES: Final = "application/jsonl"

_PLAN_TYPES: Final = "aspen.zones.plans.types:"
_TYPES: Final = "aspen.zones.routes.source:"
_NO_ZONE: Final = {404: "The zone or the view doesn't exist."}
_source: Final = partial(Operation, tag="zones", in_path=(ZONE_OR_VARIANT,))

SOURCE: Final = _source(
    "GET /v1/zones/{zone}/source",
    "Get what users have written in a zone or variant",
    "A consistent snapshot, without the records that the cluster maintains.",
    answer=_TYPES + "ZoneSource",
    errors=_NO_ZONE,
    parameters=(Parameter("records", "Include the records.", bool, default=True), CONSISTENCY),
    right=Permission.ZONE,
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
    streams=True,
)
APPLY_CONTEXT: Final = Operation(
    "GET /v1/apply-context",
    "Get what a plan of `aspen apply` needs to know besides the zones",
    "Where this node finds the targets of ALIAS records, and the deleted zones that the history has.",
    answer=_TYPES + "ApplyContext",
    parameters=(CONSISTENCY,),
    right=Permission.ANY_ZONE,
    tag="zones",
)
EDIT_SOURCE: Final = _source(
    "PATCH /v1/zones/{zone}/source",
    "Replace RRsets in the source of a zone or variant atomically",
    "The change was committed.",
    description="The cluster's own records stay. A variant stores exactly what is sent, and is created if "
    "necessary.",
    answer=_TYPES + "SourceChanged",
    errors={
        **_NO_ZONE,
        409: "An RRset is not as in `before`.",
        413: "The request contains too many records.",
        422: "A record violates a zone rule.",
    },
    body=Body(_TYPES + "SourceChange"),
    right=Permission.RECORDS,
    idempotency=Idempotency.ONE_CHANGE,
)
PLANNED: Final = (
    *(zones.IMPORT, EDIT_SOURCE, zones.CONFIGURE, zones.DELETE, zones.SECURE, zones.UNSECURE),
    *(
        zones.MAKE_SECONDARY,
        zones.PROMOTE_SECONDARY,
        zones.CATALOG,
        zones.CONSUME_CATALOG,
        zones.STOP_CONSUMING,
    ),
    *(views.CHANGE_VIEW, views.DELETE_VIEW, forwards.SET_FORWARD, forwards.DELETE_FORWARD),
    *(checks.PUT, checks.REMOVE, zones.ADD_TSIG_KEY, zones.REMOVE_TSIG_KEY),
    *(admin.CREATE_TOKEN, admin.CHANGE_TOKEN, admin.REVOKE_TOKEN, grants.SET_GRANT, grants.REVOKE_GRANT),
)
"""The operations that a plan can have."""
PLAN: Final = Operation(
    "POST /v1/plan",
    "Preview a list of the requests that `aspen apply` sends",
    "One event on each line: the outcome of each request, and then the net changes of records, the new "
    "warnings, and the refusals of the result. Nothing was changed.",
    description="It needs only read access, and asks no other server.",
    answer={JSON_LINES: _PLAN_TYPES + "PlanEvent"},
    errors={413: "The list is too long."},
    body=Body(_PLAN_TYPES + "PlanRequest", limits.PLAN_REQUEST_BYTES, stream_idle_ms=limits.ZONE_STAGE_MS),
    right=Permission.ANY_TOKEN,
    idempotency=Exempt.NO_CHANGE,
    is_dry_run=True,
    streams=True,
    tag="zones",
)
