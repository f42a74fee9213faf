"""A seeded simulation of gossiping nodes, with virtual time, delay, loss, partitions and churn."""

import hashlib
from collections import Counter
from heapq import heappop, heappush
from random import Random

from aspen.peers.discovery.core import gossip

TICK_MS = 500
TOPIC = b"t" * 32
START_MS = 1_700_000_000_000


def sign_as(endpoint_id: bytes, message: bytes) -> bytes:
    """Return a fake signature that is insecure but cheap, and differs between keys."""
    return hashlib.blake2b(message, key=endpoint_id, digest_size=64).digest()


def verify(endpoint_id: bytes, message: bytes, signature: bytes) -> bool:
    return sign_as(endpoint_id, message) == signature


def endpoint_id_of(number: int) -> bytes:
    return hashlib.blake2b(number.to_bytes(8, "big"), digest_size=32).digest()


class SimNode:
    def __init__(self, sim, number: int) -> None:
        self.number = number
        self.endpoint_id = endpoint_id_of(number)
        self.addresses = ((f"10.0.{number >> 8 & 255}.{number & 255}", 7_300),)
        self.address_book = {}
        self.sent = Counter()
        self.alive = True
        self.since_ms = sim.now_ms
        ports = gossip.GossipPorts(
            own_id=self.endpoint_id,
            topics=lambda: [TOPIC],
            describe=lambda: gossip.SelfDescription(number, self.addresses, None),
            topology=lambda: gossip.Topology(1, b"h" * 32),
            sign=lambda message: sign_as(self.endpoint_id, message),
            verify=verify,
            contacts=self._contacts,
            member_key=endpoint_id_of,
        )
        self.core = gossip.GossipCore(ports, Random(sim.rng.random()))

    def on_unreachable(self, peer: bytes) -> None:
        self.core.on_unreachable(peer)

    def _contacts(self) -> list:
        return list(self.address_book)

    @property
    def knows(self) -> set[bytes]:
        return set(self.core.known)

    def handle_events(self) -> None:
        """Record announced addresses, as the discovery service does."""
        for event in self.core.events():
            match type(event).__name__:
                case "Heard" | "AnnouncementReceived":
                    self.address_book[event.announcement.endpoint_id] = event.announcement.addresses
                case "Told":
                    self.address_book[event.peer.endpoint_id] = event.peer.addresses


class GossipSimulation:
    def __init__(self, seed: int, loss: float = 0.0) -> None:
        self.rng = Random(seed)
        self.now_ms = START_MS
        self.loss = loss
        self.nodes: dict[bytes, SimNode] = {}
        self.cut: set[tuple[bytes, bytes]] = set()
        self._heap = []
        self._sequence = 0
        self._arrives_ms: dict[tuple[bytes, bytes], int] = {}
        """The arrival time of the last message between each pair of nodes, to keep messages in order."""

    @property
    def alive(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.alive]

    def add(self, contacts: int = 3) -> SimNode:
        """Add a node that initially knows up to `contacts` live nodes."""
        node = SimNode(self, len(self.nodes) + 1)
        others = self.alive
        self.nodes[node.endpoint_id] = node
        seeds = self.rng.sample(others, min(contacts, len(others)))
        node.address_book = {other.endpoint_id: other.addresses for other in seeds}
        self._push(self.rng.randrange(TICK_MS), node.endpoint_id, b"", b"")
        return node

    def partition(self, left: list[SimNode], right: list[SimNode]) -> None:
        """Drop all further messages between the two groups."""
        self.cut |= {(a.endpoint_id, b.endpoint_id) for a in left for b in right}
        self.cut |= {(b, a) for a, b in self.cut}

    def run(self, for_ms: int) -> None:
        end_ms = self.now_ms + for_ms
        while self._heap and self._heap[0][0] <= end_ms:
            self.now_ms, _, to, sender, frame = heappop(self._heap)
            node = self.nodes[to]
            if not node.alive:
                if sender and self.nodes[sender].alive:
                    # The transport gives up on a node that doesn't answer.
                    self.nodes[sender].on_unreachable(to)
                continue
            if sender:
                node.core.receive(sender, gossip.decode_message(frame), self.now_ms)
            else:
                node.core.tick(self.now_ms)
                self._push(TICK_MS, to, b"", b"")
            self._send(node)
        self.now_ms = end_ms

    def _send(self, node: SimNode) -> None:
        node.handle_events()
        for to, message in node.core.drain():
            node.sent[type(message).__name__] += 1
            if (node.endpoint_id, to) in self.cut:
                node.on_unreachable(to)
            elif self.rng.random() >= self.loss:
                frame = gossip.encode_message(message)
                self._push(self.rng.randint(5, 80), to, node.endpoint_id, frame)

    def _push(self, delay_ms: int, to: bytes, sender: bytes, frame: bytes) -> None:
        self._sequence += 1
        at_ms = max(self.now_ms + delay_ms, self._arrives_ms.get((sender, to), 0))
        self._arrives_ms[sender, to] = at_ms
        heappush(self._heap, (at_ms, self._sequence, to, sender, frame))

    def knowledge(self, settled_ms: int = 0) -> float:
        """Return the fraction of node pairs that know each other, among nodes at least `settled_ms` old."""
        settled = [node for node in self.alive if self.now_ms - node.since_ms >= settled_ms]
        ids = {node.endpoint_id for node in settled}
        pairs = len(settled) * (len(settled) - 1)
        return 1.0 if not pairs else sum(len(node.knows & ids) for node in settled) / pairs
