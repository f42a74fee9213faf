"""Blocking clients for the command line, built on `http.client`.

Importing asyncio and aiohttp would take most of the run time of a short command such as `aspen kv get`, so
these clients avoid both. They return the same results and raise the same errors as `NodeClient` and `Client`,
but don't support streams.

The methods are still coroutines, so that all clients share one implementation of the API (`calls.py`) and of
failover (`failover.py`). A coroutine needs an event loop only if it suspends. In the asyncio clients, only
`exchange` and `pause` suspend. Here, those two methods block instead. A call therefore runs to completion in
a single step, which the function `finish` performs::

    entry = finish(BlockingNodeClient("127.0.0.1:8080").kv_get(b"key"))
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
from threading import Event, Thread
from typing import TypeVar

from aspen.base.happy_eyeballs import connect
from aspen.base.progress_deadline import ProgressDeadline
from aspen.client.calls import (
    NodeCalls,
    NodeUrl,
    Query,
    check_header_value,
    connect_error,
    no_response_error,
    parse_url,
    request_target,
    tls_error,
)
from aspen.client.failover import ClusterCalls
from aspen.errors import ClientError
from aspen.limits import CLIENT_CONNECT_MS, CLIENT_REQUEST_MS, CLIENT_RESPONSE_BYTES

T = TypeVar("T")
_READ_BYTES = 262_144


class BlockingNodeClient(NodeCalls):
    """A blocking client for one node. Run its calls with `finish`. Each request opens a new connection."""

    def __init__(self, addr: str, *, token: str | None = None, timeout_ms: int = CLIENT_REQUEST_MS) -> None:
        self.base: NodeUrl = parse_url(addr)
        self._headers = {"Authorization": f"Bearer {check_header_value('the token', token)}"} if token else {}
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
            all_headers[name] = check_header_value(name, text)
        encoded_headers = {name: text.encode() for name, text in all_headers.items()}
        timeout_s = self._timeout_s if timeout_ms is None else timeout_ms / 1_000
        deadline = ProgressDeadline(timeout_s, time.monotonic())
        connection = self._connect(path, min(CLIENT_CONNECT_MS / 1_000, timeout_s))
        # A socket timeout restarts with every read, so a thread enforces the deadline.
        finished = Event()
        Thread(target=_abort_at, args=(deadline, connection.sock, finished)).start()
        assert not isinstance(body, AsyncIterable)  # for the type checker
        try:
            connection.request(method, request_target(path, query), body, encoded_headers)
            with connection.getresponse() as response:
                content = _read_bounded(response, deadline)
            if time.monotonic() >= deadline.at_s:
                raise TimeoutError  # the thread may have cut the body short
        except (OSError, HTTPException) as error:
            cause: Exception = error
            if time.monotonic() >= deadline.at_s:
                cause = TimeoutError()
            elif isinstance(error, RemoteDisconnected):
                cause = ConnectionError("Server disconnected")
            raise no_response_error(self.base, method, cause) from None
        finally:
            finished.set()
            connection.close()
        return response.status, content, response.headers.get("Aspen-Revision", "")

    def _connect(self, path: str, timeout_s: float) -> HTTPConnection:
        netloc = self.base.authority
        tls = ssl.create_default_context() if self.base.scheme == "https" else None
        connection = HTTPConnection(netloc) if tls is None else HTTPSConnection(netloc, context=tls)
        try:
            connection.sock = connect(connection.host, connection.port, timeout_s)
            if tls is not None:
                connection.sock = tls.wrap_socket(connection.sock, server_hostname=connection.host)
        except ssl.SSLError as error:
            raise tls_error(self.base, error) from None
        except TimeoutError:
            message = f"Connection timeout to host {self.base._replace(path=path)}"
            raise connect_error(self.base, OSError(message)) from None
        except OSError as error:
            raise connect_error(self.base, error) from None
        connection.sock.settimeout(None)
        return connection


class BlockingClusterClient(ClusterCalls):
    """A blocking client that fails over between several nodes. Run its calls with `finish`."""

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  there is no event loop to block


def finish(call: Awaitable[T]) -> T:
    """Run a coroutine to completion without an event loop, and return its result.

    The coroutine may await only the blocking clients of this module. Raises `RuntimeError` if it suspends.
    """
    try:
        next(call.__await__())
    except StopIteration as stop:  # this is how a coroutine returns its result
        result: T = stop.value
        return result
    raise RuntimeError("the call waits for an event loop")


def _abort_at(deadline: ProgressDeadline, sock: socket.socket, finished: Event) -> None:
    """Wake up the thread that is blocked on the socket, unless it finishes in time."""
    while (remaining_s := deadline.at_s - time.monotonic()) > 0:
        if finished.wait(remaining_s):
            return
    with suppress(OSError):  # the socket is already closed
        sock.shutdown(socket.SHUT_RDWR)


def _read_bounded(response: HTTPResponse, deadline: ProgressDeadline) -> bytes:
    """Read the whole response body. Raises `ClientError` if it exceeds the size limit."""
    too_large = ClientError(response.status, "answer_too_large", "the node's response is too large")
    if (response.length or 0) > CLIENT_RESPONSE_BYTES:
        raise too_large
    received = bytearray()
    while len(received) <= CLIENT_RESPONSE_BYTES and (chunk := response.read1(_READ_BYTES)):
        received += chunk
        deadline.extend(len(chunk), time.monotonic())
    body = bytes(received)
    if response.length:  # This is what remains of the announced length.
        raise IncompleteRead(body, response.length)
    if not body and response.length is None and not response.chunked:
        # If the connection closes in the middle of the headers, `http.client` reports an empty body.
        raise IncompleteRead(body)
    if len(body) > CLIENT_RESPONSE_BYTES:
        raise too_large
    return body
