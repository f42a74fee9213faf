"""Measures how long writes are unavailable while a healthy majority exists.

The runner knows which faults it has injected, so it doesn't ask the nodes whether they are healthy. A node
counts as healthy from its first HTTP answer after a start, even if it still has to catch up.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import closing
from typing import NamedTuple

from tests.support.faults.testbed import FaultyNode, Testbed
from tests.support.faults.workload import Connections

OUTAGE_S = 10.0
TICK_S = 0.05
LONGEST_TICK_S = 0.5  # While the runner itself stalls, its clients can't write either.
STATUS_S = 0.25


class HealthyTime:
    """A clock that advances only while a healthy majority exists."""

    def __init__(self, bed: Testbed) -> None:
        self._bed = bed
        self._answered = {node: node.starts for node in bed}
        """The latest start of each node after which it has answered."""
        self._term = 0
        self.now_s = 0.0
        self.elected_s = 0.0
        """The time of the latest election, by this clock."""

    async def run(self) -> None:
        """Advance the clock until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for node in self._bed:
                tasks.create_task(self._poll(node))
            tasks.create_task(self._tick())

    async def _tick(self) -> None:
        while True:
            before_s = time.monotonic()
            await asyncio.sleep(TICK_S)
            running = {node for node, start in self._answered.items() if start == node.starts}
            if self._bed.has_healthy_majority(running):
                self.now_s += min(time.monotonic() - before_s, LONGEST_TICK_S)

    async def _poll(self, node: FaultyNode) -> None:
        with closing(Connections()) as connections:
            while True:
                start = node.starts
                answer = await connections.request(node, "GET", "/v1/cluster/status")
                if answer.status == 200:
                    self._answered[node] = start
                    if answer.json["term"] > self._term:
                        self._term = answer.json["term"]
                        self.elected_s = self.now_s
                await asyncio.sleep(STATUS_S)


class Outage(NamedTuple):
    """The time between two acknowledged writes of one kind, through whichever nodes."""

    healthy_s: float
    """The part of the outage during which a healthy majority existed."""
    kind: str
    began_s: float
    ended_s: float


class Outages:
    """Keeps the longest outage of each kind of write."""

    def __init__(self, clock: HealthyTime, kinds: Iterable[str]) -> None:
        self._clock = clock
        now_s = time.monotonic()
        self._last = dict.fromkeys(kinds, (clock.now_s, now_s))
        self.longest = {kind: Outage(0.0, kind, now_s, now_s) for kind in self._last}

    def end(self, kind: str) -> None:
        """Note that a write was acknowledged, or that the run is over."""
        healthy_s, began_s = self._last[kind]
        outage = Outage(self._clock.now_s - healthy_s, kind, began_s, time.monotonic())
        self.longest[kind] = max(self.longest[kind], outage)
        self._last[kind] = (self._clock.now_s, outage.ended_s)

    def describe(self, origin_s: float) -> str:
        """The longest outage, with its time counted from `origin_s`."""
        worst = max(self.longest.values())
        period = f"from {worst.began_s - origin_s:.1f} s to {worst.ended_s - origin_s:.1f} s"
        return f"{worst.healthy_s:.1f} s ({worst.kind}, {period})"

    def problem(self, origin_s: float) -> str | None:
        return self.describe(origin_s) if max(self.longest.values()).healthy_s > OUTAGE_S else None
