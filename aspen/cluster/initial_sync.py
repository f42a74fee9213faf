"""Tracks whether this node has completed its initial sync: catching up with its cluster for the first time.

Until then its replica is empty or partial, and "not found" could be a wrong answer. DNS queries therefore get
SERVFAIL, and reads that bypass the leader raise `NotReady`. The sync is complete when the first read barrier
returns, because the replica then contains every acknowledged write, from a snapshot or from log replay.

A marker file in the data directory records a pending sync across restarts. It is created before the first
entry is applied to an empty store. A store with data but no marker counts as synced, even if an older version
wrote it. A restarted member can therefore answer immediately, with or without a leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from aspen.base.files import sync_directory
from aspen.errors import ProposalError, StorageError
from aspen.state.store.environment import META_APPLIED, Store

log = structlog.get_logger("aspen.node")

# A node that has no data yet catches up by waiting for a read barrier. It retries a failed one after this
# delay.
_INITIAL_SYNC_RETRY_MS: Final = 20

MARKER_FILE: Final = "initial-sync"


class InitialSync:
    def __init__(self, store: Store) -> None:
        """Raises `StorageError` if the marker can't be written."""
        self._marker = store.data_dir / MARKER_FILE
        self.is_pending = self._marker.exists()
        if not self.is_pending and _is_empty(store):
            try:
                self._marker.touch(mode=0o600)
                sync_directory(store.data_dir)
            except OSError as error:
                raise StorageError(f"can't create {self._marker}: {error.strerror}") from None
            self.is_pending = True

    async def run(self, read_barrier: Callable[[], Awaitable[None]], on_complete: Callable[[], None]) -> None:
        """Wait until a read barrier succeeds, then end the initial sync."""
        while True:
            try:
                await read_barrier()
                break
            except ProposalError:
                await asyncio.sleep(_INITIAL_SYNC_RETRY_MS / 1000)
        # Don't await anything before clearing the flag. Other requests may have been waiting for the same
        # barrier, and they must find the node ready when they resume.
        self.is_pending = False
        log.info("initial_sync_complete")
        on_complete()
        try:
            self._marker.unlink(missing_ok=True)
            await asyncio.to_thread(sync_directory, self._marker.parent)
        except OSError as error:  # After a restart, the node will wait for a leader once more.
            log.warning("initial_sync_marker_not_removed", path=str(self._marker), error=error.strerror)


def _is_empty(store: Store) -> bool:
    with store.read() as txn:
        return txn.get(META_APPLIED, db=store.tables["meta"]) is None
