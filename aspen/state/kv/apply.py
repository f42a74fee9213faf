"""Applies the commands of the key-value store.

The data model is etcd's. Each command that changes something increments the store's revision, and each key
has a create revision, a mod revision and a version. See `aspen.state.kv.revisions` for the tables, and
`aspen.state.kv.leases` for the lease commands.

A command that repeats the idempotency key of an earlier command isn't applied. The earlier result is returned
instead. Two tables support this:

- `requests` maps each idempotency key to the time, the hash and the result of its command.
- `requests_by_time` is an index for expiry. Its keys are a time followed by an idempotency key.

Results are retained for ten minutes, measured by the timestamps in the log. When the table is full, new
requests are rejected, because evicting a result early could let a write be applied twice.

When a command with an idempotency key fails, its error message (`KvRefused.reason`) is stored as part of the
result. All members must store the same bytes, so these messages must never be reworded. The exceptions are
the two messages that reject the idempotency key itself, which are never stored.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from itertools import islice
from operator import eq, gt, lt, ne
from typing import Any, Final

import blake3
import msgspec
from msgspec.structs import astuple

from aspen.limits import format
from aspen.state.apply import ApplyContext
from aspen.state.kv import commands as kv
from aspen.state.kv import leases
from aspen.state.kv.revisions import HEADER, U64, KvWriter, decode_entry, refused
from aspen.state.store.environment import pairs_under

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
_KEY_USED_FOR_OTHER_REQUEST: Final = "the idempotency key was already used for a different request"
_TOO_MANY_IDEMPOTENCY_KEYS: Final = (
    f"the limit of {format.KV_REQUESTS} idempotency keys has been reached; try again later"
)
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

_DIGEST_BYTES: Final = 16
_TIME_AND_DIGEST: Final = struct.Struct(f">Q{_DIGEST_BYTES}s")
_ENCODER: Final = msgspec.msgpack.Encoder()
_RESULT_DECODER: Final[msgspec.msgpack.Decoder[kv.KvPlainResult]] = msgspec.msgpack.Decoder(kv.KvPlainResult)


def apply_once(context: ApplyContext, once: kv.KvOnce) -> kv.KvPlainResult | kv.KvReplayed:
    """Apply the wrapped command, or replay its stored result if the idempotency key was already used."""
    store = context.store
    txn = context.txn
    table = store.tables["requests"]
    _collect_expired_requests(context)
    digest = blake3.blake3(_ENCODER.encode(once.command)).digest(_DIGEST_BYTES)
    record = txn.get(once.request_id, db=table)
    if record is not None:
        recorded_at_ms, recorded_digest = _TIME_AND_DIGEST.unpack_from(record)
        if recorded_at_ms + format.KV_REQUEST_MS > context.time_ms:
            if recorded_digest != digest:
                return refused(context, "request_reused", _KEY_USED_FOR_OTHER_REQUEST)
            return kv.KvReplayed(_RESULT_DECODER.decode(record[_TIME_AND_DIGEST.size :]))
        # The record has expired but hasn't been collected yet.
        _remove_request(context, U64.pack(recorded_at_ms) + once.request_id)
    elif txn.stat(table)["entries"] >= format.KV_REQUESTS:
        return refused(context, "too_many", _TOO_MANY_IDEMPOTENCY_KEYS)
    result: kv.KvPlainResult = HANDLERS[type(once.command)](context, once.command)
    encoded = _ENCODER.encode(result)
    if len(encoded) > format.KV_REQUEST_RESULT_BYTES:
        # The result is too large to store. This caller still gets it, but a retry will get the error below.
        # The message becomes part of the replicated state, so don't reword it.
        reason = "the request was carried out before, but its answer was too long to be remembered"
        encoded = _ENCODER.encode(refused(context, "result_too_large", reason))
    txn.put(once.request_id, _TIME_AND_DIGEST.pack(context.time_ms, digest) + encoded, db=table)
    txn.put(U64.pack(context.time_ms) + once.request_id, b"", db=store.tables["requests_by_time"])
    return result


def _collect_expired_requests(context: ApplyContext) -> None:
    """Remove a few expired idempotency keys. This runs with every command that has such a key."""
    cursor = context.txn.cursor(db=context.store.tables["requests_by_time"])
    for _ in range(format.KV_REQUESTS_COLLECT):
        if not cursor.first():
            return
        time_key = cursor.key()
        if U64.unpack_from(time_key)[0] + format.KV_REQUEST_MS > context.time_ms:
            return
        _remove_request(context, time_key)


def clamp_request_times(context: ApplyContext, limit: int) -> int:
    """Move up to `limit` idempotency keys from a future time to the current time. Return the number moved."""
    txn = context.txn
    requests = context.store.tables["requests"]
    by_time = context.store.tables["requests_by_time"]
    now = U64.pack(context.time_ms)
    future_entries = list(islice(pairs_under(txn, by_time, start=U64.pack(context.time_ms + 1)), limit))
    for time_key, _ in future_entries:
        request_id = time_key[U64.size :]
        digest_and_result = txn.get(request_id, db=requests)[U64.size :]
        txn.delete(time_key, db=by_time)
        txn.put(request_id, now + digest_and_result, db=requests)
        txn.put(now + request_id, b"", db=by_time)
    return len(future_entries)


def _remove_request(context: ApplyContext, time_key: bytes) -> None:
    context.txn.delete(time_key, db=context.store.tables["requests_by_time"])
    context.txn.delete(time_key[U64.size :], db=context.store.tables["requests"])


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
