"""A real node as its HTTP clients see it, and the ways to make it misbehave."""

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
from aspen.base.systemd import GivenSockets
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
from tests.support.http.http_fakes import Answer, Client, EventLine, Line, within
from tests.support.state.real_node import COOKIE, config_of, real_node, set_limit

_LIMITED_AS = Clients.limited_as


def get(target: str, fields: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode()


class Lines(Client):
    """A client that also opens further connections."""

    async def sent(self, data: bytes = b"") -> Line:
        """A new connection on which this was sent."""
        line = await Line.open(self.address)
        await line.send(data)
        return line

    async def exchange(self, data: bytes) -> Answer:
        async with asyncio.timeout(30):
            return await (await self.sent(data)).answer()

    async def admitted(self, data: bytes = get("/")) -> Line:
        """A new connection, as soon as the server has room for it and its request."""
        async with asyncio.timeout(30):
            while True:
                line = await self.sent(data)
                with suppress(ConnectionError, asyncio.IncompleteReadError):
                    if (await line.answer()).status == 200:
                        return line
                await line.close()
                await asyncio.sleep(0.005)

    async def stream(self, target: str = "/v1/watch", **headers: str) -> EventLine:
        return await EventLine.open(self.address, target, **headers)


def hand_on(proposal: Any, then: Any) -> None:
    """Give its result or error to `then`, as the proposer's `submit` does."""
    task = asyncio.create_task(proposal)
    task.add_done_callback(lambda _: task.cancelled() or then(task.exception() or task.result()))


class Served(Lines):
    """A client of a node. It also knows what requests have asked of the node's proposer."""

    def __init__(self, node: Node) -> None:
        host, port = node.http.address
        super().__init__(("127.0.0.1" if host == "0.0.0.0" else host, port))
        self.inside, self.url, self.stop = node, f"http://127.0.0.1:{port}", node.shutdown
        self.admin_address, self.https_address = node.http.admin_address, node.http.https_address
        self.commands: list[Any] = []
        self.barriers: list[str] = []
        self.failure: Exception | None = None  # raised by their proposals and barriers
        self.held: asyncio.Event | None = None  # proposals wait for it
        self._propose, self._barrier = node.proposer.propose, node.proposer.barrier
        node.proposer.propose, node.proposer.barrier = self._proposing, self._waiting
        self._submit, node.proposer.submit = node.proposer.submit, self._submitting

    def _submitting(self, command: Any, trace: Any, then: Any) -> None:
        if self.held is None and self.failure is None:
            self.commands.append(command)
            self._submit(command, trace, then)
        else:
            hand_on(self._proposing(command, of_request=True), then)

    async def _proposing(self, command: Any, *, of_request: bool = False) -> Any:
        if CURRENT.get() is None and not of_request:  # the node's own work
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

    async def held_up(self, data: bytes) -> Line:
        """A new connection, whose request has come as far as its proposal. That waits for `held`."""
        self.held = asyncio.Event()
        line = await self.sent(data)
        await within(30, lambda: bool(self.commands))
        return line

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
        """Without their parameters."""
        return [each.path.partition("{")[0] for each in self.inside.http.router.handlers]

    def reload(self, **settings: Any) -> None:
        reload(self.inside, self.inside.config.replace(**settings))

    def leave_store(self) -> None:
        """Readers lose their transactions, as before a snapshot replaces the store."""
        for give_up in self.inside.consensus.store.before_leaving:
            give_up()

    def note_changes(self) -> list[tuple[Any, ...]]:
        """From now on changes and checks of the cluster are only listed; changes raise `failure`."""
        changes = []

        async def note(*what: Any) -> None:
            changes.append(what)
            if self.failure is not None:
                raise self.failure

        async def check(*what: int) -> CheckReport:
            changes.append(("check", *what))
            return CheckReport(42, False, (MemberCheck(1, "alike", "ab"), MemberCheck(2, "silent", None)))

        for name in ("add_learner", "promote", "remove", "change_membership", "transfer_leader"):
            setattr(self.inside.control, name, partial(note, name.replace("_", "-")))
        self.inside.control.found, self.inside.check = partial(note, "init"), check
        return changes


class Nodes:
    """Starts nodes, and changes the world in which they run."""

    def __init__(self, folder: Path, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder, self._stack, self._patch = folder, stack, monkeypatch
        self._numbers = itertools.count()
        self.limit(TCP_EVICTION_GRACE_MS=600_000)  # Only what is tested ends a stalled connection.

    async def start(self, name: str = "", **settings: Any) -> Served:
        """Settings in capitals are constants of `aspen.limits`. The same `name` has the same data."""
        bounds = {key: settings.pop(key) for key in [*settings] if key.isupper()}
        self.limit(**{key: value for key, value in bounds.items() if not key.startswith("HTTP_")})
        self._patch.setattr("aspen.node.http.HttpLimits", partial(http_limits, bounds))
        folder = self._folder / (name or str(next(self._numbers)))
        return Served(await self._stack.enter_async_context(real_node(folder, **settings)))

    async def start_https(self, host: str = "127.0.0.1", port: int = 0, **settings: Any) -> Served:
        https = HttpsConfig(host=host, port=port, domains=["localhost"], enable_dot=False, enable_doq=False)
        return await self.start(dns={"https_config": https}, **settings)

    async def start_with_admin_socket(self, bound: socket.socket) -> None:
        """As if systemd had opened it."""
        config = config_of(self._folder / "given", node_id=1, cookie=COOKIE)
        await self._stack.enter_async_context(await bootstrap_node(config, GivenSockets([("admin", bound)])))

    def limit(self, **bounds: float) -> None:
        """Change constants of `aspen.limits`, also in the modules that have imported them."""
        for name, value in bounds.items():
            self._patch.setattr(limits, name, value)
            set_limit(self._patch, name, value)

    def set_date(self, ms: int) -> None:
        """The nodes' date stands still, so long after an arbitrary one."""
        self._patch.setattr(time, "time_ns", lambda: (4_000_000_000_000 + ms) * 1_000_000)

    def clients_come_from(self, address: str) -> None:
        """Those of this machine have no limit of their own."""
        self._patch.setattr(Clients, "limited_as", lambda clients, _: _LIMITED_AS(clients, address))

    def feel(self, *checks: tuple[str, str, str], **able: bool) -> None:
        """The health of nodes that start after the first call: name, status and reason of each check."""
        self._health = Health(tuple(Check(name, HealthState(s), why) for name, s, why in checks), **able)
        self._patch.setattr(NodeHealth, "health", lambda _: self._health)

    def count_rests(self, *steps_s: float, until: asyncio.Event | None = None) -> list[float]:
        """The rests of long work whose steps take so long, and then 2 ms. They last `until` it is set."""
        took_s = itertools.chain(steps_s, itertools.repeat(0.002))
        rests, now = [], (at for step_s in took_s for at in (-step_s, 0.0))

        async def sleep(seconds: float) -> None:
            rests.append(seconds)
            await asyncio.sleep(0)
            if until is not None:
                await until.wait()

        for module in ("zones.edit.importing", "zones.routes.routes", "http.server.sse"):
            self._patch.setattr(f"aspen.{module}.Pace", lambda: Pace(lambda: next(now), sleep))
        return rests


def http_limits(bounds: dict[str, int], **others: Any) -> service.HttpLimits:
    given = {name[5:].lower(): value for name, value in bounds.items() if name.startswith("HTTP_")}
    return service.HttpLimits(**others | given)
