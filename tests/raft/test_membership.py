"""Configuration changes (§6; thesis §4) operate on copies and preserve every invariant."""

import contextlib
import functools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import InvariantViolation, RaftWireError
from aspen.raft.core import membership, messages
from aspen.raft.core.membership import Configuration, ConfigurationRefused, ProgressDefaults, ProgressMap
from aspen.raft.core.messages import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry
from aspen.raft.core.progress import NO_LIMIT, ReplicationState

DEFAULTS = ProgressDefaults(10, 8, NO_LIMIT)

singles = st.builds(ConfChangeSingle, st.sampled_from(ConfChangeType), st.integers(0, 5))
several = st.lists(singles, max_size=4).map(tuple)
transitions = st.sampled_from(messages.ConfChangeTransition)
conf_changes = st.builds(ConfChangeV2, several, transitions, st.binary(max_size=4))


def picture(progress: ProgressMap) -> dict[int, tuple[object, ...]]:
    return {i: (each.match, each.next, each.state, each.is_learner) for i, each in progress.items()}


@given(st.lists(conf_changes, max_size=12))
def test_any_sequence_of_changes_keeps_the_invariants(sequence):
    state = membership.restore(ConfState(voters=(1,)), DEFAULTS)
    for change in sequence:
        before = (state[0], picture(state[1]))
        try:
            following = membership.change(*state, change, DEFAULTS)
        except ConfigurationRefused:
            # A rejected change must have no effect.
            assert (state[0], picture(state[1])) == before
            continue
        membership.check(*following)
        assert following[0].voters
        assert list(following[1]) == sorted(following[1])
        if not state[0].joint and not following[0].joint:
            assert len(state[0].voters ^ following[0].voters) <= 1
        state = following
        restored = membership.restore(state[0].conf_state(), DEFAULTS)
        assert restored[0] == state[0]
        assert restored[1].keys() == state[1].keys()


@given(st.lists(conf_changes, max_size=12), st.lists(conf_changes, max_size=3))
def test_leaving_a_joint_configuration_reaches_the_incoming_one(sequence, more):
    state = membership.restore(ConfState(voters=(1, 2, 3)), DEFAULTS)
    for change in [*sequence, *more]:
        with contextlib.suppress(ConfigurationRefused):
            state = membership.change(*state, change, DEFAULTS)
    if state[0].joint:
        left, progress = membership.leave_joint(*state, DEFAULTS)
        assert left.voters == state[0].voters
        assert left.learners == state[0].learners | state[0].learners_next
        assert progress.keys() == left.voters | left.learners


def test_progress_survives_promotion_and_demotion():
    configuration, progress = membership.restore(ConfState(voters=(1, 2), learners=(3,)), DEFAULTS)
    progress[3].maybe_update(7)
    for kind, is_learner in ((ConfChangeType.ADD_NODE, False), (ConfChangeType.ADD_LEARNER_NODE, True)):
        change = [ConfChangeSingle(kind, 3)]
        configuration, progress = membership.simple(configuration, progress, change, DEFAULTS)
        assert (progress[3].match, progress[3].is_learner) == (7, is_learner)


def test_inconsistent_configuration_is_rejected():
    for conf_state in (
        ConfState(voters=(1, 2), learners=(2,)),
        ConfState(voters=(1,), learners_next=(2,)),
        ConfState(voters=(1,), voters_outgoing=(1,), learners_next=(2,)),
        ConfState(voters=(1,), auto_leave=True),
    ):
        with pytest.raises(InvariantViolation):
            membership.restore(conf_state, DEFAULTS)


@pytest.mark.parametrize(
    "is_learner",
    [{1: False, 2: False, 3: True, 4: False}, {1: False, 2: True, 3: True}, {1: False, 2: False, 3: False}],
    ids=["a stranger", "demoted early", "a learner that votes"],
)
def test_progress_must_agree_with_the_configuration(is_learner):
    configuration, _ = membership.restore(ConfState((1,), (3,), (1, 2), learners_next=(2,)), DEFAULTS)
    with pytest.raises(InvariantViolation):
        membership.check(configuration, {i: DEFAULTS.new(is_learner=each) for i, each in is_learner.items()})


def test_an_empty_change_with_a_transition_enters_a_joint_configuration():
    change = ConfChangeV2(transition=messages.ConfChangeTransition.JOINT_EXPLICIT)
    assert membership.change(*membership.restore(ConfState((1,)), DEFAULTS), change, DEFAULTS)[0].joint


def test_empty_conf_change_entry_leaves_joint_configuration():
    assert messages.encode_conf_change(ConfChangeV2()) == b""
    assert messages.decode_conf_change(Entry(kind=messages.EntryKind.CONF_CHANGE_V2)).leaves_joint
    with pytest.raises(RaftWireError):
        messages.decode_conf_change(Entry())


@given(conf_changes)
def test_change_round_trips_through_an_entry(change):
    entry = Entry(1, 1, messages.conf_change_kind(change), messages.encode_conf_change(change))
    assert messages.decode_conf_change(entry) == change


def test_v1_change_is_decoded_as_v2():
    change = messages.ConfChange(ConfChangeType.ADD_LEARNER_NODE, 4, b"who")
    entry = Entry(1, 1, messages.conf_change_kind(change), messages.encode_conf_change(change))
    assert entry.kind is messages.EntryKind.CONF_CHANGE
    single = ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 4)
    assert messages.decode_conf_change(entry) == ConfChangeV2((single,), context=b"who")


@pytest.mark.parametrize("data", [b"\xc1", b"\x93\x09\x01\xc4\x00", b"nonsense", b"\x93\x00\xff\xc4\x00"])
def test_malformed_change_is_rejected(data):
    for kind in messages.EntryKind:
        with pytest.raises(RaftWireError):
            messages.decode_conf_change(Entry(1, 1, kind, data))


@pytest.mark.parametrize(
    ("step", "outgoing", "added", "reason"),
    [
        (membership.simple, (2,), [3], "in joint config"),
        (membership.simple, (), [2, 3], "more than one voter"),
        (functools.partial(membership.enter_joint, auto_leave=True), (2,), [3], "already joint"),
        (lambda *given: membership.leave_joint(*given[:2], DEFAULTS), (), [], "non-joint"),
    ],
    ids=["simple while joint", "two at once", "joint twice", "not joint"],
)
def test_a_step_must_fit_the_configuration(step, outgoing, added, reason):
    state = membership.restore(ConfState((1,), voters_outgoing=outgoing), DEFAULTS)
    with pytest.raises(ConfigurationRefused, match=reason):
        step(*state, [ConfChangeSingle(ConfChangeType.ADD_NODE, each) for each in added], DEFAULTS)


def test_first_voter_is_added_alone_and_id_zero_is_ignored():
    added = [ConfChangeSingle(ConfChangeType.ADD_NODE, each) for each in (0, 1)]
    with pytest.raises(ConfigurationRefused, match="zero-voter"):
        membership.enter_joint(Configuration(), {}, added, DEFAULTS, auto_leave=True)
    _, progress = membership.simple(Configuration(), {}, added, ProgressDefaults(0, 8, NO_LIMIT))
    assert picture(progress) == {1: (0, 1, ReplicationState.PROBE, False)}
