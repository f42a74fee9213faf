"""A model of the public DHT, on an event loop with simulated time.

The model has four million nodes, which exist only as functions of their position in the ID space and the
seed. Their routing tables have buckets of eight. Like libtorrent, a node bans a client that sends too much.
"""

import asyncio
import hashlib
import random
import selectors
import socket
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any
from unittest.mock import Mock

from aspen.pkarr.core.krpc import decode, encode, item_fields, target
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtClient

BITS = 22
BUCKET = 8
ROUTER = ("10.255.0.1", 6881)
"""The bootstrap server. It stores nothing, and ignores `get`."""
ITEM_LIFE_S = 7_200


class _SkippingSelector(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "every task is waiting forever"
        self.now_s += timeout
        return []


class SimulatedLoop(asyncio.SelectorEventLoop):
    """Skips ahead instead of waiting, and connects UDP sockets to `dht`."""

    dht: ModelDht

    def __init__(self) -> None:
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    async def getaddrinfo(self, host, port, **_):
        return [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", (host, port))]

    async def create_datagram_endpoint(self, protocol_factory, **_):
        protocol = protocol_factory()
        return Mock(sendto=lambda data, address: self.dht.receive(data, address, protocol)), protocol


def run_simulated(coroutine: Coroutine) -> Any:
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        return runner.run(coroutine)


def simulated(test):
    """Run an async test in simulated time."""

    @wraps(test)
    def run(*arguments, **options):
        run_simulated(test(*arguments, **options))

    return run


def now_s() -> float:
    return asyncio.get_running_loop().time()


class ModelDht:
    def __init__(
        self, seed: int, silent: float = 0.25, loss: float = 0.02, median_rtt_s: float = 0.15
    ) -> None:
        """`silent` is the share of nodes that never respond, and `loss` the share of lost queries."""
        asyncio.get_running_loop().dht = self
        self.chance = random.Random(seed)
        self.silent = silent
        self.loss = loss
        self.median_rtt_s = median_rtt_s
        self.is_up = True
        self.has_router = True
        self.drops_puts = False
        self.router_contacts = lambda: self.chance.sample(range(1 << BITS), 16)
        self.queries: list[tuple[float, str]] = []
        """The time and the destination of every query."""
        self.banned_by: set[int] = set()
        self.stored_at_s = defaultdict[bytes, list[float]](list)
        """The times at which any node stored each key."""
        self._seed = seed
        self._items: dict[tuple[int, bytes], tuple[dict, float]] = {}
        self._recent_s = defaultdict[int, deque[float]](lambda: deque(maxlen=50))

    @asynccontextmanager
    async def client(self) -> AsyncIterator[DhtClient]:
        client = DhtClient([ROUTER])
        client.socket.own_id = self.chance.randbytes(20)
        await client.start()
        try:
            yield client
        finally:
            await client.close()

    def is_silent(self, node: int) -> bool:
        return self._hash("silent", node) < self.silent * 2**64

    def closest_responsive(self, public_key: bytes, count: int) -> list[int]:
        position = _position(target(public_key))
        return [node for distance in range(200) if not self.is_silent(node := position ^ distance)][:count]

    def store(self, packet: SignedPacket, copies: int = BUCKET) -> None:
        """Store a packet as another client would."""
        for node in self.closest_responsive(packet.public_key, copies):
            self._items[node, target(packet.public_key)] = item_fields(packet), now_s()

    def copies(self, packet: SignedPacket) -> int:
        """Count the copies on the eight responsive nodes that are closest to the key."""
        nodes = self.closest_responsive(packet.public_key, BUCKET)
        items = [self._item(node, target(packet.public_key)) for node in nodes]
        return sum(item.get(b"sig") == packet.signature for item in items)

    def most_hosts_within(self, window_s: float, since_s: float = 0) -> int:
        """Return the highest number of hosts that were sent a query within any such window."""
        last_sent_s: dict[str, float] = {}
        most = 0
        for sent_s, host in self.queries:
            if sent_s >= since_s:
                last_sent_s.pop(host, None)
                last_sent_s[host] = sent_s
                while last_sent_s[oldest := next(iter(last_sent_s))] <= sent_s - window_s:
                    del last_sent_s[oldest]
                most = max(most, len(last_sent_s))
        return most

    def receive(self, data: bytes, address: tuple[str, int], client: asyncio.DatagramProtocol) -> None:
        self.queries.append((now_s(), address[0]))
        if not self.is_up or self.chance.random() < self.loss:
            return
        query: Any = decode(data)
        node = int.from_bytes(socket.inet_aton(address[0])) % (1 << BITS)
        if address == ROUTER:
            if not self.has_router or query[b"q"] != b"find_node":
                return
            fields = {b"id": b"r" * 20, b"nodes": b"".join(map(self._contact, self.router_contacts()))}
        elif self.is_silent(node) or self._bans(node) or (self.drops_puts and query[b"q"] == b"put"):
            return
        else:
            fields = {b"id": self._contact(node)[:20], **self._respond(node, query[b"q"], query[b"a"])}
        rtt_s = self.median_rtt_s * random.Random(self._hash("rtt", node)).lognormvariate(0, 0.7)
        reply = encode({b"t": query[b"t"], b"y": b"r", b"r": fields})
        asyncio.get_running_loop().call_later(rtt_s, client.datagram_received, reply, address)

    def _bans(self, node: int) -> bool:
        recent_s = self._recent_s[node]
        recent_s.append(now_s())
        if len(recent_s) == recent_s.maxlen and recent_s[-1] - recent_s[0] < 10:
            self.banned_by.add(node)
        return node in self.banned_by

    def _respond(self, node: int, method: bytes, arguments: dict) -> dict:
        goal = arguments[b"target"]
        if method == b"put":
            if arguments[b"seq"] >= self._item(node, goal).get(b"seq", 0):
                self._items[node, goal] = arguments, now_s()
                self.stored_at_s[arguments[b"k"]].append(now_s())
            return {}
        fields = {b"nodes": b"".join(map(self._contact, self._known_near(node, _position(goal))))}
        return {**fields, b"token": b"token", **self._item(node, goal)} if method == b"get" else fields

    def _item(self, node: int, goal: bytes) -> dict:
        item, stored_s = self._items.get((node, goal), ({}, 0.0))
        is_live = item and now_s() - stored_s < ITEM_LIFE_S
        return {name: item[name] for name in (b"k", b"seq", b"sig", b"v")} if is_live else {}

    def _known_near(self, node: int, position: int) -> list[int]:
        """Return the node's bucket for a position. Of its own neighbours, a node knows three in five."""
        level = (node ^ position).bit_length() - 1
        if level < 4:
            near = (position ^ distance for distance in range(32))
            return [other for other in near if other != node and self._hash(node, other) % 5 < 3][:BUCKET]
        first = position >> level << level
        return [first + self._hash(node, level, slot) % (1 << level) for slot in range(BUCKET)]

    def _contact(self, node: int) -> bytes:
        node_id = node << (160 - BITS) | self._hash("id", node)
        return node_id.to_bytes(20) + (10 << 24 | node).to_bytes(4) + ROUTER[1].to_bytes(2)

    def _hash(self, *about: object) -> int:
        return int.from_bytes(hashlib.blake2b(repr((self._seed, about)).encode(), digest_size=8).digest())


def _position(node_id: bytes) -> int:
    return int.from_bytes(node_id) >> (160 - BITS)
