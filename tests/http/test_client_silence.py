"""Exports and imports end for silence, never for their length."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from aspen.client import NodeClient, NodeZones
from aspen.client.calls import HttpAnswer, NodeCalls
from aspen.errors import ClientOutcomeUnknown, ClientUnavailable


class HalfSilent:
    """A node that gives the first half of an export, the second when told to, and no other answer."""

    address = ""

    def __init__(self) -> None:
        self.go_on = asyncio.Event()
        self.answers: list[asyncio.Task[Any] | None] = []

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.answers.append(asyncio.current_task())
        head = await reader.readuntil(b"\r\n\r\n")
        if b"/export" in head:
            writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
            await self.go_on.wait()
            writer.write(b"4\r\nhalf\r\n0\r\n\r\n")
        await reader.read()
        writer.close()
        await writer.wait_closed()


@pytest.fixture
async def node():
    node = HalfSilent()
    server = await asyncio.start_server(node.answer, "127.0.0.1", 0)
    node.address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    yield node
    node.go_on.set()
    await asyncio.gather(*filter(None, node.answers), return_exceptions=True)
    server.close()


async def test_an_export_may_take_longer_than_any_request(node):
    async with NodeClient(node.address, timeout_ms=100) as client:
        parts = NodeZones(client).export_parts("example.com")
        assert await anext(parts) == b"half"
        with pytest.raises(ClientUnavailable, match="took too long"):
            await client.ask("GET", "/")
        node.go_on.set()
        assert [part async for part in parts] == [b"half"]


async def test_silence_ends_an_export(node, monkeypatch):
    monkeypatch.setattr("aspen.client.node.CLIENT_SILENCE_MS", 100)
    async with NodeClient(node.address) as client:
        parts = NodeZones(client).export_parts("example.com")
        assert await anext(parts) == b"half"
        with pytest.raises(ClientUnavailable, match="took too long"):
            await anext(parts)


class Importing(NodeCalls):
    """A client whose node takes a file at once, and then works on it for so many looks."""

    base = "http://node"

    def __init__(self, steps: int) -> None:
        self.steps = steps
        self.looks = 0
        self.done = asyncio.Event()

    async def ask(
        self, method: str, _path: str, _query: object = None, *, body: Any = None, timeout_ms: int = 1
    ) -> HttpAnswer:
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


async def test_an_import_lasts_as_long_as_it_gets_on(monkeypatch):
    monkeypatch.setattr("aspen.client.zones.CLIENT_SILENCE_MS", 1)
    client = Importing(steps=20)
    assert await NodeZones(client).bring_in("example.com", a_zone()) == {"serial": 2}  # type: ignore[arg-type]
    assert client.looks == 20
    with pytest.raises(ClientOutcomeUnknown, match="makes no progress"):
        await NodeZones(Importing(steps=0)).bring_in("example.com", a_zone())  # type: ignore[arg-type]
