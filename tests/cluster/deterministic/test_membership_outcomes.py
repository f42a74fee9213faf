"""The reported outcome of a membership change matches what happened, under fault injection.

Each scenario is determined by a seed. Nodes crash, restart and are partitioned while changes are submitted to
random running members. Every addition uses a fresh node key, so that its effect can be identified.
"""

import asyncio
import random
from collections.abc import Awaitable
from typing import Any

import pytest

from aspen.api import KvClient, WriteCommand
from aspen.deterministic import DeterministicCluster, DeterministicMember
from aspen.errors import ControlPlaneError, KeyValueStoreError, NoLeader, OutcomeUnknown
from aspen.identity import Identity
from aspen.raft.core.admission import AddLearner
from aspen.raft.core.ports import MARKER, ApplyJob, WriteJob
from aspen.state.store.environment import STATE_TABLES
from tests.support.tiers import seeds

pytestmark = pytest.mark.thorough

DONE = "done"
REFUSED = "refused"
UNKNOWN = "unknown"
INITIAL_MEMBERS = (1, 2, 3)


class Scenario:
    """One cluster, the faults injected into it, and the reported outcome of each change."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = DeterministicCluster(INITIAL_MEMBERS, seed=seed)
        self.reported: dict[bytes, str] = {}
        """The reported outcome of each requested addition, by node key."""
        self.concurrent: dict[bytes, asyncio.Future[Any]] = {}  # concurrent additions that are not awaited
        self.seen: set[bytes] = set()  # node keys that appeared in any membership
        self.written: dict[str, str] = {}  # the value of each KV key whose last write was acknowledged
        self._next_id = 10
        for member in self.cluster:
            self._watch(member)

    def _watch(self, member: DeterministicMember) -> None:
        store = member.store

        def watched(job: WriteJob) -> None:
            for _, roster in job.rosters if isinstance(job, ApplyJob) else ():
                self.seen.update(each.endpoint_id for each in roster.members)
            store(job)

        member.store = watched  # type: ignore[method-assign]

    def random_member(self) -> DeterministicMember:
        up = [member for member in self.cluster if member.is_up and member.node_id in INITIAL_MEMBERS]
        return self.rng.choice(up)

    def _new_identity(self) -> tuple[int, bytes]:
        self._next_id += 1
        return self._next_id, Identity.from_seed(self.rng.randbytes(32)).endpoint_id

    def schedule_fault(self) -> None:
        """Schedule a random fault to occur during the next request."""
        delay = self.rng.uniform(0, self.rng.choice([0.01, 0.4]))
        faults = [
            *2 * [self._crash],
            self._partition,
            *2 * [self.cluster.heal],
            *3 * [self._propose_concurrently],
        ]
        self.cluster.time.call_later(delay, self.rng.choice(faults))

    def _crash(self) -> None:
        up = [n for n in INITIAL_MEMBERS if self.cluster[n].is_up]
        if len(up) > 1:
            victim = self.rng.choice(up)
            self.cluster.crash(victim)
            self.cluster.time.call_later(self.rng.uniform(0.05, 1.5), self._restart, victim)

    def _restart(self, node_id: int) -> None:
        if not self.cluster[node_id].is_up:
            self.cluster.restart(node_id)

    def _partition(self) -> None:
        alone = self.rng.choice(INITIAL_MEMBERS)
        self.cluster.partition({alone}, {member.node_id for member in self.cluster} - {alone})

    def _propose_concurrently(self) -> None:
        """Propose a concurrent membership change on a random member."""
        member = self.random_member()
        node_id, key = self._new_identity()
        try:
            change = AddLearner(node_id, key, ()).change(member.roster)
        except ControlPlaneError:
            return
        if member.roster.members and not member.removed and change is not None:
            self.concurrent[key] = member.time.create_future()
            member.driver.propose(MARKER, self.concurrent[key], change=change)

    async def send_request(self) -> None:
        match self.rng.randrange(6):
            case 0 | 1:
                node_id, key = self._new_identity()
                adding = self.random_member().control.add_learner(node_id, key, (), timeout_ms=800)
                self.reported[key] = await self._outcome(adding)
            case 2:
                await self._outcome(
                    self.random_member().control.transfer_leader(self.rng.choice(INITIAL_MEMBERS), 800)
                )
            case 3:
                learners = [m.node_id for m in self.random_member().roster.members if m.node_id >= 10]
                if learners:
                    await self._outcome(self.random_member().control.remove(self.rng.choice(learners), 800))
            case _:
                await self._write()

    async def _outcome(self, attempt: Awaitable[None]) -> str:
        try:
            await attempt
        except ControlPlaneError.OutcomeUnknown:
            return UNKNOWN
        except ControlPlaneError:
            return REFUSED
        return DONE

    async def _write(self) -> None:
        key = f"k{self.rng.randrange(4)}"
        value = str(self.rng.random())
        try:
            await KvClient(self.random_member()).write(WriteCommand.Set(key, value))
        except KeyValueStoreError.Timeout:
            return  # certainly not written
        except KeyValueStoreError:
            self.written.pop(key, None)
            return
        self.written[key] = value

    async def end(self) -> None:
        """Heal the partitions, restart all nodes, and let the cluster converge."""
        cluster = self.cluster
        cluster.run_for(2_000)
        cluster.heal()
        for node_id in INITIAL_MEMBERS:
            self._restart(node_id)
        cluster.run_for(3_000)
        for node_id in INITIAL_MEMBERS:
            await cluster[node_id].read_barrier()
        for key, future in self.concurrent.items():
            if future.exception() is None:
                self.reported[key] = DONE if future.result() is True else REFUSED
            else:
                self.reported[key] = {NoLeader: REFUSED, OutcomeUnknown: UNKNOWN}[type(future.exception())]

    def check(self) -> None:
        members = [self.cluster[node_id] for node_id in INITIAL_MEMBERS]
        for key, outcome in self.reported.items():
            assert outcome == UNKNOWN or (key in self.seen) == (outcome == DONE)
        assert len({member.roster for member in members}) == 1
        assert members[0].roster.conf_state.voters == INITIAL_MEMBERS
        tables = [member.replica.tables for member in members]
        for name in STATE_TABLES:
            assert tables[0][name].pairs == tables[1][name].pairs == tables[2][name].pairs
        for key, value in self.written.items():
            assert members[0].kv.get(key.encode()).value == value.encode()


async def test_reported_outcomes_are_accurate(monkeypatch):
    monkeypatch.setattr("aspen.base.limits.RAFT_PROPOSE_MS", 600)
    monkeypatch.setattr("aspen.base.limits.RAFT_READ_MS", 600)
    outcomes = set()
    for seed in seeds(8, large=25):
        print("seed", seed)
        scenario = Scenario(seed)
        await scenario.cluster[1].control.bootstrap(scenario.cluster.founders())
        for _ in range(40):
            if scenario.rng.random() < 0.5:
                scenario.schedule_fault()
            await scenario.send_request()
            scenario.cluster.run_for(scenario.rng.randrange(200))
        await scenario.end()
        scenario.check()
        outcomes.update(scenario.reported.values())
    assert outcomes == {DONE, REFUSED, UNKNOWN}, "the scenarios must cover every outcome"
