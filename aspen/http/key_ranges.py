"""The key range that a request's query selects. Both the routes and the permission check need it."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Final

import msgspec

from aspen.base.files import UNDECODABLE
from aspen.http.server.request import Query, bad_query
from aspen.limits import KV_KEY_BYTES
from aspen.operations import NUMBER_MAX, kv
from aspen.operations.kv import Cursor
from aspen.state.kv.reader import KvRange, under

RANGE: Final = frozenset(each.name for each in kv.RANGE)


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
