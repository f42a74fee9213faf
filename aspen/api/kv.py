"""`KeyValueStore`, its commands, and its implementation over a member in this process."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Protocol, TypeVar

from aspen.errors import CommandError, KeyValueStoreError, NoLeader, NotLeader, OutcomeUnknown, ProposalError
from aspen.limits import KV_SCAN_BYTES, KV_SCAN_DEFAULT, KV_SCAN_MAX, KV_WATCH_BYTES, KV_WATCH_EVENTS
from aspen.operations.kv_types import KvEntry
from aspen.raft.node.control import MembershipControl
from aspen.state.kv import commands
from aspen.state.kv.commands import Compare, KvPlainCommand, KvResult, KvTxnResult, LeaseResult, TxnOp
from aspen.state.kv.reader import KvEvent, KvPage, KvRange, LmdbKv, under
from aspen.state.ports import Consistency, Proposer, propose_kv
from aspen.state.zones.reader import LmdbZones


class Handle(Protocol):
    """A member in this process: a `Node`, or one of a `DeterministicCluster`."""

    @property
    def control(self) -> MembershipControl: ...

    @property
    def proposer(self) -> Proposer: ...

    @property
    def kv(self) -> LmdbKv: ...

    @property
    def zones(self) -> LmdbZones: ...

    def kv_beyond(self, revision: int, /) -> Awaitable[None]:
        """Return once this member's replica has a change after `revision`."""


Text = str | bytes
"""A key or a value; text stands for its UTF-8."""
Pairs = Mapping[str, str] | Mapping[bytes, bytes] | tuple[tuple[Text, Text], ...]


class WriteCommand:
    """`WriteCommand.Set("k", "v")` and others. Each takes effect whole or not at all."""

    @dataclass(frozen=True, slots=True)
    class Set:
        key: Text
        value: Text
        lease: int = 0
        """The key ends with this lease; 0 for none."""
        ttl_ms: int = 0
        """The key ends after so long, unless it is set again; 0 for never."""

    @dataclass(frozen=True, slots=True)
    class SetMulti:
        """Several keys, all or none."""

        pairs: Pairs
        lease: int = 0
        ttl_ms: int = 0

    @dataclass(frozen=True, slots=True)
    class Delete:
        key: Text

    @dataclass(frozen=True, slots=True)
    class DeleteMulti:
        keys: tuple[Text, ...]

    @dataclass(frozen=True, slots=True)
    class DeletePrefix:
        """The first 1,000 keys that begin with `prefix`; the result says whether there are `more`."""

        prefix: Text

    @dataclass(frozen=True, slots=True)
    class CompareAndSwap:
        """Set the key if its value is `expected` (None: if there is no such key)."""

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
        """Set some keys and delete others, all or none. No key may be in it twice."""

        pairs: Pairs = ()
        deletes: tuple[Text, ...] = ()

    Any: ClassVar[object]
    """The union of them."""


AnyWrite = (
    WriteCommand.Set
    | WriteCommand.SetMulti
    | WriteCommand.Delete
    | WriteCommand.DeleteMulti
    | WriteCommand.DeletePrefix
    | WriteCommand.CompareAndSwap
    | WriteCommand.CompareAndDelete
    | WriteCommand.Batch
)
WriteCommand.Any = AnyWrite


def octets(text: Text) -> bytes:
    return text.encode() if isinstance(text, str) else text


def _items(pairs: Pairs) -> tuple[tuple[bytes, bytes], ...]:
    items = pairs.items() if isinstance(pairs, Mapping) else pairs
    return tuple((octets(key), octets(value)) for key, value in items)


def as_replicated(command: AnyWrite) -> KvPlainCommand:
    """The command as it is proposed."""
    match command:
        case WriteCommand.Set(key, value, lease, ttl_ms):
            return commands.KvSet(((octets(key), octets(value)),), lease, ttl_ms)
        case WriteCommand.SetMulti(pairs, lease, ttl_ms):
            return commands.KvSet(_items(pairs), lease, ttl_ms)
        case WriteCommand.Delete(key):
            return commands.KvDelete((octets(key),))
        case WriteCommand.DeleteMulti(keys):
            return commands.KvDelete(tuple(map(octets, keys)))
        case WriteCommand.DeletePrefix(prefix):
            range_ = under(octets(prefix))
            return commands.KvDeleteRange(range_.start, range_.end)
        case WriteCommand.CompareAndSwap(key, expected, new_value, lease):
            there = commands.is_as_expected(octets(key), value=None if expected is None else octets(expected))
            return commands.compare_and_swap(there, octets(new_value), lease)
        case WriteCommand.CompareAndDelete(key, expected):
            return commands.compare_and_delete(commands.is_as_expected(octets(key), value=octets(expected)))
        case WriteCommand.Batch(pairs, deletes):
            return commands.batch(_items(pairs), map(octets, deletes))


T = TypeVar("T")


class KeyValueStore(Protocol):
    """Linearizable key-value operations. Every error is a kind of `KeyValueStoreError`."""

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


class KvClient:
    """`KeyValueStore` over a member in this process."""

    def __init__(self, node: Handle) -> None:
        self._node = node

    async def write(self, command: AnyWrite, *, idempotency_key: str | None = None) -> KvResult:
        """Raises a kind of `KeyValueStoreError`: `.CompareFailed` for a comparison that does not hold;
        `.OutcomeUnknown` means that the write may have happened. Commands with the same `idempotency_key`
        are applied once."""
        replicated = as_replicated(command)
        if not isinstance(replicated, commands.KvTxn):
            return await self._propose(replicated, KvResult, idempotency_key)
        result = await self._propose(replicated, KvTxnResult, idempotency_key)
        if result.succeeded:
            return KvResult(result.revision, result.changed)
        found = result.outcomes[0].entry
        there = "there is no such key" if found is None else f"it was modified at {found.mod_revision}"
        reason = f"the key is not as expected: {there}"
        raise KeyValueStoreError.CompareFailed(reason, revision=result.revision)

    async def read(
        self, key: Text, consistency: Consistency = Consistency.CONSISTENT, *, revision: int | None = None
    ) -> KvEntry:
        """Raises `KeyValueStoreError.NotFound`, or another kind. With a `revision`: as it was then."""
        commands.validate_key(octets(key))
        await self._barrier(consistency)
        entry = self._node.kv.get(octets(key), revision)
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
        """One page of the keys under `prefix`. Continue with `after` = the last key; with `revision` =
        the page's revision, as of the same moment."""
        if not 1 <= limit <= KV_SCAN_MAX:
            raise KeyValueStoreError.Failed(f"a scan's limit is 1 to {KV_SCAN_MAX}, not {limit}")
        await self._barrier(consistency)
        start = None if after is None else octets(after)
        range_ = under(octets(prefix), after=start, descending=descending)
        return self._node.kv.scan(range_, limit, KV_SCAN_BYTES, revision=revision, keys_only=keys_only)

    async def txn(
        self,
        compares: Sequence[Compare],
        success: Sequence[TxnOp],
        failure: Sequence[TxnOp] = (),
        *,
        idempotency_key: str | None = None,
    ) -> KvTxnResult:
        command = commands.KvTxn(tuple(compares), tuple(success), tuple(failure))
        return await self._propose(command, KvTxnResult, idempotency_key)

    async def increment(self, key: Text, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Add to the decimal integer under `key`; the sum."""
        command = commands.KvIncrement(octets(key), delta)
        return (await self._propose(command, commands.KvIncrementResult, idempotency_key)).value

    async def watch(
        self, prefix: Text = b"", *, key: Text | None = None, after: int | None = None
    ) -> AsyncIterator[tuple[int, list[KvEvent]]]:
        """Every change under `prefix` (or of `key` alone) after a revision, or from now on: the revision
        and its changes, in order, none left out. Raises `KeyValueStoreError.Compacted` if the changes
        after it are no longer known."""
        range_ = under(octets(prefix)) if key is None else KvRange(octets(key), octets(key) + b"\0")
        seen = self._node.kv.revision() if after is None else after
        while True:
            events = self._node.kv.events(seen, range_.has, KV_WATCH_EVENTS, KV_WATCH_BYTES)
            for revision, changes in events.batches:
                yield revision, changes
            seen = events.through
            if seen >= self._node.kv.revision():
                await self._node.kv_beyond(seen)

    # --- leases -------------------------------------------------------------------------------

    async def grant(self, ttl_ms: int, *, idempotency_key: str | None = None) -> LeaseResult:
        return await self._propose(commands.LeaseGrant(ttl_ms), LeaseResult, idempotency_key)

    async def keep_alive(self, lease: int) -> LeaseResult:
        """Raises `KeyValueStoreError.LeaseNotFound` if it has ended."""
        return await self._propose(commands.LeaseKeepAlive((lease,)), LeaseResult)

    async def revoke(self, lease: int) -> LeaseResult:
        return await self._propose(commands.LeaseRevoke(lease), LeaseResult)

    # --- the node -----------------------------------------------------------------------------

    async def _propose(self, command: KvPlainCommand, kind: type[T], idempotency_key: str | None = None) -> T:
        """Raises a kind of `KeyValueStoreError`."""
        request_id = None if idempotency_key is None else idempotency_key.encode()
        try:
            result, _ = await propose_kv(self._node.proposer, command, request_id)
        except ProposalError as error:
            raise _kv_error(error) from error
        except CommandError as error:
            raise KeyValueStoreError.Failed(str(error)) from error
        if not isinstance(result, kind):
            raise KeyValueStoreError.Failed(f"the write was refused: {result}")
        return result

    async def _barrier(self, consistency: Consistency) -> None:
        try:
            await self._node.proposer.barrier(consistency)
        except ProposalError as error:
            raise _kv_error(error) from error


def _kv_error(error: ProposalError) -> KeyValueStoreError:
    match error:
        case OutcomeUnknown():
            return KeyValueStoreError.OutcomeUnknown(str(error))
        case NotLeader():
            return KeyValueStoreError.NotLeader(str(error))
        case NoLeader():
            return KeyValueStoreError.Timeout(str(error))
        case _:
            return KeyValueStoreError.Failed(str(error))
