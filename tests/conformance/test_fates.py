"""What a change of the membership is said to have come to is what it came to, whatever befalls the members.

Each story is decided by a seed: nodes crash, come back, are cut off, while one change after the other is
asked of whoever is there. Each adds a node that nobody has heard of, so that its traces can be told apart.
"""

import asyncio
import random
from collections.abc import Awaitable
from typing import Any

from aspen.api import KvClient, WriteCommand
from aspen.deterministic import DeterministicCluster, DeterministicMember
from aspen.errors import ControlPlaneError, KeyValueStoreError, NoLeader, OutcomeUnknown
from aspen.identity import Identity
from aspen.raft.core.admission import AddLearner
from aspen.raft.core.ports import MARKER, ApplyJob, WriteJob
from aspen.state.store.environment import STATE_TABLES

DONE, REFUSED, UNKNOWN = "done", "refused", "unknown"
FOUNDERS = (1, 2, 3)


class Story:
    """One cluster, what befell it, and what was said about each change."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = DeterministicCluster(FOUNDERS, seed=seed)
        self.told: dict[bytes, str] = {}
        """The key of each node whose addition was asked for, and what came of it."""
        self.rivals: dict[bytes, asyncio.Future[Any]] = {}  # the same of changes that nobody waits for
        self.seen: set[bytes] = set()  # keys that ever were in a membership
        self.written: dict[str, str] = {}  # keys of the store whose last write was acknowledged, and it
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

    def somebody(self) -> DeterministicMember:
        up = [member for member in self.cluster if member.is_up and member.node_id in FOUNDERS]
        return self.rng.choice(up)

    def _stranger(self) -> tuple[int, bytes]:
        self._next_id += 1
        return self._next_id, Identity.from_seed(self.rng.randbytes(32)).endpoint_id

    def trouble(self) -> None:
        """Something happens soon, in the midst of what is asked next."""
        delay = self.rng.uniform(0, self.rng.choice([0.01, 0.4]))
        troubles = [*2 * [self._crash], self._cut, *2 * [self.cluster.heal], *3 * [self._rival]]
        self.cluster.time.call_later(delay, self.rng.choice(troubles))

    def _crash(self) -> None:
        up = [n for n in FOUNDERS if self.cluster[n].is_up]
        if len(up) > 1:
            victim = self.rng.choice(up)
            self.cluster.crash(victim)
            self.cluster.time.call_later(self.rng.uniform(0.05, 1.5), self._restart, victim)

    def _restart(self, node_id: int) -> None:
        if not self.cluster[node_id].is_up:
            self.cluster.restart(node_id)

    def _cut(self) -> None:
        alone = self.rng.choice(FOUNDERS)
        self.cluster.partition({alone}, {member.node_id for member in self.cluster} - {alone})

    def _rival(self) -> None:
        """Another change, from another member, at the same time."""
        member = self.somebody()
        node_id, key = self._stranger()
        try:
            change = AddLearner(node_id, key, ()).change(member.roster)
        except ControlPlaneError:
            return
        if member.roster.members and not member.removed and change is not None:
            self.rivals[key] = member.time.create_future()
            member.driver.propose(MARKER, self.rivals[key], change=change)

    async def ask(self) -> None:
        match self.rng.randrange(6):
            case 0 | 1:
                node_id, key = self._stranger()
                adding = self.somebody().control.add_learner(node_id, key, (), timeout_ms=800)
                self.told[key] = await self._fate(adding)
            case 2:
                await self._fate(self.somebody().control.transfer_leader(self.rng.choice(FOUNDERS), 800))
            case 3:
                learners = [m.node_id for m in self.somebody().roster.members if m.node_id >= 10]
                if learners:
                    await self._fate(self.somebody().control.remove(self.rng.choice(learners), 800))
            case _:
                await self._write()

    async def _fate(self, attempt: Awaitable[None]) -> str:
        try:
            await attempt
        except ControlPlaneError.OutcomeUnknown:
            return UNKNOWN
        except ControlPlaneError:
            return REFUSED
        return DONE

    async def _write(self) -> None:
        key, value = f"k{self.rng.randrange(4)}", str(self.rng.random())
        try:
            await KvClient(self.somebody()).write(WriteCommand.Set(key, value))
        except KeyValueStoreError.Timeout:
            return  # certainly not written
        except KeyValueStoreError:
            self.written.pop(key, None)
            return
        self.written[key] = value

    async def end(self) -> None:
        """All is well again: everybody up, nobody cut off, and time to agree."""
        cluster = self.cluster
        cluster.run_for(2_000)
        cluster.heal()
        for node_id in FOUNDERS:
            self._restart(node_id)
        cluster.run_for(3_000)
        for node_id in FOUNDERS:
            await cluster[node_id].read_barrier()
        for key, future in self.rivals.items():
            if future.exception() is None:
                self.told[key] = DONE if future.result() is True else REFUSED
            else:
                self.told[key] = {NoLeader: REFUSED, OutcomeUnknown: UNKNOWN}[type(future.exception())]

    def check(self) -> None:
        members = [self.cluster[node_id] for node_id in FOUNDERS]
        for key, told in self.told.items():
            assert told == UNKNOWN or (key in self.seen) == (told == DONE)
        assert len({member.roster for member in members}) == 1
        assert members[0].roster.conf_state.voters == FOUNDERS
        tables = [member.replica.tables for member in members]
        for name in STATE_TABLES:
            assert tables[0][name].pairs == tables[1][name].pairs == tables[2][name].pairs
        for key, value in self.written.items():
            assert members[0].kv.get(key.encode()).value == value.encode()


async def test_no_fate_is_a_lie(monkeypatch):
    monkeypatch.setattr("aspen.limits.RAFT_PROPOSE_MS", 600)
    monkeypatch.setattr("aspen.limits.RAFT_READ_MS", 600)
    outcomes = set()
    for seed in range(25):
        print("seed", seed)
        story = Story(seed)
        await story.cluster[1].control.found(story.cluster.founders())
        for _ in range(40):
            if story.rng.random() < 0.5:
                story.trouble()
            await story.ask()
            story.cluster.run_for(story.rng.randrange(200))
        await story.end()
        story.check()
        outcomes.update(story.told.values())
    assert outcomes == {DONE, REFUSED, UNKNOWN}, "every outcome occurs, or the stories would prove little"
