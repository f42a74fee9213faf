"""What requests to the key-value routes say: keys in paths, JSON bodies, query parameters, cursors."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Final

import msgspec

from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.server.request import Query, bad_query, unquote
from aspen.kv_types import CompareBody, OpBody, TxnBody
from aspen.limits import KV_KEY_BYTES
from aspen.operations import NUMBER_MAX, kv
from aspen.operations.kv import Cursor
from aspen.reading import UNDECODABLE
from aspen.state.kv import commands
from aspen.state.kv.reader import KvRange, under

RANGE: Final = frozenset(each.name for each in kv.RANGE)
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


# --- queries ------------------------------------------------------------------------------------


def one_key(key: bytes) -> KvRange:
    return KvRange(key, key + b"\0")


def range_of(query: Query) -> KvRange:
    """The keys that a query names: one `key`, the rest of a scan, those under `prefix`, or from `start` on
    and before `end`; with `after`, those that follow it."""
    if "key" in query:
        if RANGE & query.keys():
            raise bad_query("a key or a range, not both")
        return one_key(query["key"])
    if (cursor := cursor_of(query)) is not None:
        return KvRange(cursor.start, cursor.end, cursor.descending)
    descending = query.get("order") == "desc"
    after = query.get("after")
    if "start" not in query and "end" not in query:
        return under(query.get("prefix", b""), after=after, descending=descending)
    if "prefix" in query:
        raise bad_query("a prefix, or a start and an end, not both")
    start, end = query.get("start", b""), query.get("end")
    if after is not None and descending:
        end = after if end is None else min(end, after)
    elif after is not None:
        start = max(start, after + b"\0")
    return KvRange(start, end, descending)


def cursor_text(cursor: Cursor) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode().rstrip("=")


def cursor_of(query: Query) -> Cursor | None:
    """Raises `HttpError` 400 for a cursor that no scan returned, or with parameters that it contains."""
    given = query.get("cursor")
    if given is None:
        return None
    beside = query.keys() - {"cursor", "limit", "consistency", "min_revision"}
    if beside:
        raise bad_query(f"a cursor continues its scan, without {', '.join(sorted(beside))}")
    with suppress(ValueError, *UNDECODABLE):
        packed = base64.urlsafe_b64decode(given + b"=" * (-len(given) % 4))
        cursor = msgspec.msgpack.decode(packed, type=Cursor)
        longest = max(len(cursor.start), len(cursor.end or b""))
        if 0 <= cursor.revision <= NUMBER_MAX and longest <= KV_KEY_BYTES + 1:
            return cursor
    raise bad_query("not a cursor that a scan returned")
