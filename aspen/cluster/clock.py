"""The cluster's wall-clock time, which tolerates a wrong system clock on one member. This module does no I/O.

**Choosing the time.** Members probe each other's system clocks (see `aspen.node.clock`). Each clock is stored
as an *offset* from this node's monotonic clock. When the local system clock *steps* (is suddenly set forward
or back), its offset changes. The node therefore notices the step before it timestamps another write.

The node uses the first of these that applies:

1. Its system clock, if that agrees with a majority of the known clocks or is the only clock.
2. The time on which a majority of the clocks agrees.
3. The time that it was using before its system clock stepped or it restarted, if another member's clock
   still agrees with that time.
4. Its system clock.

In the last two cases the time is *disputed*: any of the known clocks may be the correct one.

**Forward jumps don't age data.** A *jump* is the interval that a forward step skips. A node without peers
can't distinguish a clock going wrong from a clock being corrected, so it follows both. However, it records
each jump, and `cutoff_ms` doesn't count jumps towards the age of data. Data therefore expires only after its
lifetime has really elapsed. A long gap between the last saved time and startup also counts as a jump, unless
a majority confirms the time. The leader replicates the jumps (`clock_duties.JumpReplication`), so that new
members and restored backups know about them too.

**A clock that starts in the past is held.** If the system clock at startup is earlier than the saved time,
either it was reset, or it used to be ahead. Following a reset clock would replace good signatures with
expired ones. The node therefore *holds* its clock: it continues from the saved time, or from a later write.
The hold ends when the system clock catches up, or the kernel, an operator or a majority confirms it.

A held clock misses the downtime, so it is only a lower bound. In the rules above, all held clocks count as
the earliest running clock that respects their bounds, or as the highest bound if there is no such clock.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.raft.core.ports import Clock

# The last reading from an unreachable member stays valid for this long.
CLOCK_READING_TTL_MS: Final = 3_600_000
# A reading that disagrees with the cluster's time stays valid only for this long.
CLOCK_OUTLIER_TTL_MS: Final = 10_000
# If the clock at startup is more than this ahead of the saved time, it is treated as having jumped.
_CLOCK_DOWNTIME_MS: Final = 2 * limits.CLOCK_SAVE_MS
# Maximum number of forward clock jumps that are recorded. To stay within it, the oldest two are merged.
CLOCK_JUMPS: Final = 64
# Key rollovers pause for at most this long after a forward jump.
CLOCK_SETTLE_MS: Final = 86_400_000


class Jump(NamedTuple):
    """An interval of wall-clock time that the clock skipped."""

    from_ms: int
    to_ms: int


class _Reading(NamedTuple):
    offset_ms: int
    read_at_ms: int
    """When the reading was taken, on the monotonic clock."""
    is_held: bool


def clocks_agree(first_ms: int, second_ms: int) -> bool:
    return abs(first_ms - second_ms) < limits.CLOCK_TOLERANCE_MS


def _is_before(time_ms: int, bound_ms: int) -> bool:
    """Return True if going back from `bound_ms` to `time_ms` would rewind the stored time."""
    return bound_ms - time_ms > limits.CLOCK_REWIND_MS


class ClusterClock:
    """This node's estimate of the true time. `wall_ms` and `cutoff_ms` may be called from any thread."""

    def __init__(self, system: Clock, last_seen_ms: int = 0, jumps: Sequence[Jump] = ()) -> None:
        """`last_seen_ms` (0 if unknown) and `jumps` are the values saved by the previous run."""
        self.system = system
        self.jumps: tuple[Jump, ...] = tuple(jumps)
        """Forward jumps, sorted and non-overlapping. None of them ends in the future."""
        self.steps = 0
        """How many times `wall_ms` has stepped since startup, in either direction."""
        self.skew_ms = 0
        """How far the system clock is ahead of `wall_ms`. This is 0 while the system clock is trusted."""
        self.maybe_earlier_ms = 0
        """How much earlier than `wall_ms` the true time may be. This is 0 unless the time is disputed."""
        self.maybe_later_ms = 0
        """How much later than `wall_ms` the true time may be. This is 0 unless the time is disputed."""
        self._lock = threading.Lock()
        self._readings: dict[int, _Reading] = {}
        self.is_confirmed = False
        """Whether at least two clocks are known and a majority of them agrees with `wall_ms`."""
        self._was_confirmed = False
        self._jumps_before_start = self.jumps
        self._last_run_offset_ms = last_seen_ms - system.monotonic_ms()
        now_ms = system.wall_ms()
        self._system_offset_ms = now_ms - system.monotonic_ms()
        self._held_offset_ms: int | None = None
        if _is_before(now_ms, last_seen_ms):
            self._held_offset_ms = self._last_run_offset_ms
            self.skew_ms = now_ms - last_seen_ms
            now_ms = last_seen_ms
        self.offset_ms = self._system_offset_ms - self.skew_ms
        """`wall_ms` minus the monotonic clock."""
        self._forget_jumps_after(now_ms)
        if last_seen_ms and now_ms - last_seen_ms > _CLOCK_DOWNTIME_MS:
            self._record_jump(Jump(last_seen_ms, now_ms))

    # --- the time ---------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        """Return the best estimate of the current time, in Unix milliseconds."""
        system_ms = self.system.wall_ms()
        system_offset_ms = system_ms - self.system.monotonic_ms()
        if not clocks_agree(system_offset_ms, self._system_offset_ms):
            self.update()  # The system clock has stepped.
        return system_ms - self.skew_ms

    def cutoff_ms(self, lifetime_ms: int) -> int:
        """Return the timestamp before which data is certainly older than `lifetime_ms`."""
        cutoff_ms = self.wall_ms() - self.maybe_earlier_ms - lifetime_ms
        # No real time passed during a jump, so move the cutoff back by each jump that ends after it.
        for jump in reversed(self.jumps):
            if jump.to_ms <= cutoff_ms:
                break
            cutoff_ms -= jump.to_ms - jump.from_ms
        return max(0, cutoff_ms)

    def expiry_cutoff_ms(self, lifetime_ms: int) -> int:
        """Return `cutoff_ms` for deleting data, or 0 (nothing expires) while the system clock is wrong."""
        cutoff_ms = self.cutoff_ms(lifetime_ms)
        return 0 if self.skew_ms else cutoff_ms

    def has_settled(self, tolerated_ms: int) -> bool:
        """Return True if neither the uncertainty nor the length of any recent jump exceeds `tolerated_ms`.

        A jump of ten minutes counts as recent for the next ten minutes, and likewise for other lengths. No
        jump counts as recent for longer than `CLOCK_SETTLE_MS`.
        """
        now_ms = self.wall_ms()
        for jump in self.jumps:
            skipped_ms = jump.to_ms - jump.from_ms
            is_recent = now_ms - jump.to_ms < min(skipped_ms, CLOCK_SETTLE_MS)
            if skipped_ms > tolerated_ms and is_recent:
                return False
        return self.uncertainty_ms <= tolerated_ms and not self.needs_confirmation

    @property
    def uncertainty_ms(self) -> int:
        """The spread of the known clocks if the time is disputed, else 0."""
        return self.maybe_earlier_ms + self.maybe_later_ms

    # --- a clock that started in the past ---------------------------------------------------------

    @property
    def is_held(self) -> bool:
        return self._held_offset_ms is not None

    @property
    def needs_confirmation(self) -> bool:
        """Whether the clock is held, and no majority of running clocks can tell if it is wrong."""
        return self.is_held and not self.is_confirmed

    def own_ms(self) -> int:
        """Return the time that other members should read: the held time, or else the system time."""
        held_ms = self._held_offset_ms
        return self.system.wall_ms() if held_ms is None else self.system.monotonic_ms() + held_ms

    def advance_hold(self, written_at_ms: int) -> None:
        """Make sure that a held clock isn't behind the timestamp of a write."""
        with self._lock:
            offset_ms = written_at_ms - self.system.monotonic_ms()
            if self._held_offset_ms is not None:
                self._held_offset_ms = max(self._held_offset_ms, offset_ms)

    def end_hold(self) -> None:
        """Trust the system clock, although it is earlier than the saved time."""
        with self._lock:
            self._held_offset_ms = None
        self.update()

    # --- other members ----------------------------------------------------------------------------

    def observe(self, node_id: int, sent_ms: int, their_ms: int, *, is_held: bool = False) -> None:
        """Record a member's reply to a clock probe that was sent at monotonic time `sent_ms`."""
        now_ms = self.system.monotonic_ms()
        if 0 <= now_ms - sent_ms <= limits.CLOCK_ROUND_TRIP_MS:
            midpoint_ms = (sent_ms + now_ms) // 2  # Assume that the member read its clock halfway through.
            reading = _Reading(offset_ms=their_ms - midpoint_ms, read_at_ms=now_ms, is_held=is_held)
            with self._lock:
                self._readings[node_id] = reading

    def prune_readings(self, members: Collection[int]) -> None:
        """Drop expired readings, and readings from nodes that are no longer in `members`."""
        now_ms = self.system.monotonic_ms()
        with self._lock:
            self._readings = {
                node_id: reading
                for node_id, reading in self._readings.items()
                if node_id in members and now_ms - reading.read_at_ms <= self._lifetime_ms(reading)
            }

    def _lifetime_ms(self, reading: _Reading) -> int:
        """Return how long a reading stays valid.

        A reading that agrees with our time is kept for a long time, so that a partitioned node keeps the
        majority's time. Other readings expire quickly, so that a dead member's wrong clock is soon forgotten.
        """
        if not reading.is_held and clocks_agree(reading.offset_ms, self.offset_ms):
            return CLOCK_READING_TTL_MS
        return CLOCK_OUTLIER_TTL_MS

    def adopt(self, jumps: Sequence[Jump]) -> None:
        """Merge in the jumps from the cluster's replicated settings."""
        with self._lock:
            if not self._was_confirmed:
                self._jumps_before_start = _merge_jumps([*self._jumps_before_start, *jumps])
            self.jumps = _merge_jumps([*self.jumps, *jumps])
            self._forget_jumps_after(self.system.monotonic_ms() + self.offset_ms)

    def agreeing_members(self) -> list[int]:
        """Return the IDs of the other members whose system clocks agree with `wall_ms`."""
        return [
            node_id
            for node_id, reading in self._readings.items()
            if not reading.is_held and clocks_agree(reading.offset_ms, self.offset_ms)
        ]

    # --- choosing the time ------------------------------------------------------------------------

    def update(self) -> None:
        """Read the system clock and choose the time to use, by the rules in the module docstring."""
        with self._lock:
            monotonic_ms = self.system.monotonic_ms()
            system_offset_ms = self.system.wall_ms() - monotonic_ms
            self._review_hold(system_offset_ms)
            own_ms = system_offset_ms if self._held_offset_ms is None else self._held_offset_ms
            readings = [_Reading(own_ms, monotonic_ms, self.is_held), *self._readings.values()]
            own_offset_ms, *peer_offsets_ms = _effective_offsets(readings)
            majority_ms = _majority_offset(own_offset_ms, peer_offsets_ms)
            if majority_ms is None:
                chosen_ms = self._choose_without_majority(own_offset_ms, peer_offsets_ms)
            else:
                chosen_ms = majority_ms
            if not clocks_agree(chosen_ms, self.offset_ms):
                self._on_step(monotonic_ms + self.offset_ms, monotonic_ms + chosen_ms)
            self.is_confirmed = bool(peer_offsets_ms) and majority_ms is not None
            if self.is_confirmed and any(reading.is_held for reading in readings):
                running = _count_running_at(chosen_ms, readings)
                self.is_confirmed = 2 * running > len(readings)
                # If the cluster runs on held time, its writes need the jump that the correction will record.
                self._was_confirmed |= not running
            if self.is_confirmed and not self._was_confirmed:
                # This is the first confirmation. The gap before startup was real downtime, and any step since
                # then corrected this node's clock, so discard the jumps that were recorded for them.
                self.jumps = self._jumps_before_start
                self._was_confirmed = True
                self._forget_jumps_after(monotonic_ms + chosen_ms)
            possible_ms = [chosen_ms, *peer_offsets_ms] if majority_ms is None else [chosen_ms]
            self.maybe_earlier_ms = chosen_ms - min(possible_ms)
            self.maybe_later_ms = max(possible_ms) - chosen_ms
            self.offset_ms = chosen_ms
            self.skew_ms = system_offset_ms - chosen_ms
            # Set this last. Once it matches the system clock, `wall_ms` in other threads skips `update`.
            self._system_offset_ms = system_offset_ms

    def _review_hold(self, system_offset_ms: int) -> None:
        """End the hold if the system clock has caught up, or if the others are a majority that agrees."""
        if self._held_offset_ms is None:
            return
        peers = self._readings.values()
        has_majority = 2 * _count_running_at(system_offset_ms, peers) > len(peers) + 1
        if has_majority or not _is_before(system_offset_ms, self._held_offset_ms):
            self._held_offset_ms = None

    def _choose_without_majority(self, own_offset_ms: int, peer_offsets_ms: Sequence[int]) -> int:
        """Return the offset to use while the time is disputed (rules 3 and 4 in the module docstring)."""
        has_agreeing_member = any(
            clocks_agree(peer_offset_ms, self.offset_ms) for peer_offset_ms in peer_offsets_ms
        )
        if has_agreeing_member:
            return own_offset_ms if clocks_agree(own_offset_ms, self.offset_ms) else self.offset_ms
        if not self._was_confirmed and not self._continues_last_run(own_offset_ms):
            # Our clock may have gone wrong while we were down. Prefer a clock that fits the saved time.
            return next(filter(self._continues_last_run, peer_offsets_ms), own_offset_ms)
        return own_offset_ms

    def _continues_last_run(self, offset_ms: int) -> bool:
        """Return True if a clock with this offset puts our startup shortly after the last saved time."""
        downtime_ms = offset_ms - self._last_run_offset_ms
        return -limits.CLOCK_TOLERANCE_MS < downtime_ms <= _CLOCK_DOWNTIME_MS

    def _on_step(self, from_ms: int, to_ms: int) -> None:
        self.steps += 1
        if to_ms > from_ms:
            self._record_jump(Jump(from_ms, to_ms))
        else:
            self._forget_jumps_after(to_ms)

    def _record_jump(self, jump: Jump) -> None:
        self._forget_jumps_after(jump.from_ms)
        self.jumps = _merge_jumps([*self.jumps, jump])

    def _forget_jumps_after(self, now_ms: int) -> None:
        """Drop or truncate the jumps after `now_ms`.

        The clock has been set back to before their end, so it will pass through the skipped time after all.
        """
        self.jumps = tuple(
            Jump(jump.from_ms, min(jump.to_ms, now_ms)) for jump in self.jumps if jump.from_ms < now_ms
        )


def _merge_jumps(jumps: Sequence[Jump]) -> tuple[Jump, ...]:
    """Sort jumps and merge overlapping ones. While more than `CLOCK_JUMPS` remain, merge the oldest two."""
    merged: list[Jump] = []
    for jump in sorted(jumps):
        if merged and jump.from_ms < merged[-1].to_ms:
            merged[-1] = Jump(merged[-1].from_ms, max(merged[-1].to_ms, jump.to_ms))
        else:
            merged.append(jump)
    while len(merged) > CLOCK_JUMPS:
        merged[:2] = [Jump(merged[0].from_ms, merged[1].to_ms)]
    return tuple(merged)


def _count_running_at(offset_ms: int, readings: Collection[_Reading]) -> int:
    return sum(not reading.is_held and clocks_agree(reading.offset_ms, offset_ms) for reading in readings)


def _effective_offsets(readings: Sequence[_Reading]) -> list[int]:
    """Return the offset that each clock counts as. See the module docstring for held clocks."""
    bound_ms = max((reading.offset_ms for reading in readings if reading.is_held), default=0)
    running_ms = (reading.offset_ms for reading in readings if not reading.is_held)
    held_ms = min((each for each in running_ms if not _is_before(each, bound_ms)), default=bound_ms)
    return [held_ms if reading.is_held else reading.offset_ms for reading in readings]


def _majority_offset(own_offset_ms: int, peer_offsets_ms: Sequence[int]) -> int | None:
    """Return the offset on which more than half of the clocks agree, preferring `own_offset_ms`, or None."""
    offsets_ms = [own_offset_ms, *peer_offsets_ms]
    for candidate_ms in offsets_ms:
        agreeing_ms = [offset_ms for offset_ms in offsets_ms if clocks_agree(offset_ms, candidate_ms)]
        if 2 * len(agreeing_ms) > len(offsets_ms):
            return own_offset_ms if own_offset_ms in agreeing_ms else median_low(agreeing_ms)
    return None
