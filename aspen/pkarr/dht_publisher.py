"""The queue of packets that a node publishes to the DHT (BEP 44; "PUT" in pkarr's relay specification).

Every accepted PUT queues its packet, even if it was published before, because the DHT may have dropped it. In
addition, the leader republishes all stored packets in hourly *rounds* (see `dht_republish.py`).

Publications start at a fixed rate, no matter how many packets arrive. Each start time is called a *slot*.
Many publications run concurrently, because each spends most of its time waiting for unreachable nodes.

The queue holds only the newest packet of each key. It has five priority *lanes*, which are served in the
order in which `Lane` lists them. A key may wait in several lanes, and leaves all of them when its publication
starts. Two rules modify this order:

- In every second slot, the `ROUND` lane comes first. Otherwise, a busy pkarr relay would never get to
  republishing, and the packets of offline owners would expire from the DHT.
- The `AWAITED` lane, for packets whose clients wait for the result, is last-in, first-out. It may also borrow
  slots from the next second. Under overload, some clients then get their result in time, instead of all
  clients getting it too late.

The queue waits while the client isn't connected. In a small DHT, it also waits while the limit on queries to
one node holds up publications. A publication that too few nodes have acknowledged is retried after a delay.

Anyone can replay a packet, and a publication costs dozens of datagrams. Repeated publications of the same
packet are therefore rate-limited per key. A PUT over that limit gets the previous publication's result.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import Rate, RateLimiter, keep_latest
from aspen.base.tasks import Tasks
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient, DhtPut, DhtPutResult
from aspen.pkarr.dht_connection import DhtState

log = structlog.get_logger("aspen.pkarr.network")

# The number of concurrent publications is limited to the publication rate multiplied by this time.
_DHT_PUBLISH_OVERLAP_S: Final = 8
# A DHT counts as small while the client knows fewer nodes than this.
_DHT_SMALL_NODES: Final = limits.DHT_NODES // 2
# In a small DHT, no publication starts while this many are waiting for nodes that have been asked too often.
_DHT_PUBLISH_HELD: Final = 3
# Publications that a client is waiting for may start this much earlier than the rate limit would allow.
_DHT_PUBLISH_BORROW_MS: Final = 1_000
# If a busy event loop delays publications, the publisher makes up for at most this much lost time.
_DHT_PUBLISH_CATCH_UP_MS: Final = 250

_NOT_STORED: Final = DhtPutResult(node_count=0, newer=None, refusals=())

# A failed publication is queued again after this delay, which doubles up to `DHT_RETRY_MAX_MS`.
DHT_RETRY_MIN_MS: Final = 2_000

# The last part of the time that a PUT waits for its report is reserved for storing the packet on the DHT
# nodes found so far.
DHT_REPORT_STORE_MS: Final = 400

# Republishing skips packets that this node has published within this time.
DHT_REPUBLISH_SKIP_MS: Final = 300_000


class Lane(Enum):
    AWAITED = auto()
    """A client is waiting for the result."""
    CHANGED = auto()
    """The packet has new records."""
    RETRY = auto()
    """An earlier attempt has failed."""
    RENEWED = auto()
    """The packet has the same records as its predecessor."""
    ROUND = auto()
    """The leader is republishing a stored packet."""


class Publication:
    """Tracks one packet from the queue to the end of its publication."""

    def __init__(self, packet: SignedPacket) -> None:
        self.packet = packet
        self.put: DhtPut | None = None
        """The running attempt, if any."""
        self.started_s = 0.0
        self.failed_attempts = 0
        self.has_result = asyncio.Event()
        """Set while the publication is neither queued nor running."""
        self.has_ended = False
        """True if there will be no further attempt."""
        self._result = _NOT_STORED

    @property
    def result(self) -> DhtPutResult:
        """The result so far."""
        return self._result if self.put is None else self.put.result

    def end_attempt(self) -> None:
        """Save the result, release the lookup's state, and wake any waiters."""
        self._result = self.result
        self.put = None
        self.has_result.set()

    def end(self) -> None:
        self.end_attempt()
        self.has_ended = True


class DhtPublisher:
    def __init__(
        self, client: DhtClient, per_s: int, adopt: Callable[[SignedPacket], Awaitable[None]]
    ) -> None:
        """Start at most `per_s` publications per second.

        If a publication finds a newer packet in the DHT, it passes that packet to `adopt` before it ends.
        """
        self._client = client
        self.per_s = per_s
        self._on_newer_packet = adopt
        self._queued: dict[bytes, Publication] = {}
        self._lanes: dict[Lane, OrderedDict[bytes, None]] = {lane: OrderedDict() for lane in Lane}
        self._last_started: OrderedDict[bytes, Publication] = OrderedDict()
        """The last publication that was started for each of the most recent keys."""
        repeat_rate = Rate(1_000 / limits.DHT_REPEAT_MS, limits.DHT_REPEAT_BURST)
        self._repeat_limiter = RateLimiter(repeat_rate, limits.DHT_PUBLISH_LANE_SIZE)
        self._running: set[DhtPut] = set()
        self._is_republish_slot = False
        self._has_work = asyncio.Event()
        self._tasks = Tasks()
        self.published = 0
        self.failures = 0
        self.conflicts = 0
        self.dropped = 0

    def start(self) -> None:
        self._tasks.start(self._dispatch())

    async def close(self) -> None:
        await self._tasks.stop()

    @property
    def queue_length(self) -> int:
        """The number of queued packets."""
        return len(self._queued)

    @property
    def is_connected(self) -> bool:
        return self._client.connection.state is DhtState.CONNECTED

    @property
    def round_lane_size(self) -> int:
        return len(self._lanes[Lane.ROUND])

    def publish(self, packet: SignedPacket, *, is_renewal: bool) -> None:
        """Queue the packet of an accepted PUT.

        If the lane is full, the packet is dropped from the queue. The leader's next round will publish it.
        """
        key = packet.public_key
        last = self._last_started.get(key)
        is_repeat = last is not None and last.packet == packet and key not in self._queued
        if is_repeat:
            retry_after_s = self._repeat_limiter.take(key, _now_s())
            if retry_after_s > 0:
                return  # The rate limit for repeats is exceeded.
        lane = Lane.RENEWED if is_renewal else Lane.CHANGED
        if key in self._queued or self._has_room(lane):
            self._enqueue(packet, lane)
        else:
            self.dropped += 1
            # Forget the previous publication, or `wait_for_result` would return its result for this PUT.
            self._last_started.pop(key, None)

    def republish(self, packet: SignedPacket) -> Publication:
        """Queue a packet for the leader's round. The caller is responsible for limiting that lane's size."""
        last = self._last_started.get(packet.public_key)
        if last is not None and last.packet == packet:
            is_recent = _now_s() - last.started_s < DHT_REPUBLISH_SKIP_MS / 1_000
            if not last.has_ended or (is_recent and last.result.node_count):
                return last
        return self._enqueue(packet, Lane.ROUND)

    async def wait_for_result(self, packet: SignedPacket, wait_s: float) -> DhtPutResult:
        """Wait for the publication of a packet that was just passed to `publish`, and return its result.

        If the publication takes longer than `wait_s`, return the partial result.
        """
        key = packet.public_key
        publication = self._last_started.get(key)
        # Unless this packet's publication has already started, move it to the lane with the highest priority.
        if key in self._queued or publication is None or packet.more_recent_than(publication.packet):
            if not self._has_room(Lane.AWAITED):
                return _NOT_STORED
            publication = self._enqueue(packet, Lane.AWAITED)
        if publication.packet != packet:
            # Another PUT has superseded this packet.
            return DhtPutResult(node_count=0, newer=publication.packet, refusals=(), is_outdated=True)
        # Shortly before the deadline, store the packet on the nodes that the lookup has found so far.
        store_s = min(DHT_REPORT_STORE_MS / 1_000, wait_s / 2)
        await _wait_for_event(publication.has_result, wait_s - store_s)
        if publication.put is not None:
            publication.put.store_at_closest()
        await _wait_for_event(publication.has_result, store_s)
        if self._queued.get(key) is publication:
            self._demote(key)
        return publication.result

    def _has_room(self, lane: Lane) -> bool:
        return len(self._lanes[lane]) < limits.DHT_PUBLISH_LANE_SIZE

    def _enqueue(self, packet: SignedPacket, lane: Lane) -> Publication:
        """Add a key to a lane and return its publication. A newer packet takes an older one's place."""
        key = packet.public_key
        publication = self._queued.get(key)
        if publication is None or packet.more_recent_than(publication.packet):
            if publication is not None:
                publication.end()
            publication = Publication(packet)
            self._queued[key] = publication
        self._lanes[lane][key] = None
        self._has_work.set()
        return publication

    def _demote(self, key: bytes) -> None:
        """Remove a key from the `AWAITED` lane once its client has stopped waiting."""
        self._lanes[Lane.AWAITED].pop(key, None)
        if not any(key in keys for keys in self._lanes.values()):
            # The key is in no other lane because `publish` found that lane full, and counted it as dropped.
            self._queued.pop(key).end()

    def _dequeue(self) -> Publication:
        self._is_republish_slot = not self._is_republish_slot
        order = (Lane.ROUND, *Lane) if self._is_republish_slot else tuple(Lane)
        lane = next(candidate for candidate in order if self._lanes[candidate])
        is_last_in_first_out = lane is Lane.AWAITED
        key, _ = self._lanes[lane].popitem(last=is_last_in_first_out)
        for keys in self._lanes.values():
            keys.pop(key, None)
        return self._queued.pop(key)

    async def _dispatch(self) -> None:
        """Start publications at even intervals."""
        now = asyncio.get_running_loop().time
        interval_s = 1 / self.per_s
        next_slot_s = now()
        while True:
            if not self._queued:
                self._has_work.clear()
                await self._has_work.wait()
                next_slot_s = max(next_slot_s, now())
                continue
            if not self.is_connected:
                await self._client.connection.wait_for(DhtState.CONNECTED)
                continue
            borrow_s = _DHT_PUBLISH_BORROW_MS / 1_000 if self._lanes[Lane.AWAITED] else 0.0
            # Cap the number of concurrent publications at the number started in `_DHT_PUBLISH_OVERLAP_S`.
            is_saturated = len(self._running) >= self.per_s * _DHT_PUBLISH_OVERLAP_S
            if now() + borrow_s < next_slot_s or is_saturated or self._is_held():
                await asyncio.sleep(interval_s)
                continue
            self._start(self._dequeue())
            # Catch up on a limited number of slots that were missed while the event loop was busy.
            next_slot_s = max(next_slot_s, now() - _DHT_PUBLISH_CATCH_UP_MS / 1_000) + interval_s

    def _is_held(self) -> bool:
        """Return True if further publications would only wait for the same busy nodes.

        In a large DHT, other keys have other nodes, so a client with busy keys mustn't hold up the queue.
        """
        is_small = len(self._client.socket.contacts) < _DHT_SMALL_NODES
        return is_small and sum(put.is_held for put in self._running) >= _DHT_PUBLISH_HELD

    def _start(self, publication: Publication) -> None:
        publication.put = DhtPut(self._client, publication.packet)
        publication.started_s = _now_s()
        self._running.add(publication.put)
        keep_latest(
            self._last_started, publication.packet.public_key, publication, limits.DHT_PUBLISH_LANE_SIZE
        )
        self._tasks.start(self._run(publication, publication.put))

    async def _run(self, publication: Publication, put: DhtPut) -> None:
        try:
            await self._record_result(publication, await put.run())
        except Exception:
            log_internal_error(log, "dht_publish_crashed", key=publication.packet.z32)
        finally:
            self._running.discard(put)
            publication.end_attempt()
        if put.is_final:
            publication.end()
        else:
            publication.failed_attempts += 1
            self._tasks.start(self._retry(publication))

    async def _record_result(self, publication: Publication, result: DhtPutResult) -> None:
        key = publication.packet.z32
        if result.is_outdated:
            self.conflicts += 1
            # The newer item is either a packet, or some other signed value that we can't use.
            log.info("dht_publish_superseded", key=key, is_packet=result.newer is not None)
            if result.newer is not None:
                await self._on_newer_packet(result.newer)
        elif result.node_count:
            self.published += 1
        else:
            self.failures += 1
            if result.refusals and not publication.failed_attempts:  # An outage is logged only once.
                log.info("dht_publish_rejected", key=key, errors=result.refusals[:3])

    async def _retry(self, publication: Publication) -> None:
        """Queue a failed publication again after a delay, unless another has taken its place by then."""
        delay_ms = DHT_RETRY_MIN_MS << (publication.failed_attempts - 1)
        await asyncio.sleep(min(delay_ms, limits.DHT_RETRY_MAX_MS) / 1_000)
        key = publication.packet.public_key
        if key in self._queued or self._last_started.get(key, publication) is not publication:
            publication.end()
        elif publication.failed_attempts < limits.DHT_PUBLISH_ATTEMPTS and self._has_room(Lane.RETRY):
            publication.has_result.clear()
            self._queued[key] = publication
            self._enqueue(publication.packet, Lane.RETRY)
        else:
            self.dropped += 1
            publication.end()


def _now_s() -> float:
    return asyncio.get_running_loop().time()


async def _wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
