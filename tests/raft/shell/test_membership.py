"""Membership changes in a running cluster, requested through any node."""

import asyncio
import itertools
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from aspen.config import ClusterBootstrapConfig
from aspen.config.joined import Joined, write_joined
from aspen.errors import ControlPlaneError, NoLeader, ProposalError
from aspen.identity import Identity
from aspen.raft.core.admission import ChangeVoters, RefusalCode, Remove
from aspen.raft.core.messages import ConfChangeTransition, ConfState, Message, MessageType
from tests.support.driver.in_process import QUICK, Member, Network, cluster, identity_of, put, state_of


def address_of(node_id: int) -> tuple[tuple[str, int], ...]:
    return (("127.0.0.1", 7_300 + node_id),)


def joiner(members: dict[int, Member], node_id: int, tmp_path: Path, **options: object) -> Member:
    """Create a node that is on the cluster's network but knows no members."""
    network = next(iter(members.values())).network
    folder = tmp_path / f"{node_id}-{len(list(tmp_path.iterdir()))}"
    member = Member(node_id, folder, network, knows=(), **options)
    members[node_id] = member
    return member


async def add(through: Member, member: Member) -> None:
    node_id = member.node_id
    await through.control.add_learner(node_id, member.identity.endpoint_id, address_of(node_id))


def voters(member: Member) -> tuple[int, ...]:
    return member.consensus.roster.conf_state.voters


def learners(member: Member) -> tuple[int, ...]:
    return member.consensus.roster.conf_state.learners


def whois(member: Member, cluster_id: bytes | None = None) -> tuple[int, bytes, bytes]:
    """Return the identity that the member presents to a peer."""
    return member.node_id, member.identity.endpoint_id, cluster_id or member.consensus.cluster_id


async def miss(members: dict[int, Member], node_id: int) -> None:
    """Stop a member, and wait until CheckQuorum has marked it inactive on the leader."""
    await members.pop(node_id).stop()
    raw = members[1].driver.raw
    for _ in range(raw.raft.config.election_ticks):
        raw.tick()
    members[1].consensus.shell.wake()
    await members[1].until(lambda: all(raw.followers[n].recent_active for n in members if n != 1))


def looks(leader: Member, monkeypatch):
    """Provide `await look(seconds)`, which advances time and returns True if the leader replaced a voter.

    During that time the leader hears from every connected member. Replacement is allowed after 30 seconds.
    """
    consensus, now_ms = leader.consensus, leader.driver.now_ms() + 1_000_000
    monkeypatch.setattr(consensus.driver, "now_ms", lambda: now_ms)
    duty = leader.replacing_voters(30_000)
    started = asyncio.ensure_future(duty(0, 0))

    async def look(seconds: int, led_for_s: int = 1_000, then=lambda: None) -> bool:
        nonlocal now_ms
        await started
        now_ms += 1_000 * seconds
        consensus.shell.last_message_ms.update(
            {n: 0 if n in leader.network.cut else now_ms for n in voters(leader)}
        )
        then()
        return await duty(0, 1_000 * led_for_s)

    return look


# --- growing ------------------------------------------------------------------------------------


async def test_learner_catches_up_and_is_promoted(tmp_path, members):
    await put(members[1], b"before", b"v")
    four = joiner(members, 4, tmp_path)
    await add(members[2], four)
    assert learners(members[2]) == (4,)
    await four.until(lambda: four.kv.get(b"before") is not None and learners(four) == (4,))
    assert four.consensus.roster == members[2].consensus.roster
    await put(four, b"from a learner", b"v")
    await four.control.promote(4)
    assert (voters(four), four.consensus.roster.member(4).addresses) == ((1, 2, 3, 4), address_of(4))


@pytest.mark.source
async def test_learner_replaces_continuously_unreachable_voter(tmp_path, monkeypatch):
    async with cluster(tmp_path, 5) as members:
        leader = members[1]
        await add(leader, joiner(members, 6, tmp_path))
        await put(members[6], b"caught", b"up")
        leader.network.cut = {2, 3}
        look = looks(leader, monkeypatch)
        # The leader was delayed, so the timer restarts.
        assert not any([await look(10), await look(10), await look(16)])
        assert not any([await look(10), await look(10), await look(10, led_for_s=29)])
        assert voters(leader) == (1, 2, 3, 4, 5)
        assert await look(0)
        assert voters(leader) in ((1, 2, 4, 5, 6), (1, 3, 4, 5, 6))


@pytest.mark.source
async def test_replaced_voter_can_rejoin_but_removed_voter_cannot(tmp_path, monkeypatch):
    write_joined(tmp_path, Joined(node_id=1))
    config = ClusterBootstrapConfig(data_dir=tmp_path, auto_cluster=3, replace_after_secs=30)
    async with cluster(tmp_path / "members") as members:
        leader, returns, unwanted = members.values()
        await add(leader, joiner(members, 4, tmp_path))
        await put(members[4], b"caught", b"up")
        leader.network.cut = {2}
        look = looks(leader, monkeypatch)
        assert not any([await look(15), await look(14)])
        assert await look(1, then=leader.network.cut.clear)
        await leader.control.remove(3)
        await returns.until(lambda: returns.consensus.removed)
        await unwanted.until(lambda: unwanted.consensus.removed)
        assert (returns.should_rejoin(config), unwanted.should_rejoin(config)) == (True, False)


@pytest.mark.source
async def test_restarts_do_not_postpone_the_replacement_of_a_full_voter(tmp_path, monkeypatch, members):
    leader = members[1]
    await add(leader, joiner(members, 4, tmp_path))
    await put(members[4], b"caught", b"up")
    await members[2].stop()  # from now on it persists nothing, but `look` has the leader hear it
    await put(leader, b"missed", b"v")
    look = looks(leader, monkeypatch)
    report = partial(Message, MessageType.HEARTBEAT_RESP, to=1, sender=2)
    assert not await look(10, then=lambda: leader.consensus.shell.receive(report(reject_hint=1)))
    assert not await look(10)  # it has restarted, and the report has expired
    assert await look(10)
    assert voters(leader) == (1, 3, 4)


async def test_redundant_change_is_a_no_op(members):
    change = members[1].control
    roster = members[1].consensus.roster
    await change.add_learner(2, members[2].identity.endpoint_id, ())
    await add(members[1], members[2])
    await change.promote(2)
    await change.change_membership(frozenset({1, 2, 3}))
    assert members[1].consensus.roster == roster
    await change.add_learner(2, members[2].identity.endpoint_id, (("192.0.2.1", 1),))
    assert members[1].consensus.roster.member(2).addresses == (("192.0.2.1", 1),)
    assert voters(members[1]) == (1, 2, 3)


async def test_invalid_changes_are_rejected(lone):
    change = lone.control
    for attempt in (change.promote, change.remove, change.transfer_leader):
        with pytest.raises(ControlPlaneError.UnknownNode, match="9"):
            await attempt(9)
    with pytest.raises(ControlPlaneError.InvalidRequest, match="remove that node first"):
        await change.add_learner(1, Identity.generate().endpoint_id, ())
    with pytest.raises(ControlPlaneError.InvalidRequest, match="last voter"):
        await change.remove(1)


async def test_changes_fail_before_bootstrap(tmp_path):
    member = Member(1, tmp_path, Network())
    change = member.control
    for attempt in (change.promote, change.remove, change.transfer_leader):
        with pytest.raises(ControlPlaneError.NotInitialized):
            await attempt(1)
    await member.stop()


async def test_unreachable_learner_is_not_promoted(tmp_path):
    """Otherwise the next write would have to wait for the new voter (thesis §4.2.1)."""
    async with cluster(tmp_path, 1) as members:
        one = members[1]
        await one.control.add_learner(2, identity_of(2).endpoint_id, address_of(2))
        with pytest.raises(ControlPlaneError.Timeout, match=r"not caught up yet: node 2"):
            await one.control.promote(2, timeout_ms=100)
        await put(one, b"k", b"v")
        two = joiner(members, 2, tmp_path)
        await one.control.promote(2)
        assert voters(one) == (1, 2)
        assert two.kv.get(b"k") is not None


async def test_change_requires_a_reachable_quorum(members, leader):
    alive = members[2]
    await miss(members, 3)
    with pytest.raises(ControlPlaneError.Failed, match="node 3 is unreachable"):
        await leader.control.remove(2, timeout_ms=0)
    alive.control.unreachable_members = lambda: {3}
    for through in (leader, alive):  # a rejected change must not transfer leadership
        with pytest.raises(ControlPlaneError.Failed, match="node 3 is unreachable"):
            await through.control.remove(1, timeout_ms=0)
        assert leader.consensus.is_leader
    with pytest.raises(ControlPlaneError.Timeout, match="node 1 is the leader"):
        await leader.control.transfer_leader(3, timeout_ms=100)
    await leader.control.remove(3)
    assert voters(leader) == (1, 2)


# --- outcomes -----------------------------------------------------------------------------------


async def test_concurrent_changes_are_serialized(tmp_path, members):
    """A change planned for an outdated membership is rejected, and its proposer gets the reason."""
    stale = msgspec.structs.replace(members[1].consensus.roster, conf_state=ConfState(voters=(1, 2)))
    for member in (members[1], members[2]):
        assert (await member.consensus.propose_change(Remove(2).change(stale))).code is RefusalCode.STALE
    four = joiner(members, 4, tmp_path)
    five = joiner(members, 5, tmp_path)
    await asyncio.gather(add(members[1], four), add(members[2], five), add(members[3], four))
    await members[3].until(lambda: learners(members[3]) == (4, 5))


async def test_blocking_joint_configuration_is_reported(tmp_path, members, leader):
    await add(leader, joiner(members, 4, tmp_path))
    await put(members[4], b"k", b"v")
    change = ChangeVoters({1, 2, 4}).change(leader.consensus.roster)
    explicit = msgspec.structs.replace(change, transition=ConfChangeTransition.JOINT_EXPLICIT)
    assert await leader.consensus.propose_change(explicit) is None
    with pytest.raises(ControlPlaneError.Failed, match="in progress"):
        await leader.control.remove(2, timeout_ms=0)


async def test_unconfirmed_change_has_unknown_outcome(monkeypatch, leader):
    raw = leader.driver.raw
    before = raw.last_index
    attempt = asyncio.ensure_future(leader.control.add_learner(4, identity_of(4).endpoint_id, ()))
    await leader.until(lambda: raw.last_index > before)
    leader.network.cut = {1, 2, 3}
    monkeypatch.setattr("aspen.base.limits.RAFT_PROPOSE_MS", 100)
    monkeypatch.setattr("aspen.base.limits.RAFT_READ_MS", 100)
    with pytest.raises(ControlPlaneError.OutcomeUnknown):
        await attempt
    with pytest.raises(ControlPlaneError.Timeout, match="nothing was changed"):
        await leader.control.promote(2, timeout_ms=0)


# --- leadership ---------------------------------------------------------------------------------


async def test_leadership_transfers_to_the_target(members):
    """Writes submitted to the old leader wait for the new leader."""
    transfer = asyncio.ensure_future(members[1].control.transfer_leader(2))
    await members[1].until(lambda: members[1].driver.raw.raft.lead_transferee != 0)
    await asyncio.gather(transfer, *(put(members[1], b"k%d" % i, b"v") for i in range(20)))
    for heir, through in ((3, members[1]), (1, members[1]), (2, members[3])):
        await through.control.transfer_leader(heir)
        assert through.consensus.leader_id == heir
        await put(through, b"k", b"%d" % heir)


@pytest.mark.source
async def test_transfer_skips_unreachable_voters(tmp_path):
    """A leader accepts no writes during a transfer, so it must not try unreachable voters first."""
    async with cluster(tmp_path, 4) as members:
        await miss(members, 2)
        raw = members[1].driver.raw
        term = members[1].consensus.term
        raw.transfer_leader = Mock(wraps=raw.transfer_leader)
        await members[1].control.remove(1)
        assert {call.args for call in raw.transfer_leader.mock_calls} == {(3,)}
        assert (members[3].consensus.is_leader, members[3].consensus.term) == (True, term + 1)


# --- removal ------------------------------------------------------------------------------------


@pytest.mark.parametrize("node_id", [1, 2])
async def test_removed_node_detects_removal_and_goes_quiet(node_id, members):
    gone = members.pop(node_id)
    await gone.control.remove(node_id)
    assert (gone.consensus.removed, gone.consensus.leader_id) == (True, 0)
    with pytest.raises(NoLeader, match="removed"):
        await put(gone, b"k", b"v")
    for member in members.values():
        await put(member, b"still", b"here")
        assert member.consensus.check_admission(*whois(gone)) == "removed"
    await add(members[3], gone)  # same key; the earlier removal no longer applies
    await members[3].control.promote(node_id)
    await gone.until(lambda: not gone.consensus.removed and gone.consensus.leader_id != 0)
    await put(gone, b"k", b"v")
    assert not members[3].consensus.roster.removed


async def test_a_removed_peer_that_leads_has_been_added_again(members):
    await members[2].control.remove(3)
    consensus = members[2].consensus
    members[2].network.cut = {2}
    assert consensus.check_admission(*whois(members[3])) == "removed"
    consensus.driver.raw.step(Message(MessageType.HEARTBEAT, to=2, sender=3, term=consensus.term + 1))
    consensus.driver.run()
    assert consensus.check_admission(*whois(members[3])) is None


async def test_a_candidate_with_a_newer_log_may_have_been_added_again(members):
    await members[1].control.remove(3)
    consensus = members[1].consensus
    consensus.known_peers[3] = members[3].consensus.endpoint_id
    term = consensus.term
    index = consensus.driver.applied_index

    def is_removed(sender: int, log_term: int, index: int) -> bool:
        request = Message(type=MessageType.PRE_VOTE, to=1, sender=sender, log_term=log_term, index=index)
        return consensus.is_removed_candidate(request)

    assert is_removed(3, term, index)
    assert is_removed(3, term - 1, index + 9)  # Its last entries were never committed.
    assert not is_removed(3, term, index + 1)
    assert not is_removed(2, term, index)


async def test_removed_node_rejoins_with_a_new_key(tmp_path, members):
    """The wiped node reuses its node ID. The old key remains locked out."""
    old = members[3]
    through = members[1]
    await through.control.remove(3)
    await old.stop()
    new = joiner(members, 3, tmp_path, identity=Identity.generate())
    await add(through, new)
    await through.control.promote(3)
    await new.until(lambda: 3 in voters(new))
    await put(new, b"k", b"v")
    assert not new.consensus.removed
    assert through.consensus.check_admission(*whois(old, through.consensus.cluster_id)) == "removed"


async def test_stale_removal_report_is_ignored_by_connected_member(tmp_path):
    """An isolated node trusts a report from a member, but not from a stranger, until it hears a leader."""
    async with cluster(tmp_path, timing=QUICK) as members:
        two = members[2]
        two.network.cut = {2}
        two.consensus.on_refused(Identity.generate().endpoint_id, "removed")
        ticks = two.driver.raw.raft.ticks + 2 * two.driver.raw.raft.config.timeout_bounds[1]
        await two.until(lambda: two.driver.raw.raft.ticks > ticks)
        assert not two.consensus.removed
        two.consensus.on_refused(members[1].identity.endpoint_id, "removed")
        await two.until(lambda: two.consensus.removed)
        assert 2 in voters(two)  # its log contains no removal
        with pytest.raises(NoLeader, match="removed"):
            await two.consensus.read_barrier()
        two.network.cut = set()
        await two.until(lambda: not two.consensus.removed)


# --- end to end ---------------------------------------------------------------------------------


async def test_resize_under_load_loses_no_writes(tmp_path):
    """Resize 1 → 3 → 5 → 3. The first leader is removed, and its handover causes the only election."""
    async with cluster(tmp_path, 1) as members:
        acknowledged = []
        term = members[1].consensus.term
        writers = [asyncio.ensure_future(write_on(members, w, acknowledged)) for w in range(4)]
        for size in (3, 5):
            for n in range(size - 1, size + 1):
                await add(members[1], joiner(members, n, tmp_path))
            await members[size].until(lambda size=size: bool(members[size].consensus.roster.members))
            await members[size].control.change_membership(frozenset(range(1, size + 1)))
        assert (voters(members[5]), members[1].consensus.is_leader) == ((1, 2, 3, 4, 5), True)
        gone = [members.pop(1), members.pop(2)]  # no new writes go there
        await members[4].control.change_membership(frozenset({3, 4, 5}))
        goal = len(acknowledged) + 50
        await members[4].until(lambda: len(acknowledged) >= goal)
        for writer in writers:
            writer.cancel()
        await asyncio.gather(*writers, return_exceptions=True)
        for member in members.values():
            await member.consensus.read_barrier()
            assert all(member.kv.get(key) is not None for key in acknowledged)
            await member.until(lambda member=member: state_of(member) == state_of(members[4]))
            assert (voters(member), member.consensus.term) == ((3, 4, 5), term + 1)
        for member in gone:
            await member.until(lambda member=member: member.consensus.removed)


async def write_on(members: dict[int, Member], writer: int, acknowledged: list[bytes]) -> None:
    """Write continuously, rotating through the members."""
    for i in itertools.count():
        through = list(members.values())[(writer + i) % len(members)]
        key = b"load-%d-%d" % (writer, i)
        await asyncio.sleep(0)
        with suppress(ProposalError):  # not acknowledged: it may be lost
            await put(through, key, b"v")
            acknowledged.append(key)


async def test_only_voter_reads_without_a_barrier_until_there_is_a_second(tmp_path):
    async with cluster(tmp_path, 1) as members:
        one, two = members[1], joiner(members, 2, tmp_path)
        await put(one, b"k", b"v")
        await one.until(one.consensus.is_current)
        await add(one, two)
        await one.until(one.consensus.is_current)  # A learner can't be elected.
        await two.until(lambda: two.kv.get(b"k") is not None)
        assert not two.consensus.is_current()

        await one.control.promote(2)
        assert voters(one) == (1, 2)
        await one.until(lambda: one.consensus.is_current(leased=True))
        assert (one.consensus.is_current(), two.consensus.is_current()) == (False, False)
