"""Clients without an event loop or streams, for the command line: importing asyncio and aiohttp would take
most of a short command's time. Answers and errors are those of `NodeClient` and `Client`.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import AsyncIterable, Awaitable, Mapping
from contextlib import suppress
from http.client import (
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    HTTPSConnection,
    IncompleteRead,
    RemoteDisconnected,
)
from threading import Timer
from typing import TypeVar

from aspen.base.happy_eyeballs import connect
from aspen.client.calls import NodeCalls, Query, no_tls, parse_url, sendable, target, unanswered, unreachable
from aspen.client.failover import ClusterCalls
from aspen.errors import ClientError
from aspen.limits import CLIENT_CONNECT_MS, CLIENT_REQUEST_MS, CLIENT_RESPONSE_BYTES

T = TypeVar("T")


class PlainNode(NodeCalls):
    """The calls, run by `finish`. Each request opens a connection."""

    def __init__(self, addr: str, *, token: str | None = None, timeout_ms: int = CLIENT_REQUEST_MS) -> None:
        self.base = parse_url(addr)
        self._headers = {"Authorization": f"Bearer {sendable('the token', token)}"} if token else {}
        self._timeout_s = timeout_ms / 1_000

    async def exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        timeout_ms: int | None,
    ) -> tuple[int, bytes, str]:
        all_headers = {"Accept": "*/*", **self._headers}
        if body is not None:
            all_headers["Content-Type"] = "application/octet-stream"
        for name, text in (headers or {}).items():
            all_headers[name] = sendable(name, text)
        octets = {name: text.encode() for name, text in all_headers.items()}
        timeout_s = self._timeout_s if timeout_ms is None else timeout_ms / 1_000
        deadline = time.monotonic() + timeout_s
        connection = self._connected(path, min(CLIENT_CONNECT_MS / 1_000, timeout_s))
        # A time-out of the socket would begin anew with every part of the answer.
        timer = Timer(deadline - time.monotonic(), _break_off, (connection.sock,))
        timer.start()
        assert not isinstance(body, AsyncIterable)  # for the type checker
        try:
            connection.request(method, target(path, query), body, octets)
            with connection.getresponse() as response:
                answer = _read_bounded(response)
            if time.monotonic() >= deadline:
                raise TimeoutError  # what was read may be a part
        except (OSError, HTTPException) as error:
            cause: Exception = error
            if time.monotonic() >= deadline:
                cause = TimeoutError()
            elif isinstance(error, RemoteDisconnected):
                cause = ConnectionError("Server disconnected")
            raise unanswered(self.base, method, cause) from None
        finally:
            timer.cancel()
            connection.close()
        return response.status, answer, response.headers.get("Aspen-Revision", "")

    def _connected(self, path: str, timeout_s: float) -> HTTPConnection:
        place = str(self.base).partition("//")[2]
        tls = ssl.create_default_context() if self.base.scheme == "https" else None
        connection = HTTPConnection(place) if tls is None else HTTPSConnection(place, context=tls)
        try:
            connection.sock = connect(connection.host, connection.port, timeout_s)
            if tls is not None:
                connection.sock = tls.wrap_socket(connection.sock, server_hostname=connection.host)
        except ssl.SSLError as error:
            raise no_tls(self.base, error) from None
        except TimeoutError:
            why = f"Connection timeout to host {self.base}{path}"
            raise unreachable(self.base, OSError(why)) from None
        except OSError as error:
            raise unreachable(self.base, error) from None
        connection.sock.settimeout(None)
        return connection


class PlainCluster(ClusterCalls):
    """The calls to several nodes, run by `finish`."""

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  there is nobody else to run


def finish(call: Awaitable[T]) -> T:
    """Run a call that waits for such clients only, and return its result."""
    try:
        next(call.__await__())
    except StopIteration as done:
        result: T = done.value
        return result
    raise RuntimeError("the call waits for an event loop")


def _break_off(sock: socket.socket) -> None:
    with suppress(OSError):  # it has ended
        sock.shutdown(socket.SHUT_RDWR)


def _read_bounded(response: HTTPResponse) -> bytes:
    if (response.length or 0) <= CLIENT_RESPONSE_BYTES:
        # Given a number, `read` would take a part for the whole of an answer that tells its length.
        answer = response.read(CLIENT_RESPONSE_BYTES + 1) if response.length is None else response.read()
        if not answer and response.length is None and not response.chunked:
            raise IncompleteRead(answer)  # a head that was cut off looks like this
        if len(answer) <= CLIENT_RESPONSE_BYTES:
            return answer
    raise ClientError(response.status, "answer_too_large", "the node's answer is too large")
