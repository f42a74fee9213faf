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
    """A blocking key-value client for a cluster. It takes the same arguments as `Client`.

    Use it as a context manager::

        with SyncClient(["http://127.0.0.1:8080"]) as client:
            client.kv_put(b"key", b"value")
    """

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
        """`timeout_ms` applies to a call including its retries. Raises `ConfigError` for an invalid
        address."""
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
        """Delete a key.

        Raises `ClientNotFound` if it doesn't exist, and `ClientCompareFailed` if it doesn't match `if_value`
        or `if_mod_revision`.
        """
    def get(self, key: bytes, consistency: str = "consistent", *, revision: int | None = None) -> KvEntry:
        """Return the entry for a key, optionally as of an earlier `revision`.

        `consistency` is `"consistent"` (linearizable), `"leader"` (linearizable, and served only by the
        leader) or `"stale"` (from the node's local replica). Raises `ClientNotFound` if the key doesn't
        exist.
        """
    def increment(self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Atomically add `delta` to a key whose value is a decimal integer, and return the new value."""
    def kv_batch(
        self,
        pairs: Iterable[tuple[bytes, bytes]] = (),
        deletes: Sequence[bytes] = (),
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Set the keys in `pairs` and delete the keys in `deletes`, atomically."""
    def kv_delete(
        self,
        key: bytes,
        *,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> KvWritten:
        """Delete a key.

        Raises `ClientNotFound` if it doesn't exist, and `ClientCompareFailed` if it doesn't match `if_value`
        or `if_mod_revision`.
        """
    def kv_delete_prefix(self, prefix: bytes) -> KvWritten:
        """Delete all keys with the given prefix. `changed` in the result is the number of deleted keys.

        A large range takes several requests, so the deletion as a whole is not atomic.
        """
    def kv_get(self, key: bytes, consistency: str = "consistent", *, revision: int | None = None) -> KvEntry:
        """Return the entry for a key, optionally as of an earlier `revision`.

        `consistency` is `"consistent"` (linearizable), `"leader"` (linearizable, and served only by the
        leader) or `"stale"` (from the node's local replica). Raises `ClientNotFound` if the key doesn't
        exist.
        """
    def kv_increment(
        self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None
    ) -> KvIncremented:
        """Atomically add `delta` to a key whose value is a decimal integer."""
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
        """Set a key. It is deleted when its `lease` ends or after `ttl_ms`, if you pass either.

        `if_value` and `if_mod_revision` make the write conditional: it raises `ClientCompareFailed` unless
        the key matches. Use `if_mod_revision=0` to require that the key doesn't exist.
        """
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
        """Return one page of the keys that have the given prefix and lie in the range [`start`, `end`).

        To get the next page, pass the `cursor` of the previous one. All pages are read at the same revision,
        so this raises `ClientCompacted` if that revision has been compacted in the meantime. Other keyword
        arguments are sent as additional parameters of `GET /v1/kv`.
        """
    def kv_txn(
        self,
        compares: Sequence[Mapping[str, Any]],
        success: Sequence[Mapping[str, Any]],
        failure: Sequence[Mapping[str, Any]] = (),
        *,
        idempotency_key: str | None = None,
    ) -> TxnResult:
        """Atomically run `success` if all comparisons are true, and `failure` otherwise.

        Build the comparisons with `compare`, and the operations with `op_get`, `op_put` and `op_delete`.
        """
    def kv_watch(
        self, prefix: bytes = b"", *, key: bytes | None = None, start: int | None = None
    ) -> Generator[Changes]:
        """Yield every change under `prefix`, or to a single `key`, exactly once and in order.

        The watch starts at revision `start`, or now if that is None. If a node fails or stops responding, the
        watch resumes on another node. Raises `ClientCompacted` if the nodes don't have the revision to resume
        from, and `ClientUnavailable` if no node responds for the client's `timeout_ms`.
        """
    def lease_get(self, lease: int, consistency: str = "consistent") -> LeaseInfo:
        """Return information about a lease. Raises `ClientNotFound` if it doesn't exist."""
    def lease_grant(self, ttl_ms: int, *, idempotency_key: str | None = None) -> LeaseInfo:
        """Create a lease that expires unless it is renewed within `ttl_ms`."""
    def lease_keep_alive(self, lease: int, *, timeout_ms: int | None = None) -> LeaseInfo:
        """Renew a lease. Raises `ClientNotFound` with code `lease_not_found` if it has already ended."""
    def lease_revoke(self, lease: int) -> KvWritten:
        """End a lease now, and delete the keys attached to it."""
    def leases(self, *, after: int = 0, consistency: str = "consistent") -> LeaseList:
        """Return one page of leases, starting after the lease ID `after`."""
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
        """Set a key. It is deleted when its `lease` ends or after `ttl_ms`, if you pass either.

        `if_value` and `if_mod_revision` make the write conditional: it raises `ClientCompareFailed` unless
        the key matches. Use `if_mod_revision=0` to require that the key doesn't exist.
        """
    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the client's event loop, and return its result or raise its exception."""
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
        """Return one page of the keys that have the given prefix and lie in the range [`start`, `end`).

        To get the next page, pass the `cursor` of the previous one. All pages are read at the same revision,
        so this raises `ClientCompacted` if that revision has been compacted in the meantime. Other keyword
        arguments are sent as additional parameters of `GET /v1/kv`.
        """
    def watch(self, prefix: bytes = b"", *, start: int | None = None) -> Iterator[Changes]:
        """Yield every change under the prefix, until the iterator or the client is closed."""

class Session:
    """A lease that is renewed in the background. Locks, elections and barriers need one.

    Use it as an context manager::

        with Session(client, ttl_ms=10_000) as session:
            with Lock(session, b"locks/a") as fencing_token:
                ...

    The event `lost` is set as soon as the lease may have expired: one TTL after the start of the last
    successful renewal. The program must then stop using anything that it acquired through the session.
    """

    lease: int
    lost: Event
    @property
    def valid(self) -> bool:
        """Whether the lease is guaranteed to be valid right now.

        Unlike `lost`, this reads the clock. It is therefore also accurate right after a suspended process
        resumes, before the background task has had a chance to set `lost`.
        """
    def __init__(self, client: SyncClient, ttl_ms: int) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None:
        """Revoke the lease. If no node responds, it is left to expire."""
    def abandon(self) -> None:
        """Stop renewing the lease without revoking it, as if this process had crashed."""

class Lock:
    """A distributed mutex. Use it as `with Lock(session, b"locks/a") as token:`.

    `token` is the fencing token. The lock is not reentrant: a task that acquires it twice deadlocks.
    """

    token: int
    def __init__(self, session: Session, name: bytes, value: bytes = b"") -> None: ...
    def __enter__(self) -> int: ...
    def __exit__(self, *_: object) -> None: ...
    def acquire(self) -> int:
        """Wait for the lock and return the fencing token.

        Raises `ClientUnavailable` with code `lease_not_found` if the session is lost while waiting.
        """
    def holder(self) -> KvEntry | None:
        """Return the key-value entry of the current holder, or None if the lock is free."""
    def release(self) -> None:
        """Release the lock. If no node responds, the session retries in the background until its lease
        ends."""

class Election:
    """Elects one leader at a time among several candidates. The leader publishes a value that all can
    read."""
    def __init__(self, session: Session, name: bytes) -> None: ...
    def campaign(self, value: bytes) -> int:
        """Wait to be elected, and return the term: a number that increases with every new leader."""
    def leader(self) -> KvEntry | None:
        """Return the leader's entry, or None if there is no leader. Its `create_revision` is the term."""
    def resign(self) -> None:
        """Give up leadership, or withdraw from the election if not yet elected."""

class Counter:
    """An integer that many clients can increment atomically."""
    def __init__(self, client: SyncClient, key: bytes) -> None: ...
    def add(self, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Add `delta` and return the new value.

        After `ClientOutcomeUnknown`, the addition may or may not have been applied. Pass an `idempotency_key`
        to make retrying safe.
        """
    def value(self) -> int:
        """Return the current value, or 0 if the counter doesn't exist yet."""

class Barrier:
    """Blocks its waiters until there are `parties` of them. A waiter whose session ends no longer counts.

    The barrier is reusable: after it has opened, it waits for another `parties` waiters.
    """
    def __init__(self, session: Session, name: bytes, parties: int) -> None: ...
    def wait(self) -> None:
        """Wait until the barrier opens. Raises the same errors as `Lock.acquire`."""
