"""Declares the key-value operations: keys, transactions, watches and leases. `kv/routes.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from aspen.base import limits
from aspen.operations import (
    BINARY,
    CONSISTENCY,
    END_IF_STALLED,
    EVENT_STREAM,
    FRESHNESS,
    JSON,
    OCTETS,
    SIZED_BY_HANDLER,
    TEXT,
    Body,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
    idempotency,
    kv_responses,
    kv_types,
)

_REVISION: Final = {"Aspen-Revision": "The revision of the key-value store."}
_WRITE_HEADERS: Final = _REVISION | idempotency.REPLAYED_HEADERS

KEY: Final = PathParameter(
    "key",
    f"The key: 1 to {limits.KV_KEY_BYTES} arbitrary bytes, percent-encoded.",
    schema={"type": "string", "minLength": 1, "maxLength": limits.KV_KEY_BYTES},
)
LEASE_ID: Final = PathParameter(
    "lease",
    "The lease ID.",
    schema={"type": "integer", "minimum": 1, "maximum": 10**18},
)
IDEMPOTENCY_KEY: Final = msgspec.structs.replace(
    idempotency.KEY,
    schema={"type": "string", "minLength": 1, "maxLength": 128, "pattern": "^[!-~]+$"},
)
_READ_PARAMETERS: Final = (
    CONSISTENCY,
    Parameter("min_revision", "Wait until the node's replica has reached this revision.", int),
)
_AT_REVISION: Final = Parameter("revision", "Read the data as of this revision.", int)
_KEYS_ONLY: Final = Parameter("keys_only", "Omit the values.", bool)
_key_parameter: Final = partial(Parameter, kind=bytes, maximum=limits.KV_KEY_BYTES)
RANGE: Final = (
    _key_parameter("prefix", "Select the keys that start with this prefix."),
    _key_parameter("start", "The start of the range (inclusive). Can't be combined with `prefix`."),
    _key_parameter("end", "The end of the range (exclusive). Can't be combined with `prefix`."),
)
_CONDITIONS: Final = (
    Parameter("if_value", "Write only if the key currently has this value.", bytes),
    Parameter(
        "if_mod_revision",
        "Write only if the key was last modified at this revision. 0 requires that the key doesn't exist.",
        int,
    ),
)

_REQUEST_REUSED: Final = "`request_reused`: the idempotency key was already used for a different request."
_RESERVED: Final = {403: "The key is under the reserved prefix `_system:`, or the request is cross-origin."}
_REUSED: Final = {409: _REQUEST_REUSED}
_CONFLICTS: Final = _RESERVED | {
    409: f"`compare_failed`: a precondition failed, and `current` shows the key's state. {_REQUEST_REUSED}",
    404: "`lease_not_found`: the lease doesn't exist.",
}
_COMPACTED: Final = {
    410: "`compacted`: the requested revision has been compacted. `revision` is the oldest one available.",
    409: "`future_revision`: the requested revision doesn't exist yet.",
}
_NOT_REACHED: Final = {409: "`future_revision`: this node has not reached `min_revision`."}
_NO_LEASE: Final = {404: "`lease_not_found`: the lease has expired, was revoked, or never existed."}

_read: Final = partial(Operation, tag="kv", right=Permission.ANY_KEYS)
_write: Final = partial(
    _read, headers=_WRITE_HEADERS, parameters=(IDEMPOTENCY_KEY,), idempotency=Idempotency.KV
)
_write_key: Final = partial(_write, in_path=(KEY,), right=Permission.KEY)

GET: Final = _read(
    "GET /v1/kv/{key}",
    "Read a key",
    "The entry as JSON, or the raw value.",
    answer={JSON: kv_responses.Entry, OCTETS: BINARY},
    errors={**_RESERVED, **_COMPACTED, 404: "The key doesn't exist."},
    parameters=(*_READ_PARAMETERS, _AT_REVISION),
    in_path=(KEY,),
    right=Permission.KEY,
    headers=_REVISION | FRESHNESS,
    response_bytes=SIZED_BY_HANDLER,
)
PUT: Final = _write_key(
    "PUT /v1/kv/{key}",
    "Set a key's value to the request body",
    "The key was set.",
    answer=kv_responses.WRITTEN,
    errors=_CONFLICTS,
    parameters=(
        *_CONDITIONS,
        Parameter("lease", "Attach the key to this lease. The key is deleted when the lease ends.", int),
        Parameter(
            "ttl_ms",
            "Delete the key after this many milliseconds, unless it is set again. 0 means no expiry.",
            int,
            minimum=0,
            maximum=limits.LEASE_TTL_MAX_MS,
        ),
        IDEMPOTENCY_KEY,
    ),
    body=Body(
        {OCTETS: BINARY, "*/*": BINARY},
        max_bytes=limits.KV_VALUE_BYTES,
        required=False,
        too_large="value_too_large",
    ),
    response_bytes=SIZED_BY_HANDLER,
)
INCREMENT: Final = _write_key(
    "POST /v1/kv/{key}",
    "Atomically add to a key's integer value",
    "The new value.",
    answer=kv_responses.INCREMENTED,
    errors={**_RESERVED, 409: f"`not_a_number`: the current value is not an integer. {_REQUEST_REUSED}"},
    body=Body(kv_types.IncrementBody),
)
DELETE: Final = _write_key(
    "DELETE /v1/kv/{key}",
    "Delete a key",
    "The key was deleted, or didn't exist.",
    answer=kv_responses.WRITTEN,
    errors=_CONFLICTS,
    parameters=(*_CONDITIONS, IDEMPOTENCY_KEY),
    response_bytes=SIZED_BY_HANDLER,
)


class Cursor(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The position at which a scan resumes.

    The cursor also stores the options of the first `SCAN` request, so that they apply to all later pages.
    """

    revision: int
    start: bytes
    end: bytes | None
    descending: bool
    keys_only: bool
    count_only: bool


SCAN: Final = _read(
    "GET /v1/kv",
    "List a range of keys",
    "One page of entries.",
    answer=kv_responses.Page,
    errors=_COMPACTED,
    parameters=(
        *_READ_PARAMETERS,
        _AT_REVISION,
        *RANGE,
        _key_parameter("after", "Return only the keys that follow this key in the requested order."),
        Parameter("order", "The sort order: ascending or descending by key.", ("asc", "desc")),
        Parameter(
            "limit",
            f"The maximum number of entries. The default is {limits.KV_SCAN_DEFAULT}. It can be up to "
            f"{limits.KV_SCAN_MAX}, or up to {limits.KV_COUNT_MAX} with `count_only`.",
            bytes,
            schema={"type": "integer", "minimum": 1, "maximum": limits.KV_SCAN_MAX},
        ),
        _KEYS_ONLY,
        Parameter("count_only", "Return only the number of keys.", bool),
        Parameter("cursor", "Continue a scan. Send the previous page's cursor instead of a range.", bytes),
    ),
    right=Permission.KEY_RANGE,
    headers=_REVISION | FRESHNESS,
    response_bytes=SIZED_BY_HANDLER,
)
BATCH: Final = _write(
    "POST /v1/kv",
    "Set and delete several keys atomically",
    "All changes were applied.",
    answer=kv_responses.WRITTEN,
    errors=_CONFLICTS,
    body=Body(kv_types.BatchBody),
)
DELETE_RANGE: Final = _write(
    "DELETE /v1/kv",
    "Delete a range of keys",
    "The keys were deleted. `more` is true if the range was too large for one request, and keys remain.",
    answer=kv_responses.RANGE_DELETED,
    errors=_REUSED,
    parameters=(*RANGE, IDEMPOTENCY_KEY),
    right=Permission.KEY_RANGE,
)
TXN: Final = _write(
    "POST /v1/txn",
    "Run a transaction: the `success` operations if all comparisons hold, otherwise the `failure` operations",
    "The outcome of the comparisons, and the result of each operation.",
    answer=kv_responses.TxnAnswer,
    errors=_CONFLICTS,
    body=Body(kv_types.TxnBody),
    response_bytes=SIZED_BY_HANDLER,
)
WATCH: Final = _read(
    "GET /v1/watch",
    "Watch keys for changes",
    "A stream of server-sent events: `changes`, `progress` and `end`.",
    answer={EVENT_STREAM: TEXT},
    errors=_RESERVED | _COMPACTED,
    parameters=(
        *_READ_PARAMETERS,
        Parameter("key", "Watch a single key. Can't be combined with a range.", bytes),
        *RANGE,
        Parameter("from", "The first revision to report. The default is the next revision.", int),
        _KEYS_ONLY,
        Parameter("Last-Event-ID", "Resume the stream after this revision.", int, where="header"),
        END_IF_STALLED,
    ),
    right=Permission.KEY_RANGE,
    streams=True,
)

LEASES: Final = _read(
    "GET /v1/leases",
    "List leases",
    "One page of leases, in the order in which they were granted.",
    answer=kv_responses.LEASE_PAGE,
    errors=_NOT_REACHED,
    parameters=(
        *_READ_PARAMETERS,
        Parameter("after", "Return only the leases that were granted after this lease.", int, default=0),
        Parameter(
            "limit",
            "The maximum number of leases.",
            int,
            minimum=1,
            maximum=limits.KV_SCAN_MAX,
            default=limits.KV_SCAN_DEFAULT,
        ),
    ),
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
GRANT: Final = _write(
    "POST /v1/leases",
    "Grant a lease",
    "The new lease.",
    answer=kv_responses.GRANTED,
    errors=_REUSED,
    body=Body(kv_types.LeaseBody, max_bytes=limits.HTTP_CONTROL_BYTES),
)
LEASE: Final = _read(
    "GET /v1/leases/{lease}",
    "Read a lease",
    "The lease and its attached keys. If there are many keys, the list is truncated.",
    answer=kv_responses.LEASE_DETAILS,
    errors=_NO_LEASE | _NOT_REACHED,
    parameters=_READ_PARAMETERS,
    in_path=(LEASE_ID,),
    response_bytes=SIZED_BY_HANDLER,
)
KEEP_ALIVE: Final = _write(
    "POST /v1/leases/{lease}",
    "Renew a lease",
    "The lease was renewed for its full TTL.",
    answer=kv_responses.GRANTED,
    errors=_NO_LEASE | _REUSED,
    in_path=(LEASE_ID,),
    repeatable=True,
)
REVOKE: Final = _write(
    "DELETE /v1/leases/{lease}",
    "Revoke a lease",
    "The lease was revoked. `changed` is the number of its keys that were deleted immediately.",
    answer=kv_responses.REVOKED,
    errors=_NO_LEASE | _REUSED,
    in_path=(LEASE_ID,),
)
KEEP_ALIVE_BATCH: Final = _write(
    "POST /v1/leases/keepalive",
    "Renew several leases",
    "The leases that were renewed. Leases that don't exist are omitted.",
    answer=kv_responses.Renewed,
    errors=_NO_LEASE | _REUSED,
    body=Body(kv_types.LeasesBody, max_bytes=limits.HTTP_CONTROL_BYTES),
)
