"""Lets a zone transfer, export, backup or snapshot end its read transaction before its reader has finished.

While a read transaction is open, LMDB can't reuse pages, so every commit adds tens of kilobytes to the store,
which never shrinks. A slow reader of a busy node would fill the disk. After a delay, the remaining messages
are therefore written to temporary files, and sent from there.

All spools share one bound on their space. A spool that reaches it loses nothing: its transaction stays open,
and it tries again later. Each file is deleted as soon as it has been sent, so a backup that is saved to the
same disk doesn't need its space twice.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, ClassVar, Final

from aspen.base import limits
from aspen.base.tasks import Pace

# A new file is started at this size.
SPOOL_FILE_BYTES: Final = 32 * 1_048_576


class Spool:
    """Passes on `messages` in order, to one reader at a time. It must be closed.

    `release` is called when `messages` is exhausted, and `on_no_space` with the reason when spooling first
    fails. An empty message is only an opportunity to yield to the event loop, and isn't passed on. With
    `in_thread`, the messages are produced in a worker thread.
    """

    _open: ClassVar[set[Spool]] = set()

    def __init__(
        self,
        messages: Iterator[bytes],
        folder: Path,
        *,
        release: Callable[[], None],
        on_no_space: Callable[[str], None],
        in_thread: bool = False,
    ) -> None:
        self._messages = messages
        self._folder = folder
        self._release = release
        self._on_no_space = on_no_space
        self._in_thread = in_thread
        self._pace = Pace()
        self._producing = asyncio.Lock()
        self._is_exhausted = False
        self._error: Exception | None = None
        self._spooled: deque[_Extent] = deque()
        self._unwritten = b""
        """The message that follows the spooled ones, if any, until it has been written or taken."""
        self._files: deque[_File] = deque()
        self._filling = asyncio.create_task(self._fill_later())
        self._open.add(self)

    def close(self) -> None:
        self._filling.cancel()
        self._error = ConnectionError("the transfer was cancelled")
        self._open.discard(self)
        while self._files:
            self._files.popleft().delete()

    async def take(self) -> bytes | None:
        """Return the next message, or None at the end. Raises whatever `messages` has raised."""
        while True:
            if self._error is not None:
                raise self._error
            if self._spooled:
                return await self._take_spooled()
            if self._unwritten:
                message, self._unwritten = self._unwritten, b""
                return message
            if self._is_exhausted:
                return None
            await self._produce()

    async def _take_spooled(self) -> bytes:
        extent = self._spooled[0]
        while self._files[0] is not extent.file:
            self._files.popleft().delete()
        message = await asyncio.to_thread(extent.file.read, extent.offset, extent.size)
        self._spooled.popleft()
        return message

    @property
    def _has_more(self) -> bool:
        return not self._is_exhausted and self._error is None

    async def _produce(self) -> None:
        """Advance `messages` by one step, unless a message is waiting already."""
        async with self._producing:
            if self._unwritten or not self._has_more:
                return
            try:
                with self._pace:  # A thread holds the GIL, so it too competes with the event loop.
                    message = await asyncio.to_thread(self._next) if self._in_thread else self._next()
            except Exception as error:  # `take` raises it, so that the messages don't seem to have ended.
                self._error = error
                return
            if message is None:
                self._is_exhausted = True
                self._release()
                return
            self._unwritten = message
        await self._pace.throttle()

    def _next(self) -> bytes | None:
        return next(self._messages, None)

    async def _fill_later(self) -> None:
        has_failed = False
        while self._has_more:
            await asyncio.sleep(limits.SPOOL_DELAY_MS / 1_000)
            try:
                while self._has_more:
                    await (self._write() if self._unwritten else self._produce())
            except OSError as error:
                if not has_failed:
                    self._on_no_space(str(error))
                has_failed = True

    async def _write(self) -> None:
        """Move the unwritten message to a file. The reader needn't wait for that, and may take it first."""
        message = self._unwritten
        while self._files and not self._spooled and self._files[0].is_full:
            self._files.popleft().delete()
        total_bytes = len(message) + sum(file.size for spool in self._open for file in spool._files)
        if total_bytes > limits.SPOOL_BYTES:
            raise OSError("the spool is full")
        if not self._files or self._files[-1].is_full:
            self._files.append(_File(self._folder))
        # The store keeps growing if spooling fails, so leave it at least as much space as the spools take.
        reserve_bytes = max(limits.SPOOL_RESERVE_BYTES, total_bytes)
        extent = await asyncio.to_thread(self._files[-1].append, message, reserve_bytes)
        if self._unwritten is message:
            self._unwritten = b""
            self._spooled.append(extent)


@dataclass(frozen=True, slots=True)
class _Extent:
    file: _File
    offset: int
    size: int


class _File:
    """A temporary file without a name, which the first write creates. Worker threads read and write it."""

    def __init__(self, folder: Path) -> None:
        self.size = 0
        self._folder = folder
        self._file: IO[bytes] | None = None
        self._is_deleted = False
        self._lock = threading.Lock()  # Cancelling a task doesn't stop its thread.

    @property
    def is_full(self) -> bool:
        return self.size >= SPOOL_FILE_BYTES

    def append(self, message: bytes, reserve_bytes: int) -> _Extent:
        with self._lock:
            if shutil.disk_usage(self._folder).free - len(message) < reserve_bytes:
                raise OSError("too little space is free")
            if self._seek(self.size).write(message) != len(message):
                raise OSError("the disk is full")
            extent = _Extent(self, self.size, len(message))
            self.size += len(message)
            return extent

    def read(self, offset: int, size: int) -> bytes:
        with self._lock:
            return self._seek(offset).read(size)

    def delete(self) -> None:
        """Delete the file in the background, because freeing its blocks may have to wait for the disk."""
        self._is_deleted = True
        asyncio.get_running_loop().run_in_executor(None, self._close)

    def _seek(self, offset: int) -> IO[bytes]:
        if self._is_deleted:
            raise ConnectionError("the transfer was cancelled")
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
        self._file.seek(offset)
        return self._file

    def _close(self) -> None:
        with self._lock:
            if self._file is not None:
                self._file.close()
