"""Concurrent writes to keys share a log entry, but each has its own revision, result and idempotency key."""

import asyncio
import json
import socket
from base64 import b64encode

import pytest

from aspen.base.limits import KV_BATCH_COMMANDS, KV_SHARED_WRITE_BYTES, KV_SHARED_WRITE_KEYS
from aspen.state.kv.commands import KvBatch, KvSet
from tests.support.http.http_fakes import Answer, Connection
from tests.support.http.node_helpers import set_keys
from tests.support.http.pkarr_helpers import send_together
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

TOKEN = "the admin token of these tests"


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path, admin_token=TOKEN) as node:
        yield node
        await Connection.close_all()


def request(route: str, body: bytes | dict = b"", fields: str = "", once: str = "") -> bytes:
    data = json.dumps(body).encode() if isinstance(body, dict) else body
    fields += f"Idempotency-Key: {once}\r\n" if once else ""
    fields += f"Authorization: Bearer {TOKEN}\r\nContent-Length: {len(data)}\r\n"
    return f"{route} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode() + data


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


async def write_together(node: NodeHandle, *requests: bytes) -> tuple[list[Answer], int]:
    """Return the responses, and the number of log entries that the requests took."""
    before = node.applied_index
    responses = await send_together(node, *requests)
    return responses, node.applied_index - before


async def read(node: NodeHandle, key: str) -> Answer:
    return await node.get(f"/v1/kv/{key}", Authorization=f"Bearer {TOKEN}")


def is_replayed(response: Answer) -> bool:
    return response.headers.get("aspen-replayed") == "true"


MIXED_WRITES = {
    "put": ("PUT /v1/kv/put", b"1"),
    "gone": ("DELETE /v1/kv/gone", b""),
    "counter": ("POST /v1/kv/counter", {"delta": 7}),
    "new": ("PUT /v1/kv/new?if_mod_revision=0", b"2"),
    "txn": ("POST /v1/txn", {"success": [{"op": "put", "key": encoded("txn"), "value": encoded("3")}]}),
}


@pytest.mark.parametrize("with_key", [(), ("put", "counter"), tuple(MIXED_WRITES)], ids=len)
async def test_each_kind_of_write_gets_its_own_revision_and_result(node, with_key):
    await set_keys(node, gone=b"old")
    requests = {
        key: request(*write, once=key if key in with_key else "") for key, write in MIXED_WRITES.items()
    }
    responses, entries = await write_together(node, *requests.values())
    assert ([response.status for response in responses], entries) == ([200] * 5, 1)
    results = {key: response.json for key, response in zip(requests, responses, strict=True)}
    assert sorted(result["revision"] for result in results.values()) == [2, 3, 4, 5, 6]
    for response in responses:
        assert response.headers["aspen-revision"] == str(response.json["revision"])
        assert not is_replayed(response)
    assert (results["counter"]["value"], results["txn"]["succeeded"]) == (7, True)
    assert (await read(node, "gone")).status == 404
    for key in ("put", "counter", "new", "txn"):
        assert (await read(node, key)).json["mod_revision"] == results[key]["revision"]

    *replays, fresh = await send_together(node, *map(requests.get, with_key), request("PUT /v1/kv/fresh"))
    assert [replay.json for replay in replays] == [results[key] for key in with_key]
    assert all(map(is_replayed, replays))
    assert (fresh.json["revision"], is_replayed(fresh)) == (7, False)


async def test_writes_of_one_entry_see_each_other(node):
    counts, entries = await write_together(node, *[request("POST /v1/kv/counter", {"delta": 1})] * 4)
    assert (sorted(count.json["value"] for count in counts), entries) == ([1, 2, 3, 4], 1)

    claims = [request("PUT /v1/kv/lock?if_mod_revision=0", b"%d" % number) for number in range(4)]
    responses, entries = await write_together(node, *claims)
    statuses = [response.status for response in responses]
    assert (sorted(statuses), entries) == ([200, 409, 409, 409], 1)
    stored = (await read(node, "lock")).json
    assert stored["value"] == encoded(str(statuses.index(200)))
    assert [response.json["current"] for response in responses if response.status == 409] == [stored] * 3


async def test_same_idempotency_key_twice_in_one_entry_is_applied_once(node):
    increment = request("POST /v1/kv/counter", {"delta": 5}, once="twice")
    responses, entries = await write_together(node, increment, increment)
    assert (sorted(map(is_replayed, responses)), entries) == ([False, True], 1)
    assert [response.json for response in responses] == [{"revision": 1, "value": 5}] * 2
    assert (await read(node, "counter")).json["version"] == 1


@pytest.mark.parametrize(
    "refused",
    [
        request("POST /v1/kv/text", {"delta": 1}),
        request("PUT /v1/kv/text?lease=12345", b"x"),
        request("PUT /v1/kv/text?if_value=other", b"x"),
        request("PUT /v1/kv/text", b"x", once="taken"),
        request("PUT /v1/kv/_system:text", b"x"),
    ],
    ids=["not a number", "no lease", "condition", "reused idempotency key", "invalid"],
)
async def test_refused_write_fails_as_it_does_alone_and_spares_the_others(node, refused):
    assert (await node.exchange(request("PUT /v1/kv/text", b"words", once="taken"))).status == 200
    alone = await node.exchange(refused)
    assert 400 <= alone.status < 500
    (first, among, last), entries = await write_together(
        node, request("PUT /v1/kv/a"), refused, request("PUT /v1/kv/b")
    )
    assert (among.error, entries) == (alone.error, 1)
    assert {first.json["revision"], last.json["revision"]} == {2, 3}
    assert (await read(node, "text")).json["value"] == encoded("words")


@pytest.mark.parametrize(
    "loner",
    [
        request("PUT /v1/kv/k?ttl_ms=600000"),
        request("PUT /v1/kv/k?ttl_ms=600000", once="once"),
        request("POST /v1/leases", {"ttl_ms": 600_000}),
        request("DELETE /v1/kv?prefix=k"),
        request("PUT /v1/kv/k", bytes(KV_SHARED_WRITE_BYTES + 1)),
        request("POST /v1/txn", {"success": [{"op": "get", "key": encoded("large")}]}),
        request("POST /v1/kv", {"deletes": [encoded(f"k{n}") for n in range(KV_SHARED_WRITE_KEYS + 1)]}),
        request("PUT /v1/kv/k", fields="X-Request-Id: mine\r\n"),
    ],
    ids=["ttl", "ttl once", "grant", "range", "large value", "large result", "many keys", "request ID"],
)
async def test_some_writes_get_an_entry_of_their_own(node, loner):
    await set_keys(node, large=bytes(KV_SHARED_WRITE_BYTES))
    responses = await send_together(node, request("PUT /v1/kv/a"), loner, request("PUT /v1/kv/b"))
    assert [response.status for response in responses] == [200] * 3
    [batch] = [command for command in node.commands if isinstance(command, KvBatch)]
    assert set(batch.commands) == {KvSet(((b"a", b""),)), KvSet(((b"b", b""),))}


async def test_write_of_a_closed_client_is_dropped_from_its_batch(node):
    conns = [await node.wait_for_admission() for _ in range(2)]
    with socket.create_connection(node.address) as gone:
        await eventually(lambda: node.connections == 3)
        gone.sendall(request("PUT /v1/kv/gone"))
    for number, conn in enumerate(conns):
        conn.writer.write(request(f"PUT /v1/kv/{number}"))
    assert {(await conn.response()).json["revision"] for conn in conns} == {1, 2}
    await eventually(lambda: node.connections == 2)
    assert sorted(type(command).__name__ for command in node.commands) == ["KvBatch", "KvSet"]
    assert (await read(node, "gone")).status == 404


async def test_many_of_the_largest_shared_writes_are_split_into_valid_entries(node):
    count = KV_BATCH_COMMANDS + 10
    puts = [request(f"PUT /v1/kv/{number}", bytes(KV_SHARED_WRITE_BYTES - 3)) for number in range(count)]
    responses, entries = await write_together(node, *puts)
    assert sorted(response.json["revision"] for response in responses) == [*range(1, count + 1)]
    assert 2 <= entries < 20


async def test_shutdown_answers_every_write_of_an_entry_in_flight(node):
    idle, *busy = [await node.wait_for_admission() for _ in range(3)]
    node.held = asyncio.Event()
    for number, conn in enumerate(busy):
        conn.writer.write(request(f"PUT /v1/kv/{number}"))
    await eventually(lambda: node.commands)
    assert isinstance(node.commands[0], KvBatch)
    stopping = asyncio.create_task(node.stop())
    assert await idle.wait_closed()
    node.held.set()
    assert {(await conn.response()).json["revision"] for conn in busy} == {1, 2}
    assert [await conn.wait_closed() for conn in busy] == [True, True]
    await stopping
