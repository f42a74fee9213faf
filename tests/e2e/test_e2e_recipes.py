"""Locks, elections, barriers and sessions while holders and nodes are killed, stopped and delayed."""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest
from cluster import Cluster
from processes import end_with_parent

from aspen.client import Barrier, Client, Election, Lock, Session
from aspen.errors import ClientOutcomeUnknown, ClientUnavailable

TTL_MS = 1_000


def addrs(cluster: Cluster) -> list[str]:
    return [node.addr for node in cluster]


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
        program = str(Path(__file__).with_name("holder.py"))
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, *nodes, stdout=PIPE, preexec_fn=end_with_parent
        )
        self.processes.append(process)
        return process

    async def listen(self, process: Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            what, token, time = line.split()
            async with self._news:
                self.told.append(Held(float(time), what.decode(), int(token), process.pid))
                self._news.notify_all()

    async def next(self, what: str, wanted: Callable[[int], bool] = lambda _: True) -> int:
        """The process that has it next, of those that are wanted, by a token not seen before."""
        begun = len(self.told)
        known = {held.token for held in self.told if held.what == what}

        def found() -> list[int]:
            return [
                held.pid
                for held in self.told[begun:]
                if held.what == what and held.token not in known and wanted(held.pid)
            ]

        async with self._news, asyncio.timeout(60):
            await self._news.wait_for(found)
        return found()[0]


async def test_nobody_has_what_another_has_whoever_is_stopped_or_killed(cluster):
    nodes = addrs(cluster)
    holders = Holders()
    async with asyncio.TaskGroup() as group:
        for n in range(3):  # each speaks to another node first
            group.create_task(holders.listen(await holders.start(nodes[n:] + nodes[:n])))
        try:
            for process in holders.processes:
                await holders.next("lock", lambda pid, own=process.pid: pid == own)  # type: ignore[misc]
            for what in ("lock", "office"):
                stopped = await holders.next(what)
                os.kill(stopped, signal.SIGSTOP)  # until its lease has ended and others have both
                for each in ("lock", "office"):
                    await holders.next(each, lambda pid, other=stopped: pid != other)  # type: ignore[misc]
                os.kill(stopped, signal.SIGCONT)
                await holders.next(what, lambda pid, own=stopped: pid == own)  # type: ignore[misc]
            late = await holders.next("lock")
            os.kill(late, signal.SIGSTOP)  # for a moment, in which its lease may live or end
            await holders.next("office", lambda pid: pid != late)
            os.kill(late, signal.SIGCONT)
            leader = await asyncio.to_thread(cluster.leader)
            for node in (next(node for node in cluster if node is not leader), leader):
                os.kill(node.pid, signal.SIGSTOP)
                try:
                    for what in ("lock", "office"):
                        await holders.next(what)
                finally:
                    os.kill(node.pid, signal.SIGCONT)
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
        assert all(one <= other for one, other in pairwise(tokens)), "one had it again after another"
        assert all(
            len({held.pid for held in holders.told if held[1:3] == (what, token)}) == 1
            for token in set(tokens)
        )
        print(f"{what}: {len(set(tokens))} holdings, {len(tokens)} moments")


async def test_a_barrier_opens_to_as_many_as_it_is_for_each_time(cluster):
    came: list[int] = []
    leader = await asyncio.to_thread(cluster.leader)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(addrs(cluster))) for _ in range(2)]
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


# --- one node, and an address that takes connections and says nothing ----------------------------


@asynccontextmanager
async def silent() -> AsyncIterator[str]:
    over = asyncio.Event()

    async def say_nothing(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await over.wait()
        writer.close()

    server = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        over.set()


async def test_a_client_leaves_a_node_that_falls_silent(single, monkeypatch):
    monkeypatch.setattr("aspen.limits.CLIENT_WATCH_SILENCE_MS", 200)
    async with silent() as hung, Client([hung, single.nodes[0].addr], timeout_ms=1_000) as client:
        with pytest.raises(ClientOutcomeUnknown):
            await client.kv_put(b"silent/a", b"lost")
        assert (await client.kv_put(b"silent/a", b"1")).changed == 1

        client._at = 0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.kv_put(b"silent/a", b"lost"), 0.1)
        assert (await client.kv_get(b"silent/a")).value == b"1", "whoever gives up on a node leaves it, too"

        client._at = 0
        lease = await client.lease_grant(TTL_MS, once="silent")
        client._at = 0
        assert (await client.lease_keep_alive(lease.lease)).ttl_ms == TTL_MS

        client._at = 0
        watch = client.kv_watch(b"silent/")
        assert (await anext(watch)).changes == ()
        await client.kv_put(b"silent/b", b"2")
        async for told in watch:
            if told.changes:
                assert [change.key for change in told.changes] == [b"silent/b"]
                break
        hearing = asyncio.ensure_future(anext(watch))
        client._nodes[1].end_streams()  # as when another request has found the node silent
        assert (await hearing).changes == ()
        await watch.aclose()

        client._at = 0
        async with Session(client, TTL_MS) as session:
            client._at = 0
            renewed = session._lives_until
            async with Lock(session, b"silent/lock"):
                client._at = 0
                while session._lives_until < renewed + TTL_MS / 1_000:
                    await client.kv_get(b"silent/a")
                assert session.valid


async def test_many_that_fail_at_once_all_go_to_the_other_node(single):
    async with silent() as hung, Client([hung, single.nodes[0].addr], timeout_ms=400) as client:
        await asyncio.gather(*(client.kv_put(b"k", b"") for _ in range(2)), return_exceptions=True)
        assert client._at == 1


async def test_watches_take_no_connection_from_other_requests(single):
    async with Client(addrs(single), timeout_ms=5_000) as client, AsyncExitStack() as stack:
        watches = [client.kv_watch(b"many/") for _ in range(101)]
        for watch in watches:
            stack.push_async_callback(watch.aclose)
        await asyncio.gather(*map(anext, watches))
        await client.kv_put(b"many/a", b"")


# --- what stands in a line ----------------------------------------------------------------------


async def test_tasks_of_one_session_have_a_lock_one_after_the_other(single):
    inside, tokens = 0, []
    async with Client(addrs(single)) as client, Session(client, TTL_MS) as session:
        shared = Lock(session, b"tasks")

        async def work(lock: Lock) -> None:
            nonlocal inside
            async with lock as token:
                inside += 1
                assert inside == 1
                tokens.append(token)
                holder = await lock.holder()
                assert holder is not None
                assert holder.create_revision == token
                inside -= 1

        await asyncio.gather(*(work(lock) for lock in (shared, shared, Lock(session, b"tasks"))))
        assert tokens == sorted(set(tokens))
        assert len(tokens) == 3
        first = await Election(session, b"tasks").campaign(b"first")
        second = asyncio.create_task(Election(session, b"tasks").campaign(b"second"))
        await Election(session, b"tasks").resign()  # it never stood
        leader = await Election(session, b"tasks").leader()
        assert leader is not None
        assert (leader.value, leader.create_revision) == (b"first", first)
        await Lock(session, b"tasks").release()  # whichever of the session's has it
        assert await second > first


async def test_a_session_that_is_not_there_holds_nothing(single):
    async with Client(addrs(single)) as client:
        session = Session(client, TTL_MS)
        for wait in (Lock(session, b"none").acquire(), Barrier(session, b"none", 1).wait()):
            with pytest.raises(RuntimeError, match="context manager"):
                await wait
        async with session, Lock(session, b"none"):
            waiting = asyncio.create_task(Lock(session, b"none").acquire())
            while len((await client.kv_scan(b"none/")).entries) < 2:
                pass
        with pytest.raises(ClientUnavailable) as ended:
            await waiting
        assert ended.value.code == "lease_not_found"
        with pytest.raises(ClientUnavailable):
            await Lock(session, b"none").acquire()
        assert (await client.kv_scan(b"none/")).entries == ()


async def test_whoever_waits_no_longer_leaves_the_line(single):
    async with (
        Client(addrs(single)) as client,
        Session(client, TTL_MS) as one,
        Session(client, TTL_MS) as two,
    ):
        async with Lock(one, b"patience"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(Lock(two, b"patience").acquire(), 0.2)
        async with asyncio.timeout(10), Lock(one, b"patience"):
            pass
        lock = Lock(two, b"patience")
        await lock.acquire()
        await two.abandon()
        await lock.release()
        assert await lock.holder() is None, "let go before its lease has ended"


async def test_keys_that_are_no_places_are_not_waited_for(single):
    async with Client(addrs(single)) as client, Session(client, 10_000) as session, asyncio.timeout(10):
        await client.kv_put(b"jobs/config", b"x")
        await client.kv_put(b"jobs/%016x" % session.lease, b"brought back by an import", ttl_ms=60_000)
        assert await Election(session, b"jobs").leader() is None
        async with Lock(session, b"jobs/a"), Lock(session, b"jobs"):
            pass


async def test_a_line_may_be_longer_than_a_page(single):
    async with Client(addrs(single)) as client, Session(client, 10_000) as session:
        lease = (await client.lease_grant(60_000)).lease
        places = [b"long/%016x-%d" % (lease, n) for n in range(1, 1_101)]
        for start in range(0, len(places), 100):
            await client.kv_batch([(place, b"") for place in places[start : start + 100]], lease=lease)
        waiting = asyncio.create_task(Lock(session, b"long").acquire())
        while not (await client.kv_scan(b"long/%016x" % session.lease)).entries:
            pass
        assert not waiting.done()
        while (await client.lease_revoke(lease)).more:
            pass
        async with asyncio.timeout(10):
            await waiting
