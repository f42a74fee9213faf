"""Tokens: what those with limited rights allow beyond a path, and how long requests with one last."""

import asyncio
import os
import time
from typing import Any

import msgspec
import pytest
import structlog
from aiohttp import web
from http_fakes import Answer, Client, Line
from one_member import OneMember

from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.http.server.listeners import HttpServer
from aspen.http.tokens import TokenRoutes, Tokens
from aspen.http.zones.routes import ZoneRoutes
from aspen.logs import redact_event
from aspen.state.settings import LmdbSettings

ADMIN = "the admin token of these tests"


class World:
    def __init__(self) -> None:
        self.member = OneMember()
        self.now_s = time.time()
        self.tokens = Tokens(LmdbSettings(self.member.store), lambda: self.now_s)
        self.server = HttpServer(listen=("127.0.0.1", 0), admin_token=ADMIN)
        self.client: Client
        self.begun: asyncio.Queue[Any] = asyncio.Queue()
        """What log entries of each long request have in common."""
        self.end = asyncio.Event()

    async def answer_late(self, _request: web.BaseRequest, _rest: str) -> web.StreamResponse:
        self.begun.put_nowait(redact_event(None, "info", dict(structlog.contextvars.get_contextvars())))
        await self.end.wait()
        return web.Response()

    async def open_request(self, token: str) -> Line:
        line = await Line.open(self.server.address)
        await line.send(
            f"GET /v1/peers HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
        )
        return line

    async def ask(self, token: str, method: str, path: str, value: Any = None) -> Answer:
        body = None if value is None else msgspec.json.encode(value)
        return await self.client.request(method, path, body, Authorization=f"Bearer {token}")

    async def token(self, name: str, **rights: Any) -> str:
        created = await self.ask(ADMIN, "PUT", f"/v1/tokens/{name}", rights)
        assert created.status == 201, created.body
        return str(created.json["token"])


@pytest.fixture
async def world():
    world = World()
    member = world.member
    server = world.server
    keys = TsigKeys(LmdbSettings(member.store))
    ZoneRoutes(member, member.zones, keys, TransferClient(keys, time.time)).add_routes(server.admin)
    TokenRoutes(member, world.tokens).add_routes(server.admin)
    server.admin.add("/v1/peers", {"GET": world.answer_late})
    server.guard.limited = world.tokens
    await server.start()
    world.client = Client(server.address)
    for zone in ("one.test", "sub.one.test", "KK.test", "two.test"):
        created = await world.ask(ADMIN, "POST", "/v1/zones", {"name": zone, "nameservers": ["ns.example."]})
        assert created.status == 201, created.body
    yield world
    world.end.set()
    await world.client.close()
    await server.close()
    for line in Line.opened:
        await line.close()
    Line.opened.clear()


async def test_the_zone_of_a_name_is_told_to_those_who_may_read_it(world):
    token = await world.token("one", read=["zone:one.test"])
    found = await world.ask(token, "GET", "/v1/zones?for=www.one.test")
    assert [zone["name"] for zone in found.json["zones"]] == ["one.test."]
    below = await world.ask(token, "GET", "/v1/zones?for=www.sub.one.test")
    assert below.error == (403, "no_right")
    assert "zone:sub.one.test" in below.json["reason"]
    assert (await world.ask(token, "GET", "/v1/zones?for=two.test")).status == 403
    assert (await world.ask(token, "GET", "/v1/zones?for=www.nowhere.test")).json["zones"] == []


async def test_names_are_compared_as_dns_compares_them(world):
    token = await world.token("kk", read=["zone:kk.TEST."])
    for spelling in ("KK.test", "kk.test.", r"\107\107.test", "%6Bk.test"):
        assert (await world.ask(token, "GET", f"/v1/zones/{spelling}")).status == 200, spelling
    for other in ("%E2%84%AAk.test", "k%E2%84%AA.test"):  # a KELVIN SIGN, which is no k in DNS
        assert (await world.ask(token, "GET", f"/v1/zones/{other}")).status == 403, other
    refused = await world.ask(ADMIN, "PUT", "/v1/tokens/bad", {"read": ["zone:a..b"]})
    assert refused.status == 400
    assert "a..b" in refused.json["reason"]


async def test_only_all_zones_allow_notify(world):
    """The node would send to any address, and sign with any key of the cluster."""
    token = await world.token("writer", write=["zone:one.test"])
    settings = {"settings": {"notify": ["192.0.2.1#some-key"]}}
    assert (await world.ask(token, "PATCH", "/v1/zones/one.test", settings)).status == 403
    other = {"settings": {"default_ttl_s": 60}}
    assert (await world.ask(token, "PATCH", "/v1/zones/one.test", other)).status == 200
    everywhere = await world.token("all", write=["zone:*"])
    assert (await world.ask(everywhere, "PATCH", "/v1/zones/one.test", settings)).status == 200


async def test_only_all_zones_allow_changes_of_the_catalog(world):
    """Its settings hold for zones without their own, and secondaries drop the zones that it doesn't list."""
    assert (await world.ask(ADMIN, "POST", "/v1/zones/catalog.test/catalog", {"settings": {}})).status == 201
    one = await world.token("one", write=["zone:catalog.test"])
    everywhere = await world.token("all", write=["zone:*"])
    record = {"op": "add", "name": "x.zones", "type": "PTR", "data": ["x.test."]}
    for method, path, value in (
        ("PATCH", "", {"settings": {"transfer_acl": ["127.0.0.0/8"]}}),
        ("POST", "/records", {"changes": [record]}),
        ("DELETE", "", None),
    ):
        path = f"/v1/zones/Catalog.test{path}"
        assert (await world.ask(one, method, path, value)).error == (403, "no_right")
        assert (await world.ask(one, "GET", "/v1/zones/catalog.test")).status == 200
        assert (await world.ask(everywhere, method, path, value)).status == 200


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users")
async def test_limited_tokens_work_for_every_account_without_an_admin_token(world):
    token = await world.token("monitoring", read=["cluster"])
    server = HttpServer(listen=("127.0.0.1", 0))
    server.guard.limited = world.tokens
    server.admin.add("/v1/peers", {"GET": world.answer_late})
    server.admin.add("/v1/tokens", {"GET": world.answer_late})
    await server.start()
    world.end.set()
    root, other = await Client.of_user(0, server.address), await Client.of_user(3_001, server.address)
    for client in (root, other):
        assert (await client.get("/v1/peers", Authorization=f"Bearer {token}", Via="a proxy")).status == 200
        assert (await client.get("/v1/tokens", Authorization=f"Bearer {token}")).error == (403, "no_right")
        wrong = token[:-4] + "nope"
        assert (await client.get("/v1/peers", Authorization=f"Bearer {wrong}")).error == (403, "no_right")
    for authorization in ("Bearer of another node", "Basic eDp5"):
        assert (await root.get("/v1/peers", Authorization=authorization)).status == 200
        assert (await other.get("/v1/peers", Authorization=authorization)).error == (403, "no_operator")
    await server.close()


async def test_a_request_ends_with_its_token(world):
    short = await world.token("short", read=["cluster"], expires_in_s=60)
    lasting = await world.token("lasting", read=["cluster"])
    lines = [await world.open_request(token) for token in (short, lasting, ADMIN)]
    async with asyncio.timeout(30):
        accesses = [(await world.begun.get()).get("access") for _ in lines]
        assert accesses == ["short", "lasting", None]
        world.now_s += 61
        assert await lines[0].ended()
        assert (await world.ask(short, "GET", "/v1/peers")).status == 401
        world.server.guard.accept(["another admin token"])
        assert await lines[2].ended()
    world.end.set()
    assert (await lines[1].answer()).status == 200
