"""Applies the commands of the key-value store.

The model is etcd's: each command that changes something raises the store's revision by one, and each key has
the revisions that created and last modified it, and its version. `revisions` describes the tables, and
`leases` has the commands of leases.

A command with the idempotency key of an earlier one isn't applied; that one's result is repeated::

    requests          request id → time, hash of the command, the result
    requests_by_time  time ms ‖ request id → –

Results are kept for ten minutes, by the time that leaders write into the log. If there are too many, new ones
are refused: an old one that is removed early would let a write happen twice.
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
_IN_HEADER: Final = (
    kv.CompareTarget.CREATE_REVISION,
    kv.CompareTarget.MOD_REVISION,
    kv.CompareTarget.VERSION,
    kv.CompareTarget.LEASE,
)
_COMPARISONS: Final[dict[kv.Comparison, Callable[[Any, Any], bool]]] = {
    kv.Comparison.EQUAL: eq,
    kv.Comparison.NOT_EQUAL: ne,
    kv.Comparison.LESS: lt,
    kv.Comparison.GREATER: gt,
}
_NUMBER_BYTES: Final = 20
"""Length of the longest decimal 64-bit integer, with its sign."""


class _Keys:
    """The keys that one command changes, with their leases."""

    def __init__(self, context: ApplyContext) -> None:
        self._context = context
        self.writer = KvWriter(context.store, context.txn)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        old = self.writer.stored(key)
        self.writer.put(key, value, lease, old)
        leases.move_to_lease(self._context, key, _lease_of(old), lease)

    def delete(self, key: bytes) -> bool:
        """Whether there was such a key."""
        old = self.writer.stored(key)
        if old is not None:
            self.writer.delete(key, old)
            leases.move_to_lease(self._context, key, _lease_of(old), 0)
        return old is not None


def _lease_of(stored: bytes | None) -> int:
    return 0 if stored is None else int(HEADER.unpack_from(stored)[3])


def apply_kv_set(context: ApplyContext, command: kv.KvSet) -> kv.KvResult | kv.KvRefused:
    keys, lease = _Keys(context), command.lease
    if lease and not leases.takes_keys(context, lease):
        return refused(context, "lease_not_found", f"there is no lease {lease}")
    if command.ttl_ms:
        own = leases.grant(context, command.ttl_ms, leases.OWN)
        if own is None:
            return refused(context, "too_many", f"there are {format.LEASES} leases already")
        lease = own
    for key, value in dict(command.pairs).items():
        keys.put(key, value, lease)
    return kv.KvResult(keys.writer.end(), keys.writer.changed, lease=lease if command.ttl_ms else 0)


def apply_kv_delete(context: ApplyContext, command: kv.KvDelete) -> kv.KvResult:
    keys = _Keys(context)
    for key in command.keys:
        keys.delete(key)
    return kv.KvResult(keys.writer.end(), keys.writer.changed)


def apply_kv_delete_range(context: ApplyContext, command: kv.KvDeleteRange) -> kv.KvResult:
    keys = _Keys(context)
    cursor = context.txn.cursor(db=context.store.tables["kv"])
    start, end = command.start or b"\0", command.end
    while cursor.set_range(start):
        key = cursor.key()
        if end is not None and key >= end:
            break
        if keys.writer.deleted_enough:
            return kv.KvResult(keys.writer.end(), keys.writer.changed, more=True)
        keys.delete(key)
        start = key
    return kv.KvResult(keys.writer.end(), keys.writer.changed)


def apply_kv_increment(context: ApplyContext, command: kv.KvIncrement) -> kv.KvIncrementResult | kv.KvRefused:
    keys = _Keys(context)
    stored = keys.writer.stored(command.key)
    value = command.delta
    if stored is not None:
        text = stored[HEADER.size :]
        if len(text) > _NUMBER_BYTES or not text.removeprefix(b"-").isdigit():
            return refused(context, "not_a_number", "the value is not a decimal integer")
        value += int(text)
    if value not in _INT64:
        return refused(context, "not_a_number", "the sum is beyond a signed 64-bit integer")
    keys.put(command.key, b"%d" % value, _lease_of(stored))
    return kv.KvIncrementResult(keys.writer.end(), value)


# --- transactions -------------------------------------------------------------------------------


def apply_kv_txn(context: ApplyContext, command: kv.KvTxn) -> kv.KvTxnResult | kv.KvRefused:
    keys = _Keys(context)
    succeeded = all(_holds(compare, keys.writer.stored(compare.key)) for compare in command.compares)
    branch = command.success if succeeded else command.failure
    for lease in sorted({op.lease for op in branch if isinstance(op, kv.TxnPut) and op.lease}):
        if not leases.takes_keys(context, lease):
            return refused(context, "lease_not_found", f"there is no lease {lease}")
    if _result_bytes(keys, branch) > format.KV_SCAN_BYTES:
        reason = f"the transaction would get more than {format.KV_SCAN_BYTES} bytes"
        return refused(context, "result_too_large", reason)
    outcomes = tuple(_carry_out(keys, op) for op in branch)
    return kv.KvTxnResult(keys.writer.end(), succeeded, outcomes, keys.writer.changed)


def _result_bytes(keys: _Keys, branch: tuple[kv.TxnOp, ...]) -> int:
    """An upper bound of what the gets return: the present values and those that the transaction puts."""
    gets = [op.key for op in branch if isinstance(op, kv.TxnGet)]
    put = sum(len(op.value) for op in branch if isinstance(op, kv.TxnPut)) if gets else 0
    return put + sum(len(keys.writer.stored(key) or b"") for key in gets)


def _carry_out(keys: _Keys, op: kv.TxnOp) -> kv.OpResult:
    match op:
        case kv.TxnGet(key=key):
            stored = keys.writer.stored(key)
            return kv.OpResult(found=None if stored is None else astuple(decode_entry(key, stored)))
        case kv.TxnPut(key=key, value=value, lease=lease):
            keys.put(key, value, lease)
            return kv.OpResult(1)
        case kv.TxnDelete(key=key):
            return kv.OpResult(int(keys.delete(key)))


def _holds(compare: kv.Compare, stored: bytes | None) -> bool:
    holds = _COMPARISONS[compare.comparison]
    if compare.target is kv.CompareTarget.VALUE:
        return stored is not None and holds(stored[HEADER.size :], compare.value)
    numbers = (0, 0, 0, 0) if stored is None else HEADER.unpack_from(stored)
    return holds(numbers[_IN_HEADER.index(compare.target)], compare.number)


# --- idempotency keys ---------------------------------------------------------------------------

_DIGEST_BYTES: Final = 16
_HEAD: Final = struct.Struct(f">Q{_DIGEST_BYTES}s")
_ENCODER: Final = msgspec.msgpack.Encoder()
_RESULTS: Final[msgspec.msgpack.Decoder[kv.KvPlainResult]] = msgspec.msgpack.Decoder(kv.KvPlainResult)


def apply_once(context: ApplyContext, once: kv.KvOnce) -> kv.KvPlainResult | kv.KvReplayed:
    """Apply the command, or repeat its earlier result."""
    store, txn = context.store, context.txn
    table = store.tables["requests"]
    _forget(context)
    digest = blake3.blake3(_ENCODER.encode(once.command)).digest(_DIGEST_BYTES)
    known = txn.get(once.request_id, db=table)
    if known is not None and _HEAD.unpack_from(known)[0] + format.KV_REQUEST_MS > context.time_ms:
        if _HEAD.unpack_from(known)[1] != digest:
            return refused(context, "request_reused", "the idempotency key stood for another request")
        return kv.KvReplayed(_RESULTS.decode(known[_HEAD.size :]))
    if known is not None:
        _remove_request(context, known[: U64.size] + once.request_id)
    elif txn.stat(table)["entries"] >= format.KV_REQUESTS:
        return refused(context, "too_many", f"{format.KV_REQUESTS} requests are remembered; try again later")
    result: kv.KvPlainResult = HANDLERS[type(once.command)](context, once.command)
    encoded = _ENCODER.encode(result)
    if len(encoded) > format.KV_REQUEST_RESULT_BYTES:
        reason = "the request was carried out before, but its answer was too long to be remembered"
        encoded = _ENCODER.encode(refused(context, "result_too_large", reason))
    txn.put(once.request_id, _HEAD.pack(context.time_ms, digest) + encoded, db=table)
    txn.put(U64.pack(context.time_ms) + once.request_id, b"", db=store.tables["requests_by_time"])
    return result


def _forget(context: ApplyContext) -> None:
    """Remove results older than ten minutes, a few with each command."""
    cursor = context.txn.cursor(db=context.store.tables["requests_by_time"])
    for _ in range(format.KV_REQUESTS_COLLECT):
        if not cursor.first():
            return
        time_key = cursor.key()
        if U64.unpack_from(time_key)[0] + format.KV_REQUEST_MS > context.time_ms:
            return
        _remove_request(context, time_key)


def clamp_request_times(context: ApplyContext, limit: int) -> int:
    """Move up to `limit` times of idempotency keys that lie in the future back to now. Returns their
    number."""
    txn = context.txn
    requests = context.store.tables["requests"]
    by_time = context.store.tables["requests_by_time"]
    now = U64.pack(context.time_ms)
    future = list(islice(pairs_under(txn, by_time, start=U64.pack(context.time_ms + 1)), limit))
    for time_key, _ in future:
        request_id = time_key[U64.size :]
        digest_and_result = txn.get(request_id, db=requests)[U64.size :]
        txn.delete(time_key, db=by_time)
        txn.put(request_id, now + digest_and_result, db=requests)
        txn.put(now + request_id, b"", db=by_time)
    return len(future)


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
    kv.KvOnce: apply_once,
}
