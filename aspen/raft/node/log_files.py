"""The on-disk Raft log: a write-ahead log of hard state and entries, with one fsync per write.

The log consists of *segment* files named `log-<number>`, in the same directory as the LMDB file. Each write
appends one record to the last segment. Segments are preallocated with zeros, so that most writes don't change
any file system metadata.

::

    segment: header ‖ record ‖ … ‖ zeros
    record:  head ‖ length u32 of each entry ‖ entries ‖ zeros ‖ mark     (whole sectors)
    entry:   term u64 ‖ kind u8 ‖ CRC-32 u32 ‖ data                       (the checksum covers its index, too)

An entry replaces the existing entry with the same index and all later entries (Raft §5.3). If the replaced
entry is in an earlier segment, a new segment is started, and its header records where the previous segment
now ends. The log is compacted by deleting the oldest segments.

A power cut can leave the last record torn (partly written). Such a record was never acknowledged, so it is
dropped. An invalid record counts as damaged rather than torn if a later record follows it or if none of its
sectors is missing, and then the node stops. Checksums and end marks are salted with a random number from the
header, so that entry data can't be mistaken for a record.
"""

from __future__ import annotations

import os
import struct
import sys
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from mmap import mmap
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import msgspec

from aspen import limits
from aspen.base.files import sync_directory
from aspen.errors import StorageError, StorageFull, invariant
from aspen.raft.core.messages import Entry, EntryKind, HardState
from aspen.state.store.environment import FULL, allocate, private_opener

_MAGIC: Final = b"ASPENLOG"
_VERSION: Final = 1
_SECTOR: Final = 512
"""The unit that a disk writes atomically."""
_HEADER: Final = struct.Struct(">8sIIQQQQQQ")
"""The segment header: magic, version, salt, number of the first record, index and term of the entry that
precedes the segment, and hard state."""
_HEAD: Final = struct.Struct(">IIIIQQQQQ")
"""The record head: checksums of head and body, sector count, entry count, record number, hard state, and
index of the first entry."""
_CHECKSUM: Final = struct.Struct(">I")
_INDEX: Final = struct.Struct(">Q")
_MARK: Final = struct.Struct(">II")
_NO_MARK: Final = bytes(_MARK.size)
_LENGTH_BYTES: Final = 4
_SEGMENT_PREFIX: Final = "log-"
ENTRY_HEAD: Final = struct.Struct(">QBI")
_CHECKSUMMED_FIELDS: Final = struct.Struct(">QQB")

COMMIT_FILE: Final = "commit"
"""The name of the file that stores the commit index. It is written without fsync."""
_ADVICE: Final = (
    "Writes that this node had acknowledged may be lost. Remove the node from its cluster, delete its data "
    "directory including identity.key, and join again. If it was the only member, restore a backup"
)


def encode_entry(entry: Entry) -> bytes:
    checksum = zlib.crc32(
        entry.data, zlib.crc32(_CHECKSUMMED_FIELDS.pack(entry.index, entry.term, entry.kind))
    )
    return ENTRY_HEAD.pack(entry.term, entry.kind, checksum) + entry.data


def decode_entry(index: int, value: bytes) -> Entry:
    """Decode an entry and verify its checksum. Raises `StorageError`."""
    try:
        term, kind, checksum = ENTRY_HEAD.unpack_from(value)
    except struct.error:
        raise StorageError(f"log entry {index} is truncated") from None
    data = value[ENTRY_HEAD.size :]
    if zlib.crc32(data, zlib.crc32(_CHECKSUMMED_FIELDS.pack(index, term, kind))) != checksum:
        raise StorageError(f"log entry {index} is corrupt: its checksum does not match")
    return Entry(term, index, EntryKind(kind), data)


class _Head(NamedTuple):
    """The head of a record."""

    checksum: int
    """The checksum of the body."""
    size: int
    """The size of the whole record."""
    entries: int
    number: int
    hard_state: HardState
    first: int


class _End(NamedTuple):
    """The state of the log at the end of a segment."""

    hard_state: HardState
    last_index: int
    record: int
    """The number of the next record."""
    is_torn: bool
    """True if a torn record occupies the position of the next record."""


@dataclass(slots=True)
class _Segment:
    """One file of the log. It contains the entries from `index + 1` to `last`."""

    path: Path
    number: int
    salt: int
    record: int
    """The number of the segment's first record."""
    index: int
    term: int
    """The term of the entry at `index`."""
    hard_state: HardState
    """The hard state at the start of the segment."""
    last: int = 0
    records: list[tuple[int, int]] = field(default_factory=list)
    """(index of the first entry, offset) for each record that contains entries."""
    end: int = 0
    """The offset of the next record, or 0 if the segment hasn't been scanned yet."""
    size: int = 0
    """The size of the file."""

    def add(self, first: int, offset: int) -> None:
        """Register the record at `offset`, whose first entry has the index `first`."""
        while self.records and self.records[-1][0] >= first:
            self.records.pop()
        self.records.append((first, offset))

    def mark(self, number: int) -> bytes:
        """Return the mark that ends the record with this number."""
        return _MARK.pack(self.salt, number & 0xFFFFFFFF)

    def head_at(self, data: bytes, offset: int) -> _Head | None:
        """Parse the record head at `offset`. Return None if there is no valid head."""
        if len(data) < offset + _HEAD.size:
            return None
        checksum, body, sectors, entries, number, term, vote, commit, first = _HEAD.unpack_from(data, offset)
        if zlib.crc32(data[offset + _CHECKSUM.size : offset + _HEAD.size], self.salt) != checksum:
            return None
        return _Head(body, sectors * _SECTOR, entries, number, HardState(term, vote, commit), first)

    def find_records(self, following: int | None = None) -> _End:
        """Scan the segment and register its records.

        `following` is the number of the next segment's first record, or None for the newest segment.

        Raises `StorageError` if a record is damaged.
        """
        data = _read_file(self.path)
        hard_state = self.hard_state
        last = self.index
        number = self.record
        offset = _SECTOR  # The header occupies the first sector.
        while number != following:
            head = self.head_at(data, offset)
            if head is None or head.number != number:
                break
            end = offset + head.size
            body = data[offset + _HEAD.size : end - _MARK.size]
            if (
                data[end - _MARK.size : end] != self.mark(number)
                or zlib.crc32(body, self.salt) != head.checksum
            ):
                break
            if head.entries:
                self.add(head.first, offset)
                last = head.first + head.entries - 1
            hard_state = head.hard_state
            number += 1
            offset = end
        if following not in (None, number):
            self.raise_damaged(offset)
        self.end = offset
        return _End(hard_state, last, number, following is None and self._is_torn(data, offset, number))

    def _is_torn(self, data: bytes, offset: int, number: int) -> bool:
        """Return True if there is a torn record at `offset`, and False if only zeros follow.

        Raises `StorageError` if the record was written completely and has been damaged since.
        """
        if data.count(0, offset) == len(data) - offset:
            return False
        for later in range(offset + _SECTOR, len(data), _SECTOR):
            head = self.head_at(data, later)
            if head is not None and head.number > number:
                self.raise_damaged(offset)
        for end in range(offset + _SECTOR, len(data) + 1, _SECTOR):
            mark = data[end - _MARK.size : end]
            if mark == self.mark(number):
                self.raise_damaged(offset)
            if mark == _NO_MARK:
                break
        return True

    def entries(self, first: int, end: int) -> Iterator[Entry]:
        """Yield the entries [first, end), which must all be in this segment. Raises `StorageError`."""
        records = [*self.records]
        position = bisect_right(records, first, key=itemgetter(0)) - 1
        # Pair each record with its successor, which supersedes all entries from its own first index on.
        with open(self.path, "rb") as file:
            for (start, offset), (following, _) in zip(
                records[position:], [*records[position + 1 :], (end, 0)], strict=True
            ):
                if start >= end:
                    return
                file.seek(offset)
                head = self.head_at(file.read(_HEAD.size), 0)
                if head is None:
                    self.raise_damaged(offset)
                body = file.read(head.size - _HEAD.size)
                entry_offset = _LENGTH_BYTES * head.entries
                for index, length in enumerate(struct.unpack_from(f">{head.entries}I", body), start):
                    if first <= index < min(end, following):
                        try:
                            yield decode_entry(index, body[entry_offset : entry_offset + length])
                        except StorageError as error:
                            self.raise_damaged(offset, str(error))
                    entry_offset += length

    def raise_damaged(self, offset: int, problem: str = "the log is damaged") -> NoReturn:
        raise StorageError(f"{self.path}, byte {offset}: {problem}. {_ADVICE}")


def _open_segment(path: Path, *, is_newest: bool) -> _Segment | None:
    """Read a segment's header. Return None if a power cut has left the header incomplete."""
    data = _read_file(path, _SECTOR)
    header = data[: _HEADER.size]
    checksum = data[_HEADER.size : _HEADER.size + _CHECKSUM.size]
    if _CHECKSUM.pack(zlib.crc32(header)) != checksum:
        data = _read_file(path)
        if is_newest and data.count(0, _SECTOR) == max(0, len(data) - _SECTOR):
            return None
        raise StorageError(f"{path}, byte 0: the header is damaged. {_ADVICE}")
    magic, version, salt, record, index, term, *hard_state = _HEADER.unpack(header)
    if (magic, version) != (_MAGIC, _VERSION):
        raise StorageError(f"{path} has format {version}; this version of Aspen reads {_VERSION}")
    size = path.stat().st_size
    number = int(path.name.removeprefix(_SEGMENT_PREFIX))
    return _Segment(path, number, salt, record, index, term, HardState(*hard_state), size=size)


def _read_file(path: Path, size: int = -1) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(size)
    except OSError as error:
        raise StorageError(f"can't read {path}: {error.strerror}") from None


def _read_commit_file(path: Path) -> int:
    """Return the index in the commit file, or 0 if the file is missing or its checksum is wrong."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return 0
    encoded = data[: _INDEX.size]
    return _INDEX.unpack(encoded)[0] if data[_INDEX.size :] == _CHECKSUM.pack(zlib.crc32(encoded)) else 0


def _map_commit_file(path: Path) -> mmap:
    """Memory-map the commit file. The kernel eventually writes it back, even if this process is killed."""
    size = _INDEX.size + _CHECKSUM.size
    try:
        with open(path, "ab", opener=private_opener) as file:
            allocate(file.fileno(), size)
        with open(path, "r+b") as file:
            return mmap(file.fileno(), size)
    except OSError as error:
        raise _write_error(path, error) from None


def _write(descriptor: int, data: bytes, offset: int) -> None:
    while data:
        written = os.pwrite(descriptor, data, offset)
        data = data[written:]
        offset += written


def _write_error(path: Path, error: OSError) -> StorageError:
    error_type = StorageFull if error.errno in FULL else StorageError
    return error_type(f"can't write the log to {path}: {error.strerror}")


def _split_into_records(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split entries into one batch per record. If there are no entries, yield one empty batch."""
    begin = size = 0
    for position, entry in enumerate(entries):
        if size and size + len(entry.data) > limits.RAFT_LOG_RECORD_BYTES:
            yield entries[begin:position]
            begin = position
            size = 0
        size += len(entry.data)
    yield entries[begin:]


class LogFiles:
    """The segment files in one directory. Opening the log doesn't modify any file.

    One thread writes. Another thread may read the entries that have been reported as durable.
    """

    def __init__(self, folder: Path) -> None:
        """Open the log. Raises `StorageError` if a file is unreadable or damaged."""
        self._folder = folder
        self._descriptor = -1
        self._commit_map: mmap | None = None
        self._record = 1
        """The number of the next record."""
        self._unsynced: tuple[bytes, int] | None = None
        """The newest record and its offset, until it is durable."""
        self._sync_failed = False
        """True if an fsync has failed, in which case the kernel may have discarded the unsynced record."""
        self._is_torn = False
        """True if a torn record occupies the position of the next record."""
        self.hard_state = HardState()
        self._segments: list[_Segment] = []
        paths = sorted(folder.glob(f"{_SEGMENT_PREFIX}*"))
        for path in paths:
            segment = _open_segment(path, is_newest=path is paths[-1])
            if segment is not None:
                if self._segments and segment.number != self._segments[-1].number + 1:
                    self._segments.clear()  # Segments before a gap are leftovers of a compaction.
                self._segments.append(segment)
        if self._segments:
            self.hard_state, last, self._record, self._is_torn = self._segments[-1].find_records()
            for segment in reversed(self._segments):
                segment.last = last
                last = min(last, segment.index)
        stored_commit = _read_commit_file(folder / COMMIT_FILE)
        if self.hard_state.commit < stored_commit <= self.last_index:
            self.hard_state = msgspec.structs.replace(self.hard_state, commit=stored_commit)

    @property
    def start(self) -> tuple[int, int]:
        """The index and term of the entry that precedes the first entry in the log."""
        return (self._segments[0].index, self._segments[0].term) if self._segments else (0, 0)

    @property
    def last_index(self) -> int:
        return self._segments[-1].last if self._segments else 0

    # --- reading ------------------------------------------------------------------------------

    def entries(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries in [low, high) that the log contains. Raises `StorageError`."""
        segments = [*self._segments]
        for position, segment in enumerate(segments):
            first = max(low, segment.index + 1)
            end = min(high, segment.last + 1)
            if first < end:
                if not segment.end:
                    segment.find_records(segments[position + 1].record)
                yield from segment.entries(first, end)

    # --- writing ------------------------------------------------------------------------------

    def begin(self, index: int, term: int, hard_state: HardState) -> None:
        """Start a new segment after the entry (`index`, `term`), discarding any later entries.

        Raises the same errors as `write`.
        """
        self.sync()
        number = self._segments[-1].number + 1 if self._segments else 1
        salt = int.from_bytes(os.urandom(4), "big") | 1
        path = self._folder / f"{_SEGMENT_PREFIX}{number:010}"
        segment = _Segment(path, number, salt, self._record, index, term, hard_state, last=index)
        header = _HEADER.pack(
            _MAGIC, _VERSION, salt, self._record, index, term, *msgspec.structs.astuple(hard_state)
        )
        header += _CHECKSUM.pack(zlib.crc32(header))
        try:
            descriptor = os.open(segment.path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                _write(descriptor, header.ljust(limits.RAFT_LOG_ALLOCATE_BYTES, b"\0"), 0)
                os.fdatasync(descriptor)
                sync_directory(self._folder)
            except BaseException:
                os.close(descriptor)
                raise
        except OSError as error:
            raise _write_error(segment.path, error) from None
        segment.end = _SECTOR
        segment.size = limits.RAFT_LOG_ALLOCATE_BYTES
        self.close()
        self._descriptor = descriptor
        for earlier in self._segments:
            earlier.last = min(earlier.last, index)
        self._segments.append(segment)
        self.hard_state = hard_state
        self._is_torn = False

    def write(self, hard_state: HardState, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Append entries and make them durable. With `sync=False`, the caller must call `sync` later.

        Raises `StorageFull` if the disk is full, in which case the call can be retried. Raises `StorageError`
        if the disk has failed, in which case it is unknown what was written.
        """
        if not self._segments:
            self.begin(0, 0, self.hard_state)
        if entries and entries[0].index <= self._segments[-1].index:
            before = entries[0].index - 1
            self.begin(before, self._term(before), self.hard_state)
        for batch in _split_into_records(entries):
            self.sync()
            # The stored commit index must never be ahead of the stored entries.
            last = batch[-1].index if batch else self.last_index
            self._append(HardState(hard_state.term, hard_state.vote, min(hard_state.commit, last)), batch)
        if sync:
            self.sync()

    def sync(self) -> None:
        """Make the last record durable. Raises the same errors as `write`."""
        if self._unsynced is None:
            return
        record, offset = self._unsynced
        try:
            if self._sync_failed:
                _write(self._descriptor, record, offset)
            os.fdatasync(self._descriptor)
        except OSError as error:
            self._sync_failed = True
            raise _write_error(self._segments[-1].path, error) from None
        self._unsynced = None
        self._sync_failed = False

    def probe(self) -> None:
        """Test the disk without changing the log, by rewriting and syncing a sector of the zero padding.

        Raises the same errors as `write`.
        """
        if not self._segments:
            return
        self.sync()
        segment = self._segments[-1]
        zeros = bytes(_SECTOR)
        try:
            if self._descriptor < 0:
                self._open_newest(segment)
            _write(self._descriptor, zeros, segment.end)
        except OSError as error:
            raise _write_error(segment.path, error) from None
        self._unsynced = zeros, segment.end
        self.sync()

    def _term(self, index: int) -> int:
        start, term = self.start
        if index == start:
            return term
        invariant(index > start, "an entry would replace a compacted entry")
        return next(self.entries(index, index + 1)).term

    def _append(self, hard_state: HardState, entries: Sequence[Entry]) -> None:
        segment = self._segments[-1]
        number = self._record
        invariant(not entries or entries[0].index <= segment.last + 1, "the log would have a gap")
        encoded = [encode_entry(entry) for entry in entries]
        body = b"".join((struct.pack(f">{len(encoded)}I", *map(len, encoded)), *encoded))
        sectors = (_HEAD.size + len(body) + _MARK.size + _SECTOR - 1) // _SECTOR
        size = sectors * _SECTOR
        body = body.ljust(size - _HEAD.size - _MARK.size, b"\0")
        first = entries[0].index if entries else 0
        fields = sectors, len(encoded), number, *msgspec.structs.astuple(hard_state), first
        head = _HEAD.pack(0, zlib.crc32(body, segment.salt), *fields)[_CHECKSUM.size :]
        record = b"".join((_CHECKSUM.pack(zlib.crc32(head, segment.salt)), head, body, segment.mark(number)))
        end = segment.end + size
        try:
            if self._descriptor < 0:
                self._open_newest(segment)
            if end > segment.size:
                record = record.ljust(size + limits.RAFT_LOG_ALLOCATE_BYTES, b"\0")
            _write(self._descriptor, record, segment.end)
            if sys.platform == "linux":  # On Linux, this advice starts writeback without waiting for it.
                os.posix_fadvise(self._descriptor, segment.end, len(record), os.POSIX_FADV_DONTNEED)
        except OSError as error:
            raise _write_error(segment.path, error) from None
        self._unsynced = record, segment.end
        segment.size = max(segment.size, segment.end + len(record))
        if entries:
            segment.add(first, segment.end)
            segment.last = entries[-1].index
        segment.end = end
        self._record += 1
        self.hard_state = hard_state

    def _open_newest(self, segment: _Segment) -> None:
        """Reopen the newest segment for writing after a restart, and truncate a torn record."""
        self._descriptor = os.open(segment.path, os.O_WRONLY | os.O_CLOEXEC)
        if self._is_torn:
            os.ftruncate(self._descriptor, segment.end)
            segment.size = segment.end
            self._is_torn = False

    def note_commit(self, index: int) -> None:
        """Store the commit index without fsync. Raises `StorageFull` or `StorageError`."""
        if self._commit_map is None:
            self._commit_map = _map_commit_file(self._folder / COMMIT_FILE)
        encoded = _INDEX.pack(index)
        self._commit_map[:] = encoded + _CHECKSUM.pack(zlib.crc32(encoded))

    # --- compaction ---------------------------------------------------------------------------

    def compact(
        self, applied: int, keep_entries: int, keep_bytes: int, before_removal: Callable[[], None]
    ) -> bool:
        """Delete the oldest segments that exceed the retention limits, and return True if there were any.

        Only entries up to `applied` are deleted. `before_removal` is called first, and must make the state at
        `applied` durable.
        """
        if not self._segments:
            return False
        newest = self._segments[-1]
        # Only whole segments can be deleted, so keep each segment to a fraction of the retention limits.
        max_entries = max(limits.RAFT_COMPACT_ENTRIES // 2, keep_entries // 8)
        max_bytes = min(limits.RAFT_LOG_SEGMENT_BYTES, keep_bytes // 4)
        if newest.last - newest.index >= max_entries or newest.end >= max_bytes:
            with suppress(StorageFull):  # The segment keeps growing until there is space for a new one.
                self.begin(newest.last, self._term(newest.last), self.hard_state)
        size = sum(segment.size for segment in self._segments)
        count = 0
        for segment in self._segments[:-1]:
            last_removable = applied if size > keep_bytes else applied - keep_entries
            if segment.last > last_removable:
                break
            size -= segment.size
            count += 1
        if not count:
            return False
        before_removal()
        removed = self._segments[:count]
        del self._segments[:count]
        for segment in removed:
            os.unlink(segment.path)
        return True

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)
        commit_map = self._commit_map
        self._commit_map = None
        if commit_map is not None:
            commit_map.close()
