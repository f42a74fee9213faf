"""The events of a watch: reads them from the cluster, and merges them into bursts.

Each key, prefix and service is a *source* with a request of its own, so a token needs no permission beyond
them. The events of one source are in order, but there is no order between sources.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from aspen.base import limits
from aspen.cli.common import ClusterNodes, warn
from aspen.client import Change, Client, NodeClient
from aspen.client.follow import Batch, WatchReader
from aspen.client.services import Services
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.operations.registry import ListedInstance, ServiceInstances, service_key

# If changes never pause, `aspen kv watch --debounce` runs its command after this many debounce periods.
_WATCH_DEBOUNCE_PERIODS: Final = 10
# A watch of a service repeats its long poll after this time. It notices a silent node only afterwards.
_WATCH_SERVICE_POLL_MS: Final = 5_000


class Event(NamedTuple):
    """A change to a key, the state in which a scan found a key, or the new instances of a service."""

    change: Change | ServiceInstances
    revision: int
    is_initial: bool = False


@dataclass(frozen=True)
class Watch:
    """The keys and services to watch, and where to start and stop."""

    nodes: ClusterNodes
    prefixes: Sequence[bytes] = ()
    key: bytes | None = None
    services: Sequence[str] = ()
    start: int | None = None
    initial: bool = False
    count: int | None = None

    @property
    def is_resumable(self) -> bool:
        """Whether one revision tells how far the watch has got, so that --from can continue it."""
        return not self.services and len(self.prefixes) <= 1

    async def events(self, client: Client, *, for_command: bool) -> AsyncGenerator[Event]:
        """Yield up to `count` events.

        A watch that prints fails if it can't reach the cluster at the start, because the address may be
        wrong. One that runs a command waits, because it may have started at boot.
        """
        for service in self.services:
            service_key(service)  # Raises if the name is invalid.
        delivered = 0
        async with AsyncExitStack() as stack:
            # Keys come first. A command that runs for a service may read them, and must see later changes.
            sources = await self._open_keys(client, stack, for_command=for_command)
            # With no node to move to, `Client` would retry a long poll for a long time before it reports.
            poller: Client | NodeClient = client
            if not self.nodes.may_fail_over:
                poller = await stack.enter_async_context(self.nodes.async_client(self.nodes.targets[0]))
            sources += [
                _service_events(Services(poller), service, waits_at_start=for_command)
                for service in dict.fromkeys(self.services)
            ]
            merged = sources[0] if len(sources) == 1 else _interleave(sources)
            try:
                async for event in await stack.enter_async_context(aclosing(merged)):
                    yield event
                    delivered += 1
                    if delivered == self.count:
                        return
            except ClientCompacted:
                if for_command:
                    self.nodes.note("With --initial, the watch would resume with the current values.")
                raise

    async def _open_keys(
        self, client: Client, stack: AsyncExitStack, *, for_command: bool
    ) -> list[AsyncGenerator[Event]]:
        """Return a source for the key, or for each prefix."""
        prefixes = _outermost(self.prefixes) if self.key is None else [b""]
        # A command that --from can't resume must get past a gap in the history. That takes a scan at the
        # start, to compare with, which only --initial reports.
        scans = self.initial or (for_command and not self.is_resumable and self.start is None)
        sources = []
        for prefix in prefixes:
            reader = WatchReader(
                client, prefix, self.key, start=self.start, initial=scans, waits_at_start=for_command
            )
            outlasts_outages = for_command or not self.is_resumable
            batches = reader.read_through_outages(warn) if outlasts_outages else reader.read()
            await stack.enter_async_context(aclosing(batches))
            while scans and not self.initial and (await anext(batches)).more:
                pass
            sources.append(_key_events(batches))
        return sources


def _outermost(prefixes: Sequence[bytes]) -> list[bytes]:
    """Drop the prefixes that another one covers, so that no change is reported twice."""
    kept: list[bytes] = []
    for prefix in sorted(prefixes):
        if not prefix.startswith(tuple(kept)):
            kept.append(prefix)
    return kept


async def _key_events(batches: AsyncGenerator[Batch]) -> AsyncGenerator[Event]:
    async for batch in batches:
        for change in batch.changes:
            yield Event(change, change.mod_revision if batch.is_scan else batch.revision, batch.is_scan)


async def _service_events(services: Services, name: str, *, waits_at_start: bool) -> AsyncGenerator[Event]:
    """Yield the instances that aren't drained: first as they are, and then whenever they differ.

    Each response has the whole state. So this needs no history, and a slow consumer skips to the latest.
    """
    has_warned = False
    after: int | None = None
    reported: tuple[ListedInstance, ...] | None = None
    while True:
        try:
            response = await services.instances(
                name, after=after, wait_ms=_WATCH_SERVICE_POLL_MS, end_if_stalled=True
            )
        except ClientUnavailable as error:
            if reported is None and not waits_at_start:
                raise
            if not has_warned:
                warn(f"{error}; still waiting for changes to {name}")
            has_warned = True
            after = None  # The cluster that returns may not have that revision.
            await asyncio.sleep(limits.CLIENT_RETRY_MAX_MS / 1_000)
            continue
        has_warned = False
        after = response.revision
        active = tuple(instance for instance in response.instances if not instance.drained)
        if active != reported:
            reported = active
            yield Event(replace(response, instances=active), response.revision)


class Reader[T]:
    """Lets its user stop waiting for a generator's next item. Cancelling the read would end the generator."""

    def __init__(self, items: AsyncGenerator[T]) -> None:
        self._items = items
        self._reading: asyncio.Future[T | None] | None = None

    def pending(self) -> asyncio.Future[T | None]:
        """Return the read of the next item, and start it if necessary."""
        if self._reading is None:
            self._reading = asyncio.ensure_future(anext(self._items, None))
        return self._reading

    async def is_ready_within(self, timeout_s: float) -> bool:
        done, _ = await asyncio.wait([self.pending()], timeout=timeout_s)
        return bool(done)

    async def take(self) -> T | None:
        """Return the next item, or None at the end."""
        item = await self.pending()
        self._reading = None
        return item

    async def aclose(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._items.aclose()


async def _interleave(sources: Sequence[AsyncGenerator[Event]]) -> AsyncGenerator[Event]:
    """Yield the events of all sources. They take turns, so that a busy one can't hold back the others."""
    async with AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(aclosing(Reader(source))) for source in sources]
        while True:
            await asyncio.wait([reader.pending() for reader in readers], return_when=asyncio.FIRST_COMPLETED)
            for reader in readers:
                if reader.pending().done():
                    if (event := await reader.take()) is None:
                        return
                    yield event


class Burst(NamedTuple):
    """Consecutive events, for which the command runs once."""

    first: Event
    last: Event
    size: int


async def bursts(events: AsyncGenerator[Event], quiet_s: float | None) -> AsyncGenerator[Burst]:
    """Merge events until none has arrived for `quiet_s`. If that is None, each event is its own burst."""
    async with aclosing(Reader(events)) as reader:
        while (first := await reader.take()) is not None:
            burst = Burst(first, first, 1)
            deadline = time.monotonic() + _WATCH_DEBOUNCE_PERIODS * (quiet_s or 0)
            while quiet_s is not None and (remaining_s := deadline - time.monotonic()) > 0:
                is_ready = await reader.is_ready_within(min(quiet_s, remaining_s))
                # An error is raised only after the command has run for the events before it.
                if not is_ready or reader.pending().exception() or (last := await reader.take()) is None:
                    break
                burst = Burst(first, last, burst.size + 1)
            yield burst
