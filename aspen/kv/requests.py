"""Parses the path parameters and JSON bodies of key-value requests."""

from __future__ import annotations

from typing import Final

from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.server.request import unquote
from aspen.operations.kv_types import CompareBody, OpBody, TxnBody
from aspen.state.kv import commands
from aspen.state.kv.validation import validate_key

_COMPARISONS: Final = {
    "=": commands.Comparison.EQUAL,
    "!=": commands.Comparison.NOT_EQUAL,
    "<": commands.Comparison.LESS,
    ">": commands.Comparison.GREATER,
}
_NUMERIC_TARGETS: Final = {
    "version": commands.CompareTarget.VERSION,
    "create_revision": commands.CompareTarget.CREATE_REVISION,
    "mod_revision": commands.CompareTarget.MOD_REVISION,
    "lease": commands.CompareTarget.LEASE,
}
_LEASE_ID_DIGITS: Final = 19


def parse_key_path(raw_untrusted: str) -> bytes:
    """Decode and validate a percent-encoded key. Raises `HttpError` or `KeyValueStoreError`."""
    key = unquote(raw_untrusted)
    validate_key(key)
    return key


def parse_lease_id(text: str) -> int:
    """Parse the lease ID in a path. Raises `HttpError` 400 if it is invalid."""
    is_decimal = text.isascii() and text.isdigit() and len(text) <= _LEASE_ID_DIGITS
    if not is_decimal or int(text) == 0:
        raise HttpError(400, "invalid_request", "the lease ID must be a positive integer")
    return int(text)


def build_txn(body: TxnBody) -> commands.KvTxn:
    """Convert a request body to a transaction command. Raises `KeyValueStoreError.InvalidRequest`."""
    success = tuple(map(_build_operation, body.success))
    failure = tuple(map(_build_operation, body.failure))
    comparisons = tuple(map(_build_comparison, body.compare))
    return commands.KvTxn(comparisons, success, failure)


def _build_comparison(body: CompareBody) -> commands.Compare:
    names = ("value", *_NUMERIC_TARGETS, "exists")
    targets = [name for name in names if getattr(body, name) is not None]
    if len(targets) != 1:
        raise KeyValueStoreError.InvalidRequest(f"a comparison must have exactly one of {', '.join(names)}")
    comparison = _COMPARISONS[body.is_]
    if body.value is not None:
        return commands.Compare(body.key, commands.CompareTarget.VALUE, comparison, value=body.value)
    name = targets[0]
    value = getattr(body, name)
    if name != "exists":
        return commands.Compare(body.key, _NUMERIC_TARGETS[name], comparison, value)
    if body.is_ != "=":
        raise KeyValueStoreError.InvalidRequest("exists can only be compared with =")
    # A key exists if its version is greater than 0.
    comparison = commands.Comparison.GREATER if value else commands.Comparison.EQUAL
    return commands.Compare(body.key, commands.CompareTarget.VERSION, comparison, number=0)


def _build_operation(body: OpBody) -> commands.TxnOp:
    if body.op == "put":
        if body.value is None:
            raise KeyValueStoreError.InvalidRequest("a put operation requires a value")
        return commands.TxnPut(body.key, body.value, body.lease)
    if body.value is not None or body.lease:
        raise KeyValueStoreError.InvalidRequest("only a put operation can have a value or a lease")
    return commands.TxnGet(body.key) if body.op == "get" else commands.TxnDelete(body.key)
