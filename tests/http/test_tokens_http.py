"""How long requests with a token last, and tokens on a node without an admin token."""

import asyncio
import os
import time

import pytest
import structlog
from aiohttp import web
from http_fakes import Client, Line

from aspen.http.tokens import TokenRoutes, Tokens
from aspen.logs import redact_event

ADMIN = "the admin token of these tests"


class World:
    """Routes of tokens with a clock, and one that answers at the `end`."""

    def __init__(self, cluster) -> None:
        self.cluster, self.now_s, self.end = cluster, time.time(), asyncio.Event()
        self.begun = asyncio.Queue()
        """What log entries of each long request have in common."""

    def routes(self, server) -> None:
        server.guard.limited = Tokens(self.cluster.settings, lambda: self.now_s)
        TokenRoutes(self.cluster, server.guard.limited).add_routes(server.admin)
        server.admin.add("/v1/peers", {"GET": self.answer_late})

    async def answer_late(self, *_: object) -> web.StreamResponse:
        self.begun.put_nowait(redact_event(None, "info", dict(structlog.contextvars.get_contextvars())))
        await self.end.wait()
        return web.Response()


async def create(server, name: str, expires_in_s: int = 0) -> str:
    rights = b'{"read":["cluster"],"expires_in_s":%d}' % expires_in_s
    created = await Client(server.address).put(f"/v1/tokens/{name}", rights, Authorization=f"Bearer {ADMIN}")
    return created.json["token"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users")
async def test_limited_tokens_work_for_every_account_without_an_admin_token(serve, cluster):
    world = World(cluster)
    world.end.set()
    server = await serve(world.routes)
    token = await create(server, "monitoring")
    root, other = await Client.of_user(0, server.address), await Client.of_user(3_001, server.address)
    for client in (root, other):
        assert (await client.get("/v1/peers", Authorization=f"Bearer {token}", Via="a proxy")).status == 200
        assert (await client.get("/v1/tokens", Authorization=f"Bearer {token}")).error == (403, "no_right")
        wrong = token[:-4] + "nope"
        assert (await client.get("/v1/peers", Authorization=f"Bearer {wrong}")).error == (403, "no_right")
    for authorization in ("Bearer of another node", "Basic eDp5"):
        assert (await root.get("/v1/peers", Authorization=authorization)).status == 200
        assert (await other.get("/v1/peers", Authorization=authorization)).error == (403, "no_operator")


async def test_a_request_ends_with_its_token(serve, cluster, monkeypatch):
    monkeypatch.setattr("aspen.http.server.admin_access.TOKEN_CHECK_S", 0.02)
    world, lines = World(cluster), []
    server = await serve(world.routes, admin_token=ADMIN)
    short, lasting = await create(server, "short", 60), await create(server, "lasting")
    async with asyncio.timeout(30):
        for token, access in ((short, "short"), (lasting, "lasting"), (ADMIN, None)):
            lines.append(line := await Line.open(server.address))
            await line.send(
                f"GET /v1/peers HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            assert (await world.begun.get()).get("access") == access
        world.now_s = time.time() + 61
        assert await lines[0].ended()
        assert (await Client(server.address).get("/v1/peers", Authorization=f"Bearer {short}")).status == 401
        server.guard.accept(["another admin token"])
        assert await lines[2].ended()
    world.end.set()
    assert (await lines[1].answer()).status == 200
