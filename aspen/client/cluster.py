"""A client of a whole cluster (see `failover.py`)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Self

from aspen import limits
from aspen.client.failover import ClusterCalls
from aspen.client.node import NodeClient
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.operations.kv_types import Changes


class Client(ClusterCalls):
    """`async with Client(["http://10.0.0.1:8080", …]) as client:`

    With `monotonic`, no read shows an earlier state than a read or write before it did, whichever
    nodes answer.
    """

    def __init__(
        self,
        addrs: Sequence[str],
        *,
        token: str | None = None,
        timeout_ms: int = limits.CLIENT_REQUEST_MS,
        monotonic: bool = False,
    ) -> None:
        """`timeout_ms` covers a call with all its tries. Raises `ConfigError`."""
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
        self, prefix: bytes = b"", *, key: bytes | None = None, start: int | None = None
    ) -> AsyncGenerator[Changes, None]:
        """Every change, once and in order. If a node fails or is silent, the watch continues at another. Ends
        with `ClientCompacted` if the nodes don't have its revision (any more), or when no node answers for
        `timeout_ms`."""
        loop = asyncio.get_running_loop()
        silence_ms = limits.CLIENT_WATCH_SILENCE_MS if len(self._nodes) > 1 else None
        pause_ms, failed, failing_since = limits.CLIENT_RETRY_MIN_MS, 0, 0.0
        while True:
            at = self._at
            watch = self._clients[at].kv_watch(prefix, key=key, start=start, silence_ms=silence_ms)
            try:
                async with aclosing(watch):
                    async for told in watch:
                        failed, self._failures[at], pause_ms = 0, 0, limits.CLIENT_RETRY_MIN_MS
                        if start is not None and told.changes and told.revision < start:
                            continue
                        start = told.revision + 1
                        self.revision = max(self.revision, told.revision)
                        yield told
                failure = ClientUnavailable(0, "unreachable", "the watch ended")
            except ClientUnavailable as error:
                failure = error
            self._turn_from(at)
            failing_since = failing_since if failed else loop.time()
            failed += 1
            if failed >= len(self._nodes) and failure.code == "future_revision":
                raise ClientCompacted(failure.status, failure.code, str(failure))
            # Every node is tried once, however long the first one was silent.
            if failed > len(self._nodes) and loop.time() - failing_since > self._timeout_s:
                raise failure
            await asyncio.sleep(random.uniform(0.5, 1.0) * pause_ms / 1_000)  # noqa: S311
            pause_ms = min(2 * pause_ms, limits.CLIENT_RETRY_MAX_MS)
