"""The HTTPS listener, with HTTP/1.1 and HTTP/2: its routes, and connections with bounds."""

import asyncio
from contextlib import suppress

import pytest

from aspen.errors import ConfigError
from tests.support.http.http2_client import TOKEN, http2, secured
from tests.support.http.http_fakes import Line
from tests.support.http.served_node import get

STATUS = "/v1/cluster/status"


@pytest.fixture
async def node(nodes):
    return await nodes.start_https(admin_token=TOKEN)


@pytest.mark.parametrize(
    ("options", "without_token", "with_token"),
    [
        ({"host": "::1"}, (404, "not_found"), 404),
        ({"admin_token": TOKEN}, (401, "unauthorized"), 200),
        ({"admin_token": TOKEN, "admin_addr": "127.0.0.1:0"}, (404, "not_found"), 404),
    ],
)
async def test_admin_routes_are_on_it_only_behind_a_token(nodes, options, without_token, with_token):
    node = await nodes.start_https(**options)
    as_operator = get(STATUS, f"Authorization: Bearer {TOKEN}\r\n")
    line = await secured(node, get("/healthz") + get(STATUS) + as_operator)
    public, stranger, operator = [await line.answer() for _ in range(3)]
    assert (public.status, stranger.error, operator.status) == (200, without_token, with_token)
    peer = await http2(node)
    assert (await peer.request(STATUS)).error == without_token
    assert (await peer.request(STATUS, authorization=f"Bearer {TOKEN}")).status == with_token
    assert (node.admin_address == node.address) is ("admin_addr" not in options)
    assert node.admin_address != node.https_address


async def test_http_in_the_clear_is_no_handshake_and_a_taken_port_is_a_configuration_error(nodes, node):
    line = await Line.open(node.https_address)
    await line.send(get("/healthz"))
    await line.ended()
    with pytest.raises(ConfigError, match="HTTPS can't listen"):
        await nodes.start_https(*node.https_address)


async def test_who_sends_an_octet_now_and_then_is_cut_off(nodes):
    line = await secured(await nodes.start_https(HTTP_HEAD_MS=300), b"GET /healthz HTTP/1.1\r\nX: ")
    answer = asyncio.create_task(line.answer())
    async with asyncio.timeout(30):
        while not answer.done():
            with suppress(OSError):
                await line.send(b"y")
            await asyncio.wait({answer}, timeout=0.03)
        with suppress(OSError):  # an octet that crosses the answer may reset the connection
            assert (answer.result().error, await line.ended()) == ((408, "timeout"), True)


async def test_all_public_connections_share_one_bound(nodes):
    node = await nodes.start_https(HTTP_CONNECTIONS=2)
    plain = await node.admitted()
    secure = await secured(node, get("/healthz"))
    assert (await secure.answer()).status == 200
    for evicted in (plain, secure):
        assert (await (await http2(node)).request("/healthz")).status == 200
        assert await evicted.ended()
    assert node.connections == 2
