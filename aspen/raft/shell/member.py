"""An async interface to the `Driver` of a cluster member that runs in this process.

`ClusterMember` has two subclasses. `Consensus` waits on a real event loop, and the members of a
`DeterministicCluster` wait by advancing simulated time.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Sequence
from typing import Any

from aspen.base.telemetry.tracing import CURRENT, check_client
from aspen.errors import NoLeader
from aspen.raft.core.admission import ChangeRefusal, InitialMember, read_marker
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import ConfChangeV2
from aspen.raft.core.ports import MARKER, Waiter
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Roster


class _TermBoundWaiter:
    """Wraps a waiter, and counts as cancelled unless this member is the leader of `term`.

    The driver drops a cancelled proposal at the moment when it would otherwise append or forward it.
    """

    def __init__(self, waiter: Waiter, raw: RawNode, term: int) -> None:
        self._waiter = waiter
        self._raw = raw
        self._term = term

    def done(self) -> bool:
        return self._waiter.done()

    def cancelled(self) -> bool:
        return self._waiter.cancelled() or self._raw.role is not Role.LEADER or self._raw.term != self._term

    def set_result(self, result: Any, /) -> None:
        self._waiter.set_result(result)

    def set_exception(self, exception: Any, /) -> None:
        if isinstance(exception, NoLeader):
            exception = NoLeader(f"this node no longer leads in term {self._term}; nothing was written")
        self._waiter.set_exception(exception)


class ClusterMember:
    """A local member of the cluster. `driver` is available once the member has started."""

    driver: Driver

    def __init__(self, node_id: int, endpoint_id: bytes) -> None:
        self.node_id = node_id
        self.endpoint_id = endpoint_id

    @property
    def roster(self) -> Roster:
        return self.driver.roster

    @property
    def term(self) -> int:
        return self.driver.raw.term

    @property
    def leader_id(self) -> int:
        return self.driver.leader_id

    @property
    def is_leader(self) -> bool:
        return self.driver.role is Role.LEADER

    def leading_term(self) -> int | None:
        """Return the current term if this node is the leader, otherwise None."""
        # The driver learns of a lost leadership a moment after the core, which may already be in a new term.
        return self.term if self.is_leader and self.driver.raw.role is Role.LEADER else None

    @property
    def last_index(self) -> int:
        return self.driver.raw.last_index

    @property
    def applied_index(self) -> int:
        return self.driver.applied_index

    @property
    def is_replicating(self) -> bool:
        """False if this node applies no new entries, because it has stopped or has a disk fault."""
        return not (self.driver.stopped or self.driver.disk.withdrawn)

    @property
    def removed(self) -> bool:
        """True if this node has been removed from the cluster."""
        return self.driver.removal.removed

    @property
    def initialised(self) -> bool:
        return self.driver.initialised

    def since_contact_ms(self) -> int:
        """Return the time since the last message from a leader: 0 on the leader, -1 if there was none."""
        if self.is_leader:
            return 0
        last_ms = self.driver.last_contact_ms
        return -1 if last_ms is None else max(0, self.driver.now_ms() - last_ms)

    # --- requests -----------------------------------------------------------------------------

    def initialise(self, members: Sequence[InitialMember]) -> None:
        """Bootstrap a new cluster of `members`. Raises `ControlPlaneError.InvalidRequest`."""
        self.driver.bootstrap(members, secrets.token_bytes(CLUSTER_ID_BYTES))

    async def propose(
        self, command: bytes, change: ConfChangeV2 | None = None, *, repeat_if_lost: bool = False
    ) -> Any:
        """Propose a command and return its result once it is applied on this node.

        See `Driver.propose` for the errors and the arguments.
        """
        # Raises an error if the HTTP client has already disconnected.
        await check_client()
        result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.driver.propose(
            command, result, change=change, trace=CURRENT.get(), repeat_if_lost=repeat_if_lost
        )
        return await self.wait_for(result)

    def propose_in_term(self, command: bytes, term: int, waiter: Waiter) -> None:
        """Propose a command that only this member may append to the log, as the leader of `term`.

        The command is never forwarded to another leader. `waiter` gets `NoLeader` instead.
        """
        self.driver.propose(command, _TermBoundWaiter(waiter, self.driver.raw, term))

    async def propose_change(self, change: ConfChangeV2) -> ChangeRefusal | None:
        """Propose a membership change. Return None once it is applied here, or the reason for its rejection.

        Raises the same errors as `propose`. If the change enters a joint configuration, the leader leaves
        that configuration automatically later.
        """
        result = await self.propose(MARKER, change)
        # The result is True, or else a marker command that encodes the reason for the rejection.
        return None if result is True else read_marker(result)

    def is_current(self, *, leased: bool = False) -> bool:
        """Return True if a linearizable read needs no barrier. Raises `NoLeader` if the node has stopped.

        With `leased`, a leader relies on its lease (thesis §6.4.1). The only voter always does: even if its
        clock is wrong, nobody else can have been elected.
        """
        voters = self.driver.roster.conf_state
        is_only_voter = voters.voters == (self.node_id,) and not voters.voters_outgoing
        return (leased or is_only_voter) and self.driver.may_read_now()

    async def read_barrier(self) -> None:
        """Wait until this node has applied all writes that were acknowledged before this call.

        Raises `NoLeader` or `Overloaded`.
        """
        confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.driver.read(confirmed)
        await self.wait_for(confirmed)

    def wait_for[T](self, future: asyncio.Future[T]) -> Awaitable[T]:
        """Wait for a future that an event in the cluster will resolve."""
        self._pass_time(future)
        return future

    def _pass_time(self, until: asyncio.Future[Any]) -> None:
        """A hook for simulations, which advance time here until the future is done."""

    async def sleep_ms(self, duration_ms: int) -> None:
        await asyncio.sleep(duration_ms / 1000)
