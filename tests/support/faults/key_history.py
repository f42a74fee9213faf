"""Runs every type of key-value command under faults, and checks the history against a watch's order.

Five clients put, get, compare-and-swap, delete and transact on a few shared keys through all nodes, sending
each operation once. One watcher follows all changes while moving between nodes, and afterwards each node is
asked for the complete list. The end-to-end tests use the same checker (`kv_history`), without network faults.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress

from aspen.client import Changes, Client, NodeClient
from aspen.errors import ClientUnavailable
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.kv_history import KvHistoryRecorder, check_kv_history
from tests.support.faults.checker import Verdicts
from tests.support.faults.testbed import TOKEN
from tests.support.waiting import eventually

WATCH_S = 120.0
PROBLEMS_SHOWN = 5


class KeyHistory:
    """The clients and the watcher. Use on one event loop."""

    def __init__(self, nodes: Iterable[NodeProcess], seed: int, clients: int, **options: str | float) -> None:
        self._addrs = [node.addr for node in nodes]
        self._clients = clients
        self._history = KvHistoryRecorder(self._addrs, seed, token=TOKEN, **options)
        self._until = asyncio.Event()
        self.told = self._history.told
        """All operations so far, those under way included."""
        self.watched: list[Changes] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with Client(self._addrs, token=TOKEN, timeout_ms=20_000) as self._cluster:
            self._first = await self._revision()
            clients = [self._history.client(n, self._until) for n in range(self._clients)]
            self._tasks = asyncio.gather(*clients)
            self._watching = asyncio.create_task(self._follow())
            try:
                yield
            finally:
                self._watching.cancel()
                await asyncio.gather(self._watching, return_exceptions=True)

    async def _revision(self) -> int:
        return (await self._cluster.kv_scan(count_only=True, limit=None)).revision

    async def _follow(self) -> None:
        """Watch throughout the run. Faults can outlast the client's timeout, after which it gives up."""
        while True:
            with suppress(ClientUnavailable):
                await self._watch(self._cluster, self.watched)

    async def _watch(self, client: Client | NodeClient, found: list[Changes], end: int = 2**63) -> None:
        last = found[-1].revision if found else self._first
        async for batch in client.kv_watch(start=last + 1):
            if batch.changes:
                found.append(batch)
            if batch.revision >= end:
                return

    async def stop(self) -> None:
        """Let every client finish its current operation."""
        self._until.set()
        await self._tasks

    async def verdicts(self) -> Verdicts:
        """Check what the clients and watchers received. Call this once the nodes have converged."""
        end = await self._revision()
        stories = {addr: [] for addr in self._addrs}
        if end == self._first:
            return {"writes got through": "no key was ever written"}

        def has_caught_up() -> bool:
            return bool(self.watched) and self.watched[-1].revision >= end

        await eventually(
            lambda: has_caught_up() or self._watching.done(), f"the watch reaches {end}", WATCH_S
        )
        if self._watching.done():
            return {"the watch survives": f"it ended with {self._watching.exception()!r}"}
        try:
            async with asyncio.timeout(WATCH_S):
                for addr, story in stories.items():
                    async with NodeClient(addr, token=TOKEN) as node:
                        await self._watch(node, story, end)
        except TimeoutError:
            return {"watches end": f"a watch has not come to revision {end} in {WATCH_S:g} s"}
        problems = check_kv_history(self.told, self.watched, self._first)
        alike = all(story == self.watched for story in stories.values())
        return {
            "one history of all keys": "; ".join(problems[:PROBLEMS_SHOWN]) or None,
            "all who watch see the same": None if alike else "one watch tells other changes than another",
        }
