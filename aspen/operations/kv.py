"""The operations of the key-value store: keys, transactions, watches and leases (`kv/routes.py`)."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from aspen import limits
from aspen.operations import (
    BINARY,
    CONSISTENCY,
    EVENT_STREAM,
    FRESHNESS,
    JSON,
    OCTETS,
    TEXT,
    Body,
    Operation,
    Parameter,
    PathParameter,
    Right,
    kv_types,
)

_ANSWERS: Final = "aspen.kv.responses:"
_REVISION: Final = {"Aspen-Revision": "The store's revision."}
_DONE: Final = _REVISION | {
    "Aspen-Replayed": "`true` if this repeats the answer to the first request with this idempotency key."
}

_KEY: Final = PathParameter(
    "key",
    f"The key: any bytes, percent-escaped, 1 to {limits.KV_KEY_BYTES}.",
    {"type": "string", "minLength": 1, "maxLength": limits.KV_KEY_BYTES},
    "aspen.kv.requests:key_of",
)
_LEASE: Final = PathParameter(
    "lease",
    "The lease.",
    {"type": "integer", "minimum": 1, "maximum": 10**18},
    "aspen.kv.requests:lease_of",
)
ONCE: Final = Parameter(
    "Idempotency-Key",
    "A request that is sent again with the same key within ten minutes is carried out once.",
    where="header",
    schema={"type": "string", "minLength": 1, "maxLength": 128, "pattern": "^[!-~]+$"},
)
_FRESH: Final = CONSISTENCY, Parameter("min_revision", "Wait until the replica has this revision.", int)
_AT: Final = Parameter("revision", "Read the state of this revision.", int)
_KEYS_ONLY: Final = Parameter("keys_only", "Leave values out.", bool)
_bound: Final = partial(Parameter, kind=bytes, most=limits.KV_KEY_BYTES)
RANGE: Final = (
    _bound("prefix", "Keys that begin with this."),
    _bound("start", "Keys from this one on; not with a prefix."),
    _bound("end", "Keys before this one; not with a prefix."),
)
_CONDITIONS: Final = (
    Parameter("if_value", "Only if the value is this.", bytes),
    Parameter("if_mod_revision", "Only if last modified at this revision; 0: if there is no such key.", int),
)

_RESERVED: Final = {403: "A key under `_system:`, or a page of another origin."}
_REUSED: Final = {409: "`request_reused`: the idempotency key stood for another request."}
_CONFLICTS: Final = _RESERVED | {
    409: "`compare_failed` (with `current`), or `request_reused`: the idempotency key stood for another.",
    404: "`lease_not_found`: there is no such lease.",
}
_COMPACTED: Final = {
    410: "`compacted`: that revision is no longer kept; `revision` is the oldest that is.",
    409: "`future_revision`: that revision does not exist yet.",
}
_NO_LEASE: Final = {404: "`lease_not_found`: never granted, expired or revoked."}

_read: Final = partial(Operation, tag="kv", right=Right.ANY_KEYS)
_write: Final = partial(_read, headers=_DONE, parameters=(ONCE,))
_write_key: Final = partial(_write, in_path=(_KEY,), right=Right.KEY)

GET: Final = _read(
    "GET /v1/kv/{key}",
    "Read a key",
    "The entry, or its bare value.",
    {JSON: _ANSWERS + "ENTRY", OCTETS: BINARY},
    {**_RESERVED, **_COMPACTED, 404: "There is no such key."},
    (*_FRESH, _AT),
    in_path=(_KEY,),
    right=Right.KEY,
    headers=_REVISION | FRESHNESS,
)
PUT: Final = _write_key(
    "PUT /v1/kv/{key}",
    "Set a key to the body",
    "Set.",
    _ANSWERS + "WRITTEN",
    _CONFLICTS,
    parameters=(
        *_CONDITIONS,
        Parameter("lease", "End the key with this lease.", int),
        Parameter(
            "ttl_ms",
            "End the key after so long, unless it is set again; 0: never.",
            int,
            0,
            limits.LEASE_TTL_MAX_MS,
        ),
        ONCE,
    ),
    body=Body({OCTETS: BINARY, "*/*": BINARY}, limits.KV_VALUE_BYTES, False, too_large="value_too_large"),
)
INCREMENT: Final = _write_key(
    "POST /v1/kv/{key}",
    "Add to the number that a key holds",
    "The sum.",
    _ANSWERS + "INCREMENTED",
    {**_RESERVED, 409: "`not_a_number`, or `request_reused`."},
    body=Body(kv_types.IncrementBody),
)
DELETE: Final = _write_key(
    "DELETE /v1/kv/{key}",
    "Delete a key",
    "Deleted, if it was there.",
    _ANSWERS + "WRITTEN",
    _CONFLICTS,
    parameters=(*_CONDITIONS, ONCE),
)


class Cursor(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Where a scan continues. It has every parameter of `SCAN` that holds for all pages."""

    revision: int
    start: bytes
    end: bytes | None
    descending: bool
    keys_only: bool
    count_only: bool


SCAN: Final = _read(
    "GET /v1/kv",
    "Scan a range, page by page",
    "A page.",
    _ANSWERS + "PAGE",
    _COMPACTED,
    (
        *_FRESH,
        _AT,
        *RANGE,
        _bound("after", "Only keys that come after this one in the order asked for."),
        Parameter("order", "Ascending or descending.", ("asc", "desc")),
        Parameter(
            "limit",
            f"Entries at most ({limits.KV_SCAN_DEFAULT} by default; {limits.KV_SCAN_MAX} at most, "
            f"{limits.KV_COUNT_MAX} if they are only counted).",
            bytes,
            schema={"type": "integer", "minimum": 1, "maximum": limits.KV_SCAN_MAX},
        ),
        _KEYS_ONLY,
        Parameter("count_only", "Only count.", bool),
        Parameter("cursor", "The cursor of the previous page, instead of the range.", bytes),
    ),
    right=Right.KEY_RANGE,
    headers=_REVISION | FRESHNESS,
)
BATCH: Final = _write(
    "POST /v1/kv",
    "Set and delete keys, all or none",
    "Done.",
    _ANSWERS + "WRITTEN",
    _CONFLICTS,
    body=Body(kv_types.BatchBody),
)
DELETE_RANGE: Final = _write(
    "DELETE /v1/kv",
    "Delete the first keys of a range",
    "Deleted; `more` if the range has more keys than one command deletes.",
    _ANSWERS + "RANGE_DELETED",
    _REUSED,
    parameters=(*RANGE, ONCE),
    right=Right.KEY_RANGE,
)
TXN: Final = _write(
    "POST /v1/txn",
    "Compare, then run one of two lists of operations",
    "Whether the comparisons held, and the results of the operations.",
    _ANSWERS + "TXN_ANSWER",
    _CONFLICTS,
    body=Body(kv_types.TxnBody),
)
WATCH: Final = _read(
    "GET /v1/watch",
    "Watch keys",
    "Events `changes`, `progress`, `end`.",
    {EVENT_STREAM: TEXT},
    _RESERVED | _COMPACTED,
    (
        *_FRESH,
        Parameter("key", "One key; not with a range.", bytes),
        *RANGE,
        Parameter("from", "The first revision to report; by default the next one.", int),
        _KEYS_ONLY,
        Parameter("Last-Event-ID", "Continue after this revision.", int, where="header"),
    ),
    right=Right.KEY_RANGE,
)

LEASES: Final = _read(
    "GET /v1/leases",
    "List leases",
    "In the order of their grants.",
    _ANSWERS + "LEASE_PAGE",
    {409: "`future_revision`: `min_revision` is not known here."},
    (
        *_FRESH,
        Parameter("after", "Only leases granted after this one.", int, default=0),
        Parameter("limit", "Leases at most.", int, 1, limits.KV_SCAN_MAX, limits.KV_SCAN_DEFAULT),
    ),
)
GRANT: Final = _write(
    "POST /v1/leases",
    "Grant a lease",
    "The lease.",
    _ANSWERS + "GRANTED",
    _REUSED,
    body=Body(kv_types.LeaseBody, limits.HTTP_CONTROL_BYTES),
)
LEASE: Final = _read(
    "GET /v1/leases/{lease}",
    "Read a lease",
    "The lease and its first keys.",
    _ANSWERS + "LEASE_SHOWN",
    _NO_LEASE | {409: "`future_revision`, or `request_reused`."},
    _FRESH,
    in_path=(_LEASE,),
)
KEEP_ALIVE: Final = _write(
    "POST /v1/leases/{lease}",
    "Keep a lease alive",
    "Its time to live starts anew.",
    _ANSWERS + "GRANTED",
    _NO_LEASE | _REUSED,
    in_path=(_LEASE,),
    repeatable=True,
)
REVOKE: Final = _write(
    "DELETE /v1/leases/{lease}",
    "Revoke a lease",
    "The lease has ended; `changed` of its keys were deleted at once.",
    _ANSWERS + "REVOKED",
    _NO_LEASE | _REUSED,
    in_path=(_LEASE,),
)
KEEP_SEVERAL_ALIVE: Final = _write(
    "POST /v1/leases/keepalive",
    "Keep several leases alive",
    "Those that exist.",
    _ANSWERS + "Renewed",
    _NO_LEASE | _REUSED,
    body=Body(kv_types.LeasesBody, limits.HTTP_CONTROL_BYTES),
)
