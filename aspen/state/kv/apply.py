"""Applies the commands of the key-value store.

The data model is etcd's. Each command that changes something increments the store's revision, and each key
has a create revision, a mod revision and a version. See `aspen.state.kv.revisions` for the tables, and
`aspen.state.kv.leases` for the lease commands.

A command that repeats the idempotency key of an earlier command isn't applied. The earlier result is returned
instead (see `aspen.state.kv.requests`).

When a command with an idempotency key fails, its error message (`KvRefused.reason`) is stored as part of the
result. All members must store the same bytes, so these messages must never be reworded. The exceptions are
the two messages that reject the idempotency key itself, which are never stored.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import eq, gt, lt, ne
from typing import Any, Final, get_args

import blake3
import msgspec
from msgspec.structs import astuple

from aspen.base.limits import format
from aspen.state.context import ApplyContext
from aspen.state.kv import commands as kv
from aspen.state.kv import leases
from aspen.state.kv.requests import (
    KEY_USED_FOR_OTHER_REQUEST,
    REQUEST_DIGEST_BYTES,
    RequestTable,
    table_full_reason,
)
from aspen.state.kv.revisions import HEADER, KvWriter, decode_entry

_INT64: Final[range] = range(-(2**63), 2**63)
_HEADER_FIELDS: Final = (
    kv.CompareTarget.CREATE_REVISION,
    kv.CompareTarget.MOD_REVISION,
    kv.CompareTarget.VERSION,
    kv.CompareTarget.LEASE,
)
"""The fields of a stored value's `HEADER`, in order."""
_MISSING_KEY_HEADER: Final = (0,) * len(_HEADER_FIELDS)
_COMPARISONS: Final[dict[kv.Comparison, Callable[[Any, Any], bool]]] = {
    kv.Comparison.EQUAL: eq,
    kv.Comparison.NOT_EQUAL: ne,
    kv.Comparison.LESS: lt,
    kv.Comparison.GREATER: gt,
}
_MAX_INTEGER_CHARS: Final = 20
"""The length of the longest decimal 64-bit integer, including its sign."""


def apply_entry(context: ApplyContext, command: kv.KvCommand) -> kv.KvCommandResult | kv.KvBatchResult:
    """Apply the command of one log entry."""
    writer = KvWriter(context.store, context.txn)
    result: kv.KvCommandResult | kv.KvBatchResult
    if isinstance(command, kv.KvBatch):
        result = kv.KvBatchResult(tuple([_apply(context, writer, each) for each in command.commands]))
    else:
        result = _apply(context, writer, command)
    writer.save()
    return result


def _apply(context: ApplyContext, writer: KvWriter, command: kv.KvCommand) -> Any:
    return _COMMAND_HANDLERS[type(command)](context, writer, command)


def _put(context: ApplyContext, writer: KvWriter, key: bytes, value: bytes, lease: int) -> None:
    """Set a key, and attach it to `lease`."""
    old = writer.stored(key)
    writer.put(key, value, lease, old)
    leases.move_to_lease(context, key, _stored_lease(old), lease)


def _delete(context: ApplyContext, writer: KvWriter, key: bytes) -> bool:
    """Delete a key and detach it from its lease. Return True if it existed."""
    old = writer.stored(key)
    if old is not None:
        writer.delete(key, old)
        leases.move_to_lease(context, key, old=_stored_lease(old), new=0)
    return old is not None


def _finish(writer: KvWriter, more: bool = False, lease: int = 0) -> kv.KvResult:
    changed = writer.changed
    return kv.KvResult(writer.finish_revision(), changed, more, lease)


def _stored_lease(stored: bytes | None) -> int:
    """Return the lease ID in a stored value, or 0 if the key is missing or has no lease."""
    if stored is None:
        return 0
    lease: int = HEADER.unpack_from(stored)[3]
    return lease


def _apply_set(context: ApplyContext, writer: KvWriter, command: kv.KvSet) -> kv.KvResult | kv.KvRefused:
    lease = command.lease
    if lease and not leases.is_active(context, lease):
        return writer.refusal("lease_not_found", f"there is no lease {lease}")
    if command.ttl_ms:
        implicit_lease = leases.grant(context, command.ttl_ms, leases.IMPLICIT)
        if implicit_lease is None:
            return writer.refusal("too_many", f"there are {format.LEASES} leases already")
        lease = implicit_lease
    for key, value in dict(command.pairs).items():
        _put(context, writer, key, value, lease)
    return _finish(writer, lease=lease if command.ttl_ms else 0)


def _apply_delete(context: ApplyContext, writer: KvWriter, command: kv.KvDelete) -> kv.KvResult:
    for key in command.keys:
        _delete(context, writer, key)
    return _finish(writer)


def _apply_delete_range(context: ApplyContext, writer: KvWriter, command: kv.KvDeleteRange) -> kv.KvResult:
    cursor = context.txn.cursor(db=context.store.tables["kv"])
    start = command.start or b"\0"  # The smallest possible key.
    end = command.end
    while cursor.set_range(start):
        key = cursor.key()
        if end is not None and key >= end:
            break
        if writer.is_delete_limit_reached:
            return _finish(writer, more=True)
        _delete(context, writer, key)
        start = key
    return _finish(writer)


def _apply_increment(
    context: ApplyContext, writer: KvWriter, command: kv.KvIncrement
) -> kv.KvIncrementResult | kv.KvRefused:
    stored = writer.stored(command.key)
    value = command.delta
    if stored is not None:
        text = stored[HEADER.size :]
        if len(text) > _MAX_INTEGER_CHARS or not text.removeprefix(b"-").isdigit():
            return writer.refusal("not_a_number", "the value is not a decimal integer")
        value += int(text)
    if value not in _INT64:
        return writer.refusal("not_a_number", "the sum is beyond a signed 64-bit integer")
    _put(context, writer, command.key, b"%d" % value, _stored_lease(stored))
    return kv.KvIncrementResult(writer.finish_revision(), value)


# --- transactions -------------------------------------------------------------------------------


def _apply_txn(context: ApplyContext, writer: KvWriter, command: kv.KvTxn) -> kv.KvTxnResult | kv.KvRefused:
    succeeded = all(_evaluate(compare, writer.stored(compare.key)) for compare in command.compares)
    branch = command.success if succeeded else command.failure
    for lease in sorted({op.lease for op in branch if isinstance(op, kv.TxnPut) and op.lease}):
        if not leases.is_active(context, lease):
            return writer.refusal("lease_not_found", f"there is no lease {lease}")
    if _result_bytes(writer, branch) > format.KV_SCAN_BYTES:
        reason = f"the transaction would get more than {format.KV_SCAN_BYTES} bytes"
        return writer.refusal("result_too_large", reason)
    outcomes = tuple([_execute(context, writer, op) for op in branch])
    changed = writer.changed
    return kv.KvTxnResult(writer.finish_revision(), succeeded, outcomes, changed)


def _result_bytes(writer: KvWriter, branch: tuple[kv.TxnOp, ...]) -> int:
    """Return an upper bound on the bytes that a branch reads.

    A get may read a value that the branch has just written, so the written values count too.
    """
    gets = [op.key for op in branch if isinstance(op, kv.TxnGet)]
    put_bytes = sum(len(op.value) for op in branch if isinstance(op, kv.TxnPut)) if gets else 0
    return put_bytes + sum(len(writer.stored(key) or b"") for key in gets)


def _execute(context: ApplyContext, writer: KvWriter, op: kv.TxnOp) -> kv.OpResult:
    if isinstance(op, kv.TxnPut):
        _put(context, writer, op.key, op.value, op.lease)
        return kv.OpResult(changed=1)
    if isinstance(op, kv.TxnDelete):
        return kv.OpResult(changed=int(_delete(context, writer, op.key)))
    stored = writer.stored(op.key)
    return kv.OpResult(found=None if stored is None else astuple(decode_entry(op.key, stored)))


def _evaluate(compare: kv.Compare, stored: bytes | None) -> bool:
    operator = _COMPARISONS[compare.comparison]
    if compare.target is kv.CompareTarget.VALUE:
        return stored is not None and operator(stored[HEADER.size :], compare.value)
    header = _MISSING_KEY_HEADER if stored is None else HEADER.unpack_from(stored)
    return operator(header[_HEADER_FIELDS.index(compare.target)], compare.number)


# --- idempotency keys ---------------------------------------------------------------------------

_ENCODER: Final = msgspec.msgpack.Encoder()
_RESULT_DECODER: Final[msgspec.msgpack.Decoder[kv.KvPlainResult]] = msgspec.msgpack.Decoder(kv.KvPlainResult)


def _apply_once(context: ApplyContext, writer: KvWriter, once: kv.KvOnce) -> kv.KvPlainResult | kv.KvReplayed:
    """Apply the wrapped command, or replay its stored result if the idempotency key was already used."""
    table = RequestTable(context.store, context.txn, context.time_ms)
    table.collect_expired()
    digest = blake3.blake3(_ENCODER.encode(once.command)).digest(REQUEST_DIGEST_BYTES)
    if (stored := table.get(once.request_id)) is not None:
        if stored.digest != digest:
            return writer.refusal("request_reused", KEY_USED_FOR_OTHER_REQUEST)
        return kv.KvReplayed(_RESULT_DECODER.decode(stored.outcome))
    if not table.has_room_for(once.request_id):
        return writer.refusal("too_many", table_full_reason())
    result: kv.KvPlainResult = _apply(context, writer, once.command)
    encoded = _ENCODER.encode(result)
    if len(encoded) > format.KV_REQUEST_RESULT_BYTES:
        # The result is too large to store. This caller still gets it, but a retry will get the error below.
        # The message becomes part of the replicated state, so don't reword it.
        reason = "the request was carried out before, but its answer was too long to be remembered"
        encoded = _ENCODER.encode(writer.refusal("result_too_large", reason))
    table.put(once.request_id, digest, encoded)
    return result


_COMMAND_HANDLERS: Final[dict[type, Callable[[ApplyContext, KvWriter, Any], Any]]] = {
    kv.KvSet: _apply_set,
    kv.KvDelete: _apply_delete,
    kv.KvDeleteRange: _apply_delete_range,
    kv.KvTxn: _apply_txn,
    kv.KvIncrement: _apply_increment,
    kv.LeaseGrant: leases.apply_lease_grant,
    kv.LeaseKeepAlive: leases.apply_lease_keep_alive,
    kv.LeaseRevoke: leases.apply_lease_revoke,
    kv.LeaseExpire: leases.apply_lease_expire,
    kv.LeaseCheckpoint: leases.apply_lease_checkpoint,
    kv.KvOnce: _apply_once,
}
HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Any]]] = dict.fromkeys(
    get_args(kv.KvCommand), apply_entry
)
