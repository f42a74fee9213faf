"""Tests the Python client's `Semaphore` against a real node, also beside the locks of released clients."""

import asyncio
import os
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack

import pytest

from aspen.client import Client, Lock, Semaphore, Session
from aspen.errors import ClientError
from tests.support.real_node import real_node, url_of
from tests.support.releases import RELEASES
from tests.support.tiers import matrix
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

TTL_MS = 600_000
OLD_RELEASES = [release for release in RELEASES if release.level < 8]
"""The releases without semaphores. Their locks wait behind one, while newer locks report `limit_mismatch`."""
RELEASED_CONTENDER = """
import asyncio, sys
import aspen.client
from aspen.client import Client, Lock, Session

async def main():
    async with Client([sys.argv[1]]) as client, Session(client, 600_000) as session, Lock(session, b"jobs"):
        print((await client.kv_get(b"holders")).value.decode(), flush=True)
        sys.stdin.read()

assert aspen.client.__file__.startswith(sys.argv[2])
asyncio.run(main())
"""


@pytest.fixture
async def url(tmp_path):
    async with real_node(tmp_path) as node:
        yield url_of(node)


@pytest.fixture
async def session(url):
    async with Client([url]) as client, Session(client, TTL_MS) as session:
        yield session


async def wait_for_queue(session, length):
    async def has_length():
        return len((await session.client.kv_scan("jobs/")).entries) == length

    await eventually(has_length, f"the queue has {length} places", 60)


async def test_any_release_admits_the_next_waiter(session):
    async with AsyncExitStack() as stack:
        semaphores = []
        acquired = []
        for number in range(6):
            own_session = await stack.enter_async_context(Session(session.client, TTL_MS))
            semaphores.append(Semaphore(own_session, "jobs", 3, str(number)))
            acquired.append(asyncio.create_task(semaphores[-1].acquire()))
            await wait_for_queue(session, number + 1)
        await asyncio.gather(*acquired[:3])
        for leaving, admitted in ((1, 3), (0, 4), (4, 5)):
            assert not any(task.done() for task in acquired[admitted:])
            await semaphores[leaving].release()
            assert await acquired[admitted] > acquired[admitted - 1].result()
        assert [entry.value for entry in await semaphores[0].holders()] == [b"2", b"3", b"5"]


async def test_tasks_can_share_a_semaphore(session):
    semaphore = Semaphore(session, "jobs", 2)
    await asyncio.gather(semaphore.acquire(), semaphore.acquire())
    waiter = asyncio.create_task(semaphore.acquire())
    await wait_for_queue(session, 3)
    await semaphore.release()
    await waiter
    with pytest.raises(TimeoutError):
        await semaphore.acquire(timeout_ms=0)
    await semaphore.release()
    await semaphore.acquire(timeout_ms=0)


@pytest.mark.parametrize(("held", "wanted"), [(1, 2), (2, 1), (3, 9_999)])
async def test_limit_can_change_only_while_nobody_holds_it(session, held, wanted):
    async with Semaphore(session, "jobs", held):
        with pytest.raises(ClientError, match=f"limit of {held}, but .* is {wanted}$") as raised:
            await Semaphore(session, "jobs", wanted).acquire()
        assert raised.value.code == "limit_mismatch"
    await Semaphore(session, "jobs", wanted).acquire(timeout_ms=0)


async def test_invalid_limits_are_rejected(session):
    for limit, error in ((0, ValueError), (10_000, ValueError), (2.5, TypeError), ("3", TypeError)):
        with pytest.raises(error, match="limit must be"):
            Semaphore(session, "jobs", limit)


@pytest.mark.slow
@pytest.mark.parametrize("release", matrix(OLD_RELEASES, in_ci=[OLD_RELEASES[0], OLD_RELEASES[-1]]), ids=str)
async def test_lock_of_a_release_excludes_a_semaphore(session, url, release):
    tree = await asyncio.to_thread(release.tree)
    semaphore = Semaphore(session, "jobs", 3)
    await semaphore.acquire()
    await session.client.kv_put("holders", "1")
    command = (sys.executable, "-c", RELEASED_CONTENDER, url, tree)
    environment = os.environ | {"PYTHONPATH": str(tree)}
    old = await asyncio.create_subprocess_exec(*command, cwd=tree, env=environment, stdin=PIPE, stdout=PIPE)
    try:
        await wait_for_queue(session, 2)
        with pytest.raises(TimeoutError):  # There is room, but the lock is next.
            await semaphore.acquire(timeout_ms=0)
        await session.client.kv_put("holders", "0")
        await semaphore.release()
        assert await old.stdout.readline() == b"0\n"
        with pytest.raises(ClientError, match="held with a limit of 1"):
            await semaphore.acquire()
        with pytest.raises(TimeoutError):
            await Lock(session, "jobs").acquire(timeout_ms=0)
    finally:
        old.kill()
        await old.communicate()
