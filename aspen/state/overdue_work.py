"""The leader's report of overdue work, which is replicated so that every member can show it."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice, zip_longest
from typing import Any, Final

import msgspec

from aspen import limits
from aspen.base.backlog import Backlog
from aspen.state.setting_kinds import Setting, json_codec


class OverdueItem(msgspec.Struct, frozen=True):
    task: str
    item: str
    """Empty if the task as a whole is overdue."""
    reason: str
    apex: bytes = b""
    """The zone that the work concerns, if any."""

    def summary(self) -> str:
        return f"the task `{self.task}` is overdue" + (f" for {self.item}" if self.item else "")


class OverdueWork(msgspec.Struct, frozen=True):
    """This has no ages, so that it needn't be written again as time passes."""

    counts: dict[str, int] = {}
    """The number of overdue items of each task that has any."""
    items: tuple[OverdueItem, ...] = ()
    """The oldest items of each task."""

    def with_local(self, local: OverdueWork) -> OverdueWork:
        """Add a follower's own findings to the leader's report, which has the better reasons."""
        counts = {task: max(count, self.counts.get(task, 0)) for task, count in local.counts.items()}
        return OverdueWork(self.counts | counts, self.items + local.items)


OVERDUE_WORK: Final = Setting(
    "overdue-work", json_codec(OverdueWork), is_bookkeeping=True, skips_undecodable=True
)


def find_overdue_work(backlogs: Iterable[Backlog[Any]]) -> OverdueWork:
    counts: dict[str, int] = {}
    by_backlog = []
    for backlog in backlogs:
        if overdue := backlog.overdue():
            counts[backlog.task] = counts.get(backlog.task, 0) + len(overdue)
            oldest = islice(overdue, limits.WORK_REPORTED_ITEMS)
            by_backlog.append([_describe(backlog, item) for item in oldest])
    # The backlogs take turns, so that a long one doesn't hide the others.
    items = filter(None, chain.from_iterable(zip_longest(*by_backlog)))
    return OverdueWork(counts, tuple(islice(items, limits.WORK_REPORTED_ITEMS)))


def _describe(backlog: Backlog[Any], item: object) -> OverdueItem:
    name = backlog.describe(item)[: limits.WORK_REASON_CHARS]
    reason = backlog.due[item].error or backlog.default_reason
    return OverdueItem(backlog.task, name, reason, backlog.zone_of(item))
