"""What harms the cluster: one fault after the other from each of two sides, processes and network.

Each fault picks its victims, does its harm, holds it for a while and takes it back; it returns what
was done. Half the time the leader is among the victims, for that is where it hurts.
"""

import asyncio
import json
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from http.client import HTTPException
from itertools import permutations
from subprocess import TimeoutExpired
from typing import NamedTuple

from fault_runner.switch import Conditions
from fault_runner.testbed import NEEDS_NETWORK, FailingSyncs, FaultyNode, Testbed

BETWEEN_S = (0.2, 1.2)
HALT_S = 6.0
CLOCK_S = (0.05, 0.5, 5.0, 60.0, 290.0)
"""How far clocks step, either way. Packets signed more than 300 s ahead of a node's clock are refused."""

PARTITIONS = {
    "one alone": lambda source, target, size: 0 in (source, target),
    "one deaf": lambda source, target, size: target == 0,
    "one mute": lambda source, target, size: source == 0,
    "one link": lambda source, target, size: {source, target} == {0, 1},
    "one link one way": lambda source, target, size: (source, target) == (0, 1),
    "halves": lambda source, target, size: (source < size / 2) != (target < size / 2),
    # Each hears its neighbours only; of three, each hears the next only.
    "a ring": lambda source, target, size: (target - source) % size not in (1, size - 1 if size > 3 else 1),
    "all alone": lambda source, target, size: True,
}
"""Whether the link from one place to another is cut; the victim has place 0."""


class NoSync(NamedTuple):
    """A node could make nothing durable between these moments."""

    node_id: int
    began_s: float
    ended_s: float


class Nemesis:
    """Injects faults until it is cancelled. Use on one event loop."""

    def __init__(self, bed: Testbed, rng: random.Random, faults: Sequence[str]) -> None:
        self._bed, self._nodes, self._rng, self._faults = bed, list(bed), rng, faults
        self._began = time.monotonic()
        self.injected: list[tuple[float, str, float, str]] = []
        """When each fault began, its name, how long it was held, and what was done."""
        self.without_sync: list[NoSync] = []
        self.ended_alone: list[str] = []

    async def run(self) -> None:
        """Until cancelled. What is being injected then is for `Testbed.heal` to take back."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            tasks.create_task(self._inject([name for name in self._faults if name in NEEDS_NETWORK]))
            tasks.create_task(self._inject([name for name in self._faults if name not in NEEDS_NETWORK]))

    async def _watch(self) -> None:
        """Notice nodes that end by themselves; start them again, lest the run be about nothing else."""
        while True:
            await asyncio.sleep(0.1)
            for node in self._nodes:
                if not node.alive and not node.may_end:
                    code = node.process.returncode
                    self.ended_alone.append(f"{node} ended by itself with {code}: {node.log()[-600:]}")
                    node.start()

    async def _inject(self, faults: list[str]) -> None:
        while faults:
            for name in self._rng.sample(faults, len(faults)):
                await self._hold(*BETWEEN_S)
                began = time.monotonic()
                what = await getattr(self, name)()
                self.injected.append((began - self._began, name, time.monotonic() - began, what))

    async def _victim(self) -> FaultyNode:
        leader = await asyncio.to_thread(self._bed.leading) if self._rng.random() < 0.5 else None
        return leader or self._rng.choice(self._nodes)

    async def _victims(self) -> list[FaultyNode]:
        """Mostly one; now and then several, or all."""
        count = self._rng.choice([1, 1, 1, 1, 2, len(self._nodes)])
        victims = [await self._victim()] if count == 1 else self._rng.sample(self._nodes, count)
        return [node for node in victims if node.alive]

    async def _hold(self, shortest_s: float, longest_s: float) -> None:
        await asyncio.sleep(self._rng.uniform(shortest_s, longest_s))

    async def kill(self) -> str:
        victims = await self._victims()
        for node in victims:
            node.may_end = True
            node.process.kill()  # all of them, before anyone is waited for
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
        """Not a fault, but the same upset on request: another is to lead."""
        asked, wanted = await self._victim(), self._rng.choice(self._nodes)
        body = json.dumps({"node_id": wanted.node_id, "timeout_ms": 1_000}).encode()
        try:
            transfer = "/v1/cluster/transfer-leader"
            answer = await asyncio.to_thread(asked.request, "POST", transfer, body, {}, 2.0)
        except (OSError, HTTPException):
            return f"to {wanted}: {asked} does not answer"
        return f"to {wanted}: {asked} says {'done' if answer.status == 200 else answer.json['error']}"

    async def disk(self) -> str:
        node = await self._victim()
        await asyncio.to_thread(node.disk.fill)
        await self._hold(1.0, 3.0)
        await asyncio.to_thread(node.disk.make_room)
        return str(node)

    async def fsync(self) -> str:
        """Until the node has halted, as it must at its first write; then its disk is whole again."""
        node = await self._victim()
        if not node.alive:
            return f"{node} (was down)"
        failing = self._rng.choice([FailingSyncs.ALL, FailingSyncs.STATE])
        began = time.monotonic()
        node.fail_syncs(failing)
        with suppress(TimeoutExpired):
            await asyncio.to_thread(node.process.wait, HALT_S)
        if failing is FailingSyncs.ALL:  # else the log still takes writes
            self.without_sync.append(NoSync(node.node_id, began, time.monotonic()))
        if node.alive:  # no write came its way
            node.fail_syncs(FailingSyncs.NONE)
            return f"{node} (nothing to sync)"
        await self._hold(0.0, 1.0)
        node.fail_syncs(FailingSyncs.NONE)
        node.start()
        return f"{node} ({failing.name.lower()})"

    async def clock(self) -> str:
        """A step that stays until the next one."""
        node = await self._victim()
        offset_s = self._rng.choice(CLOCK_S) * self._rng.choice([-1, 1])
        node.step_clock(offset_s)
        return f"{node} to {offset_s:+g} s"

    async def _conditions(self, links: list[tuple[int, int]], conditions: Conditions) -> None:
        self._bed.switch.set(dict.fromkeys(links, conditions))
        await self._hold(0.3, 3.0)
        self._bed.switch.set({})

    async def partition(self) -> str:
        name, first = self._rng.choice(list(PARTITIONS)), (await self._victim()).node_id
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
        loss, duplicate = self._rng.choice([0.02, 0.1, 0.3, 0.6]), self._rng.choice([0.0, 0.2])
        where = await self._somewhere(Conditions(loss=loss, duplicate=duplicate))
        return f"{where}: {loss:.0%} lost, {duplicate:.0%} twice"

    async def _somewhere(self, conditions: Conditions) -> str:
        victim = await self._victim() if self._rng.random() < 0.5 else None
        links = permutations([node.node_id for node in self._nodes], 2)
        await self._conditions([link for link in links if not victim or victim.node_id in link], conditions)
        return f"around {victim}" if victim else "everywhere"
