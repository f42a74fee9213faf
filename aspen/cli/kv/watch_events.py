"""The events of `aspen kv watch`: reads them from the cluster, and merges them into bursts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from aspen import limits
from aspen.cli.common import Nodes, warn
from aspen.client import Change, Client
from aspen.client.follow import WatchReader
from aspen.errors import ClientCompacted


class Event(NamedTuple):
    """A change or, with --initial, the state in which a scan found a key."""

    change: Change
    revision: int
    is_initial: bool = False


@dataclass(frozen=True)
class Watch:
    """The keys to watch, and the revisions at which to start and stop."""

    nodes: Nodes
    prefix: bytes
    key: bytes | None
    start: int | None
    initial: bool
    count: int | None

    async def events(self, *, outlast_outages: bool) -> AsyncGenerator[Event, None]:
        """Yield up to `count` events in order."""
        delivered = 0
        async with Client(self.nodes.addrs, token=self.nodes.token) as client:
            reader = WatchReader(client, self.prefix, self.key, start=self.start, initial=self.initial)
            batches = reader.read_through_outages(warn) if outlast_outages else reader.read()
            try:
                async with aclosing(batches):
                    async for batch in batches:
                        for change in batch.changes:
                            revision = change.mod_revision if batch.is_scan else batch.revision
                            yield Event(change, revision, is_initial=batch.is_scan)
                            delivered += 1
                            if delivered == self.count:
                                return
            except ClientCompacted:
                if outlast_outages:
                    self.nodes.note("With --initial, the watch would resume with the current values.")
                raise


class Burst(NamedTuple):
    """Consecutive events, for which the command runs once."""

    first: Event
    last: Event
    size: int


async def bursts(events: AsyncGenerator[Event, None], quiet_s: float | None) -> AsyncGenerator[Burst, None]:
    """Merge events until none has arrived for `quiet_s`. If that is None, each event is its own burst."""
    if quiet_s is None:
        async for event in events:
            yield Burst(event, event, 1)
        return
    # Cancelling a read would end the generator, so the read that ends one burst goes on to start the next.
    reading = asyncio.ensure_future(anext(events, None))
    try:
        while (first := await reading) is not None:
            burst = Burst(first, first, 1)
            deadline = time.monotonic() + limits.WATCH_DEBOUNCE_PERIODS * quiet_s
            reading = asyncio.ensure_future(anext(events, None))
            while (remaining_s := deadline - time.monotonic()) > 0:
                await asyncio.wait([reading], timeout=min(quiet_s, remaining_s))
                if not reading.done() or reading.exception() or (last := reading.result()) is None:
                    break
                burst = Burst(first, last, burst.size + 1)
                reading = asyncio.ensure_future(anext(events, None))
            yield burst
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
