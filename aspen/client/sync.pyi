# Made by python scripts/pages.py.
from asyncio import Event
from collections.abc import Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Self, TypeVar

from aspen.client.calls import HttpAnswer, Query
from aspen.client.cluster import Client
from aspen.operations.kv_types import (
    Changes,
    KvEntry,
    KvIncremented,
    KvScan,
    KvWritten,
    LeaseInfo,
    LeaseList,
    TxnResult,
)

T = TypeVar("T")

class SyncClient:
    """`with SyncClient(["http://127.0.0.1:8080"]) as client: client.kv_put(b"k", b"v")`"""

    revision: int
    calls: Client
    def __init__(
        self,
        addrs: Sequence[str],
        *,
        token: str | None = None,
        timeout_ms: int = 10000,
        monotonic: bool = False,
    ) -> None:
        """`timeout_ms` covers a call with all its tries. Raises `ConfigError`."""
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...
    def call(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: bool = False,
        timeout_ms: int | None = None,
    ) -> HttpAnswer: ...
    def delete(
        self,
        key: bytes,
        *,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Raises `ClientNotFound` if there was no such key, `ClientCompareFailed` if it was another."""
    def get(self, key: bytes, consistency: str = "consistent", *, revision: int | None = None) -> KvEntry:
        """Raises `ClientNotFound` if there is no such key."""
    def increment(self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None) -> int: ...
    def kv_batch(
        self,
        pairs: Iterable[tuple[bytes, bytes]] = (),
        deletes: Sequence[bytes] = (),
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Set and delete keys, all or none."""
    def kv_delete(
        self,
        key: bytes,
        *,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Raises `ClientNotFound` if there was no such key, `ClientCompareFailed` if it was another."""
    def kv_delete_prefix(self, prefix: bytes) -> KvWritten:
        """Delete every key under the prefix, in as many commands as it takes; `changed` counts them all."""
    def kv_get(self, key: bytes, consistency: str = "consistent", *, revision: int | None = None) -> KvEntry:
        """Raises `ClientNotFound` if there is no such key."""
    def kv_increment(
        self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None
    ) -> KvIncremented:
        """Add to the decimal integer that the value is."""
    def kv_put(
        self,
        key: bytes,
        value: bytes,
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Set the key; with `if_value` or `if_mod_revision` (0: if it is absent), raises
        `ClientCompareFailed` if it is not as expected."""
    def kv_scan(
        self,
        prefix: bytes = b"",
        *,
        start: bytes | None = None,
        end: bytes | None = None,
        after: bytes | None = None,
        limit: int | None = 1000,
        cursor: str | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        count_only: bool = False,
        descending: bool = False,
        consistency: str = "consistent",
        **query: Any,
    ) -> KvScan:
        """One page of the keys that begin with `prefix`, from `start` on and before `end`. With the
        `cursor` of the page before, the next one, of the same moment; `ClientCompacted` if that is too
        long ago. `query` takes further parameters of `aspen.operations.kv.SCAN`."""
    def kv_txn(
        self,
        compares: Sequence[Mapping[str, Any]],
        success: Sequence[Mapping[str, Any]],
        failure: Sequence[Mapping[str, Any]] = (),
        *,
        idempotency_key: str | None = None,
    ) -> TxnResult:
        """If all comparisons hold, run `success`, else `failure`; see `compare` and `op_…`."""
    def kv_watch(
        self, prefix: bytes = b"", *, key: bytes | None = None, start: int | None = None
    ) -> Generator[Changes]:
        """Every change, once and in order. If a node fails or is silent, the watch continues at another. Ends
        with `ClientCompacted` if the nodes don't have its revision (any more), or when no node answers for
        `timeout_ms`."""
    def lease_get(self, lease: int, consistency: str = "consistent") -> LeaseInfo: ...
    def lease_grant(self, ttl_ms: int, *, idempotency_key: str | None = None) -> LeaseInfo: ...
    def lease_keep_alive(self, lease: int, *, timeout_ms: int | None = None) -> LeaseInfo:
        """Raises `ClientError` with code `lease_not_found` if it has ended."""
    def lease_revoke(self, lease: int) -> KvWritten: ...
    def leases(self, *, after: int = 0, consistency: str = "consistent") -> LeaseList: ...
    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Set the key; with `if_value` or `if_mod_revision` (0: if it is absent), raises
        `ClientCompareFailed` if it is not as expected."""
    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Wait for what an asynchronous call gives. Raises what it raises."""
    def scan(
        self,
        prefix: bytes = b"",
        *,
        start: bytes | None = None,
        end: bytes | None = None,
        after: bytes | None = None,
        limit: int | None = 1000,
        cursor: str | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        count_only: bool = False,
        descending: bool = False,
        consistency: str = "consistent",
        **query: Any,
    ) -> KvScan:
        """One page of the keys that begin with `prefix`, from `start` on and before `end`. With the
        `cursor` of the page before, the next one, of the same moment; `ClientCompacted` if that is too
        long ago. `query` takes further parameters of `aspen.operations.kv.SCAN`."""
    def watch(self, prefix: bytes = b"", *, start: int | None = None) -> Iterator[Changes]:
        """Every change under the prefix, for ever. Close the iterator, or the client, to end it."""

class Session:
    """A lease that is kept alive: `with Session(client, ttl_ms=10_000) as session:`.

    `lost` is set when the lease may have ended, counted from the start of the last successful renewal. The
    program must then give up what it holds under the session.
    """

    lease: int
    lost: Event
    @property
    def valid(self) -> bool:
        """Whether the session certainly holds at this moment what it held. When a stopped process continues,
        `lost` is set a moment later; this compares the clock."""
    def __init__(self, client: SyncClient, ttl_ms: int) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None:
        """Revoke the lease. If no node answers, it ends by itself."""
    def abandon(self) -> None:
        """Stop renewing the lease and send nothing more, as if this process had died."""

class Lock:
    """Mutual exclusion: `with Lock(session, b"locks/a") as token:`.

    `token` is the fencing token. Not reentrant: a task that asks for a lock it holds waits for itself.
    """

    token: int
    def __init__(self, session: Session, name: bytes, value: bytes = b"") -> None: ...
    def __enter__(self) -> int: ...
    def __exit__(self, *_: object) -> None: ...
    def acquire(self) -> int:
        """Wait for the lock; return the fencing token. Raises a kind of `ClientError`: `ClientUnavailable`
        with code `lease_not_found` if the session is lost meanwhile."""
    def holder(self) -> KvEntry | None:
        """The key of the holder; None if the lock is free."""
    def release(self) -> None:
        """Release the lock. While no node answers, the session keeps trying, until the lease ends."""

class Election:
    """Several candidates, one leader at a time. All can read the value that the leader campaigned with."""
    def __init__(self, session: Session, name: bytes) -> None: ...
    def campaign(self, value: bytes) -> int:
        """Wait to be elected; return the term, a number that grows with every leader."""
    def leader(self) -> KvEntry | None:
        """The leader's `value` and term (`create_revision`); None if there is no leader."""
    def resign(self) -> None: ...

class Counter:
    """A number that many clients add to."""
    def __init__(self, client: SyncClient, key: bytes) -> None: ...
    def add(self, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Return the sum. After `ClientOutcomeUnknown` without an idempotency key, `delta` may or may not be
        in it."""
    def value(self) -> int: ...

class Barrier:
    """Blocks until `parties` wait at it. One that dies while it waits doesn't count.

    Used again, it waits for as many anew.
    """
    def __init__(self, session: Session, name: bytes, parties: int) -> None: ...
    def wait(self) -> None:
        """Return when enough parties wait. Raises as `Lock.acquire` does."""
