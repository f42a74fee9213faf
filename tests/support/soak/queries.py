"""DNS clients, one transport each, that check every answer against the acknowledged writes."""

import asyncio
import struct
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

import dns.message
import dns.name

from tests.support.e2e.clients import now_us
from tests.support.e2e.cluster import NodeProcess
from tests.support.soak.packets import NUMBER, Key
from tests.support.soak.query_load import OPEN, Ask
from tests.support.soak.shared import Shared

ANSWER_S = 2.0
OPEN_S = 5.0
QUERIES_PER_CONNECTION = 200
"""The number of queries per connection, after which the client reconnects."""
IDLE_S = 5.0
"""A connection that has been idle this long isn't reused, since servers close it after ten seconds."""
NOERROR = 0
NXDOMAIN = 3
ABSENT_PART = 0.1
CLIENTS = [("UDP", 0.15)] * 4 + [("TCP", 0.07), ("TLS", 0.06), ("HTTPS", 0.05), ("QUIC", 0.02)] * 2
"""Each client's transport and share of the queries. QUIC costs more CPU in the client than the server."""


@dataclass
class _Kept:
    stack: AsyncExitStack
    ask: Ask
    used: float = 0.0
    uses: int = 0


class QueryClient:
    """A DNS client for one transport."""

    def __init__(self, transport: str, shared: Shared, keys: list[Key]) -> None:
        self._open = OPEN[transport]
        self._kind = f"DNS {transport}"
        self._shared = shared
        self._keys = keys
        self._kept: dict[NodeProcess, _Kept] = {}

    async def run(self, per_s: float) -> None:
        shared = self._shared
        async for _ in shared.turns(per_s):
            node = shared.pick()
            try:
                await self._question(node, shared.rng.choice(self._keys), shared.rng.random() < ABSENT_PART)
            except (OSError, EOFError) as error:
                shared.failed(self._kind, type(error).__name__, node)
                await self._drop(node)
        for node in list(self._kept):
            await self._drop(node)

    async def _question(self, node: NodeProcess, key: Key, absent: bool) -> None:
        name = f"absent.{key.name}" if absent else key.name
        floor = key.floors.get(node, 0)
        query = question(name, self._shared.rng.getrandbits(16))
        kept = await self._connection(node)
        kept.used, kept.uses = time.monotonic(), kept.uses + 1
        async with asyncio.timeout(ANSWER_S):
            answer = await kept.ask(query)
        self._shared.times_s[self._kind].append(time.monotonic() - kept.used)
        if problem := wrong(answer, query, floor, key.tried, absent):
            self._shared.problems.append(f"{node} by {self._kind} for {name}: {problem} (at {now_us()} µs)")

    async def _connection(self, node: NodeProcess) -> _Kept:
        kept = self._kept.get(node)
        if kept is None or kept.uses >= QUERIES_PER_CONNECTION or time.monotonic() - kept.used > IDLE_S:
            await self._drop(node)
            stack = AsyncExitStack()
            async with asyncio.timeout(OPEN_S):
                self._kept[node] = _Kept(stack, await stack.enter_async_context(self._open(node)))
        return self._kept[node]

    async def _drop(self, node: NodeProcess) -> None:
        if kept := self._kept.pop(node, None):
            with suppress(OSError, EOFError):
                async with asyncio.timeout(ANSWER_S):
                    await kept.stack.aclose()


def question(name: str, message_id: int) -> bytes:
    """Build a non-recursive TXT query with an EDNS payload size of 1232."""
    owner = dns.name.from_text(name).to_wire()
    header = struct.pack("!HHHHHH", message_id, 0, 1, 0, 0, 1)
    return header + owner + struct.pack("!HH", 16, 1) + b"\0" + struct.pack("!HHIH", 41, 1232, 0, 0)


def wrong(answer: bytes, query: bytes, floor: int, newest: int, absent: bool) -> str | None:
    """Describe what is wrong with an answer, if anything."""
    if answer[:2] != query[:2] or len(answer) < 12:
        return "not an answer to the question"
    rcode = answer[3] & 15
    if absent:
        return None if rcode == NXDOMAIN else f"a name that isn't there has rcode {rcode}"
    if rcode == NXDOMAIN:
        return f"NXDOMAIN, though it acknowledged {floor}" if floor else None
    if rcode != NOERROR:
        return f"rcode {rcode}"
    found = NUMBER.search(answer)
    if found is None:
        return f"no number in {dns.message.from_wire(answer)}"
    if not floor <= int(found[1]) <= newest:
        return f"number {int(found[1])}, not {floor} (acknowledged by this node) to {newest}"
    return None
