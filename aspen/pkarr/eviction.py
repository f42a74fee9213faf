"""Evicts packets when the store exceeds its limits (see `aspen.pkarr.relay.capacity`).

The *admission list* is a replicated table of all evictable keys, in the order in which they were first
published. Each row identifies the network and the address that published the key. The leader scans this list
from oldest to newest, scores each key, and evicts as many of the highest-scoring keys as necessary.

- A key's *weight* grows with its position in the list, from 1/64 for the oldest key to 1 for the newest.
- A key's *score* is the total weight of its network's keys up to and including itself, plus the same total
  for its address.

The first victims are thus the newest keys of the network that has recently added the most keys. Within that
network, the keys of the busiest address go first. Keys that are added later don't raise a key's score, so an
existing key survives a flood even if the flood comes from the same address.

If a flood uses a different network for each key, only the weights matter, and the newest keys are evicted.
Eviction would then hit every new user immediately. To prevent that, a key in the newest tenth of the list is
spared if it is the first key of its network.

Renewals don't affect the score, because an attacker can easily renew keys, while an honest user may rarely do
so.
All inputs are replicated, so a new leader makes the same choices.

The `max_bytes` limit applies to the packet table's LMDB pages, which include unused space, or *gaps*. A large
packet splits a page, and LMDB merges pages only when they are less than a quarter full. A flood of large
packets can therefore more than double the size of the table, even if all of its keys are evicted.

Other users must not lose their packets because of gaps. If the table is *oversized* (far above `max_bytes`),
eviction is therefore driven by the *live bytes*: the size of the packets themselves, estimated from a sample.
The size of the pages matters again only above `Capacity.ceiling_bytes`, which gaps alone can't reach.
"""

from __future__ import annotations

import heapq
import mmap
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.limits import PKARR_SOURCE_BYTES
from aspen.base.tasks import Pace
from aspen.errors import InvariantViolation
from aspen.pkarr.relay.capacity import TAG_BYTES, Capacity
from aspen.state.packets.admissions import LmdbAdmissions
from aspen.state.packets.commands import EvictResult, PacketsEvict
from aspen.state.packets.table import LmdbPackets, PacketUsage
from aspen.state.ports import Proposer

log = structlog.get_logger("aspen.services.eviction")

# The sample contains this many packets, or up to twice as many.
_PKARR_SAMPLED_PACKETS: Final = 4_096
# A new sample is taken when the table has changed by its size divided by this value (1%).
_PKARR_RESAMPLE_DIVISOR: Final = 100
# Keys are weighted by age when they are ranked for eviction. This is the ratio of the newest key's weight to
# the oldest key's.
_PKARR_NEWEST_WEIGHT: Final = 64
# A scan selects at most this many keys. Each takes about 150 bytes of memory.
_PKARR_EVICTED_PER_SCAN: Final = 1_000_000
# While the table exceeds `max_mib`, one command evicts at most the packet count divided by this value (1%).
_PKARR_EVICTION_STEP_DIVISOR: Final = 100
# Evictions are logged at most once per this interval.
_PKARR_EVICTION_LOG_MS: Final = 60_000

# The leader checks the size of the store at this interval while the store is near its limits.
_PKARR_CAPACITY_NEAR_MS: Final = 50

# An eviction scan reads this many keys per transaction from the list of evictable keys.
PKARR_EVICTION_PAGE: Final = 512

# After a scan, the leader waits for this multiple of the scan's duration.
PKARR_EVICTION_IDLE_FACTOR: Final = 1


_FLOAT_BYTES: Final = 4
_TAG_COUNT: Final[int] = 256**TAG_BYTES
"""The number of possible tags. A tag is a short hash of a network or an address (see `relay/capacity.py`)."""


class Ranking:
    """Scores the rows of the admission list in order, and keeps the highest-scoring keys."""

    def __init__(self, rows: int, newcomers: int, max_victims: int, exempt: frozenset[bytes]) -> None:
        """Select up to `max_victims` keys from a list of `rows` rows. Keys in `exempt` are never selected.

        A key in the last `newcomers` rows isn't selected either if it is the first key of its network.
        """
        self._max_victims = max_victims
        self._exempt = exempt
        self._rows_left = rows
        self._newcomers = newcomers
        self._weight = 1 / _PKARR_NEWEST_WEIGHT
        self._growth: float = _PKARR_NEWEST_WEIGHT ** (1 / max(rows, 1))
        self._networks = _totals_by_tag()
        self._addresses = _totals_by_tag()
        self._threshold = 0.0
        self._candidates: list[tuple[float, bytes]] = []
        """A min-heap of scores and public keys."""

    def add(self, page: list[bytes]) -> None:
        """Score the next rows, ignoring any that were appended after the list was counted."""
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
            # A row consists of the network's tag, the address's tag and the public key.
            network, address = divmod(int.from_bytes(row[:PKARR_SOURCE_BYTES], "big"), _TAG_COUNT)
            network_before = networks[network]
            network_total = network_before + weight
            address_total = addresses[address] + weight
            networks[network] = network_total
            addresses[address] = address_total
            score = network_total + address_total
            # A newcomer is spared if its network has no earlier keys, that is, if `network_before` is 0.
            if score > threshold and (network_before or rows_left >= newcomers):
                threshold = self._add_candidate(score, row[PKARR_SOURCE_BYTES:])
        self._weight = weight
        self._rows_left = rows_left

    def _add_candidate(self, score: float, public_key: bytes) -> float:
        """Add a candidate unless it is exempt, and return the score that further candidates must exceed."""
        candidates = self._candidates
        if public_key not in self._exempt:
            heapq.heappush(candidates, (score, public_key))
        if len(candidates) > self._max_victims:
            self._threshold = heapq.heappop(candidates)[0]
        return self._threshold

    def drain(self) -> Iterator[bytes]:
        """Remove and yield the public keys, lowest score first."""
        while self._candidates:
            yield heapq.heappop(self._candidates)[1]


def _totals_by_tag() -> memoryview[float]:
    """Return a zero-filled array with one float for each possible tag.

    Unlike a dictionary, the array has a fixed size and never stalls to resize. The kernel allocates its pages
    on first use.
    """
    return memoryview(mmap.mmap(-1, _FLOAT_BYTES * _TAG_COUNT, flags=mmap.MAP_PRIVATE)).cast("f")


def packets_over_limit(packets: int, total_bytes: int, limit_bytes: int) -> int:
    """Return how many packets of average size must be removed to reduce `total_bytes` to the limit."""
    if total_bytes <= limit_bytes:
        return 0
    return packets * (total_bytes - limit_bytes) // total_bytes


class PacketEviction:
    """The periodic leader task that evicts packets."""

    name: Final = "packet eviction"
    has_long_runs: Final = True

    def __init__(
        self,
        proposer: Proposer,
        packets: LmdbPackets,
        admissions: LmdbAdmissions,
        capacity: Callable[[], Capacity],
        allowed_keys: Callable[[], frozenset[bytes]],
    ) -> None:
        self._proposer = proposer
        self._packets = packets
        self._admissions = admissions
        self._current_capacity = capacity
        self._allowed_keys = allowed_keys
        self._steady_count: int | None = None
        """The packet count to maintain while the table is above `max_bytes`, but not yet oversized."""
        self._usage_at_last_sample = PacketUsage(packets=0, disk_bytes=0)
        """The usage when the live bytes were last estimated."""
        self._led_for_ms = 0
        self._next_scan_s = 0.0
        self._next_log_s = 0.0
        self.interval_ms = _PKARR_CAPACITY_NEAR_MS
        self.evicted = 0
        """The number of packets and tombstones that this node has evicted as the leader."""

    @property
    def _capacity(self) -> Capacity:
        return self._current_capacity()

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Evict packets if necessary. `led_for_ms` is the time since this node became the leader.

        Always return False, which means that the next run can wait for the regular interval.
        """
        if led_for_ms < self._led_for_ms:  # This is a new term.
            self._steady_count = None
        self._led_for_ms = led_for_ms
        usage = self._packets.usage()
        is_far_from_limits = self._capacity.is_far_from_limits(usage)
        self.interval_ms = limits.PKARR_CAPACITY_FAR_MS if is_far_from_limits else _PKARR_CAPACITY_NEAR_MS
        fits = usage.disk_bytes <= self._capacity.max_bytes
        if self._steady_count is None or fits or self._capacity.is_oversized(usage):
            self._steady_count = usage.packets
        started_s = time.monotonic()
        if started_s < self._next_scan_s:
            return False
        # The live bytes aren't known before the scan, so this check considers only the other limits.
        if self._excess(usage, live_bytes=0) == 0 and not self._needs_sample(usage):
            return False
        self._usage_at_last_sample = usage
        rows, sample = await self._count_and_sample(usage)
        live_bytes = usage.packets * sum(sample) // max(len(sample), 1)
        excess = self._excess(usage, live_bytes)
        victims: list[bytes] = []
        if excess:
            max_victims = min(excess, _PKARR_EVICTED_PER_SCAN)
            victims = await self._choose_victims(rows, max_victims, survivors=usage.packets - excess)
        # Pause in proportion to the duration of this scan, unless more packets must be evicted right away.
        if excess <= _PKARR_EVICTED_PER_SCAN or not victims:
            now_s = time.monotonic()
            self._next_scan_s = now_s + (now_s - started_s) * PKARR_EVICTION_IDLE_FACTOR
        await self._evict(victims, live_bytes)
        return False

    def _needs_sample(self, usage: PacketUsage) -> bool:
        """Return True if the table is oversized and has changed enough to need a new sample."""
        if not self._capacity.is_oversized(usage):
            return False
        pairs = zip(usage, self._usage_at_last_sample, strict=True)
        return any(abs(current - sampled) > current // _PKARR_RESAMPLE_DIVISOR for current, sampled in pairs)

    def _excess(self, usage: PacketUsage, live_bytes: int) -> int:
        """Return the number of packets to evict.

        Shrinking the table back to `max_bytes` could require evicting more than half of all packets. It is
        usually enough to keep the packet count steady, and let new keys fill the gaps. If the table becomes
        oversized anyway, either the packets or the gaps have grown. `live_bytes` shows how much of the size
        is due to the packets.
        """
        capacity = self._capacity
        excess = 0
        if capacity.max_packets:
            excess = max(excess, usage.packets - capacity.max_packets)
        if capacity.is_oversized(usage):
            excess = max(excess, packets_over_limit(usage.packets, live_bytes, capacity.max_live_bytes))
            excess = max(excess, packets_over_limit(usage.packets, usage.disk_bytes, capacity.ceiling_bytes))
        elif 0 < capacity.max_bytes < usage.disk_bytes and self._steady_count is not None:
            excess = max(excess, usage.packets - self._steady_count)
        return excess

    async def _count_and_sample(self, usage: PacketUsage) -> tuple[int, list[int]]:
        """Count the rows of the admission list, and return the count and a sample of packet sizes.

        The sample is empty unless the table is oversized.
        """
        rows = 0
        sample: list[int] = []
        is_sampling = self._capacity.is_oversized(usage)
        stride = max(usage.packets // _PKARR_SAMPLED_PACKETS, 1)
        # Pick a random row from each stride, so that an attacker can't predict which keys will be measured.
        next_sampled_row = secrets.randbelow(stride)
        # Batches of one page let the event loop run after each page.
        async for (page,) in Pace().batches(self._admissions.pages(PKARR_EVICTION_PAGE), 1):
            while is_sampling and next_sampled_row < rows + len(page):
                row = page[next_sampled_row - rows]
                public_key = row[PKARR_SOURCE_BYTES:]
                sample.append(self._live_bytes_of_key(public_key))
                next_sampled_row = len(sample) * stride + secrets.randbelow(stride)
            rows += len(page)
        return rows, sample

    def _live_bytes_of_key(self, public_key: bytes) -> int:
        """Return the live bytes of one key."""
        record = self._packets.get(public_key)
        return 0 if record is None else len(record.payload) + len(record.answers)

    async def _choose_victims(self, rows: int, max_victims: int, survivors: int) -> list[bytes]:
        """Select up to `max_victims` keys from the first `rows` rows, and return them highest score first.

        `survivors` is the number of packets that will remain in the store.
        """
        pace = Pace()
        newcomers = survivors // limits.PKARR_NEWCOMER_DIVISOR
        ranking = Ranking(rows, newcomers, max_victims, self._allowed_keys())
        async for (page,) in pace.batches(self._admissions.pages(PKARR_EVICTION_PAGE), 1):
            ranking.add(page)
        victims: list[bytes] = []
        async for keys in pace.batches(ranking.drain(), PKARR_EVICTION_PAGE):
            victims += keys
        return victims[::-1]

    async def _evict(self, victims: list[bytes], live_bytes: int) -> None:
        """Evict `victims` in order until the store is within its limits."""
        position = 0
        evicted_before = self.evicted
        while position < len(victims):
            usage = self._packets.usage()
            count = min(self._excess(usage, live_bytes), limits.PKARR_EXPIRE_BATCH)
            if 0 < self._capacity.max_bytes < usage.disk_bytes:
                # The victims may be far larger than the average, so take small steps.
                count = min(count, 1 + usage.packets // _PKARR_EVICTION_STEP_DIVISOR)
            if not count:
                break
            allowed = self._allowed_keys()  # The allow list may have changed during the scan.
            keys = tuple(key for key in victims[position : position + count] if key not in allowed)
            position += count
            if keys:
                if live_bytes > 0:
                    live_bytes -= sum(map(self._live_bytes_of_key, keys))
                result = await self._proposer.propose(PacketsEvict(keys))
                if not isinstance(result, EvictResult):
                    raise InvariantViolation("unexpected result type for this command")
                self.evicted += result.removed
        if self.evicted > evicted_before and time.monotonic() >= self._next_log_s:
            self._next_log_s = time.monotonic() + _PKARR_EVICTION_LOG_MS / 1_000
            log.warning(
                "packets_evicted",
                evicted=self.evicted - evicted_before,
                evicted_total=self.evicted,
                stored=self._packets.count(),
            )
