"""Locks, elections, counters and barriers, made of keys, leases and watches.

A holder has a key with a lease (`Session`) that it keeps alive. If it dies or is cut off, the lease ends, the
key is deleted, and the next in the queue is the holder. The old one may not notice at once. So each holder
gets a *fencing token*, a number that grows with each holder: what the lock protects should refuse a token
smaller than one it has seen.

Each task has a key of its own, a *place* in a queue, which ends with the session's lease at the latest. The
queue is ordered by the create revisions of the keys. Each waiter watches the key before its own, so a
released lock wakes one waiter, not all. Places are put and deleted on conditions. So a request can be
repeated through other nodes, and a late copy of it can't affect a later place.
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
from aspen.client.calls import HttpAnswer, KvCalls, accepts_once, compare, op_delete, op_get, op_put
from aspen.limits import CLIENT_REQUEST_MS
from aspen.operations.kv_types import KvEntry

T = TypeVar("T")

_KEEP_ALIVES: Final = 3
"""How often a lease is renewed within its time to live."""
_PAUSES: Final = 20
"""How many pauses between tries fit into its time to live."""


class Repeating(KvCalls):
    """Calls that may be carried out twice, so that the client can repeat them at another node."""

    def __init__(self, client: KvCalls) -> None:
        self._client = client

    async def call(self, *request: Any, **options: Any) -> HttpAnswer:
        return await self._client.call(*request, **{**options, "repeat": True})


class Place:
    def __init__(self, queue: bytes, key: bytes, owner: object, value: bytes) -> None:
        self.queue = queue
        self.key = key
        self.owner: object = owner
        """The object that asked for it; None once it is being deleted."""
        self.value = value
        self.revision = 0
        """The revision that created the key; 0 if it may not exist."""
        self.held = False
        """Whether it is the first in its queue."""
        self.gone = asyncio.Event()


class Session:
    """A lease that is kept alive: `async with Session(client, ttl_ms=10_000) as session:`.

    `lost` is set when the lease may have ended, counted from the start of the last successful renewal. The
    program must then give up what it holds under the session.
    """

    def __init__(self, client: KvCalls, ttl_ms: int) -> None:
        self.client = client
        self.lease = 0
        self.lost = asyncio.Event()
        self.calls = Repeating(client)
        self.places: dict[bytes, Place] = {}
        """By key. A place stays here until its key is certainly deleted."""
        self._ttl_ms = ttl_ms
        self._lives_until = 0.0
        self._tasks = Tasks()
        self._limits: set[asyncio.Timeout] = set()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        self.lease = (await self.calls.lease_grant(self._ttl_ms)).lease
        if loop.time() - begun > self._ttl_ms / 1_000 / _KEEP_ALIVES:
            # A silent node took most of the time before another one granted the lease.
            begun = loop.time()
            await self.client.lease_keep_alive(self.lease)
        self._lives_until = begun + self._ttl_ms / 1_000
        self._tasks.start(self._keep_alive())
        return self

    async def __aexit__(self, *_: object) -> None:
        """Revoke the lease. If no node answers, it ends by itself."""
        await self.abandon()
        self._end()
        with suppress(errors.ClientError):
            await self.calls.lease_revoke(self.lease)

    async def abandon(self) -> None:
        """Stop renewing the lease and send nothing more, as if this process had died."""
        self.lost.set()
        await self._tasks.stop()

    @property
    def valid(self) -> bool:
        """Whether the session certainly holds at this moment what it held. When a stopped process continues,
        `lost` is set a moment later; this compares the clock."""
        return not self.lost.is_set() and time.monotonic() < self._lives_until

    # --- for the recipes ----------------------------------------------------------------------

    @asynccontextmanager
    async def while_alive(self) -> AsyncIterator[None]:
        """Ends the block with `ClientUnavailable`, code `lease_not_found`, when the session is lost."""
        if not self.lease:
            raise RuntimeError("use the session as an async context manager")
        if self.lost.is_set():
            raise session_lost()
        try:
            async with asyncio.timeout(None) as limit:
                self._limits.add(limit)
                try:
                    yield
                finally:
                    self._limits.discard(limit)
        except TimeoutError:
            if not self.lost.is_set():
                raise
            raise session_lost() from None
        except errors.ClientNotFound as error:
            if error.code != "lease_not_found":
                raise
            raise session_lost() from None

    async def take(self, queue: bytes, owner: object, value: bytes = b"") -> Place:
        """Put a key under the prefix `queue` that no other task of this session has."""
        first = queue + b"%016x" % self.lease
        for n in count():
            key = first + (b"-%d" % n if n else b"")
            if key in self.places:
                continue
            place = self.places[key] = Place(queue, key, owner, value)
            try:
                if await self._put(place):
                    return place
            except BaseException:
                self.leave(place)
                raise
            del self.places[key]
        raise AssertionError("count() has no end")

    def leave(self, place: Place) -> asyncio.Task[None]:
        """Delete its key in a background task."""
        place.owner = None
        return self._tasks.start(self._leave(place))

    async def retry(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Repeat `ask` until a node answers."""
        while True:
            try:
                return await ask()
            except (errors.ClientUnavailable, errors.ClientOutcomeUnknown, errors.ClientCompacted):
                await self._pause()

    async def scan(self, queue: bytes, *, keys_only: bool = True) -> tuple[list[KvEntry], int]:
        """The places of all sessions under `queue`, in the order of the queue, and their revision. Other keys
        there lack the lease that their name has."""
        # A place begins with a hexadecimal digit.
        page = await self.client.kv_scan(start=queue + b"0", end=queue + b"g", keys_only=keys_only)
        entries = list(page.entries)
        while page.cursor is not None:
            page = await self.client.kv_scan(cursor=page.cursor)
            entries += page.entries
        places = [entry for entry in entries if _is_place(entry, len(queue))]
        return sorted(places, key=lambda entry: entry.create_revision), page.revision

    async def wait_deleted(self, key: bytes, revision: int) -> None:
        """Return when a place that existed at that revision is deleted, or may be."""
        place = self.places.get(key)
        if place is not None:
            await place.gone.wait()  # tasks of one session need no watch
        else:
            await self.wait_changed(revision + 1, key=key)

    async def wait_changed(self, start: int, prefix: bytes = b"", *, key: bytes | None = None) -> None:
        """Return when there is a change from revision `start` on, or may be."""
        try:
            async with aclosing(self.client.kv_watch(prefix, key=key, start=start)) as watch:
                async for told in watch:
                    if told.changes:
                        return
        except errors.ClientCompacted:
            return
        except errors.ClientUnavailable:
            await self._pause()

    # The old names.
    patiently = retry
    living = while_alive
    gone = wait_deleted
    changed = wait_changed

    # --- in the background --------------------------------------------------------------------

    async def _put(self, place: Place) -> bool:
        """False if another program has put a key of that name."""
        put = op_put(place.key, place.value, self.lease)
        absent = compare(place.key, exists=False)
        done = await self.calls.kv_txn([absent], [put], [op_get(place.key)])
        entry = done.results[0].entry
        if entry is not None and entry.lease != self.lease:
            return False
        # If the key exists, an earlier copy of this request put it.
        place.revision = done.revision if entry is None else entry.create_revision
        return True

    async def _leave(self, place: Place) -> None:
        # Also deleted, with one try, after the session is lost: the lease may still live under a new leader.
        while place.held or not self.lost.is_set():
            try:
                # Its put may still be under way. A second one comes after it in the log.
                if not place.revision and not await self._put(place):
                    break
                same = compare(place.key, create_revision=place.revision)
                await self.calls.kv_txn([same], [op_delete(place.key)])
            except (errors.ClientUnavailable, errors.ClientOutcomeUnknown):
                if self.lost.is_set():
                    break
                await self._pause()
            except errors.ClientError:
                break  # refused, as its put was
            else:
                break
        self.places.pop(place.key, None)
        place.gone.set()

    async def _keep_alive(self) -> None:
        loop = asyncio.get_running_loop()
        ttl_s = self._ttl_ms / 1_000
        try:
            while True:
                async with asyncio.timeout_at(self._lives_until):
                    await asyncio.sleep(ttl_s / _KEEP_ALIVES)
                    begun = loop.time()
                    await self._renew()
                self._lives_until = begun + ttl_s
        except TimeoutError:
            pass
        finally:
            if not self.lost.is_set():  # not abandoned
                self.lost.set()
                self._end()

    async def _renew(self) -> None:
        while True:
            left_s = self._lives_until - asyncio.get_running_loop().time()
            try:
                await self.client.lease_keep_alive(self.lease, timeout_ms=max(int(left_s * 1_000), 1))
            except errors.ClientError as error:
                if error.code == "lease_not_found":
                    raise TimeoutError from None
                await self._pause()
            else:
                return

    async def _pause(self) -> None:
        await asyncio.sleep(self._ttl_ms / 1_000 / _PAUSES)

    def _end(self) -> None:
        """End all waits under this session."""
        now = asyncio.get_running_loop().time()
        while self._limits:
            self._limits.pop().reschedule(now)


def session_lost() -> errors.ClientUnavailable:
    return errors.ClientUnavailable(0, "lease_not_found", "the session was lost while it waited")


def _is_place(entry: KvEntry, start: int) -> bool:
    named_for, _, number = entry.key[start:].partition(b"-")
    return entry.lease != 0 and named_for == b"%016x" % entry.lease and (not number or number.isdigit())


class _Queue:
    """Tasks that wait for what only one can hold. Tasks that share a session queue like all others."""

    def __init__(self, session: Session, name: bytes) -> None:
        self._session = session
        self._prefix = name + b"/"
        self._asked = False

    async def _enter(self, value: bytes) -> int:
        """Wait in the queue; return the revision of this task's place when it is the first."""
        self._asked = True
        session = self._session
        async with session.while_alive():
            place = await session.take(self._prefix, self, value)
            try:
                while (before := await self._before(place)) is not None:
                    await session.wait_deleted(*before)
                if not session.valid:
                    raise session_lost()
            except BaseException:
                session.leave(place)
                raise
            place.held = True
            return place.revision

    async def _leave(self) -> None:
        """Leave the place that is held, or else the places that wait."""
        places = [
            place
            for place in self._session.places.values()
            # An object that never queued releases for all objects of its session.
            if place.queue == self._prefix and place.owner and (place.owner is self or not self._asked)
        ]
        leaving = [self._session.leave(place) for place in [p for p in places if p.held] or places]
        if leaving:
            await asyncio.wait(leaving, timeout=CLIENT_REQUEST_MS / 1_000)

    async def _first(self) -> KvEntry | None:
        queue, _ = await self._session.scan(self._prefix, keys_only=False)
        return queue[0] if queue else None

    async def _before(self, own: Place) -> tuple[bytes, int] | None:
        """The key before this one in the queue, and the revision at which that was so."""
        queue, revision = await self._session.retry(lambda: self._session.scan(self._prefix))
        if all(entry.create_revision != own.revision for entry in queue):
            raise session_lost()
        earlier = [entry.key for entry in queue if entry.create_revision < own.revision]
        return (earlier[-1], revision) if earlier else None


class Lock(_Queue):
    """Mutual exclusion: `async with Lock(session, b"locks/a") as token:`.

    `token` is the fencing token. Not reentrant: a task that asks for a lock it holds waits for itself.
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
        """Wait for the lock; return the fencing token. Raises a kind of `ClientError`: `ClientUnavailable`
        with code `lease_not_found` if the session is lost meanwhile."""
        self.token = await self._enter(self._value)
        return self.token

    async def release(self) -> None:
        """Release the lock. While no node answers, the session keeps trying, until the lease ends."""
        self.token = 0
        await self._leave()

    async def holder(self) -> KvEntry | None:
        """The key of the holder; None if the lock is free."""
        return await self._first()


class Election(_Queue):
    """Several candidates, one leader at a time. All can read the value that the leader campaigned with."""

    async def campaign(self, value: bytes) -> int:
        """Wait to be elected; return the term, a number that grows with every leader."""
        return await self._enter(value)

    async def resign(self) -> None:
        if self._asked:
            await self._leave()

    async def leader(self) -> KvEntry | None:
        """The leader's `value` and term (`create_revision`); None if there is no leader."""
        return await self._first()


class Counter:
    """A number that many clients add to."""

    def __init__(self, client: KvCalls, key: bytes) -> None:
        self._client = client
        self._key = key

    @accepts_once
    async def add(self, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Return the sum. After `ClientOutcomeUnknown` without an idempotency key, `delta` may or may not be
        in it."""
        return (await self._client.kv_increment(self._key, delta, idempotency_key=idempotency_key)).value

    async def value(self) -> int:
        try:
            return int((await self._client.kv_get(self._key)).value)
        except errors.ClientNotFound:
            return 0


class Barrier:
    """Blocks until `parties` wait at it. One that dies while it waits doesn't count.

    Used again, it waits for as many anew.
    """

    def __init__(self, session: Session, name: bytes, parties: int) -> None:
        self._session = session
        self._prefix = name + b"/"
        self._parties = parties

    async def wait(self) -> None:
        """Return when enough parties wait. Raises as `Lock.acquire` does."""
        session = self._session
        async with session.while_alive():
            place = await session.take(self._prefix + b"at/", self)
            try:
                while (seen := await session.retry(lambda: self._closed_at(place))) is not None:
                    await session.wait_changed(seen + 1, self._prefix)
            finally:
                session.leave(place)

    async def _closed_at(self, own: Place) -> int | None:
        """Open the barrier if enough parties wait. Return None if it is open to this one, else the revision
        at which it was closed."""
        session, key = self._session, self._prefix + b"open"
        arrivals, revision = await session.scan(self._prefix + b"at/")
        try:
            opened = (await session.client.kv_get(key, revision=revision)).mod_revision
        except errors.ClientNotFound:
            opened = 0
        if opened > own.revision:
            return None
        if sum(entry.create_revision > opened for entry in arrivals) >= self._parties:
            # It opens for all who came before. Another party may be doing the same: hence the condition.
            with suppress(errors.ClientCompareFailed):
                await session.calls.kv_put(key, b"", if_mod_revision=opened)
        return revision
