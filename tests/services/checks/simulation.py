"""Runs the voters' and the leader's code for checked addresses in a deterministic cluster with random faults.

Only the probes are simulated. An oracle that sees every probe result asserts these properties:

- Safety: an address changes its state only if a majority of the voters saw that state.
- Liveness: a state that a connected majority sees is in force after the checks, 2 s and an election.
- The service is never empty, and nothing is written to the log once the faults have ended.
"""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from unittest.mock import patch

from aspen.base import limits
from aspen.base.tasks import Pace, Tasks
from aspen.client import CheckConfig
from aspen.deterministic import DeterministicCluster
from aspen.errors import KeyValueStoreError, ProposalError
from aspen.operations.registry import read_instances
from aspen.services.checks.ballot import CHECK_LEASE_MS, BallotPublisher
from aspen.services.checks.core.verdicts import ProbeResult, VerdictTracker
from aspen.services.checks.leader import DecisionTask
from aspen.services.checks.store import CHECK_CONFIGS, CheckStore
from aspen.state.settings import LmdbSettings

STEP_MS = 50
EVERY_MS = 500
THRESHOLD = 3
ELECTION_MS = 600
"""Two election timeouts of the deterministic cluster, which allows for a split vote."""
REACTION_MS = 2_000 + ELECTION_MS
DETECTION_MS = THRESHOLD * EVERY_MS
FAULT_EVERY_MS = 1_200

PRIMARIES = ("192-0-2-1", "192-0-2-2")
BACKUP = "198-51-100-9"
IDS = (*PRIMARIES, BACKUP)
CONFIG = CheckConfig(
    "tcp:80",
    addresses=("192.0.2.1", "192.0.2.2"),
    backups=("198.51.100.9",),
    every_ms=EVERY_MS,
    failures=THRESHOLD,
    successes=THRESHOLD,
)


class Voter:
    """One run of a member, from its start to its crash."""

    def __init__(self, world: CheckSimulation, node_id: int) -> None:
        self.world = world
        self.member = member = world.cluster[node_id]
        self.store = CheckStore(LmdbSettings(member.replica), member.kv)
        self.targets = self.store.checks()["web"].targets
        self.initial_states = self.states()
        self.trackers = {
            name: VerdictTracker(target.probe, self.initial_states[name])
            for name, target in self.targets.items()
        }
        self.results = {name: [] for name in IDS}
        self.due_ms = {name: world.now_ms + world.rng.randrange(STEP_MS * 4) for name in IDS}
        self.publisher = BallotPublisher(member, member.kv, member.proposer, member.lease_keeper.renew)
        self.decision_task = DecisionTask(self.store, member.proposer, lambda: world.node_ids)
        self.tasks = Tasks()
        self.tasks.start(self._repeat(self._publish))
        self.tasks.start(self._repeat(lambda: self.publisher.renew(world.now_ms)))
        self.tasks.start(self._repeat(self._lead))

    async def stop(self) -> None:
        await self.tasks.stop()
        await self.decision_task.writes.reset()

    def states(self) -> dict[str, str]:
        records = self.store.decision("web").value.addresses
        return {name: records[name].state if name in records else "pending" for name in IDS}

    def served(self) -> set[str]:
        pairs = [(entry.key, entry.value) for entry in self.store.service_entries("web")]
        return {name for name, instance in read_instances(pairs) if instance.passing}

    def probe(self) -> None:
        for name in IDS:
            if self.world.now_ms < self.due_ms[name]:
                continue
            self.due_ms[name] += EVERY_MS
            result = self.world.probe(self.member.node_id, name)
            self.trackers[name].record(ProbeResult(result, f"at {self.world.now_ms}"), self.world.now_ms)
            results = self.results[name]
            results.append(result)
            confirms_state = set(results) == {result} and self.initial_states[name] in (result, "pending")
            if confirms_state or results[-THRESHOLD:] == [result] * THRESHOLD:
                self.world.note_seen(self.member.node_id, name, result)

    async def _publish(self) -> None:
        verdicts = {self.targets[name].probe_id: tracker.current for name, tracker in self.trackers.items()}
        ballot = {probe_id: verdict for probe_id, verdict in verdicts.items() if verdict is not None}
        await self.publisher.publish(ballot, self.world.now_ms)

    async def _lead(self) -> None:
        if self.member.leading_term() is not None:
            await self.decision_task.run(self.world.now_ms, 0)
            await self.decision_task.writes.wait()

    async def _repeat(self, step) -> None:
        while True:
            wakeup = asyncio.Event()
            self.world.cluster.time.call_later(limits.CHECK_POLL_MS / 1_000, wakeup.set)
            await wakeup.wait()
            with suppress(ProposalError, KeyValueStoreError):
                await step()


class CheckSimulation:
    def __init__(self, seed: int, size: int) -> None:
        self.rng = random.Random(seed)
        self.node_ids = tuple(range(1, size + 1))
        self.majority = size // 2 + 1
        self.cluster = DeterministicCluster(self.node_ids, seed=seed)
        self.voters: dict[int, Voter] = {}
        self.counts: Counter[str] = Counter()
        self.dead: set[str] = set()
        self.bad_routes: dict[tuple[int, str], str] = {}
        """What a voter gets for an address, dead or not: `failing`, `abstaining` or `lossy`."""
        self.cut_off: set[int] = set()
        self.disturbed_ms = 0
        """The time of the last crash, restart or change of the partition."""
        self.seen = {(node_id, name): [] for node_id in self.node_ids for name in IDS}
        """The verdicts that each voter was entitled to, with the times at which it reached them."""
        self.steady_since: dict[tuple[int, str], tuple[str, int]] = {}
        self.states = dict.fromkeys(IDS, "pending")
        self.revision = 0

    @property
    def now_ms(self) -> int:
        return self.cluster.time.now_ms()

    def view(self, node_id: int, name: str) -> str:
        return self.bad_routes.get((node_id, name), "failing" if name in self.dead else "passing")

    def probe(self, node_id: int, name: str) -> str:
        view = self.view(node_id, name)
        return self.rng.choice(("passing", "failing")) if view == "lossy" else view

    def note_seen(self, node_id: int, name: str, verdict: str) -> None:
        history = self.seen[node_id, name]
        if not history or history[-1][0] != verdict:
            history.append((verdict, self.now_ms))

    async def start(self) -> None:
        await self.cluster[1].control.bootstrap(self.cluster.founders())
        await self.cluster[1].proposer.propose(CHECK_CONFIGS.put("web", CONFIG))
        self.cluster.run_for(500)
        for member in self.cluster:
            member._pass_time = lambda _: None  # Only `step` advances time, so that many tasks can wait.
            self.voters[member.node_id] = Voter(self, member.node_id)

    async def run(self, duration_ms: int, *, with_faults: bool) -> None:
        for _ in range(duration_ms // STEP_MS):
            if with_faults and self.rng.random() < STEP_MS / FAULT_EVERY_MS:
                await self.inject_fault()
            for voter in self.voters.values():
                voter.probe()
            self.cluster.run_for(STEP_MS)
            for _ in range(3):
                await asyncio.sleep(0)
            self.check_safety()
            self.check_liveness()

    async def inject_fault(self) -> None:
        name = self.rng.choice(IDS)
        node_id = self.rng.choice(self.node_ids)
        leader = self.cluster.leader
        victim = leader.node_id if leader is not None and self.rng.random() < 0.5 else node_id
        (fault,) = self.rng.choices(
            ("server", "route", "mend", "crash", "cut", "heal"), (8, 4, 3, 1.5, 1.5, 2)
        )
        self.counts[fault] += 1
        if fault == "server":
            self.dead ^= {name}
        elif fault == "route":
            self.bad_routes[node_id, name] = self.rng.choice(("failing", "failing", "abstaining", "lossy"))
        elif fault == "mend":
            self.bad_routes = {route: view for route, view in self.bad_routes.items() if route[1] != name}
        elif fault == "crash" and victim in self.voters:
            await self.voters.pop(victim).stop()
            self.cluster.crash(victim)
            self.disturbed_ms = self.now_ms
        elif fault == "cut":
            self.cut_off.add(victim)
            self.cluster.partition(set(self.node_ids) - self.cut_off)
            self.disturbed_ms = self.now_ms
        elif fault == "heal":
            self.heal()

    def heal(self) -> None:
        self.cluster.heal()
        self.cut_off.clear()
        self.disturbed_ms = self.now_ms
        for node_id in self.node_ids:
            if node_id not in self.voters:
                self.cluster.restart(node_id)
                self.voters[node_id] = Voter(self, node_id)
                for name in IDS:
                    self.steady_since.pop((node_id, name), None)

    def connected_majority(self) -> list[int]:
        """Return the voters that have been connected for long enough, if they are a majority."""
        connected = [node_id for node_id in self.voters if node_id not in self.cut_off]
        is_calm = self.now_ms - self.disturbed_ms > REACTION_MS
        return connected if is_calm and len(connected) >= self.majority else []

    def check_safety(self) -> None:
        # A connected voter's former verdict soon stops counting. That of any other ends with its lease.
        is_calm_for_a_lease = self.now_ms - self.disturbed_ms > CHECK_LEASE_MS + REACTION_MS
        connected = self.connected_majority()
        for (node_id, _), history in self.seen.items():
            while node_id in connected and len(history) > 1 and self.now_ms - history[1][1] > REACTION_MS:
                del history[0]
        counted = connected if connected and is_calm_for_a_lease else self.node_ids
        for voter in self.voters.values():
            if voter.member.kv.revision() <= self.revision:
                continue
            self.revision = voter.member.kv.revision()
            states = voter.states()
            for name, state in states.items():
                if state == self.states[name]:
                    continue
                witnesses = [node_id for node_id in counted if state in dict(self.seen[node_id, name])]
                assert len(witnesses) >= self.majority, f"safety: only {witnesses} saw {name} {state}"
                self.counts["state changes"] += 1
            self.states = states
            if "pending" not in states.values():
                assert voter.served() == expected_addresses(states), f"wrong addresses for {states}"

    def check_liveness(self) -> None:
        for node_id in self.voters:
            for name in IDS:
                view = self.view(node_id, name)
                if self.steady_since.get((node_id, name), ("", 0))[0] != view:
                    self.steady_since[node_id, name] = (view, self.now_ms)
        connected = self.connected_majority()
        for name in IDS:
            views = (self.steady_since[node_id, name] for node_id in connected)
            steady = Counter(
                view for view, since_ms in views if self.now_ms - since_ms > DETECTION_MS + REACTION_MS
            )
            for state in ("passing", "failing"):
                if steady[state] >= self.majority:
                    self.counts["liveness checks"] += 1
                    for node_id in connected:
                        assert self.voters[node_id].states()[name] == state, f"liveness: {name} isn't {state}"


def expected_addresses(states: dict[str, str]) -> set[str]:
    passing = {name for name in PRIMARIES if states[name] == "passing"}
    if passing:
        return passing
    return {BACKUP} if states[BACKUP] == "passing" else set(PRIMARIES)


async def simulate(seed: int, size: int, duration_ms: int) -> Counter[str]:
    """Run one simulation, and return how often each fault and event occurred. Raises `AssertionError`."""
    world = CheckSimulation(seed, size)
    await world.start()
    try:
        with patch(
            "aspen.services.checks.leader.Pace", lambda: Pace(clock=lambda: 0.0)
        ):  # Pacing uses real time.
            await world.run(1_000, with_faults=False)
            await world.run(duration_ms, with_faults=True)
            world.heal()
            world.bad_routes.clear()
            # Let the verdicts settle, and the leases of crashed voters expire.
            await world.run(CHECK_LEASE_MS + REACTION_MS, with_faults=False)
            last_index = world.cluster.leader.last_index
            await world.run(CHECK_LEASE_MS + REACTION_MS, with_faults=False)
            assert world.cluster.leader.last_index == last_index, "the log grows while nothing changes"
    finally:
        for voter in world.voters.values():
            await voter.stop()
        world.counts["terms"] = max(member.term for member in world.cluster)
    return world.counts
