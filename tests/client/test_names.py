"""Each address of a host name is a node, for the command line and for the Python client."""

import asyncio
import socket
import ssl
import threading
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from aiohttp import web

from aspen.client import Client
from aspen.client.failover import addresses_in, starting_with
from aspen.errors import ClientOutcomeUnknown
from tests.support.cli.runner import aspen
from tests.support.real_node import set_limit
from tests.support.tls.acme_cluster import make_bundle
from tests.support.waiting import eventually

NAME = "dns.example.com"
A, B, C, REFUSING = "127.0.0.11", "127.0.0.12", "127.0.0.13", "127.0.0.14"


class Site:
    """Servers on one port of several addresses, and the name server for their name."""

    def __init__(self):
        self.url = ""
        self.addresses = [A, B]
        self.look_ups = 0
        self.name_server_runs = threading.Event()
        self.name_server_runs.set()
        self.failing = set()
        self.requests = []

    def resolve(self):
        self.look_ups += 1
        self.name_server_runs.wait()
        if not self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return self.addresses

    async def handle(self, request):
        ip = request.transport.get_extra_info("sockname")[0]
        if request.path != "/healthz":
            key = request.headers.get("Idempotency-Key")
            self.requests.append(SimpleNamespace(ip=ip, host=request.host, key=key))
            if ip in self.failing:
                request.transport.abort()
        return web.json_response({"revision": 1, "changed": 1, "service": "web", "instances": [], "ip": ip})


@pytest.fixture
async def site(monkeypatch, tmp_path):
    site = Site()
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        hosts = site.resolve() if host == NAME else [host]
        return [result for each in hosts for result in real_getaddrinfo(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    set_limit(monkeypatch, "CLIENT_LOOKUP_MIN_MS", 1)
    bundle = make_bundle(NAME)
    pem = tmp_path / "tls.pem"
    pem.write_bytes(bundle.chain_pem + bundle.key_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    monkeypatch.setattr("aiohttp.connector._SSL_CONTEXT_VERIFIED", ssl.create_default_context())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(site.handle))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        stack.callback(site.name_server_runs.set)
        port = 0
        for ip in (A, B, C):
            await web.TCPSite(runner, ip, port, ssl_context=context).start()
            port = runner.addresses[0][1]
        site.url = f"https://{NAME}:{port}"
        yield site


async def answering(client):
    return (await client.call("GET", "/v1/kv/k")).read(dict)["ip"]


async def next_look_up(site):
    """Wait until a look-up has begun and ended, which the start of another one shows."""
    wanted = site.look_ups + 2
    await eventually(lambda: site.look_ups >= wanted)


async def test_client_moves_to_another_address_and_keeps_the_name(site):
    site.addresses = [REFUSING, A, B]
    async with Client(site.url) as client:
        first = await answering(client)
        site.failing = {first}
        assert {first, await answering(client)} == {A, B}
    assert {f"https://{request.host}" for request in site.requests} == {site.url}
    async with client:  # It can be opened again.
        assert await answering(client) != first


async def test_write_without_a_key_is_sent_once(site):
    site.failing = {A, B}
    async with Client(site.url) as client:
        with pytest.raises(ClientOutcomeUnknown, match=rf"{site.url} \(127"):
            await client.kv_put("k", "v")
    assert len(site.requests) == 1


async def test_failure_causes_a_look_up(site, monkeypatch):
    set_limit(monkeypatch, "CLIENT_LOOKUP_MS", 3_600_000)
    async with Client(site.url) as client:
        await answering(client)
        site.failing = {A, B}
        site.addresses = [C]
        assert await answering(client) == C


async def test_client_follows_the_name_and_outlasts_its_name_server(site, monkeypatch):
    set_limit(monkeypatch, "CLIENT_LOOKUP_MS", 100)
    async with Client(site.url) as client:
        await answering(client)
        site.addresses = [B, C]
        await eventually(lambda: {node.ip for node in client._nodes.all} == {B, C})
        site.addresses = []
        await next_look_up(site)
        site.failing = {B}
        assert await answering(client) == C
        site.name_server_runs.clear()
        await next_look_up(site)
        site.failing = {C}
        assert await answering(client) == B


async def test_command_repeats_a_write_on_another_address_with_its_key(site, monkeypatch):
    monkeypatch.setattr("aspen.client.plain._responds", lambda target: target.ip == A)
    site.addresses = [A, REFUSING, B]
    site.failing = {A}
    await asyncio.to_thread(aspen, "kv", "put", "k", "v", "--addr", site.url)
    first, second = site.requests
    assert (first.ip, second.ip, f"https://{second.host}") == (A, B, site.url)
    assert first.key == second.key is not None
    assert site.look_ups == 1


async def test_watch_of_a_service_moves_to_another_address(site):
    site.failing = {A}
    await asyncio.to_thread(aspen, "service", "watch", "web", "--count", 1, "--addr", site.url)
    assert [request.ip for request in site.requests] == [A, B]


@pytest.mark.parametrize("command", ["accept-damage", "rotate-identity", "confirm-clock", "init"])
async def test_command_for_one_node_refuses_a_name_of_several(site, command):
    await asyncio.to_thread(aspen, "cluster", command, "--addr", site.url, code=2, says=f"for {A}, {B}")
    assert site.requests == []


async def test_command_reports_a_name_that_has_no_address(site):
    site.addresses = []
    await asyncio.to_thread(aspen, "kv", "get", "k", "--addr", site.url, code=4, says="name resolution")


def test_addresses_of_the_family_that_works_come_first():
    assert starting_with(B, ["2001:db8::1", A, "2001:db8::2", B]) == [B, A, "2001:db8::1", "2001:db8::2"]


def test_link_local_address_is_no_node():
    addresses = [("fe80::1", 80, 0, 2), ("2001:db8::1", 80, 0, 0), (A, 80), (A, 80)]
    assert addresses_in([(0, 0, 0, "", address) for address in addresses]) == ["2001:db8::1", A]
