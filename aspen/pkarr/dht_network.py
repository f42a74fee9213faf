"""Lookups in the DHT as a node uses them: cached, shared and bounded.

Packets are cached for as long as their records may be, and missing keys for a short time. So a popular key
costs one lookup, and a flood of random keys at most `DHT_LOOKUPS` at a time. A client may have as many as it
leaves to others, which is half of them at most. Simultaneous requests for one key share a lookup. Each packet
found is passed to `store`, which may replicate it.

`dht_publisher.py` and `dht_republish.py` handle the other direction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import structlog

from aspen import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks
from aspen.dns.answer.packet_zone import build_ready_answers
from aspen.errors import AspenError, NetworkError
from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient
from aspen.state.packets.table import answer_ttls

log = structlog.get_logger("aspen.pkarr.network")

Found = SignedPacket | InvalidItem | None
"""The most recent item of a key."""


class _Entry(NamedTuple):
    """The result of the last lookup of a key."""

    found: Found
    answers: bytes | None
    """The packet's ready-made answers."""
    good_until_ms: int


class DhtNetwork:
    def __init__(
        self, dht: DhtClient, now_ms: Callable[[], int], store: Callable[[SignedPacket], Awaitable[object]]
    ) -> None:
        """`now_ms` is monotonic. `store` is called with each packet found, and may raise `AspenError`."""
        self._dht = dht
        self._now = now_ms
        self._store = store
        self._cache: dict[bytes, _Entry] = {}
        self._lookups: dict[bytes, asyncio.Task[Found]] = {}
        self._clients: dict[bytes, str | None] = {}
        """Key → the client that has caused its lookup."""
        self._unreachable_until_ms = -1
        self._tasks = Tasks()
        self.lookups = 0
        self.found = 0

    async def close(self) -> None:
        await self._tasks.stop()

    def known(self, public_key: bytes) -> tuple[bool, bytes | None]:
        """Whether the cache has a result for a key, and the DNS answers if a packet was found."""
        entry = self._fresh(public_key)
        return (entry is not None, entry.answers if entry is not None else None)

    async def resolve(self, public_key: bytes, client: str | None = None, *, anew: bool = False) -> Found:
        if anew:
            if (task := self._lookups.get(public_key)) is not None:
                await asyncio.wait({task})  # it may have begun before a packet was published
        elif (entry := self._fresh(public_key)) is not None:
            return entry.found
        if (task := self._lookups.get(public_key)) is None:
            if self._now() < self._unreachable_until_ms:
                raise NetworkError("network_unreachable", "no node of the DHT answers")
            own, running = list(self._clients.values()).count(client), len(self._lookups)
            if own >= limits.DHT_LOOKUPS - running:
                reason = f"{running} keys are being looked up already, {own} of them for you"
                raise NetworkError("network_busy", reason)
            task = self._begin_lookup(public_key)
            self._clients[public_key] = client
        return await asyncio.shield(task)  # others may wait for it too

    def look_again(self, public_key: bytes) -> None:
        """Start a lookup in the background, unless many are running."""
        if len(self._lookups) < limits.DHT_LOOKUPS // 2 and self._now() >= self._unreachable_until_ms:
            self._begin_lookup(public_key)

    async def look_up(self, public_key: bytes, client: str) -> None:
        """Update the result of `known`. Errors are only logged."""
        try:
            await self.resolve(public_key, client)
        except NetworkError as error:
            log.debug("not looked up", error=error.code)

    def _fresh(self, public_key: bytes) -> _Entry | None:
        entry = self._cache.get(public_key)
        return entry if entry is not None and self._now() < entry.good_until_ms else None

    def _begin_lookup(self, public_key: bytes) -> asyncio.Task[Found]:
        if (task := self._lookups.get(public_key)) is None:
            task = self._lookups[public_key] = self._tasks.start(self._lookup(public_key))
            task.add_done_callback(lambda done: self._looked_up(public_key, done))
        return task

    def _looked_up(self, public_key: bytes, task: asyncio.Task[Found]) -> None:
        self._lookups.pop(public_key, None)
        self._clients.pop(public_key, None)
        if not task.cancelled():
            task.exception()  # retrieved, even if nothing waits for it any more

    async def _lookup(self, public_key: bytes) -> Found:
        self.lookups += 1
        lookup = await self._dht.get(public_key)
        if not lookup.nodes_answered:
            self._unreachable_until_ms = self._now() + limits.DHT_UNREACHABLE_MS
        found: Found = lookup.result() or lookup.invalid
        cached = self._cache[public_key].found if public_key in self._cache else None
        if found is not None and cached is not None and _order(cached) > _order(found):
            found = cached  # the nodes that have it didn't answer this time
        self.remember(public_key, found)
        if isinstance(found, SignedPacket):
            self.found += 1
            await self._store_found(found)
        return found

    def remember(self, public_key: bytes, found: Found) -> None:
        """Cache what the DHT has under a key."""
        answers = None
        good_ms = limits.DHT_NEGATIVE_MS
        if isinstance(found, SignedPacket):
            answers = build_ready_answers(found.message, found.z32.encode())
            ttl_ms = 1_000 * min(answer_ttls(found.message), default=0)
            good_ms = min(max(ttl_ms, limits.DHT_CACHE_MIN_MS), limits.DHT_CACHE_MAX_MS)
        entry = _Entry(found, answers, self._now() + good_ms)
        keep_latest(self._cache, public_key, entry, limits.DHT_CACHE_ENTRIES)

    async def _store_found(self, packet: SignedPacket) -> None:
        try:
            await self._store(packet)
        except AspenError as error:
            log.info("found in the DHT, not stored", key=packet.z32, reason=str(error))


def _order(item: SignedPacket | InvalidItem) -> tuple[int, bytes]:
    """Of two items under one key, the one with the larger order is more recent."""
    if isinstance(item, InvalidItem):
        return item.sequence, b""
    return item.timestamp_us, item.message
