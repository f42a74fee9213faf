"""A client that sends exactly the bytes it is told."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    """Names in lower case."""
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> tuple[int, str]:
        """(status, code), after checking that it is an error as all errors are."""
        assert self.headers["content-type"] == "application/json", self
        problem = self.json
        assert isinstance(problem["reason"], str)
        assert problem["reason"], self
        return self.status, problem["error"]


@dataclass(eq=False)
class Line:
    """One TCP connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    opened: ClassVar[list[Line]] = []
    """All of one test; the fixture closes what the test leaves open."""

    @classmethod
    async def open(cls, address: tuple[Any, ...] = (), **options: Any) -> Line:
        cls.opened.append(line := cls(*await asyncio.open_connection(*address, **options)))
        return line

    @classmethod
    async def close_all(cls) -> None:
        while cls.opened:
            await cls.opened.pop().close()

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def answer(self, method: str = "GET") -> Answer:
        """Read one answer (to `method`: an answer to HEAD has no body)."""
        head = await self.reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode().rstrip().split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        status, media_type = int(status_line.split()[1]), headers.get("content-type", "")
        body = b""
        if method != "HEAD" and "content-length" in headers and status not in (204, 304) and status >= 200:
            body = await self.reader.readexactly(int(headers["content-length"]))
        elif method != "HEAD" and "content-length" not in headers and "dns" in media_type:
            body = await self.chunks()
        return Answer(status, headers, body)

    async def chunks(self) -> bytes:
        """The rest of an answer of unknown length (RFC 9112 §7.1)."""
        body = b""
        while size := int(await self.reader.readline(), 16):
            body += await self.reader.readexactly(size)
            await self.reader.readline()
        await self.reader.readline()
        return body

    async def ended(self) -> bool:
        """Wait until the server closes; whether it sent nothing more."""
        try:
            return await self.reader.read() == b""
        except ConnectionError:
            return True

    async def close(self) -> None:
        self.writer.transport.abort()
        with suppress(OSError):
            await self.writer.wait_closed()


class Told(NamedTuple):
    """An event as a client of a stream sees it."""

    name: str
    data: Any
    id: int | None


class EventLine:
    """A client of server-sent events."""

    def __init__(self, line: Line, head: Answer) -> None:
        self.line = line
        self.head = head
        self.close = line.close
        self._text = b""

    @classmethod
    async def open(cls, address: tuple[str, int], target: str, **headers: str) -> EventLine:
        """Ask and read the answer's head; an answer that is no stream is there whole."""
        line = await Line.open(address)
        fields = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        await line.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode())
        return cls(line, await line.answer())

    async def block(self) -> bytes | None:
        """What stands before the next empty line; None at the end of the answer."""
        async with asyncio.timeout(30):
            while b"\n\n" not in self._text:
                size = int(await self.line.reader.readline(), 16)
                self._text += await self.line.reader.readexactly(size)
                await self.line.reader.readexactly(2)
                if not size:
                    assert self._text == b"", "the stream ended inside an event"
                    return None
        block, _, self._text = self._text.partition(b"\n\n")
        return block

    async def event(self) -> Told | None:
        """The next event, comments and the like passed over; None at the end."""
        while (block := await self.block()) is not None:
            fields = dict(line.partition(": ")[::2] for line in block.decode().split("\n"))
            if "data" in fields:
                number = int(fields["id"]) if "id" in fields else None
                return Told(fields.get("event", "message"), json.loads(fields["data"]), number)
        return None

    async def news(self) -> Told:
        """The next event that isn't mere progress."""
        while (event := await self.event()).name == "progress":
            pass
        return event


class Client:
    """Requests over one kept-alive connection, opened anew when the server closed it."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self.line: Line | None = None

    @classmethod
    async def of_user(cls, uid: int, address: tuple[str, int], source: str = "") -> Client:
        """A client that runs as this user, at an address of this machine; for tests that run as root."""
        os.seteuid(uid)
        try:
            end = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        finally:
            os.seteuid(0)
        if source:
            end.bind((source, 0))
        end.connect(address)
        client = cls(("localhost", address[1]))
        client.line = await Line.open(sock=end)
        return client

    async def request(self, method: str, target: str, body: bytes | None = None, **headers: str) -> Answer:
        """`headers` by name with underscores for hyphens; `Host` is right unless given."""
        host, port = self.address[:2]
        fields = {"Host": f"[{host}]:{port}" if ":" in host else f"{host}:{port}"}
        if body is not None:
            fields["Content-Length"] = str(len(body))
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        if self.line is None:
            self.line = await Line.open(self.address)
        line = self.line
        await line.send(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + (body or b""))
        answer = await line.answer(method)
        if answer.headers.get("connection") == "close":
            await self.close()
        return answer

    async def get(self, target: str, **headers: str) -> Answer:
        return await self.request("GET", target, **headers)

    async def post(self, target: str, value: Any, **headers: str) -> Answer:
        """Bytes as they are, everything else as JSON."""
        body = value if isinstance(value, bytes) else json.dumps(value).encode()
        return await self.request("POST", target, body, **headers)

    async def put(self, target: str, body: bytes, **headers: str) -> Answer:
        return await self.request("PUT", target, body, **headers)

    async def close(self) -> None:
        if self.line is not None:
            await self.line.close()
            self.line = None


async def within(seconds: float, condition: Callable[[], bool]) -> None:
    """Wait for something that no event announces."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "it did not come to pass"
        await asyncio.sleep(0.005)


async def turns_until(condition: Callable[[], bool]) -> None:
    """The same for what takes only some turns of the event loop. It looks after each, and needs no clock."""
    for _ in range(10_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("it did not come to pass")
