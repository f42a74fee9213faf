"""Records a history of key-value operations and checks that it is linearizable.

Every response carries a revision, and a watch from the first revision reports what each revision changed.
This gives a total order of the writes. The history is linearizable if that order explains every response and
respects real time: a read returns the state at its revision, and an operation that starts after another has
finished has no smaller revision. Since the order is known, no search is needed.
"""

import asyncio
import itertools
import random
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass

from aspen.client import Changes, Client, KvScan, NodeClient, compare, op_get, op_put
from aspen.errors import ClientCompareFailed, ClientError, ClientNotFound, ClientOutcomeUnknown

KEYS = [b"h/%d" % n for n in range(4)]
END = b"end"
"""The key that a test writes last."""
ABSENT = b""
"""Represents a missing key. No write uses this value."""
PRESENT = b"*"
"""In `KvOperation.before`, matches any existing value. No write uses this value."""
KINDS = ("read", "read", "leader", "stale", "stale", "monotonic", "put", "put", "put", "cas", "txn", "delete")
READS = {"read": "consistent", "leader": "leader", "stale": "stale", "monotonic": "stale"}
"""The consistency level of each kind of read. `monotonic` also sends the client's newest revision."""


@dataclass
class KvOperation:
    """One operation and its result."""

    client: int
    node: int
    kind: str
    key: bytes
    called: float
    ended: float = 0.0
    outcome: str = "pending"
    """`ok`, `refused` (definitely not applied) or `unknown`."""
    revision: int = 0
    found: bytes | None = None
    """The value that a read or a failed comparison observed."""
    wrote: bytes | None = None
    """The value that the operation tried to write, or ABSENT for a delete."""
    before: bytes | None = None
    """For a conditional write, the value that the key must have had just before."""
    stale: bool = False
    floor: int = 0
    """The minimum revision that a monotonic read requested."""


class KvHistoryRecorder:
    """Clients that read and write a few shared keys through all nodes and record the results."""

    def __init__(
        self, addrs: list[str], seed: int, *, token=None, reads="consistent", pause_s=0.0, timeout_ms=2_500
    ) -> None:
        """Each client sleeps for `pause_s` between operations.

        With `reads="stale"`, consistent reads are downgraded to stale reads, which the checker must detect.
        """
        self._addrs = addrs
        self._token = token
        self._pause_s = pause_s
        self._timeout_ms = timeout_ms
        self._asked = READS | {"read": reads}
        self._rng = random.Random(seed)
        self._values = itertools.count(1)
        self._newest: dict[int, int] = {}
        """The newest revision that each client has seen."""
        self.told: list[KvOperation] = []

    async def client(self, number: int, until: asyncio.Event) -> None:
        """Run operations sequentially until `until` is set, each on a random node and without retries."""
        nodes = [NodeClient(addr, token=self._token, timeout_ms=self._timeout_ms) for addr in self._addrs]
        async with AsyncExitStack() as stack:
            for node in nodes:
                await stack.enter_async_context(node)
            while not until.is_set():
                at = self._rng.randrange(len(nodes))
                done = await self._operate(number, at, nodes[at])
                await asyncio.sleep(max(self._pause_s, 0.0 if done else 0.02))

    async def _operate(self, number: int, at: int, node: NodeClient) -> bool:
        rng = self._rng
        kind = rng.choice(KINDS)
        operation = KvOperation(number, at, kind, rng.choice(KEYS), asyncio.get_running_loop().time())
        if kind == "monotonic":
            operation.floor = self._newest.get(number, 0)
        self.told.append(operation)
        try:
            await (self._read if kind in READS else self._write)(operation, node)
            operation.outcome = "ok"
            self._newest[number] = max(self._newest.get(number, 0), operation.revision)
        except ClientOutcomeUnknown:
            operation.outcome = "unknown"
        except ClientError:
            operation.outcome = "refused"
        operation.ended = asyncio.get_running_loop().time()
        return operation.outcome == "ok"

    async def _write(self, operation: KvOperation, node: NodeClient) -> None:
        key = operation.key
        operation.wrote = b"%d" % next(self._values)
        if operation.kind == "put":
            operation.revision = (await node.kv_put(key, operation.wrote)).revision
        elif operation.kind == "delete":
            operation.wrote = ABSENT
            operation.before = PRESENT
            try:
                operation.revision = (await node.kv_delete(key)).revision
            except ClientNotFound:
                operation.wrote = None  # nothing changed, and the response has no revision
        elif operation.kind == "cas":
            await self._compare_and_swap(operation, node)
        else:
            result = await node.kv_txn(
                [compare(key, exists=True)], [op_put(key, operation.wrote)], [op_get(key)]
            )
            operation.revision = result.revision
            operation.before = PRESENT
            if not result.succeeded:
                operation.wrote = None
                operation.found = ABSENT

    async def _read(self, operation: KvOperation, node: NodeClient) -> None:
        """Read with a scan, which returns the revision even if the key is absent."""
        operation.stale = READS[operation.kind] == "stale"
        query: dict[str, str | bytes] = {"consistency": self._asked[operation.kind], "prefix": operation.key}
        if operation.floor:
            query["min_revision"] = str(operation.floor)
        try:
            answer = await node.call("GET", "/v1/kv", query)
        except ClientNotFound:
            raise AssertionError("a scan must not return 404") from None
        operation.revision = answer.revision
        entries = answer.read(KvScan).entries
        operation.found = entries[0].value if entries else ABSENT

    async def _compare_and_swap(self, operation: KvOperation, node: NodeClient) -> None:
        guess = [other.wrote for other in self.told[-30:] if other.key == operation.key and other.wrote]
        expected = self._rng.choice(guess) if guess else b"none"
        operation.before = expected
        try:
            operation.revision = (
                await node.kv_put(operation.key, operation.wrote, if_value=expected)
            ).revision
        except ClientCompareFailed:
            operation.wrote = None


async def collect_changes(client: Client, start: int) -> list[Changes]:
    """Return every batch of changes, up to and including the write of `END`."""
    batches = []
    async with aclosing(client.kv_watch(start=start)) as watch:
        while not batches or batches[-1].changes[0].key != END:
            if (entry := await anext(watch)).changes:
                batches.append(entry)
    return batches


def check_kv_history(operations: list[KvOperation], changes: list[Changes], first: int) -> list[str]:
    """Return the anomalies in the history, given all changes after revision `first` in order."""
    problems: list[str] = []
    revisions = [batch.revision for batch in changes]
    if revisions != list(range(first + 1, first + 1 + len(changes))):
        problems.append("the watch skipped or repeated a revision")
    states: dict[int, dict[bytes, bytes]] = {first: {}}
    state: dict[bytes, bytes] = {}
    written: dict[bytes, int] = {}
    for batch in changes:
        for change in batch.changes:
            state = {**state, change.key: change.value if change.type == "put" else ABSENT}
            if change.type == "put":
                if change.value in written:
                    problems.append(f"{change.value!r} was written twice")
                written[change.value] = batch.revision
        states[batch.revision] = state
    for operation in operations:
        problems += _check_result(operation, states, written)
    return problems + _check_real_time_order(operations) + _check_monotonic_reads(operations)


def _check_result(
    operation: KvOperation, states: dict[int, dict[bytes, bytes]], written: dict[bytes, int]
) -> list[str]:
    if operation.outcome == "refused" and operation.wrote and operation.wrote in written:
        return [f"{operation}: rejected but applied"]
    if operation.outcome != "ok" or not operation.revision:
        return []
    state = states.get(operation.revision)
    if state is None:
        return [f"{operation}: there was no such revision"]
    value = state.get(operation.key, ABSENT)
    if operation.wrote is not None and value != operation.wrote:
        return [f"{operation}: at its revision the key is {value!r}"]
    if operation.wrote is not None and operation.before is not None:
        previous = states.get(operation.revision - 1, {}).get(operation.key, ABSENT)
        if previous == ABSENT or operation.before not in (PRESENT, previous):
            return [f"{operation}: just before it the key was {previous!r}"]
    if operation.wrote is None and operation.found is not None and value != operation.found:
        return [f"{operation}: at the revision it read, the key is {value!r}"]
    return []


def _check_real_time_order(operations: list[KvOperation]) -> list[str]:
    """Check that no operation is ordered before one that finished before it started."""
    done = [
        operation
        for operation in operations
        if operation.outcome == "ok" and operation.revision and not operation.stale
    ]
    ends = sorted(done, key=lambda operation: operation.ended)
    problems: list[str] = []
    newest = 0
    at = 0
    for operation in sorted(done, key=lambda each: each.called):
        while at < len(ends) and ends[at].ended < operation.called:
            newest = max(newest, ends[at].revision)
            at += 1
        if operation.revision < newest or (operation.revision == newest and operation.wrote is not None):
            problems.append(f"{operation}: an earlier operation finished at revision {newest}")
    return problems


def _check_monotonic_reads(operations: list[KvOperation]) -> list[str]:
    """Check that a client's stale reads never go back in time on one node, nor below a requested revision."""
    newest: dict[tuple[int, int], int] = {}
    problems: list[str] = []
    for operation in operations:
        if operation.outcome == "ok" and operation.stale:
            client_and_node = (operation.client, operation.node)
            if operation.revision < newest.get(client_and_node, 0):
                problems.append(f"{operation}: an earlier stale read through the same node saw more")
            newest[client_and_node] = operation.revision
            if operation.revision < operation.floor:
                problems.append(f"{operation}: the revision is below the requested minimum")
    return problems
