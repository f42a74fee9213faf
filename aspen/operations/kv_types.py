"""The JSON request and response bodies of `/v1/kv`, `/v1/txn`, `/v1/watch` and `/v1/leases`.

The server, `/openapi.json` and `aspen.client` all use these types. Bytes are encoded as base64 (RFC 4648 §4).
A field that is missing from a response takes its default value.
"""

from __future__ import annotations

from typing import Literal

import msgspec

# --- response bodies ----------------------------------------------------------------------------


class KvEntry(msgspec.Struct, frozen=True):
    """A key with its value and metadata."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    """The revision that created the key."""
    mod_revision: int = 0
    """The revision that last modified the key."""
    version: int = 0
    """The number of times the key has been set since it was created, starting at 1."""
    lease: int = 0
    """The lease that the key is attached to, or 0 for none."""


class KvScan(msgspec.Struct, frozen=True):
    """One page of a scan. If `more` is true, pass `cursor` to read the next page at the same revision."""

    entries: tuple[KvEntry, ...] = ()
    more: bool = False
    revision: int = 0
    cursor: str | None = None
    count: int = 0
    """The number of keys, if the scan was requested with `count_only`."""


class KvWritten(msgspec.Struct, frozen=True):
    """The result of a write."""

    revision: int = 0
    """The revision of the store after the write."""
    changed: int = 0
    """The number of keys that were set or deleted."""
    more: bool = False
    """True if a range was too large to delete in one request, and keys remain."""
    lease: int = 0
    """The lease that was created for `ttl_ms`, if any."""


class KvIncremented(msgspec.Struct, frozen=True):
    """The result of an increment: the store's revision and the key's new value."""

    revision: int
    value: int


class TxnOutcome(msgspec.Struct, frozen=True):
    """The result of one operation in a transaction. A get sets `entry`; a put or delete sets `changed`."""

    op: Literal["get", "put", "delete"]
    changed: int = 0
    entry: KvEntry | None = None


class TxnResult(msgspec.Struct, frozen=True):
    """The result of a transaction."""

    revision: int
    succeeded: bool
    """True if all comparisons held."""
    results: tuple[TxnOutcome, ...] = ()


class Change(msgspec.Struct, frozen=True):
    """A change to one key, as reported by a watch."""

    type: str
    """`put` or `delete`."""
    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class Changes(msgspec.Struct, frozen=True):
    """The changes made by one write.

    If `changes` is empty, this is a progress report: the watch has sent all changes up to `revision`.
    """

    revision: int
    changes: tuple[Change, ...] = ()
    stalled: str = ""
    """In a progress report, why the node isn't current and may lack later changes. Otherwise empty."""


class LeaseInfo(msgspec.Struct, frozen=True):
    """The state of a lease."""

    lease: int
    ttl_ms: int = 0
    remaining_ms: int = 0
    """The time until the lease expires, estimated with the responding node's clock."""
    keys: int = 0
    """The number of keys that are attached to the lease."""
    attached: tuple[bytes, ...] = ()
    """The attached keys. The list is truncated if there are many."""
    revision: int = 0


class LeaseList(msgspec.Struct, frozen=True):
    """One page of leases."""

    leases: tuple[LeaseInfo, ...] = ()
    more: bool = False


# --- request bodies -----------------------------------------------------------------------------


class PairBody(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes
    value: bytes


class BatchBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/kv`: pairs to set and keys to delete, in one atomic write."""

    pairs: list[PairBody] = []
    deletes: list[bytes] = []
    lease: int = 0
    ttl_ms: int = 0


class IncrementBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/kv/{key}`."""

    delta: int = 1


class LeaseBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/leases`."""

    ttl_ms: int


class LeasesBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /v1/leases/keepalive`."""

    leases: list[int]


class CompareBody(msgspec.Struct, forbid_unknown_fields=True):
    """A condition of a transaction. It compares the key's value, or one of its metadata fields, with the
    given value. The field `is` contains the comparison operator."""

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
    """The body of `POST /v1/txn`."""

    compare: list[CompareBody] = []
    success: list[OpBody] = []
    failure: list[OpBody] = []


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the exclusive end of the range of keys that start with `prefix`, or None if it is unbounded."""
    # Increment the last byte. A 0xff byte can't be incremented, so drop any trailing ones first.
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return None
    return stem[:-1] + bytes([stem[-1] + 1])
