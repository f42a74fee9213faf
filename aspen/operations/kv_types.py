"""Keys, changes and leases as JSON: the bodies and answers of `/v1/kv`, `/v1/txn`, `/v1/watch`, `/v1/leases`.

Declared once: nodes read and write these types, `/openapi.json` describes them, `aspen.client` returns them.
Bytes are base64 (RFC 4648 §4). A field that an answer lacks has its default.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

# --- answers ------------------------------------------------------------------------------------


class KvEntry(msgspec.Struct, frozen=True, eq=False):
    """A key and its value. Entries of `aspen.api` were tuples in 0.1.0: they still equal them, and can be
    unpacked."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    """The revision that created the key."""
    mod_revision: int = 0
    """The revision that changed it last."""
    version: int = 0
    """Number of changes since the key was created, from 1."""
    lease: int = 0
    """The lease that the key ends with; 0 for none."""

    def __getitem__(self, at: int) -> Any:
        return msgspec.structs.astuple(self)[at]

    def __eq__(self, other: object) -> bool:
        values = msgspec.structs.astuple(other) if isinstance(other, KvEntry) else other
        return msgspec.structs.astuple(self) == values

    def __hash__(self) -> int:
        return hash(msgspec.structs.astuple(self))


class KvScan(msgspec.Struct, frozen=True):
    """One page of a scan. If there is `more`, `cursor` continues at the same revision."""

    entries: tuple[KvEntry, ...] = ()
    more: bool = False
    revision: int = 0
    cursor: str | None = None
    count: int = 0
    """Of a scan that only counts."""


class KvWritten(msgspec.Struct, frozen=True):
    """The store's revision after a write, and how many keys it set or deleted. `more`: the range has more
    keys than one command deletes. `lease`: created by `ttl_ms`."""

    revision: int = 0
    changed: int = 0
    more: bool = False
    lease: int = 0


class KvIncremented(msgspec.Struct, frozen=True):
    revision: int
    value: int


class TxnOutcome(msgspec.Struct, frozen=True):
    """The result of one operation of a transaction: `entry` of a get, `changed` of the others."""

    op: Literal["get", "put", "delete"]
    changed: int = 0
    entry: KvEntry | None = None


class TxnResult(msgspec.Struct, frozen=True):
    revision: int
    succeeded: bool
    """Whether all comparisons held."""
    results: tuple[TxnOutcome, ...] = ()


class Change(msgspec.Struct, frozen=True):
    """One change of one key."""

    type: str
    """`put` or `delete`."""
    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class Changes(msgspec.Struct, frozen=True):
    """All that one command changed. Without `changes` it only says that the watch has reached `revision`."""

    revision: int
    changes: tuple[Change, ...] = ()


class LeaseInfo(msgspec.Struct, frozen=True):
    """`remaining_ms` is an estimate by the answering node's clock. `attached` has the first of the `keys`."""

    lease: int
    ttl_ms: int = 0
    remaining_ms: int = 0
    keys: int = 0
    attached: tuple[bytes, ...] = ()
    revision: int = 0


class LeaseList(msgspec.Struct, frozen=True):
    leases: tuple[LeaseInfo, ...] = ()
    more: bool = False


# --- request bodies -----------------------------------------------------------------------------


class PairBody(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes
    value: bytes


class BatchBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/kv`: pairs to set and keys to delete, all or none."""

    pairs: list[PairBody] = []
    deletes: list[bytes] = []
    lease: int = 0
    ttl_ms: int = 0


class IncrementBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/kv/{key}`."""

    delta: int = 1


class LeaseBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/leases`."""

    ttl_ms: int


class LeasesBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/leases/keepalive`."""

    leases: list[int]


class CompareBody(msgspec.Struct, forbid_unknown_fields=True):
    """One condition: `is` one of = != < >, and what the value or a number of the key is compared with."""

    key: bytes
    is_: Literal["=", "!=", "<", ">"] = msgspec.field(default="=", name="is")
    value: bytes | None = None
    version: int | None = None
    create_revision: int | None = None
    mod_revision: int | None = None
    lease: int | None = None
    exists: bool | None = None


class OpBody(msgspec.Struct, forbid_unknown_fields=True):
    """One operation of a transaction."""

    op: Literal["get", "put", "delete"]
    key: bytes
    value: bytes | None = None
    lease: int = 0


class TxnBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of `POST /v1/txn`."""

    compare: list[CompareBody] = []
    success: list[OpBody] = []
    failure: list[OpBody] = []


def prefix_end(prefix: bytes) -> bytes | None:
    """The first key after all that begin with `prefix`, if there can be one."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes([head[-1] + 1]) if head else None
