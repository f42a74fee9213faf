"""A follower's replication progress and in-flight window (§5.3; thesis §10.2.1)."""

import pytest

from aspen.errors import InvariantViolation
from aspen.raft.core.progress import NO_LIMIT, Inflights, Progress, ReplicationState


def make(match: int = 3, next_index: int = 5, *, window: int = 4, window_bytes: int = NO_LIMIT) -> Progress:
    return Progress(next_index, Inflights(window, window_bytes), is_learner=False, match=match)


def test_replication_runs_ahead_until_the_window_is_full():
    progress = make()
    progress.become_replicate()
    for _ in range(4):
        assert not progress.paused
        progress.sent_entries(1, 10)
    assert progress.next == 8
    assert progress.paused
    assert progress.inflights.full
    progress.maybe_update(5)
    progress.inflights.free_up_to(5)
    assert not progress.paused
    assert len(progress.inflights) == 2


def test_the_window_is_bounded_by_bytes_too():
    progress = make(window_bytes=100)
    progress.become_replicate()
    progress.sent_entries(1, 60)
    assert not progress.paused
    progress.sent_entries(1, 60)
    assert progress.paused
    with pytest.raises(InvariantViolation):
        progress.inflights.add(9, 1)


def test_a_follower_awaiting_a_snapshot_is_sent_nothing():
    progress = make()
    progress.become_snapshot(10)
    assert progress.paused
    assert progress.next == 11
    with pytest.raises(InvariantViolation):
        progress.sent_entries(1, 1)


@pytest.mark.parametrize(
    ("state", "rejected", "hint", "expected", "next_index"),
    [
        (ReplicationState.PROBE, 4, 2, True, 4),
        (ReplicationState.PROBE, 4, 9, True, 4),
        (ReplicationState.PROBE, 9, 2, False, 5),
        (ReplicationState.REPLICATE, 3, 1, False, 5),
        (ReplicationState.REPLICATE, 4, 1, True, 4),
    ],
    ids=["the probe", "a hint past it", "another probe", "at match", "after match"],
)
def test_rejection_never_moves_next_down_to_match(state, rejected, hint, expected, next_index):
    """Reordered rejections never probe below match, and a hint never becomes the match (CCF #5325)."""
    progress = make()
    progress.state = state
    assert progress.maybe_decrease(rejected, hint) is expected
    assert (progress.match, progress.next) == (3, next_index)


def test_commit_index_is_sent_only_when_it_can_advance():
    progress = make(match=3, next_index=6)
    assert progress.can_bump_commit(4)
    progress.sent_commit = 5
    assert not progress.can_bump_commit(9)
    progress.maybe_decrease(5, 3)
    assert progress.sent_commit == 3
