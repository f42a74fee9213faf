"""What a leader does about wrong clocks: it hands over if its own is wrong, and repairs a stored time that
lies in the future."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Final

import structlog

from aspen import limits
from aspen.raft.node.cluster import Consensus
from aspen.services.cluster_clock import ClusterClock
from aspen.services.proposer import ClusterProposer
from aspen.state.commands import ClockRewind, ClockRewindResult
from aspen.state.level import cluster_level, required_level
from aspen.state.rewind import is_rewind_unfinished, stored_time_ms
from aspen.state.store.environment import TableStore

log = structlog.get_logger("aspen.clock")


class ClockHandover:
    """A `Duty`: transfers the leadership to a voter whose clock is right."""

    name: Final = "handover for a wrong clock"
    interval_ms: ClassVar[int] = limits.CLOCK_REPAIR_MS

    def __init__(self, consensus: Consensus, clock: ClusterClock) -> None:
        self._consensus = consensus
        self._clock = clock
        self._next_attempt_ms = 0
        """On the monotonic clock. Writes wait during a transfer, so one that fails isn't repeated at once."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        monotonic_ms = self._clock.system.monotonic_ms()
        if not self._clock.skew_ms or monotonic_ms < self._next_attempt_ms:
            return False
        voters = self._consensus.roster.conf_state.voters
        for node_id in self._clock.agreeing_members():
            if node_id in voters and self._consensus.driver.transfer_leader(node_id):
                log.warning("leader_clock_wrong", skew_ms=self._clock.skew_ms, successor=node_id)
                self._next_attempt_ms = monotonic_ms + limits.CLOCK_HANDOVER_MS
                break
        return False


def stored_time_ahead_ms(store: TableStore, clock: ClusterClock) -> int:
    """How far the state machine's time lies in the future; 0 if that is too little to matter."""
    stored_ms = stored_time_ms(store)
    ahead_ms = stored_ms - clock.wall_ms() - clock.maybe_later_ms
    return ahead_ms if ahead_ms > limits.CLOCK_REWIND_MS else 0


class StoredTimeRepair:
    """A `Duty`: sets the state machine's time back if it lies in the future (`aspen.state.rewind`)."""

    name: Final = "repair of the stored time"
    interval_ms: ClassVar[int] = limits.CLOCK_REPAIR_MS

    def __init__(
        self, proposer: ClusterProposer, clock: ClusterClock, on_rewound: Callable[[], None]
    ) -> None:
        self._proposer = proposer
        self._consensus = proposer.consensus
        self._clock = clock
        self._on_rewound = on_rewound

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        store = self._consensus.store
        ahead_ms = stored_time_ahead_ms(store, self._clock)
        if not (ahead_ms or is_rewind_unfinished(store)) or not self._may_rewind(now_ms, led_for_ms):
            return False
        result = await self._proposer.propose(ClockRewind())
        if ahead_ms:
            log.warning("stored_time_rewound", by_ms=ahead_ms)
            self._on_rewound()
        return isinstance(result, ClockRewindResult) and result.more

    def _may_rewind(self, now_ms: int, led_for_ms: int) -> bool:
        if now_ms < limits.CLOCK_EARLIEST_MS:
            return False  # it is this clock that is wrong
        if cluster_level(self._proposer.settings) < required_level(ClockRewind()):
            return False  # the health check `clock` asks for the upgrade
        if self._clock.is_confirmed or len(self._consensus.roster.members) == 1:
            return True
        # A leader that has just started must first hear what the other clocks say.
        return led_for_ms >= limits.CLOCK_PROBE_MS + limits.CLOCK_ROUND_TRIP_MS
