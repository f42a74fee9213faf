"""Declares the operations on views. `zones/routes/views.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final, Literal

import msgspec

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

StepKind = Literal[
    "view",
    "acl",
    "zone",
    "variant",
    "wildcard",
    "cname",
    "dname",
    "delegation",
    "alias",
    "service",
    "packet",
    "kv",
    "members",
    "rule",
    "resolver",
    "unanswered",
]


class LookupStep(msgspec.Struct, frozen=True):
    """One step on the way to an answer."""

    kind: StepKind
    name: str
    """The name that is being looked up. It changes after a CNAME or DNAME record."""
    subject: str
    """The view, zone, variant, wildcard, target or rule's domain that the step is about. It may be empty."""
    text: str
    """The step in words, which may change between versions."""


class ViewInput(msgspec.Struct, forbid_unknown_fields=True):
    networks: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.VIEW_NETWORKS)] | None = None
    """Queries from these networks are answered from the view. A leading `!` excludes a network."""
    keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.VIEW_KEYS)] | None = None
    """Queries, transfers and updates that are signed with one of these TSIG keys use the view."""
    secondaries: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.VIEW_SECONDARIES)] | None = None
    """Transfers and updates from these addresses use the view."""


class ViewDetails(msgspec.Struct):
    name: str
    networks: tuple[str, ...]
    keys: tuple[str, ...]
    secondaries: tuple[str, ...]
    zones: tuple[str, ...]
    """The zones that have a variant for the view."""
    private_zones: tuple[str, ...]
    """The zones whose setting `views` names the view."""


class ViewStored(ViewDetails):
    created: bool
    warnings: tuple[str, ...]


class ViewList(msgspec.Struct):
    views: list[ViewDetails]


class ViewDeleted(msgspec.Struct):
    name: str


class MatchedView(msgspec.Struct):
    view: str
    network: str
    """The view's longest network that holds the address. It is empty if the key has selected the view."""


class QueryAnswered(msgspec.Struct):
    views: list[MatchedView]
    """The client's views. A zone is served as its variant for the first of them that it has one for."""
    message: bytes
    """The DNS response in wire format."""
    response: dict[str, Any]
    """The same response in the format of `/resolve`."""
    steps: list[LookupStep]
    """What has led to the response, in order."""
    address: str
    """The client's address. It is empty if only a key was given."""
    has_views: bool
    """Whether the cluster has any views."""


VIEW_NAME: Final = PathParameter("view", "The view's name.", slashes=False)
_NO_VIEW: Final = {404: "The view doesn't exist."}
_CONFLICT: Final = {409: "Another view has one of the networks, keys or secondaries."}

_views: Final = partial(Operation, tag="zones", right=Permission.ALL_ZONES)
_view: Final = partial(_views, in_path=(VIEW_NAME,))

VIEWS: Final = _views(
    "GET /v1/views",
    "List the views",
    "The views, sorted by name.",
    answer=ViewList,
    parameters=(CONSISTENCY,),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
VIEW: Final = _view(
    "GET /v1/views/{view}",
    "Get a view",
    "The view.",
    answer=ViewDetails,
    errors=_NO_VIEW,
    parameters=(CONSISTENCY,),
)
SET_VIEW: Final = _view(
    "PUT /v1/views/{view}",
    "Create or replace a view",
    "The view was stored.",
    description="A list that is omitted becomes empty.",
    answer=ViewStored,
    errors=_CONFLICT,
    body=Body(ViewInput),
    repeatable=True,
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
CHANGE_VIEW: Final = _view(
    "PATCH /v1/views/{view}",
    "Create a view, or replace some of its lists",
    "The view was stored.",
    description="A list that is omitted stays as it is.",
    answer=ViewStored,
    errors=_CONFLICT,
    body=Body(ViewInput),
    repeatable=True,
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE_VIEW: Final = _view(
    "DELETE /v1/views/{view}",
    "Delete a view",
    "The view was deleted.",
    answer=ViewDeleted,
    errors=_NO_VIEW | {409: "A zone has a variant for the view."},
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
QUERY_AS: Final = _views(
    "GET /v1/query-as",
    "Answer a DNS query as if it came from another client",
    "The client's views, the response that it would get over TCP, and the steps that lead to it.",
    description="Give `address`, `key` or both, and either `dns` or `name`.",
    answer=QueryAnswered,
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
