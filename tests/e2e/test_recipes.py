"""Locks, elections, barriers and sessions while holders and nodes are killed, stopped and delayed."""

import asyncio
import os
import signal
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from typing import NamedTuple

import pytest

from aspen.client import Barrier, Client, Election, Lock, Session
from aspen.errors import ClientUnavailable
from tests.support import SUPPORT
from tests.support.e2e.processes import end_with_parent
from tests.support.state.real_node import real_node, url_of

TTL_MS = 60_000


@pytest.fixture
async def client(tmp_path):
    """Of a node that has no keys of other tests."""
    async with real_node(tmp_path) as node, Client([url_of(node)]) as client:
        yield client


@pytest.fixture
async def session(client):
    async with Session(client, TTL_MS) as session:
        yield session


async def until_there_are(count: int, client: Client, prefix: bytes) -> None:
    async with asyncio.timeout(30):
        while (await client.kv_scan(prefix, count_only=True, limit=None)).count != count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


class Held(NamedTuple):
    """A moment in which a process certainly had something."""

    time: float
    what: str
    token: int
    pid: int


class Holders:
    """Processes that want the same things, and what they told."""

    def __init__(self) -> None:
        self.told: list[Held] = []
        self.processes: list[Process] = []
        self._news = asyncio.Condition()

    async def start(self, nodes: list[str]) -> Process:
        command = sys.executable, SUPPORT / "e2e/holder.py", *nodes
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, preexec_fn=end_with_parent)
        self.processes.append(process)
        return process

    async def listen(self, process: Process) -> None:
        async for line in process.stdout:
            what, token, moment = line.split()
            async with self._news:
                self.told.append(Held(float(moment), what.decode(), int(token), process.pid))
                self._news.notify_all()
        await process.wait()  # or its transport is left open, and warns in a later test

    async def next(self, what: str, wanted: Callable[[int], bool] = lambda _: True) -> int:
        """The process that has it next, of those that are wanted, by a token not seen before."""
        begun = len(self.told)
        known = {held.token for held in self.told if held.what == what}

        def found() -> list[int]:
            new = (held for held in self.told[begun:] if held.what == what and held.token not in known)
            return [held.pid for held in new if wanted(held.pid)]

        async with self._news, asyncio.timeout(60):
            await self._news.wait_for(found)
        return found()[0]


@pytest.mark.long
async def test_nobody_has_what_another_has_whoever_is_stopped_or_killed(cluster):
    nodes, holders = [node.addr for node in cluster], Holders()
    async with asyncio.TaskGroup() as group:
        for n in range(3):  # each speaks to another node first
            group.create_task(holders.listen(await holders.start(nodes[n:] + nodes[:n])))
        try:
            for process in holders.processes:
                await holders.next("lock", lambda pid, own=process.pid: pid == own)
            for what in ("lock", "office"):
                stopped = await holders.next(what)
                os.kill(stopped, signal.SIGSTOP)  # until its lease has ended and others have both
                for each in ("lock", "office"):
                    await holders.next(each, lambda pid, other=stopped: pid != other)
                os.kill(stopped, signal.SIGCONT)
                await holders.next(what, lambda pid, own=stopped: pid == own)
            late = await holders.next("lock")
            os.kill(late, signal.SIGSTOP)  # for a moment, in which its lease may live or end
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
        tokens = [held.token for held in sorted(holders.told) if held.what == what]
        assert tokens == sorted(tokens), "one had it again after another"
        assert len({(held.token, held.pid) for held in holders.told if held.what == what}) == len(set(tokens))


@pytest.mark.long
async def test_a_barrier_opens_to_as_many_as_it_is_for_each_time(cluster):
    came, addrs = [], [node.addr for node in cluster]
    leader = await asyncio.to_thread(cluster.leader)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(addrs)) for _ in range(2)]
        sessions = [await stack.enter_async_context(Session(client, 10_000)) for client in clients]

        async def walk(session: Session) -> None:
            for lap in range(6):
                came.append(lap)
                if came.count(3) == 1:
                    os.kill(leader.pid, signal.SIGSTOP)
                await Barrier(session, b"barrier", 4).wait()
                assert came.count(lap) == 4, "it opened before all had come"

        try:
            async with asyncio.timeout(60):
                await asyncio.gather(*(walk(session) for session in sessions * 2))
        finally:
            os.kill(leader.pid, signal.SIGCONT)


async def test_what_a_dead_session_had_passes_on_when_its_lease_ends(turn_clock, client, session):
    lives_until = time.monotonic() + 10  # at least
    async with Session(client, 10_000) as dying:
        token = await Lock(dying, b"dead/lock").acquire()
        term = await Election(dying, b"dead/office").campaign(b"one")
        second, third = (asyncio.create_task(Lock(session, b"dead/lock").acquire()) for _ in range(2))
        candidate = asyncio.create_task(Election(session, b"dead/office").campaign(b"two"))
        parties = [asyncio.create_task(Barrier(one, b"dead/barrier", 3).wait()) for one in (dying, session)]
        await until_there_are(7, client, b"dead/")
        assert (await Election(session, b"dead/office").leader())[1:3] == (b"one", term)
        await dying.abandon()
        holder = await Lock(session, b"dead/lock").holder()
        assert holder.lease == dying.lease or time.monotonic() >= lives_until
        while not candidate.done() and time.monotonic() < lives_until + 1:
            turn_clock(0.2)
            await client.kv_scan(b"dead/")  # the node has its turn
        assert await asyncio.wait_for(candidate, 30) > term
        assert time.monotonic() >= lives_until, "not while its lease may live"
        assert (await Election(session, b"dead/office").leader()).value == b"two"
        (held,), (waiting,) = await asyncio.wait((second, third), return_when=asyncio.FIRST_COMPLETED)
        assert (await Lock(session, b"dead/lock").holder()).create_revision == held.result() > token
        await Lock(session, b"dead/lock").release()
        assert await waiting > held.result()
        parties.append(asyncio.create_task(Barrier(session, b"dead/barrier", 3).wait()))
        await until_there_are(2, client, b"dead/barrier/at/")
        assert not (await asyncio.wait(parties, timeout=0.1))[0], "two living ones are not three"
        await asyncio.wait_for(asyncio.gather(*parties, Barrier(session, b"dead/barrier", 3).wait()), 30)


async def test_watches_take_no_connection_from_other_requests(client):
    async with AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(aclosing(client.kv_watch(b"many/"))) for _ in range(101)]
        await asyncio.gather(*map(anext, watches))
        await client.kv_put(b"many/a", b"")


async def test_tasks_of_one_session_have_a_lock_one_after_the_other(session):
    shared, seen = Lock(session, b"tasks"), []

    async def work(lock: Lock) -> None:
        async with lock as token:
            seen.append(token)
            seen.append((await lock.holder()).create_revision)

    await asyncio.gather(*(work(lock) for lock in (shared, shared, Lock(session, b"tasks"))))
    assert (seen[::2], len(seen)) == (seen[1::2], 6)
    assert seen[::2] == sorted(set(seen))
    first = await Election(session, b"tasks").campaign(b"first")
    second = asyncio.create_task(Election(session, b"tasks").campaign(b"second"))
    await Election(session, b"tasks").resign()  # it never stood
    assert (await Election(session, b"tasks").leader())[1:3] == (b"first", first)
    await Lock(session, b"tasks").release()  # whichever of the session's has it
    assert await second > first


async def test_a_session_that_is_not_there_holds_nothing(client):
    session = Session(client, TTL_MS)
    for wait in (Lock(session, b"none").acquire(), Barrier(session, b"none", 1).wait()):
        with pytest.raises(RuntimeError, match="context manager"):
            await wait
    async with session:
        await Lock(session, b"none").acquire()  # a release would let the next one in before the session ends
        waiting = asyncio.create_task(Lock(session, b"none").acquire())
        await until_there_are(2, client, b"none/")
    for wait in (waiting, Lock(session, b"none").acquire()):
        with pytest.raises(ClientUnavailable) as ended:
            await wait
        assert ended.value.code == "lease_not_found"
    assert (await client.kv_scan(b"none/")).entries == ()


async def test_whoever_waits_no_longer_leaves_the_line(client, session):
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
        assert await lock.holder() is None, "let go before its lease has ended"


async def test_keys_that_are_no_places_are_not_waited_for(client, session):
    await client.kv_put(b"jobs/config", b"x")
    await client.kv_put(b"jobs/%016x" % session.lease, b"brought back by an import", ttl_ms=60_000)
    assert await Election(session, b"jobs").leader() is None
    async with asyncio.timeout(30), Lock(session, b"jobs/a"), Lock(session, b"jobs"):
        pass


async def test_a_line_may_be_longer_than_a_page(client, session):
    lease = (await client.lease_grant(TTL_MS)).lease
    for start in range(1, 1_101, 100):
        places = [(b"long/%016x-%d" % (lease, n), b"") for n in range(start, start + 100)]
        await client.kv_batch(places, lease=lease)
    waiting = asyncio.create_task(Lock(session, b"long").acquire())
    await until_there_are(1_101, client, b"long/")
    assert not waiting.done()
    while (await client.lease_revoke(lease)).more:
        pass
    await asyncio.wait_for(waiting, 30)
