"""Declares the operations on grants, which give permissions to single sign-on users and groups."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from aspen.base import limits
from aspen.operations import Body, Idempotency, Operation, PathParameter
from aspen.operations.conditions import IF_UNCHANGED


class GrantedAccess(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Either read or read-write access to the listed resources, or full access."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: bool = False
    """Full access, as with the admin token."""


class Grant(msgspec.Struct, frozen=True):
    subject: str
    """`user:NAME` or `group:NAME`."""
    read: tuple[str, ...]
    write: tuple[str, ...]
    admin: bool
    warnings: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Why the grant can't match anybody, given the settings of the node that answers."""


class GrantList(msgspec.Struct, frozen=True):
    grants: tuple[Grant, ...]
    sso_enabled: bool
    """Whether single sign-on is configured on the node that answers."""


class GrantRevoked(msgspec.Struct, frozen=True):
    subject: str


SUBJECT: Final = PathParameter(
    "subject",
    "`user:NAME` or `group:NAME`, spelled exactly as the single sign-on proxy sends the name.",
    schema={"type": "string", "pattern": "^(user|group):.+$"},
)
_grant: Final = partial(Operation, tag="grants", in_path=(SUBJECT,))

GRANTS: Final = Operation(
    "GET /v1/grants",
    "List the permissions of users and groups",
    "All grants.",
    answer=GrantList,
    tag="grants",
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
SET_GRANT: Final = _grant(
    "PUT /v1/grants/{subject}",
    "Set the permissions of a user or group",
    "The grant, which has replaced any earlier grant of this subject.",
    answer=Grant,
    errors={409: "The limit on grants has been reached."},
    body=Body(GrantedAccess, max_bytes=limits.HTTP_CONTROL_BYTES, required=True),
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
REVOKE_GRANT: Final = _grant(
    "DELETE /v1/grants/{subject}",
    "Revoke the permissions of a user or group",
    "The grant was revoked.",
    answer=GrantRevoked,
    errors={404: "This subject has no grant."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
