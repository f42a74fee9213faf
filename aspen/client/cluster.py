"""The asyncio client for a whole cluster. The retry rules are in `failover.py`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Self

from aspen import limits
from aspen.base.text import split_list, to_optional_bytes
from aspen.client.failover import ClusterCalls
from aspen.client.follow import Follower, KvUpdate
from aspen.client.node import NodeClient, read_watch, report_stall, warn_about_watch
from aspen.client.timeouts import DEFAULT_TIMEOUT_MS
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.operations.kv_types import Changes


class Client(ClusterCalls):
    """A key-value client for a cluster, which fails over between the given nodes.

    Use it as an async context manager::

        async with Client(["http://10.0.0.1:8080", "http://10.0.0.2:8080"]) as client:
            await client.kv_put(b"key", b"value")

    With `monotonic=True`, a read never returns an older state than an earlier read or write of this client,
    regardless of which node serves it.

    With `idempotent_writes=True`, each write gets an idempotency key, as in a block of `idempotent_writes()`.
    If a node fails during a write, the client then repeats it on another node, and it is applied only once.
    The exceptions are the import, copy and transfer of a zone, which the caller must repeat.
    """

    def __init__(
        self,
        addrs: str | Sequence[str],
        *,
        token: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        monotonic: bool = False,
        idempotent_writes: bool = False,
    ) -> None:
        """Create a client. `timeout_ms` applies to a call including its retries.

        A timeout that you pass is a hard limit. The default is extended for a steady download.

        Addresses may be separated by commas, as in `ASPEN_ADDR`. Raises `ConfigError` for an invalid one.
        """
        self._clients = [NodeClient(addr, token=token, timeout_ms=timeout_ms) for addr in split_list(addrs)]
        super().__init__(self._clients, timeout_ms, monotonic, idempotent_writes)
        # With several nodes, a watch gives up on a silent node sooner, because another one can take over.
        self._silence_ms = limits.CLIENT_WATCH_IDLE_TIMEOUT_MS if len(self._clients) > 1 else None
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for node in self._clients:
            await self._stack.enter_async_context(node)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def kv_follow(
        self, prefix: str | bytes = b"", *, key: str | bytes | None = None
    ) -> AsyncGenerator[KvUpdate, None]:
        """Yield the values under `prefix`, or of a single `key`: first as they are, then after each change.

        The first update arrives even if no key exists. A write that leaves all values as they were yields
        nothing. The keys of one write always change in the same update.

        While the cluster is unavailable, even at the start, this logs one warning and keeps trying. After an
        outage, a compaction or a restore from a backup, one update has all the differences. Other errors,
        such as a revoked token, are raised.

        All values are kept in memory. To see every single write instead, use `kv_watch`.
        """
        if prefix and key is not None:
            raise ValueError("pass either a prefix or a key, not both")
        follower = Follower(self, self._watch_once, prefix, to_optional_bytes(key, "a key"))
        async with aclosing(follower.updates(warn_about_watch)) as updates:
            async for update in updates:
                yield update

    async def _watch_once(
        self, prefix: str | bytes, key: bytes | None, start: int | None
    ) -> AsyncGenerator[Changes, None]:
        """Watch on one node. If it fails or stalls, switch to another and raise `ClientUnavailable`."""
        index = self._current
        node = self._clients[index]
        try:
            async with aclosing(read_watch(node, prefix, key, start, self._silence_ms)) as events:
                async for event in events:
                    if event.stalled:
                        raise ClientUnavailable(0, "unavailable", f"{node.base}: {event.stalled}")
                    if start is None or event.revision >= start - 1:  # Otherwise, the node is catching up.
                        self.revision = max(self.revision, event.revision)
                        yield event
            raise ClientUnavailable(0, "unreachable", f"{node.base} has ended the watch")
        except ClientUnavailable:
            self._fail_over(index)
            raise

    async def kv_watch(
        self, prefix: str | bytes = b"", *, key: str | bytes | None = None, start: int | None = None
    ) -> AsyncGenerator[Changes, None]:
        """Yield every change under `prefix`, or to a single `key`, exactly once and in order.

        The watch starts at revision `start` or, if that is None, when the iteration begins. A `Changes`
        object with no changes only reports progress. If a node fails, stops responding or is no longer
        current, the watch resumes on another node. If no node is current, it logs one warning and waits.

        Raises `ClientCompacted` if the nodes don't have the revision to resume from. Raises
        `ClientUnavailable` if no node responds within the client's `timeout_ms`. `kv_follow` outlasts both.
        """
        loop = asyncio.get_running_loop()
        backoff_ms = limits.CLIENT_RETRY_MIN_MS
        failed_attempts = 0
        failing_since = 0.0
        tried: set[int] = set()  # the nodes that were tried since the last event from a current node
        has_warned = False
        while True:
            index = self._current
            watch = read_watch(self._clients[index], prefix, key, start, self._silence_ms)
            try:
                async with aclosing(watch):
                    async for event in watch:
                        failed_attempts = 0
                        backoff_ms = limits.CLIENT_RETRY_MIN_MS
                        # A node that is behind has changes too, so only a progress report vouches for it.
                        if not event.changes and not event.stalled:
                            self._failures[index] = 0
                            tried.clear()
                            has_warned = False
                        elif event.stalled and not has_warned and len(tried | {index}) == len(self._nodes):
                            report_stall(self._clients[index], event)
                            has_warned = True
                        if start is not None and event.changes and event.revision < start:
                            continue  # These changes precede the revision that the watch resumes from.
                        start = event.revision + 1
                        self.revision = max(self.revision, event.revision)
                        yield event
                last_error = ClientUnavailable(0, "unreachable", "the watch ended")
            except ClientUnavailable as error:
                last_error = error
            tried.add(index)
            self._fail_over(index)
            if not failed_attempts:
                failing_since = loop.time()
            failed_attempts += 1
            if failed_attempts >= len(self._nodes) and last_error.code == "future_revision":
                # The nodes have had a full round of attempts, and the last one hasn't reached the start
                # revision. Assume that the cluster has lost that revision, for example in a restore.
                raise ClientCompacted(last_error.status, last_error.code, str(last_error))
            # Give up only after every node has been tried, even if the first one used up the timeout.
            if failed_attempts > len(self._nodes) and loop.time() - failing_since > self._timeout_ms / 1_000:
                raise last_error
            await asyncio.sleep(random.uniform(0.5, 1.0) * backoff_ms / 1_000)  # noqa: S311  jitter
            backoff_ms = min(2 * backoff_ms, limits.CLIENT_RETRY_MAX_MS)
