"""The Raft log on disk: hard state and entries, appended to files, with one sync for each write.

The files are called *segments*, `log-<number>`, and are in the folder of the state's LMDB file. A write
appends one record to the last segment. Space for further records is filled with zeros in advance, so that
most writes don't change metadata of the file system.

::

    segment: header ‖ record ‖ … ‖ zeros
    record:  head ‖ length u32 of each entry ‖ entries ‖ zeros ‖ mark     (whole sectors)
    entry:   term u64 ‖ kind u8 ‖ CRC-32 u32 ‖ data                       (the checksum covers its index, too)

An entry replaces the one with its index, and all later ones (Raft §5.3). If the replaced one is in an earlier
segment, a new segment begins, whose header says where the previous one ends. The log is compacted by deleting
the oldest segments.

After a power cut, the last record may be incomplete. It was never acknowledged, and is dropped. A record is
damaged, not incomplete, if a later one follows or none of its sectors is missing: then the node stops.
Checksums and marks depend on a random number in the header, so that the data of an entry can't look like a
record.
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
"""The unit that a disk writes completely or not at all."""
_HEADER: Final = struct.Struct(">8sIIQQQQQQ")
"""Magic, version, salt; number of the first record; index and term before the first entry; hard state."""
_HEAD: Final = struct.Struct(">IIIIQQQQQ")
"""Checksums of head and body, sectors, entries; number of the record; hard state; index of the first."""
_CHECKSUM: Final = struct.Struct(">I")
_INDEX: Final = struct.Struct(">Q")
_MARK: Final = struct.Struct(">II")
_NO_MARK: Final = bytes(_MARK.size)
ENTRY_HEAD: Final = struct.Struct(">QBI")
_CHECKED: Final = struct.Struct(">QQB")

COMMIT_FILE: Final = "commit"
"""The file with the commit index, which is written without a sync."""
_ADVICE: Final = (
    "Writes that this node had acknowledged may be lost. Remove it from its cluster, delete its data "
    "directory with identity.key, and join anew; if it was the only member, restore a backup"
)


def encode_entry(entry: Entry) -> bytes:
    checksum = zlib.crc32(entry.data, zlib.crc32(_CHECKED.pack(entry.index, entry.term, entry.kind)))
    return ENTRY_HEAD.pack(entry.term, entry.kind, checksum) + entry.data


def decode_entry(index: int, value: bytes) -> Entry:
    """Raises `StorageError`."""
    try:
        term, kind, checksum = ENTRY_HEAD.unpack_from(value)
    except struct.error:
        raise StorageError(f"log entry {index} is cut short") from None
    data = value[ENTRY_HEAD.size :]
    if zlib.crc32(data, zlib.crc32(_CHECKED.pack(index, term, kind))) != checksum:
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
    is_cut_short: bool
    """Whether there is an incomplete record at the place of the next one."""


@dataclass(slots=True)
class _Segment:
    """One file of the log. It holds the entries after `index`, up to `last`."""

    path: Path
    number: int
    salt: int
    record: int
    """The number of its first record."""
    index: int
    term: int
    """The term of the entry at `index`."""
    hard_state: HardState
    """The hard state when the segment began."""
    last: int = 0
    records: list[tuple[int, int]] = field(default_factory=list)
    """(index of the first entry, offset) of each record that has entries."""
    end: int = 0
    """The offset of the next record; 0 if the records haven't been read yet."""
    size: int = 0
    """The size of the file."""

    def add(self, first: int, at: int) -> None:
        """Add a record at offset `at`, whose first entry has the index `first`."""
        while self.records and self.records[-1][0] >= first:
            self.records.pop()
        self.records.append((first, at))

    def mark(self, number: int) -> bytes:
        """The last bytes of a record."""
        return _MARK.pack(self.salt, number & 0xFFFFFFFF)

    def head_at(self, data: bytes, at: int) -> _Head | None:
        """The head of the record at `at`, if there is a valid one."""
        if len(data) < at + _HEAD.size:
            return None
        checksum, body, sectors, entries, number, term, vote, commit, first = _HEAD.unpack_from(data, at)
        if zlib.crc32(data[at + _CHECKSUM.size : at + _HEAD.size], self.salt) != checksum:
            return None
        return _Head(body, sectors * _SECTOR, entries, number, HardState(term, vote, commit), first)

    def find_records(self, following: int | None = None) -> _End:
        """Find all records. `following` is the number of the next segment's first record, if there is a next
        segment.

        Raises `StorageError` if a record is damaged.
        """
        data = _read_file(self.path)
        hard_state, last, number, at = self.hard_state, self.index, self.record, _SECTOR
        while number != following:
            head = self.head_at(data, at)
            if head is None or head.number != number:
                break
            end = at + head.size
            body = data[at + _HEAD.size : end - _MARK.size]
            if (
                data[end - _MARK.size : end] != self.mark(number)
                or zlib.crc32(body, self.salt) != head.checksum
            ):
                break
            if head.entries:
                self.add(head.first, at)
                last = head.first + head.entries - 1
            hard_state, number, at = head.hard_state, number + 1, end
        if following not in (None, number):
            self.damaged(at)
        self.end = at
        return _End(hard_state, last, number, following is None and self._is_cut_short(data, at, number))

    def _is_cut_short(self, data: bytes, at: int, number: int) -> bool:
        """Whether there is an incomplete record at `at`. Raises `StorageError` if it was complete, and is
        damaged."""
        if data.count(0, at) == len(data) - at:
            return False
        for later in range(at + _SECTOR, len(data), _SECTOR):
            head = self.head_at(data, later)
            if head is not None and head.number > number:
                self.damaged(at)
        for end in range(at + _SECTOR, len(data) + 1, _SECTOR):
            mark = data[end - _MARK.size : end]
            if mark == self.mark(number):
                self.damaged(at)
            if mark == _NO_MARK:
                break
        return True

    def entries(self, first: int, end: int) -> Iterator[Entry]:
        """Entries [first, end), which must all be in this segment. Raises `StorageError`."""
        records = [*self.records]
        position = bisect_right(records, first, key=itemgetter(0)) - 1
        with open(self.path, "rb") as file:
            for (start, at), (following, _) in zip(
                records[position:], [*records[position + 1 :], (end, 0)], strict=True
            ):
                if start >= end:
                    return
                file.seek(at)
                head = self.head_at(file.read(_HEAD.size), 0)
                if head is None:
                    self.damaged(at)
                body = file.read(head.size - _HEAD.size)
                offset = 4 * head.entries
                for index, length in enumerate(struct.unpack_from(f">{head.entries}I", body), start):
                    if first <= index < min(end, following):
                        try:
                            yield decode_entry(index, body[offset : offset + length])
                        except StorageError as error:
                            self.damaged(at, str(error))
                    offset += length

    def damaged(self, at: int, what: str = "the log is damaged there") -> NoReturn:
        raise StorageError(f"{self.path}, byte {at}: {what}. {_ADVICE}")


def _open_segment(path: Path, *, is_newest: bool) -> _Segment | None:
    """Returns None if a power cut has left its header incomplete."""
    data = _read_file(path, _SECTOR)
    header, checksum = data[: _HEADER.size], data[_HEADER.size : _HEADER.size + _CHECKSUM.size]
    if _CHECKSUM.pack(zlib.crc32(header)) != checksum:
        data = _read_file(path)
        if is_newest and data.count(0, _SECTOR) == max(0, len(data) - _SECTOR):
            return None
        raise StorageError(f"{path}, byte 0: the header is damaged. {_ADVICE}")
    magic, version, salt, record, index, term, *hard_state = _HEADER.unpack(header)
    if (magic, version) != (_MAGIC, _VERSION):
        raise StorageError(f"{path} has format {version}; this version of Aspen reads {_VERSION}")
    size = path.stat().st_size
    return _Segment(path, int(path.name[4:]), salt, record, index, term, HardState(*hard_state), size=size)


def _read_file(path: Path, size: int = -1) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(size)
    except OSError as error:
        raise StorageError(f"can't read {path}: {error.strerror}") from None


def _noted_commit(path: Path) -> int:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return 0
    note = data[: _INDEX.size]
    return _INDEX.unpack(note)[0] if data[_INDEX.size :] == _CHECKSUM.pack(zlib.crc32(note)) else 0


def _map_note(path: Path) -> mmap:
    """Map the file. The kernel writes the memory to disk at some time, also if this process is killed."""
    size = _INDEX.size + _CHECKSUM.size
    try:
        with open(path, "ab", opener=private_opener) as file:
            allocate(file.fileno(), size)
        with open(path, "r+b") as file:
            return mmap(file.fileno(), size)
    except OSError as error:
        raise _failure(path, error) from None


def _write(descriptor: int, data: bytes, at: int) -> None:
    while data:
        written = os.pwrite(descriptor, data, at)
        data, at = data[written:], at + written


def _failure(path: Path, error: OSError) -> StorageError:
    kind = StorageFull if error.errno in FULL else StorageError
    return kind(f"can't write the log to {path}: {error.strerror}")


def _in_records(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split entries into parts for one record each. Without entries, there is one empty part."""
    begin = size = 0
    for position, entry in enumerate(entries):
        if size and size + len(entry.data) > limits.RAFT_LOG_RECORD_BYTES:
            yield entries[begin:position]
            begin, size = position, 0
        size += len(entry.data)
    yield entries[begin:]


class LogFiles:
    """The log in one folder. Opening it changes nothing.

    One thread writes. Another one may read entries that were reported as durable.
    """

    def __init__(self, folder: Path) -> None:
        """Raises `StorageError` if a file can't be read or is damaged."""
        self._folder = folder
        self._descriptor = -1
        self._note: mmap | None = None
        self._record = 1
        """The number of the next record."""
        self._unsynced: tuple[bytes, int] | None = None
        """The newest record and its place, until it is durable."""
        self._is_lost = False
        """Whether a sync has failed, so that the kernel may have dropped that record."""
        self._is_cut_short = False
        """Whether there is an incomplete record at the place of the next one."""
        self.hard_state = HardState()
        self._segments: list[_Segment] = []
        paths = sorted(folder.glob("log-*"))
        for path in paths:
            segment = _open_segment(path, is_newest=path is paths[-1])
            if segment is not None:
                if self._segments and segment.number != self._segments[-1].number + 1:
                    self._segments.clear()  # remains of a log whose head was cut off
                self._segments.append(segment)
        if self._segments:
            self.hard_state, last, self._record, self._is_cut_short = self._segments[-1].find_records()
            for segment in reversed(self._segments):
                segment.last = last
                last = min(last, segment.index)
        noted = _noted_commit(folder / COMMIT_FILE)
        if self.hard_state.commit < noted <= self.last_index:
            self.hard_state = msgspec.structs.replace(self.hard_state, commit=noted)

    @property
    def start(self) -> tuple[int, int]:
        """Index and term of the entry before the first one."""
        return (self._segments[0].index, self._segments[0].term) if self._segments else (0, 0)

    @property
    def last_index(self) -> int:
        return self._segments[-1].last if self._segments else 0

    # --- reading ------------------------------------------------------------------------------

    def entries(self, low: int, high: int) -> Iterator[Entry]:
        """The entries of [low, high) that are in the log. Raises `StorageError`."""
        segments = [*self._segments]
        for position, segment in enumerate(segments):
            first, end = max(low, segment.index + 1), min(high, segment.last + 1)
            if first < end:
                if not segment.end:
                    segment.find_records(segments[position + 1].record)
                yield from segment.entries(first, end)

    # --- writing ------------------------------------------------------------------------------

    def begin(self, index: int, term: int, hard_state: HardState) -> None:
        """Begin a new segment after the entry at (`index`, `term`). Later entries are dropped.

        Raises the same as `write`.
        """
        self.sync()
        number = self._segments[-1].number + 1 if self._segments else 1
        salt = int.from_bytes(os.urandom(4), "big") | 1
        segment = _Segment(
            self._folder / f"log-{number:010}", number, salt, self._record, index, term, hard_state, index
        )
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
            raise _failure(segment.path, error) from None
        segment.end, segment.size = _SECTOR, limits.RAFT_LOG_ALLOCATE_BYTES
        self.close()
        self._descriptor = descriptor
        for earlier in self._segments:
            earlier.last = min(earlier.last, index)
        self._segments.append(segment)
        self.hard_state, self._is_cut_short = hard_state, False

    def write(self, hard_state: HardState, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Append to the log. The entries are durable when this returns; without `sync`, when `sync` has.

        Raises `StorageFull` if there is no room: then the same call may be repeated. Raises `StorageError` if
        the disk has failed: then it isn't known what was written.
        """
        if not self._segments:
            self.begin(0, 0, self.hard_state)
        if entries and entries[0].index <= self._segments[-1].index:
            before = entries[0].index - 1
            self.begin(before, self._term(before), self.hard_state)
        for some in _in_records(entries):
            self.sync()
            # The hard state is never ahead of the entries that it speaks of.
            last = some[-1].index if some else self.last_index
            self._append(HardState(hard_state.term, hard_state.vote, min(hard_state.commit, last)), some)
        if sync:
            self.sync()

    def sync(self) -> None:
        """Make durable what `write` has left to this. Raises as `write` does."""
        if self._unsynced is None:
            return
        record, at = self._unsynced
        try:
            if self._is_lost:
                _write(self._descriptor, record, at)
            os.fdatasync(self._descriptor)
        except OSError as error:
            self._is_lost = True
            raise _failure(self._segments[-1].path, error) from None
        self._unsynced, self._is_lost = None, False

    def probe(self) -> None:
        """Test the disk without changing the log: write and sync a sector of the zeros after the last record.

        Raises the same as `write`.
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
            raise _failure(segment.path, error) from None
        self._unsynced = zeros, segment.end
        self.sync()

    def _term(self, index: int) -> int:
        start, term = self.start
        if index == start:
            return term
        invariant(index > start, "an entry would replace one that was cut off")
        return next(self.entries(index, index + 1)).term

    def _append(self, hard_state: HardState, entries: Sequence[Entry]) -> None:
        segment, number = self._segments[-1], self._record
        invariant(not entries or entries[0].index <= segment.last + 1, "the log would have a gap")
        encoded = [encode_entry(entry) for entry in entries]
        body = b"".join((struct.pack(f">{len(encoded)}I", *map(len, encoded)), *encoded))
        sectors = -(-(_HEAD.size + len(body) + _MARK.size) // _SECTOR)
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
            if sys.platform == "linux":  # there this advice begins to write to disk, without waiting for it
                os.posix_fadvise(self._descriptor, segment.end, len(record), os.POSIX_FADV_DONTNEED)
        except OSError as error:
            raise _failure(segment.path, error) from None
        self._unsynced = record, segment.end
        segment.size = max(segment.size, segment.end + len(record))
        if entries:
            segment.add(first, segment.end)
            segment.last = entries[-1].index
        segment.end = end
        self._record += 1
        self.hard_state = hard_state

    def _open_newest(self, segment: _Segment) -> None:
        """Open the last segment of an earlier process for writing."""
        self._descriptor = os.open(segment.path, os.O_WRONLY | os.O_CLOEXEC)
        if self._is_cut_short:
            os.ftruncate(self._descriptor, segment.end)
            segment.size, self._is_cut_short = segment.end, False

    def note_commit(self, index: int) -> None:
        """Store the commit index. A power cut may undo this. Raises `StorageFull` or `StorageError`."""
        if self._note is None:
            self._note = _map_note(self._folder / COMMIT_FILE)
        note = _INDEX.pack(index)
        self._note[:] = note + _CHECKSUM.pack(zlib.crc32(note))

    # --- compaction ---------------------------------------------------------------------------

    def compact(
        self, applied: int, keep_entries: int, keep_bytes: int, before_removal: Callable[[], None]
    ) -> bool:
        """Delete the oldest segments if the log has more than is to be kept. Returns whether any was deleted.

        Only entries up to `applied` are deleted. `before_removal` is called first, to make the state of
        `applied` durable.
        """
        if not self._segments:
            return False
        newest = self._segments[-1]
        if newest.last - newest.index >= max(
            limits.RAFT_COMPACT_ENTRIES // 2, keep_entries // 8
        ) or newest.end >= min(limits.RAFT_LOG_SEGMENT_BYTES, keep_bytes // 4):
            with suppress(StorageFull):  # the segment grows until there is room for another
                self.begin(newest.last, self._term(newest.last), self.hard_state)
        size, count = sum(segment.size for segment in self._segments), 0
        for segment in self._segments[:-1]:
            if segment.last > (applied if size > keep_bytes else applied - keep_entries):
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
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
        note, self._note = self._note, None
        if note is not None:
            note.close()
