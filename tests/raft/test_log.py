"""The Raft log and its unstable tail (§5.3, §5.4, §7), compared with simple models."""

from itertools import accumulate

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from aspen.errors import InvariantViolation, StorageSetBack
from aspen.raft.core.log import ENTRY_OVERHEAD_BYTES, LogCompacted, LogUnavailable, RaftLog, Unstable
from aspen.raft.core.messages import Entry
from aspen.raft.core.progress import NO_LIMIT
from tests.support.raft.raft_cluster import entries, snapshot
from tests.support.raft.raft_memory import MemoryStorage

terms = st.lists(st.integers(0, 2), max_size=12).map(lambda steps: [1 + each for each in accumulate(steps)])


def make_log(*stable: int, unstable: tuple[int, ...] = (), compacted: int = 0) -> RaftLog:
    """A log with entries of these terms on disk and in memory."""
    store = MemoryStorage()
    store.append(entries(*stable))
    if compacted:
        store.compact(compacted)
    log = RaftLog(store)
    log.append(entries(*unstable, start=len(stable) + 1))
    return log


def unstable_of(*entry_terms: int) -> Unstable:
    unstable = Unstable(1)
    unstable.truncate_and_append(entries(*entry_terms))
    return unstable


# --- reading ----------------------------------------------------------------------------------


@pytest.mark.parametrize("large", [2, 3], ids=["on disk", "in memory"])
def test_a_slice_ends_before_the_entry_that_does_not_fit(large):
    all_entries = [Entry(1, index, data=bytes(100 * (index == large))) for index in (1, 2, 3)]
    store = MemoryStorage()
    store.append(all_entries[:2])
    log = RaftLog(store)
    log.append(all_entries[2:])
    assert log.slice(1, 4, 100) == all_entries[: large - 1]


def test_a_slice_continues_from_the_disk_into_memory():
    assert make_log(1, 1, unstable=(2, 2)).slice(1, 5, NO_LIMIT) == list(entries(1, 1, 2, 2))


def test_slice_can_be_empty_but_not_past_the_end():
    log = make_log(1, 1, 1, unstable=(1,), compacted=2)
    assert log.slice(1, 1, NO_LIMIT) == []
    with pytest.raises(InvariantViolation):
        log.slice(3, 6, 0)
    with pytest.raises(InvariantViolation):
        log.unstable.slice(4, 6)


def test_truncated_entries_are_hidden_while_still_on_disk():
    log = make_log(1, 1, 1)
    log.append(entries(2, start=2))
    assert not log.matches(3, 1)


def test_a_snapshot_hides_the_log_on_disk_before_it_is_written():
    log = make_log(1, 1)
    log.restore(snapshot(5, 2))
    assert (log.first_index, log.snapshot()) == (6, snapshot(5, 2))
    with pytest.raises(LogCompacted):
        log.term(2)
    with pytest.raises(LogCompacted):
        log.slice(1, 3, NO_LIMIT)


@given(terms, st.integers(0, 14), st.integers(0, 26), st.integers(0, 12))
@example([1], 2, 1, 0)  # past the end
@example([1, 1, 1], 1, 1, 3)  # compacted
@example([2, 2, 3], 3, 1, 2)  # all known terms are later
def test_conflict_hint_skips_only_entries_that_cannot_match(log_terms, index, term, compacted):
    """§5.3, last paragraph: the binary search must agree with a linear scan."""
    log = make_log(*log_terms, compacted=min(compacted, len(log_terms)))

    def walk() -> tuple[int, int]:
        for at in range(index, 0, -1):
            try:
                found = log.term(at)
            except LogCompacted, LogUnavailable:
                return at, 0
            if found <= term:
                return at, found
        return 0, 0

    assert log.find_conflict_by_term(index, term) == walk()


# --- appending --------------------------------------------------------------------------------


def test_an_append_commits_no_further_than_it_checked():
    """§5.3: the rest of a follower's log may still conflict with the leader's."""
    log = make_log(1, 1, 1)
    log.maybe_append(1, 1, entries(1, start=2), 3)
    assert log.committed == 2


def test_a_committed_entry_is_never_overwritten():
    log = make_log(1, 1, 1)
    log.commit_to(2)
    with pytest.raises(InvariantViolation, match="an append conflicts"):
        log.maybe_append(1, 1, entries(2, start=2), 0)
    with pytest.raises(InvariantViolation):
        log.append(entries(2, start=2))
    with pytest.raises(StorageSetBack):
        log.commit_to(4)


def test_only_an_entry_of_the_given_term_is_committed():
    """§5.4.2: a leader counts replicas only for entries of its own term."""
    log = make_log(1, 2, 2)
    assert not log.maybe_commit(1, 2)
    assert log.maybe_commit(2, 2)
    assert not log.maybe_commit(2, 2)
    assert not log.maybe_commit(9, 2)
    assert log.committed == 2


def test_term_zero_commits_nothing():
    assert not make_log(0).maybe_commit(1, 0)


@given(terms, st.lists(st.tuples(st.integers(0, 12), terms), max_size=6))
def test_log_behaves_like_a_list(first, appends):
    """Append and truncate at random positions, with disk confirmations at random times."""
    store = MemoryStorage()
    log = RaftLog(store)
    model = list(first)
    log.append(entries(*first))
    for at, more in appends:
        at = min(at, len(model))
        if more:
            log.append(entries(*more, start=at + 1))
            model = model[:at] + more
        if model:
            log.unstable.accept_in_progress()
            middle = (len(model) + 1) // 2
            store.append(log.unstable.entries)
            log.unstable.stable_to(middle, log.term(middle))
        assert [log.term(index) for index in range(log.first_index, log.last_index + 1)] == model


# --- the unstable tail ------------------------------------------------------------------------


def test_in_progress_entries_are_not_returned_again():
    unstable = unstable_of(1, 1)
    assert unstable.has_next_entries()
    assert unstable.next_entries() == entries(1, 1)
    unstable.accept_in_progress()
    assert not unstable.has_next_entries()
    unstable.truncate_and_append(entries(1, start=3))
    assert unstable.next_entries() == entries(1, start=3)


def test_truncation_returns_the_replacement_entries():
    unstable = unstable_of(1, 1, 1)
    unstable.accept_in_progress()
    unstable.truncate_and_append(entries(2, 2, start=2))
    assert unstable.next_entries() == entries(2, 2, start=2)
    assert [entry.term for entry in unstable.entries] == [1, 2, 2]


def test_untouched_entries_remain_to_be_written():
    unstable = unstable_of(1, 1, 1)
    unstable.truncate_and_append(entries(2, start=3))
    assert unstable.next_entries() == entries(1, 1, 2)
    unstable.stable_to(1, 1)
    assert unstable.next_entries() == entries(1, 2, start=2)


def test_late_confirmation_of_snapshot_index_is_harmless():
    unstable = Unstable(1)
    unstable.restore(snapshot(7, 2))
    unstable.truncate_and_append(entries(2, 2, start=8))
    unstable.stable_to(8, 2)
    unstable.stable_to(7, 2)
    assert (unstable.offset, unstable.entries) == (9, entries(2, start=9))


def test_late_confirmation_of_overwritten_entry_is_ignored():
    """openraft #1964, etcd #22442: a confirmation applies only to the exact entry that was written."""
    unstable = unstable_of(1, 1)
    unstable.accept_in_progress()
    unstable.truncate_and_append(entries(2, start=2))
    unstable.stable_to(2, 1)
    assert (unstable.offset, len(unstable.entries)) == (1, 2)
    unstable.stable_to(1, 1)
    assert (unstable.offset, len(unstable.entries)) == (2, 1)
    unstable.stable_to(1, 1)
    unstable.stable_to(9, 9)
    assert (unstable.offset, len(unstable.entries)) == (2, 1)


def test_a_snapshot_replaces_all_unstable_entries():
    """§7 and hashicorp/raft #697: no conflicting entry survives a snapshot."""
    unstable = unstable_of(1, 1, 1)
    unstable.restore(snapshot(7, 2))
    assert (unstable.offset, unstable.entries, unstable.term(7)) == (8, [], 2)
    assert unstable.next_snapshot() is not None
    unstable.accept_in_progress()
    assert unstable.next_snapshot() is None
    unstable.stable_snapshot_to(6)
    assert unstable.snapshot is not None
    for _ in range(2):
        unstable.stable_snapshot_to(7)
        assert unstable.snapshot is None


# --- applying ---------------------------------------------------------------------------------


def test_application_pauses_at_its_limit_and_resumes():
    size = 100 + ENTRY_OVERHEAD_BYTES
    log = RaftLog(MemoryStorage(), max_applying_bytes=2 * size)
    log.append([Entry(1, index, data=b"x" * 100) for index in range(1, 6)])
    log.commit_to(5)
    first = log.next_committed(allow_unstable=True)
    assert [entry.index for entry in first] == [1, 2]
    log.accept_applying(2, 2 * size, allow_unstable=True)
    assert log.next_committed(allow_unstable=True) == []
    log.applied_to(1, size)
    assert [entry.index for entry in log.next_committed(allow_unstable=True)] == [3]


def committed_log(count: int, max_applying_bytes: int) -> RaftLog:
    log = RaftLog(MemoryStorage(), max_applying_bytes)
    log.append(entries(*[1] * count))
    log.commit_to(count)
    return log


def test_application_pauses_when_the_next_entry_did_not_fit():
    log = committed_log(2, ENTRY_OVERHEAD_BYTES + 1)
    log.accept_applying(1, ENTRY_OVERHEAD_BYTES, allow_unstable=True)
    assert not log.has_next_committed(allow_unstable=True)


def test_over_reported_apply_does_not_raise_the_limit():
    log = committed_log(3, ENTRY_OVERHEAD_BYTES)
    log.applied_to(1, ENTRY_OVERHEAD_BYTES)
    assert log.next_committed(allow_unstable=True) == entries(1, start=2)


def test_apply_rejects_invalid_ranges():
    log = committed_log(2, 0)
    log.append(entries(1, start=3))
    with pytest.raises(InvariantViolation, match="paused"):
        log.next_committed(allow_unstable=True)
    with pytest.raises(InvariantViolation, match="uncommitted"):
        log.accept_applying(3, 0, allow_unstable=True)
    log.applied_to(2, 0)
    for index in (1, 3):
        with pytest.raises(InvariantViolation, match="out of range"):
            log.applied_to(index, 0)


def test_entries_being_written_are_not_returned_again():
    unstable = make_log(unstable=(1, 1, 1)).unstable
    unstable.accept_in_progress()
    unstable.stable_to(1, 1)
    assert not unstable.has_next_entries()
