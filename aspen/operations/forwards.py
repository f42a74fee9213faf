"""Declares the operations on forwarding rules. `zones/forwarding/routes.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from aspen.base import limits
from aspen.operations import CONSISTENCY, Body, Idempotency, Operation, Parameter, Permission
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.zone_data import ForwardRule


class ForwardDetails(ForwardRule, frozen=True):
    """A rule, and what is wrong with it."""

    warnings: tuple[str, ...]
    """Why the rule has no effect, which zone it hides, or why validators reject its answers."""


class ForwardInput(msgspec.Struct, forbid_unknown_fields=True):
    suffix: str
    """The domain. The rule covers it and all names under it."""
    servers: tuple[str, ...]
    """IP addresses with optional ports, in the order in which they are asked."""
    view: str = ""
    """The view whose clients have the rule. By default, all clients do."""


class ForwardList(msgspec.Struct):
    rules: list[ForwardDetails]


_forwards: Final = partial(Operation, tag="zones", right=Permission.ALL_ZONES)

FORWARDS: Final = _forwards(
    "GET /v1/forwards",
    "List the forwarding rules",
    "The rules, sorted by domain and view.",
    answer=ForwardList,
    parameters=(CONSISTENCY,),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
SET_FORWARD: Final = _forwards(
    "POST /v1/forwards",
    "Create or replace a forwarding rule",
    "The rule was stored.",
    description="A domain can have one rule for each view, and one for all clients.",
    answer=ForwardDetails,
    errors={409: "Other clients keep changing the rules."},
    body=Body(ForwardInput),
    repeatable=True,
    parameters=(
        Parameter("dry_run", "Only validate the domain and the servers, and store nothing.", bool),
        IF_UNCHANGED,
    ),
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE_FORWARD: Final = _forwards(
    "DELETE /v1/forwards",
    "Delete a forwarding rule",
    "The rule that was deleted.",
    answer=ForwardRule,
    errors={404: "There is no such rule.", 409: "The domain has several rules, and `view` is missing."},
    parameters=(
        Parameter("suffix", "The rule's domain.", required=True),
        Parameter("view", "The rule's view, or empty for all clients. Optional if the domain has one rule."),
        IF_UNCHANGED,
    ),
    idempotency=Idempotency.ONE_CHANGE,
)
