"""Declares the operations of `aspen apply`. `zones/routes/source.py` and `node/plans.py` serve them."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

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
from aspen.operations.findings import ZoneFinding
from aspen.operations.plan_types import PlanEvent, PlanRequest
from aspen.operations.zone_data import PolicyChange, SourceRRset, ZoneSettings
from aspen.operations.zones import ZONE_OR_VARIANT


class ZoneSource(msgspec.Struct):
    signing: PolicyChange | None = None
    """The policy with which Aspen signs the zone. It is null if Aspen doesn't, or is about to stop."""
    member_query_acl: tuple[str, ...] = ()
    """For a consumed catalog, the default query ACL of its members."""
    shadows: bool = False
    """True for a variant that keeps the variant of an enclosing view from its clients."""
    maintained: list[SourceRRset] = []
    """The cluster's own records, such as delegations, apart from signatures and ALIAS addresses."""
    rrsets: list[SourceRRset] = []


class SourceChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    before: tuple[SourceRRset, ...]
    """The RRsets to replace or delete, as they were read."""
    after: tuple[SourceRRset, ...]
    """The RRsets to write. Those that aren't in `before` must not exist yet."""


class SourceChanged(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    warnings: tuple[ZoneFinding, ...]
    """How the change may break a view."""


class DeletedZone(msgspec.Struct, frozen=True):
    number: int
    """The deletion's number in the zone's history. Undoing it restores the zone."""
    serial: int
    signed: bool
    settings: ZoneSettings
    variants: tuple[str, ...]
    aliases: dict[str, str]
    """By name, the targets of its ALIAS records, which restoring the zone sets anew."""


class ApplyContext(msgspec.Struct, frozen=True):
    alias_outside: bool
    """True if this node follows ALIAS targets that the cluster doesn't serve."""
    origins: tuple[str, ...]
    """This node's pkarr origins that the caller may read. It generates names below them."""
    deleted_zones: dict[str, DeletedZone]
    """By name, the deleted primary zones that the history still has, and that the caller may read."""
    trusts_subnets: bool
    """True if this node lets some resolvers select views by EDNS Client Subnet."""


JSON_LINES: Final = "application/jsonl"

_NO_ZONE: Final = {404: "The zone or the view doesn't exist."}
_source: Final = partial(Operation, tag="zones", in_path=(ZONE_OR_VARIANT,))

SOURCE: Final = _source(
    "GET /v1/zones/{zone}/source",
    "Get what users have written in a zone or variant",
    "A consistent snapshot, without the records that the cluster maintains.",
    answer=ZoneSource,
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
    answer=ApplyContext,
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
    answer=SourceChanged,
    errors={
        **_NO_ZONE,
        409: "An RRset is not as in `before`.",
        413: "The request contains too many records.",
        422: "A record violates a zone rule.",
    },
    body=Body(SourceChange),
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
    answer={JSON_LINES: PlanEvent},
    errors={413: "The list is too long."},
    body=Body(PlanRequest, limits.PLAN_REQUEST_BYTES, stream_idle_ms=limits.ZONE_STAGE_MS),
    right=Permission.ANY_TOKEN,
    idempotency=Exempt.NO_CHANGE,
    is_dry_run=True,
    streams=True,
    tag="zones",
)
