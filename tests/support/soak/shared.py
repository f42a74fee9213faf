"""What all clients of a run share: which nodes to ask, when to end, and what they count.

A *failure* is what a client must expect while nodes are killed (no connection, no answer in time, a refusal
that says so); a *problem* is what must never be: a wrong answer, an acknowledged write that isn't there, a
status nobody documents.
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
    """Use on one event loop."""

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
        """Not one that failed a moment ago."""
        willing = [node for node in self.nodes if self._avoided.get(node, 0.0) <= time.monotonic()]
        return self.rng.choice(willing or self.nodes)

    def failed(self, kind: str, why: str, avoid: NodeProcess | None = None) -> None:
        self.failures[kind][why] += 1
        if avoid:
            self._avoided[avoid] = time.monotonic() + AVOIDED_S

    async def turns(self, per_s: float) -> AsyncIterator[None]:
        """At a steady rate until the end; turns that were missed by more than a second are let go."""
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
            done, times_s = len(self.times_s[kind]), sorted(self.times_s[kind]) or [0.0]
            rows[kind] = {"done": done, "per_s": round(done / seconds, 1)}
            for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("slowest_ms", 1.0)):
                rows[kind][name] = round(times_s[round(share * (len(times_s) - 1))] * 1_000, 2)
            rows[kind]["failures"] = dict(self.failures[kind].most_common())
        return rows
