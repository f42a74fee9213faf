"""The time that a node uses, and the age of its data, when clocks jump or disagree."""

import pytest

from aspen.cluster.clock import (
    CLOCK_JUMPS,
    CLOCK_OUTLIER_TTL_MS,
    CLOCK_READING_TTL_MS,
    CLOCK_SETTLE_MS,
    ClusterClock,
)
from aspen.raft.core.ports import Clock

START_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
WEEK_MS = 7 * 24 * HOUR_MS
MONTH_MS = 30 * 24 * HOUR_MS


class Machine:
    """A node whose system clock is `error_ms` ahead of the true time."""

    def __init__(self, error_ms=0, last_seen_ms=0):
        self.elapsed_ms = 0
        self.error_ms = error_ms
        self.system = Clock(lambda: self.elapsed_ms, lambda: self.true_ms + self.error_ms)
        self.clock = ClusterClock(self.system, last_seen_ms)

    @property
    def true_ms(self):
        return START_MS + self.elapsed_ms

    def hears(self, *errors_ms, held=()):
        """`held` lists the peers, numbered from 2, that report a held time."""
        for node_id, error_ms in enumerate(errors_ms, 2):
            self.clock.observe(node_id, self.elapsed_ms, self.true_ms + error_ms, is_held=node_id in held)
        self.clock.update()

    def jump_to(self, error_ms):
        self.error_ms = error_ms
        self.clock.update()


@pytest.mark.parametrize("error_ms", [10_000, -10_000, MONTH_MS, -MONTH_MS])
@pytest.mark.parametrize("peers", [1, 2, 4])
def test_local_clock_jump_is_ignored(error_ms, peers):
    node = Machine()
    node.hears(*[0] * peers)
    node.error_ms = error_ms
    assert node.clock.wall_ms() == node.true_ms
    assert node.clock.skew_ms == error_ms
    assert node.clock.expiry_cutoff_ms(WEEK_MS) == 0


@pytest.mark.parametrize("error_ms", [MONTH_MS, -MONTH_MS])
def test_node_with_wrong_clock_adopts_majority_time(error_ms):
    node = Machine(error_ms, last_seen_ms=START_MS)
    node.hears(0, 0)
    assert node.clock.wall_ms() == node.true_ms
    assert node.clock.cutoff_ms(WEEK_MS) == node.true_ms - WEEK_MS


@pytest.mark.parametrize(
    ("own_ms", "peers_ms"), [(MONTH_MS, 0), (-MONTH_MS, 0), (0, MONTH_MS), (0, -MONTH_MS)]
)
def test_after_a_restart_the_last_time_seen_breaks_a_tie(own_ms, peers_ms):
    node = Machine(own_ms, last_seen_ms=START_MS - 60_000)
    node.hears(peers_ms)
    assert node.clock.wall_ms() == node.true_ms


def test_one_wrong_peer_of_two_changes_nothing():
    node = Machine()
    node.hears(0, -MONTH_MS)
    assert node.clock.agreeing_members() == [2]
    assert node.clock.expiry_cutoff_ms(WEEK_MS) == node.true_ms - WEEK_MS


def test_disputed_time_uses_earliest_clock_for_expiry():
    node = Machine(MONTH_MS)
    node.hears(0)
    assert node.clock.expiry_cutoff_ms(WEEK_MS) == node.true_ms - WEEK_MS
    assert not node.clock.has_settled(HOUR_MS)


def test_slow_reply_is_discarded():
    node = Machine()
    node.elapsed_ms = 60_000
    for node_id in (2, 3):
        node.clock.observe(node_id, 0, START_MS)
    node.clock.update()
    assert node.clock.skew_ms == 0


def test_an_unreachable_wrong_clock_is_forgotten():
    node = Machine()
    node.hears(MONTH_MS)
    node.elapsed_ms += CLOCK_OUTLIER_TTL_MS + 1
    node.clock.prune_readings([2])
    node.clock.update()
    assert node.clock.uncertainty_ms == 0


def test_a_partitioned_node_keeps_the_majoritys_time():
    node = Machine(MONTH_MS)
    node.hears(0, 0)
    node.elapsed_ms += CLOCK_READING_TTL_MS
    node.clock.prune_readings([2, 3])
    node.clock.update()
    assert node.clock.wall_ms() == node.true_ms


@pytest.mark.parametrize("errors_ms", [[MONTH_MS], [HOUR_MS, MONTH_MS], [MONTH_MS, 0]])
def test_clock_jumps_do_not_change_data_lifetime(errors_ms):
    node = Machine()
    for error_ms in errors_ms:
        node.jump_to(error_ms)
    node.elapsed_ms = WEEK_MS - 1
    assert node.clock.wall_ms() == node.true_ms + errors_ms[-1]
    assert node.clock.cutoff_ms(WEEK_MS) <= START_MS
    node.elapsed_ms = WEEK_MS + 1
    assert node.clock.cutoff_ms(WEEK_MS) > START_MS


def test_downtime_counts_as_age_only_if_majority_confirms():
    written_ms = START_MS - MONTH_MS
    node = Machine(last_seen_ms=written_ms)
    assert node.clock.cutoff_ms(WEEK_MS) < written_ms
    node.hears(0)
    assert node.clock.cutoff_ms(WEEK_MS) > written_ms


def test_a_jump_settles_within_a_day():
    node = Machine()
    node.jump_to(MONTH_MS)
    assert not node.clock.has_settled(HOUR_MS)
    node.elapsed_ms = CLOCK_SETTLE_MS
    assert node.clock.has_settled(HOUR_MS)


def test_remembered_jumps_are_bounded():
    node = Machine()
    for number in range(1, 2 * CLOCK_JUMPS):
        node.elapsed_ms += 1_000
        node.jump_to(number * WEEK_MS)
    assert len(node.clock.jumps) == CLOCK_JUMPS
    assert node.clock.cutoff_ms(WEEK_MS) < START_MS


@pytest.mark.parametrize("peers", [0, 1, 2])
def test_time_is_held_after_a_start_in_the_past_and_its_correction_ages_nothing(peers):
    node = Machine(-3 * MONTH_MS, last_seen_ms=START_MS - MONTH_MS)
    node.elapsed_ms += HOUR_MS
    node.hears(*[-MONTH_MS - 20_000] * peers, held=(2, 3))
    written_at_ms = node.clock.wall_ms()
    assert written_at_ms == node.true_ms - MONTH_MS
    assert node.clock.needs_confirmation
    assert not node.clock.has_settled(HOUR_MS)
    assert not node.clock.agreeing_members()

    node.jump_to(0)
    assert node.clock.wall_ms() == node.true_ms, "held clocks don't outvote a later one"
    node.hears(*[0] * peers)
    assert not node.clock.is_held
    assert node.clock.cutoff_ms(WEEK_MS) == written_at_ms - WEEK_MS


def test_a_held_clock_follows_later_writes_and_later_clocks():
    node = Machine(-3 * MONTH_MS, last_seen_ms=START_MS - MONTH_MS)
    node.clock.advance_hold(START_MS - WEEK_MS)
    node.hears()
    assert node.clock.wall_ms() == START_MS - WEEK_MS
    node.hears(-HOUR_MS, held=(2,))
    assert node.clock.wall_ms() == START_MS - HOUR_MS
    node.hears(0, 0)
    assert (node.clock.wall_ms(), node.clock.needs_confirmation) == (START_MS, False)


def test_only_a_majority_of_other_clocks_confirms_an_earlier_clock():
    node = Machine(last_seen_ms=START_MS + MONTH_MS)
    node.hears(0)
    assert (node.clock.wall_ms(), node.clock.is_held) == (START_MS + MONTH_MS, True)
    node.hears(0, 0)
    assert (node.clock.wall_ms(), node.clock.is_held) == (START_MS, False)
