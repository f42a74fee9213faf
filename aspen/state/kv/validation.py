"""The checks of key-value commands that don't depend on the state.

They run both when a command is proposed and when it is applied, so they are part of the format.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aspen.base.limits import format
from aspen.errors import KeyValueStoreError
from aspen.state.kv.commands import (
    KvBatch,
    KvCommand,
    KvDelete,
    KvDeleteRange,
    KvIncrement,
    KvOnce,
    KvSet,
    KvTxn,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    LeaseRevoke,
    TxnGet,
    TxnOp,
    TxnPut,
)

_INT64_MAX: Final = 2**63 - 1
_UINT64_MAX: Final = 2**64 - 1


def may_share(command: KvCommand) -> bool:
    """Return True if a command may be part of a `KvBatch`.

    Leases are identified and renewed by log index, so their commands need an entry of their own. So do range
    deletions, each of which may do the most work that an entry is allowed.
    """
    if isinstance(command, KvOnce):
        return may_share(command.command)
    if isinstance(command, KvSet):
        return not command.ttl_ms
    return isinstance(command, (KvDelete, KvTxn, KvIncrement))


def validate_key(key: bytes) -> None:
    """Check a key. Raises `KeyValueStoreError.EmptyKey`, `.KeyTooLarge` or `.ReservedKey`."""
    if not key:
        raise KeyValueStoreError.EmptyKey("the key is empty")
    if len(key) > format.KV_KEY_BYTES:
        raise KeyValueStoreError.KeyTooLarge(
            f"the key is {len(key)} bytes; at most {format.KV_KEY_BYTES} are allowed"
        )
    if key.startswith(format.KV_RESERVED_PREFIX):
        raise KeyValueStoreError.ReservedKey(f"keys under {format.KV_RESERVED_PREFIX.decode()} are reserved")


def validate_kv_command(command: KvCommand) -> int:
    """Check a command against the limits. Raises a subclass of `KeyValueStoreError`.

    Return the size of the keys and values that it carries. In a `KvBatch`, these sizes may add up to
    `KV_COMMAND_BYTES`.
    """
    if isinstance(command, KvSet):
        return _validate_set(command)
    if isinstance(command, KvOnce):
        if not 1 <= len(command.request_id) <= format.KV_REQUEST_ID_BYTES:
            raise KeyValueStoreError.InvalidRequest(
                f"an idempotency key must be 1 to {format.KV_REQUEST_ID_BYTES} bytes"
            )
        return validate_kv_command(command.command)
    if isinstance(command, KvBatch):
        return _validate_batch(command)
    if isinstance(command, KvTxn):
        return _validate_txn(command)
    if isinstance(command, KvDelete):
        _validate_key_count(len(command.keys))
        for key in command.keys:
            validate_key(key)
        return sum(len(key) for key in command.keys)
    if isinstance(command, KvIncrement):
        validate_key(command.key)
        _require(
            -_INT64_MAX - 1 <= command.delta <= _INT64_MAX, "an increment must be a signed 64-bit integer"
        )
        return len(command.key)
    if isinstance(command, KvDeleteRange):
        if max(len(command.start), len(command.end or b"")) > format.KV_KEY_BYTES:
            raise KeyValueStoreError.KeyTooLarge(
                f"the start and end of a range must be at most {format.KV_KEY_BYTES} bytes"
            )
    elif isinstance(command, LeaseGrant):
        _validate_ttl(command.ttl_ms)
    elif isinstance(command, LeaseKeepAlive):
        _validate_leases(command.leases)
    elif isinstance(command, LeaseRevoke):
        _validate_leases((command.lease,))
    elif isinstance(command, LeaseExpire):
        _validate_leases([lease for lease, _ in command.leases])
        _require(
            all(_is_uint64(index) for _, index in command.leases),
            "a log index must be an unsigned 64-bit integer",
        )
    else:
        _validate_leases([lease for lease, _, _ in command.leases])
        _require(
            all(_is_uint64(index) and _is_uint64(spent_ms) for _, index, spent_ms in command.leases),
            "a log index and a duration must be unsigned 64-bit integers",
        )
    return 0


def _validate_set(command: KvSet) -> int:
    pairs = command.pairs
    _validate_key_count(len(pairs))
    size = 0
    for key, value in pairs:
        validate_key(key)
        _validate_value(value)
        size += len(key) + len(value)
    _validate_size(size)
    _validate_lease(command.lease)
    if command.ttl_ms:
        _validate_ttl(command.ttl_ms)
        _require(not command.lease, "specify a lease or a TTL, not both")
    return size


def _validate_batch(batch: KvBatch) -> int:
    if not 1 <= len(batch.commands) <= format.KV_BATCH_COMMANDS:
        raise KeyValueStoreError.BatchTooLarge(
            f"{len(batch.commands)} commands in one entry; 1 to {format.KV_BATCH_COMMANDS} are allowed"
        )
    size = 0
    for command in batch.commands:
        _require(may_share(command), "a range deletion, a TTL or a lease command needs its own log entry")
        size += validate_kv_command(command)
    _validate_size(size)
    return size


def _validate_txn(txn: KvTxn) -> int:
    for count in (len(txn.compares), len(txn.success), len(txn.failure)):
        if count > format.KV_BATCH_KEYS:
            raise KeyValueStoreError.BatchTooLarge(
                f"the transaction has {count} comparisons, or that many operations in one branch; "
                f"at most {format.KV_BATCH_KEYS} are allowed"
            )
    _require(bool(txn.success or txn.failure), "a transaction needs at least one operation")
    size = 0
    for compare in txn.compares:
        validate_key(compare.key)
        _validate_value(compare.value)
        _require(_is_uint64(compare.number), "the number in a comparison must be an unsigned 64-bit integer")
        size += len(compare.key) + len(compare.value)
    size += _validate_branch(txn.success) + _validate_branch(txn.failure)
    _validate_size(size)
    return size


def _validate_branch(branch: tuple[TxnOp, ...]) -> int:
    changed: set[bytes] = set()
    size = 0
    for op in branch:
        key = op.key
        validate_key(key)
        size += len(key)
        if isinstance(op, TxnGet):
            continue
        _require(key not in changed, "a key is changed twice in one branch of the transaction")
        changed.add(key)
        if isinstance(op, TxnPut):
            _validate_value(op.value)
            _validate_lease(op.lease)
            size += len(op.value)
    return size


def _validate_value(value: bytes) -> None:
    if len(value) > format.KV_VALUE_BYTES:
        raise KeyValueStoreError.ValueTooLarge(
            f"the value is {len(value)} bytes; at most {format.KV_VALUE_BYTES} are allowed"
        )


def _validate_key_count(count: int) -> None:
    if not 1 <= count <= format.KV_BATCH_KEYS:
        raise KeyValueStoreError.BatchTooLarge(
            f"{count} keys in one batch; 1 to {format.KV_BATCH_KEYS} are allowed"
        )


def _validate_size(size: int) -> None:
    if size > format.KV_COMMAND_BYTES:
        raise KeyValueStoreError.BatchTooLarge(
            f"{size} bytes of keys and values in one command; at most {format.KV_COMMAND_BYTES} are allowed"
        )


def _validate_lease(lease: int) -> None:
    _require(_is_uint64(lease), "a lease ID must be an unsigned 64-bit integer")


def _validate_leases(leases: Sequence[int]) -> None:
    if not 1 <= len(leases) <= format.LEASE_BATCH:
        raise KeyValueStoreError.BatchTooLarge(f"{len(leases)} leases; 1 to {format.LEASE_BATCH} are allowed")
    for lease in leases:
        _require(0 < lease <= _UINT64_MAX, "a lease ID must be a positive 64-bit integer")


def _validate_ttl(ttl_ms: int) -> None:
    if not format.LEASE_TTL_MIN_MS <= ttl_ms <= format.LEASE_TTL_MAX_MS:
        raise KeyValueStoreError.InvalidRequest(
            f"a TTL must be {format.LEASE_TTL_MIN_MS // 1_000} to {format.LEASE_TTL_MAX_MS // 1_000} seconds "
            "(ttl_ms is in milliseconds)"
        )


def _is_uint64(number: int) -> bool:
    return 0 <= number <= _UINT64_MAX


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise KeyValueStoreError.InvalidRequest(reason)
