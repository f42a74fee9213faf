"""Small requests take shortcuts. None of them may outlast a change, or get around a limit."""

import asyncio
import re
import socket
import sys

import aiohttp
import pytest

from aspen.base.limits import HTTP_READ_BUFFER_BYTES
from tests.support.http.http2_client import http2
from tests.support.http.http_fakes import get
from tests.support.http.node_helpers import set_keys
from tests.support.state.signed_packets import ALICE
from tests.support.state.zone_helpers import load_zone
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ADMIN = "the admin token of these tests"
AS_ADMIN = {"Authorization": f"Bearer {ADMIN}"}


@pytest.mark.parametrize("version", ["HTTP/1.1", "HTTP/2"])
@pytest.mark.parametrize(
    ("method", "change", "expected"),
    [
        ("DELETE", None, [401, 401]),
        ("PATCH", {"read": ["keys:"], "write": []}, [200, 403]),
        ("PATCH", {"write": ["keys:other/"]}, [403, 403]),
        ("PATCH", {"secret": "3f9a1c0e7b5d42869e1f0a7c6b3d5e84"}, [401, 401]),
    ],
    ids=["revoked", "read-only", "other prefix", "new secret"],
)
async def test_changed_token_counts_from_the_next_request(nodes, version, method, change, expected):
    node = await nodes.start_https(admin_token=ADMIN)
    created = await node.send("PUT", "/v1/tokens/app", {"write": ["keys:"]}, **AS_ADMIN)
    bearer = f"Bearer {created.json['token']}"
    client = await http2(node) if version == "HTTP/2" else None

    async def status_of(method: str) -> int:
        if client is None:
            return (await node.request(method, "/v1/kv/k", Authorization=bearer)).status
        return (await client.request("/v1/kv/k", method, authorization=bearer)).status

    for _ in range(3):
        assert [await status_of("PUT"), await status_of("GET")] == [200, 200]
    assert (await node.send(method, "/v1/tokens/app", change, **AS_ADMIN)).status < 300
    assert [await status_of("GET"), await status_of("PUT")] == expected


@pytest.mark.parametrize("name", ["www", "missing"])
@pytest.mark.parametrize(
    ("restrict", "lift"),
    [
        (("PUT", "/v1/views/inside", {"networks": ["10.0.0.0/8"]}), ("DELETE", "/v1/views/inside")),
        (
            ("PATCH", "/v1/zones/zone.example", {"settings": {"query_acl": ["127.0.0.0/8"]}}),
            ("PATCH", "/v1/zones/zone.example?publish=true", {"settings": {"query_acl": []}}),
        ),
    ],
    ids=["view", "query ACL"],
)
async def test_remembered_doh_reply_is_private_from_the_next_query(empty_node, name, restrict, lift):
    await load_zone(empty_node, "www A 192.0.2.9")
    target = f"/resolve?name={name}.zone.example"
    for _ in range(3):
        public = await empty_node.get(target)
        assert public.headers["cache-control"].startswith("max-age=")
    assert (await empty_node.send(*restrict)).status < 300
    for _ in range(3):
        private = await empty_node.get(target)
        assert private.body == public.body
        assert private.headers["cache-control"] == "private, " + public.headers["cache-control"]
    assert (await empty_node.send(*lift)).status < 300
    assert (await empty_node.get(target)).headers["cache-control"] == public.headers["cache-control"]


async def test_pipelined_gets_are_answered_without_recursion(empty_node):
    await set_keys(empty_node, a=b"1", b=b"2")
    pairs = 2 * sys.getrecursionlimit()
    accept = "Accept: application/octet-stream\r\n"
    conn = await empty_node.connect()
    conn.writer.write((get("/v1/kv/a", accept) + get("/v1/kv/b", accept)) * pairs)
    assert [(await conn.response()).body for _ in range(2 * pairs)] == [b"1", b"2"] * pairs


async def test_pipelined_gets_are_not_buffered_for_a_client_that_does_not_read(nodes):
    node = await nodes.start(HTTP_SEND_MS=600_000)
    await set_keys(node, k=bytes(2_000))
    conn = await node.wait_for_admission()
    [server] = node.node.http.pool
    server.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
    conn.writer.transport.pause_reading()
    conn.writer.write(get("/v1/kv/k") * 500_000)  # More than the kernel's buffers hold.
    await eventually(lambda: server.stalled_since is not None)
    for _ in range(2_000):  # A server that kept going would answer a request in each iteration.
        await asyncio.sleep(0)
    assert server.transport.get_write_buffer_size() < 4 * HTTP_READ_BUFFER_BYTES
    assert len(server._received) < 16 * HTTP_READ_BUFFER_BYTES
    assert conn.writer.transport.get_write_buffer_size() > 0

    conn.writer.transport.resume_reading()
    assert {(await conn.response()).status for _ in range(2_000)} == {200}


async def test_every_handler_that_streams_declares_it(nodes):
    """Only a declared operation gets aiohttp's request, so any other would fail with 500."""
    node = await nodes.start(admin_token=ADMIN)
    await load_zone(node, "www A 192.0.2.9")
    await set_keys(node, **{"a/k": b"v"})
    await node.send("PUT", "/v1/views/a", {"networks": ["10.0.0.0/8"]}, **AS_ADMIN)
    new_zone = {"name": "new.example.", "kind": "Native", "nameservers": ["ns.example."]}
    arguments = {
        "GET /v1/folders/export": {"params": {"prefix": "a/"}},
        "GET /v1/packets/watch": {"params": {"key": ALICE.z32}},
        "POST /api/v1/servers/localhost/zones": {"json": new_zone},
        "POST /v1/plan": {"json": {"requests": []}},
    }
    statuses = {}
    async with aiohttp.ClientSession(node.url, headers=AS_ADMIN | {"X-API-Key": ADMIN}) as session:
        for operation in node.node.http.router.handlers:
            if operation.method == "GET" or operation.streams:
                path = operation.path.replace("{zone}", "zone.example.")
                options = arguments.get(operation.route, {})
                async with session.request(operation.method, re.sub("{.*?}", "a", path), **options) as reply:
                    statuses[operation] = reply.status
    assert [operation.route for operation, status in statuses.items() if status == 500] == []
    # These requests have got far enough to stream.
    assert {each.route: status for each, status in statuses.items() if each.streams and status >= 300} == {}
