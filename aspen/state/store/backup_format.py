"""The backup file format: a point-in-time copy of the state, in checksummed and compressed frames.

The layout is as follows, where `‖` means concatenation and numbers are big-endian::

    file:   "ASPENBAK" ‖ version u16 ‖ frame …
    frame:  prefix ‖ CRC-32 of the prefix u32 ‖ BLAKE3 of the prefix and the body (32 bytes) ‖ body
    prefix: kind u8 ‖ frame number u32 ‖ body length u32

The first frame is the *header*, which records the source cluster, the log position and the table sizes. The
last frame is the *trailer*, which records the number of chunks and key-value pairs, and a BLAKE3 hash of all
preceding bytes. Both are MessagePack. Each frame in between contains one chunk of pairs (see
`aspen.state.store.chunks`). Chunks are compressed separately with zlib, so each can be read, verified and
stored on its own. The prefix has its own checksum, so that a corrupt length isn't mistaken for a truncated
file.

This module does no I/O. `Encoder` returns bytes, and `Decoder` accepts them in pieces of any size and reports
errors with their offset in the file.
"""

from __future__ import annotations

import struct
import zlib
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import blake3
import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import SNAPSHOT_FRAME_BYTES
from aspen.errors import BackupError, StorageError
from aspen.state.store.chunks import Chunk, decode_chunk, encode_chunk
from aspen.state.store.environment import STATE_TABLES

# Maximum size of the first and the last frame of a backup.
_BACKUP_HEADER_BYTES: Final = 65_536
# Maximum size of a chunk, both compressed and uncompressed.
_BACKUP_CHUNK_BYTES: Final = SNAPSHOT_FRAME_BYTES

MAGIC: Final = b"ASPENBAK"
VERSION: Final = 1
_PREAMBLE: Final = struct.Struct(">8sH")
_PREFIX: Final = struct.Struct(">BII")
_PREFIX_CHECKSUM: Final = struct.Struct(">I")
_DIGEST_BYTES: Final = 32
_FRAME_OVERHEAD_BYTES: Final = _PREFIX.size + _PREFIX_CHECKSUM.size + _DIGEST_BYTES
_KIND_HEADER: Final = 1
_KIND_CHUNK: Final = 2
_KIND_TRAILER: Final = 3
_KIND_NAMES: Final = {_KIND_HEADER: "header", _KIND_CHUNK: "chunk", _KIND_TRAILER: "trailer"}
_COMPRESSION_LEVEL: Final = 1
"""The fastest zlib level. Signatures and keys are random bytes, so higher levels gain almost nothing."""


class BackupMember(msgspec.Struct, frozen=True):
    """A member of the backed-up cluster. A restore ignores the members, because it creates a new cluster."""

    node_id: int
    endpoint_id: bytes
    voter: bool


class Header(msgspec.Struct, frozen=True):
    """The header of a backup. Later versions may add fields, which this one ignores."""

    schema: int
    """The schema version of the tables. A version of Aspen with a different schema rejects the backup."""
    cluster_id: bytes
    node_id: int
    """The node that created the backup."""
    index: int
    term: int
    """`index` and `term` identify the last log entry that the backup includes."""
    revision: int
    """The revision of the key-value store."""
    created_at_ms: int
    aspen_version: str
    members: tuple[BackupMember, ...]
    tables: tuple[str, ...]
    """Chunks refer to a table by its index in this list."""
    pairs: dict[str, int]
    """The number of pairs by table."""
    stalled: str = ""
    """Why the node wasn't current, so that acknowledged writes may be missing. Otherwise empty."""
    last_contact_at_ms: int = 0
    """With `stalled`, the Unix time at which the node was last current. 0 means not since it started."""

    @property
    def pairs_total(self) -> int:
        return sum(self.pairs.values())


class Trailer(msgspec.Struct, frozen=True):
    chunks: int
    pairs: int
    digest: bytes
    """The BLAKE3 hash of everything before the trailer."""


class ReadChunk(NamedTuple):
    """A decoded chunk and its location."""

    chunk: Chunk
    offset: int
    """The chunk's offset in the file."""


class Encoder:
    """Encodes one backup. Call `begin`, then `chunk` for each chunk, then `end`."""

    def __init__(self) -> None:
        self._file_hash = blake3.blake3()
        self._frame_count = 0
        self._pairs = 0

    def begin(self, header: Header) -> bytes:
        preamble = _PREAMBLE.pack(MAGIC, VERSION)
        self._file_hash.update(preamble)
        return preamble + self._frame(_KIND_HEADER, msgspec.msgpack.encode(header))

    def chunk(self, chunk: Chunk) -> bytes:
        self._pairs += len(chunk.pairs)
        return self._frame(_KIND_CHUNK, zlib.compress(encode_chunk(chunk), _COMPRESSION_LEVEL))

    def end(self) -> bytes:
        chunk_count = self._frame_count - 1  # All frames so far, except the header.
        trailer = Trailer(chunk_count, self._pairs, self._file_hash.digest())
        return self._frame(_KIND_TRAILER, msgspec.msgpack.encode(trailer))

    def _frame(self, kind: int, body: bytes) -> bytes:
        prefix = _PREFIX.pack(kind, self._frame_count, len(body))
        self._frame_count += 1
        digest = blake3.blake3(prefix + body).digest()
        frame = b"".join((prefix, _PREFIX_CHECKSUM.pack(zlib.crc32(prefix)), digest, body))
        self._file_hash.update(frame)
        return frame


class Decoder:
    """Incrementally decodes and verifies one backup. `header` and `trailer` are set once they are read."""

    def __init__(self) -> None:
        self.header: Header | None = None
        self.trailer: Trailer | None = None
        self.offset = 0
        """The number of bytes that have been read and verified."""
        self.chunks = 0
        self.pairs = 0
        self._table_pairs = Counter[str]()
        self._buffer = bytearray()
        self._file_hash = blake3.blake3()

    def feed(self, data_untrusted: bytes) -> Iterator[ReadChunk]:
        """Add the next bytes of the file, and yield the chunks that they complete. Raises `BackupError`."""
        self._buffer += data_untrusted
        if not self.offset:
            if len(self._buffer) < _PREAMBLE.size:
                return
            self._read_preamble()
        while self.trailer is None and len(self._buffer) >= _FRAME_OVERHEAD_BYTES:
            kind, number, length = self._parse_prefix()
            if len(self._buffer) < _FRAME_OVERHEAD_BYTES + length:
                return
            yield from self._read_frame(kind, number, length)
        if self.trailer is not None and self._buffer:
            raise BackupError("there is unexpected data after the trailer", self.offset)

    def finish(self) -> Trailer:
        """Signal the end of the input, and return the trailer.

        Raises `BackupError` if the file is truncated.
        """
        if self.trailer is None:
            end = self.offset + len(self._buffer)
            if not self.offset:
                raise BackupError("not an Aspen backup: the file is too short", end)
            raise BackupError(
                f"the file is truncated in {self._describe_next_frame()}, which starts at {self.offset}", end
            )
        return self.trailer

    def _describe_next_frame(self) -> str:
        return "its header" if self.header is None else f"chunk {self.chunks + 1} or the trailer"

    def _read_preamble(self) -> None:
        magic, version = _PREAMBLE.unpack_from(self._buffer)
        if magic != MAGIC:
            raise BackupError("not an Aspen backup")
        if version != VERSION:
            raise BackupError(f"the backup has format {version}; this version reads {VERSION}", len(MAGIC))
        self._consume(_PREAMBLE.size)

    def _consume(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._file_hash.update(data)
        self.offset += size
        return data

    def _read_frame(self, kind: int, number: int, length: int) -> Iterator[ReadChunk]:
        start = self.offset
        file_digest = self._file_hash.digest() if kind == _KIND_TRAILER else b""
        frame = self._consume(_FRAME_OVERHEAD_BYTES + length)
        name = f"chunk {number}" if kind == _KIND_CHUNK else f"the {_KIND_NAMES[kind]}"
        digest = frame[_FRAME_OVERHEAD_BYTES - _DIGEST_BYTES : _FRAME_OVERHEAD_BYTES]
        body = frame[_FRAME_OVERHEAD_BYTES:]
        if blake3.blake3(frame[: _PREFIX.size] + body).digest() != digest:
            raise BackupError(f"the checksum of {name} ({length} bytes) does not match", start)
        if kind == _KIND_CHUNK:
            yield ReadChunk(self._decode_chunk(body, name, start), start)
        elif kind == _KIND_HEADER:
            self.header = _decode_header(body, start)
        else:
            self._read_trailer(body, start, file_digest)

    def _parse_prefix(self) -> tuple[int, int, int]:
        """Validate the prefix of the next frame, and return its kind, number and length."""
        kind, number, length = _PREFIX.unpack_from(self._buffer)
        (checksum,) = _PREFIX_CHECKSUM.unpack_from(self._buffer, _PREFIX.size)
        if zlib.crc32(self._buffer[: _PREFIX.size]) != checksum:
            raise BackupError(f"the head of {self._describe_next_frame()} is damaged", self.offset)
        expected_number = 0 if self.header is None else self.chunks + 1
        limit = _BACKUP_CHUNK_BYTES if kind == _KIND_CHUNK else _BACKUP_HEADER_BYTES
        is_header = kind == _KIND_HEADER
        expects_header = self.header is None
        if kind not in _KIND_NAMES or is_header != expects_header:
            raise BackupError(
                f"expected {self._describe_next_frame()}, but found a frame of kind {kind}", self.offset
            )
        if number != expected_number:
            raise BackupError(f"expected frame {expected_number}, but found frame {number}", self.offset)
        if length > limit:
            raise BackupError(
                f"a {_KIND_NAMES[kind]} of {length} bytes exceeds the limit of {limit}", self.offset
            )
        return kind, number, length

    def _decode_chunk(self, body: bytes, name: str, start: int) -> Chunk:
        inflate = zlib.decompressobj()
        try:
            data = inflate.decompress(body, _BACKUP_CHUNK_BYTES)
            if not inflate.eof:
                raise BackupError(f"{name} is truncated or larger than {_BACKUP_CHUNK_BYTES} bytes", start)
            chunk = decode_chunk(data)
        except (zlib.error, StorageError) as error:
            raise BackupError(f"{name}: {error}", start) from None
        tables = self.header.tables if self.header is not None else ()
        if chunk.table >= len(tables):
            raise BackupError(f"{name} refers to a table that isn't in the header", start)
        table = tables[chunk.table]
        self.chunks += 1
        self.pairs += len(chunk.pairs)
        self._table_pairs[table] += len(chunk.pairs)
        # Translate the backup's table index to this version's.
        return msgspec.structs.replace(chunk, table=STATE_TABLES.index(table))

    def _read_trailer(self, body: bytes, start: int, digest: bytes) -> None:
        trailer = _decode_struct(body, Trailer, "trailer", start)
        pair_counts = {} if self.header is None else self.header.pairs
        expected_counts = {name: count for name, count in pair_counts.items() if count}
        if trailer.digest != digest:
            raise BackupError("the checksum of the whole file does not match", start)
        totals_match = trailer.chunks == self.chunks and trailer.pairs == self.pairs
        if not totals_match or expected_counts != self._table_pairs:
            raise BackupError("chunks are missing: there are fewer rows than the header says", start)
        self.trailer = trailer


def _decode_header(body: bytes, start: int) -> Header:
    header = _decode_struct(body, Header, "header", start)
    if unknown := [name for name in header.tables if name not in STATE_TABLES]:
        raise BackupError(
            f"the backup has tables that this version doesn't know: {', '.join(unknown)}", start
        )
    return header


def _decode_struct[T](body: bytes, struct_type: type[T], name: str, start: int) -> T:
    try:
        return msgspec.msgpack.decode(body, type=struct_type)
    except DECODE_ERRORS as error:
        raise BackupError(f"the {name} can't be read: {error}", start) from None
