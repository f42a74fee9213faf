"""What one member has observed. Members send each other these types, so fields can only be added.

The fields that default to `UNSET` serve only the observer's own health checks, and are not sent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from aspen.base import limits
from aspen.cluster.health.checks import Check
from aspen.operations.node_types import HealthState
from aspen.operations.problems import Severity

_NOUNS: Final = {"rule": "forwarding rule"}

# The details in a problem's summary have at most this length.
_PROBLEM_DETAILS_CHARS: Final = 500


class Code(msgspec.Struct, frozen=True):
    """A kind of problem. Reports include its wording, so a node can show the codes of a newer member."""

    name: str
    severity: Severity
    subject_kind: str
    headline: str
    """The start of the summary. It may contain `{subject}`, and `{members}` for those that observe it."""
    remedy: str
    """What to do. It may contain `{name}`, the subject's name."""
    needs_leader: bool = False
    """True if the lack of a leader causes this problem, which is then left out."""
    check: Check | UnsetType = UNSET
    """The health check that fails on a node that observes the problem, if any does."""
    status: HealthState | UnsetType = UNSET
    """The status of that check."""

    @property
    def is_local(self) -> bool:
        """True if the problem can affect some members and spare others."""
        return self.subject_kind == "member" or "{members}" in self.headline

    def describe(self, name: str, members: str, details: str) -> str:
        """Word a problem as a sentence without its period. An empty `name` hides the subject."""
        noun = _NOUNS.get(self.subject_kind, self.subject_kind)
        if not name:
            subject = f"A {noun}"
        elif self.subject_kind == "member":
            subject = name
        else:
            subject = f"The {noun} {name}"
        headline = self.headline.replace("{members}", members).replace("{subject}", subject)
        return f"{headline}: {details.removesuffix('.')}" if details else headline

    def remedy_for(self, name: str) -> str:
        return self.remedy.replace("{name}", name or "NAME")


class Observation(msgspec.Struct, frozen=True):
    """A problem as one member sees it."""

    code: Code
    details: str = ""
    """A clause that follows the headline after a colon. Only readers of the subject get it."""
    name: str = ""
    """The name of the zone, service, rule or destination."""
    node_id: int = 0
    """The member that has the problem, if that may be another than the observer."""
    since_ms: int = 0
    """When the problem began, if the observer knows. Otherwise, `Onsets` fills it in."""
    is_name_private: bool = False
    """True if permission to read `cluster` isn't enough to learn the name of this zone or service."""
    quotes_zones: bool = False
    """True if the details may name any zone, so that only readers of all zones get them."""
    apex: bytes | UnsetType = UNSET
    """The zone that the health check lists. Only those who may know that it exists get the reason."""

    def for_report(self) -> Observation:
        return replace(self, code=replace(self.code, check=UNSET, status=UNSET), apex=UNSET)


class Report(msgspec.Struct, frozen=True):
    observations: tuple[Observation, ...] = ()
    is_current: bool = True
    backups_ms: tuple[int, ...] = ()
    """The times of the member's recent backups."""


class Onsets:
    """Remembers when each ongoing problem was first observed."""

    def __init__(self) -> None:
        self._since_ms: dict[tuple[str, str, int], int] = {}

    def update(self, observations: Iterable[Observation], now_ms: int) -> tuple[Observation, ...]:
        """Return a bounded list of the observations, with their times. Any others have ended."""
        dated: dict[tuple[str, str, int], Observation] = {}
        counts: Counter[str] = Counter()
        for observation in observations:
            code = observation.code
            if (code.name, observation.name, observation.node_id) in dated:
                continue
            counts[code.name] += 1
            is_listed = counts[code.name] <= limits.PROBLEMS_PER_CODE
            kept = observation if is_listed else Observation(code, "there are too many to list them all")
            key = (code.name, kept.name, kept.node_id)
            dated[key] = replace(
                kept,
                details=kept.details[:_PROBLEM_DETAILS_CHARS],
                since_ms=kept.since_ms or self._since_ms.get(key, now_ms),
            )
        self._since_ms = {key: observation.since_ms for key, observation in dated.items()}
        return tuple(dated.values())
