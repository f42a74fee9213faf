"""Routes and connection limits of the HTTPS listener, with HTTP/1.1 and HTTP/2."""

import asyncio
from contextlib import suppress

import pytest

from aspen.errors import ConfigError
from tests.support.http.http2_client import TOKEN, connect_tls, http2
from tests.support.http.http_fakes import Connection, get
from tests.support.waiting import OUTLASTS_STALL_MS

pytestmark = pytest.mark.both_loops

STATUS = "/v1/cluster/status"


@pytest.fixture
async def https_node(nodes):
    return await nodes.start_https(admin_token=TOKEN)


@pytest.mark.parametrize(
    ("options", "without_token", "with_token"),
    [
        ({"host": "::1"}, (404, "no_admin_routes"), 404),
        ({"admin_token": TOKEN}, (401, "unauthorized"), 200),
        ({"admin_token": TOKEN, "admin_addr": "127.0.0.1:0"}, (404, "no_admin_routes"), 404),
    ],
)
async def test_admin_routes_over_https_require_a_token(nodes, options, without_token, with_token):
    node = await nodes.start_https(**options)
    as_operator = get(STATUS, f"Authorization: Bearer {TOKEN}\r\n")
    conn = await connect_tls(node, get("/healthz") + get(STATUS) + as_operator)
    public, anonymous, operator = [await conn.response() for _ in range(3)]
    assert (public.status, anonymous.error, operator.status) == (200, without_token, with_token)
    peer = await http2(node)
    assert (await peer.request(STATUS)).error == without_token
    assert (await peer.request(STATUS, authorization=f"Bearer {TOKEN}")).status == with_token
    assert (node.admin_address == node.address) is ("admin_addr" not in options)
    assert node.admin_address != node.https_address


async def test_plaintext_request_is_dropped_and_port_in_use_is_an_error(nodes, https_node):
    conn = await Connection.open(https_node.https_address)
    await conn.send(get("/healthz"))
    await conn.wait_closed()
    with pytest.raises(ConfigError, match="HTTPS can't listen"):
        await nodes.start_https(*https_node.https_address)


async def test_trickled_request_times_out(nodes):
    node = await nodes.start_https(HTTP_HEAD_MS=OUTLASTS_STALL_MS)
    conn = await connect_tls(node, b"GET /healthz HTTP/1.1\r\nX: ")
    response = asyncio.create_task(conn.response())
    async with asyncio.timeout(30):
        while not response.done():
            with suppress(OSError):
                await conn.send(b"y")
            await asyncio.wait({response}, timeout=0.03)
        with suppress(OSError):  # A byte that crosses the response may reset the connection.
            assert (response.result().error, await conn.wait_closed()) == ((408, "timeout"), True)


async def test_http_and_https_share_one_connection_limit(nodes):
    node = await nodes.start_https(HTTP_CONNECTIONS=2)
    plain = await node.wait_for_admission()
    secure = await connect_tls(node, get("/healthz"))
    assert (await secure.response()).status == 200
    for evicted in (plain, secure):
        assert (await (await http2(node)).request("/healthz")).status == 200
        assert await evicted.wait_closed()
    assert node.connections == 2
