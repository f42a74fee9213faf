"""The answers of the key-value routes: which fields of the types in `kv_types` each has."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aspen.operations import kv_types


def _answer(name: str, kind: type[msgspec.Struct], always: str, if_any: str = "", **types: Any) -> Any:
    """A type with the fields of `kind` that a route answers: those of `if_any` only where they aren't 0 or
    empty. `types` replace the types of fields. Clients read all such answers as `kind`."""
    known = {field.name: field for field in msgspec.structs.fields(kind)}
    fields: list[Any] = [(field, types.get(field, known[field].type)) for field in always.split()]
    fields += [(field, types.get(field, known[field].type), known[field].default) for field in if_any.split()]
    return msgspec.defstruct(name, fields, namespace={"__doc__": kind.__doc__})


ENTRY: Any = _answer("Entry", kv_types.KvEntry, "key value create_revision mod_revision version lease")
ENTRY_OF_SCAN: Any = _answer(
    "EntryOfScan", kv_types.KvEntry, "key create_revision mod_revision version lease", "value"
)
PAGE: Final = _answer(
    "Page", kv_types.KvScan, "more revision cursor", "entries count", entries=tuple[ENTRY_OF_SCAN, ...]
)
WRITTEN: Final = _answer("Written", kv_types.KvWritten, "revision changed", "lease")
RANGE_DELETED: Final = _answer("RangeDeleted", kv_types.KvWritten, "revision changed more")
INCREMENTED: Final = _answer("Incremented", kv_types.KvIncremented, "revision value")
OPERATION_RESULT: Any = _answer(
    "OperationResult", kv_types.TxnOutcome, "op", "changed entry", entry=ENTRY | None
)
TXN_ANSWER: Final = _answer(
    "TxnAnswer", kv_types.TxnResult, "revision succeeded results", results=tuple[OPERATION_RESULT, ...]
)
GRANTED: Final = _answer("Granted", kv_types.LeaseInfo, "lease ttl_ms revision")
REVOKED: Final = _answer("Revoked", kv_types.KvWritten, "lease changed revision")
LEASE_SHOWN: Any = _answer("LeaseShown", kv_types.LeaseInfo, "lease ttl_ms remaining_ms keys", "attached")
LEASE_PAGE: Final = _answer("LeasePage", kv_types.LeaseList, "leases more", leases=tuple[LEASE_SHOWN, ...])


class Renewed(msgspec.Struct):
    """Which of several leases exist."""

    renewed: list[int]
    revision: int


def fields_of(result: object, kind: type[msgspec.Struct]) -> dict[str, Any]:
    """The fields of a result that an answer of this kind has."""
    count = len(kind.__struct_fields__) - len(kind.__struct_defaults__)
    always, if_any = kind.__struct_fields__[:count], kind.__struct_fields__[count:]
    answer = {name: getattr(result, name) for name in always}
    return answer | {name: value for name in if_any if (value := getattr(result, name, None))}


def without_value(entry: kv_types.KvEntry) -> dict[str, Any]:
    return {name: getattr(entry, name) for name in ENTRY_OF_SCAN.__struct_fields__ if name != "value"}
