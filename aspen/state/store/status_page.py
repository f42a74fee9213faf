"""The status page: shared memory between the node process and its UDP workers.

It is a mapped file of 64-bit words. The node writes what a worker must know before each answer: whether data
has changed, which environment of the store is current, whether the data may be old. Each worker writes its
counters. Every word has only one writer, and aligned 64-bit writes are atomic on the platforms that Python's
mmap supports, so no lock is needed. To ask LMDB instead would cost a microsecond for each query.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple, Self

from aspen.errors import StorageError, invariant
from aspen.limits import DNS_CHANGES, DNS_WORKERS
from aspen.state.store.environment import allocate, private_opener

MAGIC: Final = int.from_bytes(b"aspen\x00\x00\x03", "big")

STATUS_PAGE_FILE: Final = "status.page"
"""The file's name in the data directory."""

# Word indexes; the node process writes these.
WORD_MAGIC: Final = 0
GENERATION: Final = 1
"""Counts changes that concern DNS."""
EPOCH: Final = 2
"""Counts environments of the store. When it changes, workers open the new one."""
WORKER_COUNT: Final = 3
CHANGES: Final = 4
"""Counts the marks written to the ring of changes. It changes just before `GENERATION` does."""
DNS_STALENESS: Final = 5
"""Whether the node has contact with its cluster: a value of `dns.answer.settings.Staleness`."""
MEMBERS: Final = 6
"""Counts changes of the file with the cluster's nodes (`dns.server.members_file`)."""
CLOCK_OFFSET: Final = 7
"""The cluster's time minus the monotonic clock, in milliseconds; 0 until the node has written it."""
PACKET_CUTOFF: Final = 8
"""Packets that were last published before this time have expired."""

_RING_START: Final = 64
CHANGE_MARK_BYTES: Final = 8
_EVERYTHING: Final = 0
_HEADER_WORDS: Final = _RING_START + DNS_CHANGES
COUNTERS_PER_WORKER: Final = 384
PULSE: Final = COUNTERS_PER_WORKER - 1
"""A worker's heartbeat: it changes every second unless the worker is stuck."""
_WORD_BYTES: Final = 8


class WorkerCounters(NamedTuple):
    """The words of one worker, which only this worker writes."""

    words: memoryview
    base: int

    def add(self, counter: int, amount: int) -> None:
        invariant(0 <= counter < COUNTERS_PER_WORKER, "counter index out of its block")
        self.words[self.base + counter] += amount

    def get(self, counter: int) -> int:
        return int(self.words[self.base + counter])


def _word(index: int) -> property:
    def read(page: StatusPage) -> int:
        return int(page.words[index])

    def write(page: StatusPage, value: int) -> None:
        page.words[index] = value

    return property(read, write)


class StatusPage:
    """The mapped page. For frequent reads, use `words` directly: `page.words[GENERATION]`."""

    generation = _word(GENERATION)
    epoch = _word(EPOCH)
    dns_staleness = _word(DNS_STALENESS)
    members = _word(MEMBERS)
    clock_offset_ms = _word(CLOCK_OFFSET)
    packet_cutoff_ms = _word(PACKET_CUTOFF)

    def __init__(self, mapping: mmap.mmap) -> None:
        self._mapping = mapping
        self.words = memoryview(mapping).cast("Q")
        self.worker_count = int(self.words[WORKER_COUNT])

    @classmethod
    def create(cls, path: Path, workers: int) -> Self:
        """Create the page of a node that starts. The page of an earlier run is replaced, not reused, so that
        its workers can't write to the new one if they are still running. Raises `StorageError` if there is no
        room."""
        invariant(0 <= workers <= DNS_WORKERS, "more workers than the page may hold")
        words = _HEADER_WORDS + workers * COUNTERS_PER_WORKER
        aside = path.with_name(path.name + ".new")
        try:
            page = cls._make(aside, words)
        except OSError:
            path.unlink(missing_ok=True)
            try:
                page = cls._make(aside, words)
            except OSError as error:
                raise StorageError(f"can't make the status page {path}: {error}") from None
        page.words[WORKER_COUNT] = page.worker_count = workers
        page.words[WORD_MAGIC] = MAGIC
        os.replace(aside, path)
        return page

    @classmethod
    def open(cls, path: Path) -> Self:
        """Map the page of a running node. Raises `StorageError` if the file is invalid."""
        try:
            with open(path, "r+b") as file:
                size = os.fstat(file.fileno()).st_size
                if size < _HEADER_WORDS * _WORD_BYTES:
                    raise StorageError(f"{path} is too short for a status page")
                page = cls(mmap.mmap(file.fileno(), size - size % _WORD_BYTES))
        except OSError as error:
            raise StorageError(f"can't open the status page {path}: {error}") from None
        if page.words[WORD_MAGIC] != MAGIC:
            raise StorageError(f"{path} is not a status page of this version")
        return page

    @classmethod
    def _make(cls, path: Path, words: int) -> Self:
        with open(path, "w+b", opener=private_opener) as file:
            allocate(file.fileno(), words * _WORD_BYTES)
            return cls(mmap.mmap(file.fileno(), words * _WORD_BYTES))

    def wall_ms(self) -> int:
        """The time that the node acts on; that of the system clock while the node is still starting."""
        offset_ms: int = self.words[CLOCK_OFFSET]
        return time.monotonic_ns() // 1_000_000 + offset_ms if offset_ms else time.time_ns() // 1_000_000

    def note_changes(self, public_keys: Collection[bytes] | None) -> None:
        """Report that the packets of these keys have changed; None means that anything may have changed.

        The marks are written before the generation changes, so a worker that sees the change finds them.
        """
        words, marks = self.words, [_EVERYTHING]
        if public_keys is not None and len(public_keys) <= DNS_CHANGES // 4:
            marks = [int.from_bytes(key[:CHANGE_MARK_BYTES], "big") for key in public_keys]
        for at, mark in enumerate(marks, words[CHANGES]):
            words[_RING_START + at % DNS_CHANGES] = mark
        words[CHANGES] += len(marks)
        words[GENERATION] += 1

    def changes_since(self, seen: int) -> tuple[int, list[bytes] | None]:
        """The number of changes so far, and the marks (the first octets of public keys) of those after the
        first `seen`. The marks are None if anything may have changed, or there were too many changes."""
        words = self.words
        count = int(words[CHANGES])
        if count - seen > DNS_CHANGES // 2:
            return count, None
        marks = [int(words[_RING_START + at % DNS_CHANGES]) for at in range(seen, count)]
        # Half a ring is read, at most a quarter is being written ahead of the count: none of these
        # was written over, unless so much was noted meanwhile that the count tells.
        if _EVERYTHING in marks or words[CHANGES] - seen > DNS_CHANGES // 2:
            return count, None
        return count, [mark.to_bytes(CHANGE_MARK_BYTES, "big") for mark in marks]

    def worker(self, index: int) -> WorkerCounters:
        invariant(0 <= index < self.worker_count, "no such worker on the status page")
        return WorkerCounters(self.words, _HEADER_WORDS + index * COUNTERS_PER_WORKER)

    def close(self) -> None:
        self.words.release()
        self._mapping.close()
