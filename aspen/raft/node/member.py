"""A member of the cluster that runs in this process, for callers that can wait for a result.

`Consensus` waits on an event loop, a member of a `DeterministicCluster` lets simulated time pass.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from typing import Any

from aspen.raft.core.admission import ChangeRefusal, Founder, read_marker
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import ConfChangeV2
from aspen.raft.core.ports import MARKER
from aspen.raft.core.rawnode import Role
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Roster
from aspen.telemetry.tracing import CURRENT, check_client


class ClusterMember:
    """`driver` is there once the member has started."""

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
        """The term in which this node leads; None if it doesn't."""
        return self.term if self.is_leader else None

    @property
    def removed(self) -> bool:
        """Whether this node was a member and no longer is."""
        return self.driver.removal.removed

    @property
    def initialised(self) -> bool:
        return self.driver.initialised

    def since_contact_ms(self) -> int:
        """Milliseconds since the last message of a leader: 0 on the leader, -1 if there was none."""
        if self.is_leader:
            return 0
        last_ms = self.driver.last_contact_ms
        return -1 if last_ms is None else max(0, self.driver.now_ms() - last_ms)

    # --- requests -----------------------------------------------------------------------------

    def initialise(self, members: Sequence[Founder]) -> None:
        """Found a new cluster of these members. Raises `ControlPlaneError.InvalidRequest`."""
        self.driver.found(members, secrets.token_bytes(CLUSTER_ID_BYTES))

    async def propose(self, command: bytes, change: ConfChangeV2 | None = None) -> Any:
        """Replicate a command, or with its marker a membership change. Returns or raises what
        `Driver.propose` describes, once it is applied on this node."""
        await check_client()
        result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.driver.propose(command, result, change=change, trace=CURRENT.get())
        self._pass_time(result)
        return await result

    async def propose_change(self, change: ConfChangeV2) -> ChangeRefusal | None:
        """Replicate a membership change; None once it is in effect on this node, or why it never will be.

        Raises as `propose` does. A joint configuration that the change enters is left later, without a call.
        """
        result = await self.propose(MARKER, change)
        return None if result is True else read_marker(result)

    async def read_barrier(self, *, leased: bool = False) -> None:
        """Return once this node's state has all writes that were acknowledged before this call.

        With `leased`, a leader returns at once while it has its lease (thesis §6.4.1). Raises `NoLeader`
        or `Overloaded`.
        """
        if not (leased and self.driver.may_read_now()):
            confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.driver.read(confirmed)
            self._pass_time(confirmed)
            await confirmed

    def _pass_time(self, until: asyncio.Future[Any]) -> None:
        """Where time is simulated, let it pass until that future is done."""

    async def sleep_ms(self, duration_ms: int) -> None:
        await asyncio.sleep(duration_ms / 1000)
