"""Keeps the store in the page cache, so that no query waits for the disk.

LMDB maps its file without readahead. Each page that isn't cached therefore costs a synchronous 4 KiB read,
during which a UDP worker answers no queries. The cache is cold after a reboot, and hosts with proactive
reclaim (DAMON, `memory.reclaim`) evict idle pages even while memory is plentiful.

`Preloader` runs a thread that reads the file sequentially and maps it a second time:

- It loads the whole file at startup and after a snapshot has replaced it, and later loads appended data.
- It keeps the pages mapped, because the kernel reclaims unmapped pages first.
- It sweeps the file periodically. This marks every page as recently used, and reads evicted ones again.
- With `lock`, it also locks the pages in memory. The workers share these pages, so they benefit too.

A store that doesn't fit into memory is loaded once, as far as it fits. After that, caching is left to the
kernel, because sweeps would evict the pages that queries actually use.

The thread issues large reads instead of using readahead or huge pages. Both of those fill the page cache with
large folios (groups of pages), which multiply the CPU cost of LMDB's 4 KiB writes without speeding up
lookups. The file is mapped through ctypes rather than the `mmap` module, because ctypes releases the GIL
during each call.
"""

from __future__ import annotations

import contextvars
import ctypes
import errno
import math
import mmap
import os
import resource
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import structlog

from aspen.base.stop_signal import StopSignal
from aspen.errors import ConfigError
from aspen.state.store.available_memory import available_bytes
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.store")

# The preloaded store may use this share of the available memory.
_STORE_PRELOAD_MEMORY_PERCENT: Final = 80

# The preloader checks at this interval whether the store has grown or been replaced.
STORE_PRELOAD_POLL_MS: Final = 1_000

# The store is read, mapped and locked in segments of this size.
STORE_PRELOAD_SEGMENT_BYTES: Final = 16 * 1_048_576

# Size of the scratch buffer that preloaded data is read into.
_STORE_PRELOAD_BUFFER_BYTES: Final = 131_072

# The preloaded pages are touched periodically (a *sweep*), because the kernel's proactive reclaim evicts
# pages that have been idle for minutes. This is the minimum interval between sweeps.
STORE_SWEEP_MS: Final = 30_000

# After a sweep, sleep at least 200 × the CPU time that the sweep used.
STORE_SWEEP_IDLE_FACTOR: Final = 200

assert STORE_PRELOAD_SEGMENT_BYTES // _STORE_PRELOAD_BUFFER_BYTES <= 1_024  # IOV_MAX

_MIB: Final = 1_048_576
_MADV_POPULATE_READ: Final = 22
_MLOCK_ONFAULT: Final = 1
_MAP_FAILED: Final = ctypes.c_void_p(-1).value

_libc: Final[Any] = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int64,
)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_libc.mlock.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


def _last_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))


class _MappedFile:
    """A growing file that is mapped read-only, segment by segment. All methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.locked_bytes = 0
        """The length of the locked segments. The last of them may extend beyond the end of the file."""
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_RANDOM)  # Disable readahead.
        self._buffer = bytearray(_STORE_PRELOAD_BUFFER_BYTES)
        self._addresses: dict[int, int] = {}
        """The address of each mapped segment, by its offset in the file."""

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def load(self, offset: int, length: int) -> None:
        """Read the first `length` bytes of the segment at `offset` into the page cache, and map them."""
        # The data is discarded, so one small buffer receives all of it.
        buffers = [self._buffer] * math.ceil(length / len(self._buffer))
        os.preadv(self._descriptor, buffers, offset)
        if _libc.madvise(self._address(offset), length, _MADV_POPULATE_READ) != 0:
            error = _last_error()
            if error.errno != errno.EINVAL:
                raise error
            # Linux before 5.14 lacks MADV_POPULATE_READ. As a fallback, mlock also maps the pages, but it may
            # be used only for segments that are meant to be locked.
            if offset < self.locked_bytes and _libc.mlock(self._address(offset), length) != 0:
                raise _last_error()

    def lock(self, size: int) -> None:
        """Lock the segments up to `size`. This reads nothing: each page is locked when it is faulted in."""
        while self.locked_bytes < size:
            address = ctypes.c_void_p(self._address(self.locked_bytes))
            if _libc.mlock2(address, ctypes.c_size_t(STORE_PRELOAD_SEGMENT_BYTES), _MLOCK_ONFAULT) != 0:
                raise _last_error()
            self.locked_bytes += STORE_PRELOAD_SEGMENT_BYTES

    def unmap(self) -> None:
        """Remove all mappings and their locks. The pages stay cached until the kernel needs the memory."""
        for address in self._addresses.values():
            _libc.munmap(address, STORE_PRELOAD_SEGMENT_BYTES)
        self._addresses.clear()
        self.locked_bytes = 0

    def close(self) -> None:
        self.unmap()
        os.close(self._descriptor)

    def _address(self, offset: int) -> int:
        if offset not in self._addresses:
            address = _libc.mmap(
                None, STORE_PRELOAD_SEGMENT_BYTES, mmap.PROT_READ, mmap.MAP_SHARED, self._descriptor, offset
            )
            if address == _MAP_FAILED:
                raise _last_error()
            self._addresses[offset] = address
        return self._addresses[offset]


class Preloader:
    """Keeps the store's current file in the page cache until `close` is called."""

    def __init__(
        self, store: Store, *, lock: bool = False, available: Callable[[int], int] = available_bytes
    ) -> None:
        """Start the thread. Raises `ConfigError` if `lock` is set and the store can't be locked in memory."""
        self.loaded_bytes = 0
        """The number of bytes of the file that are being kept in the page cache."""
        self.problem = ""
        """The reason why the store isn't completely loaded or locked, or an empty string if it is."""
        self._store = store
        self._should_lock = lock
        self._available_bytes = available
        self._file = _MappedFile(self._current_path())
        self._is_new_file = True
        self._next_sweep_s = 0.0
        if lock and (problem := self._try_lock(self._file.size())):
            self._file.close()
            raise ConfigError(problem)
        self._closing = StopSignal()
        context = contextvars.copy_context()  # The thread's log events need the node's logging context.
        self._thread = threading.Thread(
            target=context.run, args=(self._run,), name="aspen-preload", daemon=True
        )
        self._thread.start()

    @property
    def locked_bytes(self) -> int:
        return min(self._file.locked_bytes, self.loaded_bytes)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self._closing.close()
        self._file.close()

    def _current_path(self) -> Path:
        return self._store.path / "data.mdb"

    def _run(self) -> None:
        while not self._closing.is_set:
            try:
                problem = self._poll()
            except OSError as error:
                problem = f"the store can't be preloaded: {error}"
            if problem and not self.problem:
                log.warning("store_preload_incomplete", reason=problem)
            self.problem = problem
            self._closing.wait(STORE_PRELOAD_POLL_MS)

    def _poll(self) -> str:
        """Load new data, or the whole file if a sweep is due. Return the new value of `problem`."""
        self._reopen_if_replaced()
        size = self._file.size()
        started_s = time.monotonic()
        is_sweep = self._is_new_file or started_s >= self._next_sweep_s
        if not is_sweep and size == self.loaded_bytes:
            return self.problem

        budget = self._available_bytes(self.locked_bytes) * _STORE_PRELOAD_MEMORY_PERCENT // 100
        if size > budget:
            self._leave_to_kernel(budget)
            return f"the store has {size // _MIB} MiB, but only {budget // _MIB} MiB of memory are available"

        problem = self._try_lock(size) if self._should_lock else ""
        started_cpu_s = time.thread_time()
        start = 0 if is_sweep else self.loaded_bytes
        self._load(start, size)
        if is_sweep:
            backoff_s = (time.thread_time() - started_cpu_s) * STORE_SWEEP_IDLE_FACTOR
            self._next_sweep_s = time.monotonic() + max(STORE_SWEEP_MS / 1_000, backoff_s)
        if self._is_new_file and self.loaded_bytes == size:
            self._is_new_file = False
            log.info("store_preloaded", bytes=size, duration_ms=round((time.monotonic() - started_s) * 1_000))
        return problem

    def _reopen_if_replaced(self) -> None:
        """Switch to the file that a snapshot has installed. Closing the old one frees its disk space."""
        path = self._current_path()
        if path != self._file.path:
            replaced = self._file
            self._file = _MappedFile(path)
            self._is_new_file = True
            self.loaded_bytes = 0
            replaced.close()

    def _leave_to_kernel(self, budget: int) -> None:
        """Stop caching a file that is too large. If the file is new, first load as much of it as fits."""
        self._file.unmap()
        if self._is_new_file:
            self._is_new_file = False
            self._load(0, budget)
            self._file.unmap()
        self.loaded_bytes = 0

    def _load(self, start: int, end: int) -> None:
        for offset in range(start - start % STORE_PRELOAD_SEGMENT_BYTES, end, STORE_PRELOAD_SEGMENT_BYTES):
            if self._closing.is_set:
                return
            length = min(STORE_PRELOAD_SEGMENT_BYTES, end - offset)
            self._file.load(offset, length)
            self.loaded_bytes = max(self.loaded_bytes, offset + length)

    def _try_lock(self, size: int) -> str:
        """Lock the file up to `size`. Return the reason for failure, or an empty string on success."""
        try:
            self._file.lock(size)
        except OSError as error:
            limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
            if limit == resource.RLIM_INFINITY:
                return f"lock_store: the store can't be locked in memory: {error.strerror}"
            needed = math.ceil(size / STORE_PRELOAD_SEGMENT_BYTES) * STORE_PRELOAD_SEGMENT_BYTES
            return (
                f"lock_store needs to lock {needed // _MIB} MiB, but RLIMIT_MEMLOCK is {limit // 1_024} KiB: "
                "set LimitMEMLOCK=infinity in the systemd unit, or run `ulimit -l unlimited`"
            )
        return ""
