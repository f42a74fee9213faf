"""What a leader does about wrong clocks: it hands over if its own is wrong, repairs a stored time that
lies in the future, and stores the jumps of the time with the data."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Final

import msgspec
import structlog

from aspen import limits
from aspen.cluster.clock import ClusterClock, Jump
from aspen.cluster.proposer import ClusterProposer
from aspen.raft.node.cluster import Consensus
from aspen.state.commands import ClockRewind, ClockRewindResult
from aspen.state.level import cluster_level, required_level
from aspen.state.rewind import is_rewind_unfinished, stored_time_ms
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import TableStore

log = structlog.get_logger("aspen.clock")

_JUMPS_SETTING: Final = "clock-jumps"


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
        if not (ahead_ms or is_rewind_unfinished(store)):
            return False
        if now_ms < limits.CLOCK_EARLIEST_MS:
            return False  # it is this clock that is wrong
        if not _has_compared_clocks(self._proposer, self._clock, led_for_ms):
            return False
        result = await self._proposer.propose(ClockRewind())
        if ahead_ms:
            log.warning("stored_time_rewound", by_ms=ahead_ms)
            self._on_rewound()
        return isinstance(result, ClockRewindResult) and result.more


def stored_jumps(settings: LmdbSettings) -> tuple[Jump, ...]:
    return msgspec.json.decode(settings.get(_JUMPS_SETTING) or b"[]", type=tuple[Jump, ...])


class JumpSharing:
    """A `Duty`: stores the jumps of the time in a replicated setting.

    Timestamps from before a jump look older than they are. A member that joins later, or a cluster that is
    restored from a backup, would otherwise expire that data at once.
    """

    name: Final = "sharing of clock jumps"
    interval_ms: ClassVar[int] = limits.CLOCK_REPAIR_MS

    def __init__(self, proposer: ClusterProposer, clock: ClusterClock) -> None:
        self._proposer = proposer
        self._clock = clock

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        jumps = self._clock.jumps
        if jumps == stored_jumps(self._proposer.settings) or self._clock.uncertainty_ms:
            return False
        if _has_compared_clocks(self._proposer, self._clock, led_for_ms):
            await self._proposer.propose(SettingPut(_JUMPS_SETTING, msgspec.json.encode(jumps)))
        return False


def _has_compared_clocks(proposer: ClusterProposer, clock: ClusterClock, led_for_ms: int) -> bool:
    """Whether all members answer probes of their clocks, and a new leader has had the time to hear them."""
    if cluster_level(proposer.settings) < required_level(ClockRewind()):
        return False  # the health check `clock` asks for the upgrade
    if clock.is_confirmed or len(proposer.consensus.roster.members) == 1:
        return True
    return led_for_ms >= limits.CLOCK_PROBE_MS + limits.CLOCK_ROUND_TRIP_MS
