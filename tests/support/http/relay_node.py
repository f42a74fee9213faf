"""A real node as a pkarr relay. Its date stands still, its proposer tells what it is asked, and can fail."""

import asyncio
import time
from contextlib import AsyncExitStack

from aspen.config.sections import PkarrConfig
from aspen.state.packets.commands import PacketsFrom
from tests.support.http.http_fakes import Answer, Line
from tests.support.http.served_node import Lines, hand_on
from tests.support.state.real_node import level_raised, real_node, set_limit
from tests.support.state.signed_packets import NOW_US, PATH


def put(payload: bytes, path: str = PATH, fields: str = "") -> bytes:
    head = f"PUT {path} HTTP/1.1\r\nHost: relay.test\r\n{fields}Content-Length: {len(payload)}\r\n\r\n"
    return head.encode() + payload


def without_sources(command):
    return command.put if isinstance(command, PacketsFrom) else command


class RelayNode(Lines):
    """A client of the node. `write` proposes behind the relay's back."""

    def __init__(self, node) -> None:
        super().__init__(node.http.address)
        self.node, self.write, self.later_ms = node, node.proposer.propose, 0
        self.commands, self.barriers, self._propose = [], [], self.write
        self.meanwhile = []  # commands that take effect just before the next proposal or barrier
        self.failure = self.answer = None
        """What proposals and barriers raise; what proposals return in place of their result."""
        self.open = asyncio.Event()  # proposals wait for it
        self.open.set()

    @property
    def written(self) -> list[bytes]:
        """The payloads that were proposed."""
        return [each.payload for each in self.commands]

    @property
    def entries(self) -> int:
        """In the log so far."""
        return self.node.consensus.driver.applied_index

    async def together(self, *requests: bytes) -> list[Answer]:
        """The answers to requests that the node reads in one turn of the event loop."""
        lines = [await self.admitted() for _ in requests]
        for line, request in zip(lines, requests, strict=True):
            line.writer.write(request)
        return [await line.answer() for line in lines]

    async def propose(self, command):
        self.commands.append(without_sources(command))
        await self.open.wait()
        await self._reach_cluster()
        return self.answer or await self.write(command)

    def submit(self, command, trace, then) -> None:
        is_plain = self.open.is_set() and self.write == self._propose
        if is_plain and not (self.failure or self.answer or self.meanwhile):
            self.commands.append(without_sources(command))
            type(self.node.proposer).submit(self.node.proposer, command, trace, then)
        else:
            hand_on(self.propose(command), then)

    async def barrier(self, consistency) -> None:
        self.barriers.append(consistency)
        await self._reach_cluster()

    async def _reach_cluster(self) -> None:
        if self.failure is not None:
            raise self.failure
        while self.meanwhile:
            await self.write(self.meanwhile.pop())

    async def metric(self, name: str) -> float:
        return float((await self.get("/metrics")).body.decode().split(f"\naspen_{name} ")[1].split()[0])


async def relays(tmp_path, monkeypatch):
    """For a fixture: `await start(…)` takes settings of `[pkarr]`. No duty writes unasked. The date is
    `later_ms` of the last relay after that of `PAYLOAD`."""
    started: list[RelayNode] = []
    monkeypatch.setattr(
        time, "time_ns", lambda: 1_000 * NOW_US + sum(10**6 * r.later_ms for r in started[-1:])
    )
    set_limit(monkeypatch, "CLUSTER_LEVEL_RISE_MS", 1)
    set_limit(monkeypatch, "CLOCK_DIFFERENCE_MS", 10**15)  # `later_ms` is time that has passed, not a jump

    async def start(dns=None, proxies=(), **pkarr) -> RelayNode:
        settings = {"dns": dns, "trusted_proxies": list(proxies), "pkarr": PkarrConfig(**pkarr)}
        node = await stack.enter_async_context(real_node(tmp_path / str(len(started)), **settings))
        await node.housekeeper.stop()
        started.append(relay := RelayNode(node))
        await level_raised(node)
        node.proposer.propose, node.proposer.barrier = relay.propose, relay.barrier
        node.proposer.submit = relay.submit
        return relay

    async with AsyncExitStack() as stack:
        yield start
        await Line.close_all()
