"""The time of day that a node acts on, which one wrong system clock doesn't disturb. Sans-IO.

**The majority decides.** Members read each other's system clocks (`aspen.node.clock`). A clock is kept as its
*offset* from this node's monotonic clock, so a step of the local clock shows at once, before it can stamp a
write. The node then acts on:

1. its system clock, if that agrees with a majority of the known clocks, or is the only one;
2. otherwise the majority's time;
3. without a majority, the time from before the step or the restart, if another member still has that time;
4. otherwise its system clock. The time is then *disputed*, and the true one may be any of the known ones.

**A jump is not age.** A node without peers can't tell a clock that goes wrong from one that is corrected, so
it follows both. But it remembers the span of time that a forward jump has skipped, and `cutoff_ms` leaves
such spans out: data expires only after its lifetime has really passed. A long gap before the node's start
counts as a jump too, unless a majority confirms the time. The leader stores the jumps with the data, so that
later members and restored backups know them too (`clock_duties.JumpSharing`).
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import NamedTuple

from aspen import limits
from aspen.raft.core.ports import Clock


class Jump(NamedTuple):
    """A span of wall-clock time that the clock has skipped."""

    from_ms: int
    to_ms: int


class _Reading(NamedTuple):
    offset_ms: int
    read_at_ms: int
    """On the monotonic clock."""


def agree(one_ms: int, other_ms: int) -> bool:
    return abs(one_ms - other_ms) < limits.CLOCK_DIFFERENCE_MS


class ClusterClock:
    """`wall_ms` and `cutoff_ms` may be called from any thread."""

    def __init__(self, system: Clock, last_seen_ms: int = 0, jumps: Sequence[Jump] = ()) -> None:
        """`last_seen_ms` is the last time known from before this start, or 0. `jumps` are those of earlier
        runs."""
        self.system = system
        self.jumps: tuple[Jump, ...] = tuple(jumps)
        """In order and without overlaps; none ends in the future."""
        self.steps = 0
        """How often `wall_ms` has stepped since the start, in either direction."""
        self.skew_ms = 0
        """How far the system clock is ahead of `wall_ms`; 0 unless other members have overruled it."""
        self.maybe_earlier_ms = 0
        self.maybe_later_ms = 0
        """How much earlier or later than `wall_ms` the true time may be; 0 unless it is disputed."""
        self._lock = threading.Lock()
        self._readings: dict[int, _Reading] = {}
        self.is_confirmed = False
        """Whether a majority of two or more clocks agrees on `wall_ms`."""
        self._was_confirmed = False
        self._jumps_before_start = self.jumps
        self._last_run_offset_ms = last_seen_ms - system.monotonic_ms()
        now_ms = system.wall_ms()
        self._system_offset_ms = now_ms - system.monotonic_ms()
        self.offset_ms = self._system_offset_ms
        """`wall_ms` minus the monotonic clock."""
        self._forget_jumps_after(now_ms)
        if last_seen_ms and now_ms - last_seen_ms > limits.CLOCK_DOWNTIME_MS:
            self._remember(Jump(last_seen_ms, now_ms))

    # --- the time ---------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        """The best estimate of the time, in milliseconds since 1970."""
        system_ms = self.system.wall_ms()
        if not agree(system_ms - self.system.monotonic_ms(), self._system_offset_ms):
            self.update()
        return system_ms - self.skew_ms

    def cutoff_ms(self, lifetime_ms: int) -> int:
        """The timestamp before which data has certainly outlived `lifetime_ms`."""
        cutoff_ms = self.wall_ms() - self.maybe_earlier_ms - lifetime_ms
        for jump in reversed(self.jumps):
            if jump.to_ms <= cutoff_ms:
                break
            cutoff_ms -= jump.to_ms - jump.from_ms
        return max(0, cutoff_ms)

    def expiry_cutoff_ms(self, lifetime_ms: int) -> int:
        """`cutoff_ms` for a leader that deletes data. While its system clock is wrong, nothing expires."""
        cutoff_ms = self.cutoff_ms(lifetime_ms)
        return 0 if self.skew_ms else cutoff_ms

    def has_settled(self, tolerated_ms: int) -> bool:
        """Whether the time is certain within `tolerated_ms`, and has made no larger jump recently.

        A jump is recent for as long as the span that it skipped, but for at most `CLOCK_SETTLE_MS`.
        """
        now_ms = self.wall_ms()
        for jump in self.jumps:
            skipped_ms = jump.to_ms - jump.from_ms
            if skipped_ms > tolerated_ms and now_ms - jump.to_ms < min(skipped_ms, limits.CLOCK_SETTLE_MS):
                return False
        return self.uncertainty_ms <= tolerated_ms

    @property
    def uncertainty_ms(self) -> int:
        """The spread of the known clocks if the time is disputed, else 0."""
        return self.maybe_earlier_ms + self.maybe_later_ms

    # --- other members ----------------------------------------------------------------------------

    def observe(self, node_id: int, sent_ms: int, their_system_ms: int) -> None:
        """A member has answered a probe that was sent at the monotonic time `sent_ms`."""
        now_ms = self.system.monotonic_ms()
        if 0 <= now_ms - sent_ms <= limits.CLOCK_ROUND_TRIP_MS:
            reading = _Reading(their_system_ms - (sent_ms + now_ms) // 2, now_ms)
            with self._lock:
                self._readings[node_id] = reading

    def keep_readings_of(self, members: Collection[int]) -> None:
        """Drop the readings of former members, and those that are too old."""
        now_ms = self.system.monotonic_ms()
        with self._lock:
            self._readings = {
                node_id: reading
                for node_id, reading in self._readings.items()
                if node_id in members and now_ms - reading.read_at_ms <= self._lifetime_ms(reading)
            }

    def _lifetime_ms(self, reading: _Reading) -> int:
        """A node that is cut off keeps the majority's time, but a dead member's wrong clock is soon
        forgotten."""
        return (
            limits.CLOCK_READING_MS if agree(reading.offset_ms, self.offset_ms) else limits.CLOCK_DISSENT_MS
        )

    def adopt(self, jumps: Sequence[Jump]) -> None:
        """Add the jumps that are stored with the cluster's data."""
        with self._lock:
            if not self._was_confirmed:
                self._jumps_before_start = _merged([*self._jumps_before_start, *jumps])
            self.jumps = _merged([*self.jumps, *jumps])
            self._forget_jumps_after(self.system.monotonic_ms() + self.offset_ms)

    def agreeing_members(self) -> list[int]:
        """The other members whose system clocks agree with `wall_ms`."""
        return [node_id for node_id, each in self._readings.items() if agree(each.offset_ms, self.offset_ms)]

    # --- deciding ---------------------------------------------------------------------------------

    def update(self) -> None:
        """Read the system clock, and decide which time to act on."""
        with self._lock:
            monotonic_ms = self.system.monotonic_ms()
            own_ms = self.system.wall_ms() - monotonic_ms
            others_ms = [reading.offset_ms for reading in self._readings.values()]
            majority_ms = _majority_offset(own_ms, others_ms)
            chosen_ms = self._without_majority(own_ms, others_ms) if majority_ms is None else majority_ms
            if not agree(chosen_ms, self.offset_ms):
                self._stepped(monotonic_ms + self.offset_ms, monotonic_ms + chosen_ms)
            self.is_confirmed = majority_ms is not None and bool(others_ms)
            if self.is_confirmed and not self._was_confirmed:
                # The gap before the start was downtime, and a step since then has only corrected this node.
                self.jumps = self._jumps_before_start
                self._was_confirmed = True
                self._forget_jumps_after(monotonic_ms + chosen_ms)
            possible_ms = [chosen_ms, *others_ms] if majority_ms is None else [chosen_ms]
            self.maybe_earlier_ms = chosen_ms - min(possible_ms)
            self.maybe_later_ms = max(possible_ms) - chosen_ms
            self.offset_ms = chosen_ms
            self.skew_ms = own_ms - chosen_ms
            self._system_offset_ms = own_ms  # last, since it lets other threads skip this method

    def _without_majority(self, own_ms: int, others_ms: Sequence[int]) -> int:
        is_supported = any(agree(other_ms, self.offset_ms) for other_ms in others_ms)
        if is_supported:
            return own_ms if agree(own_ms, self.offset_ms) else self.offset_ms
        if not self._was_confirmed and not self._continues_last_run(own_ms):
            return next(filter(self._continues_last_run, others_ms), own_ms)
        return own_ms

    def _continues_last_run(self, offset_ms: int) -> bool:
        """Whether, by this clock, the node has started soon after the last time that it saw before."""
        downtime_ms = offset_ms - self._last_run_offset_ms
        return -limits.CLOCK_DIFFERENCE_MS < downtime_ms <= limits.CLOCK_DOWNTIME_MS

    def _stepped(self, from_ms: int, to_ms: int) -> None:
        self.steps += 1
        if to_ms > from_ms:
            self._remember(Jump(from_ms, to_ms))
        else:
            self._forget_jumps_after(to_ms)

    def _remember(self, jump: Jump) -> None:
        self._forget_jumps_after(jump.from_ms)
        self.jumps = _merged([*self.jumps, jump])

    def _forget_jumps_after(self, now_ms: int) -> None:
        """The clock is back at `now_ms`, so it will pass through the later time after all."""
        self.jumps = tuple(
            Jump(jump.from_ms, min(jump.to_ms, now_ms)) for jump in self.jumps if jump.from_ms < now_ms
        )


def _merged(jumps: Sequence[Jump]) -> tuple[Jump, ...]:
    """The same spans in order and without overlaps. If there are too many, the oldest ones are joined."""
    merged: list[Jump] = []
    for jump in sorted(jumps):
        if merged and jump.from_ms < merged[-1].to_ms:
            merged[-1] = Jump(merged[-1].from_ms, max(merged[-1].to_ms, jump.to_ms))
        else:
            merged.append(jump)
    while len(merged) > limits.CLOCK_JUMPS:
        merged[:2] = [Jump(merged[0].from_ms, merged[1].to_ms)]
    return tuple(merged)


def _majority_offset(own_ms: int, others_ms: Sequence[int]) -> int | None:
    """The offset on which more than half of the clocks agree; `own_ms` itself if it is among them."""
    all_ms = [own_ms, *others_ms]
    for candidate_ms in all_ms:
        agreeing_ms = [offset_ms for offset_ms in all_ms if agree(offset_ms, candidate_ms)]
        if 2 * len(agreeing_ms) > len(all_ms):
            return own_ms if own_ms in agreeing_ms else median_low(agreeing_ms)
    return None
