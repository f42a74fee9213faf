"""The client of a node in this process. It sends requests, and can record, delay or fail what they propose.

Helpers for one feature are functions that take the handle: see `state/zone_helpers.py`,
`http/node_helpers.py` and `http/pkarr_helpers.py`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

from aspen.api import ZoneClient
from aspen.base.eventual import Promise, resolve, then
from aspen.base.telemetry.tracing import CURRENT
from aspen.node import Node
from aspen.state.commands import validate_command
from aspen.state.packets.commands import PacketsFrom
from aspen.state.ports import Consistency
from aspen.state.zones.commands import ZoneAttributed
from tests.support.http.http_fakes import Answer, Client, Connection, EventStream, get
from tests.support.real_node import real_node
from tests.support.waiting import eventually

Filter = Callable[[Any], bool]
"""Selects the proposals and read barriers that a handle watches, given the command or the consistency."""


def from_requests(_: Any) -> bool:
    return CURRENT.get() is not None


def zone_commands(command: Any) -> bool:
    return type(command).__name__.startswith("Zone")


def everything(_: Any) -> bool:
    return True


def unwrapped(command: Any) -> Any:
    """Return a command without the wrapper that names its author or its sources."""
    if isinstance(command, ZoneAttributed):
        return command.command
    return command.put if isinstance(command, PacketsFrom) else command


class NodeHandle(Client):
    """An HTTP client of `node`, with hooks on the proposals and read barriers that `watches` selects."""

    def __init__(self, node: Node, watches: Filter = from_requests) -> None:
        host, port = node.http.address
        super().__init__(("127.0.0.1" if host == "0.0.0.0" else host, port))
        self.node = node
        self.url = f"http://127.0.0.1:{port}"
        self.admin_address = node.http.admin_address
        self.https_address = node.http.https_address
        self.zones = ZoneClient(node)
        self.stop = node.shutdown

        self.commands: list[Any] = []
        """The commands that were proposed, including those that are still pending or have failed."""
        self.applied: list[Any] = []
        """The commands whose proposals have returned a result."""
        self.barriers: list[str] = []
        self.held: asyncio.Event | None = None
        """If set, proposals wait for this event."""
        self.failure: Exception | None = None
        """If set, proposals and barriers raise it."""
        self.concurrent_writes: list[Any] = []
        """Commands that are applied just before the next proposal or barrier."""
        self.instead: Any = None
        """If set, this is called with each command instead of `propose`."""
        self.propose = node.proposer.propose
        """Proposes a command past the hooks, as a client of another member would."""
        self._when_readable = node.proposer.when_readable
        self.barrier = AsyncMock(wraps=self._real_barrier)
        """Every barrier of a coroutine goes through this mock, whether it is watched or not."""

        self._watches = watches
        self._loop = asyncio.get_running_loop()
        self._submit = node.proposer.submit
        node.proposer.propose = self._on_propose
        node.proposer.submit = self._on_submit
        node.proposer.barrier = self._on_barrier
        node.proposer.when_readable = self._on_when_readable

    @property
    def dns_address(self) -> tuple[str, int]:
        return self.node.dns_address

    @property
    def dns_host_port(self) -> str:
        return "{}:{}".format(*self.dns_address)

    @property
    def connections(self) -> int:
        """The number of the node's HTTP connections."""
        return self.node.http.connections

    @property
    def applied_index(self) -> int:
        return self.node.consensus.driver.applied_index

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the node's event loop from another thread."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

    async def send(self, method: str, path: str, body: Any = None, **headers: str) -> Answer:
        """Send a request on a connection of its own, so that several can overlap. A dict is sent as JSON."""
        client = Client(self.address)
        try:
            sent = json.dumps(body).encode() if type(body) is dict else body
            return await client.request(method, path, sent, **headers)
        finally:
            await client.close()

    async def get_json(self, path: str) -> Any:
        return (await self.send("GET", path)).json

    async def connect(self, data: bytes = b"") -> Connection:
        """Open a new connection, send `data` and return the connection."""
        conn = await Connection.open(self.address)
        await conn.send(data)
        return conn

    async def exchange(self, data: bytes) -> Answer:
        async with asyncio.timeout(30):
            return await (await self.connect(data)).response()

    async def stream(self, target: str = "/v1/watch", **headers: str) -> EventStream:
        return await EventStream.open(self.address, target, **headers)

    async def wait_for_admission(self, data: bytes = get("/")) -> Connection:
        """Retry on new connections until the server answers `data` with 200. Return that connection."""

        async def admitted() -> Connection | None:
            conn = await self.connect(data)
            with suppress(ConnectionError, asyncio.IncompleteReadError):
                if (await conn.response()).status == 200:
                    return conn
            await conn.close()
            return None

        return await eventually(admitted, "the server admits a connection")

    async def send_and_hold(self, data: bytes) -> Connection:
        """Send a request on a new connection, and return once its proposal is blocked on `held`."""
        self.held = asyncio.Event()
        conn = await self.connect(data)
        await eventually(lambda: self.commands, "the request proposes a command")
        return conn

    async def _on_propose(self, command: Any) -> Any:
        return await (self._propose_watched if self._watches(command) else self.propose)(command)

    def _on_submit(self, command: Any, trace: Any) -> Promise[Any]:
        """Only requests use `submit`, so its commands are always watched."""
        if self.held or self.failure or self.instead or self.concurrent_writes:
            outcome: Promise[Any] = Promise()
            task = asyncio.create_task(self._submit_watched(command, trace))
            task.add_done_callback(
                lambda _: task.cancelled() or outcome.set_result(task.exception() or task.result())
            )
            return outcome

        def on_result(result: Any) -> Any:
            self.applied.append(unwrapped(command))
            return result

        self.commands.append(unwrapped(command))
        return then(self._submit(command, trace), on_result)

    async def _submit_watched(self, command: Any, trace: Any) -> Any:
        CURRENT.set(trace)
        return await self._propose_watched(command)

    async def _propose_watched(self, command: Any) -> Any:
        validate_command(command)
        self.commands.append(unwrapped(command))
        if self.held is not None:
            await self.held.wait()
        await self._interfere()
        result = await (self.instead or self.propose)(command)
        self.applied.append(unwrapped(command))
        return result

    async def _real_barrier(self, consistency: Any) -> None:
        await resolve(self._when_readable(consistency))

    def _on_when_readable(self, consistency: Any) -> Any:
        """Only requests use `when_readable`, so its barriers are always watched."""
        if consistency is Consistency.STALE:
            return self._when_readable(consistency)
        if self.failure or self.concurrent_writes:
            return self._on_barrier(consistency)
        return then(self._when_readable(consistency), lambda _: self.barriers.append(consistency))

    async def _on_barrier(self, consistency: Any) -> None:
        if consistency is Consistency.STALE:  # This isn't a barrier at all.
            await self._real_barrier(consistency)
            return
        await self.barrier(consistency)
        if self._watches(consistency):
            self.barriers.append(consistency)
            await self._interfere()

    async def _interfere(self) -> None:
        if self.failure is not None:
            raise self.failure
        while self.concurrent_writes:
            await self.propose(self.concurrent_writes.pop())


async def quiet_handle(node: Node, watches: Filter = zone_commands) -> NodeHandle:
    """Stop the periodic leader tasks of a node that has settled, and return a handle."""
    await node.leader_task_runner.stop()
    await node.aliases.close()
    return NodeHandle(node, watches)


@asynccontextmanager
async def quiet_node(
    folder: Path, watches: Filter = zone_commands, **settings: Any
) -> AsyncIterator[NodeHandle]:
    """Run a `real_node` that writes nothing on its own, and yield its handle."""
    async with real_node(folder, **settings) as node:
        yield await quiet_handle(node, watches)
