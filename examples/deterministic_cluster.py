"""Test a program against an in-memory cluster that runs on simulated time.

`Counter` is the program under test. It takes any `KeyValueStore`, so it works unchanged with a real cluster.

Run it: `python examples/deterministic_cluster.py`
"""

from __future__ import annotations

import asyncio
import time

from aspen.api import ClusterNode, InitRequest, KeyValueStore, KvClient, RaftControlClient, WriteCommand
from aspen.deterministic import DeterministicCluster
from aspen.errors import KeyValueStoreError


class Counter:
    """A counter that is stored under one key."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store

    async def value(self) -> int:
        try:
            return int((await self._store.read("counter")).value)
        except KeyValueStoreError.NotFound:
            return 0

    async def add(self) -> None:
        await self._store.write(WriteCommand.Set("counter", str(await self.value() + 1)))


async def main() -> None:
    started_at = time.monotonic()
    cluster = DeterministicCluster([1, 2, 3], seed=7)  # the same seed always gives the same run
    members = [ClusterNode(member.node_id, member.address, member.identity.z32) for member in cluster]
    await RaftControlClient(cluster[1]).init(InitRequest(members))

    store = KvClient(cluster[3])
    counter = Counter(store)
    for _ in range(10):
        await counter.add()
    print(f"The counter is {await counter.value()}")

    leader = cluster.leader
    assert leader is not None
    cluster.crash(leader.node_id)
    print(f"Node {leader.node_id}, the leader, crashes")
    try:
        await store.write(WriteCommand.Set("status", "sent to the crashed leader"))
    except KeyValueStoreError.OutcomeUnknown as error:
        print(f"A write may or may not have happened: {error}")

    await counter.add()  # a new leader has been elected by now
    print(f"The counter is {await counter.value()}")
    simulated_ms = cluster.time.now_ms()
    print(f"{simulated_ms} ms of simulated time took {(time.monotonic() - started_at) * 1000:.0f} ms")


if __name__ == "__main__":
    asyncio.run(main())
