"""Commands that change the key-value store, and their results.

A command takes effect atomically, at a single revision. A command that changes nothing doesn't increment the
revision.

`aspen.state.kv.validation` has the checks that don't depend on the state. Those that do, such as whether a
lease exists or a value is a number, happen when the command is applied, and fail with a `KvRefused` result.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum

import msgspec

from aspen.errors import KeyValueStoreError
from aspen.operations.kv_types import KvEntry

# --- keys ---------------------------------------------------------------------------------------


class KvSet(msgspec.Struct, frozen=True, tag=2, array_like=True, forbid_unknown_fields=True):
    """Atomically set keys to values. If a key occurs more than once, the last value wins."""

    pairs: tuple[tuple[bytes, bytes], ...]
    lease: int = 0
    """The lease to attach the keys to. 0 detaches them from their current lease."""
    ttl_ms: int = 0
    """If nonzero, the keys are attached to a new lease with this TTL."""


class KvDelete(msgspec.Struct, frozen=True, tag=3, array_like=True, forbid_unknown_fields=True):
    """Delete the given keys. Keys that don't exist are ignored."""

    keys: tuple[bytes, ...]


class KvDeleteRange(msgspec.Struct, frozen=True, tag=20, array_like=True, forbid_unknown_fields=True):
    """Delete the keys in [start, end), in order, up to the limit for one command."""

    start: bytes
    end: bytes | None
    """None means that the range has no upper bound."""


class CompareTarget(IntEnum):
    """The property of a key to compare. For a missing key there is no value, and all numbers are 0."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Comparison(IntEnum):
    """The operator of a `Compare` condition."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A condition on one key.

    As in etcd, every comparison with the value of a missing key fails. To test that a key doesn't exist,
    compare `CompareTarget.VERSION` with 0.
    """

    key: bytes
    target: CompareTarget
    comparison: Comparison
    number: int = 0
    """The operand for every target except `CompareTarget.VALUE`."""
    value: bytes = b""
    """The operand for `CompareTarget.VALUE`."""


class TxnGet(msgspec.Struct, frozen=True, tag=1, array_like=True, forbid_unknown_fields=True):
    """A transaction operation that reads a key."""

    key: bytes


class TxnPut(msgspec.Struct, frozen=True, tag=2, array_like=True, forbid_unknown_fields=True):
    """A transaction operation that sets a key."""

    key: bytes
    value: bytes
    lease: int = 0


class TxnDelete(msgspec.Struct, frozen=True, tag=3, array_like=True, forbid_unknown_fields=True):
    """A transaction operation that deletes a key."""

    key: bytes


TxnOp = TxnGet | TxnPut | TxnDelete


class KvTxn(msgspec.Struct, frozen=True, tag=21, array_like=True, forbid_unknown_fields=True):
    """Atomically run the `success` operations if all comparisons are true, or else the `failure` operations.

    The operations run in order, so a get sees the changes before it. A branch may not change a key twice.
    """

    compares: tuple[Compare, ...]
    success: tuple[TxnOp, ...]
    failure: tuple[TxnOp, ...] = ()


class KvIncrement(msgspec.Struct, frozen=True, tag=22, array_like=True, forbid_unknown_fields=True):
    """Add `delta` to a value that is a decimal integer. A missing key counts as 0.

    The key keeps its lease.
    """

    key: bytes
    delta: int


# --- leases -------------------------------------------------------------------------------------


class LeaseGrant(msgspec.Struct, frozen=True, tag=23, array_like=True, forbid_unknown_fields=True):
    ttl_ms: int


class LeaseKeepAlive(msgspec.Struct, frozen=True, tag=24, array_like=True, forbid_unknown_fields=True):
    """Renew these leases, restarting their TTLs."""

    leases: tuple[int, ...]


class LeaseRevoke(msgspec.Struct, frozen=True, tag=25, array_like=True, forbid_unknown_fields=True):
    """Revoke the lease and delete its keys."""

    lease: int


class LeaseExpire(msgspec.Struct, frozen=True, tag=26, array_like=True, forbid_unknown_fields=True):
    """Expire leases. Each is given as (lease ID, log index of its last renewal).

    A lease is skipped if it has been renewed again since that index.
    """

    leases: tuple[tuple[int, int], ...]


class LeaseCheckpoint(msgspec.Struct, frozen=True, tag=71, array_like=True, forbid_unknown_fields=True):
    """Record the spent part of each lease's TTL, which elections then don't restore.

    Each is given as (lease ID, log index of its last renewal, milliseconds spent). A lease is skipped if it
    has been renewed again since that index.
    """

    leases: tuple[tuple[int, int, int], ...]


_LeaseCommand = LeaseGrant | LeaseKeepAlive | LeaseRevoke | LeaseExpire
KvPlainCommand = KvSet | KvDelete | KvDeleteRange | KvTxn | KvIncrement | _LeaseCommand


class KvOnce(msgspec.Struct, frozen=True, tag=30, array_like=True, forbid_unknown_fields=True):
    """Apply `command` at most once per idempotency key (`request_id`). Repeats return the first result."""

    request_id: bytes
    command: KvPlainCommand


KvSharedCommand = KvSet | KvDelete | KvTxn | KvIncrement | KvOnce


class KvBatch(msgspec.Struct, frozen=True, tag=31, array_like=True, forbid_unknown_fields=True):
    """Independent writes that share a log entry. `aspen.state.kv.validation.may_share` says which can.

    Each has its own revision and result, as if they were consecutive entries with the same timestamp.
    """

    commands: tuple[KvSharedCommand, ...]


KvCommand = KvPlainCommand | KvOnce | KvBatch | LeaseCheckpoint


# --- results ------------------------------------------------------------------------------------


class KvChange(IntEnum):
    """The type of a change to a key."""

    PUT = 1
    DELETE = 2


class KvResult(msgspec.Struct, frozen=True, tag=1, array_like=True):
    revision: int
    """The store's revision after the command."""
    changed: int
    """The number of keys that were set or deleted."""
    more: bool = False
    """True if the range was too large for one command and still contains keys."""
    lease: int = 0
    """The lease that was created for the command's `ttl_ms`, or 0."""


class OpResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of one operation of a transaction."""

    changed: int = 0
    """1 for a put, and for a delete of a key that existed."""
    found: tuple[bytes, bytes, int, int, int, int] | None = None
    """The fields of the entry that a get found. This is a tuple because results are stored as arrays."""

    @property
    def entry(self) -> KvEntry | None:
        return None if self.found is None else KvEntry(*self.found)


class KvTxnResult(msgspec.Struct, frozen=True, tag=2, array_like=True):
    revision: int
    succeeded: bool
    outcomes: tuple[OpResult, ...]
    """The result of each operation in the branch that ran."""
    changed: int = 0


class KvIncrementResult(msgspec.Struct, frozen=True, tag=3, array_like=True):
    revision: int
    value: int


class LeaseResult(msgspec.Struct, frozen=True, tag=4, array_like=True):
    lease: int
    """The lease ID, or 0 if the command applied to several leases."""
    ttl_ms: int
    revision: int
    changed: int = 0
    """The number of keys that were deleted."""
    renewed: tuple[int, ...] = ()
    """The leases that existed and were renewed."""


class KvRefused(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """The result of a command that failed and changed nothing. `code` is a `KeyValueStoreError` code.

    If the command had an idempotency key (`KvOnce`), `reason` is stored in the replicated state and must be
    identical on all members. Never reword a reason that such a command can return.
    """

    code: str
    reason: str
    revision: int


KvPlainResult = KvResult | KvTxnResult | KvIncrementResult | LeaseResult | KvRefused


class KvReplayed(msgspec.Struct, frozen=True):
    """The stored result of the first command with the same idempotency key."""

    result: KvPlainResult


KvCommandResult = KvPlainResult | KvReplayed


class KvBatchResult(msgspec.Struct, frozen=True):
    results: tuple[KvCommandResult, ...]
    """The result of each command, in order."""


# --- common transactions ------------------------------------------------------------------------


def build_precondition(key: bytes, *, value: bytes | None = None, mod_revision: int | None = None) -> Compare:
    """Build a comparison that requires the key to have this value or this mod revision.

    If neither is given, or `mod_revision` is 0, it requires that the key doesn't exist.
    """
    if value is not None and mod_revision is not None:
        raise KeyValueStoreError.InvalidRequest("specify an expected value or revision, not both")
    if value is not None:
        return Compare(key, CompareTarget.VALUE, Comparison.EQUAL, value=value)
    return Compare(key, CompareTarget.MOD_REVISION, Comparison.EQUAL, mod_revision or 0)


def compare_and_swap(expected: Compare, value: bytes, lease: int = 0) -> KvTxn:
    """Build a conditional put. If the comparison fails, the result contains the current entry."""
    put = TxnPut(expected.key, value, lease)
    return KvTxn(compares=(expected,), success=(put,), failure=(TxnGet(expected.key),))


def compare_and_delete(expected: Compare) -> KvTxn:
    """Build a conditional delete. If the comparison fails, the result contains the current entry."""
    return KvTxn(compares=(expected,), success=(TxnDelete(expected.key),), failure=(TxnGet(expected.key),))


def batch(pairs: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes], lease: int = 0) -> KvTxn:
    """Build a transaction that atomically puts and deletes distinct keys."""
    ops: list[TxnOp] = [TxnPut(key, value, lease) for key, value in pairs]
    ops += [TxnDelete(key) for key in deletes]
    return KvTxn(compares=(), success=tuple(ops))
