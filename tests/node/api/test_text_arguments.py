"""The Python APIs accept keys, names and values as text or bytes, and reject other types clearly."""

import pytest

from aspen.api import Compare, CompareTarget, Comparison, KvClient, TxnGet, TxnPut, WriteCommand
from aspen.client import Client, Counter, Lock, Session, compare, op_delete, op_get, op_put
from tests.support.real_node import real_node, url_of


@pytest.fixture
async def embedded_node(tmp_path):
    async with real_node(tmp_path) as node:
        yield node


@pytest.fixture
async def client(embedded_node):
    async with Client([url_of(embedded_node)]) as client:
        yield client


async def test_batches_and_scans_accept_text(client):
    await client.kv_batch([("a/ä", "1"), ("a/b", "2")], ["a/c"])
    page = await client.kv_scan("a/", start="a/c", end="b")
    assert [(entry.key, entry.value) for entry in page.entries] == [("a/ä".encode(), b"1")]


async def test_text_in_a_transaction_is_not_read_as_base64(client):
    await client.kv_put("abcd", "efgh")
    operations = [op_delete("abcd"), op_put("ijkl", "mnop"), op_get("ijkl")]
    result = await client.kv_txn([compare("abcd", value="efgh")], operations)
    entry = result.results[2].entry
    assert (entry.key, entry.value) == (b"ijkl", b"mnop")


async def test_comparison_ignores_a_value_of_none(client):
    result = await client.kv_txn([compare("k", value=None, exists=False)], [op_put("k", "v")])
    assert result.succeeded


async def test_embedded_transaction_accepts_text(embedded_node):
    absent = Compare("k", CompareTarget.VERSION, Comparison.EQUAL)
    result = await KvClient(embedded_node).txn([absent], [TxnPut("k", "v"), TxnGet("k")])
    assert result.outcomes[1].entry.value == b"v"


async def test_wrong_types_are_named(embedded_node, client):
    embedded = KvClient(embedded_node)
    for call, message in (
        (lambda: client.kv_put("n", 5), "a value must be str or bytes, not int"),
        (lambda: client.kv_put("n", None), "a value must be str or bytes, not NoneType"),
        (lambda: client.kv_get(5), "a key must be str or bytes, not int"),
        (lambda: client.kv_delete_prefix(None), "a prefix must be"),
        (lambda: anext(client.kv_watch(5)), "a prefix must be"),
        (lambda: client.kv_batch(deletes="abc"), "a collection of keys"),
        (lambda: client.kv_batch(["ab"]), "pair, not str"),
        (lambda: Counter(client, "n").add("1"), "delta must be int"),
        (lambda: Lock(Session(client, 1_000), 5), "a name must be"),
        (lambda: Lock(client, "name"), "expected a Session from aspen.client, not .*Client"),
        (lambda: embedded.write(WriteCommand.Set("n", 5)), "a value must be"),
        (lambda: embedded.write(WriteCommand.DeleteMulti("abc")), "a collection of keys"),
    ):
        with pytest.raises(TypeError, match=message):
            await call()
