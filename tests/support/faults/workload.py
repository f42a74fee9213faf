"""Clients that continuously write, read and publish, and record every response.

All clients share the keys, and each value is written once. A key is retired after some operations, so that
its history stays short enough to check. Publishers PUT signed packets under their own keys. A write counts as
failed only if it was never sent, or the node reports that it wasn't proposed.
"""

import asyncio
import base64
import itertools
import json
import random
import time
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.e2e.clients import Answer, Published, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.faults.testbed import TOKEN
from tests.support.sim.history import History, Kind, Operation, Outcome, ReadMode

CONNECT_S = 1.0
OPERATION_S = 2.5
PAUSE_S = 0.02  # after a refusal
KEYS_AT_A_TIME = 3
OPERATIONS_PER_KEY = 200
OTHER_KEYS = 50
KEYS_PER_PUBLISHER = 1_000  # Without a bound, snapshots would take ever longer in a long run.
NOTHING_DONE = frozenset({"not_sent", "no_leader", "not_leader", "overloaded", "no_room"})
HEAD = f"Authorization: Bearer {TOKEN}\r\nAccept: application/octet-stream, */*\r\n"


class Connections:
    """A persistent connection to each node. Requests are sent one at a time and are never retried.

    Many HTTP clients silently retry a PUT on a new connection, which would execute one operation in the
    history twice.
    """

    def __init__(self, timeout_s: float = OPERATION_S) -> None:
        self._timeout_s = timeout_s
        self._streams: dict[NodeProcess, tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}

    async def request(self, node: NodeProcess, method: str, path: str, body: bytes = b"") -> Answer:
        """Send a request. Status 0 means `not_sent`, or `no_answer` if the request may have taken effect."""
        head = f"{method} {path} HTTP/1.1\r\nHost: {node.host}\r\n{HEAD}Content-Length: {len(body)}\r\n\r\n"
        try:
            if node not in self._streams:
                async with asyncio.timeout(CONNECT_S):
                    self._streams[node] = await asyncio.open_connection(node.host, node.http_port)
        except OSError:
            return Answer(0, {}, b'{"error": "not_sent"}')
        reader, writer = self._streams[node]
        writer.write(head.encode() + body)
        try:
            async with asyncio.timeout(self._timeout_s):
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").strip().split("\r\n")
                headers = dict(line.lower().split(": ", 1) for line in lines)
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                answer = Answer(int(first.split()[1]), headers, body)
        except OSError, EOFError:
            answer = Answer(0, {"connection": "close"}, b'{"error": "no_answer"}')
        if answer.headers.get("connection") == "close":
            self._streams.pop(node)[1].transport.abort()
        return answer

    def close(self) -> None:
        for _, writer in self._streams.values():
            writer.transport.abort()


class Acknowledged(NamedTuple):
    """A successful response, with the revision of the write or of the state that was read."""

    operation: Operation
    node_id: int
    called_s: float
    ended_s: float
    revision: int
    changed: int


@dataclass
class PublishedKey:
    """The outcomes of the packets published under one key."""

    acknowledged: Published | None = None
    open: list[Published] = field(default_factory=list)
    """Later attempts whose outcome is unknown."""

    async def put(self, packet: Published, connections: Connections, node: NodeProcess) -> Answer:
        answer = await connections.request(node, "PUT", packet.path, packet.payload)
        if answer.status == 204:
            self.acknowledged = packet
            self.open = []
        elif answer.json["error"] not in NOTHING_DONE:
            self.open.append(packet)
        return answer


class Workload:
    """The clients and their histories. Use it from a single event loop."""

    def __init__(
        self, nodes: list[NodeProcess], seed: float, reads: str = "consistent", pause_s: float = 0.0
    ):
        """`reads` is the consistency level of most reads. A few use leader reads instead."""
        self._nodes = nodes
        self._rng = random.Random(seed)
        self._reads = reads
        self._pause_s = pause_s
        self.history = History()
        self.told: list[Acknowledged] = []
        self.packets: dict[str, PublishedKey] = defaultdict(PublishedKey)
        self.outcomes: Counter[str] = Counter()
        self._uses: Counter[int] = Counter()
        """Key → number of operations on it; keys in use and those left."""
        self._keys = list(range(KEYS_AT_A_TIME))
        self._values = itertools.count(1)
        self._leader: NodeProcess | None = None
        self._stopping = False

    def start(self, clients: int, publishers: int) -> None:
        everyone = [*map(self._client, range(clients)), *map(self._publisher, range(publishers))]
        self._tasks = asyncio.gather(*everyone)

    async def stop(self) -> None:
        """Let every client finish its current operation."""
        self._stopping = True
        await self._tasks

    def _some_key(self) -> int:
        place = self._rng.randrange(KEYS_AT_A_TIME)
        key = self._keys[place]
        self._uses[key] += 1
        if self._uses[key] >= OPERATIONS_PER_KEY:
            self._keys[place] += KEYS_AT_A_TIME
        return key

    async def _client(self, client: int) -> None:
        with closing(Connections()) as connections:
            while not self._stopping:
                node = self._rng.choice(self._nodes)
                draw = self._rng.random()
                act = self._operate
                if draw < 0.45:
                    operation = Operation(client, Kind.WRITE, self._some_key(), value=next(self._values))
                elif draw < 0.5:
                    operation = Operation(client, Kind.WRITE, -1)
                    act = self._change_others
                elif draw < 0.9 or not self._leader:
                    operation = Operation(client, Kind.READ, self._some_key())
                else:
                    operation = Operation(client, Kind.READ, self._some_key(), mode=ReadMode.LEADER)
                    node = self._leader
                succeeded = await act(operation, connections, node)
                await asyncio.sleep(max(self._pause_s, 0 if succeeded else PAUSE_S))

    async def _ask(
        self, operation: Operation, connections: Connections, node: NodeProcess, *request
    ) -> Answer:
        """Send a request, and record the revision and the leader from the response."""
        called_s = time.monotonic()
        reads = operation.kind is Kind.READ
        answer = await connections.request(node, *request)
        if leader_id := answer.headers.get("aspen-known-leader"):
            self._leader = next((each for each in self._nodes if each.node_id == int(leader_id)), None)
        if answer.status == 200 or (reads and answer.status == 404):
            revision = int(answer.headers["aspen-revision"])
            changed = 0 if reads else answer.json["changed"]
            self.told.append(
                Acknowledged(operation, node.node_id, called_s, time.monotonic(), revision, changed)
            )
        return answer

    async def _operate(self, operation: Operation, connections: Connections, node: NodeProcess) -> bool:
        """Perform an operation, record its outcome, and return True if it succeeded."""
        path = f"/v1/kv/faults-{operation.key}"
        reads = operation.kind is Kind.READ
        mode = "leader" if operation.mode is ReadMode.LEADER else self._reads
        request = ("GET", f"{path}?consistency={mode}") if reads else ("PUT", path, b"%d" % operation.value)
        self.history.call(operation)
        answer = await self._ask(operation, connections, node, *request)
        if answer.status == 200 or (reads and answer.status == 404):
            outcome = Outcome.OK
        else:
            outcome = Outcome.REFUSED if answer.json["error"] in NOTHING_DONE else Outcome.UNKNOWN
        self.history.end(operation, outcome, int(answer.body) if reads and answer.status == 200 else 0)
        self.outcomes[f"{operation.kind.value} {outcome.value}"] += 1
        return outcome is Outcome.OK

    async def _change_others(self, operation: Operation, connections: Connections, node: NodeProcess) -> bool:
        """Set or delete several keys in one request. Only the revisions of these keys are recorded."""
        rng = self._rng
        keys = [f"other-{key}" for key in rng.sample(range(OTHER_KEYS), 3)]
        value = base64.b64encode(rng.randbytes(rng.choice([0, 10, 3_000]))).decode()
        pairs = [{"key": base64.b64encode(key.encode()).decode(), "value": value} for key in keys]
        body = json.dumps({"pairs": pairs})
        request = rng.choice([("POST", "/v1/kv", body.encode()), ("DELETE", f"/v1/kv/{keys[0]}")])
        answer = await self._ask(operation, connections, node, *request)
        self.outcomes["other ok" if answer.status == 200 else f"other {answer.json['error']}"] += 1
        return answer.status > 0

    async def read_all(self) -> None:
        """Read every key that was ever used one last time, through each node in turn."""
        with closing(Connections()) as connections:
            for key, node in zip(self._uses, itertools.cycle(self._nodes)):
                await self._operate(Operation(0, Kind.READ, key), connections, node)

    async def _publisher(self, publisher: int) -> None:
        rng = self._rng
        mine = []
        numbers = itertools.count()
        with closing(Connections()) as connections:
            while not self._stopping:
                is_update = len(mine) == KEYS_PER_PUBLISHER or (mine and rng.random() < 0.3)
                identity = rng.choice(mine) if is_update else None
                packet = sign(f"number={publisher}-{next(numbers)}", identity=identity)
                if not is_update:
                    mine.append(packet.identity)
                answer = await self.packets[packet.z32].put(packet, connections, rng.choice(self._nodes))
                self.outcomes["packet ok" if answer.status == 204 else f"packet {answer.json['error']}"] += 1
                await asyncio.sleep(PAUSE_S)
