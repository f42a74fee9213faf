"""The on-disk Raft log: a write-ahead log of hard state and entries, with one fsync per write.

The *hard state* is the current term, the vote and the commit index.

The log consists of *segment* files named `log-<number>`, in the same directory as the LMDB file. Each write
appends one record to the last segment. Segments are preallocated with zeros, so that most writes don't change
any file system metadata. In this layout, `‖` means concatenation::

    segment: segment header ‖ record ‖ … ‖ zeros
    record:  record head ‖ length u32 of each entry ‖ entries ‖ zeros ‖ end mark
    entry:   term u64 ‖ kind u8 ‖ CRC-32 u32 ‖ data

A record fills a whole number of sectors. An entry's index isn't stored in the entry, but it is included in
the entry's checksum.

An entry replaces the existing entry with the same index and all later entries (Raft §5.3). If the replaced
entry is in an earlier segment, a new segment is started, and its header records where the previous segment
now ends. The log is compacted by deleting the oldest segments.

A power cut can leave the last record torn (partly written). Such a record was never acknowledged, so it is
dropped. An invalid record is damaged rather than torn if a later record follows it, or if all its sectors
were written. A damaged record stops the node.

Checksums and end marks are salted with a random number from the segment header, so that entry data can't be
mistaken for a record.
"""

from __future__ import annotations

import os
import struct
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from mmap import mmap
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import msgspec
from zlib_ng.zlib_ng import crc32

from aspen.base import limits
from aspen.base.files import link_or_copy, sync_directory
from aspen.errors import StorageError, StorageFull, invariant
from aspen.raft.core.messages import Entry, EntryKind, HardState
from aspen.state.store.environment import DISK_FULL_ERRNOS, allocate, private_opener

# A new segment file is started when the current one reaches this size.
_RAFT_LOG_SEGMENT_BYTES: Final = 16 * 1_048_576

# The log is compacted by deleting whole segment files, so a segment holds only a fraction of the retained
# entries. To avoid tiny files, the entry limit of a segment is never lower than half of this value.
RAFT_COMPACT_ENTRIES: Final = 512

# Segment files are preallocated in steps of this size.
RAFT_LOG_ALLOCATE_BYTES: Final = 1_048_576


_MAGIC: Final = b"ASPENLOG"
_VERSION: Final = 1
_SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically."""
_SEGMENT_HEADER: Final = struct.Struct(">8sIIQQQQQQ")
"""The segment header: magic, version, salt, number of the first record, index and term of the entry that
precedes the segment, and hard state."""
_RECORD_HEAD: Final = struct.Struct(">IIIIQQQQQ")
"""The record head: checksums of head and body, sector count, entry count, record number, hard state, and
index of the first entry."""
_CHECKSUM: Final = struct.Struct(">I")
_INDEX: Final = struct.Struct(">Q")
_END_MARK: Final = struct.Struct(">II")
_UNWRITTEN_END_MARK: Final = bytes(_END_MARK.size)
_LENGTH_BYTES: Final = 4
_SEGMENT_PREFIX: Final = "log-"
ENTRY_HEAD: Final = struct.Struct(">QBI")
_CHECKSUMMED_FIELDS: Final = struct.Struct(">QQB")

COMMIT_FILE: Final = "commit"
"""The name of the file that stores the commit index. It is written without fsync."""
DAMAGE_ADVICE: Final = (
    "Writes that this node had acknowledged may be lost. Remove the node from its cluster, delete its data "
    "directory including identity.key, and join again. If it was the only member, restore a backup"
)


def encode_entry(entry: Entry) -> bytes:
    checksum = crc32(entry.data, crc32(_CHECKSUMMED_FIELDS.pack(entry.index, entry.term, entry.kind)))
    return ENTRY_HEAD.pack(entry.term, entry.kind, checksum) + entry.data


def decode_entry(index: int, value: bytes) -> Entry:
    """Decode an entry and verify its checksum. Raises `StorageError`."""
    try:
        term, kind, checksum = ENTRY_HEAD.unpack_from(value)
    except struct.error:
        raise StorageError(f"log entry {index} is truncated") from None
    data = value[ENTRY_HEAD.size :]
    if crc32(data, crc32(_CHECKSUMMED_FIELDS.pack(index, term, kind))) != checksum:
        raise StorageError(f"log entry {index} is corrupt: its checksum does not match")
    return Entry(term, index, EntryKind(kind), data)


class _RecordHead(NamedTuple):
    body_checksum: int
    size: int
    """The size of the whole record."""
    entry_count: int
    number: int
    hard_state: HardState
    first_index: int


class _LogEnd(NamedTuple):
    """The state of the log at the end of a segment."""

    hard_state: HardState
    last_index: int
    next_record_number: int
    is_torn: bool
    """True if a torn record occupies the position of the next record."""


@dataclass(slots=True)
class _Segment:
    """One file of the log. It contains the entries from `prev_index + 1` to `last_index`."""

    path: Path
    number: int
    salt: int
    first_record_number: int
    prev_index: int
    """The index of the entry that precedes the segment."""
    prev_term: int
    """The term of the entry at `prev_index`."""
    hard_state: HardState
    """The hard state at the start of the segment."""
    last_index: int = 0
    records: list[tuple[int, int]] = field(default_factory=list)
    """(index of the first entry, offset) for each record that contains entries."""
    end_offset: int = 0
    """The offset of the next record, or 0 if the segment hasn't been scanned yet."""
    size: int = 0
    """The size of the file."""

    def add_record(self, first_index: int, offset: int) -> None:
        """Register the record at `offset`, and forget the records whose entries it replaces completely."""
        while self.records and self.records[-1][0] >= first_index:
            self.records.pop()
        self.records.append((first_index, offset))

    def end_mark(self, number: int) -> bytes:
        """Return the mark that ends a record: the salt and the low 32 bits of the record's number."""
        return _END_MARK.pack(self.salt, number & 0xFFFFFFFF)

    def parse_head(self, data: bytes, offset: int) -> _RecordHead | None:
        """Parse the record head at `offset`. Return None if there is no valid head."""
        head_end = offset + _RECORD_HEAD.size
        if len(data) < head_end:
            return None
        fields = _RECORD_HEAD.unpack_from(data, offset)
        head_checksum, body_checksum, sectors, entry_count, number, term, vote, commit, first_index = fields
        if crc32(data[offset + _CHECKSUM.size : head_end], self.salt) != head_checksum:
            return None
        hard_state = HardState(term, vote, commit)
        size = sectors * _SECTOR_BYTES
        return _RecordHead(body_checksum, size, entry_count, number, hard_state, first_index)

    def scan(self, stop_number: int | None = None) -> _LogEnd:
        """Scan the segment and register its records.

        `stop_number` is the number of the next segment's first record, or None for the newest segment.

        Raises `StorageError` if a record is damaged.
        """
        data = _read_file(self.path)
        hard_state = self.hard_state
        last_index = self.prev_index
        number = self.first_record_number
        offset = _SECTOR_BYTES  # The header occupies the first sector.
        while number != stop_number:
            head = self.parse_head(data, offset)
            if head is None or head.number != number:
                break
            end = offset + head.size
            body = data[offset + _RECORD_HEAD.size : end - _END_MARK.size]
            mark = data[end - _END_MARK.size : end]
            if mark != self.end_mark(number) or crc32(body, self.salt) != head.body_checksum:
                break
            if head.entry_count:
                self.add_record(head.first_index, offset)
                last_index = head.first_index + head.entry_count - 1
            hard_state = head.hard_state
            number += 1
            offset = end
        is_newest = stop_number is None
        if not is_newest and number != stop_number:
            self.raise_damaged(offset)
        self.end_offset = offset
        is_torn = is_newest and self._is_torn(data, offset, number)
        return _LogEnd(hard_state, last_index, number, is_torn)

    def _is_torn(self, data: bytes, offset: int, number: int) -> bool:
        """Return True if there is a torn record at `offset`, and False if only zeros follow.

        Raises `StorageError` if the record was written completely and has been damaged since.
        """
        if _is_zero_from(data, offset):
            return False
        # A later record is written only after this one is durable. If there is one, this record isn't torn.
        for later_offset in range(offset + _SECTOR_BYTES, len(data), _SECTOR_BYTES):
            head = self.parse_head(data, later_offset)
            if head is not None and head.number > number:
                self.raise_damaged(offset)
        # If the record's end mark comes before the first sector that looks unwritten, then the whole record
        # was written. It is therefore damaged, not torn.
        for sector_end in range(offset + _SECTOR_BYTES, len(data) + 1, _SECTOR_BYTES):
            mark = data[sector_end - _END_MARK.size : sector_end]
            if mark == self.end_mark(number):
                self.raise_damaged(offset)
            if mark == _UNWRITTEN_END_MARK:
                break
        return True

    def entries(self, first: int, end: int) -> Iterator[Entry]:
        """Yield the entries [first, end), which must all be in this segment. Raises `StorageError`."""
        records = list(self.records)  # The writer thread may change the original.
        position = bisect_right(records, first, key=itemgetter(0)) - 1
        records = records[position:]
        # A record's entries are valid only below the first index of the next record. From that index on, the
        # next record has replaced them.
        stop_indexes = [start_index for start_index, _ in records[1:]] + [end]
        with open(self.path, "rb") as file:
            for (start_index, offset), stop_index in zip(records, stop_indexes, strict=True):
                if start_index >= end:
                    return
                file.seek(offset)
                head = self.parse_head(file.read(_RECORD_HEAD.size), offset=0)
                if head is None:
                    self.raise_damaged(offset)
                body = file.read(head.size - _RECORD_HEAD.size)
                lengths = struct.unpack_from(f">{head.entry_count}I", body)
                entry_offset = _LENGTH_BYTES * head.entry_count
                for index, length in enumerate(lengths, start_index):
                    if first <= index < min(end, stop_index):
                        try:
                            yield decode_entry(index, body[entry_offset : entry_offset + length])
                        except StorageError as error:
                            self.raise_damaged(offset, str(error))
                    entry_offset += length

    def raise_damaged(self, offset: int, problem: str = "the log is damaged") -> NoReturn:
        raise StorageError(f"{self.path}, byte {offset}: {problem}. {DAMAGE_ADVICE}")


def _open_segment(path: Path, *, is_newest: bool) -> _Segment | None:
    """Read a segment's header. Return None if a power cut has left the header incomplete."""
    data = _read_file(path, _SECTOR_BYTES)
    header = data[: _SEGMENT_HEADER.size]
    checksum = data[_SEGMENT_HEADER.size : _SEGMENT_HEADER.size + _CHECKSUM.size]
    if _CHECKSUM.pack(crc32(header)) != checksum:
        data = _read_file(path)
        if is_newest and _is_zero_from(data, _SECTOR_BYTES):
            return None
        raise StorageError(f"{path}, byte 0: the header is damaged. {DAMAGE_ADVICE}")
    magic, version, salt, first_record_number, prev_index, prev_term, *hard_state = _SEGMENT_HEADER.unpack(
        header
    )
    if (magic, version) != (_MAGIC, _VERSION):
        raise StorageError(f"{path} has format {version}; this version of Aspen reads {_VERSION}")
    size = path.stat().st_size
    number = int(path.name.removeprefix(_SEGMENT_PREFIX))
    return _Segment(
        path, number, salt, first_record_number, prev_index, prev_term, HardState(*hard_state), size=size
    )


def _is_zero_from(data: bytes, offset: int) -> bool:
    """Return True if `data` has only zero bytes from `offset` on."""
    return data.count(0, offset) == max(0, len(data) - offset)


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
    if data[_INDEX.size :] != _CHECKSUM.pack(crc32(encoded)):
        return 0
    index: int = _INDEX.unpack(encoded)[0]
    return index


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
    error_type = StorageFull if error.errno in DISK_FULL_ERRNOS else StorageError
    return error_type(f"can't write the log to {path}: {error.strerror}")


def _split_into_records(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split entries into one batch per record. If there are no entries, yield one empty batch."""
    start = 0
    size = 0
    for position, entry in enumerate(entries):
        if size and size + len(entry.data) > limits.RAFT_LOG_RECORD_BYTES:
            yield entries[start:position]
            start = position
            size = 0
        size += len(entry.data)
    yield entries[start:]


class LogFiles:
    """The segment files in one directory. Opening the log doesn't modify any file.

    One thread writes. Another thread may read the entries that have been reported as durable.
    """

    def __init__(self, folder: Path) -> None:
        """Open the log. Raises `StorageError` if a file is unreadable or damaged."""
        self._folder = folder
        self._descriptor = -1
        """The newest segment's file descriptor, or -1 until the segment is opened for writing."""
        self._commit_map: mmap | None = None
        self._next_record_number = 1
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
            log_end = self._find_end()
            self.hard_state, last_index, self._next_record_number, self._is_torn = log_end
            # Each older segment ends where its successor starts.
            for segment in reversed(self._segments):
                segment.last_index = last_index
                last_index = min(last_index, segment.prev_index)
        stored_commit = _read_commit_file(folder / COMMIT_FILE)
        if self.hard_state.commit < stored_commit <= self.last_index:
            self.hard_state = msgspec.structs.replace(self.hard_state, commit=stored_commit)

    def _find_end(self) -> _LogEnd:
        """Scan the segment that was written last, and drop an abandoned one after it.

        If the disk fills up while a segment is being created, its header may remain, and the log continues
        in the previous segment. That header is then out of date, and must not cut off the later records.
        """
        newest = self._segments[-1]
        log_end = newest.scan()
        if log_end.next_record_number == newest.first_record_number and len(self._segments) > 1:
            previous = self._segments[-2]
            previous_end = previous.scan()
            if previous_end.next_record_number > newest.first_record_number:
                self._segments.pop()
                return previous_end
            if previous_end.next_record_number < newest.first_record_number:
                previous.raise_damaged(previous.end_offset)
        return log_end

    @property
    def start(self) -> tuple[int, int]:
        """The index and term of the entry that precedes the first entry in the log."""
        if not self._segments:
            return 0, 0
        return self._segments[0].prev_index, self._segments[0].prev_term

    @property
    def last_index(self) -> int:
        return self._segments[-1].last_index if self._segments else 0

    # --- reading ------------------------------------------------------------------------------

    def entries(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries in [low, high) that the log contains. Raises `StorageError`."""
        segments = list(self._segments)  # The writer thread may change the original.
        for position, segment in enumerate(segments):
            first = max(low, segment.prev_index + 1)
            end = min(high, segment.last_index + 1)
            if first < end:
                if not segment.end_offset:  # Older segments are scanned on first use.
                    segment.scan(stop_number=segments[position + 1].first_record_number)
                yield from segment.entries(first, end)

    # --- writing ------------------------------------------------------------------------------

    def start_segment(self, index: int, term: int, hard_state: HardState) -> None:
        """Start a new segment after the entry (`index`, `term`), discarding any later entries.

        Raises the same errors as `write`.
        """
        self.sync()
        number = self._segments[-1].number + 1 if self._segments else 1
        # Setting the lowest bit makes the salt nonzero, so that an end mark can't look like unwritten space.
        salt = int.from_bytes(os.urandom(4), "big") | 1
        path = self._folder / f"{_SEGMENT_PREFIX}{number:010}"
        segment = _Segment(
            path, number, salt, self._next_record_number, index, term, hard_state, last_index=index
        )
        header = _SEGMENT_HEADER.pack(
            _MAGIC,
            _VERSION,
            salt,
            self._next_record_number,
            index,
            term,
            *msgspec.structs.astuple(hard_state),
        )
        header += _CHECKSUM.pack(crc32(header))
        try:
            descriptor = os.open(segment.path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                _write(descriptor, header.ljust(RAFT_LOG_ALLOCATE_BYTES, b"\0"), 0)
                os.fdatasync(descriptor)
                sync_directory(self._folder)
            except BaseException:
                os.close(descriptor)
                raise
        except OSError as error:
            raise _write_error(segment.path, error) from None
        segment.end_offset = _SECTOR_BYTES
        segment.size = RAFT_LOG_ALLOCATE_BYTES
        self.close()
        self._descriptor = descriptor
        for earlier in self._segments:
            earlier.last_index = min(earlier.last_index, index)
        self._segments.append(segment)
        self.hard_state = hard_state
        self._is_torn = False

    def write(self, hard_state: HardState, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Append entries and make them durable. With `sync=False`, the caller must call `sync` later.

        Raises `StorageFull` if the disk is full, in which case the call can be retried. Raises `StorageError`
        if the disk has failed, in which case it is unknown what was written.
        """
        if not self._segments:
            self.start_segment(index=0, term=0, hard_state=self.hard_state)
        if entries and entries[0].index <= self._segments[-1].prev_index:
            # These entries replace entries of an earlier segment.
            prev_index = entries[0].index - 1
            self.start_segment(prev_index, self._term(prev_index), self.hard_state)
        for batch in _split_into_records(entries):
            self.sync()
            # The stored commit index must never be ahead of the stored entries.
            last_index = batch[-1].index if batch else self.last_index
            commit = min(hard_state.commit, last_index)
            self._append(HardState(hard_state.term, hard_state.vote, commit), batch)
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

    def check_not_deleted(self) -> None:
        """Raise `StorageError` if the newest segment was deleted. Writing to it would still succeed."""
        if not self._segments:
            return
        path = self._segments[-1].path
        exists = path.exists() if self._descriptor < 0 else os.fstat(self._descriptor).st_nlink > 0
        if not exists:
            raise StorageError(f"{path} was deleted while the node was running. {DAMAGE_ADVICE}")

    def probe(self) -> None:
        """Test the disk without changing the log, by rewriting and syncing a sector of the zero padding.

        Raises the same errors as `write`.
        """
        if not self._segments:
            return
        self.sync()
        segment = self._segments[-1]
        zeros = bytes(_SECTOR_BYTES)
        try:
            if self._descriptor < 0:
                self._open_newest(segment)
            _write(self._descriptor, zeros, segment.end_offset)
        except OSError as error:
            raise _write_error(segment.path, error) from None
        self._unsynced = zeros, segment.end_offset
        self.sync()

    def _term(self, index: int) -> int:
        start, term = self.start
        if index == start:
            return term
        invariant(index > start, "an entry would replace a compacted entry")
        return next(self.entries(index, index + 1)).term

    def _append(self, hard_state: HardState, entries: Sequence[Entry]) -> None:
        segment = self._segments[-1]
        number = self._next_record_number
        invariant(not entries or entries[0].index <= segment.last_index + 1, "the log would have a gap")
        encoded = [encode_entry(entry) for entry in entries]
        lengths = struct.pack(f">{len(encoded)}I", *map(len, encoded))
        unpadded_size = _RECORD_HEAD.size + len(lengths) + sum(map(len, encoded)) + _END_MARK.size
        sectors = (unpadded_size + _SECTOR_BYTES - 1) // _SECTOR_BYTES
        size = sectors * _SECTOR_BYTES
        body = b"".join((lengths, *encoded, bytes(size - unpadded_size)))
        first_index = entries[0].index if entries else 0
        fields = sectors, len(encoded), number, *msgspec.structs.astuple(hard_state), first_index
        # The head starts with a checksum of its other fields. Pack a placeholder for it and cut that off.
        head = _RECORD_HEAD.pack(0, crc32(body, segment.salt), *fields)[_CHECKSUM.size :]
        head_checksum = _CHECKSUM.pack(crc32(head, segment.salt))
        record = b"".join((head_checksum, head, body, segment.end_mark(number)))
        offset = segment.end_offset
        try:
            if self._descriptor < 0:
                self._open_newest(segment)
            # If the file has to grow, preallocate zeros. For large records, they cost more than they save.
            if offset + size > segment.size and size < RAFT_LOG_ALLOCATE_BYTES // 4:
                record = record.ljust(size + RAFT_LOG_ALLOCATE_BYTES, b"\0")
            _write(self._descriptor, record, offset)
            if sys.platform == "linux":  # On Linux, this advice starts writeback without waiting for it.
                os.posix_fadvise(self._descriptor, offset, len(record), os.POSIX_FADV_DONTNEED)
        except OSError as error:
            raise _write_error(segment.path, error) from None
        self._unsynced = record, offset
        segment.size = max(segment.size, offset + len(record))
        if entries:
            segment.add_record(first_index, offset)
            segment.last_index = entries[-1].index
        segment.end_offset = offset + size
        self._next_record_number += 1
        self.hard_state = hard_state

    def _open_newest(self, segment: _Segment) -> None:
        """Reopen the newest segment for writing after a restart, and truncate a torn record."""
        self._descriptor = os.open(segment.path, os.O_WRONLY | os.O_CLOEXEC)
        if self._is_torn:
            os.ftruncate(self._descriptor, segment.end_offset)
            segment.size = segment.end_offset
            self._is_torn = False

    def store_commit_index(self, index: int) -> None:
        """Store the commit index without fsync. Raises `StorageFull` or `StorageError`."""
        if self._commit_map is None:
            self._commit_map = _map_commit_file(self._folder / COMMIT_FILE)
        encoded = _INDEX.pack(index)
        self._commit_map[:] = encoded + _CHECKSUM.pack(crc32(encoded))

    def share_with(self, folder: Path) -> None:
        """Replace the segments in `folder` with those of this log, which must not be written afterwards.

        The caller must sync that directory. Raises the same errors as `write`.
        """
        self.sync()
        try:
            for path in folder.glob(f"{_SEGMENT_PREFIX}*"):
                path.unlink()
            for segment in self._segments:
                link_or_copy(segment.path, folder / segment.path.name)
        except OSError as error:
            raise _write_error(folder, error) from None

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
        max_entries = max(RAFT_COMPACT_ENTRIES // 2, keep_entries // 8)
        max_bytes = min(_RAFT_LOG_SEGMENT_BYTES, keep_bytes // 4)
        if newest.last_index - newest.prev_index >= max_entries or newest.end_offset >= max_bytes:
            with suppress(StorageFull):  # The segment keeps growing until there is space for a new one.
                self.start_segment(newest.last_index, self._term(newest.last_index), self.hard_state)
        size = sum(segment.size for segment in self._segments)
        count = 0
        for segment in self._segments[:-1]:
            # While the log is too large, the size limit overrides `keep_entries`.
            last_removable = applied if size > keep_bytes else applied - keep_entries
            if segment.last_index > last_removable:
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
