"""Requests end when their token expires, and limited tokens work without an admin token."""

import asyncio
import os

import pytest
import structlog

from tests.support.http.http_fakes import Client
from tests.support.http.node_helpers import reload_settings
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

ADMIN = "the admin token of these tests"


async def create(node, name: str, expires_in_s: int = 0) -> str:
    permissions = b'{"read":["cluster"],"write":["keys:"],"expires_in_s":%d}' % expires_in_s
    created = await node.put(f"/v1/tokens/{name}", permissions, Authorization=f"Bearer {ADMIN}")
    return created.json["token"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users")
@pytest.mark.root
async def test_limited_tokens_work_for_every_account_without_an_admin_token(empty_node):
    token = await create(empty_node, "monitoring")
    root = await Client.of_user(0, empty_node.address)
    other = await Client.of_user(3_001, empty_node.address)
    for client in (root, other):
        assert (await client.get("/v1/peers", Authorization=f"Bearer {token}", Via="a proxy")).status == 200
        assert (await client.get("/v1/tokens", Authorization=f"Bearer {token}")).error == (403, "no_right")
        wrong = token[:-4] + "nope"
        assert (await client.get("/v1/peers", Authorization=f"Bearer {wrong}")).error == (403, "no_right")
    for authorization in ("Bearer of another node", "Basic eDp5"):
        assert (await root.get("/v1/peers", Authorization=authorization)).status == 200
        assert (await other.get("/v1/peers", Authorization=authorization)).error == (403, "no_operator")


async def test_log_entries_of_a_request_name_its_token(nodes):
    node = await nodes.start(admin_token=ADMIN)
    tokens = await create(node, "app"), ADMIN
    names = []
    node.node.proposer.when_readable = lambda _: names.append(
        structlog.contextvars.get_contextvars().get("access")
    )
    for token in tokens:  # They share a connection.
        assert (await node.get("/v1/kv?prefix=k", Authorization=f"Bearer {token}")).status == 200
    assert names == ["app", None]


async def test_request_is_aborted_when_its_token_expires(turn_clock, nodes):
    node = await nodes.start(admin_token=ADMIN, TOKEN_CHECK_S=0.02)
    short = await create(node, "short", 600)
    lasting = await create(node, "lasting")
    conns = []
    node.held = asyncio.Event()
    node.commands.clear()
    for token in (short, lasting, ADMIN):
        head = f"PUT /v1/kv/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n"
        conns.append(await node.connect(head.encode()))
        await eventually(lambda: len(node.commands) == len(conns))
    async with asyncio.timeout(30):
        turn_clock(601, timers=False)
        assert await conns[0].wait_closed()
        assert (await node.get("/v1/peers", Authorization=f"Bearer {short}")).status == 401
        reload_settings(node, admin_token="another admin token")
        assert await conns[2].wait_closed()
    node.held.set()
    assert (await conns[1].response()).status == 200
