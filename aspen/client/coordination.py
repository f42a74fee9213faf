"""Distributed locks, leader election, counters and barriers, built on keys, leases and watches.

A `Session` keeps a lease alive, and every key that it creates is attached to that lease. If the process dies
or loses its connection, the lease expires, its keys are deleted, and the next waiter acquires the lock.

The previous holder may not notice immediately that it has lost the lock. Each holder therefore gets a
*fencing token*, a number that increases with every holder. The protected resource should reject a token lower
than the highest it has seen.

Locks and elections are queues. Each waiting task creates one key under the queue's prefix. That key is the
task's *place* in the queue, and places are ordered by the revision at which they were created. A waiter
watches only the place before its own, so releasing a lock wakes one waiter rather than all of them.

Places are created and deleted in conditional transactions. A request can therefore safely be retried on
another node, and a delayed duplicate can't affect a later place with the same key.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from itertools import count
from typing import Any, Final, Self, TypeVar

from aspen import errors
from aspen.base.tasks import Tasks
from aspen.client.calls import HttpResponse, KvCalls, accepts_once, compare, op_delete, op_get, op_put
from aspen.limits import CLIENT_REQUEST_MS
from aspen.operations.kv_types import KvEntry

T = TypeVar("T")

_RENEWALS_PER_TTL: Final = 3
"""How many times a lease is renewed within its TTL."""
_RETRIES_PER_TTL: Final = 20
"""The delay between retries is the lease's TTL divided by this number."""


class RetryableCalls(KvCalls):
    """Wraps a client and marks every request as safe to repeat, so that it can be retried on another node."""

    def __init__(self, client: KvCalls) -> None:
        self._client = client

    async def call(self, *request: Any, **options: Any) -> HttpResponse:
        return await self._client.call(*request, **{**options, "repeat": True})


class Place:
    """A task's position in a queue, represented by one key."""

    def __init__(self, queue: bytes, key: bytes, owner: object, value: bytes) -> None:
        self.queue = queue
        """The key prefix of the queue."""
        self.key = key
        self.owner: object = owner
        """The lock, election or barrier that created the place, or None once it is being deleted."""
        self.value = value
        self.revision = 0
        """The key's create revision. It is 0 until the key is known to have been created."""
        self.held = False
        """Whether the place has reached the front of its queue."""
        self.deleted = asyncio.Event()


class Session:
    """A lease that is renewed in the background. Locks, elections and barriers need one.

    Use it as an async context manager::

        async with Session(client, ttl_ms=10_000) as session:
            async with Lock(session, b"locks/a") as fencing_token:
                ...

    The event `lost` is set as soon as the lease may have expired, which is one TTL after the last successful
    renewal was sent. The program must then stop using anything that it acquired through the session.
    """

    def __init__(self, client: KvCalls, ttl_ms: int) -> None:
        self.client = client
        self.lease = 0
        self.lost = asyncio.Event()
        self.calls = RetryableCalls(client)
        """The same client, for requests that are safe to send twice."""
        self.places: dict[bytes, Place] = {}
        """This session's places, by key. A place is removed only when its key has definitely been deleted."""
        self._ttl_ms = ttl_ms
        self._expires_at = 0.0
        self._tasks = Tasks()
        self._timeouts: set[asyncio.Timeout] = set()
        """One timeout per running `while_alive` block. Expiring a timeout cancels its block."""

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        self.lease = (await self.calls.lease_grant(self._ttl_ms)).lease
        if loop.time() - started_at > self._ttl_ms / 1_000 / _RENEWALS_PER_TTL:
            # The grant was slow, probably because of a failover. Much of the TTL may already be used up, so
            # renew the lease right away.
            started_at = loop.time()
            await self.client.lease_keep_alive(self.lease)
        self._expires_at = started_at + self._ttl_ms / 1_000
        self._tasks.start(self._keep_alive())
        return self

    async def __aexit__(self, *_: object) -> None:
        """Revoke the lease. If no node responds, it is left to expire."""
        await self.abandon()
        self._interrupt_waits()
        with suppress(errors.ClientError):
            await self.calls.lease_revoke(self.lease)

    async def abandon(self) -> None:
        """Stop renewing the lease without revoking it, as if this process had crashed."""
        self.lost.set()
        await self._tasks.stop()

    @property
    def valid(self) -> bool:
        """Whether the lease is guaranteed to be valid right now.

        Unlike `lost`, this reads the clock. It is therefore also accurate right after a suspended process
        resumes, before the background task has had a chance to set `lost`.
        """
        return not self.lost.is_set() and time.monotonic() < self._expires_at

    # --- building blocks for locks, elections and barriers ------------------------------------

    @asynccontextmanager
    async def while_alive(self) -> AsyncIterator[None]:
        """Run a block only while the session is alive.

        If the session is lost, the block is cancelled and `ClientUnavailable` is raised with code
        `lease_not_found`.
        """
        if not self.lease:
            raise RuntimeError("use the session as an async context manager")
        if self.lost.is_set():
            raise _session_lost_error()
        try:
            async with asyncio.timeout(None) as timeout:
                self._timeouts.add(timeout)
                try:
                    yield
                finally:
                    self._timeouts.discard(timeout)
        except TimeoutError:
            if not self.lost.is_set():
                raise
            raise _session_lost_error() from None
        except errors.ClientNotFound as error:
            if error.code != "lease_not_found":
                raise
            raise _session_lost_error() from None

    async def take(self, queue: bytes, owner: object, value: bytes = b"") -> Place:
        """Join the queue with the key prefix `queue`, and return the new place.

        The key is named after the lease, with a numeric suffix if that name is already in use.
        """
        base_key = queue + b"%016x" % self.lease
        for attempt in count():
            key = base_key + (b"-%d" % attempt if attempt else b"")
            if key in self.places:
                continue
            place = Place(queue, key, owner, value)
            self.places[key] = place
            try:
                if await self._create_key(place):
                    return place
            except BaseException:
                self.leave(place)
                raise
            del self.places[key]
        raise AssertionError("unreachable: count() is infinite")

    def leave(self, place: Place) -> asyncio.Task[None]:
        """Give up a place. Return the background task that deletes its key."""
        place.owner = None
        return self._tasks.start(self._delete_key(place))

    async def retry(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Call the function `ask` until it succeeds, retrying while the cluster is unavailable."""
        while True:
            try:
                return await ask()
            except (errors.ClientUnavailable, errors.ClientOutcomeUnknown, errors.ClientCompacted):
                await self._wait_before_retry()

    async def scan(self, queue: bytes, *, keys_only: bool = True) -> tuple[list[KvEntry], int]:
        """Return the places of all sessions in a queue, in queue order, and the revision of the read.

        The key of a place is the prefix followed by its lease ID. Other keys under the prefix are skipped.
        """
        # The range covers all keys in which a hexadecimal digit (0 to f) follows the prefix.
        page = await self.client.kv_scan(start=queue + b"0", end=queue + b"g", keys_only=keys_only)
        entries = list(page.entries)
        while page.cursor is not None:
            page = await self.client.kv_scan(cursor=page.cursor)
            entries += page.entries
        places = [entry for entry in entries if _is_place(entry, len(queue))]
        return sorted(places, key=lambda entry: entry.create_revision), page.revision

    async def wait_deleted(self, key: bytes, revision: int) -> None:
        """Wait until the place `key`, which existed at `revision`, is deleted.

        This may return early, so the caller must check again.
        """
        place = self.places.get(key)
        if place is not None:
            await place.deleted.wait()  # the place belongs to this session, so no watch is needed
        else:
            await self.wait_changed(revision + 1, key=key)

    async def wait_changed(self, start: int, prefix: bytes = b"", *, key: bytes | None = None) -> None:
        """Wait for a change under `prefix`, or to a single `key`, at revision `start` or later.

        This may return early, so the caller must check again.
        """
        try:
            async with aclosing(self.client.kv_watch(prefix, key=key, start=start)) as watch:
                async for event in watch:
                    if event.changes:
                        return
        except errors.ClientCompacted:
            return
        except errors.ClientUnavailable:
            await self._wait_before_retry()

    # Aliases for backward compatibility.
    patiently = retry
    living = while_alive
    gone = wait_deleted
    changed = wait_changed

    # --- internals ----------------------------------------------------------------------------

    async def _create_key(self, place: Place) -> bool:
        """Create the key of a place. Return False if another program already has a key with that name."""
        put = op_put(place.key, place.value, self.lease)
        absent = compare(place.key, exists=False)
        result = await self.calls.kv_txn([absent], success=[put], failure=[op_get(place.key)])
        entry = result.results[0].entry  # This is None if the put ran, and the existing entry otherwise.
        if entry is not None and entry.lease != self.lease:
            return False
        # If the key already exists with our lease, an earlier attempt of this request created it.
        place.revision = result.revision if entry is None else entry.create_revision
        return True

    async def _delete_key(self, place: Place) -> None:
        # Normally, stop once the session is lost, because the key expires with the lease. If the place holds
        # the lock, still try once: a new Raft leader may have extended the lease, which would block waiters.
        while place.held or not self.lost.is_set():
            try:
                # If the create revision is unknown, the request that creates the key may still be in flight.
                # Repeat that request to settle its outcome and learn the revision.
                if not place.revision and not await self._create_key(place):
                    break  # The key belongs to another program.
                is_same_key = compare(place.key, create_revision=place.revision)
                await self.calls.kv_txn([is_same_key], success=[op_delete(place.key)])
            except (errors.ClientUnavailable, errors.ClientOutcomeUnknown):
                if self.lost.is_set():
                    break
                await self._wait_before_retry()
            except errors.ClientError:
                break  # The error is permanent. The put must have failed the same way, so there is no key.
            else:
                break
        self.places.pop(place.key, None)
        place.deleted.set()

    async def _keep_alive(self) -> None:
        loop = asyncio.get_running_loop()
        ttl_s = self._ttl_ms / 1_000
        try:
            while True:
                async with asyncio.timeout_at(self._expires_at):
                    await asyncio.sleep(ttl_s / _RENEWALS_PER_TTL)
                    started_at = loop.time()
                    await self._renew()
                self._expires_at = started_at + ttl_s
        except TimeoutError:
            pass  # The lease has expired, or may have.
        finally:
            if not self.lost.is_set():  # If `abandon` cancelled this task, `lost` is already set.
                self.lost.set()
                self._interrupt_waits()

    async def _renew(self) -> None:
        while True:
            remaining_s = self._expires_at - asyncio.get_running_loop().time()
            try:
                await self.client.lease_keep_alive(self.lease, timeout_ms=max(int(remaining_s * 1_000), 1))
            except errors.ClientError as error:
                if error.code == "lease_not_found":
                    raise TimeoutError from None  # `_keep_alive` treats this like a missed deadline.
                await self._wait_before_retry()
            else:
                return

    async def _wait_before_retry(self) -> None:
        await asyncio.sleep(self._ttl_ms / 1_000 / _RETRIES_PER_TTL)

    def _interrupt_waits(self) -> None:
        """Cancel every block that is running in `while_alive`."""
        now = asyncio.get_running_loop().time()
        while self._timeouts:
            self._timeouts.pop().reschedule(now)


def _session_lost_error() -> errors.ClientUnavailable:
    return errors.ClientUnavailable(0, "lease_not_found", "the session was lost while it waited")


def _is_place(entry: KvEntry, prefix_length: int) -> bool:
    """Return True if the key, after its prefix, is its lease ID in hexadecimal with an optional `-NUMBER`."""
    lease_hex, _, suffix = entry.key[prefix_length:].partition(b"-")
    return entry.lease != 0 and lease_hex == b"%016x" % entry.lease and (not suffix or suffix.isdigit())


class _Queue:
    """A fair queue for an exclusive resource. Tasks that share a session also exclude each other."""

    def __init__(self, session: Session, name: bytes) -> None:
        self._session = session
        self._prefix = name + b"/"
        self._has_queued = False

    async def _acquire(self, value: bytes) -> int:
        """Join the queue and wait to reach its front. Return the create revision of this task's place."""
        self._has_queued = True
        session = self._session
        async with session.while_alive():
            place = await session.take(self._prefix, self, value)
            try:
                while (predecessor := await self._find_predecessor(place)) is not None:
                    await session.wait_deleted(*predecessor)
                if not session.valid:
                    raise _session_lost_error()
            except BaseException:
                session.leave(place)
                raise
            place.held = True
            return place.revision

    async def _release(self) -> None:
        """Give up the held place or, if there is none, all places that are still waiting."""
        # If this lock or election object has never joined the queue, release the places that any other
        # object of the same session has in it.
        any_owner = not self._has_queued
        places = [
            place
            for place in self._session.places.values()
            if place.queue == self._prefix and place.owner and (any_owner or place.owner is self)
        ]
        held_places = [place for place in places if place.held]
        deletions = [self._session.leave(place) for place in held_places or places]
        if deletions:
            await asyncio.wait(deletions, timeout=CLIENT_REQUEST_MS / 1_000)

    async def _read_first_place(self) -> KvEntry | None:
        queue, _ = await self._session.scan(self._prefix, keys_only=False)
        return queue[0] if queue else None

    async def _find_predecessor(self, place: Place) -> tuple[bytes, int] | None:
        """Return the key directly before `place` and the revision of the read, or None if it is first."""
        queue, revision = await self._session.retry(lambda: self._session.scan(self._prefix))
        if all(entry.create_revision != place.revision for entry in queue):
            raise _session_lost_error()  # The place has been deleted along with its lease.
        earlier = [entry.key for entry in queue if entry.create_revision < place.revision]
        return (earlier[-1], revision) if earlier else None


class Lock(_Queue):
    """A distributed mutex. Use it as `async with Lock(session, b"locks/a") as token:`.

    `token` is the fencing token. The lock is not reentrant: a task that acquires it twice deadlocks.
    """

    def __init__(self, session: Session, name: bytes, value: bytes = b"") -> None:
        super().__init__(session, name)
        self._value = value
        self.token = 0

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        await self.release()

    async def acquire(self) -> int:
        """Wait for the lock and return the fencing token.

        Raises `ClientUnavailable` with code `lease_not_found` if the session is lost while waiting.
        """
        self.token = await self._acquire(self._value)
        return self.token

    async def release(self) -> None:
        """Release the lock.

        If no node responds, the session retries in the background until its lease ends.
        """
        self.token = 0
        await self._release()

    async def holder(self) -> KvEntry | None:
        """Return the key-value entry of the current holder, or None if the lock is free."""
        return await self._read_first_place()


class Election(_Queue):
    """Elects one leader at a time among several candidates.

    The leader publishes a value that every client can read.
    """

    async def campaign(self, value: bytes) -> int:
        """Wait to be elected, and return the term: a number that increases with every new leader."""
        return await self._acquire(value)

    async def resign(self) -> None:
        """Give up leadership, or withdraw from the election if not yet elected."""
        if self._has_queued:
            await self._release()

    async def leader(self) -> KvEntry | None:
        """Return the leader's entry, or None if there is no leader. Its `create_revision` is the term."""
        return await self._read_first_place()


class Counter:
    """An integer that many clients can increment atomically."""

    def __init__(self, client: KvCalls, key: bytes) -> None:
        self._client = client
        self._key = key

    @accepts_once
    async def add(self, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Add `delta` and return the new value.

        After `ClientOutcomeUnknown`, the addition may or may not have been applied. Pass an `idempotency_key`
        to make retrying safe.
        """
        return (await self._client.kv_increment(self._key, delta, idempotency_key=idempotency_key)).value

    async def value(self) -> int:
        """Return the current value, or 0 if the counter doesn't exist yet."""
        try:
            return int((await self._client.kv_get(self._key)).value)
        except errors.ClientNotFound:
            return 0


class Barrier:
    """Blocks its waiters until there are `parties` of them. A waiter whose session ends no longer counts.

    The barrier is reusable: after it has opened, it waits for another `parties` waiters.

    Waiters queue under `NAME/at/`. The barrier opens when a waiter writes the key `NAME/open`, which releases
    all waiters that joined the queue before that write.
    """

    def __init__(self, session: Session, name: bytes, parties: int) -> None:
        self._session = session
        self._prefix = name + b"/"
        self._parties = parties

    async def wait(self) -> None:
        """Wait until the barrier opens. Raises the same errors as `Lock.acquire`."""
        session = self._session
        async with session.while_alive():
            place = await session.take(self._prefix + b"at/", self)
            try:
                while (revision := await session.retry(lambda: self._try_pass(place))) is not None:
                    await session.wait_changed(revision + 1, self._prefix)
            finally:
                session.leave(place)

    async def _try_pass(self, place: Place) -> int | None:
        """Return None if the barrier has opened for `place`, or else a revision at which it was still closed.

        If enough parties are waiting, this also opens the barrier. It still returns a revision in that case,
        and the next call returns None.
        """
        session = self._session
        open_key = self._prefix + b"open"
        arrivals, revision = await session.scan(self._prefix + b"at/")
        try:
            opened_revision = (await session.client.kv_get(open_key, revision=revision)).mod_revision
        except errors.ClientNotFound:
            opened_revision = 0
        if opened_revision > place.revision:
            return None
        waiter_count = sum(entry.create_revision > opened_revision for entry in arrivals)
        if waiter_count >= self._parties:
            # The write is conditional because another party may be opening the barrier concurrently.
            with suppress(errors.ClientCompareFailed):
                await session.calls.kv_put(open_key, b"", if_mod_revision=opened_revision)
        return revision
