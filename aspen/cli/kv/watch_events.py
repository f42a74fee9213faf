"""The events of `aspen kv watch`: reads them from the cluster, and merges them into bursts.

An event is read only when the previous one has been handled. Nothing queues up in this process: the backlog
of a slow command stays in the store's history.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import astuple

from aspen import limits
from aspen.cli.common import Nodes, warn
from aspen.client import Change, Client
from aspen.errors import ClientCompacted, ClientUnavailable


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
        remaining = self.count
        async with Client(self.nodes.addrs, token=self.nodes.token) as client:
            reader = _Reader(self, client)
            async with aclosing(
                reader.read_through_outages() if outlast_outages else reader.read()
            ) as events:
                async for event in events:
                    yield event
                    if remaining is not None:
                        remaining -= 1
                        if remaining == 0:
                            return


class _Reader:
    """Reads the events of a watch, and remembers enough to continue after an error."""

    def __init__(self, watch: Watch, client: Client) -> None:
        self._watch = watch
        self._client = client
        self._start = watch.start
        self._needs_scan = watch.initial
        self._has_connected = False
        self._has_warned = False
        self._delivered: dict[bytes, int] = {}
        """With --initial, a hash of the last put of each existing key. A later scan is compared with it."""

    async def read_through_outages(self) -> AsyncGenerator[Event, None]:
        while True:
            try:
                async with aclosing(self.read()) as events:
                    async for event in events:
                        self._remember(event.change)
                        yield event
            except ClientUnavailable as error:  # The client has already retried for a while.
                if not self._has_connected:
                    raise
                if not self._has_warned:
                    position = "with the current values" if self._needs_scan else f"at revision {self._start}"
                    warn(f"{error}; the watch will resume {position}")
                self._has_warned = True
            except ClientCompacted:
                if not self._watch.initial:
                    self._watch.nodes.note("With --initial, the watch would resume with the current values.")
                    raise
                warn("the history was compacted or restored; the watch resumes with the current values")
                self._needs_scan = True

    async def read(self) -> AsyncGenerator[Event, None]:
        if self._needs_scan:
            async for event in self._scan():
                yield event
        watch = self._watch
        async with aclosing(self._client.kv_watch(watch.prefix, key=watch.key, start=self._start)) as batches:
            async for batch in batches:
                self._advance_to(batch.revision)
                for change in batch.changes:
                    yield Event(change, batch.revision)

    async def _scan(self) -> AsyncGenerator[Event, None]:
        """Yield an event for each key whose current state differs from what has been delivered."""
        watch = self._watch
        # Appending a zero byte gives the smallest later key, so the range contains only `key`.
        end = None if watch.key is None else watch.key + b"\0"
        page = await self._client.kv_scan(watch.prefix, start=watch.key, end=end)
        revision = page.revision
        self._advance_to(revision)
        missing = set(self._delivered)
        while True:
            for entry in page.entries:
                missing.discard(entry.key)
                change = Change("put", *astuple(entry))
                if self._delivered.get(entry.key) != hash(change):
                    yield Event(change, entry.mod_revision, is_initial=True)
            if page.cursor is None:
                break
            page = await self._client.kv_scan(cursor=page.cursor)
        for key in sorted(missing):
            yield Event(Change("delete", key), revision, is_initial=True)
        self._needs_scan = False

    def _advance_to(self, revision: int) -> None:
        self._start = revision + 1
        self._has_connected = True
        self._has_warned = False

    def _remember(self, change: Change) -> None:
        if change.type == "delete":
            self._delivered.pop(change.key, None)
        elif self._watch.initial:
            self._delivered[change.key] = hash(change)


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
