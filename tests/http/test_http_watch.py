"""Watching: every change once and in order; resumed, compacted, slow; by clients of a node and of several."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from http_fakes import EventLine

from aspen.client import Changes, Client, NodeClient
from aspen.errors import ClientCompacted, ClientUnavailable, KeyValueStoreError
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.kv.reader import KvRange, under
from aspen.state.ports import Consistency


@pytest.fixture
async def node(client):
    async with NodeClient(f"127.0.0.1:{client.address[1]}") as node:
        yield node


def write(cluster, *numbers: int) -> None:
    for number in numbers:
        cluster.set(k=b"%d" % number)


async def take(changes: AsyncIterator[Changes], count: int) -> list[Changes]:
    """The next batches of changes, without signs of life."""
    found: list[Changes] = []
    async with asyncio.timeout(30):
        while len(found) < count:
            told = await anext(changes)
            if told.changes:
                found.append(told)
    return found


async def test_changes_come_as_they_happen(node, cluster):
    cluster.set(a=b"before")
    changes = node.kv_watch(b"a")
    first = await anext(changes)
    assert (first.revision, first.changes) == (1, ()), "where the watch begins"
    cluster.set(a=b"1", ab=b"2", b=b"not this one")
    cluster.set(b=b"nor this")
    cluster.apply(KvDelete((b"a", b"b")))
    batches = await take(changes, 2)
    found = [(told.revision, c.type, c.key, c.value, c.version) for told in batches for c in told.changes]
    assert found == [(2, "put", b"a", b"1", 2), (2, "put", b"ab", b"2", 1), (4, "delete", b"a", b"", 0)]


async def test_a_watch_goes_on_from_a_revision(node, client, cluster):
    write(cluster, *range(50))
    changes = node.kv_watch(key=b"k", start=21)
    found = await take(changes, 30)
    assert [told.revision for told in found] == list(range(21, 51))
    cluster.set(k=b"50")
    assert (await take(changes, 1))[0].changes[0].value == b"50"
    soon = node.kv_watch(start=52)
    assert (await anext(soon)).revision == 51
    cluster.set(k=b"51")
    assert (await take(soon, 1))[0].revision == 52
    resumed = await EventLine.open(client.address, "/v1/watch?prefix=k", Last_Event_ID="50")
    assert (await resumed.event())[::2] == ("changes", 51)


async def test_who_has_seen_more_than_the_whole_cluster_has_is_told(node, cluster):
    """Its state was set back. A replica that merely lags has it after a barrier."""
    cluster.set(k=b"1")
    with pytest.raises(ClientUnavailable) as refused:
        await anext(node.kv_watch(start=4))
    assert (refused.value.status, refused.value.code) == (409, "future_revision")

    async def caught_up(_consistency: Consistency) -> None:
        write(cluster, *range(2, 5))

    cluster.barrier = caught_up  # type: ignore[method-assign]
    assert (await take(node.kv_watch(start=4), 1))[0].revision == 4


async def test_a_watch_that_starts_too_early_is_refused(node, cluster, monkeypatch):
    monkeypatch.setattr("aspen.limits.KV_HISTORY_EVENTS", 3)
    write(cluster, *range(10))
    with pytest.raises(ClientCompacted) as refused:
        await anext(node.kv_watch(start=5))
    assert refused.value.revision == 7
    assert [told.revision for told in await take(node.kv_watch(start=8), 3)] == [8, 9, 10]


async def test_many_watch_the_same_and_each_sees_its_part(node, cluster):
    watches = [node.kv_watch(b"%d/" % (n % 4)) for n in range(40)]
    await asyncio.gather(*(anext(watch) for watch in watches))
    for n in range(100):
        cluster.apply(KvSet(((b"%d/x" % (n % 4), b"%d" % n), (b"other", b""))))
        if n % 10 == 0:
            await asyncio.sleep(0)
    for part, found in enumerate(await asyncio.gather(*(take(watch, 25) for watch in watches))):
        assert [told.changes[0].value for told in found] == [b"%d" % n for n in range(part % 4, 100, 4)]
        assert all(len(told.changes) == 1 for told in found)


async def test_a_client_of_two_nodes_goes_on_when_one_ends(serve, cluster):
    """Both servers show one store, as two replicas would."""
    one, two = await serve(), await serve()
    addrs = [f"http://{server.address[0]}:{server.address[1]}" for server in (one, two)]
    async with Client(addrs) as client:
        changes = client.kv_watch()
        await anext(changes)
        write(cluster, *range(5))
        before = await take(changes, 5)
        await one.close()
        write(cluster, *range(5, 10))
        after = await take(changes, 5)
        assert [told.changes[0].value for told in before + after] == [b"%d" % n for n in range(10)]


async def test_a_watch_far_behind_reads_the_history_or_is_told_that_it_is_gone(cluster, monkeypatch):
    monkeypatch.setattr("aspen.limits.KV_WATCH_RECENT", 4)
    slow, too_slow, quick = (cluster.kv.hub.watch(keys) for keys in (under(b"k"), KvRange(), KvRange()))
    seen, late = [], []
    for n in range(30):
        write(cluster, n)
        seen += [batch.revision for batch in await quick.next()]
    while len(late) < 30:
        late += [batch.revision for batch in await slow.next()]
    assert late == seen == list(range(1, 31))
    monkeypatch.setattr("aspen.limits.KV_HISTORY_EVENTS", 5)
    write(cluster, 30)
    with pytest.raises(KeyValueStoreError.Compacted):
        await too_slow.next()


async def test_a_watch_of_other_keys_is_not_woken_but_moves_on(cluster):
    hub = cluster.kv.hub
    watch, all_keys = hub.watch(under(b"mine")), hub.watch(KvRange())
    waiting = asyncio.create_task(watch.next())
    for n in range(5):
        cluster.set(other=b"%d" % n)
        await all_keys.next()
    assert (waiting.done(), watch.position) == (False, 5)
    cluster.set(mine=b"")
    (batch,) = await waiting
    assert (batch.revision, hub.since(watch)) == (6, [])


async def test_watches_are_bounded(cluster, monkeypatch):
    monkeypatch.setattr("aspen.limits.KV_WATCHES", 1)
    hub = cluster.kv.hub
    watch = hub.watch(KvRange())
    with pytest.raises(KeyValueStoreError.TooMany):
        hub.watch(KvRange())
    watch.close()
    hub.watch(KvRange()).close()
