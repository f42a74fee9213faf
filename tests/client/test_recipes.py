"""Tests locks, elections, barriers and sessions while clients and nodes are killed, paused and delayed."""

import asyncio
import os
import signal
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import NamedTuple

import pytest

from aspen.client import Barrier, Client, Election, Lock, Session
from aspen.errors import ClientUnavailable
from tests.support.e2e.processes import end_with_parent
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

TTL_MS = 60_000


@pytest.fixture
async def client(tmp_path):
    """Yield a client of a new, empty node."""
    async with real_node(tmp_path) as node, Client([url_of(node)]) as client:
        yield client


@pytest.fixture
async def session(client):
    async with Session(client, TTL_MS) as session:
        yield session


async def wait_for_key_count(count: int, client: Client, prefix: bytes) -> None:
    async def has_count() -> bool:
        return (await client.kv_scan(prefix, count_only=True, limit=None)).count == count

    await eventually(has_count, f"{count} keys start with {prefix!r}", 30)


class Observation(NamedTuple):
    """A moment at which a process certainly held the lock or the leadership."""

    time: float
    what: str
    token: int
    pid: int


class Holders:
    """Processes that compete for one lock and one election, and the observations that they report."""

    def __init__(self) -> None:
        self.observations: list[Observation] = []
        self.processes: list[Process] = []
        self._news = asyncio.Condition()

    async def start(self, nodes: list[str]) -> Process:
        command = sys.executable, Path(__file__).with_name("holder.py"), *nodes
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, preexec_fn=end_with_parent)
        self.processes.append(process)
        return process

    async def listen(self, process: Process) -> None:
        async for line in process.stdout:
            what, token, moment = line.split()
            async with self._news:
                self.observations.append(Observation(float(moment), what.decode(), int(token), process.pid))
                self._news.notify_all()
        await process.wait()  # otherwise its transport stays open and warns in a later test

    async def next(self, what: str, accepts_pid: Callable[[int], bool] = lambda _: True) -> int:
        """Wait until an accepted process acquires `what` with a new fencing token, and return its PID."""
        first_new = len(self.observations)
        seen_tokens = {held.token for held in self.observations if held.what == what}

        def found() -> list[int]:
            new = (
                held
                for held in self.observations[first_new:]
                if held.what == what and held.token not in seen_tokens
            )
            return [held.pid for held in new if accepts_pid(held.pid)]

        async with self._news, asyncio.timeout(60):
            await self._news.wait_for(found)
        return found()[0]


async def test_mutual_exclusion_holds_under_pauses_and_kills(cluster):
    nodes = [node.addr for node in cluster]
    holders = Holders()
    async with asyncio.TaskGroup() as group:
        for n in range(3):  # each prefers a different node
            group.create_task(holders.listen(await holders.start(nodes[n:] + nodes[:n])))
        try:
            for process in holders.processes:
                await holders.next("lock", lambda pid, own=process.pid: pid == own)
            for what in ("lock", "office"):
                stopped = await holders.next(what)
                os.kill(stopped, signal.SIGSTOP)  # until its lease expires and others hold both
                for each in ("lock", "office"):
                    await holders.next(each, lambda pid, other=stopped: pid != other)
                os.kill(stopped, signal.SIGCONT)
                await holders.next(what, lambda pid, own=stopped: pid == own)
            late = await holders.next("lock")
            os.kill(late, signal.SIGSTOP)  # briefly, so that its lease may or may not expire
            await holders.next("office", lambda pid: pid != late)
            os.kill(late, signal.SIGCONT)
            leader = await asyncio.to_thread(cluster.leader)
            for node in (next(node for node in cluster if node is not leader), leader):
                with node.paused():
                    for what in ("lock", "office"):
                        await holders.next(what)
            await holders.next("lock")
            await asyncio.to_thread((await asyncio.to_thread(cluster.leader)).kill)
            await holders.next("office")
            killed = await holders.next("lock")
            os.kill(killed, signal.SIGKILL)
            await holders.next("lock", lambda pid: pid != killed)
        finally:
            for process in holders.processes:
                if process.returncode is None:
                    process.kill()
    for what in ("lock", "office"):
        tokens = [held.token for held in sorted(holders.observations) if held.what == what]
        assert tokens == sorted(tokens), "a fencing token went backwards"
        assert len({(held.token, held.pid) for held in holders.observations if held.what == what}) == len(
            set(tokens)
        )


async def test_barrier_releases_full_groups_only(cluster):
    arrivals = []
    addrs = [node.addr for node in cluster]
    leader = await asyncio.to_thread(cluster.leader)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(addrs)) for _ in range(2)]
        sessions = [await stack.enter_async_context(Session(client, 10_000)) for client in clients]

        async def walk(session: Session) -> None:
            for lap in range(6):
                arrivals.append(lap)
                if arrivals.count(3) == 1:
                    os.kill(leader.pid, signal.SIGSTOP)
                await Barrier(session, b"barrier", 4).wait()
                assert arrivals.count(lap) == 4, "the barrier opened early"

        try:
            async with asyncio.timeout(60):
                await asyncio.gather(*(walk(session) for session in sessions * 2))
        finally:
            os.kill(leader.pid, signal.SIGCONT)


async def test_dead_session_releases_its_holdings_when_its_lease_expires(turn_clock, client, session):
    lives_until = time.monotonic() + 10  # a lower bound
    async with Session(client, 10_000) as dying:
        token = await Lock(dying, b"dead/lock").acquire()
        term = await Election(dying, b"dead/office").campaign(b"one")
        second, third = (asyncio.create_task(Lock(session, b"dead/lock").acquire()) for _ in range(2))
        candidate = asyncio.create_task(Election(session, b"dead/office").campaign(b"two"))
        parties = [asyncio.create_task(Barrier(one, b"dead/barrier", 3).wait()) for one in (dying, session)]
        await wait_for_key_count(7, client, b"dead/")
        holder = await Election(session, b"dead/office").leader()
        assert (holder.value, holder.create_revision) == (b"one", term)
        await dying.abandon()
        holder = await Lock(session, b"dead/lock").holder()
        assert holder.lease == dying.lease or time.monotonic() >= lives_until
        while not candidate.done() and time.monotonic() < lives_until + 1:
            turn_clock(0.2)
            await client.kv_scan(b"dead/")  # yield to the node
        assert await asyncio.wait_for(candidate, 30) > term
        assert time.monotonic() >= lives_until, "leadership passed on before the lease expired"
        assert (await Election(session, b"dead/office").leader()).value == b"two"
        (held,), (waiting,) = await asyncio.wait((second, third), return_when=asyncio.FIRST_COMPLETED)
        assert (await Lock(session, b"dead/lock").holder()).create_revision == held.result() > token
        await Lock(session, b"dead/lock").release()
        assert await waiting > held.result()
        parties.append(asyncio.create_task(Barrier(session, b"dead/barrier", 3).wait()))
        await wait_for_key_count(2, client, b"dead/barrier/at/")
        assert not (await asyncio.wait(parties, timeout=0.1))[0], "the dead session must not count as a party"
        await asyncio.wait_for(asyncio.gather(*parties, Barrier(session, b"dead/barrier", 3).wait()), 30)


async def test_watches_do_not_exhaust_the_connection_pool(client):
    async with AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(aclosing(client.kv_watch(b"many/"))) for _ in range(101)]
        await asyncio.gather(*map(anext, watches))
        await client.kv_put(b"many/a", b"")


async def test_tasks_of_one_session_hold_a_lock_in_turn(session):
    shared = Lock(session, b"tasks")
    seen = []

    async def work(lock: Lock) -> None:
        async with lock as token:
            seen.append(token)
            seen.append((await lock.holder()).create_revision)

    await asyncio.gather(*(work(lock) for lock in (shared, shared, Lock(session, b"tasks"))))
    assert (seen[::2], len(seen)) == (seen[1::2], 6)
    assert seen[::2] == sorted(set(seen))
    first = await Election(session, b"tasks").campaign(b"first")
    second = asyncio.create_task(Election(session, b"tasks").campaign(b"second"))
    await Election(session, b"tasks").resign()  # a no-op, as this object never campaigned
    holder = await Election(session, b"tasks").leader()
    assert (holder.value, holder.create_revision) == (b"first", first)
    await Lock(session, b"tasks").release()  # releases it for whichever task of the session holds it
    assert await second > first


async def test_inactive_session_holds_nothing(client):
    session = Session(client, TTL_MS)
    for wait in (Lock(session, b"none").acquire(), Barrier(session, b"none", 1).wait()):
        with pytest.raises(RuntimeError, match="context manager"):
            await wait
    async with session:
        # Not released, or the waiter would acquire it before the session ends.
        await Lock(session, b"none").acquire()
        waiting = asyncio.create_task(Lock(session, b"none").acquire())
        await wait_for_key_count(2, client, b"none/")
    for wait in (waiting, Lock(session, b"none").acquire()):
        with pytest.raises(ClientUnavailable) as ended:
            await wait
        assert ended.value.code == "lease_not_found"
    assert (await client.kv_scan(b"none/")).entries == ()


async def test_cancelled_waiter_leaves_the_queue(client, session):
    async with Session(client, TTL_MS) as other:
        lock = Lock(other, b"patience")
        async with Lock(session, b"patience"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(lock.acquire(), 0.2)
        async with asyncio.timeout(30), Lock(session, b"patience"):
            pass
        await lock.acquire()
        await other.abandon()
        await lock.release()
        assert await lock.holder() is None, "the lock is released before the lease expires"


async def test_text_and_bytes_name_the_same_lock(session):
    async with Lock(session, "größe", "holder") as token:
        holder = await Lock(session, "größe".encode()).holder()
        assert (holder.value, holder.create_revision) == (b"holder", token)


@pytest.mark.parametrize("timeout_ms", [0, 50])
async def test_waits_time_out_and_leave_the_queue(client, session, timeout_ms):
    async with Lock(session, "busy"):
        for wait in (
            Lock(session, "busy").acquire(timeout_ms=timeout_ms),
            Lock(session, "busy", timeout_ms=timeout_ms).__aenter__(),
            Election(session, "busy").campaign("me", timeout_ms=timeout_ms),
            Barrier(session, "busy", 9).wait(timeout_ms=timeout_ms),
        ):
            with pytest.raises(TimeoutError, match=f"within {timeout_ms} ms"):
                await wait
        await wait_for_key_count(1, client, b"busy/")


async def test_zero_timeout_succeeds_without_contention(session):
    assert await Lock(session, "free").acquire(timeout_ms=0)
    await Barrier(session, "alone", 1).wait(timeout_ms=0)


async def test_holder_notices_that_its_key_was_deleted(client, session):
    lock = Lock(session, "fragile")
    await lock.acquire()
    lost = asyncio.create_task(lock.wait_lost())
    await client.kv_put(lock.key, "rewritten", lease=session.lease)
    assert not (await asyncio.wait([lost], timeout=0.1))[0]
    await client.kv_delete(lock.key)
    await asyncio.wait_for(lost, 30)


async def test_unrelated_keys_do_not_block_a_lock(client, session):
    await client.kv_put(b"jobs/config", b"x")
    await client.kv_put(b"jobs/%016x" % session.lease, b"brought back by an import", ttl_ms=60_000)
    assert await Election(session, b"jobs").leader() is None
    async with asyncio.timeout(30), Lock(session, b"jobs/a"), Lock(session, b"jobs"):
        pass


async def test_wait_queue_may_exceed_one_page(client, session):
    lease = (await client.lease_grant(TTL_MS)).lease
    for start in range(1, 1_101, 100):
        waiters = [(b"long/%016x-%d" % (lease, n), b"") for n in range(start, start + 100)]
        await client.kv_batch(waiters, lease=lease)
    waiting = asyncio.create_task(Lock(session, b"long").acquire())
    await wait_for_key_count(1_101, client, b"long/")
    assert not waiting.done()
    while (await client.lease_revoke(lease)).more:
        pass
    await asyncio.wait_for(waiting, 30)
