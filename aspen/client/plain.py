"""Blocking clients for the command line, built on `http.client`.

Importing asyncio and aiohttp would take most of the run time of a short command such as `aspen kv get`, so
these clients avoid both. They return the same results and raise the same errors as `NodeClient` and `Client`,
but don't support watches.

The methods are still coroutines, so that all clients share one implementation of the API (`calls.py`) and of
failover (`failover.py`). A coroutine needs an event loop only if it suspends. In the asyncio clients, only
`exchange` and `pause` suspend. Here, those two methods block instead. A call therefore runs to completion in
a single step, which the function `finish` performs::

    entry = finish(BlockingNodeClient("127.0.0.1:8080").kv_get(b"key"))

An import watches its own progress, so it needs asyncio. The client starts an event loop for that one request,
and still avoids aiohttp, which takes far longer to import.
"""

from __future__ import annotations

import socket
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from typing import Any
lazy import asyncio

from aspen.base.happy_eyeballs import connect
from aspen.base.limits import CLIENT_CONNECT_MS, CLIENT_IDLE_TIMEOUT_MS, CLIENT_PROBE_MS
from aspen.base.progress_deadline import ProgressDeadline
from aspen.client.calls import (
    NodeCalls,
    NodeUrl,
    Query,
    check_header_value,
    no_response_error,
    parse_url,
    request_target,
    response_error,
)
from aspen.client.connection import Connection, HTTPException, IncompleteRead, RemoteDisconnected
from aspen.client.failover import ClusterCalls, Target, addresses_in, has_name, probe, starting_with
from aspen.client.timeouts import DEFAULT_TIMEOUT_MS, ExtensibleMs
from aspen.errors import ClientUnavailable
lazy from aspen.client.zones import NodeZones


class BlockingNodeClient(NodeCalls):
    """A blocking client for one node. Run its calls with `finish`. Each request opens a new connection."""

    _is_in_event_loop = False

    def __init__(self, addr: str, *, token: str | None = None, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        self.base: NodeUrl = parse_url(addr)
        self._headers = {"Authorization": f"Bearer {check_header_value('the token', token)}"} if token else {}
        self._timeout_ms = timeout_ms

    @cached_property
    def zones(self) -> NodeZones:
        """The node's operations on zones, views and forwarding rules."""
        return NodeZones(self)

    async def _in_event_loop[T](self, job: Coroutine[Any, Any, T]) -> T:
        self._is_in_event_loop = True
        try:
            return asyncio.run(job)
        finally:
            self._is_in_event_loop = False

    async def exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        timeout_ms: int | None,
    ) -> tuple[int, bytes, str]:
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        async with self._send(method, path, query, body, headers, timeout_ms=timeout_ms) as connection:
            content = await self._run(connection, connection.read_body)
        response = connection.response
        return response.status, content, response.headers.get("Aspen-Revision", "")

    async def parts(self, path: str, query: Query | None = None) -> AsyncGenerator[bytes]:
        full_path = await self._find_sub_path() + path
        idle_timeout_s = CLIENT_IDLE_TIMEOUT_MS / 1_000
        async with self._send("GET", full_path, query, idle_timeout_s=idle_timeout_s) as connection:
            if connection.response.status != 200:
                content = await self._run(connection, connection.read_body)
                raise response_error(connection.response.status, content, is_write=False, path=path)
            while part := await self._run(connection, connection.read_part):
                yield part

    @asynccontextmanager
    async def _send(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_ms: int = 0,
        idle_timeout_s: float | None = None,
    ) -> AsyncIterator[Connection]:
        """Send a request, and yield the connection when the response begins. Errors become `ClientError`."""
        target = request_target(path, query)
        all_headers = self._encode_headers(headers or {}, has_body=body is not None)
        deadline = ProgressDeadline(timeout_ms / 1_000, time.monotonic())
        may_extend = isinstance(timeout_ms, ExtensibleMs)
        connect_timeout_s = min(CLIENT_CONNECT_MS, timeout_ms or self._timeout_ms) / 1_000
        with closing(Connection(self, self.base, method)) as connection:
            await self._run(connection, partial(connection.open, path, connect_timeout_s, idle_timeout_s))
            try:
                with connection.enforcing(deadline, may_extend=may_extend) if timeout_ms else nullcontext():
                    if isinstance(body, AsyncIterable):
                        await self._upload(connection, target, all_headers, body)
                    else:
                        await self._run(connection, partial(connection.send, target, all_headers, body))
                    await self._run(connection, connection.read_head)
                    yield connection
            except RemoteDisconnected, IncompleteRead:
                raise no_response_error(self, method, ConnectionError("Server disconnected")) from None
            except (OSError, HTTPException) as error:
                raise no_response_error(self, method, error) from None

    def _encode_headers(self, headers: Mapping[str, str], *, has_body: bool) -> dict[str, bytes]:
        all_headers = {"Accept": "*/*", **self._headers}
        if has_body:
            all_headers["Content-Type"] = "application/octet-stream"
        for name, text in headers.items():
            all_headers[name] = check_header_value(name, text)
        return {name: text.encode() for name, text in all_headers.items()}

    async def _upload(
        self, connection: Connection, target: str, headers: Mapping[str, bytes], body: AsyncIterable[bytes]
    ) -> None:
        headers = {**headers, "Transfer-Encoding": b"chunked"}
        await self._run(connection, partial(connection.send, target, headers, None))
        async for chunk in body:
            if chunk and not await self._run(connection, partial(connection.send_chunk, chunk)):
                return
        await self._run(connection, partial(connection.send_chunk, b""))

    async def _run[T](self, connection: Connection, step: Callable[[], T]) -> T:
        """Run a step that blocks on the connection. In an event loop, leave the blocking to a thread."""
        if not self._is_in_event_loop:
            return step()
        running = asyncio.get_running_loop().run_in_executor(None, step)
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError:
            # The connection can't be closed while the thread is using it.
            connection.abort()
            await asyncio.gather(running, return_exceptions=True)
            raise
        return running.result()


class BlockingClusterClient(ClusterCalls):
    """A blocking client that fails over between several nodes. Run its calls with `finish`."""

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  there is no event loop to block


def find_targets(addrs: Sequence[str], known: Sequence[Target] = ()) -> list[Target]:
    """Return the nodes in the order in which to try them, starting with the first that responds.

    A request's own timeout is a poor way to notice a node that hangs. It can be many minutes, and it leaves
    the outcome of a write unknown. A node that is only slow stays in the list as the last resort.
    """
    groups = [_look_up(addr, known) for addr in addrs]
    targets = [target for group in groups for target in group]
    if len(targets) == 1:
        return targets
    # A command stays with its node for as long as it can, because it may have begun something there.
    candidates = chain(set(known[:1]) & set(targets), chain.from_iterable(map(_reachable_first, groups)))
    first = targets.index(next(filter(_responds, candidates), targets[0]))
    return targets[first:] + targets[:first]


def _look_up(addr: str, known: Sequence[Target]) -> list[Target]:
    """Return the nodes that a URL stands for. A name that can't be resolved keeps its `known` nodes."""
    url = parse_url(addr)
    ips = []
    if has_name(url):
        with suppress(OSError):
            ips = addresses_in(socket.getaddrinfo(url.host, url.tcp_port, type=socket.SOCK_STREAM))
    if not ips:
        return [target for target in known if target.addr == addr] or [Target(addr)]
    if sorted(":" in ip for ip in ips) == [False, True]:
        return [Target(addr)]  # One machine has both addresses, and each connection takes whichever works.
    return [Target(addr, ip) for ip in ips]


def _reachable_first(group: list[Target]) -> list[Target]:
    """Start with the address that accepts a connection first, so that a dead one costs no timeout."""
    if len(group) == 1:
        return group
    addr = group[0].addr
    ips = [ip for _, ip in group if ip]
    with suppress(OSError), connect(ips, parse_url(addr).tcp_port, CLIENT_PROBE_MS / 1_000) as sock:
        ips = starting_with(sock.getpeername()[0], ips)
    return [Target(addr, ip) for ip in ips]


def _responds(target: Target) -> bool:
    try:
        finish(probe(BlockingNodeClient(target.addr)._at(target.ip)))
    except ClientUnavailable:
        return False
    return True


def finish[T](call: Awaitable[T]) -> T:
    """Run a coroutine to completion without an event loop, and return its result.

    The coroutine may await only the blocking clients of this module. Raises `RuntimeError` if it suspends.
    """
    try:
        next(call.__await__())
    except StopIteration as stop:  # this is how a coroutine returns its result
        result: T = stop.value
        return result
    raise RuntimeError("the call waits for an event loop")
