"""The asyncio client for a whole cluster. The retry rules are in `failover.py`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Self

from aspen import limits
from aspen.client.failover import ClusterCalls
from aspen.client.node import NodeClient, read_watch, report_stall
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
    """

    def __init__(
        self,
        addrs: Sequence[str],
        *,
        token: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        monotonic: bool = False,
    ) -> None:
        """Create a client. `timeout_ms` applies to a call including its retries.

        A timeout that you pass is a hard limit. The default is extended for a steady download.

        Raises `ConfigError` for an invalid address.
        """
        addrs = [addrs] if isinstance(addrs, str) else addrs
        self._clients = [NodeClient(addr, token=token, timeout_ms=timeout_ms) for addr in addrs]
        super().__init__(self._clients, timeout_ms, monotonic)
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for node in self._clients:
            await self._stack.enter_async_context(node)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def kv_watch(
        self, prefix: str | bytes = b"", *, key: str | bytes | None = None, start: int | None = None
    ) -> AsyncGenerator[Changes, None]:
        """Yield every change under `prefix`, or to a single `key`, exactly once and in order.

        The watch starts at revision `start`, or now if that is None. If a node fails, stops responding or is
        no longer current, the watch resumes on another node. If no node is current, it logs one warning and
        keeps waiting.

        Raises `ClientCompacted` if the nodes don't have the revision to resume from. Raises
        `ClientUnavailable` if no node responds within the client's `timeout_ms`.
        """
        loop = asyncio.get_running_loop()
        # With several nodes, give up on a silent node sooner, because another one can take over.
        idle_timeout_ms = limits.CLIENT_WATCH_IDLE_TIMEOUT_MS if len(self._nodes) > 1 else None
        backoff_ms = limits.CLIENT_RETRY_MIN_MS
        failed_attempts = 0
        failing_since = 0.0
        tried: set[int] = set()  # the nodes that were tried since the last event from a current node
        has_warned = False
        while True:
            index = self._current
            watch = read_watch(self._clients[index], prefix, key, start, idle_timeout_ms)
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
