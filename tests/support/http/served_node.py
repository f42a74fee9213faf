"""A real node as seen by its HTTP clients, with hooks for injecting faults."""

import asyncio
import itertools
import socket
import time
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspen import limits
from aspen.base.systemd import ActivatedSockets
from aspen.base.tasks import Pace
from aspen.config import HttpsConfig
from aspen.http.admin.cluster import CheckReport, MemberCheck
from aspen.http.admin.health import Check, Health, HealthState
from aspen.http.server import service
from aspen.node import Node, bootstrap_node
from aspen.node.health import NodeHealth
from aspen.node.node import reload
from aspen.state.commands import validate_command
from aspen.state.kv.commands import KvSet
from aspen.tcp.clients import Clients
from aspen.telemetry.tracing import CURRENT
from tests.support.http.http_fakes import Answer, Client, Connection, EventStream
from tests.support.real_node import COOKIE, config_of, real_node, set_limit
from tests.support.waiting import eventually

_LIMITED_AS = Clients.limit_key


def get(target: str, fields: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode()


class RawClient(Client):
    """A client that can also open additional raw connections."""

    async def connect(self, data: bytes = b"") -> Connection:
        """Open a new connection, send `data` and return the connection."""
        conn = await Connection.open(self.address)
        await conn.send(data)
        return conn

    async def exchange(self, data: bytes) -> Answer:
        async with asyncio.timeout(30):
            return await (await self.connect(data)).response()

    async def wait_for_admission(self, data: bytes = get("/")) -> Connection:
        """Retry on new connections until the server answers `data` with 200. Return that connection."""
        async with asyncio.timeout(30):
            while True:
                conn = await self.connect(data)
                with suppress(ConnectionError, asyncio.IncompleteReadError):
                    if (await conn.response()).status == 200:
                        return conn
                await conn.close()
                await asyncio.sleep(0.005)

    async def stream(self, target: str = "/v1/watch", **headers: str) -> EventStream:
        return await EventStream.open(self.address, target, **headers)


def forward_result(proposal: Any, then: Any) -> None:
    """Pass the proposal's result or error to `then`, as the proposer's `submit` does."""
    task = asyncio.create_task(proposal)
    task.add_done_callback(lambda _: task.cancelled() or then(task.exception() or task.result()))


class ServedNode(RawClient):
    """A client of a node that also records the proposals and read barriers caused by requests."""

    def __init__(self, node: Node) -> None:
        host, port = node.http.address
        super().__init__(("127.0.0.1" if host == "0.0.0.0" else host, port))
        self.inside = node
        self.url = f"http://127.0.0.1:{port}"
        self.stop = node.shutdown
        self.admin_address = node.http.admin_address
        self.https_address = node.http.https_address
        self.commands: list[Any] = []
        self.barriers: list[str] = []
        self.failure: Exception | None = None  # If set, those proposals and barriers raise it.
        self.held: asyncio.Event | None = None  # If set, proposals wait for this event.
        self._propose = node.proposer.propose
        self._barrier = node.proposer.barrier
        node.proposer.propose = self._proposing
        node.proposer.barrier = self._waiting
        self._submit = node.proposer.submit
        node.proposer.submit = self._submitting

    def _submitting(self, command: Any, trace: Any, then: Any) -> None:
        if self.held is None and self.failure is None:
            self.commands.append(command)
            self._submit(command, trace, then)
        else:
            forward_result(self._proposing(command, of_request=True), then)

    async def _proposing(self, command: Any, *, of_request: bool = False) -> Any:
        if CURRENT.get() is None and not of_request:  # A proposal by the node itself.
            return await self._propose(command)
        validate_command(command)
        self.commands.append(command)
        if self.held is not None:
            await self.held.wait()
        if self.failure is not None:
            raise self.failure
        return await self._propose(command)

    async def _waiting(self, consistency: Any) -> None:
        await self._barrier(consistency)
        if CURRENT.get() is not None:
            self.barriers.append(consistency)
            if self.failure is not None:
                raise self.failure

    async def send_and_hold(self, data: bytes) -> Connection:
        """Send a request on a new connection, and return once its proposal is blocked on `held`."""
        self.held = asyncio.Event()
        conn = await self.connect(data)
        await eventually(lambda: bool(self.commands))
        return conn

    async def write(self, *pairs: tuple[bytes, bytes], **options: int) -> Any:
        """Set keys in one revision, as a client of another member would."""
        return await self._propose(KvSet(pairs, **options))

    async def set(self, **pairs: bytes) -> None:
        await self.write(*((key.encode(), value) for key, value in pairs.items()))

    @property
    def connections(self) -> int:
        return self.inside.http.connections

    @property
    def routed_paths(self) -> list[str]:
        """The path of each route, up to its first parameter."""
        return [route.path.partition("{")[0] for route in self.inside.http.router.handlers]

    def reload(self, **settings: Any) -> None:
        reload(self.inside, self.inside.config.replace(**settings))

    def leave_store(self) -> None:
        """Abort all read transactions, as happens before a snapshot replaces the store."""
        for give_up in self.inside.consensus.store.before_close:
            give_up()

    def record_changes(self) -> list[tuple[Any, ...]]:
        """Record membership changes and checks instead of running them. Changes raise `failure` if set."""
        changes = []

        async def note(*args: Any) -> None:
            changes.append(args)
            if self.failure is not None:
                raise self.failure

        async def check(*args: int) -> CheckReport:
            changes.append(("check", *args))
            return CheckReport(42, False, (MemberCheck(1, "alike", "ab"), MemberCheck(2, "silent", None)))

        for name in ("add_learner", "promote", "remove", "change_membership", "transfer_leader"):
            setattr(self.inside.control, name, partial(note, name.replace("_", "-")))
        self.inside.control.bootstrap = partial(note, "init")
        self.inside.check = check
        return changes


class Nodes:
    """Starts nodes and patches their environment."""

    def __init__(self, folder: Path, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._stack = stack
        self._patch = monkeypatch
        self._numbers = itertools.count()
        # Keep eviction from closing stalled connections unless a test wants it.
        self.limit(TCP_EVICTION_GRACE_MS=600_000)

    async def start(self, name: str = "", **settings: Any) -> ServedNode:
        """Start a node. Upper-case settings override `aspen.limits`. Reusing `name` reuses its data."""
        overrides = {key: settings.pop(key) for key in [*settings] if key.isupper()}
        self.limit(**{key: value for key, value in overrides.items() if not key.startswith("HTTP_")})
        self._patch.setattr("aspen.node.http.HttpLimits", partial(http_limits, overrides))
        folder = self._folder / (name or str(next(self._numbers)))
        return ServedNode(await self._stack.enter_async_context(real_node(folder, **settings)))

    async def start_https(self, host: str = "127.0.0.1", port: int = 0, **settings: Any) -> ServedNode:
        https = HttpsConfig(host=host, port=port, domains=["localhost"], enable_dot=False, enable_doq=False)
        return await self.start(dns={"https_config": https}, **settings)

    async def start_with_admin_socket(self, bound: socket.socket) -> None:
        """Start a node with an admin socket passed in as by systemd socket activation."""
        config = config_of(self._folder / "given", node_id=1, cookie=COOKIE)
        await self._stack.enter_async_context(
            await bootstrap_node(config, ActivatedSockets([("admin", bound)]))
        )

    def limit(self, **overrides: float) -> None:
        """Change constants of `aspen.limits`, also in the modules that have imported them."""
        for name, value in overrides.items():
            self._patch.setattr(limits, name, value)
            set_limit(self._patch, name, value)

    def set_date(self, ms: int) -> None:
        """Freeze the wall clock at `ms` after an arbitrary base time."""
        self._patch.setattr(time, "time_ns", lambda: (4_000_000_000_000 + ms) * 1_000_000)

    def clients_come_from(self, address: str) -> None:
        """Treat all clients as coming from `address`, since loopback clients have no per-client limit."""
        self._patch.setattr(Clients, "limit_key", lambda clients, _: _LIMITED_AS(clients, address))

    def fake_health(self, *checks: tuple[str, str, str], **flags: bool) -> None:
        """Fake the health of nodes started after the first call. Each check is (name, status, reason)."""
        self._health = Health(
            tuple(Check(name, HealthState(s), reason) for name, s, reason in checks), **flags
        )
        self._patch.setattr(NodeHealth, "health", lambda _: self._health)

    def record_pauses(self, *steps_s: float, until: asyncio.Event | None = None) -> list[float]:
        """Record the pauses of paced work whose steps take `steps_s` and then 2 ms each.

        If `until` is given, each pause lasts until that event is set.
        """
        took_s = itertools.chain(steps_s, itertools.repeat(0.002))
        pauses = []
        now = (at for step_s in took_s for at in (-step_s, 0.0))

        async def sleep(seconds: float) -> None:
            pauses.append(seconds)
            await asyncio.sleep(0)
            if until is not None:
                await until.wait()

        for module in ("zones.edit.importing", "zones.routes.routes", "http.server.sse"):
            self._patch.setattr(f"aspen.{module}.Pace", lambda: Pace(lambda: next(now), sleep))
        return pauses


def http_limits(overrides: dict[str, int], **others: Any) -> service.HttpLimits:
    http_overrides = {
        name[5:].lower(): value for name, value in overrides.items() if name.startswith("HTTP_")
    }
    return service.HttpLimits(**others | http_overrides)
