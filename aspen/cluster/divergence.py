"""Detects replicas that have diverged, for example through a flipped bit, like etcd's corruption check.

The leader periodically proposes a state hash check (`PeriodicHashCheck`). All hashes are reported through the
Raft log, so every member can compare them independently (`Divergence`). Checks that an operator starts are
evaluated in the same way.

A member has diverged if its hash differs from a hash reported by more than half of all members. That verdict
holds until a later check shows that the member agrees again, or until it leaves the cluster. If no hash has a
majority, no member is blamed. A member that doesn't report keeps its previous verdict, and one that reports
damage needs no majority. The verdict on this node goes to `aspen.cluster.damage`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Final

import structlog

from aspen.base import limits
from aspen.cluster.damage import ReplicaDamage
from aspen.cluster.dispute import Dispute, read_dispute, write_dispute
from aspen.cluster.hash_check import LocalHashes, reports_damage
from aspen.cluster.proposer import ClusterProposer
from aspen.state.commands import Checkpoint

log = structlog.get_logger("aspen.check")

# The leader tests at this interval whether the next check is due.
_HASH_CHECK_POLL_MS: Final = 500

# While the hashes differ, checks run at least this often.
HASH_RECHECK_MS: Final = 10_000


class Divergence:
    """The verdicts of the state hash checks that this node has seen."""

    def __init__(
        self,
        hashes: LocalHashes,
        proposer: ClusterProposer,
        damage: ReplicaDamage,
        is_syncing: Callable[[], bool],
    ) -> None:
        self.damage = damage
        self._is_syncing = is_syncing
        self._hashes = hashes
        self._consensus = proposer.consensus
        self.diverged: set[int] = set()
        """The IDs of members whose state differs from the majority's."""
        self.inquiring: set[int] = set()
        """The IDs of members that are asking for a good copy (`aspen.cluster.repair`)."""
        self.is_split = False
        """Whether the latest check found different hashes, none of which has a majority."""
        self._verdict_index: dict[int, int] = {}
        """Maps each node ID to the log index of the check that produced its verdict."""
        self._last_compared_index = 0
        self._dispute = Dispute()
        if damage.is_outvoted:
            self.diverged.add(self._consensus.node_id)

    def load_dispute(self) -> None:
        """Adopt the dispute that is stored with the current state. Call this once Raft has started."""
        self._adopt(read_dispute(self._consensus.store.path))
        self.is_split = bool(self._dispute.parties)

    @property
    def damaged_members(self) -> set[int]:
        """The IDs of all members that are known to be damaged, however that was found."""
        own = {self._consensus.node_id} if self.damage.is_damaged else set()
        return self.diverged | self.inquiring | own

    @property
    def has_mismatch(self) -> bool:
        return self.is_split or bool(self.diverged)

    def compare(self, index: int) -> None:
        """Update the verdicts after another hash has arrived for the check at `index`."""
        if self._is_syncing():
            return  # A new node replays old checks, whose members may have left long ago.
        members = {member.node_id for member in self._consensus.roster.members}
        reports = {node_id: digest for node_id, digest in self._digests(index).items() if node_id in members}
        digests = {node_id: digest for node_id, digest in reports.items() if not reports_damage(digest)}
        damaged = reports.keys() - digests.keys()
        for node_id in damaged - {self._consensus.node_id}:
            self._set_verdict(node_id, index, has_diverged=True)
        if not digests:
            return
        [(common_digest, agreeing_count)] = Counter(digests.values()).most_common(1)
        has_majority = 2 * agreeing_count > len(members)
        if has_majority:
            for node_id, digest in reports.items():
                self._set_verdict(node_id, index, has_diverged=digest != common_digest)
        if index >= self._last_compared_index:
            self._follow_dispute(index, digests, members - damaged, has_majority=has_majority)

    def _follow_dispute(
        self, index: int, digests: dict[int, bytes], eligible: set[int], *, has_majority: bool
    ) -> None:
        old = self._dispute
        if old.is_copy:
            eligible = eligible - {self._consensus.node_id}
        if not has_majority and len(set(digests.values())) > 1:
            new = Dispute(old.parties.union(digests), old.is_copy)
        elif has_majority or (old.parties and old.is_settled(digests, eligible)):
            new = Dispute()
        else:
            return
        self._last_compared_index = index
        self.is_split = bool(new.parties)
        if new == old:
            return
        write_dispute(self._consensus.store.path, new)
        self._adopt(new)
        if not old.parties:  # The offers that are open don't mention the dispute.
            self._consensus.shell.offers.withdraw_all("the members' hashes differ")
        if old.is_copy and not new.is_copy and index in self._hashes.own_by_index:
            self._hashes.unreported.put_nowait((index, self._hashes.own_by_index[index]))

    def _adopt(self, dispute: Dispute) -> None:
        self._dispute = dispute
        self._hashes.is_withholding = dispute.is_copy
        self._consensus.shell.offers.disputants = dispute.parties

    def _digests(self, index: int) -> dict[int, bytes]:
        """Return the hashes of a check by node ID.

        This node's own report in the log may describe data that has since been replaced, so it is ignored in
        favour of a hash computed from the current store.
        """
        digests = self._hashes.checks.reports(index)
        digests.pop(self._consensus.node_id, None)
        own_digest = self._hashes.own_by_index.get(index)
        if own_digest is not None and not self._dispute.is_copy:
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
            self.damage.set_outvoted(has_diverged)

    def on_members_changed(self) -> None:
        """Forget members that have left, because a new member may reuse their node IDs."""
        members = {member.node_id for member in self._consensus.roster.members}
        self.diverged &= members
        self._verdict_index = {
            node_id: index for node_id, index in self._verdict_index.items() if node_id in members
        }

    def clear_own_verdict(self) -> None:
        """Forget what earlier checks say about this node, whose data has been replaced or accepted."""
        self._hashes.own_by_index.clear()
        self.diverged.discard(self._consensus.node_id)
        self.damage.set_outvoted(False)
        self.load_dispute()


class PeriodicHashCheck:
    """A periodic leader task that proposes state hash checks.

    The interval is measured from the last check in the log, so a new leader keeps the same schedule.
    """

    name: Final = "state hash check"
    interval_ms: Final = _HASH_CHECK_POLL_MS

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
        return False

    def _is_due(self) -> bool:
        checks = self._checks
        if not self._period_ms or checks.is_hashing:
            return False
        wait_ms = self._period_ms
        if self._divergence.has_mismatch:  # Check more often, to notice a repair quickly.
            wait_ms = min(wait_ms, HASH_RECHECK_MS)
        elif len(self._proposer.consensus.roster.members) == 1:
            return False  # There is no other replica to compare with, and a scan needs no log entry.
        # Hashing a large store is expensive, so wait for at least a multiple of the last check's duration.
        idle_s = max(wait_ms / 1000, limits.HASH_CHECK_IDLE_FACTOR * checks.hash_duration_s)
        return time.monotonic() - checks.last_active_s >= idle_s
