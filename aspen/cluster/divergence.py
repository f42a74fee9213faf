"""Detects members whose replica has diverged, for instance by a flipped bit, like etcd's corruption check.

The leader proposes a state hash check periodically (`PeriodicHashCheck`). All hashes go through the log, so
every member compares them by itself (`Divergence`), and a check by an operator counts like a periodic one.

A member has diverged if its hash differs from one that more than half of all members have reported. The
verdict stands until a later check shows that it agrees again, or it leaves the cluster. Without such a
majority nobody is blamed. A member that doesn't report keeps its last verdict.
"""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path
from typing import Final

import structlog

from aspen import limits
from aspen.cluster.hash_check import Hashes
from aspen.cluster.proposer import ClusterProposer
from aspen.state.commands import Checkpoint

log = structlog.get_logger("aspen.check")

MARKER_FILE: Final = "diverged"
"""Keeps a member's verdict on itself across restarts. It is in the store's folder, and is deleted with it."""


class Divergence:
    """The verdicts of the state hash checks that this node has seen."""

    def __init__(self, hashes: Hashes, proposer: ClusterProposer) -> None:
        self._hashes = hashes
        self._proposer = proposer
        self._consensus = proposer.consensus
        self.diverged: set[int] = set()
        """The node ids of members that differ from the majority."""
        self.is_split = False
        """Whether the latest check found different hashes, none of which has a majority."""
        self._judged_at: dict[int, int] = {}
        """Node id → index of the check that its verdict is from."""
        self._compared_at = 0
        if self._marker.exists():
            self.diverged.add(self._consensus.node_id)

    @property
    def _marker(self) -> Path:
        return self._consensus.store.path / MARKER_FILE

    @property
    def is_self_diverged(self) -> bool:
        return self._consensus.node_id in self.diverged

    @property
    def has_mismatch(self) -> bool:
        return self.is_split or bool(self.diverged)

    def compare(self, index: int) -> None:
        """Update the verdicts, because another hash of the check at `index` is known."""
        if not self._proposer.freshness().has_data:
            return  # a new node replays checks of members that may be long gone
        members = {member.node_id for member in self._consensus.roster.members}
        digests = {node_id: digest for node_id, digest in self._digests(index).items() if node_id in members}
        if not digests:
            return
        [(common, count)] = Counter(digests.values()).most_common(1)
        has_majority = 2 * count > len(members)
        if index >= self._compared_at and (has_majority or len(digests) > 1):
            self._compared_at = index
            self.is_split = not has_majority and count < len(digests)
        if has_majority:
            for node_id, digest in digests.items():
                self._judge(node_id, index, has_diverged=digest != common)

    def _digests(self, index: int) -> dict[int, bytes]:
        """The hashes by node id. This node's own report in the log may be of data that it no longer has, so
        only a hash that it has computed from its present store counts."""
        digests = self._hashes.checkpoints.reports(index)
        digests.pop(self._consensus.node_id, None)
        if (own := self._hashes.own.get(index)) is not None:
            digests[self._consensus.node_id] = own
        return digests

    def _judge(self, node_id: int, index: int, *, has_diverged: bool) -> None:
        if index < self._judged_at.get(node_id, 0):
            return
        self._judged_at[node_id] = index
        if has_diverged == (node_id in self.diverged):
            return
        if has_diverged:
            self.diverged.add(node_id)
            log.error("state_diverged", node_id=node_id, index=index)
        else:
            self.diverged.remove(node_id)
            log.info("state_converged", node_id=node_id, index=index)
        if node_id == self._consensus.node_id:
            self._store_verdict()

    def _store_verdict(self) -> None:
        try:
            if self.is_self_diverged:
                self._marker.touch(mode=0o600)
            else:
                self._marker.unlink(missing_ok=True)
        except OSError as error:  # after a restart, the next check decides again
            log.warning("divergence_not_stored", path=str(self._marker), error=error.strerror)

    def members_changed(self) -> None:
        """Forget the members that have left. A new member may get one of their node ids."""
        members = {member.node_id for member in self._consensus.roster.members}
        self.diverged &= members
        self._judged_at = {node_id: at for node_id, at in self._judged_at.items() if node_id in members}

    def state_replaced(self) -> None:
        """A snapshot has replaced this node's data, so its verdict on itself is void."""
        self._hashes.own.clear()
        self.diverged.discard(self._consensus.node_id)


class PeriodicHashCheck:
    """A `Duty`. It counts from the last check in the log, so a new leader keeps the schedule."""

    name: Final = "state hash check"
    interval_ms: Final = limits.HASH_CHECK_POLL_MS

    def __init__(
        self, proposer: ClusterProposer, hashes: Hashes, divergence: Divergence, period_ms: int
    ) -> None:
        self._proposer = proposer
        self._checkpoints = hashes.checkpoints
        self._divergence = divergence
        self._period_ms = period_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if self._is_due():
            await self._proposer.propose(Checkpoint())
        if self._divergence.is_self_diverged:  # its snapshots would spread the damage
            await self._proposer.consensus.control.step_aside()
        return False

    def _is_due(self) -> bool:
        checkpoints = self._checkpoints
        if not self._period_ms or checkpoints.is_hashing:
            return False
        wait_ms = self._period_ms
        if self._divergence.has_mismatch:  # so that a repair shows soon
            wait_ms = min(wait_ms, limits.HASH_RECHECK_MS)
        elif len(self._proposer.consensus.roster.members) == 1:
            return False
        idle_s = max(wait_ms / 1000, limits.HASH_CHECK_IDLE_FACTOR * checkpoints.hash_duration_s)
        return time.monotonic() - checkpoints.last_active_s >= idle_s
