"""The `Proposer` for request handlers: proposes commands and waits for read barriers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from aspen.errors import AspenError, CommandError, LevelTooLow, NotLeader, invariant
from aspen.raft.core.admission import read_marker
from aspen.raft.node.cluster import Consensus
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.level import FIRST_LEVEL, LEVELS, cluster_level
from aspen.state.packets.commands import PacketPut, PacketsPut, PacketsResult
from aspen.state.packets.table import unpublishes
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import LmdbSettings
from aspen.state.zone_work import check_work
from aspen.tracing import Trace


class ClusterProposer:
    """`aspen.state.ports.Proposer` over this node's `Consensus`."""

    def __init__(self, consensus: Consensus, settings: LmdbSettings) -> None:
        """`settings` contain what all members can apply."""
        self._consensus = consensus
        self._settings = settings

    async def propose(self, command: Command) -> Result:
        validate_command(command)
        check_work(self._consensus.store, command)
        needed = LEVELS.get(type(command), FIRST_LEVEL)
        if needed > FIRST_LEVEL and needed > (level := cluster_level(self._settings)):
            raise LevelTooLow(
                f"this needs commands of level {needed}, and the cluster is at {level}: "
                "not every member runs a version that knows them"
            )
        result = await self._consensus.propose(encode_command(command))
        if isinstance(result, bytes):  # the leader's refusal (`Driver._checked`)
            raise CommandError(_refused(result))
        invariant(isinstance(result, Result), "the state machine returned an unknown result")
        answer: Result = result
        return answer

    def propose_all(
        self,
        commands: Sequence[PacketPut],
        trace: Trace,
        done: Callable[[Sequence[Result | AspenError]], None],
    ) -> None:
        """Replicate commands without conditions that have arrived together. `done` gets the result of each,
        or the error that `propose` raises."""
        # Watchers are told of one kind of change for each entry.
        is_one = (
            len(commands) > 1
            and cluster_level(self._settings) >= LEVELS[PacketsPut]
            and not any(unpublishes(command.payload) for command in commands)
        )

        def answer(results: list[Any]) -> None:
            if is_one and isinstance(results[0], PacketsResult):
                done(results[0].results)
                return
            found = [
                CommandError(_refused(result)) if isinstance(result, bytes) else result for result in results
            ]
            done(found * len(commands) if is_one else found)

        whole: Sequence[PacketPut | PacketsPut] = commands
        if is_one:
            whole = [PacketsPut(tuple([(command.public_key, command.payload) for command in commands]))]
        self._consensus.propose_all([*map(encode_command, whole)], trace, answer)

    async def barrier(self, consistency: Consistency) -> None:
        """Raises `NotLeader`, `NoLeader` or `Overloaded`."""
        if consistency is Consistency.STALE:
            return
        consensus = self._consensus
        if consistency is Consistency.LEADER and not consensus.is_leader:
            raise NotLeader(consensus.driver.leader_id)
        await consensus.read_barrier(leased=consistency is Consistency.LEADER)

    def freshness(self) -> Freshness:
        consensus = self._consensus
        driver = consensus.driver
        return Freshness(driver.applied_index, driver.leader_id, consensus.since_contact_ms())


def _refused(marker: bytes) -> str:
    return f"the leader refused the command: {read_marker(marker).reason}"
