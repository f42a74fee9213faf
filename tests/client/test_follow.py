"""`Client.kv_follow` gives the current values and then only real changes, whatever happens to the cluster."""

import asyncio
import shutil
from contextlib import aclosing

import pytest

from aspen.base import limits
from aspen.client import Client
from aspen.errors import ClientError
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually


def summary(update):
    return [(change.type, change.key) for change in update.changes]


async def test_current_values_come_first_and_then_only_real_changes(empty_node):
    async with Client([empty_node.url]) as client, aclosing(client.kv_follow("app/")) as updates:
        first = await anext(updates)
        assert (first.values, first.changes) == ({}, ())
        written = await client.kv_batch({"app/a": "1", "app/b": "", "other": "1"})
        both = await anext(updates)
        assert (both.revision, both.values) == (written.revision, {b"app/a": b"1", b"app/b": b""})
        await client.kv_put("app/a", "1")
        await client.kv_put("other", "2")
        await client.kv_delete("app/b")
        deleted = await anext(updates)
        assert (deleted.values, summary(deleted)) == ({b"app/a": b"1"}, [("delete", b"app/b")])
        assert (first.values, len(both.values)) == ({}, 2)


async def test_single_key_is_followed(empty_node):
    async with Client([empty_node.url]) as client, aclosing(client.kv_follow(key="app")) as updates:
        await client.kv_batch({"app": "1", "apple": "1"})
        assert (await anext(updates)).values == {b"app": b"1"}
        await client.kv_put("apple", "2")
        await client.kv_put("app", "2")
        assert (await anext(updates)).values == {b"app": b"2"}
        with pytest.raises(ValueError, match="not both"):
            await anext(client.kv_follow("a", key="b"))


async def test_missing_key_and_longest_key_are_followed(empty_node):
    longest = b"k" * limits.KV_KEY_BYTES
    async with Client([empty_node.url]) as client:
        await client.kv_batch({longest: "1", "kl": "1"})
        for key, values in (("k", {}), (longest, {longest: b"1"})):
            async with aclosing(client.kv_follow(key=key)) as updates:
                assert (await anext(updates)).values == values


async def test_first_update_has_all_pages(empty_node):
    values = {b"k/%04d" % number: b"v" for number in range(limits.KV_SCAN_DEFAULT + 1)}
    async with Client([empty_node.url]) as client, aclosing(client.kv_follow("k/")) as updates:
        pairs = list(values.items())
        for start in range(0, len(pairs), 100):
            await client.kv_batch(pairs[start : start + 100])
        assert (await anext(updates)).values == values


async def test_compaction_yields_the_differences(empty_node, nodes, caplog):
    nodes.limit(KV_HISTORY_EVENTS=2)
    async with Client([empty_node.url]) as client, aclosing(client.kv_follow("app/")) as updates:
        await client.kv_batch({"app/gone": "1", "app/same": "1"})
        await anext(updates)  # The watch opens only when the next update is asked for.
        await client.kv_delete("app/gone")
        for number in range(5):
            await client.kv_batch({"app/new": str(number), "app/same": "1"})
        update = await anext(updates)
    assert update.values == {b"app/new": b"4", b"app/same": b"1"}
    assert summary(update) == [("put", b"app/new"), ("delete", b"app/gone")]
    assert "compacted" in caplog.text


async def test_refusal_is_raised(tmp_path):
    async with (
        real_node(tmp_path, admin_token="0123456789abcdef" * 2) as node,
        Client([url_of(node)], token="wrong") as client,
    ):
        with pytest.raises(ClientError) as refused:
            await anext(client.kv_follow("app/"))
    assert refused.value.status == 401


@pytest.mark.slow
async def test_outage_and_restore_are_outlasted(tmp_path, caplog):
    """Unlike `aspen cluster restore`, an old copy of the data directory moves the revision back."""
    node = NodeProcess(1, tmp_path / "node", workers=0)
    node.init = True
    backup = tmp_path / "backup"

    def restore():
        node.stop()
        shutil.rmtree(node.data_dir)
        shutil.copytree(backup, node.data_dir)

    def start():
        node.start()
        wait_settled(node)

    with node:
        await asyncio.to_thread(wait_settled, node)
        async with Client([node.addr]) as client, aclosing(client.kv_follow("app/")) as updates:
            await client.kv_batch({"app/changed": "old", "app/same": "old"})
            await asyncio.to_thread(node.stop)
            shutil.copytree(node.data_dir, backup)
            await asyncio.to_thread(start)
            original = await anext(updates)
            await client.kv_batch({"app/changed": "new", "app/added": "new"})
            lost = await anext(updates)

            waiting = asyncio.ensure_future(anext(updates))
            await asyncio.to_thread(restore)
            await eventually(lambda: "the watch will resume" in caplog.text, "the outage is logged")
            await asyncio.to_thread(start)
            restored = await waiting
            assert restored.values == original.values
            assert restored.revision < lost.revision
            assert summary(restored) == [("put", b"app/changed"), ("delete", b"app/added")]
            assert caplog.text.count("the watch will resume") == 1

            # This time, the restored cluster passes the follower's revision before the follower is back.
            await client.kv_put("app/added", "again")
            lost = await anext(updates)
            await asyncio.to_thread(restore)
            await asyncio.to_thread(start)
            while (await client.kv_put("other", "")).revision <= lost.revision:
                pass
            assert summary(await anext(updates)) == [("delete", b"app/added")]
