"""The status page: shared memory between the node process and its UDP workers.

The page is an array of 64-bit words. The node publishes what a worker must check before each
response: whether the data has changed, which LMDB environment is current, and whether the data may be stale.
Querying LMDB for this would cost a microsecond per query. Each worker also publishes its counters on the
page.

The workers inherit the page as a file that exists only in memory. On a disk, the kernel would write it back
twice a minute.

No lock is needed, because every word has a single writer, and aligned 64-bit writes are atomic on the
platforms that Python's mmap supports.

So that workers can invalidate their caches selectively, the page also has a ring buffer of recent changes.
Each element is a *mark*: the first bytes of a public key whose packet has changed.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Collection
from typing import Final, NamedTuple, Self

from aspen.base.limits import DNS_CHANGE_RING_SIZE, DNS_WORKERS
from aspen.base.memory_file import memory_file
from aspen.errors import StorageError, invariant

MAGIC: Final = int.from_bytes(b"aspen\x00\x00\x03", "big")

# The indexes of the words that the node process writes.
WORD_MAGIC: Final = 0
GENERATION: Final = 1
"""Incremented on every change that affects DNS."""
EPOCH: Final = 2
"""Incremented when the store switches to a new environment, which the workers must then open."""
WORKER_COUNT: Final = 3
CHANGES: Final = 4
"""The total number of marks written to the ring buffer. It is updated just before `GENERATION`."""
DNS_STALENESS: Final = 5
"""A `dns.answer.settings.Staleness` value, which says whether the node is in contact with its cluster."""
MEMBERS_VERSION: Final = 6
"""Incremented when the file that lists the cluster's nodes changes (`nameserver.members_file`)."""
CLOCK_OFFSET: Final = 7
"""The cluster time minus the monotonic clock, in milliseconds. It is 0 until the node first writes it."""
PACKET_CUTOFF: Final = 8
"""Packets that were last published before this time have expired."""
DNS_BEHIND: Final = 9
"""1 while the node is behind a working majority (`cluster.lag`), and otherwise 0."""
NODE_ID: Final = 10
"""The node's ID, for the workers' log. A new node may get its ID only after the workers have started."""
NOTICES: Final = 11
"""Incremented after `SETTINGS_VERSION` and `DNS_STALENESS`, and when the query watches' filters change."""
SETTINGS_VERSION: Final = 12
"""Incremented when the DNS settings change (`nameserver.settings_file`). It is 0 until they first do."""

_RING_START: Final = 64
CHANGE_MARK_BYTES: Final = 8
_EVERYTHING: Final = 0
"""A special mark, which tells workers that anything may have changed."""
_HEADER_WORDS: Final = _RING_START + DNS_CHANGE_RING_SIZE
COUNTERS_PER_WORKER: Final = 384
HEARTBEAT_COUNTER: Final = COUNTERS_PER_WORKER - 1
"""The counter that serves as a worker's heartbeat. It changes every second unless the worker is stuck."""
_WORD_BYTES: Final = 8


class WorkerCounters(NamedTuple):
    """One worker's block of counters. Only that worker writes to it."""

    words: memoryview
    base: int

    def add(self, counter: int, amount: int) -> None:
        invariant(0 <= counter < COUNTERS_PER_WORKER, "counter index out of range")
        self.words[self.base + counter] += amount

    def get(self, counter: int) -> int:
        return int(self.words[self.base + counter])


def _word_property(index: int) -> property:
    def read(page: StatusPage) -> int:
        return int(page.words[index])

    def write(page: StatusPage, value: int) -> None:
        page.words[index] = value

    return property(read, write)


class StatusPage:
    """The mapped page. For frequent reads, use `words` directly: `page.words[GENERATION]`."""

    generation = _word_property(GENERATION)
    node_id = _word_property(NODE_ID)
    epoch = _word_property(EPOCH)
    dns_staleness = _word_property(DNS_STALENESS)
    dns_behind = _word_property(DNS_BEHIND)
    members_version = _word_property(MEMBERS_VERSION)
    notices = _word_property(NOTICES)
    settings_version = _word_property(SETTINGS_VERSION)
    clock_offset_ms = _word_property(CLOCK_OFFSET)
    packet_cutoff_ms = _word_property(PACKET_CUTOFF)

    def __init__(self, descriptor: int) -> None:
        self._mapping = mmap.mmap(descriptor, 0)
        self.descriptor = os.dup(descriptor)
        """The file descriptor that a worker needs to `open` the page."""
        self.words = memoryview(self._mapping).cast("Q")
        self.worker_count = int(self.words[WORKER_COUNT])

    @classmethod
    def create(cls, workers: int) -> Self:
        """Create the page for a starting node."""
        invariant(0 <= workers <= DNS_WORKERS, "too many workers for the status page")
        word_count = _HEADER_WORDS + workers * COUNTERS_PER_WORKER
        with memory_file("status.page", bytes(word_count * _WORD_BYTES)) as file:
            page = cls(file.fileno())
        page.words[WORKER_COUNT] = page.worker_count = workers
        page.words[WORD_MAGIC] = MAGIC
        return page

    @classmethod
    def open(cls, descriptor: int) -> Self:
        """Map the page of a running node. Raises `StorageError` if the file is invalid."""
        if os.fstat(descriptor).st_size < _HEADER_WORDS * _WORD_BYTES:
            raise StorageError("the inherited file is too short for a status page")
        page = cls(descriptor)
        if page.words[WORD_MAGIC] != MAGIC:
            page.close()
            raise StorageError("the inherited file is not a status page of this version")
        return page

    def wall_ms(self) -> int:
        """Return the cluster time, or the system time while the node is still starting."""
        offset_ms: int = self.words[CLOCK_OFFSET]
        if not offset_ms:
            return time.time_ns() // 1_000_000
        return time.monotonic_ns() // 1_000_000 + offset_ms

    def note_changes(self, public_keys: Collection[bytes] | None) -> None:
        """Publish that the packets of these keys have changed. None means that anything may have changed.

        The marks are written before the generation is incremented, so that a worker that sees the new
        generation also sees the marks.
        """
        words = self.words
        marks = [_EVERYTHING]
        # `changes_since` relies on each call writing at most a quarter of the ring.
        if public_keys is not None and len(public_keys) <= DNS_CHANGE_RING_SIZE // 4:
            marks = [int.from_bytes(key[:CHANGE_MARK_BYTES], "big") for key in public_keys]
        for position, mark in enumerate(marks, words[CHANGES]):
            words[_RING_START + position % DNS_CHANGE_RING_SIZE] = mark
        words[CHANGES] += len(marks)
        words[GENERATION] += 1

    def changes_since(self, seen_count: int) -> tuple[int, list[bytes] | None]:
        """Return the current change count, and the marks written since the count was `seen_count`.

        The marks are None if anything may have changed or if there were too many changes.
        """
        words = self.words
        count = int(words[CHANGES])
        if count - seen_count > DNS_CHANGE_RING_SIZE // 2:
            return count, None
        marks = [
            int(words[_RING_START + position % DNS_CHANGE_RING_SIZE]) for position in range(seen_count, count)
        ]
        # The node may have overwritten these marks while they were being read, so check the count again. The
        # node can be up to a quarter of the ring ahead of the count that it has published. The marks are
        # therefore intact if the published count has advanced by no more than half of the ring.
        if _EVERYTHING in marks or words[CHANGES] - seen_count > DNS_CHANGE_RING_SIZE // 2:
            return count, None
        return count, [mark.to_bytes(CHANGE_MARK_BYTES, "big") for mark in marks]

    def worker(self, index: int) -> WorkerCounters:
        invariant(0 <= index < self.worker_count, "no such worker on the status page")
        return WorkerCounters(self.words, _HEADER_WORDS + index * COUNTERS_PER_WORKER)

    def close(self) -> None:
        self.words.release()
        if not self._mapping.closed:
            self._mapping.close()
            os.close(self.descriptor)
