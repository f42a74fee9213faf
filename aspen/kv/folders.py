"""Previews, exports, copies and deletes a folder of keys, that is, all keys with a prefix.

Each operation reads the folder as of one revision. If that is the revision of a preview, the operation acts
on exactly the keys that the user has seen. It also lets a folder be copied into one of its own subfolders.

A folder may be larger than a command, so a copy or deletion is a series of transactions. Their comparisons
keep them from overwriting or deleting a key that somebody else has written in the meantime.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.errors import InputError, KeyValueStoreError, Overloaded
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.operations.folders import (
    FolderChanged,
    FolderCopy,
    FolderDelete,
    FolderKey,
    FolderPreview,
    export_line,
)
from aspen.operations.kv_types import KvEntry
from aspen.state.idempotency.continuation import Continuation
from aspen.state.kv.commands import (
    Compare,
    CompareTarget,
    Comparison,
    KvTxn,
    KvTxnResult,
    TxnDelete,
    TxnPut,
)
from aspen.state.kv.leases import LmdbLeases
from aspen.state.kv.reader import LmdbKv, prefix_range
from aspen.state.kv.validation import validate_key

# Each of its transactions is tried this many times if it conflicts with other writes.
_KV_FOLDER_TRIES: Final = 10

# The preview of a folder lists this many keys.
KV_PREVIEW_KEYS: Final = 100


Write = Callable[[KvTxn], Awaitable[KvTxnResult]]
_Plan = Callable[[list[KvEntry]], tuple[KvTxn, int]]
"""Returns the transaction for a batch of keys in the current state, and the number of keys that it skips."""


class _Progress(NamedTuple):
    """How far one request has got."""

    revision: int
    last_key: bytes = b""
    changed: int = 0
    skipped: int = 0


_PROGRESS: Final = Continuation("folder progress", _Progress)


class _Step(NamedTuple):
    """What is left to do for one request."""

    entries: list[KvEntry]
    progress: _Progress
    next_after: bytes | None


@dataclass
class Folders:
    """Works on the local replica, so wait for a read barrier first.

    The methods raise `InputError`, `KeyValueStoreError` and `ProposalError`.
    """

    reader: LmdbKv
    leases: LmdbLeases
    lease_keeper: LeaseKeeper

    async def preview(self, prefix: bytes, to: bytes | None = None) -> FolderPreview:
        """Count the keys. With `to`, also check that they can be copied there."""
        if to is not None:
            _check_destination(prefix, to)
        revision = self.reader.revision()
        first_keys: list[FolderKey] = []
        count = 0
        size = 0
        leased = 0
        conflicts = 0
        rest = None
        slices = self.reader.slices(
            prefix_range(prefix), limits.KV_COUNT_MAX, limits.KV_PREVIEW_BYTES, revision
        )
        async for [key_slice] in Pace().batches(slices, 1):
            rest = key_slice.remainder
            for entry in key_slice.entries:
                has_conflict = to is not None and self._exists(_destination(entry.key, prefix, to))
                count += 1
                size += len(entry.value)
                leased += bool(entry.lease)
                conflicts += has_conflict
                if len(first_keys) < KV_PREVIEW_KEYS:
                    first_keys.append(FolderKey(entry.key, len(entry.value), bool(entry.lease), has_conflict))
        return FolderPreview(
            revision, count, size, leased, conflicts, tuple(first_keys), complete=rest is None
        )

    async def export(self, prefix: bytes, revision: int | None = None) -> AsyncIterator[list[bytes]]:
        """Yield the lines of an export in batches. There is at least one batch, which may be empty."""
        slices = self.reader.slices(prefix_range(prefix), sys.maxsize, sys.maxsize, revision)
        pace = Pace()
        while True:
            with pace:
                key_slice = next(slices, None)
                if key_slice is None:
                    return
                lines = [export_line(entry, self._remaining_ms(entry.lease)) for entry in key_slice.entries]
            yield lines
            await pace.throttle()

    async def copy(self, request: FolderCopy, write: Write) -> FolderChanged:
        """Copy the next part of a folder."""
        _check_destination(request.prefix, request.to)
        step = await self._read_step(request, keys_only=False)
        for entry in step.entries:  # Fail before the first write.
            _destination(entry.key, request.prefix, request.to)
        return await _write_step(step, partial(self._plan_copy, request, step.progress.revision), write)

    async def delete(self, request: FolderDelete, write: Write) -> FolderChanged:
        """Delete the next part of a folder."""
        step = await self._read_step(request, keys_only=True)
        return await _write_step(step, self._plan_deletion, write)

    async def _read_step(self, request: FolderDelete, *, keys_only: bool) -> _Step:
        if request.after is not None and request.revision is None:
            raise InputError("`after` needs the `revision` of the previous response")
        earlier = _PROGRESS.load()
        revision = request.revision if earlier is None else earlier.revision
        key_range = prefix_range(request.prefix, after=request.after)
        slices = self.reader.slices(
            key_range, limits.KV_FOLDER_STEP_KEYS, limits.KV_SCAN_BYTES, revision, keys_only=keys_only
        )
        read = [key_slice async for [key_slice] in Pace().batches(slices, 1)]
        entries = [entry for key_slice in read for entry in key_slice.entries]
        next_after = None if read[-1].remainder is None else entries[-1].key
        progress = earlier or _Progress(read[-1].revision)
        return _Step([entry for entry in entries if entry.key > progress.last_key], progress, next_after)

    def _plan_copy(self, request: FolderCopy, revision: int, entries: list[KvEntry]) -> tuple[KvTxn, int]:
        compares = []
        puts = []
        for entry in entries:
            key = _destination(entry.key, request.prefix, request.to)
            if entry.lease and self._has_ended(entry.lease):
                continue
            current = self.reader.get(key)
            if current is None:
                compares.append(Compare(key, CompareTarget.VERSION, Comparison.EQUAL, 0))
            elif request.overwrite and current.mod_revision <= revision:
                compares.append(
                    Compare(key, CompareTarget.MOD_REVISION, Comparison.EQUAL, current.mod_revision)
                )
            else:
                continue
            puts.append(TxnPut(key, entry.value, entry.lease))
        return KvTxn(tuple(compares), tuple(puts)), len(entries) - len(puts)

    def _plan_deletion(self, entries: list[KvEntry]) -> tuple[KvTxn, int]:
        compares = []
        rewritten = 0
        for entry in entries:
            current = self.reader.get(entry.key)
            if current is not None and current.mod_revision == entry.mod_revision:
                compares.append(
                    Compare(entry.key, CompareTarget.MOD_REVISION, Comparison.EQUAL, entry.mod_revision)
                )
            elif current is not None:
                rewritten += 1
        return KvTxn(tuple(compares), tuple(TxnDelete(compare.key) for compare in compares)), rewritten

    def _exists(self, key: bytes) -> bool:
        return self.reader.get(key) is not None

    def _has_ended(self, lease_id: int) -> bool:
        lease = self.leases.get(lease_id)
        return lease is None or lease.is_ending

    def _remaining_ms(self, lease_id: int) -> int:
        lease = self.leases.get(lease_id) if lease_id else None
        return 0 if lease is None else self.lease_keeper.remaining_ms(lease)


def _check_destination(prefix: bytes, to: bytes) -> None:
    if prefix == to:
        raise InputError("the destination is the same as the source")


def _destination(key: bytes, prefix: bytes, to: bytes) -> bytes:
    """Return the key of a copy. Raises `KeyValueStoreError` if it is empty, too long or reserved."""
    copied = to + key[len(prefix) :]
    validate_key(copied)
    return copied


async def _write_step(step: _Step, plan: _Plan, write: Write) -> FolderChanged:
    progress = step.progress
    for batch in _batches(step.entries):
        progress = await _write_batch(batch, progress, plan, write)
    return FolderChanged(progress.revision, progress.changed, progress.skipped, step.next_after)


async def _write_batch(batch: list[KvEntry], before: _Progress, plan: _Plan, write: Write) -> _Progress:
    """Write a batch, and return the progress after it.

    If the transaction fails, this replica has applied the write that it conflicted with, so the next plan
    skips that key.
    """
    for _ in range(_KV_FOLDER_TRIES):
        txn, skipped = plan(batch)
        after = before._replace(
            last_key=batch[-1].key,
            changed=before.changed + len(txn.success),
            skipped=before.skipped + skipped,
        )
        _PROGRESS.save(after)
        try:
            if not txn.success or (await write(txn)).succeeded:
                return after
        except KeyValueStoreError.LeaseNotFound:
            continue
    raise Overloaded("the keys of the folder are changing too quickly, and only some were handled: try again")


def _batches(entries: Iterable[KvEntry]) -> Iterator[list[KvEntry]]:
    """Split the keys into batches that each fit into one transaction."""
    batch: list[KvEntry] = []
    size = 0
    for entry in entries:
        if batch and (len(batch) == limits.KV_BATCH_KEYS or size + len(entry.value) > limits.KV_IMPORT_BYTES):
            yield batch
            batch = []
            size = 0
        batch.append(entry)
        size += len(entry.value)
    if batch:
        yield batch
