"""Declares the operations on a folder of keys, that is, on all keys with a prefix. See `kv/folders.py`."""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Final

import msgspec

from aspen.base import limits
from aspen.base.text import bytes_to_json
from aspen.operations import CONSISTENCY, TEXT, Body, Idempotency, Operation, Parameter, Permission
from aspen.operations.kv_types import KvEntry

JSON_LINES: Final = "application/jsonl"
_Key = Annotated[bytes, msgspec.Meta(max_length=limits.KV_KEY_BYTES)]
_Revision = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class FolderKey(msgspec.Struct, frozen=True):
    key: bytes
    size: int
    """The size of the value, in bytes."""
    is_leased: bool
    has_conflict: bool
    """True if a key already exists where this key would be copied to."""


class FolderPreview(msgspec.Struct, frozen=True):
    """What a folder contains."""

    revision: int
    """Pass this to the export, copy or deletion to have it act on exactly these keys."""
    keys: int
    size: int
    """The total size of the values, in bytes."""
    leased: int
    """The number of keys that are attached to a lease."""
    conflicts: int
    """The number of keys for which a key already exists at the destination."""
    first_keys: tuple[FolderKey, ...]
    complete: bool
    """False if the folder is too large to count, so that the numbers are lower bounds."""


class FolderDelete(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: _Key
    revision: _Revision | None = None
    """Act on the keys as of this revision. The default is the current revision."""
    after: _Key | None = None
    """The `next_after` of the previous response. Send its `revision` too."""


class FolderCopy(FolderDelete, frozen=True, forbid_unknown_fields=True, kw_only=True):
    to: _Key
    """The prefix that replaces `prefix` in the copies."""
    overwrite: bool = False
    """True to replace the keys that already exist at the destination, instead of skipping them. A key that
    was written after `revision` is still skipped."""


class FolderChanged(msgspec.Struct, frozen=True):
    revision: int
    """The revision as of which the folder was read."""
    changed: int
    """The number of keys that were copied or deleted."""
    skipped: int
    """The number of keys that were left alone. A copy skips a key if its destination exists or its lease has
    ended, and a deletion skips a key that was written after `revision`."""
    next_after: bytes | None = None
    """If keys remain, repeat the request with this as `after`."""


async def run_steps[Request: FolderDelete](
    request: Request, step: Callable[[Request], Awaitable[FolderChanged]]
) -> FolderChanged:
    """Repeat a copy or deletion until it has handled the whole folder, and return the totals."""
    changed = 0
    skipped = 0
    while True:
        result = await step(request)
        changed += result.changed
        skipped += result.skipped
        if result.next_after is None:
            return FolderChanged(result.revision, changed, skipped)
        request = msgspec.structs.replace(request, revision=result.revision, after=result.next_after)


def export_line(entry: KvEntry, remaining_ms: int) -> bytes:
    """Return a key's line in an export. `remaining_ms` is the time that its lease has left, if it has one."""
    item: dict[str, object] = {**bytes_to_json("key", entry.key), **bytes_to_json("value", entry.value)}
    if entry.lease:
        item["ttl"] = max(1, math.ceil(remaining_ms / 1_000))  # 0 would mean no expiry.
    return json.dumps(item, ensure_ascii=False).encode() + b"\n"


_prefix: Final = partial(Parameter, kind=bytes, maximum=limits.KV_KEY_BYTES)
_PREFIX: Final = _prefix(
    "prefix", "The folder, such as `app/`. An empty prefix selects all keys.", required=True
)
_COMPACTED: Final = {
    410: "`compacted`: the revision has been compacted.",
    409: "`future_revision`: the revision doesn't exist yet.",
}
_CONTINUATION: Final = (
    f"One request handles at most {limits.KV_FOLDER_STEP_KEYS} keys, in several atomic writes. Repeat it "
    "until `next_after` is null."
)
_folder: Final = partial(Operation, tag="kv", right=Permission.ANY_KEYS, errors=_COMPACTED)

PREVIEW: Final = _folder(
    "GET /v1/folders/preview",
    "Show what exporting, copying or deleting a folder of keys would affect",
    "The number and size of the keys, and the first of them.",
    answer=FolderPreview,
    parameters=(_PREFIX, _prefix("to", "The destination, to preview a copy."), CONSISTENCY),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
EXPORT: Final = _folder(
    "GET /v1/folders/export",
    "Export a folder of keys",
    "One line for each key, in the format of `aspen kv import`. All keys are read at one revision.",
    answer={JSON_LINES: TEXT},
    parameters=(
        _PREFIX,
        Parameter("revision", "Export the keys as of this revision.", int),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_LISTING_BYTES,
    streams=True,
)
COPY: Final = _folder(
    "POST /v1/folders/copy",
    "Copy a folder of keys",
    "The keys were copied. A copy of a leased key is attached to the same lease.",
    answer=FolderChanged,
    body=Body(FolderCopy, max_bytes=limits.HTTP_CONTROL_BYTES),
    description=_CONTINUATION,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
DELETE: Final = _folder(
    "POST /v1/folders/delete",
    "Delete a folder of keys as it was at a revision",
    "The keys were deleted. Keys that were created or written after the revision remain.",
    answer=FolderChanged,
    body=Body(FolderDelete, max_bytes=limits.HTTP_CONTROL_BYTES),
    description=_CONTINUATION,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
