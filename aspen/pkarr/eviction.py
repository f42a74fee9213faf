"""The leader's duty that evicts packets when the store exceeds its bounds (`aspen.pkarr.relay.capacity`).

It reads the admission list from the oldest key to the newest, and gives each key a score. The keys with the
highest scores are evicted, and no more of them than necessary.

- Each key has a *weight* that grows with its position in the list: the newest weighs 1, the oldest 1/64.
- Its *score* is the total weight that its network had added up to and including this key, plus the same total
  for its address.

So the newest keys of the network that has recently added the most go first, and within a network those of
the busiest address. A key isn't charged for keys that came after it, so it survives a later flood even from
its own address. If a flood uses a new network for each key, the weights alone decide, and the newest keys go.
That would hit every new user at once, so a key in the newest tenth of the list is spared if it is the first
of its network.

Renewals play no part: a flood can renew its keys, and an honest user may publish rarely. Everything is
derived from replicated state, so a new leader makes the same choice.

`max_bytes` bounds pages, and those include *gaps*: a large packet splits a page, and LMDB merges pages only
when they are less than a quarter full. A flood of large packets can therefore more than double the size of
the table without keeping a single key in it. Other users must not be evicted for that, so the size of the
table alone evicts only near the end of the headroom, which gaps between packets that fitted don't reach.
Below that, the *live bytes* decide: the size of the packets themselves, estimated from a sample.
"""

from __future__ import annotations

import heapq
import mmap
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Final

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.errors import InvariantViolation
from aspen.limits import PKARR_SOURCE_BYTES
from aspen.pkarr.relay.capacity import TAG_BYTES, Capacity
from aspen.state.packets.admissions import LmdbAdmissions
from aspen.state.packets.commands import EvictResult, PacketsEvict
from aspen.state.packets.table import LmdbPackets, PacketUsage
from aspen.state.ports import Proposer

log = structlog.get_logger("aspen.services.eviction")

_FLOAT_BYTES: Final = 4
_TAGS: Final[int] = 256**TAG_BYTES


class Ranking:
    """Takes the rows of the admission list in order, and keeps the keys with the highest scores."""

    def __init__(self, rows: int, newcomers: int, wanted: int, exempt: frozenset[bytes]) -> None:
        """The list has `rows` rows, of which the last `newcomers` may be spared."""
        self._wanted = wanted
        self._exempt = exempt
        self._rows_left = rows
        self._newcomers = newcomers
        self._weight = 1 / limits.PKARR_NEWEST_WEIGHT
        self._growth: float = limits.PKARR_NEWEST_WEIGHT ** (1 / max(rows, 1))
        self._networks = _totals_by_tag()
        self._addresses = _totals_by_tag()
        self._threshold = 0.0
        self._highest: list[tuple[float, bytes]] = []
        """A min-heap of scores and public keys."""

    def add(self, page: list[bytes]) -> None:
        """Rank the next rows. Those that were appended after the list was counted are ignored."""
        # This loop runs for millions of rows, so it works on local variables.
        networks = self._networks
        addresses = self._addresses
        weight = self._weight
        growth = self._growth
        threshold = self._threshold
        rows_left = self._rows_left
        newcomers = self._newcomers
        for row in page[:rows_left]:
            rows_left -= 1
            weight *= growth
            network, address = divmod(int.from_bytes(row[:PKARR_SOURCE_BYTES], "big"), _TAGS)
            network_before = networks[network]
            networks[network] = network_total = network_before + weight
            addresses[address] = address_total = addresses[address] + weight
            score = network_total + address_total
            if score > threshold and (network_before or rows_left >= newcomers):
                threshold = self._keep(score, row[PKARR_SOURCE_BYTES:])
        self._weight = weight
        self._rows_left = rows_left

    def _keep(self, score: float, public_key: bytes) -> float:
        """Add a candidate unless it is exempt. Returns the score that the next one must exceed."""
        highest = self._highest
        if public_key not in self._exempt:
            heapq.heappush(highest, (score, public_key))
        if len(highest) > self._wanted:
            self._threshold = heapq.heappop(highest)[0]
        return self._threshold

    def drain(self) -> Iterator[bytes]:
        """Remove and yield the public keys, lowest score first."""
        while self._highest:
            yield heapq.heappop(self._highest)[1]


def _totals_by_tag() -> memoryview[float]:
    """An array with a zero for each tag. Unlike a dictionary it has a bound, and never stalls to resize. The
    kernel provides its pages on first use."""
    return memoryview(mmap.mmap(-1, _FLOAT_BYTES * _TAGS, flags=mmap.MAP_PRIVATE)).cast("f")


def _packets_beyond(packets: int, total_bytes: int, bound_bytes: int) -> int:
    """How many packets of the average size `total_bytes` is above the bound."""
    if total_bytes <= bound_bytes:
        return 0
    return packets * (total_bytes - bound_bytes) // total_bytes


class PacketEviction:
    """A `Duty`."""

    name: Final = "packet eviction"

    def __init__(
        self,
        proposer: Proposer,
        packets: LmdbPackets,
        admissions: LmdbAdmissions,
        capacity: Capacity,
        allowed_keys: Callable[[], frozenset[bytes]],
    ) -> None:
        self._proposer = proposer
        self._packets = packets
        self._admissions = admissions
        self._capacity = capacity
        self._allowed_keys = allowed_keys
        self._fitting: int | None = None
        """The number of packets to hold steady while the table is above `max_bytes`, but not oversized."""
        self._sampled_at = PacketUsage(0, 0)
        """The usage when the live bytes were last estimated."""
        self._led_for_ms = 0
        self._next_scan_s = 0.0
        self._next_log_s = 0.0
        self.interval_ms = limits.PKARR_CAPACITY_NEAR_MS
        self.evicted = 0
        """Packets and tombstones that this node has evicted as the leader."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if led_for_ms < self._led_for_ms:  # a new term
            self._fitting = None
        self._led_for_ms = led_for_ms
        usage = self._packets.usage()
        is_far = self._capacity.is_far(usage)
        self.interval_ms = limits.PKARR_CAPACITY_FAR_MS if is_far else limits.PKARR_CAPACITY_NEAR_MS
        fits = usage.disk_bytes <= self._capacity.max_bytes
        if self._fitting is None or fits or self._capacity.is_oversized(usage):
            self._fitting = usage.packets
        began_s = time.monotonic()
        if began_s < self._next_scan_s or not (self._excess(usage, 0) or self._needs_sample(usage)):
            return False
        self._sampled_at = usage
        rows, sample = await self._survey(usage)
        live_bytes = usage.packets * sum(sample) // max(len(sample), 1)
        excess = self._excess(usage, live_bytes)
        victims: list[bytes] = []
        if excess:
            victims = await self._choose(
                rows, min(excess, limits.PKARR_EVICTED_PER_SCAN), usage.packets - excess
            )
        if excess <= limits.PKARR_EVICTED_PER_SCAN or not victims:
            now_s = time.monotonic()
            self._next_scan_s = now_s + (now_s - began_s) * limits.PKARR_EVICTION_IDLE_FACTOR
        await self._evict(victims, live_bytes)
        return False

    def _needs_sample(self, usage: PacketUsage) -> bool:
        """Whether the table is oversized, and has changed enough since the last sample to take a new one."""
        if not self._capacity.is_oversized(usage):
            return False
        pairs = zip(usage, self._sampled_at, strict=True)
        return any(abs(now - then) > now // limits.PKARR_RESAMPLE_PART for now, then in pairs)

    def _excess(self, usage: PacketUsage, live_bytes: int) -> int:
        """How many packets to evict.

        Evicting until the size is back at `max_bytes` could take more than half of all packets. New keys fill
        the gaps instead, and it is usually enough to hold the number of packets steady. If the table becomes
        oversized nevertheless, either packets have grown or gaps have, and the live bytes tell which.
        """
        capacity = self._capacity
        excess = 0
        if capacity.max_packets:
            excess = max(excess, usage.packets - capacity.max_packets)
        if capacity.is_oversized(usage):
            excess = max(excess, _packets_beyond(usage.packets, live_bytes, capacity.max_live_bytes))
            excess = max(excess, _packets_beyond(usage.packets, usage.disk_bytes, capacity.ceiling_bytes))
        elif 0 < capacity.max_bytes < usage.disk_bytes and self._fitting is not None:
            excess = max(excess, usage.packets - self._fitting)
        return excess

    async def _survey(self, usage: PacketUsage) -> tuple[int, list[int]]:
        """The number of rows in the admission list and, if the table is oversized, the sizes of a random
        sample of their packets."""
        rows = 0
        sample: list[int] = []
        is_sampling = self._capacity.is_oversized(usage)
        stride = max(usage.packets // limits.PKARR_SAMPLED_PACKETS, 1)
        # One row is drawn from each stride, so that a flood can't tell which of its keys will be measured.
        drawn = secrets.randbelow(stride)
        async for (page,) in Pace().batches(self._admissions.pages(limits.PKARR_EVICTION_PAGE), 1):
            while is_sampling and drawn < rows + len(page):
                sample.append(self._size(page[drawn - rows][PKARR_SOURCE_BYTES:]))
                drawn = len(sample) * stride + secrets.randbelow(stride)
            rows += len(page)
        return rows, sample

    def _size(self, public_key: bytes) -> int:
        """The live bytes of one key."""
        record = self._packets.get(public_key)
        return 0 if record is None else len(record.payload) + len(record.answers)

    async def _choose(self, rows: int, wanted: int, staying: int) -> list[bytes]:
        """Up to `wanted` of the first `rows` keys to evict, in order. `staying` packets fit."""
        pace = Pace()
        newcomers = staying // limits.PKARR_NEWCOMER_PART
        ranking = Ranking(rows, newcomers, wanted, self._allowed_keys())
        async for (page,) in pace.batches(self._admissions.pages(limits.PKARR_EVICTION_PAGE), 1):
            ranking.add(page)
        victims: list[bytes] = []
        async for keys in pace.batches(ranking.drain(), limits.PKARR_EVICTION_PAGE):
            victims += keys
        return victims[::-1]

    async def _evict(self, victims: list[bytes], live_bytes: int) -> None:
        """Evict from the start of `victims` until the store is within its bounds."""
        position = 0
        evicted_before = self.evicted
        while position < len(victims):
            usage = self._packets.usage()
            count = min(self._excess(usage, live_bytes), limits.PKARR_EXPIRE_BATCH)
            if 0 < self._capacity.max_bytes < usage.disk_bytes:
                # The victims may be far larger than the average, so take small steps.
                count = min(count, 1 + usage.packets // limits.PKARR_EVICTION_STEP_PART)
            if not count:
                break
            allowed = self._allowed_keys()  # the list may have changed during the scan
            keys = tuple(key for key in victims[position : position + count] if key not in allowed)
            position += count
            if keys:
                if live_bytes > 0:
                    live_bytes -= sum(map(self._size, keys))
                result = await self._proposer.propose(PacketsEvict(keys))
                if not isinstance(result, EvictResult):
                    raise InvariantViolation("the result is that of another command")
                self.evicted += result.removed
        if self.evicted > evicted_before and time.monotonic() >= self._next_log_s:
            self._next_log_s = time.monotonic() + limits.PKARR_EVICTION_LOG_MS / 1_000
            log.warning(
                "packets_evicted",
                evicted=self.evicted - evicted_before,
                evicted_total=self.evicted,
                stored=self._packets.count(),
            )
