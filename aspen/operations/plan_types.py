"""The request for a plan, and the events of which its response consists."""

from __future__ import annotations

import msgspec

from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RRsetKey, SourceRRset


class PlannedRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    method: str
    target: str
    """The path with the query."""
    body: str = ""

    def __repr__(self) -> str:
        return f"PlannedRequest({self.method} {self.target})"  # The body may have a secret.


class PlanRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    requests: tuple[PlannedRequest, ...]
    publish: bool = False
    """Allow a result that shows private records to a wider audience."""
    opened: tuple[str, ...] = ()
    """The private zones that are meant to become public."""


class Tried(msgspec.Struct, frozen=True, tag="tried", omit_defaults=True):
    """The next request has been dealt with."""

    forbidden: str = ""
    """Why the caller couldn't send it for real."""
    warnings: tuple[str, ...] = ()


class Refusal(msgspec.Struct, frozen=True, tag="refusal", omit_defaults=True):
    """The current request fails or, after the last one, the result publishes private records."""

    error: str
    summary: str
    rule: str = ""
    field: str = ""
    zone: str = ""
    """The zone whose records would be published, if the caller may read it."""
    rrset: RRsetKey | None = None
    """The RRset that an edit fails on."""


class RRsetChange(msgspec.Struct, frozen=True, tag="change"):
    """The net change of one RRset in the source of a zone or variant."""

    zone: str
    before: SourceRRset | None
    after: SourceRRset | None


class NewFinding(msgspec.Struct, frozen=True, tag="finding"):
    """What a check of a zone, variant, view or forwarding rule finds only afterwards."""

    subject: str
    details: ZoneFinding


class Done(msgspec.Struct, frozen=True, tag="done"):
    """The last event. Without it, the response was cut off, which a proxy may conceal."""


PlanEvent = Tried | Refusal | RRsetChange | NewFinding | Done
