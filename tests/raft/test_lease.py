"""The leader lease expires by the clock, however late the event loop runs (thesis §6.4.1)."""

import pytest

from aspen.raft.core.driver import Lease
from aspen.raft.core.messages import MessageType
from tests.support.raft.raft_cluster import hear, lone_node, make_leader, of_type, take

TICK = 0.01
ELECTION_TICKS = 15
ELECTION = ELECTION_TICKS * TICK


class Leader:
    """The leader of three nodes, with a clock and an event loop that the test controls."""

    def __init__(self) -> None:
        self.now = 100.0
        self.raw = lone_node(
            term=1, election_ticks=ELECTION_TICKS, heartbeat_ticks=5, check_quorum=True, leader_lease=True
        )
        self.lease = Lease(self.raw, lambda: self.now, TICK)
        make_leader(self.raw)
        hear(self.raw, MessageType.APP_RESP, 2, index=self.raw.last_index)

    def tick(self, after: float = TICK) -> None:
        """Fire the tick timer the given time after the previous tick."""
        self.now += after
        self.raw.tick(self.lease.ticks_passed())

    def confirm_round(self) -> float:
        """Have a quorum answer a heartbeat round, and return the time when the round was sent."""
        while not (heartbeats := of_type(take(self.raw), MessageType.HEARTBEAT)):
            self.tick()
        hear(self.raw, MessageType.HEARTBEAT_RESP, 2, context=heartbeats[-1].context)
        assert self.lease.read_index() == self.raw.commit_index
        return self.now


@pytest.mark.parametrize("late", [1.0, 1.5, 1.99, 2.5, 7.0])
def test_lease_expires_before_election_timeout_despite_late_ticks(late):
    leader = Leader()
    left = leader.confirm_round()
    while leader.now + late * TICK < left + 2 * ELECTION:
        leader.tick(late * TICK)
        held = leader.lease.read_index() is not None
        assert held is (leader.now - left < ELECTION * 2 / 3 - 1e-6)
