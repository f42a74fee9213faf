"""Declares the operations on views. `zones/routes/views.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen.base import limits
from aspen.operations import (
    CONSISTENCY,
    Body,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
)
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.zones import PUBLISH

_TYPES: Final = "aspen.zones.routes.views:"
_NAME: Final = PathParameter(
    "view", "The view's name.", reader="aspen.zones.routes.types:view_from_path", slashes=False
)
_NO_VIEW: Final = {404: "The view doesn't exist."}
_CONFLICT: Final = {409: "Another view has one of the networks, keys or secondaries."}

_views: Final = partial(Operation, tag="zones", right=Permission.ALL_ZONES)
_view: Final = partial(_views, in_path=(_NAME,))

VIEWS: Final = _views(
    "GET /v1/views",
    "List the views",
    "The views, sorted by name.",
    answer=_TYPES + "ViewList",
    parameters=(CONSISTENCY,),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
VIEW: Final = _view(
    "GET /v1/views/{view}",
    "Get a view",
    "The view.",
    answer=_TYPES + "ViewDetails",
    errors=_NO_VIEW,
    parameters=(CONSISTENCY,),
)
SET_VIEW: Final = _view(
    "PUT /v1/views/{view}",
    "Create or replace a view",
    "The view was stored.",
    description="A list that is omitted becomes empty.",
    answer=_TYPES + "ViewStored",
    errors=_CONFLICT,
    body=Body(_TYPES + "ViewInput"),
    repeatable=True,
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
CHANGE_VIEW: Final = _view(
    "PATCH /v1/views/{view}",
    "Create a view, or replace some of its lists",
    "The view was stored.",
    description="A list that is omitted stays as it is.",
    answer=_TYPES + "ViewStored",
    errors=_CONFLICT,
    body=Body(_TYPES + "ViewInput"),
    repeatable=True,
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE_VIEW: Final = _view(
    "DELETE /v1/views/{view}",
    "Delete a view",
    "The view was deleted.",
    answer=_TYPES + "ViewDeleted",
    errors=_NO_VIEW | {409: "A zone has a variant for the view."},
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
QUERY_AS: Final = _views(
    "GET /v1/query-as",
    "Answer a DNS query as if it came from another client",
    "The client's views, the response that it would get over TCP, and the steps that lead to it.",
    description="Give `address`, `key` or both, and either `dns` or `name`.",
    answer=_TYPES + "QueryAnswered",
    errors={404: "No TSIG key has this name."},
    parameters=(
        Parameter("address", "The client's IP address, or `self` for the one that this request comes from."),
        Parameter("key", "The name of the TSIG key that the client signs with."),
        Parameter("dns", "An unsigned DNS query in base64url.", bytes),
        Parameter("name", "A domain name."),
        Parameter("type", "The record type, by name or number. Defaults to A."),
        Parameter("do", "DNSSEC OK."),
    ),
)
