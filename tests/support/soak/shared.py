"""State that all clients of a run share: the nodes to use, the end time, and the counters.

A *failure* is expected while nodes are being killed: a connection error, a timeout or an explicit rejection.
A *problem* must never happen: a wrong answer, a lost acknowledged write or an undocumented status.
"""

import asyncio
import random
import time
from array import array
from collections import Counter, defaultdict
from collections.abc import AsyncIterator

from tests.support.e2e.cluster import NodeProcess

AVOIDED_S = 1.0


class Shared:
    """The clients' shared state. Use it from a single event loop."""

    def __init__(self, nodes: list[NodeProcess], seed: int) -> None:
        self.nodes = nodes
        """All that are to serve, killed ones included: a client can't know."""
        self.rng = random.Random(seed)
        self.ending = False
        self.times_s: dict[str, array[float]] = defaultdict(lambda: array("f"))
        """Of what succeeded, by kind of operation."""
        self.failures: dict[str, Counter[str]] = defaultdict(Counter)
        self.problems: list[str] = []
        self._avoided: dict[NodeProcess, float] = {}

    def pick(self) -> NodeProcess:
        """Pick a node that hasn't failed recently."""
        willing = [node for node in self.nodes if self._avoided.get(node, 0.0) <= time.monotonic()]
        return self.rng.choice(willing or self.nodes)

    def failed(self, kind: str, why: str, avoid: NodeProcess | None = None) -> None:
        self.failures[kind][why] += 1
        if avoid:
            self._avoided[avoid] = time.monotonic() + AVOIDED_S

    async def turns(self, per_s: float) -> AsyncIterator[None]:
        """Yield at a steady rate until the run ends, skipping iterations that are over a second late."""
        due = time.monotonic()
        while not self.ending:
            yield
            due = max(due + 1 / per_s, time.monotonic() - 1.0)
            while True:
                await asyncio.sleep(min(due - time.monotonic(), 0.5))
                if self.ending or time.monotonic() >= due:
                    break

    def operations(self, seconds: float) -> dict[str, dict]:
        rows = {}
        for kind in sorted({*self.times_s, *self.failures}):
            done = len(self.times_s[kind])
            times_s = sorted(self.times_s[kind]) or [0.0]
            rows[kind] = {"done": done, "per_s": round(done / seconds, 1)}
            for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("slowest_ms", 1.0)):
                rows[kind][name] = round(times_s[round(share * (len(times_s) - 1))] * 1_000, 2)
            rows[kind]["failures"] = dict(self.failures[kind].most_common())
        return rows
