"""Describes the ALIAS records that don't follow their targets.

A node knows of them in two ways: from its own comparisons (`watch`), and from the leader's replicated report.
The report adds external targets, and the reasons why writes have failed.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final, Protocol

import msgspec

from aspen.state.setting_kinds import Setting, json_codec
from aspen.state.zones.aliases import Alias

NOT_UPDATED: Final = "the leader hasn't committed the new addresses: see `aspen health` on the leader"


class AliasFailure(msgspec.Struct, frozen=True):
    """An alias that doesn't follow its target."""

    name: str
    target: str
    since_s: int
    """The Unix time at which the failure began."""
    reason: str
    view: str = ""
    """The view of the variant that has the alias, or empty if the zone itself has it."""

    @property
    def key(self) -> tuple[str, str, str]:
        return (self.name, self.view, self.target)

    def describe(self) -> str:
        since = datetime.fromtimestamp(self.since_s, UTC)
        return f"can't follow {self.target} since {since:%Y-%m-%d %H:%M} UTC ({self.reason})"


class AliasFailures(msgspec.Struct, frozen=True):
    """A report on the aliases that are overdue or have an error."""

    persistent_count: int = 0
    """The number of aliases that have been failing for at least `WORK_OVERDUE_MS`."""
    oldest: tuple[AliasFailure, ...] = ()
    """The aliases that have been failing for the longest time, oldest first."""


FAILURE_REPORT: Final = Setting(
    "alias-failures", json_codec(AliasFailures), is_bookkeeping=True, skips_undecodable=True
)


class FailureSource(Protocol):
    def failures(self) -> AliasFailures: ...

    def failure(self, alias: Alias) -> AliasFailure | None: ...


def best_explanation(own: AliasFailure | None, reported: AliasFailure | None) -> AliasFailure | None:
    """A node's own reason is more recent than the leader's, if it has one."""
    if own is not None and own.reason != NOT_UPDATED:
        return own
    return reported or own


def overdue_failures(own: AliasFailures, report: AliasFailures) -> AliasFailures:
    """Combine the overdue aliases that a node has found with those in the leader's report."""
    overdue = {failure.key: failure for failure in report.oldest[: report.persistent_count]}
    reported = {failure.key: failure for failure in report.oldest}
    for failure in own.oldest[: own.persistent_count]:
        overdue[failure.key] = best_explanation(failure, reported.get(failure.key)) or failure
    # If a list is cut off, the count is a lower bound.
    return AliasFailures(
        max(own.persistent_count, report.persistent_count, len(overdue)), tuple(overdue.values())
    )
