"""Nodes that wait for a cluster, on a simulated network: loss, delay, doubles, crashes; seeded."""

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from aspen.discovery.core import bootstrap
from aspen.discovery.core.bootstrap import Belongs, Decided, Founding, FoundingRecord, Here, Promise, TooLate
from aspen.discovery.core.gossip import Peer
from aspen.limits import FOUNDING_TICK_MS


def key_of(number: int) -> bytes:
    """Endpoint ids whose order isn't that of the numbers."""
    return random.Random(number).randbytes(32)


@dataclass
class Waiting:
    """One machine: what is on its disk, and the process while there is one."""

    endpoint_id: bytes
    disk: FoundingRecord = field(default_factory=FoundingRecord)
    decided: tuple | None = None
    founded: bytes = b""  # ids of clusters
    joined: bytes = b""
    process: Founding | None = None


class World:
    def __init__(self, seed, count, size, *, loss=0.0, delay_ms=5, spread_ms=2_000, ghosts=0, make=Founding):
        """`ghosts` are contacts that all know before any other, and that never were."""
        self.rng, self.now_ms = random.Random(seed), 0
        self.size, self.loss, self.delay_ms, self.make = size, loss, delay_ms, make
        self.machines = {key_of(i): Waiting(key_of(i)) for i in range(count)}
        self.ghosts = [key_of(1_000 + i) for i in range(ghosts)]
        self.knows: dict[bytes, set[bytes]] = {key: set() for key in self.machines}
        self.apart: set[bytes] = set()
        """Machines that hear each other, and none of the others."""
        self._events, self._count = [], 0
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

    def start(self, machine: Waiting) -> None:
        machine.process = self.make(machine.endpoint_id, self.size, 0, machine.disk)
        others = [key for key in self.machines if key != machine.endpoint_id]
        # Multicast shows it some; of the rest it hears by those.
        self.knows[machine.endpoint_id] = set(self.rng.sample(others, min(len(others), 3)))
        self._tick(machine, machine.process)

    def crash(self, machine: Waiting, down_ms: int) -> None:
        machine.process = None
        self.at(down_ms, lambda: self.start(machine))

    def _tick(self, machine: Waiting, core: Founding) -> None:
        if machine.process is not core:
            return
        known = [*self.ghosts, *sorted(self.knows[machine.endpoint_id])]
        contacts = [Peer(key, (("10.0.0.1", 7_300),)) for key in known]
        core.tick(self.now_ms, contacts)
        self._settle(machine)
        self.at(FOUNDING_TICK_MS, lambda: self._tick(machine, core))

    def _settle(self, machine: Waiting) -> None:
        core = machine.process
        self.knows[machine.endpoint_id] |= core.told.keys() & self.machines.keys()
        core.told.clear()
        machine.disk = core.record
        match core.outcome:
            case Decided(seats, founds, cluster_id) if not machine.joined:
                machine.decided = seats
                if founds:
                    machine.founded = cluster_id = self.rng.randbytes(16)
                machine.joined = cluster_id
            case TooLate(cluster_id, _) if not machine.joined:
                machine.joined = cluster_id
        for to, message in core.drain():
            self.send(machine.endpoint_id, to, message)

    def send(self, sender: bytes, to: bytes, message) -> None:
        frame = bootstrap.encode(message)
        if to not in self.machines or (sender in self.apart) != (to in self.apart):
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
            # A member of a cluster answers whoever waits, as `aspen.node.join` does.
            founder = next(m for m in self.machines.values() if m.founded == machine.joined)
            if isinstance(message, Here | Promise) and founder.decided is not None:
                self.send(to, sender, Belongs(machine.joined, founder.decided))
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
        """One cluster, whose members are those who were promised to it."""
        assert len(self.founded) <= 1, f"{len(self.founded)} clusters"
        for machine in self.machines.values():
            for seat in machine.decided or ():
                other = self.machines[seat.endpoint_id]
                assert not other.joined or other.decided == machine.decided, "a member that doesn't know it"
            if machine.decided is not None:
                founder = next(m for m in self.machines.values() if m.founded == machine.joined)
                assert machine.decided == founder.decided
                assert len({seat.node_id for seat in founder.decided}) == self.size
