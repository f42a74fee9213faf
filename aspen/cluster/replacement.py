"""The leader replaces a voter that has been lost for `replace_after_secs`, and removes a lost spare.

A member is *lost* while it is unreachable or can't persist. A *spare* is a learner that wants a vote.

The leader counts the time, by its monotonic clock. A new leader starts from zero, and so does one whose
process was held up, because it heard nobody meanwhile. One joint change gives the vote to a spare, so the
cluster never has fewer voters. It is refused unless the spare has caught up and the new voters have a quorum
(`aspen.raft.core.admission`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

import msgspec
import structlog

from aspen import limits
from aspen.cluster.level import process_of
from aspen.cluster.proposer import ClusterProposer
from aspen.errors import ControlPlaneError
from aspen.http.admin.cluster import Replacement
from aspen.operations.member_names import with_names
from aspen.raft.core.roster import Roster
from aspen.raft.node.cluster import Consensus
from aspen.raft.node.disk_faults import DiskFault
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut

REPLACEMENT_SETTING: Final = "replacement"
"""The setting with the leader's plan, a `Replacement` as JSON, which all members show."""

log = structlog.get_logger("aspen.replacement")


def _told(settings: LmdbSettings) -> Replacement | None:
    return msgspec.json.decode(settings.get(REPLACEMENT_SETTING) or b"null", type=Replacement | None)


def was_replaced(settings: LmdbSettings, roster: Roster, node_id: int) -> bool:
    """Whether the change that removed a member gave its vote to another one, as planned."""
    plan = _told(settings)
    return plan is not None and plan.node_id == node_id and plan.by in roster.conf_state.voters


def planned(
    settings: LmdbSettings, roster: Roster, names: Mapping[int, str], disk_faults: Mapping[int, DiskFault]
) -> Replacement | None:
    """What the leader has planned, also in words."""
    plan = _told(settings)
    if plan is None or plan.node_id not in roster.conf_state.voters:
        return None
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(plan.at_s))
    by = f"node {plan.by} replaces it at {when}" if plan.by else f"a new node can replace it from {when} on"
    if plan.node_id in disk_faults:
        says = f"node {plan.node_id} has a {disk_faults[plan.node_id]} disk: {by}, unless it recovers"
    else:
        says = f"node {plan.node_id} is silent: {by}, unless it returns"
    message = with_names(says, names)
    return msgspec.structs.replace(plan, message=message, says=message)


@dataclass(slots=True)
class _Record:
    """What the leader remembers of another member."""

    worked_ms: int
    """When it was last known to work, or first seen as a member."""
    match_at_fault: int | None = None
    """Its match index when it last reported a disk fault; None once it has recovered."""


class _LostTimes:
    """On the leader: for how long each other member has been lost."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._records: dict[bytes, _Record] = {}
        """By endpoint id, because a new member may reuse a node id."""

    def measure(self, now_ms: int) -> dict[int, int]:
        """Node id → milliseconds since the member last worked."""
        followers = self._consensus.driver.raw.followers
        members = [member for member in self._consensus.roster.members if member.node_id in followers]
        keys = [member.endpoint_id for member in members]
        self._records = {key: self._records.get(key) or _Record(now_ms) for key in keys}
        lost_ms = {}
        for member in members:
            record = self._records[member.endpoint_id]
            self._update(record, member.node_id, followers[member.node_id].match)
            lost_ms[member.node_id] = now_ms - record.worked_ms
        return lost_ms

    def _update(self, record: _Record, node_id: int, match: int) -> None:
        """A disk fault is over only when the member has persisted something. A member that its watchdog keeps
        restarting answers heartbeats each time, before it notices the fault again."""
        shell = self._consensus.shell
        if node_id in shell.disk_faults.by_member:
            record.match_at_fault = match
        elif record.match_at_fault is not None:
            is_up_to_date = match >= self._consensus.driver.raw.last_index
            if match > record.match_at_fault or is_up_to_date:
                record.match_at_fault = None
        if record.match_at_fault is None:
            record.worked_ms = max(record.worked_ms, shell.heard_ms.get(node_id, 0))


class VoterReplacement:
    """An `aspen.cluster.duties.Duty`."""

    name: Final = "replacement of voters"
    interval_ms: ClassVar[int] = limits.REPLACE_LOOK_MS

    def __init__(self, proposer: ClusterProposer, waiting: Callable[[], list[int]], after_ms: int) -> None:
        """`waiting` returns the spares that are heard. With `after_ms` 0 no member is replaced or removed."""
        self._proposer = proposer
        self._consensus = proposer.consensus
        self._settings = proposer.settings
        self._waiting = waiting
        self._after_ms = after_ms
        self._lost_times = _LostTimes(proposer.consensus)
        self._watching_since_ms = 0
        self._last_run_ms = 0

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        clock_ms = self._consensus.driver.now_ms()
        if clock_ms - self._last_run_ms > 3 * self.interval_ms:
            self._watching_since_ms = clock_ms
        self._last_run_ms = clock_ms
        watched_ms = min(clock_ms - self._watching_since_ms, led_for_ms)
        measured = self._lost_times.measure(clock_ms) if self._after_ms else {}
        lost_ms = {node_id: min(duration_ms, watched_ms) for node_id, duration_ms in measured.items()}
        return await self._replace_voter(lost_ms, now_ms) or await self._remove_spare(lost_ms)

    async def _replace_voter(self, lost_ms: Mapping[int, int], now_ms: int) -> bool:
        """Plan or make the replacement of the voter that has been lost longest. Returns whether it was
        replaced."""
        voters = self._consensus.roster.conf_state.voters
        gone = max(voters, key=lambda voter: lost_ms.get(voter, 0))
        gone_ms = lost_ms.get(gone, 0)
        if gone_ms < limits.REPLACE_TELL_MS:
            if self._settings.get(REPLACEMENT_SETTING) is not None:
                await self._proposer.propose(SettingDelete(REPLACEMENT_SETTING))
            return False
        by = self._best_spare()
        await self._tell(Replacement(gone, by, (now_ms - gone_ms + self._after_ms) // 1000))
        if not by or gone_ms < self._after_ms:
            return False
        try:
            await self._consensus.control.take_vote(by, len(voters), instead_of=gone, timeout_ms=0)
        except ControlPlaneError as error:
            log.info("voter not replaced yet", node_id=gone, by=by, reason=str(error))
            return False
        log.warning("voter replaced", node_id=gone, by=by, silent_s=gone_ms // 1000)
        return True

    def _best_spare(self) -> int:
        """The working spare whose log lacks least; 0 if there is none."""
        followers = self._consensus.driver.raw.followers
        disk_faults = self._consensus.shell.disk_faults.by_member
        able = [node_id for node_id in self._waiting() if node_id in followers and node_id not in disk_faults]
        return max(able, key=lambda node_id: (followers[node_id].match, node_id), default=0)

    async def _remove_spare(self, lost_ms: Mapping[int, int]) -> bool:
        """Remove one lost spare, and return whether there was one. Other learners are the operator's."""
        learners = self._consensus.roster.conf_state.learners
        for node_id, duration_ms in lost_ms.items():
            is_spare = node_id in learners and process_of(self._settings, node_id).wants_vote
            if not is_spare or duration_ms < self._after_ms:
                continue
            try:
                await self._consensus.control.remove(node_id, timeout_ms=0)
            except ControlPlaneError as error:
                log.info("spare_removal_postponed", node_id=node_id, reason=str(error))
                return False
            log.warning("spare_removed", node_id=node_id, lost_s=duration_ms // 1000)
            return True
        return False

    async def _tell(self, plan: Replacement) -> None:
        """Store the plan, if it isn't the stored one. Its time varies with the clocks."""
        told = _told(self._settings) or Replacement(0, 0, 0)
        has_moved = abs(told.at_s - plan.at_s) * 1000 >= limits.REPLACE_TELL_MS
        if has_moved or (told.node_id, told.by) != (plan.node_id, plan.by):
            log.warning("voter silent", node_id=plan.node_id, replaced_by=plan.by or None, at_s=plan.at_s)
            await self._proposer.propose(SettingPut(REPLACEMENT_SETTING, msgspec.json.encode(plan)))
