"""Detects replicas that have diverged, for example through a flipped bit, like etcd's corruption check.

The leader periodically proposes a state hash check (`PeriodicHashCheck`). All hashes are reported through the
Raft log, so every member can compare them independently (`Divergence`). Checks that an operator starts are
evaluated in the same way.

A member has diverged if its hash differs from a hash reported by more than half of all members. That verdict
holds until a later check shows that the member agrees again, or until it leaves the cluster. If no hash has a
majority, no member is blamed. A member that doesn't report keeps its previous verdict.
"""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path
from typing import Final

import structlog

from aspen import limits
from aspen.cluster.hash_check import LocalHashes
from aspen.cluster.proposer import ClusterProposer
from aspen.state.commands import Checkpoint

log = structlog.get_logger("aspen.check")

MARKER_FILE: Final = "diverged"
"""The file that marks this node as diverged across restarts. It is deleted together with the store."""


class Divergence:
    """The verdicts of the state hash checks that this node has seen."""

    def __init__(self, hashes: LocalHashes, proposer: ClusterProposer) -> None:
        self._hashes = hashes
        self._proposer = proposer
        self._consensus = proposer.consensus
        self.diverged: set[int] = set()
        """The IDs of members whose state differs from the majority's."""
        self.is_split = False
        """Whether the latest check found different hashes, none of which has a majority."""
        self._verdict_index: dict[int, int] = {}
        """Maps each node ID to the log index of the check that produced its verdict."""
        self._last_compared_index = 0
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
        """Update the verdicts after another hash has arrived for the check at `index`."""
        if not self._proposer.freshness().has_data:
            return  # A new node replays old checks, whose members may have left long ago.
        members = {member.node_id for member in self._consensus.roster.members}
        digests = {node_id: digest for node_id, digest in self._digests(index).items() if node_id in members}
        if not digests:
            return
        [(common_digest, agreeing_count)] = Counter(digests.values()).most_common(1)
        has_majority = 2 * agreeing_count > len(members)
        is_comparable = has_majority or len(digests) > 1
        if is_comparable and index >= self._last_compared_index:
            self._last_compared_index = index
            digests_differ = agreeing_count < len(digests)
            self.is_split = digests_differ and not has_majority
        if has_majority:
            for node_id, digest in digests.items():
                self._set_verdict(node_id, index, has_diverged=digest != common_digest)

    def _digests(self, index: int) -> dict[int, bytes]:
        """Return the hashes of a check by node ID.

        This node's own report in the log may describe data that has since been replaced, so it is ignored in
        favour of a hash computed from the current store.
        """
        digests = self._hashes.checks.reports(index)
        digests.pop(self._consensus.node_id, None)
        own_digest = self._hashes.own_by_index.get(index)
        if own_digest is not None:
            digests[self._consensus.node_id] = own_digest
        return digests

    def _set_verdict(self, node_id: int, index: int, *, has_diverged: bool) -> None:
        if index < self._verdict_index.get(node_id, 0):
            return
        self._verdict_index[node_id] = index
        was_diverged = node_id in self.diverged
        if has_diverged == was_diverged:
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
        except OSError as error:  # After a restart, the next check will restore the verdict.
            log.warning("divergence_not_stored", path=str(self._marker), error=error.strerror)

    def on_members_changed(self) -> None:
        """Forget members that have left, because a new member may reuse their node IDs."""
        members = {member.node_id for member in self._consensus.roster.members}
        self.diverged &= members
        self._verdict_index = {
            node_id: index for node_id, index in self._verdict_index.items() if node_id in members
        }

    def on_state_replaced(self) -> None:
        """Clear this node's own verdict after a snapshot has replaced its data."""
        self._hashes.own_by_index.clear()
        self.diverged.discard(self._consensus.node_id)


class PeriodicHashCheck:
    """A periodic leader task that proposes state hash checks.

    The interval is measured from the last check in the log, so a new leader keeps the same schedule.
    """

    name: Final = "state hash check"
    interval_ms: Final = limits.HASH_CHECK_POLL_MS

    def __init__(
        self, proposer: ClusterProposer, hashes: LocalHashes, divergence: Divergence, period_ms: int
    ) -> None:
        self._proposer = proposer
        self._checks = hashes.checks
        self._divergence = divergence
        self._period_ms = period_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if self._is_due():
            await self._proposer.propose(Checkpoint())
        if self._divergence.is_self_diverged:  # A diverged leader's snapshots would spread the corruption.
            await self._proposer.consensus.control.resign_leadership()
        return False

    def _is_due(self) -> bool:
        checks = self._checks
        if not self._period_ms or checks.is_hashing:
            return False
        wait_ms = self._period_ms
        if self._divergence.has_mismatch:  # Check more often, to notice a repair quickly.
            wait_ms = min(wait_ms, limits.HASH_RECHECK_MS)
        elif len(self._proposer.consensus.roster.members) == 1:
            return False  # There is no other replica to compare with.
        # Hashing a large store is expensive, so wait for at least a multiple of the last check's duration.
        idle_s = max(wait_ms / 1000, limits.HASH_CHECK_IDLE_FACTOR * checks.hash_duration_s)
        return time.monotonic() - checks.last_active_s >= idle_s
