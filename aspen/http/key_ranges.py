"""Parses the key range in a request's query string.

The key-value routes and the permission check share this parser, so that they agree on which keys are meant.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import KV_KEY_BYTES
from aspen.http.server.request import Query, bad_query
from aspen.operations import NUMBER_MAX, kv
from aspen.operations.kv import Cursor
from aspen.state.kv.reader import KvRange, prefix_range

RANGE: Final = frozenset(parameter.name for parameter in kv.RANGE)
"""The names of the query parameters that select a range."""


def single_key_range(key: bytes) -> KvRange:
    """Return the range that contains only `key`. Appending a zero byte gives the next possible key."""
    return KvRange(key, key + b"\0")


def parse_range(query: Query) -> KvRange:
    """Return the key range that a query selects.

    That is a single `key`, the remainder of a scan (`cursor`), all keys under a `prefix`, or the half-open
    interval from `start` to `end`. `after` skips keys up to and including its value, in scan order.
    """
    if "key" in query:
        if RANGE & query.keys():
            raise bad_query("specify either a key or a range, not both")
        return single_key_range(query["key"])
    if (cursor := parse_cursor(query)) is not None:
        return KvRange(cursor.start, cursor.end, cursor.descending)
    descending = query.get("order") == "desc"
    after = query.get("after")
    if "start" not in query and "end" not in query:
        return prefix_range(query.get("prefix", b""), after=after, descending=descending)
    if "prefix" in query:
        raise bad_query("specify either prefix or start and end, not both")
    start = query.get("start", b"")
    end = query.get("end")
    if after is not None and descending:
        end = after if end is None else min(end, after)
    elif after is not None:
        start = max(start, after + b"\0")
    return KvRange(start, end, descending)


def encode_cursor(cursor: Cursor) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode().rstrip("=")


def parse_cursor(query: Query) -> Cursor | None:
    """Decode the `cursor` parameter, if present.

    Raises `HttpError` 400 if the cursor is invalid or is combined with parameters that it already encodes.
    """
    encoded = query.get("cursor")
    if encoded is None:
        return None
    conflicting = query.keys() - {"cursor", "limit", "consistency", "min_revision"}
    if conflicting:
        raise bad_query(f"a cursor cannot be combined with {', '.join(sorted(conflicting))}")
    with suppress(ValueError, *DECODE_ERRORS):
        packed = base64.urlsafe_b64decode(encoded + b"=" * (-len(encoded) % 4))
        cursor = msgspec.msgpack.decode(packed, type=Cursor)
        longest = max(len(cursor.start), len(cursor.end or b""))
        # A bound can be one byte longer than a key (see `single_key_range`).
        if 0 <= cursor.revision <= NUMBER_MAX and longest <= KV_KEY_BYTES + 1:
            return cursor
    raise bad_query("not a valid cursor")
