"""How long requests with a token last, and tokens on a node without an admin token."""

import asyncio
import os

import pytest
import structlog

from tests.support.http.http_fakes import Client, within

ADMIN = "the admin token of these tests"


async def create(node, name: str, expires_in_s: int = 0) -> str:
    rights = b'{"read":["cluster"],"write":["keys:"],"expires_in_s":%d}' % expires_in_s
    created = await node.put(f"/v1/tokens/{name}", rights, Authorization=f"Bearer {ADMIN}")
    return created.json["token"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users")
async def test_limited_tokens_work_for_every_account_without_an_admin_token(node):
    token = await create(node, "monitoring")
    root, other = await Client.of_user(0, node.address), await Client.of_user(3_001, node.address)
    for client in (root, other):
        assert (await client.get("/v1/peers", Authorization=f"Bearer {token}", Via="a proxy")).status == 200
        assert (await client.get("/v1/tokens", Authorization=f"Bearer {token}")).error == (403, "no_right")
        wrong = token[:-4] + "nope"
        assert (await client.get("/v1/peers", Authorization=f"Bearer {wrong}")).error == (403, "no_right")
    for authorization in ("Bearer of another node", "Basic eDp5"):
        assert (await root.get("/v1/peers", Authorization=authorization)).status == 200
        assert (await other.get("/v1/peers", Authorization=authorization)).error == (403, "no_operator")


async def test_a_request_ends_with_its_token(turn_clock, nodes):
    node = await nodes.start(admin_token=ADMIN, TOKEN_CHECK_S=0.02)
    short, lasting = await create(node, "short", 600), await create(node, "lasting")
    propose, lines, named = node.inside.proposer.propose, [], []

    async def noting(command):
        if getattr(command, "pairs", None):
            named.append(structlog.contextvars.get_contextvars().get("access"))  # as in each log entry
        return await propose(command)

    node.held, node.inside.proposer.propose = asyncio.Event(), noting
    for token in (short, lasting, ADMIN):
        head = f"PUT /v1/kv/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n"
        lines.append(await node.sent(head.encode()))
        await within(30, lambda: len(named) == len(lines))
    assert named == ["short", "lasting", None]
    async with asyncio.timeout(30):
        turn_clock(601, timers=False)
        assert await lines[0].ended()
        assert (await node.get("/v1/peers", Authorization=f"Bearer {short}")).status == 401
        node.reload(admin_token="another admin token")
        assert await lines[2].ended()
    node.held.set()
    assert (await lines[1].answer()).status == 200
