"""The `Proposer` for request handlers: proposes commands and waits for read barriers.

The `PacketPut`s of one turn of the event loop become one `PacketsPut`, because an entry costs each member
more time than the packet in it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from aspen.errors import CommandError, LevelTooLow, NotLeader, ProposalError, invariant
from aspen.limits import PKARR_PUT_BATCH
from aspen.raft.core.admission import read_marker
from aspen.raft.node.cluster import Consensus
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.level import FIRST_LEVEL, LEVELS, cluster_level
from aspen.state.packets.commands import PacketPut, PacketsPut, PacketsResult
from aspen.state.packets.table import unpublishes
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore
from aspen.state.zone_work import check_work
from aspen.tracing import CURRENT, Trace, check_client


class _Proposal(NamedTuple):
    put: PacketPut
    result: asyncio.Future[Any]
    trace: Trace | None


class ClusterProposer:
    """`aspen.state.ports.Proposer` over this node's `Consensus`."""

    def __init__(self, consensus: Consensus, settings: LmdbSettings) -> None:
        """`settings` contain what all members can apply."""
        self._consensus = consensus
        self._settings = settings
        self._puts: list[_Proposal] = []
        """Those of this turn of the event loop."""

    async def propose(self, command: Command) -> Result:
        check_proposal(self._consensus.store, self._settings, command)
        if isinstance(command, PacketPut) and self._may_share_entry(command):
            await check_client()
            result = await self._collect(command)
        else:
            result = await self._consensus.propose(encode_command(command))
        if isinstance(result, bytes):  # the leader's refusal (`Driver._checked`)
            raise CommandError(f"the leader refused the command: {read_marker(result).reason}")
        invariant(isinstance(result, Result), "the state machine returned an unknown result")
        answer: Result = result
        return answer

    def _may_share_entry(self, put: PacketPut) -> bool:
        trace = CURRENT.get()
        return (
            put.unless_after_us is None
            and not unpublishes(put.payload)  # watchers are told of one kind of change for each entry
            and not (trace is not None and trace.carried)  # the log has one request id for each entry
            and self._consensus.leader_id != 0  # a write that waits is dropped when its client leaves
        )

    def _collect(self, put: PacketPut) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        if not self._puts:
            loop.call_soon(self._propose_collected)
            self._consensus.shell.wake()  # so the driver runs in the same turn
        self._puts.append(proposal := _Proposal(put, loop.create_future(), CURRENT.get()))
        return proposal.result

    def _propose_collected(self) -> None:
        puts, self._puts = [each for each in self._puts if not each.result.cancelled()], []
        if len(puts) == 1 or cluster_level(self._settings) < LEVELS[PacketsPut]:
            for proposal in puts:
                self._submit(*proposal)
            return
        for start in range(0, len(puts), PKARR_PUT_BATCH):
            some = puts[start : start + PKARR_PUT_BATCH]
            result, trace = asyncio.get_running_loop().create_future(), Trace("", False, 0.0)
            result.add_done_callback(partial(_share, some, trace))
            self._submit(
                PacketsPut(tuple([(put.public_key, put.payload) for put, _, _ in some])), result, trace
            )

    def _submit(self, command: Command, result: asyncio.Future[Any], trace: Trace | None) -> None:
        try:
            self._consensus.driver.propose(encode_command(command), result, trace=trace)
        except ProposalError as error:
            result.set_exception(error)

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


def _share(puts: Sequence[_Proposal], common: Trace, done: asyncio.Future[Any]) -> None:
    """Give each proposal its part of the outcome of a `PacketsPut`, and the times of the entry."""
    error = done.exception()
    whole = None if error else done.result()
    for position, (_, result, trace) in enumerate(puts):
        if trace is not None:
            trace.queued_s, trace.written, trace.client = common.queued_s, common.written, None
        if result.cancelled():
            continue
        if error is not None:
            result.set_exception(error)
        else:
            result.set_result(whole.results[position] if isinstance(whole, PacketsResult) else whole)
