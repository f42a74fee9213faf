"""The bootstrap protocol never creates two clusters (safety) and eventually creates one (liveness)."""

import pytest

from aspen.base import limits
from aspen.base.limits import HOST_CHARS, RAFT_MEMBERS, RAFT_NODE_ID
from aspen.errors import InputError
from aspen.peers.discovery.core import bootstrap
from aspen.peers.discovery.core.bootstrap import (
    BOOTSTRAP_ALIVE_MS,
    BOOTSTRAP_CONTACTS,
    BOOTSTRAP_FRAME_BYTES,
    BOOTSTRAP_MAX_BALLOT,
    BootstrapCore,
    ClusterExists,
    InCluster,
    MemberEntry,
    Presence,
    Promise,
    Propose,
    Withdraw,
)
from aspen.peers.discovery.core.gossip import Peer
from tests.peers.discovery.bootstrap_world import BootstrapSimulation, key_of
from tests.support.tiers import seeds


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_bootstrap_takes_seconds_on_a_healthy_network(size):
    sim = BootstrapSimulation(seed=size, count=size, size=size)
    sim.run(8_000)
    assert sim.all_joined
    (bootstrapper,) = (machine for machine in sim.machines.values() if machine.founded)
    assert bootstrapper.endpoint_id == min(sim.machines)
    seats = bootstrapper.decided or ()
    assert [seat.endpoint_id for seat in seats] == sorted(sim.machines)
    assert [seat.node_id for seat in seats] == list(range(1, size + 1))


@pytest.mark.parametrize("dead_contacts", [BOOTSTRAP_CONTACTS, 70, 500])
def test_bootstrap_succeeds_despite_many_dead_contacts(dead_contacts):
    sim = BootstrapSimulation(seed=6, count=6, size=6, dead_contacts=dead_contacts)
    sim.run(30_000)
    assert sim.all_joined


def run_with_faults(seed: int, core_factory=BootstrapCore) -> BootstrapSimulation:
    """Inject loss, delays, duplicates, crashes and partitions for a minute, then heal the network."""
    size = 2 + seed % 4
    machines = size + (seed // 4) % size  # Too few for two clusters.
    spread_ms = 2_000 if seed % 3 else 10_000
    loss = (0.0, 0.1, 0.3, 0.5)[seed % 7 % 4]
    sim = BootstrapSimulation(
        seed, machines, size, loss=loss, delay_ms=50, spread_ms=spread_ms, core_factory=core_factory
    )
    for _ in range(40):
        if sim.all_joined:
            return sim
        if sim.rng.random() < 0.3:
            sim.partition = set(sim.rng.sample(sorted(sim.machines), sim.rng.randrange(machines)))
        sim.run(1_500)
        waiting = [machine for machine in sim.machines.values() if machine.process and not machine.joined]
        if sim.rng.random() < 0.4 and waiting:
            sim.crash(sim.rng.choice(waiting), sim.rng.randrange(5_000))
    sim.loss = 0.0
    sim.delay_ms = 5
    sim.partition = set()
    for _ in range(60):
        sim.run(1_000)
        if sim.all_joined:
            break
    return sim


@pytest.mark.parametrize("seed", seeds(80))
def test_exactly_one_cluster_forms_under_faults(seed):
    sim = run_with_faults(seed)
    assert len(sim.founded) == 1
    assert sim.all_joined


class AcceptsAnyWithdrawal(BootstrapCore):
    def receive(self, sender, message, now_ms):
        if isinstance(message, Withdraw):
            sender = self.record.promised_to
            message = Withdraw(self.record.promised_ballot)
        super().receive(sender, message, now_ms)


def forgets_at_restart(endpoint_id, size, node_id, record):
    return BootstrapCore(endpoint_id, size, node_id)


@pytest.mark.parametrize(("bug", "seed"), [(forgets_at_restart, 1), (AcceptsAnyWithdrawal, 31)])
def test_simulation_detects_injected_bugs(bug, seed):
    """Each seed is known to expose its bug."""
    with pytest.raises(AssertionError, match=r"a member disagrees about the membership|clusters"):
        run_with_faults(seed, bug)


# --- A single node ----------------------------------------------------------------------------------

A, B, C, D = sorted(key_of(i) for i in range(100, 104))
ALL = [Peer(key, ()) for key in (A, B, C)]


def seats(*keys: bytes) -> tuple[MemberEntry, ...]:
    return tuple(MemberEntry(i, key) for i, key in enumerate(keys, 1))


def core_with_peers(
    own: bytes, *others: bytes, size: int = 3, node_ids: dict[bytes, int] | None = None
) -> BootstrapCore:
    ids = node_ids or {}
    core = BootstrapCore(own, size, ids.get(own, 0))
    for other in others:
        core.receive(other, Presence(size, ids.get(other, 0), ()), 0)
    return core


def sent(core: BootstrapCore, kind: type) -> list[tuple[bytes, object]]:
    return [(to, message) for to, message in core.drain() if isinstance(message, kind)]


def test_node_promises_to_one_proposer_at_a_time():
    core = core_with_peers(C, A, B, D)
    core.receive(B, Propose(1, seats(B, C, D)), 1)
    assert sent(core, Promise) == [(B, Promise(1))]
    core.receive(A, Propose(7, seats(A, B, C)), 2)
    assert sent(core, Promise) == []
    core.receive(B, Withdraw(2), 3)  # Wrong ballot.
    core.receive(A, Withdraw(1), 3)  # Wrong sender.
    assert core.promised_to == B
    core.receive(B, Withdraw(1), 4)
    core.receive(A, Propose(7, seats(A, B, C)), 5)
    assert sent(core, Promise) == [(A, Promise(7))]


def test_a_restarted_node_keeps_its_promise_and_its_ballots():
    core = core_with_peers(C, A, B)
    core.receive(A, Propose(4, seats(A, B, C)), 1)
    restarted_core = BootstrapCore(C, 3, 0, core.record)
    restarted_core.tick(10, ALL)
    assert sent(restarted_core, Promise) == [(A, Promise(4))]
    proposer = core_with_peers(A, B, C)
    proposer.tick(2_000, ALL)
    assert {message for _, message in sent(proposer, Propose)} == {Propose(1, seats(A, B, C))}
    restarted = BootstrapCore(A, 3, 0, proposer.record)
    restarted.receive(C, Promise(1), 3_000)
    assert sent(restarted, Withdraw) == [(C, Withdraw(1))]
    assert restarted.record.ballot == 1


@pytest.mark.parametrize(
    "proposal",
    [
        Propose(1, seats(A, B, D)),  # Omits this node.
        Propose(1, seats(A, C)),  # Too few seats.
        Propose(1, seats(A, B, C, D)),
        Propose(1, seats(A, C, C)),
        Propose(
            1, (MemberEntry(1, A), MemberEntry(2, B), MemberEntry(9, C))
        ),  # This node is configured as node 3.
        Propose(1, seats(A, C, b"x" * 32)),  # Includes an unknown node.
    ],
)
def test_invalid_proposals_get_no_promise_and_only_the_lowest_key_proposes(proposal):
    core = core_with_peers(C, A, B, D, node_ids={C: 3})
    core.receive(B, Propose(1, seats(A, B, C)), 1)
    core.receive(A, proposal, 1)
    core.tick(3_000, ALL)
    assert not core.promised_to
    assert not sent(core, Propose)


def test_configured_ids_are_kept_and_duplicate_ids_block_bootstrap():
    core = core_with_peers(A, B, C, node_ids={A: 2, C: 7})
    core.tick(2_000, ALL)
    ((_, proposal), _) = sent(core, Propose)
    assert {seat.endpoint_id: seat.node_id for seat in proposal.seats} == {A: 2, B: 1, C: 7}

    core = core_with_peers(A, B, C, node_ids={A: 2, C: 2})
    core.tick(2_000, ALL)
    assert not sent(core, Propose)
    assert "same node ID" in core.conflict


def test_nodes_expecting_another_cluster_size_are_not_counted():
    core = core_with_peers(A, B)
    core.receive(C, Presence(5, 0, ()), 0)
    core.tick(2_000, ALL)
    assert core.waiting_count == 2
    assert "expects a cluster of 5" in core.conflict


def test_only_the_lowest_keys_are_tracked():
    """All nodes track the same keys, so proposed members know each other. Untracked nodes cause no delay."""
    first, *others = sorted(key_of(i) for i in range(BOOTSTRAP_CONTACTS + 6))
    core = BootstrapCore(first, 3)
    for other in reversed(others):
        core.receive(other, Presence(3, 0, ()), 0)
    assert core.waiting_count == BOOTSTRAP_CONTACTS + 1
    for other in others[BOOTSTRAP_CONTACTS:]:
        core.receive(other, Presence(3, 0, ()), 1_400)
    core.tick(2_000, ())
    ((_, proposal), _) = sent(core, Propose)
    assert [seat.endpoint_id for seat in proposal.seats] == [first, *others[:2]]
    core.receive(others[-1], Presence(3, 0, ()), BOOTSTRAP_ALIVE_MS + 1)  # Expired nodes free their slots.
    assert core.waiting_count == 2


def test_node_that_discovers_a_cluster_joins_it():
    core = core_with_peers(A, B, C)
    core.tick(2_000, ALL)
    core.receive(D, InCluster(b"c" * 16, seats(B, D)), 2_001)
    assert core.outcome == ClusterExists(b"c" * 16, (B, D))
    assert len(sent(core, Withdraw)) == 2
    promised = core_with_peers(C, A, B)
    promised.receive(A, Propose(1, seats(A, B, C)), 1)
    promised.receive(D, InCluster(b"c" * 16, seats(B, D)), 2)
    assert promised.outcome is None  # A may already have decided.
    promised.receive(A, InCluster(b"d" * 16, seats(A, B, C)), 3)
    assert promised.outcome == bootstrap.Decided(seats(A, B, C), is_proposer=False, cluster_id=b"d" * 16)


def test_wiped_member_does_not_resume_its_membership():
    core = core_with_peers(A, B, C)
    core.receive(B, InCluster(b"c" * 16, seats(A, B, C)), 1)
    assert isinstance(core.outcome, ClusterExists)

    # C was a voter with B and D, lost its data, and then promised to A, which may still bootstrap.
    core = core_with_peers(C, A, B)
    core.receive(A, Propose(1, seats(A, B, C)), 1)
    core.receive(D, InCluster(b"c" * 16, seats(B, C, D)), 2)
    assert core.outcome is None
    assert core.promised_to == A
    core.receive(A, Withdraw(1), 3)
    core.receive(D, InCluster(b"c" * 16, seats(B, C, D)), 4)
    assert isinstance(core.outcome, ClusterExists)


@pytest.mark.parametrize(
    "message",
    [
        *(Presence(size, 0, ()) for size in (0, RAFT_MEMBERS + 1)),
        *(Presence(3, node_id, ()) for node_id in (-1, RAFT_NODE_ID + 1)),
        *(Presence(3, 0, (Peer(A, (at,)),)) for at in (("h", 0), ("h", 65_536), ("", 1))),
        Presence(3, 0, (Peer(A, (("h" * (HOST_CHARS + 1), 1),)),)),
        Presence(3, 0, (Peer(A[:-1], ()),)),
        Presence(3, 0, (Peer(A, (("h", 1),) * (limits.ADDRESSES_PER_PEER + 1)),)),
        Presence(3, 0, (Peer(A, ()),) * (BOOTSTRAP_CONTACTS + 1)),
        *(Propose(ballot, seats(A, B)) for ballot in (0, BOOTSTRAP_MAX_BALLOT + 1)),
        *(
            Propose(1, (seat,))
            for seat in (MemberEntry(0, A), MemberEntry(RAFT_NODE_ID + 1, A), MemberEntry(1, A + b"x"))
        ),
        Propose(1, seats(*map(key_of, range(RAFT_MEMBERS + 1)))),
        Promise(0),
        *(b"", b"\xc1", b"x" * (BOOTSTRAP_FRAME_BYTES + 1), b"\x92\xa4here\x01"),
        Withdraw(-1),
        *(InCluster(b"c" * length, seats(A)) for length in (15, 17)),
        InCluster(b"c" * 16, (MemberEntry(1, b""),)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_malformed_and_out_of_range_messages_are_rejected(message):
    expected_error = None if isinstance(message, bytes) else "invalid bootstrap message"
    with pytest.raises(InputError, match=expected_error):
        bootstrap.decode(message if isinstance(message, bytes) else bootstrap.encode(message))


@pytest.mark.parametrize(
    "message",
    [
        Presence(RAFT_MEMBERS, RAFT_NODE_ID, (Peer(A, (("h" * HOST_CHARS, 65_535),)),)),
        Presence(1, 0, tuple(Peer(key_of(i), ()) for i in range(BOOTSTRAP_CONTACTS))),
        Propose(BOOTSTRAP_MAX_BALLOT, tuple(MemberEntry(i + 1, key_of(i)) for i in range(RAFT_MEMBERS))),
        InCluster(b"c" * 16, ()),
    ],
)
def test_messages_within_the_limits_round_trip(message):
    assert bootstrap.decode(bootstrap.encode(message)) == message
