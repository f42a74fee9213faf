"""Clients that hold a key under a lease, stop renewing it, and watch when it ends.

A lease ends early if its key is gone sooner than its TTL after the last acknowledged renewal was sent. It is
overdue if the key outlives the TTL by `OVERDUE_S`. Only time with a healthy majority counts for that, and
only since the latest election, because a new leader gives each lease its full TTL again.
"""

import asyncio
import itertools
import json
import random
import time
from collections import Counter
from contextlib import closing

from tests.support.faults.availability import HealthyTime
from tests.support.faults.testbed import FaultyNode, Testbed
from tests.support.faults.workload import Connections

TTL_S = 2.0
OVERDUE_S = 10.0
POLL_S = 0.2
MOST_RENEWALS = 3
LONG_TTL_S = 7 * 86_400
"""The TTL of one lease that is never renewed. It outlasts any run, but not a large clock jump."""
LONG_KEY = "leased/long"


class Leases:
    """One client for each node. Use on one event loop."""

    def __init__(self, bed: Testbed, clock: HealthyTime, rng: random.Random) -> None:
        self._bed = bed
        self._clock = clock
        self._rng = rng
        self._numbers = itertools.count()
        self.early: list[str] = []
        self.overdue: list[str] = []
        self.outcomes: Counter[str] = Counter()

    def grant_long_lease(self) -> None:
        answer = self._bed.leader().request("PUT", f"/v1/kv/{LONG_KEY}?ttl_ms={LONG_TTL_S * 1_000}", b"held")
        assert answer.status == 200, answer

    def check_long_lease(self) -> None:
        if self._bed.leader().read(LONG_KEY, "stale")[0] == 404:
            self.early.append(f"{LONG_KEY} is gone, with a TTL of {LONG_TTL_S} s")

    async def hold(self, node: FaultyNode, stopping: asyncio.Event) -> None:
        """Hold one lease after another. The last one is watched until it ends."""
        with closing(Connections()) as connections:
            while not stopping.is_set():
                await self._hold_one(node, connections, stopping)
                await asyncio.sleep(POLL_S)

    async def _hold_one(self, node: FaultyNode, connections: Connections, stopping: asyncio.Event) -> None:
        key = f"leased/{next(self._numbers)}"
        renewed_s = time.monotonic()
        body = json.dumps({"ttl_ms": int(TTL_S * 1_000)}).encode()
        granted = await connections.request(node, "POST", "/v1/leases", body)
        if granted.status != 200:
            return
        lease = granted.json["lease"]
        if (await connections.request(node, "PUT", f"/v1/kv/{key}?lease={lease}", b"held")).status != 200:
            return
        for _ in range(self._rng.randint(0, MOST_RENEWALS)):
            if stopping.is_set():
                break
            await asyncio.sleep(TTL_S / 3)
            sent_s = time.monotonic()
            status = (await connections.request(node, "POST", f"/v1/leases/{lease}")).status
            if status == 200:
                renewed_s = sent_s
            elif status == 404:
                self._ended(key, renewed_s)
                return
        await self._watch(key, renewed_s, connections)

    async def _watch(self, key: str, renewed_s: float, connections: Connections) -> None:
        """Poll by linearizable reads, through nodes without a fault if there are any."""
        abandoned_s = self._clock.now_s
        while True:
            node = self._rng.choice([node for node in self._bed if not node.is_impaired] or self._bed.nodes)
            sent_s = self._clock.now_s
            status = (await connections.request(node, "GET", f"/v1/kv/{key}")).status
            if status == 404:
                self._ended(key, renewed_s)
                return
            late_s = sent_s - max(abandoned_s, self._clock.elected_s) - TTL_S
            if status == 200 and late_s > OVERDUE_S:
                self.overdue.append(f"{key} was still there {late_s:.1f} s after its TTL")
                return
            await asyncio.sleep(POLL_S)

    def _ended(self, key: str, renewed_s: float) -> None:
        self.outcomes["ended"] += 1
        lived_s = time.monotonic() - renewed_s
        if lived_s < TTL_S:
            self.early.append(f"{key} was gone {lived_s:.3f} s after its renewal, with a TTL of {TTL_S:g} s")
