"""Ends watches and long polls while the node isn't current, so that their clients move to another node.

The node can't know whether a client has another node. It therefore goes on accepting watches, because a
client that is refused gives up after a while. It also holds each request for `STALLED_WAIT_MS`, which paces
the clients that come straight back.

A request with `consistency=stale` has asked for the local replica as it is, and is left alone. So is a long
poll without `END_IF_STALLED`. Its client may give up after an error, and its wait is bounded anyway.
Only a quarantine ends those too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from aspen.base import limits
from aspen.errors import NotReady
from aspen.http.server.routing import Call
from aspen.operations import END_IF_STALLED
from aspen.state.ports import Consistency


def asks_for_end(call: Call) -> bool:
    return call.request.headers.get(END_IF_STALLED.name) == "true"


def resumes_after_stall(call: Call) -> bool:
    """Return True if the client of a watch expects a stalled node to end the stream regularly.

    Browsers reconnect by themselves. The `NodeClient` of 0.6.0 resumes only after a regular end, but doesn't
    ask for one, so it can be recognized only by the user agent of aiohttp.
    """
    agent = call.request.headers.get("User-Agent", "")
    return asks_for_end(call) or agent.startswith("Mozilla/") or " aiohttp/" in agent


class StallGuard:
    def __init__(self) -> None:
        self.reason = ""
        """Why the node isn't current, or empty if it is."""
        self._started_at: dict[Callable[[str], None], float] = {}
        """When each waiting request began, by the function that ends it."""
        self._left_alone: set[Callable[[str], None]] = set()
        """The functions that end the requests that outlast a stall."""

    def end_waits(self) -> None:
        """If the node isn't current, end the requests that were held long enough. Call this periodically."""
        if not self.reason:
            return
        cutoff = time.monotonic() - limits.STALLED_WAIT_MS / 1_000
        for end, started_at in list(self._started_at.items()):
            if started_at <= cutoff:
                del self._started_at[end]
                end(self.reason)

    def end_all(self, reason: str) -> None:
        ends = [*self._started_at, *self._left_alone]
        self._started_at.clear()
        self._left_alone.clear()
        for end in ends:
            end(reason)

    @contextmanager
    def waiting(
        self, call: Call, end: Callable[[str], None], *, outlasts_stall: bool = False
    ) -> Iterator[None]:
        """If the node stalls during the block, call `end` once with the reason."""
        if outlasts_stall or call.query.get("consistency") == Consistency.STALE:
            self._left_alone.add(end)
        else:
            self._started_at[end] = time.monotonic()
        try:
            yield
        finally:
            self._started_at.pop(end, None)
            self._left_alone.discard(end)

    @asynccontextmanager
    async def long_poll(self, call: Call) -> AsyncIterator[None]:
        """If the node stalls, cancel the block and raise `NotReady`, provided that the client wants that."""
        stalled = ""

        def end(reason: str) -> None:
            nonlocal stalled
            stalled = reason
            timeout.reschedule(asyncio.get_running_loop().time())

        try:
            async with asyncio.timeout(None) as timeout:
                with self.waiting(call, end, outlasts_stall=not asks_for_end(call)):
                    yield
        except TimeoutError:
            if not stalled:
                raise
            raise NotReady(stalled) from None
