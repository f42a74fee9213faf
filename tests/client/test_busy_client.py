"""A busy client still renews its leases, and a request that was never sent is known to have failed."""

import asyncio
import socket
from contextlib import closing

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from aspen.base import limits
from aspen.base.tasks import Tasks
from aspen.client import Client, NodeClient, ServiceInstance, Services
from aspen.errors import ClientOutcomeUnknown, ClientUnavailable
from tests.support.waiting import eventually


@pytest.fixture
async def server():
    """A server that never answers a GET, and records the other requests."""
    held, writes = [], []

    async def handle(request):
        if request.method == "GET":
            held.append(request)
            await asyncio.Event().wait()
        writes.append(request.path)
        if request.path == "/v1/kv/cut":
            request.transport.abort()
        return web.json_response({"service": "web", "id": "a", "lease": 1, "ttl_ms": 1, "revision": 1})

    async with RawTestServer(handle) as server:
        server.held, server.writes, server.url = held, writes, f"http://127.0.0.1:{server.port}"
        yield server


@pytest.fixture
async def tasks():
    tasks = Tasks()
    yield tasks
    await tasks.stop()


async def test_long_polls_hold_up_nothing(server, tasks):
    count = limits.CLIENT_OPEN_REQUESTS + 20
    async with Client([server.url]) as client:
        for _ in range(count):
            tasks.start(Services(client).instances("web", after=1, wait_ms=60_000))
        await eventually(lambda: len(server.held) == count, "all polls are open")
        assert (await client.kv_put("k", "v")).revision == 1
        await tasks.stop()


async def test_renewals_pass_the_queue_and_a_queued_write_is_unavailable(server, tasks):
    async with NodeClient(server.url, timeout_ms=600_000) as client:
        for _ in range(limits.CLIENT_OPEN_REQUESTS):
            tasks.start(client.kv_get("k"))
        await eventually(lambda: len(server.held) == limits.CLIENT_OPEN_REQUESTS, "all slots are taken")
        with pytest.raises(ClientUnavailable, match="was not sent") as refused:
            await client.request("PUT", "/v1/kv/k", body=b"v", timeout_ms=20)
        assert refused.value.code == "client_busy"
        await client.lease_keep_alive(1)
        await Services(client).register("web", "a", ServiceInstance(["192.0.2.1"]))
        assert server.writes == ["/v1/leases/1", "/v1/services/web/a"]
        await tasks.stop()


async def test_write_that_times_out_while_connecting_is_unavailable():
    # Once the backlog of a listener is full, Linux ignores further connection attempts.
    with (
        closing(socket.create_server(("127.0.0.1", 0), backlog=0)) as listener,
        closing(socket.create_connection(listener.getsockname())),
    ):
        async with NodeClient(f"127.0.0.1:{listener.getsockname()[1]}") as client:
            with pytest.raises(ClientUnavailable, match="no node answers"):
                await client.request("PUT", "/v1/kv/k", body=b"v", timeout_ms=50)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_aiohttp_does_not_resend_a_write(server, method):
    async with NodeClient(server.url) as client:
        await client.kv_put("k", "v")  # The next request reuses this connection.
        with pytest.raises(ClientOutcomeUnknown, match=r"Server disconnected|reset"):
            await client.request(method, "/v1/kv/cut")
    assert server.writes.count("/v1/kv/cut") == 1
