"""The `KeyValueStore` contract, checked against every backend."""

import asyncio

import pytest

from aspen.api import Compare, CompareTarget, Comparison, KvChange, KvClient, TxnDelete, TxnGet, TxnPut
from aspen.api import WriteCommand as Write
from aspen.base.limits import KV_BATCH_KEYS, KV_KEY_BYTES, KV_SCAN_MAX, KV_VALUE_BYTES, LEASE_TTL_MIN_MS
from aspen.errors import KeyValueStoreError as Error
from aspen.operations.kv_types import KvEntry

pytestmark = pytest.mark.thorough


@pytest.fixture
async def kv(new_cluster):
    return (await new_cluster(1, KvClient))[0]


async def write(kv: KvClient, command) -> tuple[int, int]:
    """Write, and return the revision and the number of changed keys."""
    written = await kv.write(command)
    return written.revision, written.changed


async def keys(kv: KvClient, *prefix: str, **options) -> tuple[list[bytes], bool]:
    page = await kv.scan(*prefix, **options)
    return [entry.key for entry in page.entries], page.more


async def test_writes_are_atomic_and_versioned(kv):
    assert await write(kv, Write.SetMulti({"a": "1", "b": ""})) == (1, 2)
    assert await write(kv, Write.SetMulti((("a", "3"), ("c", "4"), (b"a", b"\x00\xff")))) == (2, 2)
    assert await kv.read("a") == KvEntry(b"a", b"\x00\xff", 1, 2, 2, 0), (
        "the last value wins and counts as one version"
    )
    assert await kv.read("b") == KvEntry(b"b", b"", 1, 1, 1, 0)
    assert await write(kv, Write.DeleteMulti(("a", "a", "c", "absent"))) == (3, 2)
    assert await write(kv, Write.DeleteMulti(("a", "c"))) == await write(kv, Write.Delete("a")) == (3, 0)
    assert await write(kv, Write.Set("a", "anew")) == (4, 1)
    assert await kv.read("a") == KvEntry(b"a", b"anew", 4, 4, 1, 0)
    assert await write(kv, Write.Delete("a")) == (5, 1)
    assert await write(kv, Write.Batch({"p/1": "", "p/2": "", "q": ""}, ("b",))) == (6, 4)
    assert await write(kv, Write.DeletePrefix("p/")) == (7, 2)
    assert await keys(kv) == ([b"q"], False)
    assert [await kv.increment("n"), await kv.increment("n", 9), await kv.increment("n", -20)] == [1, 10, -10]


async def test_invalid_requests_raise_distinct_errors(kv):
    longest = "k" * KV_KEY_BYTES
    many = {f"k{i}": "v" for i in range(KV_BATCH_KEYS + 1)}
    await kv.write(Write.Set(longest, b"v" * KV_VALUE_BYTES))
    for error, *attempts in (
        (Error.EmptyKey, kv.write(Write.Set("", "v")), kv.write(Write.Delete("")), kv.read("")),
        (Error.KeyTooLarge, kv.write(Write.Set(longest + "k", "v")), kv.read(longest + "k")),
        (Error.ValueTooLarge, kv.write(Write.Set("k", b"v" * (KV_VALUE_BYTES + 1)))),
        (Error.BatchTooLarge, kv.write(Write.SetMulti(many)), kv.write(Write.SetMulti({}))),
        (Error.BatchTooLarge, kv.write(Write.DeleteMulti(tuple(many)))),
        (Error.ReservedKey, kv.write(Write.Set("_system:k", "v"))),
        (Error.InvalidRequest, kv.write(Write.Batch({"a": ""}, ("a",)))),
        (Error.InvalidRequest, kv.grant(LEASE_TTL_MIN_MS - 1), kv.grant(-1)),
        (Error.Failed, kv.scan(limit=0), kv.scan(limit=KV_SCAN_MAX + 1)),
        (Error.NotFound, kv.read("k")),
        (Error.NotANumber, kv.increment(longest)),
        (Error.FutureRevision, kv.read("k", revision=99)),
        (Error.CompareFailed, kv.write(Write.CompareAndDelete(longest, "other"))),
    ):
        for attempt in attempts:
            with pytest.raises(error):
                await attempt
    assert (await kv.scan()).revision == 1


async def test_scan_is_ordered_and_resumes_at_its_revision(kv):
    await kv.write(Write.SetMulti({key: "old" for key in ("p/2", "p/10", "p/1", "q", "p", b"p/\xff")}))
    assert await keys(kv, "p/") == ([b"p/1", b"p/10", b"p/2", b"p/\xff"], False)
    assert await keys(kv, "p", limit=2) == ([b"p", b"p/1"], True)
    assert await keys(kv, "p", after=b"p/1", limit=2) == ([b"p/10", b"p/2"], True)
    assert await keys(kv, "p", after="p/2") == ([b"p/\xff"], False)
    assert await keys(kv, "nobody") == ([], False)
    await kv.write(Write.Batch({"q": "new", "r": "new"}, (b"p/\xff",)))
    rest = await kv.scan(after="p/2", revision=1)
    assert [(entry.key, entry.value) for entry in rest.entries] == [(b"p/\xff", b"old"), (b"q", b"old")]
    assert (await kv.read(b"p/\xff", revision=1)).value == b"old"
    last = await kv.scan(descending=True, keys_only=True, limit=2)
    assert last.entries == (KvEntry(b"r", b"", 2, 2, 1, 0), KvEntry(b"q", b"", 1, 2, 2, 0))


async def test_conditions_and_transactions(kv):
    assert await write(kv, Write.CompareAndSwap("k", None, "1")) == (1, 1)
    for wrong in (None, "2"):
        with pytest.raises(Error.CompareFailed) as failed:
            await kv.write(Write.CompareAndSwap("k", wrong, "3"))
        assert failed.value.revision == 1
    await kv.write(Write.CompareAndSwap("k", "1", "2"))
    await kv.write(Write.CompareAndDelete("k", "2"))
    absent = Compare(b"k", CompareTarget.VERSION, Comparison.EQUAL, 0)
    done = await kv.txn([absent], [TxnPut(b"k", b"1"), TxnGet(b"k")], [TxnDelete(b"k")])
    assert (done.succeeded, done.outcomes[1].entry.value) == (True, b"1")
    done = await kv.txn([absent], [TxnPut(b"k", b"2")], [TxnDelete(b"k")])
    assert (done.succeeded, done.revision, done.changed) == (False, 5, 1)


async def test_reads_idempotency_keys_and_leases_work_on_any_member(backend, new_cluster):
    one, two, three = stores = await new_cluster(3, KvClient)
    for i in range(9):
        await stores[i % 3].write(Write.Set("k", str(i)))
        assert (await stores[(i + 1) % 3].read("k")).value == b"%d" % i
    assert [await store.increment("n", idempotency_key="id") for store in (one, two)] == [1, 1]
    assert await three.increment("n") == 2
    with pytest.raises(Error.RequestReused):
        await three.increment("n", 5, idempotency_key="id")
    lease = (await one.grant(60_000)).lease
    await two.write(Write.Set("k", "v", lease=lease))
    assert (await three.read("k")).lease == lease
    await three.keep_alive(lease)
    assert (await one.revoke(lease)).changed == 1
    for refused in (one.keep_alive(lease), two.write(Write.Set("k", "v", lease=lease))):
        with pytest.raises(Error.LeaseNotFound):
            await refused
    await two.write(Write.Set("short", "v", ttl_ms=LEASE_TTL_MIN_MS))
    await backend.run_until(lambda: backend.nodes[1].kv.get(b"short") is None)


async def test_watch_sees_writes_through_any_member(new_cluster):
    one, two, three = await new_cluster(3, KvClient)
    await one.write(Write.Set("a/0", ""))
    seen = []

    async def watch() -> None:
        async for revision, changes in three.watch("a/", after=0):
            seen.extend((revision, change.change, change.entry.key) for change in changes)
            if len(seen) == 5:
                return

    watching = asyncio.create_task(watch())
    await asyncio.sleep(0)
    await one.write(Write.Set("b", ""))
    await two.write(Write.SetMulti({"a/1": "", "b": "", "a/2": ""}))
    await one.write(Write.DeletePrefix("a/1"))
    await two.write(Write.Set("a/0", "last"))
    await asyncio.wait_for(watching, 30)
    put = KvChange.PUT
    delete = KvChange.DELETE
    assert seen[:3] == [(1, put, b"a/0"), (3, put, b"a/1"), (3, put, b"a/2")]
    assert seen[3:] == [(4, delete, b"a/1"), (5, put, b"a/0")]
