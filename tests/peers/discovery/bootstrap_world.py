"""A seeded simulation of the bootstrap protocol, with loss, delays, duplicates and crashes."""

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from aspen.node.bootstrap import BOOTSTRAP_TICK_MS
from aspen.peers.discovery.core import bootstrap
from aspen.peers.discovery.core.bootstrap import (
    BootstrapCore,
    BootstrapRecord,
    ClusterExists,
    Decided,
    InCluster,
    Presence,
    Promise,
)
from aspen.peers.discovery.core.gossip import Peer


def key_of(number: int) -> bytes:
    """Return an endpoint ID. The IDs don't sort in the order of their numbers."""
    return random.Random(number).randbytes(32)


@dataclass
class Machine:
    """One machine: its durable state, and its process if it is running."""

    endpoint_id: bytes
    disk: BootstrapRecord = field(default_factory=BootstrapRecord)
    decided: tuple | None = None
    founded: bytes = b""  # This field and `joined` are cluster IDs.
    joined: bytes = b""
    process: BootstrapCore | None = None


class BootstrapSimulation:
    def __init__(
        self,
        seed,
        count,
        size,
        *,
        loss=0.0,
        delay_ms=5,
        spread_ms=2_000,
        dead_contacts=0,
        core_factory=BootstrapCore,
    ):
        """`dead_contacts` is the number of nonexistent nodes at the head of every contact list."""
        self.rng = random.Random(seed)
        self.now_ms = 0
        self.size = size
        self.loss = loss
        self.delay_ms = delay_ms
        self.core_factory = core_factory
        self.machines = {key_of(i): Machine(key_of(i)) for i in range(count)}
        self.dead_contacts = [key_of(1_000 + i) for i in range(dead_contacts)]
        self.knows: dict[bytes, set[bytes]] = {key: set() for key in self.machines}
        self.partition: set[bytes] = set()
        """The machines on one side of a network partition."""
        self._events = []
        self._count = 0
        for machine in self.machines.values():
            self.at(self.rng.randrange(spread_ms), lambda machine=machine: self.start(machine))

    def at(self, in_ms: int, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (self.now_ms + in_ms, self._count, action))

    def run(self, for_ms: int) -> None:
        until_ms = self.now_ms + for_ms
        while self._events and self._events[0][0] <= until_ms:
            self.now_ms, _, action = heapq.heappop(self._events)
            action()
        self.now_ms = until_ms
        self.check()

    def start(self, machine: Machine) -> None:
        machine.process = self.core_factory(machine.endpoint_id, self.size, 0, machine.disk)
        others = [key for key in self.machines if key != machine.endpoint_id]
        # mDNS reveals a few peers, and the node learns of the rest from them.
        self.knows[machine.endpoint_id] = set(self.rng.sample(others, min(len(others), 3)))
        self._tick(machine, machine.process)

    def crash(self, machine: Machine, down_ms: int) -> None:
        machine.process = None
        self.at(down_ms, lambda: self.start(machine))

    def _tick(self, machine: Machine, core: BootstrapCore) -> None:
        if machine.process is not core:
            return
        known = [*self.dead_contacts, *sorted(self.knows[machine.endpoint_id])]
        contacts = [Peer(key, (("10.0.0.1", 7_300),)) for key in known]
        core.tick(self.now_ms, contacts)
        self._settle(machine)
        self.at(BOOTSTRAP_TICK_MS, lambda: self._tick(machine, core))

    def _settle(self, machine: Machine) -> None:
        core = machine.process
        self.knows[machine.endpoint_id] |= core.learned_contacts.keys() & self.machines.keys()
        core.learned_contacts.clear()
        machine.disk = core.record
        match core.outcome:
            case Decided(seats, founds, cluster_id) if not machine.joined:
                machine.decided = seats
                if founds:
                    machine.founded = cluster_id = self.rng.randbytes(16)
                machine.joined = cluster_id
            case ClusterExists(cluster_id, _) if not machine.joined:
                machine.joined = cluster_id
        for to, message in core.drain():
            self.send(machine.endpoint_id, to, message)

    def send(self, sender: bytes, to: bytes, message) -> None:
        frame = bootstrap.encode(message)
        if to not in self.machines or (sender in self.partition) != (to in self.partition):
            return
        for _ in range(2 if self.rng.random() < 0.05 else 1):
            if self.rng.random() >= self.loss:
                late = self.rng.random() < 0.1
                delay_ms = self.rng.randrange(1, 4_000 if late and self.loss else self.delay_ms + 1)
                self.at(delay_ms, lambda: self._deliver(sender, to, frame))

    def _deliver(self, sender: bytes, to: bytes, frame: bytes) -> None:
        machine = self.machines[to]
        message = bootstrap.decode(frame)
        self.knows[to].add(sender)
        if machine.joined:
            # A cluster member replies to nodes that are still waiting, as `aspen.node.join` does.
            bootstrapper = next(m for m in self.machines.values() if m.founded == machine.joined)
            if isinstance(message, Presence | Promise) and bootstrapper.decided is not None:
                self.send(to, sender, InCluster(machine.joined, bootstrapper.decided))
            return
        if machine.process is not None:
            machine.process.receive(sender, message, self.now_ms)
            self._settle(machine)

    @property
    def founded(self) -> set[bytes]:
        return {machine.founded for machine in self.machines.values() if machine.founded}

    @property
    def all_joined(self) -> bool:
        return all(machine.joined for machine in self.machines.values())

    def check(self) -> None:
        """Assert that at most one cluster exists and that its members agree on the membership."""
        assert len(self.founded) <= 1, f"{len(self.founded)} clusters"
        for machine in self.machines.values():
            for seat in machine.decided or ():
                other = self.machines[seat.endpoint_id]
                assert not other.joined or other.decided == machine.decided, (
                    "a member disagrees about the membership"
                )
            if machine.decided is not None:
                bootstrapper = next(m for m in self.machines.values() if m.founded == machine.joined)
                assert machine.decided == bootstrapper.decided
                assert len({seat.node_id for seat in bootstrapper.decided}) == self.size
