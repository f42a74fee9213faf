"""Key watches deliver every change once and in order, across resumption, compaction and failover."""

import asyncio
from base64 import b64decode
from collections.abc import AsyncIterator

import pytest

from aspen.client import Changes, Client, NodeClient
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.kv.watches import KV_WATCH_INDEX_BYTES
from tests.support.e2e.ports import free_port
from tests.support.http.http_fakes import get
from tests.support.http.node_helpers import set_keys, write_keys

pytestmark = pytest.mark.both_loops


@pytest.fixture
async def client(empty_node):
    async with NodeClient(empty_node.url) as client:
        yield client


async def write(node, *numbers: int) -> None:
    for number in numbers:
        await set_keys(node, k=b"%d" % number)


async def take(changes: AsyncIterator[Changes], count: int) -> list[Changes]:
    """Return the next `count` batches of changes, skipping heartbeats."""
    received: list[Changes] = []
    async with asyncio.timeout(30):
        while len(received) < count:
            if (batch := await anext(changes)).changes:
                received.append(batch)
    return received


async def test_changes_come_as_they_happen(empty_node, client):
    await set_keys(empty_node, a=b"before")
    changes = client.kv_watch(b"a")
    first = await anext(changes)
    assert (first.revision, first.changes) == (1, ()), "the first batch gives the start revision"
    await set_keys(empty_node, a=b"1", ab=b"2", b=b"not this one")
    await set_keys(empty_node, b=b"nor this")
    await client.kv_batch([], [b"a", b"b"])
    batches = await take(changes, 2)
    received = [
        (batch.revision, c.type, c.key, c.value, c.version) for batch in batches for c in batch.changes
    ]
    assert received == [(2, "put", b"a", b"1", 2), (2, "put", b"ab", b"2", 1), (4, "delete", b"a", b"", 0)]


async def test_watch_resumes_from_a_revision(empty_node, client):
    await write(empty_node, *range(50))
    changes = client.kv_watch(key=b"k", start=21)
    received = await take(changes, 30)
    assert [batch.revision for batch in received] == list(range(21, 51))
    await set_keys(empty_node, k=b"50")
    assert (await take(changes, 1))[0].changes[0].value == b"50"
    upcoming = client.kv_watch(start=52)
    assert (await anext(upcoming)).revision == 51
    await set_keys(empty_node, k=b"51")
    assert (await take(upcoming, 1))[0].revision == 52
    resumed = await empty_node.stream("/v1/watch?prefix=k", Last_Event_ID="50")
    assert (await resumed.event())[::2] == ("changes", 51)


async def test_watch_from_a_future_revision_is_rejected(empty_node, client):
    """The cluster was rolled back. A replica that is only lagging catches up at the read barrier."""
    await set_keys(empty_node, k=b"1")
    with pytest.raises(ClientUnavailable) as refused:
        await anext(client.kv_watch(start=4))
    assert (refused.value.status, refused.value.code) == (409, "future_revision")

    async def caught_up(_consistency) -> None:
        await write(empty_node, *range(2, 5))

    empty_node.node.proposer.when_readable = caught_up
    assert (await take(client.kv_watch(start=4), 1))[0].revision == 4


async def test_a_watch_that_starts_too_early_is_refused(empty_node, client, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 3)
    await write(empty_node, *range(10))
    with pytest.raises(ClientCompacted) as refused:
        await anext(client.kv_watch(start=5))
    assert refused.value.revision == 7
    assert [batch.revision for batch in await take(client.kv_watch(start=8), 3)] == [8, 9, 10]


async def test_each_watcher_sees_only_its_prefix(empty_node, client):
    watches = [client.kv_watch(b"%d/" % (n % 4)) for n in range(40)]
    await asyncio.gather(*(anext(watch) for watch in watches))
    for tens in range(0, 100, 10):
        pairs = [(b"%d/x" % (n % 4), b"%d" % n) for n in range(tens, tens + 10)]
        await asyncio.gather(*(write_keys(empty_node, pair, (b"other", b"")) for pair in pairs))
    for number, received in enumerate(await asyncio.gather(*(take(watch, 25) for watch in watches))):
        assert [batch.changes[0].value for batch in received] == [
            b"%d" % n for n in range(number % 4, 100, 4)
        ]
        assert all(len(batch.changes) == 1 for batch in received)


async def test_overlapping_ranges_each_get_their_part_of_a_revision(empty_node):
    long = "x" * (KV_WATCH_INDEX_BYTES + 1)
    keys = ["a", "a/1", "a/2", "a0", "b", long + "1", long + "2"]
    expected = {
        "prefix=": keys,
        "key=a": ["a"],
        "prefix=a": keys[:4],
        "prefix=a/": ["a/1", "a/2"],
        "key=a/2": ["a/2"],
        "start=a/2&end=b": ["a/2", "a0"],
        "start=b": keys[4:],
        "end=a/1": ["a"],
        f"key={long}2": [long + "2"],
    }
    watches = {
        (query, keys_only): await empty_node.stream(f"/v1/watch?{query}&keys_only={keys_only}")
        for query in expected
        for keys_only in ("true", "false")
    }
    await (
        await empty_node.stream("/v1/watch?key=a")
    ).close()  # The index keeps the other watches of the key.
    for revision in (1, 2):
        await set_keys(empty_node, **dict.fromkeys(reversed(keys), b"v"))
        for (query, keys_only), watch in watches.items():
            event = await watch.next_change()
            changes = event.data["changes"]
            assert (event.id, [b64decode(each["key"]).decode() for each in changes]) == (
                revision,
                expected[query],
            )
            assert {"value" in each for each in changes} == {keys_only == "false"}


async def test_watch_fails_over_to_another_node(nodes):
    """The second node reuses the first one's data directory, standing in for a replica."""
    one = await nodes.start("data")
    second = f"127.0.0.1:{free_port()}"
    async with Client([one.url, second]) as client:
        changes = client.kv_watch()
        await anext(changes)
        await write(one, *range(5))
        before = await take(changes, 5)
        await one.stop()
        await write(await nodes.start("data", http_addr=second), *range(5, 10))
        after = await take(changes, 5)
        assert [batch.changes[0].value for batch in before + after] == [b"%d" % n for n in range(10)]


async def test_lagging_watch_reads_the_history_or_gets_410(nodes, empty_node):
    nodes.limit(KV_WATCH_RECENT=4)
    quick = await empty_node.stream("/v1/watch?key=k")
    await quick.event()
    for n in range(30):
        await write(empty_node, n)
        assert (await quick.event()).id == n + 1
    for start in (1, 26, 27):
        late = await empty_node.stream(f"/v1/watch?prefix=k&from={start}")
        assert [(await late.event()).id for _ in range(start, 31)] == list(range(start, 31))
    nodes.limit(KV_HISTORY_EVENTS=5)
    await write(empty_node, 30)
    assert (await (await empty_node.stream("/v1/watch?from=28")).event()).id == 28
    assert (await empty_node.stream("/v1/watch?from=1")).head.error == (410, "compacted")


async def test_unrelated_writes_only_advance_progress(nodes):
    node = await nodes.start(HTTP_HEARTBEAT_MS=20)
    watch = await node.stream("/v1/watch?prefix=mine")
    pauses = nodes.record_pauses()
    await watch.event()
    await write(node, *range(5))
    while (event := await watch.event()).id < 5:
        assert event.name == "progress"
    assert (event.name, event.id, pauses) == ("progress", 5, []), "no watcher was woken"
    await set_keys(node, mine=b"")
    assert ((await watch.next_change()).id, (await watch.event())[::2]) == (6, ("progress", 6))


async def test_watches_are_bounded(nodes):
    node = await nodes.start(KV_WATCHES=1)
    watch = await node.stream()
    assert (watch.head.status, (await node.stream()).head.error[1]) == (200, "too_many")
    await watch.close()
    await node.wait_for_admission(get("/v1/watch"))
