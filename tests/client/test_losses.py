"""Holders of locks, semaphores and leaderships learn of a loss in the same way, and followers of a leader."""

import asyncio

import pytest

from aspen.client import Client, Election, Lock, Semaphore, Session
from aspen.errors import ClientError, ClientUnavailable

TTL_MS = 60_000


@pytest.fixture
async def client(empty_node):
    async with Client([empty_node.url]) as client:
        yield client


@pytest.fixture
async def session(client):
    async with Session(client, TTL_MS) as session:
        yield session


@pytest.fixture(params=["lock", "semaphore", "election"])
def contender(request, session):
    """Return an object that can be held, and the function that acquires it."""
    if request.param == "election":
        election = Election(session, "x")
        return election, lambda: election.campaign("me")
    lock = Lock(session, "x") if request.param == "lock" else Semaphore(session, "x", 2)
    return lock, lock.acquire


async def work_while_held(holder, first_step):
    async with holder.while_held():
        await first_step
        await asyncio.Event().wait()


async def test_holder_is_stopped_and_can_return(client, session, contender, caplog):
    holder, acquire = contender
    for _ in range(2):
        token = await acquire()
        assert (await client.kv_get(holder.key)).create_revision == token
        with pytest.raises(ClientUnavailable, match="its key or lease was deleted") as lost:
            await work_while_held(holder, client.kv_delete(holder.key))
        assert lost.value.code == "lock_lost"
        await holder.wait_lost()
    assert session.valid
    assert caplog.text.count("lost 'x'") == 2


async def test_holder_is_stopped_when_its_session_ends(session, contender, caplog):
    holder, acquire = contender
    await acquire()
    with pytest.raises(ClientUnavailable, match="its session has ended"):
        await work_while_held(holder, session.revoke())
    assert "lost" not in caplog.text


async def test_block_runs_only_while_held_and_keeps_its_own_errors(session):
    lock = Lock(session, "x")
    with pytest.raises(ClientUnavailable, match="'x' is not held"):
        async with lock.while_held():
            pytest.fail("the block has run")
    with pytest.raises(TimeoutError, match="mine"):
        async with lock, lock.while_held():
            raise TimeoutError("mine")


async def test_lost_session_is_logged_and_not_started_again(client, caplog):
    session = Session(client, 60_000)
    await session.start()
    with pytest.raises(RuntimeError, match="only once"):
        await session.start()
    await session.revoke()
    with pytest.raises(RuntimeError, match="only once"):
        await session.start()
    assert (await client.leases()).leases == ()
    assert "lost the session" not in caplog.text

    async with Session(client, 3_000) as session:
        await client.lease_revoke(session.lease)
        await session.lost.wait()
    assert f"lost the session with lease {session.lease}: " in caplog.text


async def test_lost_session_says_why_it_was_not_renewed(client, caplog, monkeypatch):
    async def refuse(*_, **__):
        raise ClientError(401, "unauthorized", "the token was revoked")

    async with Session(client, 3_000) as session:
        monkeypatch.setattr(client, "lease_keep_alive", refuse)
        await session.lost.wait()
    assert "could not be renewed in time (last error: the token was revoked)" in caplog.text


async def test_follower_waits_for_a_new_leader_even_without_its_session(client, session):
    async with Session(client, TTL_MS) as ended:
        follower = Election(ended, "x")
    for timeout_ms in (0, 1):
        with pytest.raises(TimeoutError, match="no new leader"):
            await follower.wait_leader(timeout_ms=timeout_ms)
    first, second = Election(session, "x"), Election(session, "x")
    waiting = asyncio.create_task(follower.wait_leader())
    term = await first.campaign("first")
    assert (await waiting).create_revision == term

    waiting = asyncio.create_task(follower.wait_leader(after=term))
    campaign = asyncio.create_task(second.campaign("second"))
    await first.resign()
    leader = await waiting
    assert (leader.value, leader.create_revision) == (b"second", await campaign)
