"""Declares the list of everything that is wrong in the cluster."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from aspen.operations import Operation, Parameter, Permission

Severity = Literal["critical", "warning"]
SubjectKind = Literal["cluster", "member", "zone", "service", "rule", "destination"]


class ProblemSubject(msgspec.Struct, frozen=True):
    """What a problem is about."""

    kind: str
    """`cluster`, `member`, `zone`, `service`, `rule` or `destination`."""
    name: str
    """Empty for the cluster, and for an entry that stands for subjects which aren't shown."""


class ProblemMember(msgspec.Struct, frozen=True):
    """A member of the cluster."""

    node_id: int
    name: str


class ClusterProblem(msgspec.Struct, frozen=True):
    """Something that needs an operator. Its code and subject identify it over time."""

    code: str
    severity: Severity
    subject: ProblemSubject
    members: tuple[ProblemMember, ...]
    """The affected members. Empty if the problem doesn't depend on the member."""
    since_ms: int
    """The Unix time at which a member first noticed the problem."""
    summary: str
    remedy: str


class ProblemList(msgspec.Struct, frozen=True):
    """The problems of the whole cluster."""

    problems: tuple[ClusterProblem, ...]
    """Critical problems come first."""
    not_checked: tuple[ProblemMember, ...]
    """Always empty."""
    is_filtered: bool = False
    """True if the caller may not read `cluster`, so that there may be more problems."""


PROBLEMS: Final = Operation(
    "GET /v1/problems",
    "List the problems of the whole cluster",
    "The problems that the caller may see, worst first. The request needs no quorum.",
    answer=ProblemList,
    errors={503: "With `fail`, there is a problem. The body has the list, as well as `error` and `reason`."},
    parameters=(
        Parameter("fail", "Respond with 503 if there is any problem. This is for uptime monitors.", bool),
    ),
    right=Permission.ANY_TOKEN,
    tag="health",
)
