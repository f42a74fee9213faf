"""A lease is counted by the clock, whatever the event loop does (thesis §6.4.1)."""

import random
from typing import Any

import pytest
from raft_memory import MemoryStorage

from aspen.raft.core.driver import Lease
from aspen.raft.core.messages import ConfState, HardState, Message, MessageType
from aspen.raft.core.rawnode import RaftConfig, RawNode, Role

TICK, ELECTION_TICKS = 0.01, 15
ELECTION = ELECTION_TICKS * TICK


class Leader:
    """The leader of three, with a clock and an event loop that the test moves."""

    def __init__(self) -> None:
        self.now = 100.0
        storage = MemoryStorage(ConfState(voters=(1, 2, 3)))
        storage.hard_state = HardState(1, 0, 0)
        self.raw = RawNode(
            RaftConfig(
                node_id=1,
                storage=storage,
                rng=random.Random(1),
                election_ticks=ELECTION_TICKS,
                heartbeat_ticks=5,
                check_quorum=True,
                leader_lease=True,
            )
        )
        self._storage = storage
        self.lease = Lease(self.raw, lambda: self.now, TICK)
        self.raw.campaign()
        self._carry_out()
        self._hear(MessageType.VOTE_RESP)
        self._carry_out()
        self._hear(MessageType.APP_RESP, index=self.raw.last_index)
        assert self.raw.role is Role.LEADER

    def _hear(self, kind: MessageType, **content: Any) -> None:
        self.raw.step(Message(kind, to=1, sender=2, term=self.raw.term, **content))

    def _carry_out(self) -> list[Message]:
        sent: list[Message] = []
        while self.raw.has_ready():
            ready = self.raw.ready()
            self._storage.append(ready.entries)
            sent += ready.messages
            self.raw.advance()
        return sent

    def tick(self, after: float = TICK) -> None:
        """The loop comes to the timer of a tick so long after the last."""
        self.now += after
        self.raw.tick(self.lease.ticks_passed())

    def confirm_round(self) -> float:
        """A quorum answers a round of heartbeats; when that round left."""
        while not (heartbeats := [m for m in self._carry_out() if m.type is MessageType.HEARTBEAT]):
            self.tick()
        self._hear(MessageType.HEARTBEAT_RESP, context=heartbeats[-1].context)
        assert self.lease.read_index() == self.raw.commit_index
        return self.now


@pytest.fixture
def leader():
    return Leader()


@pytest.mark.parametrize("late", [1.0, 1.5, 1.99, 2.5, 7.0])
def test_it_ends_before_an_election_timeout_however_late_each_tick_is(leader, late):
    left = leader.confirm_round()
    while leader.now + late * TICK < left + 2 * ELECTION:
        leader.tick(late * TICK)
        held = leader.lease.read_index() is not None
        assert held is (leader.now - left < ELECTION * 2 / 3 - 1e-6)
