"""The nemesis injects faults in three lanes, one fault after the other in each.

Two lanes have brief faults, of processes and of the network. The third has *episodes*: one node is alive but
sick for up to tens of seconds, or a new node joins. Brief faults pause during some episodes. The other nodes
are then a healthy majority for long enough that an outage or an overdue lease shows.

The first round of episodes has the worst cases: each hits the leader, and the clock jumps beyond the
retention of packets. Later rounds are random. Half the time the leader is among the victims.

Each fault picks its victims, holds for a while, is undone, and returns a description.
"""

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import timedelta
from http.client import HTTPException
from itertools import permutations
from subprocess import TimeoutExpired
from typing import NamedTuple

from aspen.cli.failures import Exit
from tests.support.faults.switch import Conditions
from tests.support.faults.testbed import (
    HUNG_MS,
    NEEDS_NETWORK,
    FailingSyncs,
    FaultyNode,
    JoiningNode,
    Testbed,
)

BETWEEN_S = (0.2, 1.2)
HALT_S = 6.0
JOIN_S = 90.0
POLL_S = 0.2
LEADER_TRIES = 25

EPISODES = (("clock", 1), ("clock", -1), ("hung", 0), ("slow", 0), ("full", 0), ("join", 0))
"""One round: the fault, and the direction if it is a clock jump."""
DAY_S = 86_400
CLOCK_JUMPS_S = (2, 10, 90, 900, 7_200, 2 * DAY_S, 8 * DAY_S, 40 * DAY_S, 400 * DAY_S)
SYNC_LATENCIES_MS = (20, 100, 400, 1_500)
EPISODE_HOLDS_S = (2.0, 5.0, 16.0, 16.0, 40.0)
BETWEEN_EPISODES_S = (4.0, 10.0)
FIRST_JUMP_S = 40 * DAY_S
FIRST_LATENCY_MS = 400
FIRST_HOLD_S = 16.0  # longer than an outage may last, and than a lease may be overdue
FIRST_ROUND_S = 180.0
"""The first round fits into this time. A shorter run shortens all episodes in proportion."""
CALM_FROM_S = 30.0
"""In a shorter run brief faults never pause, or there would be no time for them."""

PARTITIONS = {
    "one alone": lambda source, target, size: 0 in (source, target),
    "one deaf": lambda source, target, size: target == 0,
    "one mute": lambda source, target, size: source == 0,
    "one link": lambda source, target, size: {source, target} == {0, 1},
    "one link one way": lambda source, target, size: (source, target) == (0, 1),
    "halves": lambda source, target, size: (source < size / 2) != (target < size / 2),
    # Each node reaches only its neighbours. With three nodes, each hears only the next one.
    "a ring": lambda source, target, size: (target - source) % size not in (1, size - 1 if size > 3 else 1),
    "all alone": lambda source, target, size: True,
}
"""Functions that say whether the link between two positions is cut. The victim is at position 0."""


class NoSync(NamedTuple):
    """An interval during which a node could make nothing durable."""

    node_id: int
    began_s: float
    ended_s: float


class Episode(NamedTuple):
    """The plan of a long fault."""

    fault: str
    hold_s: float
    hits_leader: bool
    """Otherwise it hits a follower."""
    is_alone: bool
    """Whether brief faults pause meanwhile."""
    jump_s: int
    latency_ms: int
    joiner_votes: bool


def plan_episodes(rng: random.Random, faults: Sequence[str]) -> Iterator[Episode]:
    """Yield endless rounds of the episodes that are listed in `faults`."""
    wanted = [(fault, direction) for fault, direction in EPISODES if fault in faults]
    for fault, direction in wanted:
        yield Episode(
            fault,
            FIRST_HOLD_S,
            hits_leader=True,
            is_alone=True,
            jump_s=direction * FIRST_JUMP_S,
            latency_ms=FIRST_LATENCY_MS,
            joiner_votes=True,
        )
    while wanted:
        for fault, direction in rng.sample(wanted, len(wanted)):
            yield Episode(
                fault,
                rng.choice(EPISODE_HOLDS_S),
                hits_leader=rng.random() < 0.5,
                is_alone=rng.random() < 0.5,
                jump_s=direction * rng.choice(CLOCK_JUMPS_S),
                latency_ms=rng.choice(SYNC_LATENCIES_MS),
                joiner_votes=rng.random() < 0.5,
            )


class Nemesis:
    """Injects faults until it is cancelled. Use on one event loop."""

    def __init__(self, bed: Testbed, rng: random.Random, faults: Sequence[str], seconds: float) -> None:
        """`seconds` is how long it will run."""
        self._bed = bed
        self._nodes = list(bed)
        self._rng = rng
        self._faults = faults
        self._episodes = plan_episodes(random.Random(rng.random()), faults)
        self._seconds = seconds
        self._time_scale = min(1.0, seconds / FIRST_ROUND_S)
        self._process_lane = asyncio.Lock()
        self._network_lane = asyncio.Lock()
        self._is_calm = False
        self.began_s = time.monotonic()
        self.injected: list[tuple[float, str, float, str]] = []
        """When each fault began, its name, how long it was held, and what was done."""
        self.without_sync: list[NoSync] = []
        self.ended_alone: list[str] = []
        self.failed_joins: list[str] = []

    async def run(self) -> None:
        """Inject faults until cancelled. `Testbed.heal` undoes any that are still active."""
        self.began_s = time.monotonic()
        brief = [name for name in self._faults if name not in dict(EPISODES)]
        of_network = [name for name in brief if name in NEEDS_NETWORK]
        of_processes = [name for name in brief if name not in NEEDS_NETWORK]
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            tasks.create_task(self._inject(of_network, self._network_lane))
            tasks.create_task(self._inject(of_processes, self._process_lane))
            tasks.create_task(self._inject_episodes())

    async def _watch(self) -> None:
        """Detect nodes that exit unexpectedly, and restart them so that the run can continue."""
        while True:
            await asyncio.sleep(0.1)
            for node in self._nodes:
                if not node.alive and not node.may_end:
                    code = node.process.returncode
                    self.ended_alone.append(f"{node} ended by itself with {code}: {node.log()[-600:]}")
                    node.start()

    async def _inject(self, faults: list[str], lane: asyncio.Lock) -> None:
        while faults:
            for name in self._rng.sample(faults, len(faults)):
                await self._hold(*BETWEEN_S)
                async with lane:
                    await self._record(name, getattr(self, name)())

    async def _inject_episodes(self) -> None:
        for episode in self._episodes:
            is_alone = episode.is_alone and self._seconds >= CALM_FROM_S
            async with self._calm() if is_alone else nullcontext():
                await self._record(episode.fault, getattr(self, episode.fault)(episode))
            await asyncio.sleep(self._rng.uniform(*BETWEEN_EPISODES_S) * self._time_scale)

    @asynccontextmanager
    async def _calm(self) -> AsyncIterator[None]:
        """Let the current brief faults end, and start no new ones."""
        async with self._process_lane, self._network_lane:
            self._is_calm = True
            try:
                yield
            finally:
                self._is_calm = False

    async def _record(self, name: str, fault: Awaitable[str]) -> None:
        began = time.monotonic()
        what = "(cut short by the end of the run)"
        try:
            what = await fault
        finally:
            self.injected.append((began - self.began_s, name, time.monotonic() - began, what))

    async def _victim(self) -> FaultyNode:
        leader = await asyncio.to_thread(self._bed.leading) if self._rng.random() < 0.5 else None
        return leader or self._rng.choice(self._nodes)

    async def _victims(self) -> list[FaultyNode]:
        """Pick the nodes to hit: usually one, but sometimes several or all."""
        count = self._rng.choice([1, 1, 1, 1, 2, len(self._nodes)])
        victims = [await self._victim()] if count == 1 else self._rng.sample(self._nodes, count)
        return [node for node in victims if node.alive]

    async def _hold(self, shortest_s: float, longest_s: float) -> None:
        await asyncio.sleep(self._rng.uniform(shortest_s, longest_s))

    async def kill(self) -> str:
        victims = await self._victims()
        for node in victims:
            node.may_end = True
            node.process.kill()  # kill all before waiting for any
        for node in victims:
            await asyncio.to_thread(node.kill)
        await self._hold(0.1, 1.5)
        for node in victims:
            node.start()
        return str(victims)

    async def stop(self) -> str:
        victims = await self._victims()
        for node in victims:
            node.pause(True)
        await self._hold(0.05, 2.0)
        for node in victims:
            node.pause(False)
        return str(victims)

    async def transfer(self) -> str:
        """Transfer leadership, which disrupts the cluster much like a fault."""
        asked = await self._victim()
        wanted = self._rng.choice(self._nodes)
        body = json.dumps({"node_id": wanted.node_id, "timeout_ms": 1_000}).encode()
        try:
            transfer = "/v1/cluster/transfer-leader"
            answer = await asyncio.to_thread(asked.request, "POST", transfer, body, {}, 2.0)
        except OSError, HTTPException:
            return f"to {wanted}: {asked} does not answer"
        return f"to {wanted}: {asked} says {'done' if answer.status == 200 else answer.json['error']}"

    async def disk(self) -> str:
        """Fill a disk briefly. `full` is the long version of this fault."""
        node = await self._victim()
        if node.disk.is_full:
            return f"{node} (was full)"
        await asyncio.to_thread(node.disk.fill)
        await self._hold(1.0, 3.0)
        await asyncio.to_thread(node.disk.make_room)
        return str(node)

    async def fsync(self) -> str:
        """Make syncs fail until the node halts, as it must on its first write. Then repair the disk."""
        node = await self._victim()
        if not node.alive:
            return f"{node} (was down)"
        failing = self._rng.choice([FailingSyncs.ALL, FailingSyncs.STATE])
        began = time.monotonic()
        node.fail_syncs(failing)
        with suppress(TimeoutExpired):
            await asyncio.to_thread(node.process.wait, HALT_S)
        if failing is FailingSyncs.ALL:  # otherwise the log still accepts writes
            self.without_sync.append(NoSync(node.node_id, began, time.monotonic()))
        outcome = failing.name.lower()
        if node.alive:
            outcome = "nothing to sync"
            node.kill()  # A sync may have failed just now, and the node would then exit after the repair.
        await self._hold(0.0, 1.0)
        node.fail_syncs(FailingSyncs.NONE)
        node.start()
        return f"{node} ({outcome})"

    async def _conditions(self, links: list[tuple[int, int]], conditions: Conditions) -> None:
        self._bed.switch.set(dict.fromkeys(links, conditions))
        await self._hold(0.3, 3.0)
        self._bed.switch.set({})

    async def partition(self) -> str:
        name = self._rng.choice(list(PARTITIONS))
        first = (await self._victim()).node_id
        rest = [node.node_id for node in self._nodes if node.node_id != first]
        ids = [first, *self._rng.sample(rest, len(rest))]
        links = [link for link in permutations(ids, 2) if PARTITIONS[name](*map(ids.index, link), len(ids))]
        await self._conditions(links, Conditions(cut=True))
        return f"{name}, {ids}"

    async def delay(self) -> str:
        delay_ms = self._rng.choice([2, 20, 60, 150])
        jitter_ms = self._rng.choice([0, delay_ms, 4 * delay_ms])
        where = await self._somewhere(Conditions(delay_ms=delay_ms, jitter_ms=jitter_ms))
        return f"{where}: {delay_ms} ms and up to {jitter_ms} ms more"

    async def loss(self) -> str:
        loss = self._rng.choice([0.02, 0.1, 0.3, 0.6])
        duplicate = self._rng.choice([0.0, 0.2])
        where = await self._somewhere(Conditions(loss=loss, duplicate=duplicate))
        return f"{where}: {loss:.0%} lost, {duplicate:.0%} twice"

    async def _somewhere(self, conditions: Conditions) -> str:
        victim = await self._victim() if self._rng.random() < 0.5 else None
        links = permutations([node.node_id for node in self._nodes], 2)
        await self._conditions([link for link in links if not victim or victim.node_id in link], conditions)
        return f"around {victim}" if victim else "everywhere"

    # --- episodes -----------------------------------------------------------------------------

    async def _episode_victim(self, episode: Episode) -> tuple[FaultyNode, str]:
        """Return the node that an episode hits, and its description."""
        for _ in range(LEADER_TRIES):
            if leader := await asyncio.to_thread(self._bed.leading):
                break
            await asyncio.sleep(POLL_S * self._time_scale)
        if leader is not None and episode.hits_leader:
            return leader, f"{leader} (leader)"
        node = self._rng.choice([node for node in self._nodes if node is not leader] or self._nodes)
        return node, str(node)

    async def _hold_episode(self, episode: Episode) -> None:
        await asyncio.sleep(episode.hold_s * self._time_scale)

    async def clock(self, episode: Episode) -> str:
        """The wall clock jumps, and is corrected later. The monotonic clock is not affected."""
        node, who = await self._episode_victim(episode)
        node.step_clock(episode.jump_s)
        await self._hold_episode(episode)
        node.step_clock(0)
        return (
            f"{who}: {timedelta(seconds=abs(episode.jump_s))} {'ahead' if episode.jump_s > 0 else 'behind'}"
        )

    async def slow(self, episode: Episode) -> str:
        return (
            f"{await self._delay_syncs(episode, episode.latency_ms)}: {episode.latency_ms} ms for each sync"
        )

    async def hung(self, episode: Episode) -> str:
        return await self._delay_syncs(episode, HUNG_MS)

    async def _delay_syncs(self, episode: Episode, latency_ms: int) -> str:
        node, who = await self._episode_victim(episode)
        node.delay_syncs(latency_ms)
        await self._hold_episode(episode)
        node.delay_syncs(0)
        return who

    async def full(self, episode: Episode) -> str:
        node, who = await self._episode_victim(episode)
        await asyncio.to_thread(node.disk.fill)
        await self._hold_episode(episode)
        await asyncio.to_thread(node.disk.make_room)
        return who

    async def join(self, episode: Episode) -> str:
        """Add a new node under load, as a learner or a voter. Then stop and remove it."""
        if self._bed.joiner:
            return f"none: {self._bed.joiner} could not be removed"
        joiner = self._bed.start_joiner(votes=episode.joiner_votes)
        joined_s = await self.finish_join()
        role = "voter" if joiner.votes else "learner"
        return f"{joiner} as a {role}: " + ("failed" if joined_s is None else f"joined in {joined_s:.1f} s")

    async def finish_join(self) -> float | None:
        """Wait for the joiner, if there is one, and remove it. Returns how long a successful join took."""
        joiner = self._bed.joiner
        joined_s = None
        if joiner and not joiner.may_end:
            if problem := await self._wait_joined(joiner):
                self.failed_joins.append(f"{joiner} {problem}: {joiner.log()[-600:]}")
            else:
                joined_s = time.monotonic() - joiner.created_s
                await self._hold(*BETWEEN_S)  # clients keep querying it
            joiner.may_end = True
        try:
            # With a dead voter among four, any brief fault would cost the quorum that the removal needs.
            async with nullcontext() if self._is_calm else self._calm():
                await asyncio.to_thread(self._bed.remove_joiner)
        except AssertionError as error:
            self.failed_joins.append(str(error))
        return joined_s

    async def _wait_joined(self, joiner: JoiningNode) -> str | None:
        """Wait for the node to join, and return the error if it fails."""
        while not await asyncio.to_thread(joiner.has_joined):
            if time.monotonic() > joiner.created_s + JOIN_S:
                return f"did not join within {JOIN_S:g} s"
            if not joiner.alive:
                # Without a leader, the node exits and asks for the same command to be run again.
                if joiner.process.returncode not in (Exit.UNAVAILABLE, Exit.OUTCOME_UNKNOWN):
                    return f"ended with {joiner.process.returncode}"
                joiner.start()
            await asyncio.sleep(POLL_S)
        return None
