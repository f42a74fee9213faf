"""The leader replaces a voter that has been silent for `replace_after_secs` by a learner that wants a vote.

Only the leader knows which voters are silent, and since when, by its monotonic clock. A new leader counts
anew, and so does one whose process was held up, because it heard nobody meanwhile. One joint change gives the
vote to the learner, so the cluster never has fewer voters. It is refused unless the learner has caught up and
the new voters have a quorum (`aspen.raft.core.admission`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import ClassVar, Final

import msgspec
import structlog

from aspen import limits
from aspen.errors import ControlPlaneError
from aspen.http.admin.cluster import Replacement
from aspen.member_names import with_names
from aspen.raft.core.roster import Roster
from aspen.services.proposer import ClusterProposer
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


def planned(settings: LmdbSettings, roster: Roster, names: Mapping[int, str]) -> Replacement | None:
    """What the leader has planned, also in words."""
    plan = _told(settings)
    if plan is None or plan.node_id not in roster.conf_state.voters:
        return None
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(plan.at_s))
    by = f"node {plan.by} replaces it at {when}" if plan.by else f"a new node can replace it from {when} on"
    says = with_names(f"node {plan.node_id} is silent: {by}, unless it returns", names)
    return msgspec.structs.replace(plan, says=says)


class VoterReplacement:
    """An `aspen.services.housekeeping.Duty`."""

    name: Final = "replacement of voters"
    interval_ms: ClassVar[int] = limits.REPLACE_LOOK_MS

    def __init__(self, proposer: ClusterProposer, waiting: Callable[[], list[int]], after_ms: int) -> None:
        """`waiting` returns the learners that want a vote and are heard. With `after_ms` 0 no voter is
        replaced."""
        self._proposer, self._consensus, self._settings = proposer, proposer.consensus, proposer.settings
        self._waiting, self._after_ms = waiting, after_ms
        self._since_ms = self._turn_ms = 0

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        consensus, clock_ms = self._consensus, self._consensus.driver.now_ms()
        if clock_ms - self._turn_ms > 3 * self.interval_ms:
            self._since_ms = clock_ms
        self._turn_ms, since_ms = clock_ms, max(self._since_ms, clock_ms - led_for_ms)
        voters, heard_ms = consensus.roster.conf_state.voters, consensus.shell.heard_ms
        others = [voter for voter in voters if voter != consensus.node_id]
        heard = [(max(heard_ms.get(voter, 0), since_ms), voter) for voter in others]
        last_ms, gone = min(heard, default=(clock_ms, 0))
        silent_ms = clock_ms - last_ms
        if not self._after_ms or silent_ms < limits.REPLACE_TELL_MS:
            if self._settings.get(REPLACEMENT_SETTING) is not None:
                await self._proposer.propose(SettingDelete(REPLACEMENT_SETTING))
            return False
        followers = consensus.driver.raw.followers
        waiting = [(followers[node_id].match, node_id) for node_id in self._waiting() if node_id in followers]
        by = max(waiting, default=(0, 0))[1]
        await self._tell(Replacement(gone, by, (now_ms - silent_ms + self._after_ms) // 1000))
        if not by or silent_ms < self._after_ms:
            return False
        try:
            await consensus.control.take_vote(by, len(voters), instead_of=gone, timeout_ms=0)
        except ControlPlaneError as error:
            log.info("voter not replaced yet", node_id=gone, by=by, reason=str(error))
            return False
        log.warning("voter replaced", node_id=gone, by=by, silent_s=silent_ms // 1000)
        return True

    async def _tell(self, plan: Replacement) -> None:
        """Store the plan, if it isn't the stored one. Its time varies with the clocks."""
        told = _told(self._settings) or Replacement(0, 0, 0)
        has_moved = abs(told.at_s - plan.at_s) * 1000 >= limits.REPLACE_TELL_MS
        if has_moved or (told.node_id, told.by) != (plan.node_id, plan.by):
            log.warning("voter silent", node_id=plan.node_id, replaced_by=plan.by or None, at_s=plan.at_s)
            await self._proposer.propose(SettingPut(REPLACEMENT_SETTING, msgspec.json.encode(plan)))
