"""A real node serving as a pkarr relay, with a frozen wall clock and an instrumented proposer."""

import asyncio
import time
from contextlib import AsyncExitStack

from aspen.config.sections import PkarrConfig
from aspen.state.packets.commands import PacketsFrom
from tests.support.http.http_fakes import Answer, Connection
from tests.support.http.served_node import RawClient, forward_result
from tests.support.real_node import level_raised, real_node, set_limit
from tests.support.state.signed_packets import NOW_US, PATH


def put(payload: bytes, path: str = PATH, fields: str = "") -> bytes:
    head = f"PUT {path} HTTP/1.1\r\nHost: relay.test\r\n{fields}Content-Length: {len(payload)}\r\n\r\n"
    return head.encode() + payload


def without_sources(command):
    return command.put if isinstance(command, PacketsFrom) else command


class RelayNode(RawClient):
    """A client of the node. `write` proposes a command directly, bypassing the pkarr relay."""

    def __init__(self, node) -> None:
        super().__init__(node.http.address)
        self.node = node
        self.write = node.proposer.propose
        self.later_ms = 0
        self.commands = []
        self.barriers = []
        self._propose = self.write
        self.concurrent_writes = []  # Commands that are applied just before the next proposal or barrier.
        self.failure = self.response = None
        """If set, proposals and barriers raise `failure`, or proposals return `response` as their result."""
        self.open = asyncio.Event()  # Proposals wait until this event is set.
        self.open.set()

    @property
    def written(self) -> list[bytes]:
        """The payloads that were proposed."""
        return [command.payload for command in self.commands]

    @property
    def entries(self) -> int:
        """The number of log entries applied so far."""
        return self.node.consensus.driver.applied_index

    async def send_together(self, *requests: bytes) -> list[Answer]:
        """Send the requests so that the node reads them in one event loop iteration. Return the responses."""
        conns = [await self.wait_for_admission() for _ in requests]
        for conn, request in zip(conns, requests, strict=True):
            conn.writer.write(request)
        return [await conn.response() for conn in conns]

    async def propose(self, command):
        self.commands.append(without_sources(command))
        await self.open.wait()
        await self._reach_cluster()
        return self.response or await self.write(command)

    def submit(self, command, trace, then) -> None:
        is_plain = self.open.is_set() and self.write == self._propose
        if is_plain and not (self.failure or self.response or self.concurrent_writes):
            self.commands.append(without_sources(command))
            type(self.node.proposer).submit(self.node.proposer, command, trace, then)
        else:
            forward_result(self.propose(command), then)

    async def barrier(self, consistency) -> None:
        self.barriers.append(consistency)
        await self._reach_cluster()

    async def _reach_cluster(self) -> None:
        if self.failure is not None:
            raise self.failure
        while self.concurrent_writes:
            await self.write(self.concurrent_writes.pop())

    async def metric(self, name: str) -> float:
        return float((await self.get("/metrics")).body.decode().split(f"\naspen_{name} ")[1].split()[0])


async def relays(tmp_path, monkeypatch):
    """Yield a function that starts a pkarr relay with the given `[pkarr]` settings, for use as a fixture.

    Periodic leader tasks are stopped. The wall clock reads the timestamp of `PAYLOAD` plus the `later_ms` of
    the most recently started relay.
    """
    started: list[RelayNode] = []
    monkeypatch.setattr(
        time, "time_ns", lambda: 1_000 * NOW_US + sum(10**6 * r.later_ms for r in started[-1:])
    )
    set_limit(monkeypatch, "CLUSTER_LEVEL_FAST_CHECK_MS", 1)
    # Treat `later_ms` as elapsed time, not as a clock jump.
    set_limit(monkeypatch, "CLOCK_TOLERANCE_MS", 10**15)

    async def start(dns=None, proxies=(), **pkarr) -> RelayNode:
        settings = {"dns": dns, "trusted_proxies": list(proxies), "pkarr": PkarrConfig(**pkarr)}
        node = await stack.enter_async_context(real_node(tmp_path / str(len(started)), **settings))
        await node.leader_task_runner.stop()
        started.append(relay := RelayNode(node))
        await level_raised(node)
        node.proposer.propose = relay.propose
        node.proposer.barrier = relay.barrier
        node.proposer.submit = relay.submit
        return relay

    async with AsyncExitStack() as stack:
        yield start
        await Connection.close_all()
