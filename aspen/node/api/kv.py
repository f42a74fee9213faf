"""The API for the key-value store: the `KeyValueStore` protocol and its in-process implementation."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.base.limits import KV_SCAN_BYTES, KV_SCAN_DEFAULT, KV_SCAN_MAX, KV_WATCH_BYTES, KV_WATCH_EVENTS
from aspen.base.text import Pairs as Pairs
from aspen.base.text import keys_to_bytes, pairs_to_bytes, to_bytes, to_optional_bytes
from aspen.errors import (
    CommandError,
    KeyValueStoreError,
    NoLeader,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    ProposalError,
)
from aspen.kv.folders import Folders
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.operations.folders import FolderChanged, FolderCopy, FolderDelete, FolderPreview, run_steps
from aspen.operations.kv_types import KvEntry
from aspen.raft.shell.control import MembershipControl
from aspen.state.audit.actor import THIS_PROCESS, acting_as
from aspen.state.kv import commands
from aspen.state.kv.commands import Compare, KvPlainCommand, KvResult, KvTxnResult, LeaseResult, TxnOp
from aspen.state.kv.leases import LmdbLeases
from aspen.state.kv.reader import KvEvent, KvPage, KvRange, LmdbKv, prefix_range
from aspen.state.kv.validation import validate_key
from aspen.state.ports import QUARANTINED, Consistency, Proposer, propose_kv
from aspen.state.zones.reader import LmdbZones
from aspen.zones.variants.intermediaries import Intermediaries


class Handle(Protocol):
    """A node in this process: either an `aspen.node.Node` or a member of a `DeterministicCluster`."""

    @property
    def control(self) -> MembershipControl: ...

    @property
    def proposer(self) -> Proposer: ...

    @property
    def kv(self) -> LmdbKv: ...

    @property
    def lease_keeper(self) -> LeaseKeeper: ...

    @property
    def zones(self) -> LmdbZones: ...

    @property
    def intermediaries(self) -> Intermediaries: ...

    def kv_beyond(self, revision: int, /) -> Awaitable[None]:
        """Wait until the key-value store on this node has advanced beyond `revision`."""


Text = str | bytes
"""A key or a value. Strings are encoded as UTF-8."""


class WriteCommand:
    """The commands that `KeyValueStore.write` accepts, such as `WriteCommand.Set("k", "v")`.

    Every command is applied atomically.
    """

    @dataclass(frozen=True, slots=True)
    class Set:
        """Set one key."""

        key: Text
        value: Text
        lease: int = 0
        """The lease to attach the key to, or 0 for none. The key is deleted when the lease ends."""
        ttl_ms: int = 0
        """Delete the key after this time unless it is set again. 0 means no expiry."""

    @dataclass(frozen=True, slots=True)
    class SetMulti:
        """Set several keys. `lease` and `ttl_ms` are as in `Set`."""

        pairs: Pairs
        lease: int = 0
        ttl_ms: int = 0

    @dataclass(frozen=True, slots=True)
    class Delete:
        """Delete one key."""

        key: Text

    @dataclass(frozen=True, slots=True)
    class DeleteMulti:
        """Delete several keys."""

        keys: Sequence[Text]

    @dataclass(frozen=True, slots=True)
    class DeletePrefix:
        """Delete up to 1,000 keys that start with `prefix`. The result's `more` is true if any remain."""

        prefix: Text

    @dataclass(frozen=True, slots=True)
    class CompareAndSwap:
        """Set the key if its value is `expected`. If `expected` is None, the key must not exist."""

        key: Text
        expected: Text | None
        new_value: Text
        lease: int = 0

    @dataclass(frozen=True, slots=True)
    class CompareAndDelete:
        """Delete the key if its value is `expected`."""

        key: Text
        expected: Text

    @dataclass(frozen=True, slots=True)
    class Batch:
        """Set some keys and delete others. A key may appear only once."""

        pairs: Pairs = ()
        deletes: Sequence[Text] = ()

    type Any = (
        Set | SetMulti | Delete | DeleteMulti | DeletePrefix | CompareAndSwap | CompareAndDelete | Batch
    )
    """The union of all command types, for annotations."""


type AnyWrite = WriteCommand.Any


def _to_raft_command(command: AnyWrite) -> KvPlainCommand:
    """Translate a public write command into the command that is proposed to Raft."""
    match command:
        case WriteCommand.Set(key, value, lease, ttl_ms):
            return commands.KvSet(((to_bytes(key, "a key"), to_bytes(value, "a value")),), lease, ttl_ms)
        case WriteCommand.SetMulti(pairs, lease, ttl_ms):
            return commands.KvSet(tuple(pairs_to_bytes(pairs)), lease, ttl_ms)
        case WriteCommand.Delete(key):
            return commands.KvDelete((to_bytes(key, "a key"),))
        case WriteCommand.DeleteMulti(keys):
            return commands.KvDelete(tuple(keys_to_bytes(keys)))
        case WriteCommand.DeletePrefix(prefix):
            key_range = prefix_range(to_bytes(prefix, "a prefix"))
            return commands.KvDeleteRange(key_range.start, key_range.end)
        case WriteCommand.CompareAndSwap(key, expected, new_value, lease):
            expected_value = to_optional_bytes(expected, "the expected value")
            condition = commands.build_precondition(to_bytes(key, "a key"), value=expected_value)
            return commands.compare_and_swap(condition, to_bytes(new_value, "a value"), lease)
        case WriteCommand.CompareAndDelete(key, expected):
            expected_value = to_bytes(expected, "the expected value")
            condition = commands.build_precondition(to_bytes(key, "a key"), value=expected_value)
            return commands.compare_and_delete(condition)
        case WriteCommand.Batch(pairs, deletes):
            return commands.batch(tuple(pairs_to_bytes(pairs)), keys_to_bytes(deletes))
    raise TypeError(f"expected a WriteCommand, not {type(command).__name__}")


def _encode_txn_parts[TxnPart: Compare | TxnOp](parts: Sequence[TxnPart]) -> tuple[TxnPart, ...]:
    """Convert the keys and values of a transaction's comparisons or operations to bytes."""
    encoded = []
    for part in parts:
        fields = {"key": to_bytes(part.key, "a key")}
        if isinstance(part, Compare | commands.TxnPut):
            fields["value"] = to_bytes(part.value, "a value")
        encoded.append(replace(part, **fields))
    return tuple(encoded)


class KeyValueStore(Protocol):
    """A linearizable key-value store. See `KvClient` for a description of each method.

    Failures raise subclasses of `KeyValueStoreError`.
    """

    async def write(self, command: AnyWrite, *, idempotency_key: str | None = None) -> KvResult: ...

    async def read(
        self, key: Text, consistency: Consistency = Consistency.CONSISTENT, *, revision: int | None = None
    ) -> KvEntry: ...

    async def scan(
        self,
        prefix: Text = b"",
        *,
        after: Text | None = None,
        limit: int = KV_SCAN_DEFAULT,
        consistency: Consistency = Consistency.CONSISTENT,
        revision: int | None = None,
        keys_only: bool = False,
        descending: bool = False,
    ) -> KvPage: ...

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[TxnOp], failure: Sequence[TxnOp] = ()
    ) -> KvTxnResult: ...

    async def increment(self, key: Text, delta: int = 1) -> int: ...

    def watch(
        self, prefix: Text = b"", *, key: Text | None = None, after: int | None = None
    ) -> AsyncIterator[tuple[int, list[KvEvent]]]: ...


@runs_in_home_loop
class KvClient:
    """The `KeyValueStore` of a node in this process. Failures raise subclasses of `KeyValueStoreError`."""

    def __init__(self, node: Handle) -> None:
        self._home_loop = home_loop_of(node)
        self._node = node

    async def write(self, command: AnyWrite, *, idempotency_key: str | None = None) -> KvResult:
        """Apply a `WriteCommand`. A command repeated with the same `idempotency_key` is applied only once.

        Raises `KeyValueStoreError.CompareFailed` if the command's condition is not met, and
        `KeyValueStoreError.OutcomeUnknown` if the write may or may not have been applied.
        """
        raft_command = _to_raft_command(command)
        # Conditional writes become transactions. Any other command returns its result directly.
        if not isinstance(raft_command, commands.KvTxn):
            return await self._propose(raft_command, KvResult, idempotency_key)
        result = await self._propose(raft_command, KvTxnResult, idempotency_key)
        if result.succeeded:
            return KvResult(result.revision, result.changed)
        # When the comparison fails, the transaction's only operation reads the key's current entry.
        entry = result.outcomes[0].entry
        actual = "there is no such key" if entry is None else f"it was modified at {entry.mod_revision}"
        reason = f"the key is not as expected: {actual}"
        raise KeyValueStoreError.CompareFailed(reason, revision=result.revision)

    async def read(
        self, key: Text, consistency: Consistency = Consistency.CONSISTENT, *, revision: int | None = None
    ) -> KvEntry:
        """Return the entry for a key, optionally as of an earlier `revision`.

        Raises `KeyValueStoreError.NotFound` if the key doesn't exist.
        """
        key_bytes = to_bytes(key, "a key")
        validate_key(key_bytes)
        await self._read_barrier(consistency)
        entry = self._node.kv.get(key_bytes, revision)
        if entry is None:
            raise KeyValueStoreError.NotFound(f"no such key: {key!r}")
        return entry

    async def scan(
        self,
        prefix: Text = b"",
        *,
        after: Text | None = None,
        limit: int = KV_SCAN_DEFAULT,
        consistency: Consistency = Consistency.CONSISTENT,
        revision: int | None = None,
        keys_only: bool = False,
        descending: bool = False,
    ) -> KvPage:
        """Return one page of the keys that start with `prefix`.

        To get the next page, pass the last key as `after`. Also pass the page's `revision` to read all pages
        from the same snapshot.
        """
        if not 1 <= limit <= KV_SCAN_MAX:
            raise KeyValueStoreError.Failed(f"a scan's limit must be from 1 to {KV_SCAN_MAX}, not {limit}")
        await self._read_barrier(consistency)
        start = to_optional_bytes(after, "after")
        key_range = prefix_range(to_bytes(prefix, "a prefix"), after=start, descending=descending)
        return self._node.kv.scan(key_range, limit, KV_SCAN_BYTES, revision=revision, keys_only=keys_only)

    async def txn(
        self,
        compares: Sequence[Compare],
        success: Sequence[TxnOp],
        failure: Sequence[TxnOp] = (),
        *,
        idempotency_key: str | None = None,
    ) -> KvTxnResult:
        """Atomically run `success` if all comparisons are true, and `failure` otherwise."""
        command = commands.KvTxn(
            _encode_txn_parts(compares), _encode_txn_parts(success), _encode_txn_parts(failure)
        )
        return await self._propose(command, KvTxnResult, idempotency_key)

    async def increment(self, key: Text, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Atomically add `delta` to a key whose value is a decimal integer, and return the new value."""
        command = commands.KvIncrement(to_bytes(key, "a key"), delta)
        return (await self._propose(command, commands.KvIncrementResult, idempotency_key)).value

    async def watch(
        self, prefix: Text = b"", *, key: Text | None = None, after: int | None = None
    ) -> AsyncIterator[tuple[int, list[KvEvent]]]:
        """Yield each revision that changes keys under `prefix` (or a single `key`), with its changes.

        The watch starts after revision `after`, or now if that is None. Changes arrive in order and without
        gaps. Raises `KeyValueStoreError.Compacted` if the required history has been compacted.
        """
        if key is None:
            key_range = prefix_range(to_bytes(prefix, "a prefix"))
        else:
            # Appending a zero byte gives the smallest later key, so the range contains only `key`.
            key = to_bytes(key, "a key")
            key_range = KvRange(key, key + b"\0")
        last_revision = self._node.kv.revision() if after is None else after
        while True:
            if self._node.proposer.freshness().is_quarantined:
                raise _to_kv_error(NotReady(QUARANTINED))
            events = self._node.kv.events(last_revision, key_range.has, KV_WATCH_EVENTS, KV_WATCH_BYTES)
            for revision, changes in events.batches:
                yield revision, changes
            # Resume after the last revision that was scanned, even if it changed no matching key.
            last_revision = events.complete_through
            if last_revision >= self._node.kv.revision():
                await self._node.kv_beyond(last_revision)

    # --- folders ------------------------------------------------------------------------------

    async def preview_folder(
        self, prefix: Text, to: Text | None = None, consistency: Consistency = Consistency.CONSISTENT
    ) -> FolderPreview:
        """Count the keys with a prefix, and list the first. With `to`, also find the conflicts of a copy.

        Pass the result's `revision` to the other folder methods, to have them act on exactly these keys.
        """
        await self._read_barrier(consistency)
        return await self._folders.preview(to_bytes(prefix, "a prefix"), to_optional_bytes(to, "a prefix"))

    async def export_folder(self, prefix: Text, *, revision: int | None = None) -> AsyncIterator[bytes]:
        """Yield one line for each key with a prefix, in the format of `aspen kv import`."""
        await self._read_barrier(Consistency.CONSISTENT)
        async for lines in self._folders.export(to_bytes(prefix, "a prefix"), revision):
            for line in lines:
                yield line

    async def copy_folder(
        self, prefix: Text, to: Text, *, overwrite: bool = False, revision: int | None = None
    ) -> FolderChanged:
        """Copy the keys that start with `prefix`, replacing that prefix with `to`.

        Keys that exist at the destination are skipped, unless `overwrite` is set. A copy of a leased key gets
        the same lease. A large folder takes several writes, so the copy as a whole is not atomic.
        """
        request = FolderCopy(
            to_bytes(prefix, "a prefix"), revision, to=to_bytes(to, "a prefix"), overwrite=overwrite
        )
        await self._read_barrier(Consistency.CONSISTENT)
        write = partial(self._propose, result_type=KvTxnResult)
        return await run_steps(request, partial(self._folders.copy, write=write))

    async def delete_folder(self, prefix: Text, *, revision: int | None = None) -> FolderChanged:
        """Delete the keys with a prefix, except those that were written after `revision`."""
        request = FolderDelete(to_bytes(prefix, "a prefix"), revision)
        await self._read_barrier(Consistency.CONSISTENT)
        write = partial(self._propose, result_type=KvTxnResult)
        return await run_steps(request, partial(self._folders.delete, write=write))

    @property
    def _folders(self) -> Folders:
        node = self._node
        return Folders(node.kv, LmdbLeases(node.zones.store), node.lease_keeper)

    # --- leases -------------------------------------------------------------------------------

    async def grant(self, ttl_ms: int, *, idempotency_key: str | None = None) -> LeaseResult:
        """Create a lease that expires unless it is renewed within `ttl_ms`."""
        return await self._propose(commands.LeaseGrant(ttl_ms), LeaseResult, idempotency_key)

    async def keep_alive(self, lease: int) -> LeaseResult:
        """Renew a lease. Raises `KeyValueStoreError.LeaseNotFound` if it has already ended."""
        try:
            with acting_as(THIS_PROCESS):
                return await self._node.lease_keeper.renew(lease)
        except ProposalError as error:
            raise _to_kv_error(error) from error

    async def revoke(self, lease: int) -> LeaseResult:
        """End a lease now, and delete the keys attached to it."""
        return await self._propose(commands.LeaseRevoke(lease), LeaseResult)

    # --- internals ----------------------------------------------------------------------------

    async def _propose[T](
        self, command: KvPlainCommand, result_type: type[T], idempotency_key: str | None = None
    ) -> T:
        """Propose a command and return its result. Errors are translated into `KeyValueStoreError`."""
        request_id = to_optional_bytes(idempotency_key, "an idempotency key")
        try:
            with acting_as(THIS_PROCESS):
                result, _ = await propose_kv(self._node.proposer, command, request_id)
        except ProposalError as error:
            raise _to_kv_error(error) from error
        except CommandError as error:
            raise KeyValueStoreError.Failed(str(error)) from error
        if not isinstance(result, result_type):
            raise KeyValueStoreError.Failed(f"the write was rejected: {result}")
        return result

    async def _read_barrier(self, consistency: Consistency) -> None:
        """Wait until the local replica is recent enough for a read with this consistency."""
        try:
            await self._node.proposer.barrier(consistency)
        except ProposalError as error:
            raise _to_kv_error(error) from error


def _to_kv_error(error: ProposalError) -> KeyValueStoreError:
    match error:
        case OutcomeUnknown():
            return KeyValueStoreError.OutcomeUnknown(str(error))
        case NotLeader():
            return KeyValueStoreError.NotLeader(str(error))
        case NoLeader():
            return KeyValueStoreError.Timeout(str(error))
        case _:
            return KeyValueStoreError.Failed(str(error))
