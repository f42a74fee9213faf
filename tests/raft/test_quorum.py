"""Quorum properties that hold for any set of voters and responses (Raft paper §5.2, §5.3, §6)."""

from hypothesis import given
from hypothesis import strategies as st

from aspen.raft.core.progress import VoteResult, committed_index, joint_committed_index, vote_result

voters = st.frozensets(st.integers(1, 9), max_size=7)
some_voters = st.frozensets(st.integers(1, 9), min_size=1, max_size=7)
indexes = st.dictionaries(st.integers(1, 9), st.integers(0, 30))
votes = st.dictionaries(st.integers(1, 9), st.booleans())


def reached(group: frozenset[int], known: dict[int, int], index: int) -> bool:
    return sum(known.get(voter, 0) >= index for voter in group) > len(group) // 2


@given(some_voters, indexes)
def test_the_committed_index_is_the_largest_on_a_majority(group, known):
    """Check the definition: unsorted progress must not commit without a majority (openraft #1802)."""
    index = committed_index(group, known)
    assert reached(group, known, index)
    assert not reached(group, known, index + 1)


@given(voters, voters, indexes)
def test_joint_commit_needs_both_majorities(incoming, outgoing, known):
    index = joint_committed_index(incoming, outgoing, known)
    assert index == joint_committed_index(outgoing, incoming, known)
    assert index == min(committed_index(incoming, known), committed_index(outgoing, known))


@given(some_voters, votes)
def test_pending_vote_can_still_be_won_or_lost(group, cast):
    ends = {vote_result(group, {**dict.fromkeys(group, rest), **cast}) for rest in (True, False)}
    assert (vote_result(group, cast) is VoteResult.PENDING) == (len(ends) == 2)


@given(some_voters, votes, votes)
def test_two_candidates_never_both_win(group, cast, other):
    """Election safety (§5.2): each voter grants at most one of them."""
    against = {voter: granted and not cast.get(voter, False) for voter, granted in other.items()}
    both = {vote_result(group, cast), vote_result(group, against)}
    assert both != {VoteResult.WON}
