"""What the driver accepts, proposes, persists, sends and reports, and in which order."""

from concurrent.futures import Future
from typing import Any

import pytest

from aspen.base.telemetry.tracing import Trace
from aspen.errors import ControlPlaneError, NoLeader, NoRoom, OutcomeUnknown, Overloaded, StorageFull
from aspen.raft.core import refill
from aspen.raft.core.admission import AddLearner, ChangeRefusal, RefusalCode, Remove
from aspen.raft.core.driver import LeaderTimes
from aspen.raft.core.messages import ConfChangeV2, Entry, EntryKind, HardState, Message, encode_conf_change
from aspen.raft.core.messages import MessageType as M
from aspen.raft.core.ports import MARKER, AppendJob, ApplyJob, encode_trace_marker, open_envelope, seal
from aspen.raft.core.rawnode import Role
from aspen.raft.core.roster import Roster
from tests.support.raft import raft_driven
from tests.support.raft.raft_cluster import snapshot
from tests.support.raft.raft_driven import (
    ELECTION_TICKS,
    TICK_S,
    WAITS,
    Node,
    follower,
    leader,
    member,
    outcome,
    roster,
)
from tests.support.raft.raft_memory import MemoryStorage

FULL = StorageFull("no space left")
FOUNDERS = [(1, b"key 1", ()), (2, b"key 2", ())]
LONGEST_TICKS = 2 * ELECTION_TICKS


def command(data: bytes = b"command") -> Entry:
    return Entry(data=seal(b"i" * 16, 7, data))


def change(planned: ConfChangeV2) -> Entry:
    return Entry(kind=EntryKind.CONF_CHANGE_V2, data=encode_conf_change(planned))


def report_removal(node: Node) -> None:
    """Have a peer report that the node was removed, then let an election timeout pass."""
    node.driver.removal.reported()
    node.time_s += node.driver.election_timeout_s
    node.tick()


# --- bootstrap, time and leadership -----------------------------------------------------------


def test_initial_member_campaigns_once_after_bootstrap():
    node = Node(Roster())
    node.driver.bootstrap(FOUNDERS, raft_driven.CLUSTER)
    node.run()
    assert node.sent_to(M.PRE_VOTE) == [2]
    assert node.driver.roster.members == (member(1), member(2))
    node.hears(M.PRE_VOTE_RESP, 2, term=2)
    node.hears(M.VOTE_RESP, 2, term=2)
    node.hears(M.APP_RESP, 2, term=2, index=3)
    assert (node.driver.role, node.driver.applied_index) == (Role.LEADER, 3)
    assert node.log["membership"] == [{"voters": (1, 2)}]


def test_no_initial_campaign_if_a_leader_is_known():
    node = follower()
    node.driver.campaign_once_applied(1)
    node.is_sent(Entry(), commit=1)
    assert (node.driver.leader_id, node.sent(M.PRE_VOTE)) == (2, [])


def test_node_with_term_or_log_does_not_bootstrap():
    disk = MemoryStorage()
    disk.apply_snapshot(snapshot(5))
    for node in follower(Roster()), Node(disk=disk):
        with pytest.raises(ControlPlaneError.InvalidRequest, match="already"):
            node.driver.bootstrap(FOUNDERS, raft_driven.CLUSTER)


@pytest.mark.parametrize(("has_cluster", "reason"), [(True, "^no leader"), (False, "^not initialized")])
def test_expired_request_says_if_there_is_no_cluster(has_cluster, reason):
    node = Node(Roster())
    if has_cluster:
        node.driver.bootstrap(FOUNDERS, raft_driven.CLUSTER)
    requests = [node.propose(), node.read()]
    node.time_s += 60
    node.tick()
    for request in requests:
        with pytest.raises(NoLeader, match=reason):
            request.result(timeout=0)


def test_ticks_stay_on_schedule_without_catching_up():
    node = Node()
    assert node.driver.tick(node.time_s - TICK_S / 2) == node.time_s + TICK_S / 2
    assert node.driver.tick(node.time_s - 10) == node.time_s + TICK_S


def test_contact_means_leading_or_following_a_leader():
    node = follower()
    node.time_s = 101
    node.heartbeat(2, term=2)
    node.time_s = 102
    node.heartbeat(3, term=1)  # a former leader
    node.hears(M.READ_INDEX_RESP, 2, term=2)
    node.tick(LONGEST_TICKS)
    assert node.driver.last_contact_ms == 101_000
    assert node.log["leadership"][-2:] == [
        {"role": "follower", "leader": 2, "term": 1},
        {"role": "pre_candidate", "leader": None, "term": 2},
    ]
    node = leader()
    assert node.driver.last_contact_ms == 100_000
    node.tick(2 * ELECTION_TICKS)  # nobody answers
    assert (node.driver.role, node.driver.last_contact_ms) == (Role.FOLLOWER, 102_000)


def test_leaderless_time_starts_at_leader_loss():
    node = Node()
    times = LeaderTimes(node.now_s)
    seen = []
    for leader_id in (0, 2, 2, 0, 0, 3):
        node.time_s += 1
        times.note(leader_id)
        seen.append(times.without_ms)
    assert seen == [1_000, 0, 0, 0, 1_000, 0]
    assert (times.changes, sum(times.without_seconds.buckets), times.without_seconds.sum) == (2, 1, 2)


def test_only_a_leader_measures_how_long_a_commit_takes():
    node = leader()
    node.propose()
    node.tick(2)
    node.acknowledged(2)
    assert node.driver.commits.seconds.sum == 2 * TICK_S
    node = follower()
    node.is_sent(command(), commit=1)
    assert not any(node.driver.commits.seconds.buckets)


def test_the_reason_for_a_refused_vote_is_logged_once():
    node = follower()
    node.hears(M.PRE_VOTE, 3, 3, term=2)
    assert node.log["vote_refused"] == [{"candidate": 3, "term": 2, "reason": "node 2 is the leader"}]


def test_unknown_leader_is_followed_only_if_current_is_unreachable():
    node = follower(roster((2, 3), learners=(1,)))
    node.tick(LONGEST_TICKS)
    node.heartbeat(9, term=2)
    assert node.driver.leader_id == 2
    node.tick()
    node.heartbeat(9, term=2)
    assert node.driver.leader_id == 9
    node = leader()
    node.time_s += 60
    node.heartbeat(9, term=2)
    assert node.driver.leader_id == 1


def test_transfer_needs_reachable_voter_and_holds_writes():
    node = leader()
    node.tick(ELECTION_TICKS)
    node.hears(M.HEARTBEAT_RESP, 2)
    node.hears(M.TRANSFER_LEADER, 3)
    assert not node.driver.transfer_leader(3)
    assert node.driver.transfer_leader(2)
    write = node.propose()
    assert (node.sent_to(M.TIMEOUT_NOW), outcome(write)) == ([2], WAITS)
    node.heartbeat(2, term=2)
    assert node.sent_to(M.PROP) == [2]
    node = leader()
    node.hears(M.TRANSFER_LEADER, 3)
    assert node.sent_to(M.TIMEOUT_NOW) == [3]


# --- the disk ---------------------------------------------------------------------------------


@pytest.mark.parametrize("voters", [(1, 2, 3), (2,)], ids=["member", "joining"])
def test_an_append_is_acknowledged_once_it_is_durable(voters):
    node = follower(roster(voters))
    assert node.disk.hard_state == HardState(term=1)
    node.disk_is_slow = True
    node.is_sent(command())
    assert [job.hard_state for job in node.jobs if isinstance(job, AppendJob)] == [None]
    assert node.outbox == []
    node.write()
    assert node.sent_to(M.APP_RESP) == [2]
    assert "disk_space_recovered" not in node.log


def test_leader_counts_only_its_durable_entries():
    node = leader()
    node.disk_is_slow = True
    node.propose()
    node.acknowledged(2)
    assert node.raw.commit_index == 1


def test_single_member_persists_and_applies_writes_in_one_step():
    node = Node(roster((1,)))
    node.disk_is_slow = True
    node.driver.campaign_once_applied(0)
    node.run()
    assert node.driver.role is not Role.LEADER
    node = leader(roster((1,)))
    node.disk_is_slow = True
    write = node.propose()
    assert any(isinstance(job, ApplyJob) for job in node.jobs)
    node.write()
    assert outcome(write) == b"command"
    node.propose(MARKER, change=AddLearner(2, b"key 2", ()).change(node.driver.roster))
    assert node.raw.commit_index == 2


def test_slow_disk_limits_appends_without_losing_messages():
    node = follower()
    node.disk_is_slow = True
    node.driver.appends_in_flight_max = 2
    for _ in range(4):
        node.is_sent(command())
    assert len(node.jobs) == 2
    node.write()
    node.write()
    assert [message.index for message in node.sent(M.APP_RESP)] == [1, 2, 3, 4]


def test_full_disk_leader_hands_over_or_steps_down():
    node = leader(roster((1, 2, 3, 4), learners=(5,)))
    node.propose()
    node.acknowledged(2, 4, 5)
    node.tick(ELECTION_TICKS)
    node.hears(M.HEARTBEAT_RESP, 2, 3, 5)  # 3 lags, 4 is unreachable, 5 is a learner
    node.driver.storage_full(FULL)
    node.run()
    assert node.sent_to(M.TIMEOUT_NOW) == [2]
    node.tick(ELECTION_TICKS - 1)
    assert node.driver.role is Role.LEADER
    assert node.sent(M.HEARTBEAT)
    node.tick()
    assert node.driver.role is Role.FOLLOWER


def test_full_disk_leader_without_successor_steps_down():
    node = leader()
    write = node.propose()
    node.tick(ELECTION_TICKS)
    node.driver.storage_full(FULL)
    node.is_forwarded(command())
    assert node.raw.last_index == 2
    node.acknowledged(2)
    assert (node.raw.commit_index, outcome(write)) == (2, b"command")
    node = leader(roster((1,)))
    node.driver.storage_full(FULL)
    node.tick()
    assert node.driver.role is Role.FOLLOWER


def test_full_disk_follower_answers_only_heartbeats():
    node = follower()
    node.disk_is_slow = True
    node.is_sent(command())
    node.driver.propose(b"command", waiting := Future[Any]())
    node.driver.storage_full(FULL)
    assert outcome(waiting) is NoRoom
    with pytest.raises(NoRoom):
        node.propose()
    node.is_sent(command())
    node.tick(LONGEST_TICKS)
    assert (node.raw.last_index, node.driver.role) == (1, Role.FOLLOWER)
    node.heartbeat(2)
    assert node.sent_to(M.HEARTBEAT_RESP) == [2]
    node.driver.appends_in_flight_max = 1
    node.heartbeat(2)  # the response can't be sent, and such responses must not pile up
    node.write()
    assert node.sent(M.HEARTBEAT_RESP) == []
    node.is_sent(command())
    assert (node.raw.last_index, len(node.log["disk_space_recovered"])) == (2, 1)


def stalled_leader(members: Roster | None = None) -> Node:
    """Returns a leader whose disk stalls while it writes entry 2, which no follower has acknowledged yet."""
    node = leader(members)
    node.disk_is_slow = True
    node.propose()
    node.driver.storage_stalled()
    return node


def test_a_leader_does_not_hand_over_to_a_voter_with_a_disk_fault():
    node = leader()
    node.raw.raft.disk_faults = frozenset({3})
    node.driver.storage_full(FULL)
    node.run()
    assert node.sent_to(M.TIMEOUT_NOW) == [2]


def test_a_stalled_leader_hands_over():
    node = stalled_leader()
    node.acknowledged(2, 3)
    node.tick()
    assert node.sent_to(M.TIMEOUT_NOW) == [3]
    with pytest.raises(Overloaded, match="disk is not responding"):
        node.propose()


@pytest.mark.parametrize("appends_max", [1, 64])
def test_a_stalled_leader_steps_down_if_nobody_takes_over(appends_max):
    node = stalled_leader()
    node.acknowledged(2, 3)
    node.driver.appends_in_flight_max = appends_max
    node.tick(ELECTION_TICKS + 1)
    assert node.driver.role is Role.FOLLOWER


@pytest.mark.parametrize(
    ("voters", "acknowledging"),
    [((1,), ()), ((1, 2), (2,)), ((1, 2, 3), ()), ((1, 2, 3), (2,))],
    ids=["alone", "two voters", "all slow", "one slow"],
)
def test_stalled_leader_stays_unless_a_quorum_is_healthier(voters, acknowledging):
    node = stalled_leader(roster(voters))
    node.acknowledged(*acknowledging)
    for _ in range(2 * LONGEST_TICKS):
        node.hears(M.HEARTBEAT_RESP, *voters[1:])
        node.tick()
    assert (node.driver.role, node.sent(M.TIMEOUT_NOW)) == (Role.LEADER, [])
    node.propose()
    assert node.raw.last_index == 3


def test_an_idle_stalled_leader_tests_the_other_disks_first():
    node = leader()
    node.disk_is_slow = True
    node.driver.storage_stalled()
    node.tick()
    assert node.sent(M.TIMEOUT_NOW) == []
    node.acknowledged(2, 3)
    node.tick()
    assert node.sent_to(M.TIMEOUT_NOW) == [3]


def test_a_member_with_a_full_disk_learns_of_its_removal():
    node = follower()
    node.driver.storage_full(FULL)
    report_removal(node)
    assert node.driver.removal.removed


def test_a_stalled_follower_withdraws_until_its_disk_responds():
    node = follower()
    node.driver.propose(b"command", Future[Any]())
    node.driver.storage_stalled()
    node.is_sent(command())
    node.tick(LONGEST_TICKS)
    assert (node.raw.last_index, node.driver.role, node.outbox) == (0, Role.FOLLOWER, [])
    node.driver.storage_responds()
    node.is_sent(command())
    assert (node.raw.last_index, node.sent_to(M.PROP)) == (1, [2])


def test_an_election_attempt_during_a_stall_leaves_no_stale_role():
    node = follower()
    node.disk_is_slow = True
    node.driver.appends_in_flight_max = 1
    node.is_sent(command())
    node.tick(LONGEST_TICKS)
    node.driver.storage_stalled()
    node.run()
    node.driver.storage_responds()
    node.heartbeat(2)
    node.write()
    assert (node.driver.role, node.driver.leader_id) == (Role.FOLLOWER, 2)


def test_a_follower_with_a_disk_fault_is_offered_no_snapshot():
    disk = MemoryStorage()
    disk.apply_snapshot(snapshot(5))
    node = Node(disk=disk)
    node.raw.raft.disk_faults = frozenset({2})
    node.raw.campaign()
    node.run()
    node.hears(M.PRE_VOTE_RESP, 2, 3)
    node.hears(M.VOTE_RESP, 2, 3)
    node.hears(M.APP_RESP, 2, 3, index=5, reject=True)
    assert node.sent_to(M.SNAP) == [3]


def test_a_slow_disk_does_not_hold_back_heartbeats():
    node = leader()
    node.disk_is_slow = True
    for _ in range(200):
        node.propose()
    node.outbox.clear()
    node.tick()
    assert node.sent_to(M.HEARTBEAT) == [2, 3]


# --- snapshots --------------------------------------------------------------------------------


def test_only_usable_snapshots_are_fetched():
    node = follower()
    node.is_sent(command(), commit=1)
    node.heartbeat(2, term=2, snapshot=snapshot(5))
    node.outbox.clear()
    node.hears(M.SNAP, 3, term=1, snapshot=snapshot(5))
    node.hears(M.SNAP, 2, term=2, snapshot=snapshot(1))
    node.hears(M.SNAP, 2, term=2)
    assert (node.fetching, [message.index for message in node.sent(M.APP_RESP)]) == ([], [1, 1])
    node.hears(M.SNAP, 2, term=2, snapshot=snapshot(5))
    assert (len(node.fetching), node.raw.commit_index) == (1, 1)


@pytest.mark.parametrize(
    ("meanwhile", "term", "answered"),
    [(M.HEARTBEAT, 3, [3]), (M.HEARTBEAT, 1, [2]), (M.APP_RESP, 3, [])],
    ids=["newer leader", "older leader", "no leader"],
)
def test_fetched_snapshot_is_attributed_to_latest_leader(meanwhile, term, answered):
    node = Node()
    node.hears(meanwhile, 3, term=term)
    is_needed = node.driver.fetched(Message(M.SNAP, to=1, sender=2, term=2, snapshot=snapshot(5)))
    node.run()
    assert (is_needed, node.sent_to(M.APP_RESP)) == (bool(answered), answered)


def test_a_refill_waits_until_its_index_is_committed_and_on_disk():
    node = follower()
    stored = node.raw.raft.log.unstable.offset
    node.is_sent(command())
    assert not refill.can_install(node.driver, stored)

    node.disk_is_slow = True
    node.is_sent(command(), commit=stored + 1)
    assert refill.can_install(node.driver, stored)
    assert not refill.can_install(node.driver, stored + 1)


def test_a_refill_yields_to_a_snapshot_from_the_leader():
    node = follower()
    node.driver.fetched(Message(M.SNAP, to=1, sender=2, term=1, snapshot=snapshot(5)))
    assert not refill.can_install(node.driver, 5)


# --- writes -----------------------------------------------------------------------------------


def test_a_write_waits_for_a_leader_and_its_trace_follows_it():
    node = Node()
    trace = Trace("r1", carried=True, began_s=0)
    write = node.propose(trace=trace)
    assert outcome(write) == WAITS
    node.heartbeat(2)
    (forwarded,) = node.sent(M.PROP)
    assert node.log["write_proposed"] == [{"request_id": "r1", "leader": 2, "term": 1}]
    node.is_sent(*forwarded.entries, commit=2)
    assert (outcome(write), trace.queued_s) == (b"command", node.time_s)
    assert isinstance(trace.written, ApplyJob)


def test_rejected_change_reports_reason_in_its_marker():
    node = leader()
    add = AddLearner(4, b"key 4", ()).change(roster())
    made = node.propose(MARKER, change=add, trace=Trace("r1", carried=True, began_s=0))
    refused = node.propose(MARKER, change=add)
    node.acknowledged(2)
    busy = ChangeRefusal(RefusalCode.BUSY, "another membership change is in progress").marker()
    assert (outcome(made), outcome(refused)) == (True, busy)
    assert node.commands() == [EntryKind.CONF_CHANGE_V2, MARKER, b"", busy]
    assert node.log["membership"] == [{"voters": (1, 2, 3), "learners": (4,)}]
    assert node.driver.proposals.changes == {}


def test_batch_of_cancelled_writes_proposes_nothing(monkeypatch):
    monkeypatch.setattr("aspen.raft.core.pending.RAFT_PROPOSAL_BATCH", 1)
    node = Node()
    node.propose().cancel()
    node.propose(MARKER, change=Remove(3).change(roster()))
    node.heartbeat(2)
    assert [len(message.entries) for message in node.sent(M.PROP)] == [2]


def test_leader_validates_and_timestamps_forwarded_writes():
    node = leader()
    node.is_forwarded(command(), Entry(data=b"no envelope"))
    assert node.commands() == []
    traced = encode_trace_marker(b"i" * 16, "r1")
    node.is_forwarded(command(traced), command(), command(b"\xff"))
    assert node.commands() == [traced, b"command", ChangeRefusal(RefusalCode.INVALID, "not ASCII").marker()]
    assert open_envelope(node.disk.entries(3, 4, 0)[0].data).proposed_at_ms == raft_driven.WALL_MS
    node.is_forwarded(Entry(kind=EntryKind.CONF_CHANGE_V2, data=command(traced).data))  # no change, no write
    node.is_forwarded(removal := change(Remove(3).change(roster())), command(MARKER))
    assert len(removal.data) < len(command(b"").data)  # a change has no envelope
    assert node.commands()[3:] == [b"", EntryKind.CONF_CHANGE_V2, MARKER]
    assert node.log["write_forwarded"] == [{"request_id": "r1", "sender": 2}]


def test_leader_drops_forwarded_writes_during_a_transfer():
    node = leader()
    node.is_forwarded(command(b"before"))
    assert node.driver.transfer_leader(2)
    node.is_forwarded(command(b"during"), sender=3)
    assert node.commands() == [b"before"]


# --- reads ------------------------------------------------------------------------------------


def test_lease_read_waits_for_committed_entries_to_apply():
    node = leader()
    assert not node.driver.may_read_now()
    node.tick()
    node.hears(M.HEARTBEAT_RESP, 2, context=node.sent(M.HEARTBEAT)[0].context)
    assert node.driver.may_read_now()
    node.propose()
    node.disk_is_slow = True
    node.acknowledged(2)
    assert not node.driver.may_read_now()
    node.write()
    assert node.driver.may_read_now()
    node.time_s += ELECTION_TICKS * TICK_S  # a pause without ticks
    assert not node.driver.may_read_now()


def test_reads_share_a_round_that_is_resent_to_a_new_leader():
    node = follower()
    reads = node.read(), node.read()
    assert node.sent_to(M.READ_INDEX) == [2]
    node.heartbeat(3, term=2)
    (asked,) = node.sent(M.READ_INDEX)
    node.hears(M.READ_INDEX_RESP, 3, term=2, context=asked.context)
    assert [outcome(read) for read in reads] == [None, None]


def test_confirmed_read_survives_leader_change():
    node = leader()
    read = node.read()
    context = node.sent(M.HEARTBEAT)[0].context
    node.driver.receive(Message(M.HEARTBEAT_RESP, to=1, sender=2, term=1, context=context))
    node.hears(M.APP_RESP, 3, term=2)
    assert (node.driver.leader_id, outcome(read)) == (0, None)


# --- shutdown and removal ---------------------------------------------------------------------


def test_stopped_node_accepts_and_sends_nothing():
    node = follower()
    node.disk_is_slow = True
    node.is_sent(command())
    node.driver.propose(b"command", Future())
    node.driver.stopped = True
    node.is_sent(command())
    node.write()
    assert (node.raw.last_index, node.outbox) == (1, [])
    with pytest.raises(NoLeader, match="stopping"):
        node.read()


def test_removed_node_drains_then_stops_serving_and_campaigning():
    node = follower()
    kept = node.propose()
    lost = node.propose()
    read = node.read()
    node.is_sent(*node.sent(M.PROP)[0].entries, change(Remove(1).change(roster())))
    node.heartbeat(2, commit=2)
    assert [outcome(each) for each in (kept, lost, read)] == [b"command", OutcomeUnknown, NoLeader]
    assert (node.driver.leader_id, node.raw.leader_id) == (0, 2)
    with pytest.raises(NoLeader, match="removed"):
        node.propose()


@pytest.mark.parametrize("busy_with", [AppendJob, ApplyJob])
def test_reported_removal_fails_requests_after_disk_drains(busy_with):
    node = follower()
    node.is_sent(command())
    write = node.propose()
    node.disk_is_slow = True
    node.heartbeat(2, commit=1) if busy_with is ApplyJob else node.is_sent(command())
    done = [job for job in node.jobs if not isinstance(job, busy_with)]
    node.jobs = [job for job in node.jobs if isinstance(job, busy_with)]
    node.driver.stored(done)
    report_removal(node)
    assert (node.driver.removal.removed, outcome(write)) == (True, WAITS)
    node.write()
    assert outcome(write) is OutcomeUnknown
    node.tick(LONGEST_TICKS)
    assert node.driver.role is Role.FOLLOWER


def test_leader_ignores_reports_of_its_removal():
    node = leader()
    report_removal(node)
    assert (node.driver.leader_id, node.sent_to(M.HEARTBEAT)) == (1, [2, 3])


def test_removed_node_votes_briefly_and_keeps_following():
    node = Node()
    report_removal(node)
    for answered in ([3], []):
        node.hears(M.PRE_VOTE, 3)
        assert node.sent_to(M.PRE_VOTE_RESP) == answered
        node.time_s += 60
    node.heartbeat(2)
    assert (node.driver.leader_id, node.driver.removal.removed_ms) == (2, 0)
