"""Keeps one version of an LMDB environment durable, so that transactions can commit without fsync.

LMDB is copy-on-write. A transaction writes its data to unused pages, and then updates one of the two *meta
pages* at the start of the file to point to them. Without an fsync between these steps (`MDB_NOSYNC`), a power
cut can leave a meta page on disk that points to pages that were never written. This module therefore
preserves one complete version, and periodically replaces it with a newer one:

1. Open a read transaction on the newest version, so that LMDB doesn't reuse its pages.
2. Sync the data file, so that these pages are on disk.
3. Write the meta pages of that version to the file `root`, and sync that file.
4. Close the read transaction on the previously saved version.

Before an environment is opened for writing, `restore_root` copies the saved meta pages back into the data
file. That rolls the environment back to the saved version, whichever parts of later versions reached the
disk. The later commands are then replayed from the Raft log.

Aspen 0.1.0 doesn't know about the file `root`. If it opened the store, it would overwrite the pages of the
saved version. It can't open a store whose schema version is `SCHEMA` or later, so **a saved version is
trusted only if it has such a schema.** Until a store is upgraded to that schema, LMDB syncs every transaction
itself, as in 0.1.0, and nothing is rolled back.

The meta pages are parsed in the file format of LMDB 0.9. py-lmdb 3 also bundles LMDB 1.0, which has a
different format, so new environments request 0.9. An existing environment in another format keeps it, and
LMDB syncs every transaction itself (`Store.syncs_each_write`).
"""

from __future__ import annotations

import fcntl
import os
import struct
import sys
import threading
import time
import zlib
from mmap import mmap
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import lmdb

from aspen import limits
from aspen.base.files import sync_directory
from aspen.errors import StorageError
from aspen.state.store.schema import META_SCHEMA, SCHEMA

# --- the file `root` ---------------------------------------------------------------------------

ROOT_FILE: Final = "root"
_SLOT_HEAD: Final = struct.Struct(">IIQ")
"""The header of a slot, which stores one saved version: CRC-32 of the rest, page size, and save counter."""
_CHECKSUM_BYTES: Final = 4
_SLOT_BYTES: Final = 4_096 + 2 * 32_768
"""The size of a slot: room for the header and for two meta pages of LMDB's largest page size. The file has
two slots, which are written alternately, so that one of them is always intact."""

# --- the file format of LMDB 0.9 ---------------------------------------------------------------

_META: Final = struct.Struct("=40xI84xQQQ")
"""Fields of a meta page: page size, root page of the main database, last page, and transaction ID."""
_META_TRANSACTION_ID: Final = itemgetter(3)
_FORMAT: Final = struct.Struct("=16xII")
"""The start of a meta page: LMDB's magic number and the version of the file format."""
_FORMAT_OF_0_9: Final = (0xBEEFC0DE, 1)
_PAGE_NODES_START: Final = slice(14, 16)
"""The field of a page header that contains the offset of the page's nodes (`mp_upper`)."""
_NODE_DATA_SIZE_BYTES: Final = 4
_NODE_PLAIN: Final = 0
_NODE_SUBDATABASE: Final = 2
_DATABASE_ROOT_OFFSET: Final = 40
"""The offset of the root page number, which is the last field of a database record (`MDB_db`)."""


class DurableRoot:
    """Saves the newest version of an environment in a background thread, `STORE_SYNC_MS` after a write."""

    def __init__(self, environment: Any, folder: Path) -> None:
        """Open or create the file `root`, and save the current version. Raises `OSError`."""
        self._environment = environment
        self._meta_bytes = 2 * environment.stat()["psize"]
        saved = _read_saved_version(folder / ROOT_FILE)
        self._save_count, self._saved_meta_pages = saved or (0, b"")
        self._data_fd = os.open(folder / "data.mdb", os.O_RDONLY | os.O_CLOEXEC)
        self._root_fd = os.open(folder / ROOT_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if saved is None:
            os.pwrite(self._root_fd, bytes(2 * _SLOT_BYTES), 0)
            sync_directory(folder)
        self._pinning_txn: Any = None
        """The read transaction that protects the pages of the saved version."""
        self._save_lock = threading.Lock()
        self._has_unsaved_writes = threading.Event()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self.failure: StorageError | None = None
        """The error that prevented a save, if any. After an error, nothing more may be written."""
        self.save()

    def schedule_save(self) -> None:
        """Schedule a save. The writer calls this after each commit."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="aspen-sync", daemon=True)
            self._thread.start()
        if not self._has_unsaved_writes.is_set():
            self._has_unsaved_writes.set()

    def _run(self) -> None:
        # Check `_closing` on every iteration. `close` wakes this thread by setting `_has_unsaved_writes`, but
        # the `clear` below may have erased that signal.
        while not self._closing.is_set():
            self._has_unsaved_writes.wait()
            if self._closing.wait(limits.STORE_SYNC_MS / 1000):
                return
            self._has_unsaved_writes.clear()
            try:
                self.save()
            except (OSError, lmdb.Error) as error:
                self.failure = StorageError(f"the store could not sync: {error}")
                return

    def save(self) -> None:
        """Make all committed transactions durable. Raises `OSError`."""
        with self._save_lock:
            with self._environment.begin(write=True):  # Holding the write lock blocks other commits.
                meta_pages = os.pread(self._data_fd, self._meta_bytes, 0)
                if self._pinning_txn is not None and meta_pages == self._saved_meta_pages:
                    return
                pinning_txn = self._environment.begin()
            try:
                if meta_pages != self._saved_meta_pages:
                    self._sync(meta_pages)
            except BaseException:
                pinning_txn.abort()
                raise
            previous = self._pinning_txn
            self._pinning_txn = pinning_txn
            self._saved_meta_pages = meta_pages
            if previous is not None:
                previous.abort()

    def _sync(self, meta_pages: bytes) -> None:
        os.fdatasync(self._data_fd)
        self._save_count += 1
        page_bytes = self._meta_bytes // 2
        # The checksum covers the rest of the slot, so pack a placeholder and cut it off.
        content = _SLOT_HEAD.pack(0, page_bytes, self._save_count)[_CHECKSUM_BYTES:] + meta_pages
        checksum = zlib.crc32(content).to_bytes(_CHECKSUM_BYTES, "big")
        slot = self._save_count % 2
        os.pwrite(self._root_fd, checksum + content, slot * _SLOT_BYTES)
        os.fdatasync(self._root_fd)

    def close(self) -> None:
        """Stop the thread and close the files. Transactions after the last `save` may be rolled back."""
        self._closing.set()
        self._has_unsaved_writes.set()
        if self._thread is not None:
            self._thread.join()
        if self._pinning_txn is not None:
            self._pinning_txn.abort()
        os.close(self._root_fd)
        os.close(self._data_fd)


def restore_root(folder: Path) -> tuple[bool, bool]:
    """Roll an environment back to its saved version. Call this before opening it for writing.

    Return two flags: whether the environment can use a `DurableRoot`, and whether it was rolled back.

    Raises `OSError`, or `StorageError` if another process still has the environment open.
    """
    saved = _read_saved_version(folder / ROOT_FILE)
    if data_file_size(folder) < _META.size:
        if saved is not None:
            raise StorageError(f"can't open the store in {folder}: data.mdb is missing or truncated")
        return False, False
    with open(folder / "data.mdb", "r+b") as file, mmap(file.fileno(), 0) as data:
        if saved is None and _FORMAT.unpack_from(data) != _FORMAT_OF_0_9:
            return False, False
        if saved is None or not _has_current_schema(data, meta_pages=saved[1]):
            # Without a trusted saved version, LMDB has been syncing every transaction itself. The newest
            # version in the data file is therefore complete, and no rollback is needed.
            (folder / ROOT_FILE).unlink(missing_ok=True)
            page_bytes = _META.unpack_from(data)[0]
            return _has_current_schema(data, data[: 2 * page_bytes]), False
        _, meta_pages = saved
        if data[: len(meta_pages)] == meta_pages:
            return True, False
        _wait_until_unused(folder / "lock.mdb")
        data[: len(meta_pages)] = meta_pages
        data.flush()
    return True, True


def data_file_size(folder: Path) -> int:
    """Return the size of an environment's data file, or 0 if there is none."""
    try:
        return (folder / "data.mdb").stat().st_size
    except OSError:
        return 0


def _has_current_schema(data: mmap, meta_pages: bytes) -> bool:
    """Return True if the version that `meta_pages` describe has the schema `SCHEMA` or a later one.

    This function parses the pages without LMDB. They may have been overwritten since the version was saved,
    and LMDB doesn't validate the pages that it reads.
    """
    page_bytes = len(meta_pages) // 2

    def lookup(page_number: int, flags: int, key: bytes) -> bytes:
        """Return the value of `key` in a table that fits into one page, or b"" if the key is missing."""
        page = data[page_number * page_bytes : (page_number + 1) * page_bytes]
        nodes = page[int.from_bytes(page[_PAGE_NODES_START], sys.byteorder) :]
        # A node consists of the data size, the flags, the key size, the key and the data. Search for the
        # middle three fields. The data size then precedes the match, and the data follows it.
        before, _, after = nodes.partition(struct.pack("=HH", flags, len(key)) + key)
        return after[: int.from_bytes(before[-_NODE_DATA_SIZE_BYTES:], sys.byteorder)]

    if page_bytes < _META.size:
        return False
    metas = [_META.unpack_from(meta_pages, offset) for offset in (0, page_bytes)]
    _, main_root, _, _ = max(metas, key=_META_TRANSACTION_ID)
    meta_table = lookup(main_root, _NODE_SUBDATABASE, b"meta")
    meta_root = int.from_bytes(meta_table[_DATABASE_ROOT_OFFSET:], sys.byteorder)
    schema = lookup(meta_root, _NODE_PLAIN, META_SCHEMA)
    return schema.isdigit() and int(schema) >= SCHEMA


def _read_saved_version(path: Path) -> tuple[int, bytes] | None:
    """Return the number and the meta pages of the newest version that was saved completely, if any."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    newest: tuple[int, bytes] | None = None
    for offset in (0, _SLOT_BYTES):
        if len(data) < offset + _SLOT_HEAD.size:
            continue
        checksum, page_bytes, number = _SLOT_HEAD.unpack_from(data, offset)
        pages_start = offset + _SLOT_HEAD.size
        end = pages_start + 2 * page_bytes
        is_valid = number != 0 and zlib.crc32(data[offset + _CHECKSUM_BYTES : end]) == checksum
        if is_valid and (newest is None or newest[0] < number):
            newest = number, data[pages_start:end]
    return newest


def _wait_until_unused(lock_file: Path) -> None:
    """Wait until no process has the environment open. The workers of a killed node take a moment to exit.

    LMDB locks the first byte of `lock_file` for as long as the environment is open.
    """
    if not lock_file.exists():
        return
    deadline = time.monotonic() + limits.STORE_READERS_EXIT_MS / 1000
    with open(lock_file, "r+b") as file:
        while True:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise StorageError(
                        f"another process is still reading the store in {lock_file.parent}"
                    ) from None
                time.sleep(0.01)
