"""The `Proposer` for request handlers: proposes commands and waits for read barriers."""

from __future__ import annotations

from aspen.errors import CommandError, LevelTooLow, NotLeader, invariant
from aspen.raft.core.admission import read_marker
from aspen.raft.node.cluster import Consensus
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.level import FIRST_LEVEL, LEVELS, cluster_level
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore
from aspen.state.zone_work import check_work


class ClusterProposer:
    """`aspen.state.ports.Proposer` over this node's `Consensus`."""

    def __init__(self, consensus: Consensus) -> None:
        self.consensus, self.settings = consensus, LmdbSettings(consensus.store)

    async def propose(self, command: Command) -> Result:
        check_proposal(self.consensus.store, self.settings, command)
        result = await self.consensus.propose(encode_command(command))
        if isinstance(result, bytes):  # the leader's refusal (`Driver._checked`)
            raise CommandError(f"the leader refused the command: {read_marker(result).reason}")
        invariant(isinstance(result, Result), "the state machine returned an unknown result")
        answer: Result = result
        return answer

    async def barrier(self, consistency: Consistency) -> None:
        """Raises `NotLeader`, `NoLeader` or `Overloaded`."""
        if consistency is Consistency.STALE:
            return
        consensus = self.consensus
        if consistency is Consistency.LEADER and not consensus.is_leader:
            raise NotLeader(consensus.driver.leader_id)
        await consensus.read_barrier(leased=consistency is Consistency.LEADER)

    def freshness(self) -> Freshness:
        consensus, driver = self.consensus, self.consensus.driver
        return Freshness(driver.applied_index, driver.leader_id, consensus.since_contact_ms())


def check_proposal(store: TableStore, settings: LmdbSettings, command: Command) -> None:
    """Raises what `Proposer.propose` does for a command that may not be proposed."""
    validate_command(command)
    check_work(store, command)
    needed = LEVELS.get(type(command), FIRST_LEVEL)
    if needed > FIRST_LEVEL and needed > (level := cluster_level(settings)):
        raise LevelTooLow(
            f"this needs commands of level {needed}, and the cluster is at {level}: "
            "not every member runs a version that knows them"
        )
