"""Merges the members' reports, so that each fault appears once and its consequences don't appear at all."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from aspen.base import limits
from aspen.cluster.health import codes
from aspen.cluster.health.report import Code, Observation, Report

_OUTAGES: Final = (codes.NO_QUORUM, codes.NO_LEADER)
_DISK_FAULTS: Final = (codes.DISK_FULL, codes.DISK_FAILING)
_CAUSES: Final = {
    codes.MEMBER_BEHIND.name: (
        *_DISK_FAULTS,
        codes.MEMBER_UNREACHABLE,
        codes.MEMBER_REMOVED,
        codes.NOT_A_MEMBER,
    ),
    codes.FAILOVER_DELAYED.name: (*_DISK_FAULTS, codes.MEMBER_BEHIND, codes.MEMBER_REMOVED),
    codes.MEMBER_UNREACHABLE.name: (codes.MEMBER_LINK_DOWN,),
    codes.WRITER_FAILED.name: _DISK_FAULTS,
    codes.CERTIFICATE_PENDING.name: (codes.ACME_FAILING, codes.DELEGATION_MISSING),
    codes.ACME_FAILING.name: (codes.DELEGATION_MISSING,),
    codes.NO_LEADER.name: (codes.NO_QUORUM,),
    codes.SERVICE_DEGRADED.name: (codes.SERVICE_DOWN,),
    codes.ZONE_REFRESH_FAILING.name: (codes.ZONE_EXPIRED,),
}
"""A problem is left out if its subject also has one of these."""

_Key = tuple[str, str]
"""The names of a code and of a subject."""


class Merged(NamedTuple):
    """A problem of the cluster, before it is worded for a reader."""

    observation: Observation
    node_ids: tuple[int, ...]
    """The affected members."""


def member_labels(names: Mapping[int, str]) -> dict[int, str]:
    """Return a unique label for each member. Members on the same machine may have the same name."""
    all_names = list(names.values())
    return {
        node_id: name if name and all_names.count(name) == 1 else f"node {node_id}"
        for node_id, name in names.items()
    }


def merge(
    reports: Mapping[int, Report], labels: Mapping[int, str], silent: Collection[Observation] = ()
) -> list[Merged]:
    """Return the cluster's problems.

    The asking node's report comes first. `silent` has a `member_unreachable` for each member that didn't
    answer it.
    """
    groups: dict[_Key, dict[int, Observation]] = {}
    own_id = next(iter(reports))
    for observer, observation in (*((own_id, each) for each in silent), *_credible(reports)):
        named = observation
        if observation.code.subject_kind == "member":
            node_id = observation.node_id or observer
            if node_id not in labels:
                continue  # The observer has a different membership.
            named = replace(observation, node_id=node_id, name=labels[node_id])
        groups.setdefault((named.code.name, named.name), {})[observer] = named
    return _without_consequences({key: _combine(group, labels) for key, group in groups.items()})


def _credible(reports: Mapping[int, Report]) -> Iterator[tuple[int, Observation]]:
    """Yield each observation that no better placed member contradicts, with its observer."""
    is_any_current = any(report.is_current for report in reports.values())
    for observer, report in reports.items():
        for observation in report.observations:
            code = observation.code
            if _is_one_of(code, *_OUTAGES):
                # Unless all agree, it is only the observer that is cut off.
                if all(_has(other, code) for other in reports.values()):
                    yield observer, observation
            elif observation.node_id in reports:
                # A member that has answered speaks for itself.
                if _is_one_of(code, codes.MEMBER_UNREACHABLE, codes.MEMBER_LINK_DOWN):
                    yield observer, replace(observation, code=codes.MEMBER_LINK_DOWN)
            elif code.is_local or report.is_current or not is_any_current:
                # Outdated data may show a problem that has ended.
                yield observer, observation


def _is_one_of(code: Code, *others: Code) -> bool:
    """Compare by name, because another version may word a code differently."""
    return any(code.name == other.name for other in others)


def _has(report: Report, code: Code) -> bool:
    return any(_is_one_of(observation.code, code) for observation in report.observations)


def _combine(by_observer: Mapping[int, Observation], labels: Mapping[int, str]) -> Merged:
    first = next(iter(by_observer.values()))
    first = replace(first, since_ms=min(each.since_ms for each in by_observer.values()))
    observers = tuple(sorted(by_observer))
    if _is_one_of(first.code, codes.MEMBER_LINK_DOWN):
        others = ", ".join(labels[observer] for observer in observers)
        first = replace(first, details=f"it has no connection to {others}")
    if first.node_id:
        return Merged(first, (first.node_id,))
    if not first.code.is_local:
        return Merged(first, ())
    if len({each.details for each in by_observer.values()}) > 1:
        examples = observers[: limits.PROBLEM_EXAMPLES]
        details = "; ".join(f"on {labels[each]}, {by_observer[each].details}" for each in examples)
        first = replace(first, details=details)
    return Merged(first, observers)


def _without_consequences(problems: dict[_Key, Merged]) -> list[Merged]:
    if lost_quorum := problems.get((codes.NO_QUORUM.name, "")):
        # Its summary names the unreachable members, so they need no entries of their own.
        unreachable = [key for key in problems if key[0] == codes.MEMBER_UNREACHABLE.name]
        node_ids = sorted(problems.pop(key).observation.node_id for key in unreachable)
        problems[codes.NO_QUORUM.name, ""] = Merged(lost_quorum.observation, tuple(node_ids))
    is_leaderless = any((outage.name, "") in problems for outage in _OUTAGES)
    return [
        problem
        for (code, subject), problem in problems.items()
        if not (is_leaderless and problem.observation.code.needs_leader)
        and not any((cause.name, subject) in problems for cause in _CAUSES.get(code, ()))
    ]
