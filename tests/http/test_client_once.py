"""What comes of a request, by both ways there are: it leaves once, and what a write did before the connection
broke is for the caller to find out."""

import asyncio
import re
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, aclosing, asynccontextmanager, closing, suppress
from operator import methodcaller
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from aspen import errors
from aspen.client import Client, Lock, NodeClient, NodeZones, Session, parse_addr
from aspen.client.calls import HttpAnswer, NodeCalls, parse_url, response_error
from aspen.client.plain import PlainNode, finish
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, ConfigError
from aspen.limits import CLIENT_CONNECT_MS
from tests.support.http.http_fakes import within

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
HALVES = [b"", OK + b"Content-Len", OK + b'Content-Length: 99\r\n\r\n{"revision": 1}', CHUNKED + b"2\r\n{}"]
Action = Callable[[NodeCalls], Any]
get, delete = methodcaller("kv_get", b"k"), methodcaller("kv_delete", b"k")
put = methodcaller("kv_put", b"k", b"v")


async def with_a_loop(address: str, action: Action, **options: Any) -> Any:
    async with NodeClient(address, **options) as client:
        return await action(client)


async def without(address: str, action: Action, **options: Any) -> Any:
    return await asyncio.to_thread(lambda: finish(action(PlainNode(address, **options))))


@pytest.fixture(params=[with_a_loop, without])
def way(request):
    return request.param


@asynccontextmanager
async def answering(*parts: Any, stays: bool = False) -> AsyncIterator[Any]:
    """A node that says the same to each request, and hangs up unless it `stays`."""
    received, serving = [], []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.append(asyncio.current_task())
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            received.append(head := await reader.readuntil(b"\r\n\r\n"))
            # What is left unread when the connection is closed resets it, and the answer may be lost.
            length = re.search(rb"content-length: (\d+)", head.lower())
            await reader.readexactly(int(length[1]) if length else 0)
            for part in parts:
                writer.write(part if isinstance(part, bytes) else await part)
            await reader.read(-1 if stays else 0)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield SimpleNamespace(address=address, received=received)
        await asyncio.gather(*serving)


def said(status: int, body: bytes, headers: str = "") -> bytes:
    return f"HTTP/1.1 {status} So\r\nContent-Length: {len(body)}\r\n{headers}\r\n".encode() + body


def test_rfc8305_an_address_that_does_not_answer_is_not_waited_for(way, two_addresses):
    async def request(stack: ExitStack) -> None:
        async with answering(said(200, b"{}")) as node:
            port = int(node.address.rpartition(":")[2])
            stack.enter_context(socket.create_server(("::1", port), family=socket.AF_INET6, backlog=0))
            for _ in range(3):  # the queue takes fewer; the kernel ignores whoever comes next
                client = stack.enter_context(socket.socket(socket.AF_INET6))
                client.setblocking(False)
                client.connect_ex(("::1", port))
            began = time.monotonic()
            answer = await way(f"http://{two_addresses}:{port}", lambda client: client.ask("GET", "/"))
            assert (answer.body, time.monotonic() - began < CLIENT_CONNECT_MS / 1_000) == (b"{}", True)

    with ExitStack() as stack:
        asyncio.run(request(stack))  # uvloop would look the name up itself


@pytest.mark.parametrize("part", HALVES)
async def test_half_an_answer_is_none_and_a_request_without_one_is_not_sent_again(way, part):
    async with answering(part) as node:
        for action in (put, delete, get):
            with pytest.raises(ClientUnavailable if action is get else ClientOutcomeUnknown):
                await way(node.address, action)
    assert [request.split()[0] for request in node.received] == [b"PUT", b"DELETE", b"GET"]


async def test_what_takes_too_long_ends(way):
    async with answering(stays=True) as node:
        for action, error in ((put, ClientOutcomeUnknown), (get, ClientUnavailable)):
            with pytest.raises(error, match=r"no response from .*: timed out"):
                await way(node.address, action, timeout_ms=200)


async def test_without_a_node_nothing_was_sent(way):
    async with answering() as node:
        pass
    with pytest.raises(ClientUnavailable) as caught:
        await way(node.address, put)
    assert caught.value.code == "unreachable"
    assert str(caught.value) == f"no node answers at {node.address}: Connection refused"


async def test_no_tls_with_who_is_not_trusted(way, nodes):
    node = await nodes.start_https(admin_token="a token of these tests")
    address = "https://{}:{}".format(*node.https_address)
    with pytest.raises(ClientUnavailable) as caught:
        await way(address, put, token="a token of these tests")
    assert (caught.value.code, node.commands) == ("certificate", [])
    assert str(caught.value) == f"TLS handshake with {address} failed: self-signed certificate"


async def test_refusals_have_their_kinds(way):
    for status, code, kind in (
        (404, b"not_found", errors.ClientNotFound),
        (412, b"compare_failed", errors.ClientCompareFailed),
        (503, b"no_leader", ClientUnavailable),
        (503, b"outcome_unknown", ClientOutcomeUnknown),
        (500, b"internal", ClientOutcomeUnknown),
        (307, b"elsewhere", ClientError),
    ):
        async with answering(said(status, b'{"error": "%s", "reason": "why"}' % code)) as node:
            with pytest.raises(ClientError) as caught:
                await way(node.address, put)
        assert (type(caught.value), caught.value.status, str(caught.value)) == (kind, status, "why")


async def test_what_else_a_node_is_asked(way):
    async with answering(said(503, b'{"status": "unhealthy"}')) as node:
        assert await way(node.address, lambda client: client.health()) == {"status": "unhealthy"}
        assert await way(node.address, lambda client: client.ready()) is False
        with pytest.raises(ClientOutcomeUnknown):
            await way(node.address, lambda client: client.control("snapshot", {}))
    assert [head.split()[1] for head in node.received] == [b"/health", b"/readyz", b"/v1/cluster/snapshot"]


async def test_an_answer_without_a_length_and_one_that_is_too_large(way, nodes):
    nodes.limit(CLIENT_RESPONSE_BYTES=20)
    async with answering(b'HTTP/1.1 200 OK\r\n\r\n{"revision": 7}') as node:
        assert (await way(node.address, put)).revision == 7
    for head in (b"Content-Length: 30\r\n", b""):
        async with answering(b"HTTP/1.1 200 OK\r\n" + head + b"\r\n" + b" " * 30) as node:
            with pytest.raises(ClientError) as caught:
                await way(node.address, put)
            assert caught.value.code == "answer_too_large"


async def test_token_and_headers_are_sent(way):
    async with answering(said(200, b'{"revision": 7}', "Aspen-Revision: 7\r\n")) as node:
        answer = await way(node.address, lambda c: c.call("PUT", "/v1/kv/k", body=b"v"), token="gehéim")
        assert answer == (b'{"revision": 7}', 7)
        await way(node.address, lambda client: client.kv_put(b"k", b"v", once="a-key"))
        with pytest.raises(ConfigError):
            await way(node.address, lambda client: client.kv_put(b"k", b"v", once="a\nkey"))
        with pytest.raises(ConfigError):
            await way(node.address, put, token="a\r\ntoken")
    first, second = (request.lower() for request in node.received)
    assert "authorization: bearer gehéim\r\n".encode() in first
    assert b"content-type: application/octet-stream\r\n" in first
    assert b"idempotency-key: a-key\r\n" in second


@pytest.mark.parametrize("read", [parse_url, parse_addr])
def test_addresses_of_nodes(read):
    for url in ("http://127.0.0.1:8080", "http://node", "http://[fe80::1%eth0]:8080"):
        assert str(read(url)) == url
    for address in ("127.0.0.1:8080", "[::1]:8080"):
        assert str(read(address)) == f"http://{address}"
    assert str(read("https://Node-1.example:8443/path")) == "https://node-1.example:8443"
    assert str(read("http://user@node:8080")) == "http://node:8080"
    for wrong in ("http://a:70000", f"http://{'a' * 64}:1", "http://a..b:1", "http://a b:1", "ftp://a", ""):
        with pytest.raises(ConfigError, match="invalid node address"):
            read(wrong)


@pytest.mark.parametrize("kind", errors.ProposalError.__subclasses__())
def test_a_write_that_was_not_proposed_has_a_known_outcome(kind):
    error = response_error(
        kind.status, msgspec.json.encode({"error": kind.code, "reason": "…"}), is_write=True
    )
    assert isinstance(error, ClientOutcomeUnknown if kind is errors.OutcomeUnknown else ClientUnavailable)


async def test_an_export_may_take_longer_than_any_request_and_ends_for_silence(nodes):
    half, rest = CHUNKED + b"4\r\nhalf\r\n", asyncio.get_running_loop().create_future()
    async with answering(half, rest) as node, NodeClient(node.address, timeout_ms=200) as client:
        parts = NodeZones(client).export_parts("example.com")
        assert await anext(parts) == b"half"
        with pytest.raises(ClientUnavailable, match="timed out"):
            await client.ask("GET", "/")
        rest.set_result(b"4\r\nrest\r\n0\r\n\r\n")
        assert [part async for part in parts] == [b"rest"]
    nodes.limit(CLIENT_SILENCE_MS=100)
    async with answering(half, stays=True) as node, NodeClient(node.address) as client:
        with pytest.raises(ClientUnavailable, match="timed out"):
            _ = [part async for part in NodeZones(client).export_parts("example.com")]


class Importing(NodeCalls):
    """A client whose node takes a file at once, and then works on it for so many looks."""

    base = "http://node"

    def __init__(self, steps: int) -> None:
        self.steps, self.looks, self.done = steps, 0, asyncio.Event()

    async def request(self, method: str, *_: object, body=None, timeout_ms=1, **_more: object) -> HttpAnswer:
        if method == "POST":
            assert timeout_ms == 0
            assert [piece async for piece in body] == [b"a zone"]
            await self.done.wait()
            return HttpAnswer(b'{"serial": 2}', 0)
        self.looks += 1
        if self.looks == self.steps:
            self.done.set()
        step = min(self.looks, self.steps)
        return HttpAnswer(b'{"imports": [{"records": 3, "steps": %d}]}' % step, 0)


async def a_zone() -> AsyncIterator[bytes]:
    yield b"a zone"


async def test_an_import_lasts_as_long_as_it_gets_on(nodes):
    nodes.limit(CLIENT_SILENCE_MS=1)
    client = Importing(steps=20)
    assert await NodeZones(client).bring_in("example.com", a_zone()) == {"serial": 2}
    assert client.looks == 20
    with pytest.raises(ClientOutcomeUnknown, match="makes no progress"):
        await NodeZones(Importing(steps=0)).bring_in("example.com", a_zone())


async def test_a_client_leaves_a_node_that_falls_silent(nodes, node):
    nodes.limit(CLIENT_WATCH_SILENCE_MS=200)
    async with answering(stays=True) as hung:
        addrs = [hung.address, node.url]
        async with Client(addrs, timeout_ms=1_000) as many:  # all that fail at once go to the other node
            lost = await asyncio.gather(put(many), put(many), return_exceptions=True)
            assert [type(error) for error in lost] == [ClientOutcomeUnknown] * 2
            assert (await put(many)).changed == 1
        async with Client(addrs) as impatient:  # whoever gives up on a node leaves it, too
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(put(impatient), 0.1)
            assert (await put(impatient)).changed == 1
        lease = (await node.post("/v1/leases", {"ttl_ms": 9_000})).json["lease"]
        async with Client(addrs, timeout_ms=1_000) as one, Client(addrs, timeout_ms=1_000) as other:
            asked = one.lease_grant(9_000, once="silent"), other.lease_keep_alive(lease)
            assert [lease.ttl_ms for lease in await asyncio.gather(*asked)] == [9_000, 9_000]
        async with Client(addrs) as watching, aclosing(watching.kv_watch()) as watch:
            assert (await anext(watch)).changes == ()
            await put(watching)
            assert (await anext(told async for told in watch if told.changes)).changes[0].key == b"k"


async def test_the_watches_at_a_node_end_when_a_request_finds_it_silent(node):
    addrs = [node.url] * 2
    async with Client(addrs) as client, aclosing(client.kv_watch()) as watch:
        await anext(watch)
        hearing, node.held = asyncio.ensure_future(anext(watch)), asyncio.Event()
        with pytest.raises(ClientOutcomeUnknown):
            await client.call("PUT", "/v1/kv/k", body=b"", timeout_ms=200)
        assert (await asyncio.wait_for(hearing, 10)).changes == (), "it begins anew at the other node"
        node.held.set()


async def test_who_stands_in_line_for_a_lock_asks_again_until_the_cluster_answers(node):
    async def barrier(_consistency) -> None:
        if failures:
            raise failures.pop()

    failures, node.inside.proposer.barrier = [errors.NoLeader("no leader is known")], barrier
    async with NodeClient(node.url) as client, Session(client, 10_000) as session:
        assert (await Lock(session, b"lock").acquire(), failures) == (1, [])


@pytest.mark.long
async def test_a_session_outlives_nodes_that_fall_silent_at_its_grant_and_at_a_renewal(node):
    addrs = [node.url] * 2
    async with answering(stays=True) as hung, Client([hung.address, *addrs], timeout_ms=2_400) as client:
        async with Session(client, 3_000) as session:
            assert len(node.commands) == 2, "after a slow grant it is renewed at once"
            node.held = held = asyncio.Event()
            await within(30, lambda: len(node.commands) == 3)
            node.held = None
            await within(30, lambda: len(node.commands) == 5)
            assert session.valid
        held.set()
