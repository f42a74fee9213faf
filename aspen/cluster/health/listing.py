"""Words and sorts the cluster's problems, with only as much as a reader may see."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.cluster.health.codes import CODES
from aspen.cluster.health.merge import Merged, member_labels
from aspen.cluster.health.report import Observation
from aspen.operations.problems import ClusterProblem, ProblemList, ProblemMember, ProblemSubject

_POSITIONS: Final = {name: position for position, name in enumerate(CODES)}


class Access(IntEnum):
    """How much of a problem a reader may see."""

    NOTHING = 0
    CODE = 1
    NAME = 2
    DETAILS = 3


class Survey(NamedTuple):
    """The outcome of asking all members."""

    problems: Sequence[Merged]
    names: Mapping[int, str]
    """The names of all members, by node ID."""

    def complete_list(self) -> ProblemList:
        return self.list_for(lambda _: Access.DETAILS, reads_cluster=True)

    def list_for(self, access_to: Callable[[Observation], Access], *, reads_cluster: bool) -> ProblemList:
        """Problems whose subjects are hidden share one entry for each code, which hides their number."""
        listed: dict[tuple[str, ProblemSubject], ClusterProblem] = {}
        for observation, node_ids in sorted(self.problems, key=lambda each: each.observation.since_ms):
            if access := access_to(observation):
                problem = self._describe(observation, node_ids if reads_cluster else (), access)
                listed.setdefault((problem.code, problem.subject), problem)
        return ProblemList(
            problems=tuple(sorted(listed.values(), key=_rank)),
            not_checked=(),
            is_filtered=not reads_cluster,
        )

    def _members(self, node_ids: Sequence[int]) -> tuple[ProblemMember, ...]:
        return tuple(ProblemMember(node_id, self.names[node_id]) for node_id in node_ids)

    def _describe(self, observation: Observation, node_ids: Sequence[int], access: Access) -> ClusterProblem:
        code = observation.code
        subject = ProblemSubject(code.subject_kind, observation.name if access >= Access.NAME else "")
        details = observation.details if access is Access.DETAILS else ""
        summary = code.describe(subject.name, self._name_members(node_ids), details)
        return ClusterProblem(
            code=code.name,
            severity=code.severity,
            subject=subject,
            members=self._members(node_ids),
            since_ms=observation.since_ms,
            summary=f"{summary}.",
            remedy=code.remedy_for(subject.name),
        )

    def _name_members(self, node_ids: Sequence[int]) -> str:
        if not node_ids:
            return "a member"
        labels = member_labels(self.names)
        *others, last = sorted(labels[node_id] for node_id in node_ids)
        return f"{', '.join(others)} and {last}" if others else last


def _rank(problem: ClusterProblem) -> tuple[bool, int, str]:
    """Sort by severity, and then as in the table of codes, which puts causes before their effects."""
    return (problem.severity != "critical", _POSITIONS.get(problem.code, len(CODES)), problem.subject.name)
