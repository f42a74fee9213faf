"""The `RawNode` interface: `Ready` in both storage modes, restarts, bootstrap and ignored messages."""

import pytest

from aspen.errors import ConfigError, InvariantViolation, StorageSetBack
from aspen.raft.core import messages
from aspen.raft.core.messages import Entry, EntryKind, HardState, Message, MessageType
from aspen.raft.core.rawnode import ProposalDropped, RawNode, Role
from tests.support.raft import raft_cluster
from tests.support.raft.raft_cluster import (
    answer,
    entries,
    hear,
    lone_leader,
    lone_node,
    raw_node,
    storage,
    take,
    tell,
)
from tests.support.raft.raft_memory import MemoryStorage

T = MessageType
SNAPSHOT = raft_cluster.snapshot(5)


def work(raw: RawNode) -> dict[MessageType, Message]:
    """Return the storage work of one Ready, by message type."""
    return {m.type: m for m in raw.ready().messages if m.to in raft_cluster.THREADS}


def finish(raw: RawNode, append: Message) -> None:
    """Persist the requested work, and report it to the node."""
    state = HardState(append.term, append.vote, append.commit)
    storage(raw).write(state if state.term else None, append.entries, None)
    raft_cluster.report(raw, append)


# --- asynchronous storage ---------------------------------------------------------------------


def test_single_leader_commits_only_durable_entries():
    """etcd #14370: a single node is a quorum, but only for entries that it has persisted."""
    raw = lone_node(voters=(1,), async_storage_writes=True)
    raw.campaign()
    finish(raw, work(raw)[T.STORAGE_APPEND])
    assert raw.role is Role.LEADER
    raw.propose(b"x")
    append = work(raw)[T.STORAGE_APPEND]
    assert (raw.commit_index, raw.has_ready()) == (0, False)
    finish(raw, append)
    following = work(raw)
    assert [entry.index for entry in following[T.STORAGE_APPLY].entries] == [1, 2]


def test_ordered_storage_gets_append_and_apply_together():
    raw = lone_node(term=1, async_storage_writes=True, apply_in_order=True)
    hear(raw, T.APP, 2, term=1, entries=tuple(entries(1)), commit=1)
    assert list(work(raw)) == [T.STORAGE_APPEND, T.STORAGE_APPLY]


def test_snapshot_response_confirms_no_entry():
    raw = lone_node(term=1, async_storage_writes=True)
    hear(raw, T.SNAP, 2, term=1, snapshot=SNAPSHOT)
    stored = work(raw)[T.STORAGE_APPEND].responses[-1]
    assert (stored.snapshot, stored.index, stored.log_term) == (SNAPSHOT, 0, 0)


@pytest.mark.parametrize("field", ["term", "vote", "commit", "entries", "snapshot"])
def test_any_state_to_persist_produces_a_ready(field):
    raw = lone_node(log=entries(1, 1), commit=1, async_storage_writes=True, max_committed_bytes_per_ready=1)
    raw.ready()  # application is paused now
    if field == "entries":
        raw.raft.log.append(entries(1, start=3))
    elif field == "snapshot":
        raw.raft.log.unstable.restore(SNAPSHOT)
    elif field == "commit":
        raw.raft.log.commit_to(2)
    else:
        setattr(raw.raft, field, 2)
    assert raw.has_ready()
    assert getattr(work(raw)[T.STORAGE_APPEND], field)
    assert not raw.has_ready()


# --- readies ----------------------------------------------------------------------------------


def test_synchronous_readies_come_one_at_a_time():
    raw = lone_node()
    with pytest.raises(InvariantViolation):
        raw.advance()
    raw.campaign()
    raw.ready()
    with pytest.raises(InvariantViolation):
        raw.ready()
    raw.advance()


def test_a_vote_needs_a_sync_in_a_known_term_too():
    raw = lone_node(term=1)
    hear(raw, T.VOTE, 2, term=1)
    assert raw.ready().must_sync


def test_a_lost_pre_vote_is_reported_although_only_the_role_changes():
    raw = lone_node(term=1, pre_vote=True)
    raw.campaign()
    for request in take(raw):
        answer(raw, request, T.PRE_VOTE_RESP, reject=True)
    assert raw.has_ready()
    assert raw.ready().soft_state == (0, Role.FOLLOWER)


def test_vote_response_to_a_peer_is_not_counted_as_own_vote():
    raw = lone_node(log=entries(1), pre_vote=True)
    raw.step(Message(T.PRE_VOTE, to=1, sender=2, term=2))  # refused: its log is shorter
    raw.campaign()
    take(raw)
    hear(raw, T.PRE_VOTE_RESP, 3, term=2)
    assert raw.role is Role.CANDIDATE


def test_only_a_leader_steps_down(nodes):
    for node_id in (1, 2):
        nodes[node_id].step_down()
    assert (nodes.leaders(), nodes[2].leader_id) == ([], 1)


def test_a_lease_serves_no_read_before_an_entry_of_the_term_is_committed():
    """Thesis §6.4: until then, an earlier leader may have committed entries beyond this commit index."""
    raw = lone_leader(log=entries(1), check_quorum=True, leader_lease=True)
    raw.tick()
    for beat in raft_cluster.of_type(take(raw), T.HEARTBEAT):
        answer(raw, beat, T.HEARTBEAT_RESP, context=beat.context)
    assert (raw.raft.holds_lease, raw.lease_read_index()) == (True, None)
    hear(raw, T.APP_RESP, 2, term=2, index=2)
    assert raw.lease_read_index() == 2


def test_only_a_leader_knows_its_followers():
    raw = lone_node()
    assert not raw.followers
    raft_cluster.make_leader(raw)
    assert raw.followers.keys() == {2, 3}
    hear(raw, T.APP_RESP, 2, term=1, index=1)
    assert (raw.followers[2].match, raw.followers[3].match) == (1, 0)


# --- proposals --------------------------------------------------------------------------------


def test_empty_batch_is_a_no_op():
    raw = lone_leader()
    raw.propose_many([])
    assert not raw.has_ready()
    with pytest.raises(ProposalDropped):
        lone_node().propose_many([b"x"])


# --- restarts ---------------------------------------------------------------------------------


def test_startup_fails_if_committed_entries_are_missing():
    with pytest.raises(StorageSetBack, match="its log ends at entry 1, but it had acknowledged entry 3"):
        raw_node(1, raft_cluster.storage_of((1, 2, 3), log=entries(1), commit=3))


# --- bootstrap --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
def test_bootstrap_logs_the_initial_members(is_async):
    raw = raw_node(1, MemoryStorage(), async_storage_writes=is_async)
    raw.bootstrap([(1, b"one"), (2, b"two")])
    ready = raw.ready()
    assert ready.hard_state == HardState(1, 0, 2)
    founders = [(1, index, EntryKind.CONF_CHANGE) for index in (1, 2)]
    assert [(e.term, e.index, e.kind) for e in ready.entries] == founders
    assert ready.committed_entries == (() if is_async else ready.entries)
    assert raw.raft.configuration.voters == {1, 2}


def test_bootstrap_happens_once():
    raw = lone_node(log=entries(1))
    with pytest.raises(InvariantViolation):
        raw.bootstrap([(1, b"")])
    with pytest.raises(InvariantViolation):
        raw_node(1, MemoryStorage()).bootstrap([])


@pytest.mark.parametrize(("term", "log"), [(1, []), (0, entries(1))], ids=["a term", "an entry"])
def test_node_with_state_cannot_bootstrap(term, log):
    store = raft_cluster.storage_of((), log=log)
    store.hard_state = HardState(term)
    with pytest.raises(InvariantViolation, match="only an empty log"):
        raw_node(1, store).bootstrap([(1, b"")])


def test_new_members_learn_the_initial_members(cluster):
    nodes = cluster(3, joining=(4,))
    nodes.tick_all(40)
    (leader,) = nodes.leaders()
    nodes.change(leader, raft_cluster.add(4))
    nodes.propose(leader, b"x")
    assert nodes[4].raft.configuration.voters == {1, 2, 3, 4}
    assert nodes.data_of(4) == [b"x"]


# --- ignored messages -------------------------------------------------------------------------


@pytest.mark.parametrize("kind", sorted(messages.LOCAL_TYPES))
def test_local_messages_from_peers_are_ignored(kind):
    raw = lone_leader()
    message = Message(kind, to=1, sender=2, term=1)
    assert not raw.knows(message)
    raw.step(message)
    assert not raw.has_ready()


@pytest.mark.parametrize(
    "message",
    [
        Message(T.APP_RESP, to=1, sender=9, term=7, index=1),
        Message(T.APP, to=1, sender=2, term=0),
        Message(T.PROP, to=1, sender=2, term=7, entries=(Entry(),)),
        Message(T.READ_INDEX, to=1, sender=2, term=7),
    ],
    ids=["a stranger's answer", "no term", "a term where none belongs", "nor here"],
)
def test_invalid_messages_are_ignored(message):
    raw = lone_node(term=1)
    raw.step(message)
    assert (raw.term, raw.has_ready()) == (1, False)


def test_removed_leaders_vote_rejection_carries_commit_index(cluster):
    """The leader of two removes itself, but the follower never learns that the removal committed.

    The follower still needs the old leader's vote, which is denied because that log is longer. Once the
    follower learns of the commit, it needs no other vote.
    """
    nodes = cluster(2, leader=1, step_down_on_removal=True)
    nodes[1].propose_conf_change(raft_cluster.remove(1))
    nodes[1].propose(b"never sent")
    nodes.drops = lambda message: message.commit >= 2 or any(e.data == b"never sent" for e in message.entries)
    nodes.settle()
    assert nodes[1].role is Role.FOLLOWER
    assert nodes[2].commit_index == 1
    nodes.heal()
    nodes.campaign(2)
    assert nodes[2].raft.configuration.voters == {2}
    nodes.elect(2)
    nodes.propose(2, b"goes on")
    assert nodes.data_of(2) == [b"goes on"]


def test_ordinary_vote_rejection_has_no_commit_index():
    raw = lone_node(log=entries(1, 1), commit=1)
    (refusal,) = tell(raw, T.VOTE, 2, term=2)
    assert (refusal.reject, refusal.commit, refusal.log_term) == (True, 0, 0)


# --- settings ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        {"heartbeat_ticks": 0},
        {"election_ticks": 1},
        {"election_ticks_max": 5},
        {"max_inflight_messages": 0},
        {"max_inflight_bytes": 10, "max_message_bytes": 100},
    ],
)
def test_contradictory_settings_are_rejected(settings):
    with pytest.raises(ConfigError):
        lone_node(**settings)


@pytest.mark.parametrize("node_id", [0, -1, messages.LOCAL_APPLY_THREAD])
def test_reserved_node_ids_are_rejected(node_id):
    with pytest.raises(ConfigError):
        lone_node(node_id)
