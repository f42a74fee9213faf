"""Response types of the key-value routes.

Clients decode responses into the general types of `aspen.operations.kv_types`, but each route returns only
some of their fields. The types here declare exactly which fields a route returns.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aspen.operations import kv_types

_ENTRY_OVERHEAD_BYTES: Final = 100
"""The size of the field names and numbers of an entry in JSON."""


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


ENTRY: Any = _response_type("Entry", kv_types.KvEntry, "key value create_revision mod_revision version lease")
SCAN_ENTRY: Any = _response_type(
    "EntryOfScan", kv_types.KvEntry, "key create_revision mod_revision version lease", "value"
)
PAGE: Final = _response_type(
    "Page", kv_types.KvScan, "more revision cursor", "entries count", entries=tuple[SCAN_ENTRY, ...]
)
WRITTEN: Final = _response_type("Written", kv_types.KvWritten, "revision changed", "lease")
RANGE_DELETED: Final = _response_type("RangeDeleted", kv_types.KvWritten, "revision changed more")
INCREMENTED: Final = _response_type("Incremented", kv_types.KvIncremented, "revision value")
OPERATION_RESULT: Any = _response_type(
    "OperationResult", kv_types.TxnOutcome, "op", "changed entry", entry=ENTRY | None
)
TXN_RESPONSE: Final = _response_type(
    "TxnAnswer", kv_types.TxnResult, "revision succeeded results", results=tuple[OPERATION_RESULT, ...]
)
GRANTED: Final = _response_type("Granted", kv_types.LeaseInfo, "lease ttl_ms revision")
REVOKED: Final = _response_type("Revoked", kv_types.KvWritten, "lease changed revision")
LEASE_DETAILS: Any = _response_type(
    "LeaseShown", kv_types.LeaseInfo, "lease ttl_ms remaining_ms keys", "attached"
)
LEASE_PAGE: Final = _response_type(
    "LeasePage", kv_types.LeaseList, "leases more", leases=tuple[LEASE_DETAILS, ...]
)


class Renewed(msgspec.Struct):
    """The leases that still existed and were renewed."""

    renewed: list[int]
    revision: int


def select_fields(result: object, response_type: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the fields of `result` that `response_type` declares, omitting empty optional fields."""
    names = response_type.__struct_fields__
    # In a struct, the required fields precede the fields that have defaults.
    required_count = len(names) - len(response_type.__struct_defaults__)
    response = {name: getattr(result, name) for name in names[:required_count]}
    for name in names[required_count:]:
        if value := getattr(result, name, None):
            response[name] = value
    return response


def without_value(entry: kv_types.KvEntry) -> dict[str, Any]:
    return {name: getattr(entry, name) for name in SCAN_ENTRY.__struct_fields__ if name != "value"}


def estimated_bytes(entry: kv_types.KvEntry | None) -> int:
    """Return the approximate size of an entry in JSON, where base64 makes it a third larger."""
    return 0 if entry is None else (len(entry.key) + len(entry.value)) * 4 // 3 + _ENTRY_OVERHEAD_BYTES
