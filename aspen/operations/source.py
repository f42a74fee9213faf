"""Declares the operations on the source of a zone. `zones/routes/source.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen import limits
from aspen.operations import CONSISTENCY, Body, Idempotency, Operation, Parameter, Permission
from aspen.operations.zones import ZONE_OR_VARIANT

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
