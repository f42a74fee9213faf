"""Serializes the replicated tables as a sequence of chunks, for snapshots and backups.

A chunk contains consecutive key-value pairs of one table, in key order. An interrupted transfer can therefore
resume after the last pair, and the receiver only needs to append. The sender reads all chunks in one read
transaction while writes continue. The receiver writes them to a new LMDB environment that isn't active yet.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from zlib_ng.zlib_ng import crc32

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import SNAPSHOT_CHUNK_BYTES
from aspen.errors import StorageError
from aspen.state.store.environment import STATE_TABLES, Txn
from aspen.state.store.integrity import Version
from aspen.state.store.logical import LogicalState, Pair, count_entries

_CHECKSUM: Final = struct.Struct(">I")
_SCANNED_BYTES_PER_CHUNK: Final = 16 * 1_048_576
"""Many times the size of the largest chunk."""


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The position of a transfer: the number of chunks so far, and the table and key of the last pair."""

    sequence: int = 0
    table: int = 0
    after: bytes | None = None


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    sequence: int
    table: int
    """An index into `STATE_TABLES`."""
    pairs: tuple[tuple[bytes, bytes], ...]

    @property
    def end(self) -> Position:
        """The position of the next chunk."""
        last_key, _ = self.pairs[-1]
        return Position(self.sequence + 1, self.table, last_key)


def encode_chunk(chunk: Chunk) -> bytes:
    data = msgspec.msgpack.encode(chunk)
    return _CHECKSUM.pack(crc32(data)) + data


def decode_chunk(frame_untrusted: bytes) -> Chunk:
    """Decode a chunk and verify its checksum. Raises `StorageError` if it is damaged or invalid."""
    if len(frame_untrusted) < _CHECKSUM.size:
        raise StorageError("a snapshot chunk is truncated")
    data = frame_untrusted[_CHECKSUM.size :]
    if _CHECKSUM.unpack_from(frame_untrusted)[0] != crc32(data):
        raise StorageError("a snapshot chunk's checksum does not match")
    try:
        chunk = msgspec.msgpack.decode(data, type=Chunk)
    except DECODE_ERRORS as error:
        raise StorageError(f"not a snapshot chunk: {error}") from None
    if not chunk.pairs or not 0 <= chunk.table < len(STATE_TABLES):
        raise StorageError("a snapshot chunk is empty or refers to an unknown table")
    return chunk


def count_pairs(txn: Txn, tables: dict[str, Any]) -> int:
    """Return the total number of pairs in all tables, for progress reports."""
    return sum(count_entries(txn, tables, name) for name in STATE_TABLES)


def read_verified_chunks(version: Version, *, allow_damage: bool = False) -> Iterator[Chunk | None]:
    """Like `read_chunks`, but scan the version too. If it is damaged, raise `StoreDamaged` before the end.

    A receiver would give up during the scan of a large store. A few chunks are therefore sent meanwhile,
    from pages that the scan has long passed. Receivers discard a transfer that doesn't reach its end.
    """
    chunks = read_chunks(version.txn, version.tables, Position())
    sent_count = 0
    for sound_bytes in version.verify(allow_damage=allow_damage):
        chunk = next(chunks, None) if sent_count < sound_bytes // _SCANNED_BYTES_PER_CHUNK else None
        if chunk is not None:
            sent_count += 1
        yield chunk
    yield from chunks


def read_chunks(txn: Txn, tables: dict[str, Any], position: Position) -> Iterator[Chunk | None]:
    """Yield the chunks from `position` on.

    If finding the next chunk takes long, None is yielded in between, so that the caller can let the event
    loop run.
    """
    state = LogicalState(txn, tables)
    sequence = position.sequence
    start = b"" if position.after is None else position.after + b"\0"
    for table in range(position.table, len(STATE_TABLES)):
        for pairs in _group_into_chunks(state.pairs(STATE_TABLES[table], start)):
            if pairs is None:
                yield None
            else:
                yield Chunk(sequence, table, pairs)
                sequence += 1
        start = b""


def _group_into_chunks(pairs: Iterator[Pair | None]) -> Iterator[tuple[Pair, ...] | None]:
    chunk: list[Pair] = []
    size = 0
    for pair in pairs:
        if pair is None:
            yield None
            continue
        chunk.append(pair)
        size += len(pair[0]) + len(pair[1])
        if size >= SNAPSHOT_CHUNK_BYTES:
            yield tuple(chunk)
            chunk = []
            size = 0
    if chunk:
        yield tuple(chunk)


def write_chunk(txn: Txn, tables: dict[str, Any], chunk: Chunk, position: Position) -> Position:
    """Append a chunk and return the next position. Raises `StorageError` if it is out of order."""
    first_key, _ = chunk.pairs[0]
    overlaps = chunk.table == position.table and position.after is not None and first_key <= position.after
    in_order = chunk.sequence == position.sequence and chunk.table >= position.table
    if overlaps or not in_order:
        raise StorageError(f"snapshot chunk {chunk.sequence} arrived out of order")
    table = tables[STATE_TABLES[chunk.table]]
    for key, value in chunk.pairs:
        if not txn.put(key, value, db=table, append=True):
            raise StorageError(f"snapshot chunk {chunk.sequence} is not in key order")
    return chunk.end
