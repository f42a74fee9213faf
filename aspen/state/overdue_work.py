"""The leader's report of overdue work, which is replicated so that every member can show it."""

from __future__ import annotations

from typing import Final

import msgspec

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
