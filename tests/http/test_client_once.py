"""What comes of a request, by both ways there are: it leaves once, and what a write did before the connection
broke is for the caller to find out."""

import asyncio
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import msgspec
import pytest

from aspen.client import NodeClient, parse_addr
from aspen.client.calls import KvCalls, NodeCalls, parse_url, refusal
from aspen.client.plain import PlainNode, finish
from aspen.errors import (
    ClientCompareFailed,
    ClientError,
    ClientNotFound,
    ClientOutcomeUnknown,
    ClientUnavailable,
    ConfigError,
    OutcomeUnknown,
    ProposalError,
)
from aspen.tls.certificates import Certificates, SelfSigned

Action = Callable[[NodeCalls], Any]
Way = Callable[..., Awaitable[Any]]


async def with_a_loop(address: str, action: Action, **options: Any) -> Any:
    async with NodeClient(address, **options) as client:
        return await action(client)


async def without(address: str, action: Action, **options: Any) -> Any:
    return await asyncio.to_thread(lambda: finish(action(PlainNode(address, **options))))


@pytest.fixture(params=[with_a_loop, without])
def way(request):
    chosen: Way = request.param
    return chosen


def get(client: KvCalls) -> Any:
    return client.kv_get(b"k")


def put(client: KvCalls) -> Any:
    return client.kv_put(b"k", b"v")


def delete(client: KvCalls) -> Any:
    return client.kv_delete(b"k")


class Node:
    """Takes requests and says the same to each. Without an answer it hangs up; with `b""` it is silent."""

    def __init__(self, answer: bytes | None) -> None:
        self.answer = answer
        self.address = ""
        self.received: list[bytes] = []
        self.serving: list[asyncio.Task[Any] | None] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.serving.append(asyncio.current_task())
        head = await reader.readuntil(b"\r\n\r\n")
        self.received.append(head)
        # What is left unread when the connection is closed resets it, and the answer may be lost.
        length = re.search(rb"content-length: (\d+)", head.lower())
        await reader.readexactly(int(length[1]) if length else 0)
        if self.answer is None:
            writer.transport.abort()
            return
        writer.write(self.answer)
        if not self.answer:
            await reader.read()
        writer.close()
        await writer.wait_closed()


@asynccontextmanager
async def answering(answer: bytes | None, tls: ssl.SSLContext | None = None) -> AsyncIterator[Node]:
    node = Node(answer)
    server = await asyncio.start_server(node.serve, "127.0.0.1", 0, ssl=tls)
    port = server.sockets[0].getsockname()[1]
    node.address = f"https://127.0.0.1:{port}" if tls else f"http://127.0.0.1:{port}"
    async with server:
        yield node
        await asyncio.gather(*filter(None, node.serving), return_exceptions=True)


def said(status: int, body: bytes, headers: str = "") -> bytes:
    return f"HTTP/1.1 {status} So\r\nContent-Length: {len(body)}\r\n{headers}\r\n".encode() + body


@pytest.mark.asyncio(loop_factories=["asyncio"])  # uvloop would look the name up itself
async def test_rfc8305_an_address_that_does_not_answer_is_not_waited_for(way, two_addresses):
    async with answering(said(200, b"{}")) as node:
        port = int(node.address.rpartition(":")[2])
        with socket.socket(socket.AF_INET6) as full, ExitStack() as waiting:
            full.bind(("::1", port))
            full.listen(0)
            for _ in range(3):  # the queue takes fewer; the kernel ignores whoever comes next
                client = waiting.enter_context(socket.socket(socket.AF_INET6))
                client.setblocking(False)
                client.connect_ex(full.getsockname())
            began = time.monotonic()
            answer = await way(f"http://{two_addresses}:{port}", lambda client: client.ask("GET", "/"))
            assert answer.body == b"{}"
            assert time.monotonic() - began < 1


async def test_a_write_without_an_answer_is_not_sent_again(way):
    async with answering(None) as node:
        for write in (put, delete):
            with pytest.raises(ClientOutcomeUnknown):
                await way(node.address, write)
        assert [request.split(b" ")[0] for request in node.received] == [b"PUT", b"DELETE"]
        with pytest.raises(ClientUnavailable):
            await way(node.address, get)
        assert len(node.received) == 3


async def test_what_takes_too_long_ends(way):
    async with answering(b"") as node:
        with pytest.raises(ClientOutcomeUnknown, match="gave no answer: it took too long"):
            await way(node.address, put, timeout_ms=100)
        with pytest.raises(ClientUnavailable, match="gave no answer: it took too long"):
            await way(node.address, get, timeout_ms=100)


@pytest.mark.parametrize(
    "part",
    [
        b"HTTP/1.1 200 OK\r\nContent-Len",
        b'HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{"revision": 1}',
        b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nf\r\n{"revision": 1}',
    ],
)
async def test_half_an_answer_is_none(way, part):
    async with answering(part) as node:
        with pytest.raises(ClientOutcomeUnknown):
            await way(node.address, put)
        with pytest.raises(ClientUnavailable):
            await way(node.address, get)


async def test_without_a_node_nothing_was_sent(way):
    async with answering(None) as node:
        pass
    with pytest.raises(ClientUnavailable) as caught:
        await way(node.address, put)
    assert caught.value.code == "unreachable"
    assert str(caught.value) == f"no node answers at {node.address}: Connection refused"


async def test_no_tls_with_who_is_not_trusted(way, tmp_path):
    tls = Certificates(SelfSigned(tmp_path, ["localhost"])).context("http/1.1")
    async with answering(None, tls) as node:
        with pytest.raises(ClientUnavailable) as caught:
            await way(node.address, put)
    assert caught.value.code == "certificate"
    assert str(caught.value) == f"no TLS with {node.address}: self-signed certificate"
    assert node.received == []


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (404, "not_found", ClientNotFound),
        (412, "compare_failed", ClientCompareFailed),
        (503, "no_leader", ClientUnavailable),
        (503, "outcome_unknown", ClientOutcomeUnknown),
        (500, "internal", ClientOutcomeUnknown),
        (307, "elsewhere", ClientError),
    ],
)
async def test_refusals_have_their_kinds(way, status, code, kind):
    async with answering(said(status, b'{"error": "%s", "reason": "why"}' % code.encode())) as node:
        with pytest.raises(ClientError) as caught:
            await way(node.address, put)
    assert (type(caught.value), caught.value.status, str(caught.value)) == (kind, status, "why")


async def test_what_else_a_node_is_asked(way):
    async with answering(said(503, b'{"status": "unhealthy"}')) as node:
        assert await way(node.address, lambda client: client.health()) == {"status": "unhealthy"}
        assert await way(node.address, lambda client: client.ready()) is False
        with pytest.raises(ClientOutcomeUnknown):
            await way(node.address, lambda client: client.control("snapshot", {}))
    assert [request.split(b" ")[1] for request in node.received] == [
        b"/health",
        b"/readyz",
        b"/v1/cluster/snapshot",
    ]


async def test_an_answer_without_a_length_and_one_that_is_too_large(way, monkeypatch):
    for module in ("plain", "node"):
        monkeypatch.setattr(f"aspen.client.{module}.CLIENT_RESPONSE_BYTES", 20)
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


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("http://127.0.0.1:8080", "http://127.0.0.1:8080"),
        ("https://Node-1.example:8443/path", "https://node-1.example:8443"),
        ("127.0.0.1:8080", "http://127.0.0.1:8080"),
        ("http://node", "http://node"),
        ("http://user@node:8080", "http://node:8080"),
        ("[::1]:8080", "http://[::1]:8080"),
        ("http://[fe80::1%eth0]:8080", "http://[fe80::1%eth0]:8080"),
        ("http://node:70000", None),
        (f"http://{'a' * 64}:8080", None),
        ("http://a..b:8080", None),
        ("http://a b:8080", None),
        ("ftp://node", None),
        ("", None),
    ],
)
def test_addresses_of_nodes(address, url):
    for read in (parse_url, parse_addr):
        if url is None:
            with pytest.raises(ConfigError, match="not the address of a node"):
                read(address)
        else:
            assert str(read(address)) == url


@pytest.mark.parametrize("kind", ProposalError.__subclasses__())
def test_a_write_that_was_not_proposed_has_a_known_outcome(kind):
    error = refusal(kind.status, msgspec.json.encode({"error": kind.code, "reason": "…"}), writes=True)
    assert isinstance(error, ClientOutcomeUnknown if kind is OutcomeUnknown else ClientUnavailable)
