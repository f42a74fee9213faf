"""The DHT as a node uses it: cached lookups, a queue of packets to publish, and their republication.

Packets are cached for as long as their records may be, and missing keys for a short time. So a popular key
costs one lookup, and a flood of random keys at most `DHT_LOOKUPS` at a time. A client may have as many as it
leaves to others, which is half of them at most. Simultaneous requests for one key share a lookup. Each packet
found is passed to `store`, which may replicate it.

The queue has one packet per key, the most recent, and is emptied at a limited rate.

The node that accepts a packet publishes it at once. The DHT's nodes drop an item after two hours (BEP 44), so
the leader publishes all packets again every hour, in the order of their keys and at the rate of
`DHT_PUBLISH_PER_S`. If there are too many for an hour, a round takes longer, and a warning is logged. A new
leader begins a new round.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.dns.answer.packet_zone import build_ready_answers
from aspen.errors import AspenError, NetworkError, PacketError
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient
from aspen.ratelimit import keep_latest
from aspen.state.packets.table import LmdbPackets, answer_ttls
from aspen.tasks import Tasks

log = structlog.get_logger("aspen.pkarr.network")
republish_log = structlog.get_logger("aspen.pkarr.republish")

_PUBLISHED_LATELY_MS: Final = limits.DHT_REPUBLISH_MS // 2
_PER_TURN: Final = limits.DHT_PUBLISH_PER_S * limits.DHT_REPUBLISH_TURN_MS // 1_000


class _Entry(NamedTuple):
    """The result of the last lookup of a key."""

    packet: SignedPacket | None
    answers: bytes | None
    """The packet's ready-made answers."""
    good_until_ms: int


class DhtNetwork:
    """Implements `aspen.pkarr.relay.routes.PacketNetwork`."""

    def __init__(
        self, dht: DhtClient, now_ms: Callable[[], int], store: Callable[[SignedPacket], Awaitable[object]]
    ) -> None:
        """`now_ms` is monotonic. `store` is called with each packet found, and may raise `AspenError`."""
        self._dht = dht
        self._now = now_ms
        self._store = store
        self._cache: dict[bytes, _Entry] = {}
        self._lookups: dict[bytes, asyncio.Task[SignedPacket | None]] = {}
        self._clients: dict[bytes, str | None] = {}
        """Key → the client that has caused its lookup."""
        self._unreachable_until_ms = -1
        self._to_publish: dict[bytes, SignedPacket] = {}
        self._under_way: dict[bytes, asyncio.Future[int]] = {}
        """Key → how many nodes will have stored its queued packet."""
        self._published: dict[bytes, tuple[bytes, int, int]] = {}
        """Key → signature, time and number of nodes of the last publication by this node."""
        self._wake = asyncio.Event()
        self._tasks = Tasks()
        self.lookups = self.found = self.published = self.publish_failures = self.publish_dropped = 0

    def start(self) -> None:
        for _ in range(limits.DHT_PUBLISH_AT_ONCE):
            self._tasks.start(self._keep_publishing())

    async def close(self) -> None:
        await self._tasks.stop()

    # --- looking up ---------------------------------------------------------------------------

    def known(self, public_key: bytes) -> tuple[bool, bytes | None]:
        """Whether the cache has a result for a key, and the DNS answers if a packet was found."""
        entry = self._fresh(public_key)
        return (entry is not None, entry.answers if entry is not None else None)

    async def resolve(
        self, public_key: bytes, client: str | None = None, *, anew: bool = False
    ) -> SignedPacket | None:
        if anew:
            if (task := self._lookups.get(public_key)) is not None:
                await asyncio.wait({task})  # it may have begun before a packet was published
        elif (entry := self._fresh(public_key)) is not None:
            return entry.packet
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

    def _begin_lookup(self, public_key: bytes) -> asyncio.Task[SignedPacket | None]:
        if (task := self._lookups.get(public_key)) is None:
            task = self._lookups[public_key] = self._tasks.start(self._lookup(public_key))
            task.add_done_callback(lambda done: self._looked_up(public_key, done))
        return task

    def _looked_up(self, public_key: bytes, task: asyncio.Task[SignedPacket | None]) -> None:
        self._lookups.pop(public_key, None)
        self._clients.pop(public_key, None)
        if not task.cancelled():
            task.exception()  # retrieved, even if nothing waits for it any more

    async def _lookup(self, public_key: bytes) -> SignedPacket | None:
        self.lookups += 1
        found = await self._dht.get(public_key)
        if not found.nodes_answered:
            self._unreachable_until_ms = self._now() + limits.DHT_UNREACHABLE_MS
        packet = found.result()
        older = self._cache[public_key].packet if public_key in self._cache else None
        if packet is not None and older is not None and older.more_recent_than(packet):
            packet = older  # the nodes that have it didn't answer this time
        self._remember(public_key, packet)
        if packet is not None:
            self.found += 1
            await self._store_found(packet)
        return packet

    def _remember(self, public_key: bytes, packet: SignedPacket | None) -> None:
        answers, good_ms = None, limits.DHT_NEGATIVE_MS
        if packet is not None:
            answers = build_ready_answers(packet.message, packet.z32.encode())
            ttl_ms = 1_000 * min(answer_ttls(packet.message), default=0)
            good_ms = min(max(ttl_ms, limits.DHT_CACHE_MIN_MS), limits.DHT_CACHE_MAX_MS)
        entry = _Entry(packet, answers, self._now() + good_ms)
        keep_latest(self._cache, public_key, entry, limits.DHT_CACHE_ENTRIES)

    async def _store_found(self, packet: SignedPacket) -> None:
        try:
            await self._store(packet)
        except AspenError as error:
            log.info("found in the DHT, not stored", key=packet.z32, reason=str(error))

    # --- publishing ---------------------------------------------------------------------------

    @property
    def waiting(self) -> int:
        """How many packets are queued for publication."""
        return len(self._to_publish)

    def publish(self, packet: SignedPacket) -> None:
        key = packet.public_key
        signature, at_ms, _ = self._published.get(key, (b"", 0, 0))
        if signature == packet.signature and self._now() - at_ms < _PUBLISHED_LATELY_MS:
            return
        waiting = self._to_publish.get(key)
        if waiting is not None and not packet.more_recent_than(waiting):
            return
        if waiting is None and len(self._to_publish) >= limits.DHT_PUBLISH_WAITING:
            self.publish_dropped += 1  # the leader will publish it with all others
            return
        self._to_publish[key] = packet
        self._under_way.setdefault(key, asyncio.get_running_loop().create_future())
        self._wake.set()

    async def stored_nodes(self, public_key: bytes) -> int | None:
        under_way = self._under_way.get(public_key)
        if under_way is None:
            return self._published[public_key][2] if public_key in self._published else None
        if len(self._to_publish) > limits.DHT_PUBLISH_PER_S:
            return None
        done, _ = await asyncio.wait({under_way}, timeout=limits.DHT_REPORT_MS / 1_000)
        return under_way.result() if done else None

    async def _keep_publishing(self) -> None:
        pause_s = limits.DHT_PUBLISH_AT_ONCE / limits.DHT_PUBLISH_PER_S
        while True:
            while not self._to_publish:
                self._wake.clear()
                await self._wake.wait()
            key = next(iter(self._to_publish))
            packet = self._to_publish.pop(key)
            started_ms, nodes = self._now(), 0
            try:
                nodes = await self._publish(packet)
            except Exception:
                log.exception("publication failed", key=packet.z32)
            if key not in self._to_publish:
                self._under_way.pop(key).set_result(nodes)
            spent_s = (self._now() - started_ms) / 1_000
            await asyncio.sleep(max(0.0, pause_s - spent_s))

    async def _publish(self, packet: SignedPacket) -> int:
        """Returns how many nodes have stored the packet."""
        stored = await self._dht.put(packet)
        if stored.newer is not None:
            log.info("the DHT has a more recent packet", key=packet.z32)
            self._remember(packet.public_key, stored.newer)
            await self._store_found(stored.newer)
        elif stored.nodes:
            self.published += 1
            published = packet.signature, self._now(), stored.nodes
            keep_latest(self._published, packet.public_key, published, limits.DHT_PUBLISH_WAITING)
        else:
            self.publish_failures += 1
            log.info("no node of the DHT took a packet", key=packet.z32, said=stored.refusals[:3])
        return stored.nodes


class DhtRepublish:
    """Periodic work of the leader (`aspen.services.housekeeping.Duty`)."""

    name = "dht-republish"
    interval_ms = limits.DHT_REPUBLISH_TURN_MS

    def __init__(self, network: DhtNetwork, packets: LmdbPackets) -> None:
        self._network = network
        self._packets = packets
        self._after: bytes | None = None
        """The last key published in the current round."""
        self._round_began_ms: int | None = None
        self._led_for_ms = 0

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if led_for_ms < self._led_for_ms:  # a new term as leader: others may have published meanwhile
            self._after = self._round_began_ms = None
        self._led_for_ms = led_for_ms
        if self._after is None:
            began_ms = self._round_began_ms
            if began_ms is not None and abs(now_ms - began_ms) < limits.DHT_REPUBLISH_MS:
                return False
            self._after, self._round_began_ms = b"", now_ms
        if self._network.waiting >= _PER_TURN:
            return False  # new packets first
        page = self._packets.payloads(self._after, _PER_TURN)
        for public_key, payload in page:
            self._after = public_key
            try:
                packet = SignedPacket.parse(public_key, payload)
            except PacketError as error:
                republish_log.error("a stored packet doesn't verify", key=public_key.hex(), reason=str(error))
            else:
                self._network.publish(packet)
        if len(page) < _PER_TURN:
            took_ms = now_ms - (self._round_began_ms or now_ms)
            if took_ms > limits.DHT_REPUBLISH_MS:
                republish_log.warning("republishing takes longer than its period", took_s=took_ms // 1_000)
            self._after = None
        return False
