"""Reads the packets of iroh-dns-server's store, without locking or changing it.

The server may be running. It doesn't overwrite the pages of its latest commit, so a copy of the file is
consistent if no commit took place while it was read.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import BinaryIO, Final

from aspen.base.limits import MIGRATE_STORE_BYTES
from aspen.errors import InputError
from aspen.pkarr.core.packet import KEY_BYTES
from aspen.tools.migrate.core import redb

_TABLE: Final = "signed-packets-1"
_LAST_SEEN_BYTES: Final = 8

# The store is read again if the server commits meanwhile, up to this many times in all.
_MIGRATE_STORE_READS: Final = 10


def read_payloads(data_dir: Path) -> dict[bytes, bytes]:
    """Return the unverified payload of each public key. Raises `InputError` or `OSError`."""
    file = data_dir / f"{_TABLE}.db"
    if not file.is_file():
        raise InputError(f"there is no store at {file}: name iroh-dns-server's directory with --data-dir")
    for _ in range(_MIGRATE_STORE_READS):
        try:
            with file.open("rb") as stream:
                rows = _read_rows(stream)
        except InputError as error:
            raise InputError(f"can't read the store {file}: {error}") from None
        if rows is not None:
            return {key: _payload(key, row) for key, row in rows.items()}
    raise InputError(
        f"{file} changes faster than it can be read: stop iroh-dns-server just long enough to copy its "
        "directory, and name the copy with --data-dir"
    )


def _read_rows(stream: BinaryIO) -> redb.Rows | None:
    """Return the rows, or None if the server's writes got in the way."""
    descriptor = stream.fileno()
    before = os.fstat(descriptor)
    if before.st_size > MIGRATE_STORE_BYTES:
        raise InputError(f"it is larger than {MIGRATE_STORE_BYTES >> 30} GiB")
    content = stream.read(before.st_size)
    if os.pread(descriptor, redb.HEADER_BYTES, 0) != content[: redb.HEADER_BYTES]:
        return None
    try:
        return redb.read_table(content, _TABLE, key_bytes=KEY_BYTES)
    except InputError:
        if os.fstat(descriptor).st_mtime_ns != before.st_mtime_ns:
            return None  # A commit may write its header before its pages.
        raise


def _payload(key: bytes, row: memoryview) -> bytes:
    """A row has the time of the last PUT, the key and the payload. Before version 0.35, it had no time."""
    key_offset = 0 if row[:KEY_BYTES] == key else _LAST_SEEN_BYTES
    return bytes(row[key_offset + KEY_BYTES :])
