"""Declares the operations on grants, which give permissions to single sign-on users and groups."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen.base import limits
from aspen.operations import Body, Idempotency, Operation, PathParameter
from aspen.operations.conditions import IF_UNCHANGED

_TYPES: Final = "aspen.http.grants:"
_SUBJECT: Final = PathParameter(
    "subject",
    "`user:NAME` or `group:NAME`, spelled exactly as the single sign-on proxy sends the name.",
    schema={"type": "string", "pattern": "^(user|group):.+$"},
    reader=_TYPES + "parse_subject",
)
_grant: Final = partial(Operation, tag="grants", in_path=(_SUBJECT,))

GRANTS: Final = Operation(
    "GET /v1/grants",
    "List the permissions of users and groups",
    "All grants.",
    answer=_TYPES + "GrantList",
    tag="grants",
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
SET_GRANT: Final = _grant(
    "PUT /v1/grants/{subject}",
    "Set the permissions of a user or group",
    "The grant, which has replaced any earlier grant of this subject.",
    answer=_TYPES + "Grant",
    errors={409: "The limit on grants has been reached."},
    body=Body(_TYPES + "GrantedAccess", max_bytes=limits.HTTP_CONTROL_BYTES, required=True),
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
REVOKE_GRANT: Final = _grant(
    "DELETE /v1/grants/{subject}",
    "Revoke the permissions of a user or group",
    "The grant was revoked.",
    answer=_TYPES + "GrantRevoked",
    errors={404: "This subject has no grant."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
