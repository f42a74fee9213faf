"""Adds caching, request coalescing and concurrency limits to a node's DHT lookups.

Packets are cached for their TTL, and negative results for a short time. Concurrent requests for the same key
share one lookup. A popular key therefore costs a single lookup, and a flood of random keys causes at most
`DHT_LOOKUPS` concurrent lookups.

Each running lookup occupies one of `DHT_LOOKUPS` slots. A client may start a lookup only if there are more
free slots than slots that it already occupies. As a result, no client can take more than half of all slots.

See `dht_publisher.py` and `dht_republish.py` for publishing to the DHT.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import structlog

from aspen.base import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks
from aspen.dns.answer.packet_zone import build_answer_block
from aspen.errors import AspenError, NetworkError
from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient
from aspen.pkarr.dht_connection import DhtState
from aspen.state.packets.overdue import fresh_for_ms

log = structlog.get_logger("aspen.pkarr.network")

# A negative result is cached for this long.
DHT_NEGATIVE_MS: Final = 30_000


DhtItem = SignedPacket | InvalidItem | None
"""The newest item that the DHT has for a key, if any."""


class CacheEntry(NamedTuple):
    """The result of the last lookup of a key."""

    item: DhtItem
    answers: bytes | None
    """The packet's precomputed DNS answers."""
    expires_ms: int


class DhtNetwork:
    def __init__(
        self, dht: DhtClient, now_ms: Callable[[], int], store: Callable[[SignedPacket], Awaitable[object]]
    ) -> None:
        """`now_ms` must be a monotonic clock.

        `store` is called with each packet that is found, so that the caller can replicate it. It may raise
        `AspenError`.
        """
        self._dht = dht
        self._now = now_ms
        self._store = store
        self._cache: dict[bytes, CacheEntry] = {}
        self._running_lookups: dict[bytes, asyncio.Task[DhtItem]] = {}
        self._client_by_key: dict[bytes, str | None] = {}
        """Maps the key of each running lookup to the client that started it."""
        self._tasks = Tasks()
        self.lookups = 0
        """The number of lookups that have been started."""
        self.found = 0
        """The number of lookups that found a packet."""
        self.failures = 0
        """The number of lookups that neither found an item nor showed that there is none."""

    async def close(self) -> None:
        await self._tasks.stop()

    def cached(self, public_key: bytes) -> CacheEntry | None:
        """Return the result of the last lookup of a key, unless it has expired."""
        entry = self._cache.get(public_key)
        return entry if entry is not None and self._now() < entry.expires_ms else None

    def found_answers(self, public_key: bytes) -> bytes | None:
        """Return the DNS answers of the entry that `cached` has just returned."""
        return self._cache[public_key].answers

    async def resolve(
        self, public_key: bytes, client: str | None = None, *, bypass_cache: bool = False
    ) -> DhtItem:
        """Return the newest item for a key. With `bypass_cache`, always start a new lookup.

        Raises `NetworkError` if the DHT is unreachable or too many lookups are running.
        """
        if bypass_cache:
            if (task := self._running_lookups.get(public_key)) is not None:
                # Don't reuse its result: the running lookup may have started before the latest publication.
                await asyncio.wait({task})
        elif (entry := self.cached(public_key)) is not None:
            return entry.item
        if (task := self._running_lookups.get(public_key)) is None:
            client_lookups = list(self._client_by_key.values()).count(client)
            running = len(self._running_lookups)
            free_slots = limits.DHT_LOOKUPS - running
            if client_lookups >= free_slots:
                reason = (
                    f"too many DHT lookups: {running} are running, {client_lookups} of them for this client"
                )
                raise NetworkError("network_busy", reason)
            task = self._start_lookup(public_key)
            self._client_by_key[public_key] = client
        return await asyncio.shield(task)  # Other requests may be waiting for the same lookup.

    @property
    def can_refresh(self) -> bool:
        """True unless the DHT is unreachable or half of the slots are in use."""
        is_unreachable = self._dht.connection.state is DhtState.UNREACHABLE
        return not is_unreachable and len(self._running_lookups) < limits.DHT_LOOKUPS // 2

    def refresh(self, public_key: bytes) -> asyncio.Task[DhtItem] | None:
        """Start to look up a key in the background, if `can_refresh`."""
        return self._start_lookup(public_key) if self.can_refresh else None

    async def look_up(self, public_key: bytes, client: str) -> None:
        """Look up a key so that `cached` has a result for it. Errors are logged instead of raised."""
        try:
            await self.resolve(public_key, client)
        except NetworkError as error:
            log.debug("dht_lookup_failed", error=error.code)

    def _start_lookup(self, public_key: bytes) -> asyncio.Task[DhtItem]:
        if (task := self._running_lookups.get(public_key)) is None:
            task = self._tasks.start(self._run_lookup(public_key))
            self._running_lookups[public_key] = task
            task.add_done_callback(lambda done: self._on_lookup_done(public_key, done))
        return task

    def _on_lookup_done(self, public_key: bytes, task: asyncio.Task[DhtItem]) -> None:
        self._running_lookups.pop(public_key, None)
        self._client_by_key.pop(public_key, None)
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, in case all waiters have left.

    async def _run_lookup(self, public_key: bytes) -> DhtItem:
        self.lookups += 1
        lookup = await self._dht.get(public_key)
        try:
            item: DhtItem = lookup.result() or lookup.invalid
        except NetworkError:
            self.failures += 1
            raise
        cached = self._cache[public_key].item if public_key in self._cache else None
        if item is not None and cached is not None and _order(cached) > _order(item):
            item = cached  # The nodes that store the newer item didn't respond this time.
        self.remember(public_key, item)
        if isinstance(item, SignedPacket):
            self.found += 1
            await self._store_found(item)
        return item

    def remember(self, public_key: bytes, item: DhtItem) -> None:
        """Cache the DHT's item for a key, or the absence of one."""
        answers = None
        cache_ms = DHT_NEGATIVE_MS
        if isinstance(item, SignedPacket):
            answers = build_answer_block(item.message, item.z32.encode())
            cache_ms = fresh_for_ms(item.message)
        entry = CacheEntry(item, answers, self._now() + cache_ms)
        keep_latest(self._cache, public_key, entry, limits.DHT_CACHE_ENTRIES)

    async def _store_found(self, packet: SignedPacket) -> None:
        try:
            await self._store(packet)
        except AspenError as error:
            log.info("dht_result_not_stored", key=packet.z32, reason=str(error))


def _order(item: SignedPacket | InvalidItem) -> tuple[int, bytes]:
    """Return a sort key that orders the items of one public key from oldest to newest."""
    if isinstance(item, InvalidItem):
        return item.sequence, b""
    return item.timestamp_us, item.message
