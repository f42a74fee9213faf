"""Lets a long transfer end its read transaction early.

While a read transaction is open, LMDB can't reuse pages, so every commit adds tens of kilobytes to the store,
which never shrinks. A slow secondary of a busy cluster would fill the disk. After a delay, the rest of a
transfer is therefore written to a temporary file, and sent from there.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import IO

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.state.store.environment import Store, TableStore

log = structlog.get_logger("aspen.dns.primary")


class Spool:
    """Passes on `messages` in order, and calls `release` once it has spooled the rest. It must be closed."""

    _file: IO[bytes]

    def __init__(self, messages: Iterator[bytes], store: TableStore, release: Callable[[], None]) -> None:
        self._messages = messages
        self._pace = Pace()
        self._resources = ExitStack()
        self._file_lock = threading.Lock()
        self._extents: deque[tuple[int, int]] = deque()
        """The offset and size of each unsent message in the file."""
        self._unwritten = b""
        """The message that follows them, until it has been written or taken."""
        self._filling = asyncio.create_task(self._fill_later(store, release))

    def close(self) -> None:
        self._filling.cancel()
        with self._file_lock:  # Cancelling the task doesn't stop its thread.
            self._resources.close()

    async def take(self) -> bytes | None:
        """Return the next message, which may be empty. At the end, return None without yielding."""
        if self._filling.done():
            self._filling.result()  # If `messages` has raised, it must not seem to have ended.
        if self._extents:
            return await asyncio.to_thread(self._read, *self._extents.popleft())
        with self._pace:
            message = self._unwritten or next(self._messages, None)
        self._unwritten = b""
        if message is not None:
            await self._pace.throttle()
        return message

    async def _fill_later(self, store: TableStore, release: Callable[[], None]) -> None:
        await asyncio.sleep(limits.DNS_TRANSFER_SPOOL_MS / 1_000)
        assert isinstance(store, Store)  # Dry runs serve no transfers.
        try:
            self._file = tempfile.TemporaryFile(buffering=0, dir=store.data_dir)  # noqa: SIM115
            self._resources.enter_context(self._file)
            await self._fill()
        except OSError as error:
            log.warning("zone_transfer_not_spooled", reason=str(error))
        else:
            release()

    async def _fill(self) -> None:
        """If this fails for lack of space, no message is lost, and the transfer continues from the store."""
        pace = Pace()
        while True:
            with pace:
                message = next(self._messages, None)
            if message is None:
                return
            if message:
                self._unwritten = message
                offset = await asyncio.to_thread(self._append, message)
                if self._unwritten:
                    self._extents.append((offset, len(message)))
                    self._unwritten = b""
            await pace.throttle()

    def _append(self, message: bytes) -> int:
        with self._file_lock:
            disk = os.fstatvfs(self._file.fileno())
            if disk.f_bavail * disk.f_frsize < limits.DNS_TRANSFER_SPOOL_RESERVE_BYTES:
                raise OSError("too little space is free")
            offset = self._file.seek(0, os.SEEK_END)
            if self._file.write(message) != len(message):
                raise OSError("the disk is full")
            return offset

    def _read(self, offset: int, size: int) -> bytes:
        with self._file_lock:
            self._file.seek(offset)
            return self._file.read(size)
