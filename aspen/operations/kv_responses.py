"""Response types of the key-value routes.

Clients decode responses into the general types of `aspen.operations.kv_types`, but each route returns only
some of their fields. The types here declare exactly which fields a route returns. A handler either
constructs one of the classes, or has `aspen.kv.routes` copy the fields of a derived type from a result.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from aspen.operations import kv_types


def _response_type(
    name: str, base: type[msgspec.Struct], required: str, optional: str = "", **type_overrides: Any
) -> Any:
    """Define a struct with a subset of the fields of `base`.

    `required` and `optional` are space-separated field names. Responses omit an optional field if it is 0 or
    empty. Keyword arguments override the types of individual fields.
    """
    base_fields = {field.name: field for field in msgspec.structs.fields(base)}
    field_types = {field.name: field.type for field in base_fields.values()} | type_overrides
    fields: list[Any] = [(field, field_types[field]) for field in required.split()]
    fields += [(field, field_types[field], base_fields[field].default) for field in optional.split()]
    return msgspec.defstruct(name, fields, namespace={"__doc__": base.__doc__})


WRITTEN: Final = _response_type("Written", kv_types.KvWritten, "revision changed", "lease")
RANGE_DELETED: Final = _response_type("RangeDeleted", kv_types.KvWritten, "revision changed more")
INCREMENTED: Final = _response_type("Incremented", kv_types.KvIncremented, "revision value")
GRANTED: Final = _response_type("Granted", kv_types.LeaseInfo, "lease ttl_ms revision")
REVOKED: Final = _response_type("Revoked", kv_types.KvWritten, "lease changed revision")
LEASE_DETAILS: Any = _response_type(
    "LeaseShown", kv_types.LeaseInfo, "lease ttl_ms remaining_ms keys", "attached"
)
LEASE_PAGE: Final = _response_type(
    "LeasePage", kv_types.LeaseList, "leases more", leases=tuple[LEASE_DETAILS, ...]
)


class Entry(msgspec.Struct):
    """A key with its value and metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class EntryOfScan(msgspec.Struct, omit_defaults=True):
    """A key with its metadata. It has a value unless the scan was requested with `keys_only`."""

    key: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    value: bytes = b""


class Page(msgspec.Struct, kw_only=True):
    """One page of a scan. If `more` is true, pass `cursor` to read the next page at the same revision."""

    entries: tuple[EntryOfScan, ...] | UnsetType = UNSET
    count: int | UnsetType = UNSET
    more: bool
    revision: int
    cursor: str | None


class OperationResult(msgspec.Struct):
    """The result of one operation in a transaction. A get sets `entry`; a put or delete sets `changed`."""

    op: Literal["get", "put", "delete"]
    changed: int | UnsetType = UNSET
    entry: Entry | UnsetType | None = UNSET


class TxnAnswer(msgspec.Struct):
    """The result of a transaction."""

    revision: int
    succeeded: bool
    results: tuple[OperationResult, ...]


class WatchedChange(msgspec.Struct):
    """A deletion has only `mod_revision`. A put has all fields, except `value` with `keys_only`."""

    type: Literal["put", "delete"]
    key: bytes
    value: bytes | UnsetType = UNSET
    create_revision: int | UnsetType = UNSET
    mod_revision: int = 0
    version: int | UnsetType = UNSET
    lease: int | UnsetType = UNSET


class ChangesEvent(msgspec.Struct):
    revision: int
    changes: list[WatchedChange]


class ProgressEvent(msgspec.Struct, omit_defaults=True):
    revision: int
    last_contact_ms: int
    stalled: str = ""
    """Why the node isn't current. Absent if it is."""


class Renewed(msgspec.Struct):
    """The leases that still existed and were renewed."""

    renewed: list[int]
    revision: int
