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
from typing import Any, Final

import blake3
import msgspec
from msgspec.structs import astuple

from aspen.limits import format
from aspen.state.apply import ApplyContext
from aspen.state.kv import commands as kv
from aspen.state.kv import leases
from aspen.state.kv.requests import (
    KEY_USED_FOR_OTHER_REQUEST,
    REQUEST_DIGEST_BYTES,
    TOO_MANY_IDEMPOTENCY_KEYS,
    RequestTable,
)
from aspen.state.kv.revisions import HEADER, KvWriter, decode_entry, refused

_INT64: Final = range(-(2**63), 2**63)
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
_READS_TOO_LARGE: Final = f"the transaction would get more than {format.KV_SCAN_BYTES} bytes"


class _KeyChanges:
    """Writes keys for one command, and keeps their lease attachments up to date."""

    def __init__(self, context: ApplyContext) -> None:
        self._context = context
        self.writer = KvWriter(context.store, context.txn)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        old = self.writer.stored(key)
        self.writer.put(key, value, lease, old)
        leases.move_to_lease(self._context, key, _stored_lease(old), lease)

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return True if it existed."""
        old = self.writer.stored(key)
        if old is not None:
            self.writer.delete(key, old)
            leases.move_to_lease(self._context, key, old=_stored_lease(old), new=0)
        return old is not None


def _stored_lease(stored: bytes | None) -> int:
    """Return the lease ID in a stored value, or 0 if the key is missing or has no lease."""
    if stored is None:
        return 0
    _, _, _, lease = HEADER.unpack_from(stored)
    return int(lease)


def apply_kv_set(context: ApplyContext, command: kv.KvSet) -> kv.KvResult | kv.KvRefused:
    keys = _KeyChanges(context)
    lease = command.lease
    if lease and not leases.is_active(context, lease):
        return refused(context, "lease_not_found", f"there is no lease {lease}")
    if command.ttl_ms:
        implicit_lease = leases.grant(context, command.ttl_ms, leases.IMPLICIT)
        if implicit_lease is None:
            return refused(context, "too_many", f"there are {format.LEASES} leases already")
        lease = implicit_lease
    for key, value in dict(command.pairs).items():
        keys.put(key, value, lease)
    return kv.KvResult(
        keys.writer.finish_revision(), keys.writer.changed, lease=lease if command.ttl_ms else 0
    )


def apply_kv_delete(context: ApplyContext, command: kv.KvDelete) -> kv.KvResult:
    keys = _KeyChanges(context)
    for key in command.keys:
        keys.delete(key)
    return kv.KvResult(keys.writer.finish_revision(), keys.writer.changed)


def apply_kv_delete_range(context: ApplyContext, command: kv.KvDeleteRange) -> kv.KvResult:
    keys = _KeyChanges(context)
    cursor = context.txn.cursor(db=context.store.tables["kv"])
    start = command.start or b"\0"  # The smallest possible key.
    end = command.end
    while cursor.set_range(start):
        key = cursor.key()
        if end is not None and key >= end:
            break
        if keys.writer.is_delete_limit_reached:
            return kv.KvResult(keys.writer.finish_revision(), keys.writer.changed, more=True)
        keys.delete(key)
        start = key
    return kv.KvResult(keys.writer.finish_revision(), keys.writer.changed)


def apply_kv_increment(context: ApplyContext, command: kv.KvIncrement) -> kv.KvIncrementResult | kv.KvRefused:
    keys = _KeyChanges(context)
    stored = keys.writer.stored(command.key)
    value = command.delta
    if stored is not None:
        text = stored[HEADER.size :]
        if len(text) > _MAX_INTEGER_CHARS or not text.removeprefix(b"-").isdigit():
            return refused(context, "not_a_number", "the value is not a decimal integer")
        value += int(text)
    if value not in _INT64:
        return refused(context, "not_a_number", "the sum is beyond a signed 64-bit integer")
    keys.put(command.key, b"%d" % value, _stored_lease(stored))
    return kv.KvIncrementResult(keys.writer.finish_revision(), value)


# --- transactions -------------------------------------------------------------------------------


def apply_kv_txn(context: ApplyContext, command: kv.KvTxn) -> kv.KvTxnResult | kv.KvRefused:
    keys = _KeyChanges(context)
    succeeded = all(_evaluate(compare, keys.writer.stored(compare.key)) for compare in command.compares)
    branch = command.success if succeeded else command.failure
    for lease in sorted({op.lease for op in branch if isinstance(op, kv.TxnPut) and op.lease}):
        if not leases.is_active(context, lease):
            return refused(context, "lease_not_found", f"there is no lease {lease}")
    if _result_bytes(keys, branch) > format.KV_SCAN_BYTES:
        return refused(context, "result_too_large", _READS_TOO_LARGE)
    outcomes = tuple(_execute(keys, op) for op in branch)
    return kv.KvTxnResult(keys.writer.finish_revision(), succeeded, outcomes, keys.writer.changed)


def _result_bytes(keys: _KeyChanges, branch: tuple[kv.TxnOp, ...]) -> int:
    """Return an upper bound on the bytes that a branch reads.

    A get may read a value that the branch has just written, so the written values count too.
    """
    gets = [op.key for op in branch if isinstance(op, kv.TxnGet)]
    put_bytes = sum(len(op.value) for op in branch if isinstance(op, kv.TxnPut)) if gets else 0
    return put_bytes + sum(len(keys.writer.stored(key) or b"") for key in gets)


def _execute(keys: _KeyChanges, op: kv.TxnOp) -> kv.OpResult:
    match op:
        case kv.TxnGet(key=key):
            stored = keys.writer.stored(key)
            return kv.OpResult(found=None if stored is None else astuple(decode_entry(key, stored)))
        case kv.TxnPut(key=key, value=value, lease=lease):
            keys.put(key, value, lease)
            return kv.OpResult(changed=1)
        case kv.TxnDelete(key=key):
            existed = keys.delete(key)
            return kv.OpResult(changed=int(existed))


def _evaluate(compare: kv.Compare, stored: bytes | None) -> bool:
    operator = _COMPARISONS[compare.comparison]
    if compare.target is kv.CompareTarget.VALUE:
        return stored is not None and operator(stored[HEADER.size :], compare.value)
    header = _MISSING_KEY_HEADER if stored is None else HEADER.unpack_from(stored)
    return operator(header[_HEADER_FIELDS.index(compare.target)], compare.number)


# --- idempotency keys ---------------------------------------------------------------------------

_ENCODER: Final = msgspec.msgpack.Encoder()
_RESULT_DECODER: Final[msgspec.msgpack.Decoder[kv.KvPlainResult]] = msgspec.msgpack.Decoder(kv.KvPlainResult)


def apply_once(context: ApplyContext, once: kv.KvOnce) -> kv.KvPlainResult | kv.KvReplayed:
    """Apply the wrapped command, or replay its stored result if the idempotency key was already used."""
    table = RequestTable(context.store, context.txn, context.time_ms)
    table.collect_expired()
    digest = blake3.blake3(_ENCODER.encode(once.command)).digest(REQUEST_DIGEST_BYTES)
    if (stored := table.get(once.request_id)) is not None:
        if stored.digest != digest:
            return refused(context, "request_reused", KEY_USED_FOR_OTHER_REQUEST)
        return kv.KvReplayed(_RESULT_DECODER.decode(stored.outcome))
    if not table.has_room_for(once.request_id):
        return refused(context, "too_many", TOO_MANY_IDEMPOTENCY_KEYS)
    result: kv.KvPlainResult = HANDLERS[type(once.command)](context, once.command)
    encoded = _ENCODER.encode(result)
    if len(encoded) > format.KV_REQUEST_RESULT_BYTES:
        # The result is too large to store. This caller still gets it, but a retry will get the error below.
        # The message becomes part of the replicated state, so don't reword it.
        reason = "the request was carried out before, but its answer was too long to be remembered"
        encoded = _ENCODER.encode(refused(context, "result_too_large", reason))
    table.put(once.request_id, digest, encoded)
    return result


HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Any]]] = {
    kv.KvSet: apply_kv_set,
    kv.KvDelete: apply_kv_delete,
    kv.KvDeleteRange: apply_kv_delete_range,
    kv.KvTxn: apply_kv_txn,
    kv.KvIncrement: apply_kv_increment,
    kv.LeaseGrant: leases.apply_lease_grant,
    kv.LeaseKeepAlive: leases.apply_lease_keep_alive,
    kv.LeaseRevoke: leases.apply_lease_revoke,
    kv.LeaseExpire: leases.apply_lease_expire,
    kv.LeaseCheckpoint: leases.apply_lease_checkpoint,
    kv.KvOnce: apply_once,
}
