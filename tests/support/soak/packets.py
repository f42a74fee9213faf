"""Publishes packets repeatedly under a set of keys, each time with the next sequence number.

The number makes every answer checkable. A node that acknowledged number 7 must answer DNS queries with 7 or
more, and no node may answer with a number that was never published. Each key belongs to one publisher, which
tracks the last acknowledged number and later attempts. One watcher follows all packets while moving between
nodes, and must receive every change once and in order.
"""

import asyncio
import itertools
import json
import re
import time
from contextlib import closing

from aspen.client import NodeClient
from aspen.errors import ClientError
from aspen.pkarr.core.packet import SignedPacket
from tests.support.e2e.clients import Published, now_us, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.faults.testbed import TOKEN
from tests.support.faults.workload import NOTHING_DONE, Connections, PublishedKey
from tests.support.soak.shared import Shared

PUT_S = 6.0
"""Longer than a node takes to report an unknown outcome (RAFT_PROPOSE_MS)."""
REFUSALS = NOTHING_DONE | {"outcome_unknown"}
NUMBER = re.compile(rb"number=(\d{9})")
WATCH = "watch of packets"
PAUSE_S = 0.2
CAUGHT_UP_S = 30.0


class Key(PublishedKey):
    """One key and its packets."""

    def __init__(self) -> None:
        super().__init__()
        first = sign("number=000000000")
        self.identity = first.identity
        self.name = first.name()
        self.tried = 0
        self._message = SignedPacket.parse(first.identity.endpoint_id, first.payload).message
        self.floors: dict[NodeProcess, int] = {}
        """Node → the highest number that it acknowledged."""

    def next(self) -> Published:
        self.tried += 1
        message = NUMBER.sub(b"number=%09d" % self.tried, self._message)
        return Published(self.identity, SignedPacket.sign(self.identity, message, now_us()).payload, ())


async def publish(shared: Shared, keys: list[Key], per_s: float) -> None:
    """Run one publisher, which has its own keys."""
    in_turn = itertools.cycle(keys)
    with closing(Connections(PUT_S)) as connections:
        async for _ in shared.turns(per_s):
            key = next(in_turn)
            node = shared.pick()
            packet = key.next()
            began = time.monotonic()
            answer = await key.put(packet, connections, node)
            if answer.status == 204:
                shared.times_s["PUT"].append(time.monotonic() - began)
                key.floors[node] = key.tried
                continue
            shared.failed("PUT", answer.json["error"], None if answer.status else node)
            if answer.status and (answer.status != 503 or answer.json["error"] not in REFUSALS):
                shared.problems.append(f"{node} answers a PUT with {answer.status} {answer.body[:200]!r}")


class PacketWatch:
    """Watches all packet changes. Use it from a single event loop."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self.events = 0
        self._index = 0
        """Of the newest event, or of what the newest `progress` says has been told."""
        self._newest_us: dict[str, int] = {}

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            node = self._shared.pick()
            query = {"from": str(self._index + 1)} if self._index else {}
            try:
                async with NodeClient(node.addr, token=TOKEN) as client:
                    async for line in client.stream("/v1/packets/watch/all", query):
                        if line.startswith(b"event: "):
                            name = line[7:].decode()
                        elif line.startswith(b"data: "):
                            self._take(name, json.loads(line[6:]))
            except ClientError as error:
                self._shared.failed(WATCH, error.code, node)
                if error.code == "compacted":
                    self._shared.problems.append(f"{node} has forgotten what came after {self._index}")
            await asyncio.sleep(PAUSE_S)

    def _take(self, name: str, told: dict) -> None:
        if name == "end":
            self._shared.failed(WATCH, told["error"])
            return
        if name != "progress":
            if told["index"] <= self._index:
                self._shared.problems.append(f"the {WATCH} tells {told['index']} after {self._index}")
            for z32, stamp in zip(
                told["keys"], told.get("timestamps_us", [told["timestamp_us"]]), strict=True
            ):
                if stamp <= self._newest_us.get(z32, 0):
                    self._shared.problems.append(f"the {WATCH} tells an older packet of {z32} after a newer")
                self._newest_us[z32] = stamp
                self.events += 1
        self._index = max(self._index, told["index"])

    async def missed(self, packets: dict[str, PublishedKey], index: int) -> str | None:
        """Report any acknowledged packet that the watch missed. Call this once all nodes have applied
        `index`.
        """
        try:
            async with asyncio.timeout(CAUGHT_UP_S):
                while self._index < index:  # noqa: ASYNC110  as it comes
                    await asyncio.sleep(0.05)
        except TimeoutError:
            return f"it has come to {self._index}, not to {index}"
        for z32, key in packets.items():
            stamp = int.from_bytes(key.acknowledged.payload[64:72], "big") if key.acknowledged else 0
            if self._newest_us.get(z32, 0) < stamp:
                return f"it was not told of the packet of {z32} of {stamp}"
        return None
