"""Low-level HTTP/1.1 test clients that send exactly the bytes they are given."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple


def get(target: str, fields: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode()


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    """Header names are lower-cased."""
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> tuple[int, str]:
        """The status and error code, after asserting that the body has the standard error format."""
        assert self.headers["content-type"] == "application/json", self
        problem = self.json
        assert isinstance(problem["reason"], str)
        assert problem["reason"], self
        return self.status, problem["error"]


@dataclass(eq=False)
class Connection:
    """One TCP connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    opened: ClassVar[dict[asyncio.AbstractEventLoop, list[Connection]]] = {}
    """The connections of each test's event loop. A fixture closes those that the test leaves open."""

    @classmethod
    async def open(cls, address: tuple[Any, ...] = (), **options: Any) -> Connection:
        conn = cls(*await asyncio.open_connection(*address, **options))
        cls.opened.setdefault(asyncio.get_running_loop(), []).append(conn)
        return conn

    @classmethod
    async def close_all(cls) -> None:
        while connections := cls.opened.pop(asyncio.get_running_loop(), []):
            for conn in reversed(connections):
                await conn.close()

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def response(self, method: str = "GET") -> Answer:
        """Read one response. `method` is needed because a response to HEAD has no body."""
        head = await self.reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode().rstrip().split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        status = int(status_line.split()[1])
        media_type = headers.get("content-type", "")
        body = b""
        if method != "HEAD" and "content-length" in headers and status not in (204, 304) and status >= 200:
            body = await self.reader.readexactly(int(headers["content-length"]))
        elif method != "HEAD" and "content-length" not in headers and "dns" in media_type:
            body = await self.chunks()
        return Answer(status, headers, body)

    async def chunks(self) -> bytes:
        """Read a chunked body (RFC 9112 §7.1)."""
        body = bytearray()
        while size := int(await self.reader.readline(), 16):
            body += await self.reader.readexactly(size)
            await self.reader.readline()
        await self.reader.readline()
        return bytes(body)

    async def wait_closed(self) -> bool:
        """Wait until the server closes the connection, and return True if it sent no more data."""
        try:
            return await self.reader.read() == b""
        except ConnectionError:
            return True

    async def close(self) -> None:
        self.writer.transport.abort()
        with suppress(OSError):
            await self.writer.wait_closed()


class ServerSentEvent(NamedTuple):
    """A server-sent event."""

    name: str
    data: Any
    id: int | None


class EventStream:
    """A client of server-sent events."""

    def __init__(self, conn: Connection, head: Answer) -> None:
        self.conn = conn
        self.head = head
        self.close = conn.close
        self._text = b""

    @classmethod
    async def open(cls, address: tuple[str, int], target: str, **headers: str) -> EventStream:
        """Send the request and read the response head, and the body too if it is not a stream."""
        conn = await Connection.open(address)
        fields = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        await conn.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode())
        return cls(conn, await conn.response())

    async def block(self) -> bytes | None:
        """Return the text up to the next blank line, or None at the end of the stream."""
        async with asyncio.timeout(30):
            while b"\n\n" not in self._text:
                size = int(await self.conn.reader.readline(), 16)
                self._text += await self.conn.reader.readexactly(size)
                await self.conn.reader.readexactly(2)
                if not size:
                    assert self._text == b"", "the stream ended inside an event"
                    return None
        block, _, self._text = self._text.partition(b"\n\n")
        return block

    async def event(self) -> ServerSentEvent | None:
        """Return the next event, skipping blocks without data, or None at the end of the stream."""
        while (block := await self.block()) is not None:
            fields = dict(line.partition(": ")[::2] for line in block.decode().split("\n"))
            if "data" in fields:
                number = int(fields["id"]) if "id" in fields else None
                return ServerSentEvent(fields.get("event", "message"), json.loads(fields["data"]), number)
        return None

    async def next_change(self) -> ServerSentEvent:
        """Return the next event other than `progress`."""
        while (event := await self.event()).name == "progress":
            pass
        return event


class Client:
    """Sends requests over one keep-alive connection, and reconnects if the server closes it."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self.conn: Connection | None = None

    @classmethod
    async def of_user(cls, uid: int, address: tuple[str, int], source: str = "") -> Client:
        """Return a client whose socket belongs to `uid`, optionally bound to `source`. Requires root."""
        os.seteuid(uid)
        try:
            client_socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        finally:
            os.seteuid(0)
        if source:
            client_socket.bind((source, 0))
        client_socket.connect(address)
        client = cls(("localhost", address[1]))
        client.conn = await Connection.open(sock=client_socket)
        return client

    async def request(self, method: str, target: str, body: bytes | None = None, **headers: str) -> Answer:
        """Send a request. Underscores in header names become hyphens, and `Host` has a default."""
        host, port = self.address[:2]
        fields = {"Host": f"[{host}]:{port}" if ":" in host else f"{host}:{port}"}
        if body is not None:
            fields["Content-Length"] = str(len(body))
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        if self.conn is None:
            self.conn = await Connection.open(self.address)
        conn = self.conn
        await conn.send(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + (body or b""))
        response = await conn.response(method)
        if response.headers.get("connection") == "close":
            await self.close()
        return response

    async def get(self, target: str, **headers: str) -> Answer:
        return await self.request("GET", target, **headers)

    async def post(self, target: str, value: Any, **headers: str) -> Answer:
        """Send `value` unchanged if it is bytes, and as JSON otherwise."""
        body = value if isinstance(value, bytes) else json.dumps(value).encode()
        return await self.request("POST", target, body, **headers)

    async def put(self, target: str, body: bytes, **headers: str) -> Answer:
        return await self.request("PUT", target, body, **headers)

    async def close(self) -> None:
        if self.conn is not None:
            await self.conn.close()
            self.conn = None


async def turns_until(condition: Callable[[], bool]) -> None:
    """Like `eventually`, but poll after each event loop iteration, without using the clock."""
    for _ in range(10_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("the condition never became true")
