"""Reuses read transactions while nothing is written, so that reading doesn't write to the disk.

LMDB records the start and the end of each read transaction in `lock.mdb`, which is memory-mapped. The kernel
writes a changed page back about twice a minute, along with the file's modification time. The periodic reads
of an idle node would thus write some 40 MiB a day.

While the store doesn't change, an open transaction is as good as a new one, and holds back no pages. So it is
lent to one reader after another. The first read after a commit ends that, and aborts the spare transactions.

Lending takes longer than a plain read, so a store that many clients are reading doesn't count as idle.
"""

from __future__ import annotations

import threading
from typing import Any, Final

# While nothing is written, each process keeps at most this many read transactions open for reuse.
_LMDB_SPARE_READERS: Final = 4
# A store isn't idle if it is read more often than this between two checks, which are about a second apart.
LMDB_IDLE_READS: Final = 1_000


class IdleReads:
    """Begins the read transactions of one LMDB environment. Any thread may use it."""

    def __init__(self, environment: Any) -> None:
        self._environment = environment
        self._lock = threading.RLock()  # The garbage collector may end a generator's read at any point.
        self._is_idle = False
        self._reads_since_tick = 0
        self._version = -1
        self._spares: list[Any] = []

    def tick(self) -> None:
        """Start reusing transactions if nothing was committed since the last call, and little was read."""
        with self._lock:
            self._is_idle = self._check_idle()
            self._reads_since_tick = 0

    def begin(self) -> Any:
        self._reads_since_tick += 1
        if not self._is_idle:
            return self._environment.begin()
        with self._lock:
            self._is_idle = self._check_idle()
            return _LentTransaction(self, self._spares.pop() if self._spares else self._environment.begin())

    def take_back(self, txn: Any, version: int) -> None:
        with self._lock:
            if self._is_idle and version == self._version and len(self._spares) < _LMDB_SPARE_READERS:
                self._spares.append(txn)
            else:
                txn.abort()

    def _check_idle(self) -> bool:
        """Return False, and abort the spare transactions, if there is a new version or much reading."""
        version = self._environment.info()["last_txnid"]
        if version == self._version and self._reads_since_tick <= LMDB_IDLE_READS:
            return True
        self._version = version
        while self._spares:
            self._spares.pop().abort()
        return False


class _LentTransaction:
    """A read transaction that returns to its owner when it is ended or dropped. Its cursors end with it."""

    def __init__(self, owner: IdleReads, txn: Any) -> None:
        self._owner: IdleReads | None = owner
        self._txn = txn
        self._version = txn.id()
        self.get = txn.get
        self.cursor = txn.cursor
        self.stat = txn.stat
        self.id = txn.id

    def __enter__(self) -> _LentTransaction:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()

    def __del__(self) -> None:
        self.abort()

    def abort(self) -> None:
        owner, self._owner = self._owner, None
        if owner is not None:
            owner.take_back(self._txn, self._version)
