"""Follows keys through outages, compaction and restores, for `Client.kv_follow` and `aspen kv watch`.

A watch can resume only at a revision that is still in the cluster's history. Otherwise, the keys are read
again, and compared with what has already been delivered.

Nothing is read until the previous batch has been handled, so nothing queues up in this process. The backlog
of a slow consumer stays in the store's history.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from aspen.base import limits
from aspen.client.calls import KvCalls
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.operations.kv_types import Change, Changes, KvScan


class KvUpdate(msgspec.Struct, frozen=True):
    """The state of the keys that `Client.kv_follow` follows."""

    revision: int
    values: dict[bytes, bytes]
    """The value of each key that exists at `revision`. Every update has a dictionary of its own."""
    changes: tuple[Change, ...]
    """The differences from the previous update. In the first update, every key is a `put`."""


class Batch(NamedTuple):
    """The changes of one write, or the differences that one page of a scan has found."""

    revision: int
    changes: tuple[Change, ...]
    is_scan: bool = False
    more: bool = False
    """True if the scan has further batches."""


class WatchReader:
    """Reads the changes of a watch, and remembers enough to continue after an error."""

    def __init__(
        self,
        client: KvCalls,
        prefix: str | bytes,
        key: bytes | None,
        *,
        start: int | None = None,
        initial: bool,
        waits_at_start: bool = False,
    ) -> None:
        """With `initial`, begin with the current values. Otherwise, begin at revision `start`, or now.

        Without `waits_at_start`, an outage before the first response is an error: the address may be wrong.
        """
        self._client = client
        self._prefix = prefix if key is None else b""
        self._key = key
        self._start = start
        self._initial = initial
        self._needs_scan = initial
        self._waits_for_cluster = waits_at_start
        self._delivered: dict[bytes, int] = {}
        """With `initial`, a hash of the last put of each existing key. A later scan is compared with it."""

    async def read(self) -> AsyncGenerator[Batch]:
        """Yield batches until an error occurs. A batch may be empty."""
        if self._needs_scan:
            async for batch in self._scan():
                yield batch
        async with aclosing(self._watch()) as events:
            async for event in events:
                self._advance_to(event.revision)
                yield Batch(event.revision, event.changes)

    async def read_through_outages(self, warn: Callable[[str], None]) -> AsyncGenerator[Batch]:
        """Like `read`, but call `warn` once for each outage, and continue after it.

        Raises `ClientCompacted` only without `initial`.
        """
        backoff_ms = limits.CLIENT_RETRY_MIN_MS
        has_warned = False
        while True:
            try:
                async with aclosing(self.read()) as batches:
                    async for batch in batches:
                        self._remember(batch)
                        if not batch.is_scan:
                            backoff_ms = limits.CLIENT_RETRY_MIN_MS
                            has_warned = False
                        yield batch
            except ClientUnavailable as error:
                self._on_outage(error)
                if not has_warned:
                    warn(f"{error}; the watch will resume {self._position()}")
                has_warned = True
            except ClientCompacted:
                if not self._initial:
                    raise
                warn("the history was compacted or restored; the watch resumes with the current values")
                self._needs_scan = True
            await asyncio.sleep(random.uniform(0.5, 1.0) * backoff_ms / 1_000)  # noqa: S311  jitter
            backoff_ms = min(2 * backoff_ms, limits.CLIENT_RETRY_MAX_MS)

    def _watch(self) -> AsyncGenerator[Changes]:
        return self._client.kv_watch(self._prefix, key=self._key, start=self._start)

    def _position(self) -> str:
        if self._needs_scan:
            return "with the current values"
        return "once a node responds" if self._start is None else f"at revision {self._start}"

    def _on_outage(self, error: ClientUnavailable) -> None:
        if not self._waits_for_cluster:
            raise error

    async def _scan(self) -> AsyncGenerator[Batch]:
        """Yield a change for each key whose current state differs from what has been delivered."""
        page = await self._read_first_page()
        revision = page.revision
        self._advance_to(revision)
        missing = set(self._delivered)
        while True:
            missing.difference_update(entry.key for entry in page.entries)
            puts = (Change("put", *astuple(entry)) for entry in page.entries)
            new_puts = tuple(put for put in puts if self._delivered.get(put.key) != hash(put))
            yield Batch(revision, new_puts, is_scan=True, more=True)
            if page.cursor is None:
                break
            page = await self._client.kv_scan(cursor=page.cursor)
        self._needs_scan = False
        deletes = tuple(Change("delete", key, mod_revision=revision) for key in sorted(missing))
        yield Batch(revision, deletes, is_scan=True)

    async def _read_first_page(self) -> KvScan:
        if self._key is None:
            return await self._client.kv_scan(self._prefix)
        # Unlike a get, a scan reports a revision even if the key is missing. Longer keys sort after it.
        page = await self._client.kv_scan(self._key, limit=1)
        entries = tuple(entry for entry in page.entries if entry.key == self._key)
        return replace(page, entries=entries, cursor=None)

    def _advance_to(self, revision: int) -> None:
        self._start = revision + 1
        self._waits_for_cluster = True

    def _remember(self, batch: Batch) -> None:
        for change in batch.changes:
            if change.type == "delete":
                self._delivered.pop(change.key, None)
            elif self._initial:
                self._delivered[change.key] = hash(change)


WatchOnce = Callable[[str | bytes, bytes | None, int | None], AsyncGenerator[Changes]]
"""Watches a prefix or a key from a revision, and raises `ClientUnavailable` instead of resuming."""


class Follower(WatchReader):
    """Reports the values of the keys, rather than every write.

    It reads the keys again whenever its stream breaks. Resuming wouldn't be safe: a cluster that was
    recreated, or set back to an old copy of its disks, reuses revisions. It may already have passed the one
    at which the stream broke.
    """

    def __init__(self, client: KvCalls, watch: WatchOnce, prefix: str | bytes, key: bytes | None) -> None:
        super().__init__(client, prefix, key, initial=True)
        self._watch_once = watch

    async def updates(self, warn: Callable[[str], None]) -> AsyncGenerator[KvUpdate]:
        values: dict[bytes, bytes] = {}
        pending: dict[bytes, Change] = {}  # A scan counts only once it is complete.
        is_first = True
        async with aclosing(self.read_through_outages(warn)) as batches:
            async for batch in batches:
                pending.update((change.key, change) for change in batch.changes)
                if batch.more:
                    continue
                changes = tuple(change for change in pending.values() if _apply(change, values))
                pending.clear()
                if changes or is_first:
                    is_first = False
                    yield KvUpdate(batch.revision, dict(values), changes)

    def _watch(self) -> AsyncGenerator[Changes]:
        return self._watch_once(self._prefix, self._key, self._start)

    def _on_outage(self, error: ClientUnavailable) -> None:
        self._needs_scan = True


def _apply(change: Change, values: dict[bytes, bytes]) -> bool:
    """Apply a change to `values`, and return True if that made a difference."""
    if change.type == "delete":
        return values.pop(change.key, None) is not None
    previous = values.get(change.key)
    values[change.key] = change.value
    return previous != change.value
