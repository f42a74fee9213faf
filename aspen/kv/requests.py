"""What requests to the key-value routes say: keys in paths, JSON bodies, query parameters, cursors."""

from __future__ import annotations

from typing import Final

from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.server.request import unquote
from aspen.operations.kv_types import CompareBody, OpBody, TxnBody
from aspen.state.kv import commands

_COMPARISONS: Final = {
    "=": commands.Comparison.EQUAL,
    "!=": commands.Comparison.NOT_EQUAL,
    "<": commands.Comparison.LESS,
    ">": commands.Comparison.GREATER,
}
_NUMBERS: Final = {
    "version": commands.CompareTarget.VERSION,
    "create_revision": commands.CompareTarget.CREATE_REVISION,
    "mod_revision": commands.CompareTarget.MOD_REVISION,
    "lease": commands.CompareTarget.LEASE,
}


def key_of(raw_untrusted: str) -> bytes:
    """The key in a path. Raises `HttpError`, or `KeyValueStoreError` as `validate_key`."""
    key = unquote(raw_untrusted)
    commands.validate_key(key)
    return key


def lease_of(text: str) -> int:
    """The lease in a path. Raises `HttpError` 400."""
    if not (text.isascii() and text.isdigit() and len(text) <= 19 and int(text)):
        raise HttpError(400, "invalid_request", "a lease is a positive number")
    return int(text)


def txn_of(body: TxnBody) -> commands.KvTxn:
    """Raises `KeyValueStoreError.InvalidRequest`."""
    success, failure = (tuple(map(_op, branch)) for branch in (body.success, body.failure))
    return commands.KvTxn(tuple(map(_compare, body.compare)), success, failure)


def _compare(body: CompareBody) -> commands.Compare:
    names = ("value", *_NUMBERS, "exists")
    given = {name: value for name in names if (value := getattr(body, name)) is not None}
    if len(given) != 1:
        raise KeyValueStoreError.InvalidRequest(f"a comparison has exactly one of {', '.join(names)}")
    comparison = _COMPARISONS[body.is_]
    if body.value is not None:
        return commands.Compare(body.key, commands.CompareTarget.VALUE, comparison, value=body.value)
    ((name, value),) = given.items()
    if name != "exists":
        return commands.Compare(body.key, _NUMBERS[name], comparison, value)
    if body.is_ != "=":
        raise KeyValueStoreError.InvalidRequest("whether a key exists is compared by = alone")
    comparison = commands.Comparison.GREATER if value else commands.Comparison.EQUAL
    return commands.Compare(body.key, commands.CompareTarget.VERSION, comparison, 0)


def _op(body: OpBody) -> commands.TxnOp:
    if body.op == "put":
        if body.value is None:
            raise KeyValueStoreError.InvalidRequest("a put has a value")
        return commands.TxnPut(body.key, body.value, body.lease)
    if body.value is not None or body.lease:
        raise KeyValueStoreError.InvalidRequest("only a put has a value or a lease")
    return commands.TxnGet(body.key) if body.op == "get" else commands.TxnDelete(body.key)
