"""Commands that change the key-value store, and their results.

A command takes effect whole, at one revision; one that changes nothing leaves the revision as it was. What
only the order of the log decides (does the lease exist? is that value a number?) can result in `KvRefused`.

`validate_kv_command` checks what doesn't depend on the state, when a command is proposed and when it is
applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum

import msgspec

from aspen.errors import KeyValueStoreError
from aspen.limits import format
from aspen.operations.kv_types import KvEntry

# --- changes of keys ----------------------------------------------------------------------------


class KvSet(msgspec.Struct, frozen=True, tag=2, array_like=True, forbid_unknown_fields=True):
    """Set keys to values, all or none. Of pairs with the same key, the last counts."""

    pairs: tuple[tuple[bytes, bytes], ...]
    lease: int = 0
    """Attach the keys to this lease; 0 detaches them from any."""
    ttl_ms: int = 0
    """Give the keys a lease of their own; 0 for none."""


class KvDelete(msgspec.Struct, frozen=True, tag=3, array_like=True, forbid_unknown_fields=True):
    """Delete those of the keys that exist."""

    keys: tuple[bytes, ...]


class KvDeleteRange(msgspec.Struct, frozen=True, tag=20, array_like=True, forbid_unknown_fields=True):
    """Delete the first keys from `start` on and before `end`, as many as one command may delete."""

    start: bytes
    end: bytes | None
    """None: to the end of the store."""


class CompareTarget(IntEnum):
    """What is compared. A key that doesn't exist has no value, and 0 for every number."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Comparison(IntEnum):
    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A condition on one key. Any comparison with the value of a key that doesn't exist fails, as in etcd.
    `CompareTarget.VERSION` equal to 0 means that the key doesn't exist."""

    key: bytes
    target: CompareTarget
    comparison: Comparison
    number: int = 0
    value: bytes = b""


class TxnGet(msgspec.Struct, frozen=True, tag=1, array_like=True, forbid_unknown_fields=True):
    key: bytes


class TxnPut(msgspec.Struct, frozen=True, tag=2, array_like=True, forbid_unknown_fields=True):
    key: bytes
    value: bytes
    lease: int = 0


class TxnDelete(msgspec.Struct, frozen=True, tag=3, array_like=True, forbid_unknown_fields=True):
    key: bytes


TxnOp = TxnGet | TxnPut | TxnDelete


class KvTxn(msgspec.Struct, frozen=True, tag=21, array_like=True, forbid_unknown_fields=True):
    """If all comparisons hold, the operations of `success`, else those of `failure`, in order, at once.

    No key is changed twice by one branch. A get sees the changes before it.
    """

    compares: tuple[Compare, ...]
    success: tuple[TxnOp, ...]
    failure: tuple[TxnOp, ...] = ()


class KvIncrement(msgspec.Struct, frozen=True, tag=22, array_like=True, forbid_unknown_fields=True):
    """Add to the decimal integer that the value is; a key that doesn't exist counts as 0.

    The key keeps its lease.
    """

    key: bytes
    delta: int


# --- leases -------------------------------------------------------------------------------------


class LeaseGrant(msgspec.Struct, frozen=True, tag=23, array_like=True, forbid_unknown_fields=True):
    ttl_ms: int


class LeaseKeepAlive(msgspec.Struct, frozen=True, tag=24, array_like=True, forbid_unknown_fields=True):
    """Start the time of these leases anew."""

    leases: tuple[int, ...]


class LeaseRevoke(msgspec.Struct, frozen=True, tag=25, array_like=True, forbid_unknown_fields=True):
    """End the lease and delete its keys."""

    lease: int


class LeaseExpire(msgspec.Struct, frozen=True, tag=26, array_like=True, forbid_unknown_fields=True):
    """End these leases, unless they were renewed since: (lease, log index of its last renewal)."""

    leases: tuple[tuple[int, int], ...]


_LeaseCommand = LeaseGrant | LeaseKeepAlive | LeaseRevoke | LeaseExpire
KvPlainCommand = KvSet | KvDelete | KvDeleteRange | KvTxn | KvIncrement | _LeaseCommand


class KvOnce(msgspec.Struct, frozen=True, tag=30, array_like=True, forbid_unknown_fields=True):
    """Apply the command, unless one with the same `request_id` was applied before: then repeat its result."""

    request_id: bytes
    command: KvPlainCommand


KvCommand = KvPlainCommand | KvOnce


# --- results ------------------------------------------------------------------------------------


class KvResult(msgspec.Struct, frozen=True, tag=1, array_like=True):
    revision: int
    """The store's revision after the command."""
    changed: int
    """Keys set or deleted."""
    more: bool = False
    """A range was too long for one command: there are more keys in it."""
    lease: int = 0
    """The lease that the keys were given by `ttl_ms`."""


class OpResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of one operation of a transaction."""

    changed: int = 0
    """1 for a put, and for a delete of a key that existed."""
    found: tuple[bytes, bytes, int, int, int, int] | None = None
    """The fields of the entry that a get found: results are stored, as arrays."""

    @property
    def entry(self) -> KvEntry | None:
        return None if self.found is None else KvEntry(*self.found)


class KvTxnResult(msgspec.Struct, frozen=True, tag=2, array_like=True):
    revision: int
    succeeded: bool
    outcomes: tuple[OpResult, ...]
    """Of the branch taken, in order."""
    changed: int = 0


class KvIncrementResult(msgspec.Struct, frozen=True, tag=3, array_like=True):
    revision: int
    value: int


class LeaseResult(msgspec.Struct, frozen=True, tag=4, array_like=True):
    lease: int
    """0 for a command on several."""
    ttl_ms: int
    revision: int
    changed: int = 0
    """Keys deleted."""
    renewed: tuple[int, ...] = ()
    """Those of the leases that exist."""


class KvRefused(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """Nothing was changed; `code` is that of a `KeyValueStoreError`.

    Don't change the texts of reasons: they are stored with idempotency keys, on all members alike.
    """

    code: str
    reason: str
    revision: int


KvPlainResult = KvResult | KvTxnResult | KvIncrementResult | LeaseResult | KvRefused


class KvReplayed(msgspec.Struct, frozen=True):
    """The result of the first command with the same request id."""

    result: KvPlainResult


KvCommandResult = KvPlainResult | KvReplayed

# --- common transactions ------------------------------------------------------------------------


def is_as_expected(key: bytes, *, value: bytes | None = None, mod_revision: int | None = None) -> Compare:
    """The key has this value, or was last modified at this revision. With 0 or neither: it doesn't exist."""
    if value is not None and mod_revision is not None:
        raise KeyValueStoreError.InvalidRequest("a value is expected or a revision, not both")
    if value is not None:
        return Compare(key, CompareTarget.VALUE, Comparison.EQUAL, value=value)
    return Compare(key, CompareTarget.MOD_REVISION, Comparison.EQUAL, mod_revision or 0)


def compare_and_swap(expected: Compare, value: bytes, lease: int = 0) -> KvTxn:
    """If the comparison fails, the result has the entry."""
    return KvTxn((expected,), (TxnPut(expected.key, value, lease),), (TxnGet(expected.key),))


def compare_and_delete(expected: Compare) -> KvTxn:
    return KvTxn((expected,), (TxnDelete(expected.key),), (TxnGet(expected.key),))


def batch(pairs: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes], lease: int = 0) -> KvTxn:
    """Puts and deletes of different keys, all at once."""
    ops: list[TxnOp] = [TxnPut(key, value, lease) for key, value in pairs]
    ops += [TxnDelete(key) for key in deletes]
    return KvTxn((), tuple(ops))


_INT64 = range(-(2**63), 2**63)
_UINT64 = range(2**64)


def validate_key(key: bytes) -> None:
    """Raises `KeyValueStoreError.EmptyKey`, `.KeyTooLarge` or `.ReservedKey`."""
    if not key:
        raise KeyValueStoreError.EmptyKey("the key is empty")
    if len(key) > format.KV_KEY_BYTES:
        raise KeyValueStoreError.KeyTooLarge(
            f"the key is {len(key)} bytes; at most {format.KV_KEY_BYTES} are allowed"
        )
    if key.startswith(format.KV_RESERVED_PREFIX):
        raise KeyValueStoreError.ReservedKey(f"keys under {format.KV_RESERVED_PREFIX.decode()} are reserved")


def validate_kv_command(command: KvCommand) -> None:
    """Raises a kind of `KeyValueStoreError`."""
    match command:
        case KvSet(pairs=pairs, lease=lease, ttl_ms=ttl_ms):
            _validate_batch(len(pairs))
            for key, value in pairs:
                validate_key(key)
                _validate_value(value)
            _validate_size(size for pair in pairs for size in map(len, pair))
            _validate_lease(lease)
            if ttl_ms:
                _validate_ttl(ttl_ms)
                _require(not lease, "a key has a lease or a time to live of its own, not both")
        case KvDelete(keys=keys):
            _validate_batch(len(keys))
            for key in keys:
                validate_key(key)
        case KvDeleteRange(start=start, end=end):
            if max(len(start), len(end or b"")) > format.KV_KEY_BYTES:
                raise KeyValueStoreError.KeyTooLarge(
                    f"a bound of a range is at most {format.KV_KEY_BYTES} bytes"
                )
        case KvTxn():
            _validate_txn(command)
        case KvIncrement(key=key, delta=delta):
            validate_key(key)
            _require(delta in _INT64, "an increment is a signed 64-bit integer")
        case LeaseGrant(ttl_ms=ttl_ms):
            _validate_ttl(ttl_ms)
        case LeaseKeepAlive(leases=leases):
            _validate_leases(leases)
        case LeaseRevoke(lease=lease):
            _validate_leases((lease,))
        case LeaseExpire(leases=renewals):
            _validate_leases([lease for lease, _ in renewals])
            _require(all(index in _UINT64 for _, index in renewals), "not a log index")
        case KvOnce(request_id=request_id, command=inner):
            if not 1 <= len(request_id) <= format.KV_REQUEST_ID_BYTES:
                raise KeyValueStoreError.InvalidRequest(
                    f"an idempotency key is 1 to {format.KV_REQUEST_ID_BYTES} bytes"
                )
            validate_kv_command(inner)


def _validate_txn(txn: KvTxn) -> None:
    for part in (txn.compares, txn.success, txn.failure):
        if len(part) > format.KV_BATCH_KEYS:
            raise KeyValueStoreError.BatchTooLarge(
                f"{len(part)} comparisons or operations in a part of a transaction; "
                f"at most {format.KV_BATCH_KEYS} are allowed"
            )
    _require(bool(txn.success or txn.failure), "a transaction without an operation")
    for compare in txn.compares:
        validate_key(compare.key)
        _validate_value(compare.value)
        _require(compare.number in _UINT64, "what a number is compared with is an unsigned 64-bit integer")
    for branch in (txn.success, txn.failure):
        _validate_branch(branch)
    values = [op.value for op in (*txn.success, *txn.failure) if isinstance(op, TxnPut)]
    keys = [part.key for part in (*txn.compares, *txn.success, *txn.failure)]
    _validate_size(map(len, (*keys, *values, *(compare.value for compare in txn.compares))))


def _validate_branch(branch: Sequence[TxnOp]) -> None:
    changed: set[bytes] = set()
    for op in branch:
        validate_key(op.key)
        if isinstance(op, TxnGet):
            continue
        _require(op.key not in changed, "a key is changed twice in one branch of the transaction")
        changed.add(op.key)
        if isinstance(op, TxnPut):
            _validate_value(op.value)
            _validate_lease(op.lease)


def _validate_value(value: bytes) -> None:
    if len(value) > format.KV_VALUE_BYTES:
        raise KeyValueStoreError.ValueTooLarge(
            f"the value is {len(value)} bytes; at most {format.KV_VALUE_BYTES} are allowed"
        )


def _validate_batch(count: int) -> None:
    if not 1 <= count <= format.KV_BATCH_KEYS:
        raise KeyValueStoreError.BatchTooLarge(
            f"{count} keys in one batch; 1 to {format.KV_BATCH_KEYS} are allowed"
        )


def _validate_size(sizes: Iterable[int]) -> None:
    size = sum(sizes)
    if size > format.KV_COMMAND_BYTES:
        raise KeyValueStoreError.BatchTooLarge(
            f"{size} bytes of keys and values in one command; at most {format.KV_COMMAND_BYTES} are allowed"
        )


def _validate_lease(lease: int) -> None:
    _require(lease in _UINT64, "a lease is an unsigned 64-bit number")


def _validate_leases(leases: Sequence[int]) -> None:
    if not 1 <= len(leases) <= format.LEASE_BATCH:
        raise KeyValueStoreError.BatchTooLarge(f"{len(leases)} leases; 1 to {format.LEASE_BATCH} are allowed")
    for lease in leases:
        _require(0 < lease < 2**64, "a lease is a positive 64-bit number")


def _validate_ttl(ttl_ms: int) -> None:
    _require(
        format.LEASE_TTL_MIN_MS <= ttl_ms <= format.LEASE_TTL_MAX_MS,
        f"a time to live is {format.LEASE_TTL_MIN_MS // 1_000} "
        f"to {format.LEASE_TTL_MAX_MS // 1_000} seconds "
        "(ttl_ms counts milliseconds)",
    )


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise KeyValueStoreError.InvalidRequest(reason)
