"""The nemesis injects one fault after another, and heals most of them after a while."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.support.sim.kernel import TICK

if TYPE_CHECKING:
    from tests.support.sim.node import Node
    from tests.support.sim.world import World


class Nemesis:
    """Injects the faults in the world's profile at random intervals. Each fault is a method."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._profile = world.profile
        self._random = world.kernel.stream("nemesis")
        self._active = True

    def stop(self) -> None:
        self._active = False

    def strike_later(self) -> None:
        delay = int(self._profile.fault_interval * 2 * self._random.random())
        self._world.kernel.schedule(delay, self._on_strike)

    def _on_strike(self, _: object, __: object) -> None:
        if not self._active:
            return
        fault = self._random.choice(self._profile.faults)
        self._world.count(f"fault {fault.value}")
        self._world.trace("--- {}", fault.value)
        getattr(self, f"_{fault.value}")()
        self.strike_later()

    def damage_state_later(self) -> None:
        """Keep damaging states too. No profile has this fault, so that recorded seeds keep their meaning."""
        self._later(self._damage_state)

    def _damage_state(self) -> None:
        if sum(not node.disk.is_state_damaged for node in self._world.members_up()) > 1:
            self._pick_node().damage_state()
        self.damage_state_later()

    # --- helpers ------------------------------------------------------------------------------

    def _duration(self) -> int:
        return 1 + int(self._profile.fault_duration * 2 * self._random.random())

    def _later(self, action: Callable[[], None]) -> None:
        """Heal a fault after a delay. All faults are healed at the end of the run in any case."""
        self._world.kernel.schedule(self._duration(), self._undo, action)

    def _undo(self, action: Callable[[], None], _: object) -> None:
        if self._active:
            action()

    def _node_ids(self) -> list[int]:
        return [node.node_id for node in self._world.nodes.values() if not node.retired]

    def _pick_node(self) -> Node:
        """Pick a random node, choosing the leader half of the time."""
        leader = self._world.leader()
        if leader is not None and self._random.random() < 0.4:
            return leader
        return self._world.nodes[self._random.choice(self._node_ids())]

    def _pick_link(self) -> tuple[int, int] | None:
        node_ids = self._node_ids()
        if len(node_ids) < 2:
            return None
        sender, to = self._random.sample(node_ids, 2)
        return sender, to

    # --- processes ----------------------------------------------------------------------------

    def _crash(self) -> None:
        node = self._pick_node()
        if not node.up:
            return
        if self._random.random() < 0.7:
            node.crash_in = 1 + self._random.randrange(30)
        else:
            self._world.crash(node)

    def _crash_many(self) -> None:
        node_ids = self._node_ids()
        count = self._random.choice((len(node_ids) // 2 + 1, len(node_ids)))
        for node_id in self._random.sample(node_ids, count):
            self._world.crash(self._world.nodes[node_id])

    def _rolling_restart(self) -> None:
        """Restart the nodes one by one, without waiting for each to catch up."""
        delay = 0
        for node_id in self._node_ids():
            delay += self._random.randrange(4 * TICK)
            self._world.kernel.schedule(delay, self._restart, node_id)

    def _restart(self, node_id: int, _: object) -> None:
        node = self._world.nodes[node_id]
        if self._active and node.up:
            node.stop()
            self._world.restart_later(node, self._random.randrange(4 * TICK))

    def _pause(self) -> None:
        node = self._pick_node()
        if node.up and not node.paused:
            timeouts = self._random.choice((0.3, 1, 2, 3)) * (0.5 + self._random.random())
            node.pause(int(self._profile.election_units * timeouts))

    def _clock_rate(self) -> None:
        self._pick_node().draw_clock_rate()

    def _clock_step(self) -> None:
        node = self._pick_node()
        most = self._profile.election_ticks
        ticks = self._random.randrange(-most, most + 1)
        if node.up and not node.paused:
            node.process.step_clock(ticks)

    # --- network ------------------------------------------------------------------------------

    def _partition(self) -> None:
        """Split the cluster in two at random, or leave the leader alone or in a minority."""
        node_ids = self._node_ids()
        self._random.shuffle(node_ids)
        cut = self._random.randrange(len(node_ids) + 1)
        leader = self._world.leader()
        if leader is not None and self._random.random() < 0.5:
            node_ids.remove(leader.node_id)
            node_ids.insert(0, leader.node_id)
            cut = 1 + self._random.randrange((len(node_ids) + 1) // 2)
        self._world.network.partition((node_ids[:cut], node_ids[cut:]))
        self._later(self._world.network.heal)

    def _cut_one_way(self) -> None:
        if (route := self._pick_link()) is not None:
            link = self._world.network.link(*route)
            link.cut = True
            self._later(link.heal)

    def _cut_pair(self) -> None:
        """Cut the link between two nodes, often including the leader, and leave all other links intact."""
        node_ids = self._node_ids()
        if len(node_ids) < 2:
            return
        one = self._pick_node().node_id
        other = self._random.choice([node_id for node_id in node_ids if node_id != one])
        self._world.network.partition(((one,), (other,)))
        self._later(self._world.network.heal)

    def _deaf_or_mute(self) -> None:
        node = self._pick_node()
        self._cut_off(node.node_id, deaf=self._random.random() < 0.5)

    def _cut_off(self, node_id: int, deaf: bool) -> None:
        for other in self._node_ids():
            route = (other, node_id) if deaf else (node_id, other)
            self._world.network.link(*route).cut = True
        self._later(self._world.network.heal)

    def _ring(self) -> None:
        node_ids = self._node_ids()
        self._random.shuffle(node_ids)
        self._world.network.ring(node_ids)
        self._later(self._world.network.heal)

    def _clog(self) -> None:
        if (route := self._pick_link()) is not None:
            self._world.network.clog(*route, until=self._world.kernel.now + self._duration())

    def _swizzle_clog(self) -> None:
        """Clog some nodes' links one by one, then unclog them in a different order."""
        node_ids = self._node_ids()
        chosen = self._random.sample(node_ids, self._random.randrange(1, len(node_ids) + 1))
        delay = 0
        for node_id in chosen:
            delay += self._random.randrange(3 * TICK)
            until = self._world.kernel.now + delay + self._duration()
            self._world.kernel.schedule(delay, self._clog_node, node_id, until)

    def _clog_node(self, node_id: int, until: int) -> None:
        if self._active:
            for other in self._node_ids():
                self._world.network.clog(node_id, other, until)
                self._world.network.clog(other, node_id, until)

    def _loss(self) -> None:
        loss = self._random.choice((0.1, 0.3, 0.6))
        for _ in range(1 + self._random.randrange(6)):
            if (route := self._pick_link()) is not None:
                link = self._world.network.link(*route)
                link.drop = loss
                self._later(link.heal)

    def _slow_link(self) -> None:
        if (route := self._pick_link()) is not None:
            link = self._world.network.link(*route)
            link.slowness = self._random.choice((3, 10, 30))
            self._later(link.heal)

    def _replay(self) -> None:
        self._world.network.replay(30)

    # --- combined faults ----------------------------------------------------------------------

    def _deaf_after_transfer(self) -> None:
        """Have a leader transfer leadership and never hear from its successor."""
        leader = self._world.leader()
        if leader is None or leader.paused:
            return
        self._world.count("transfers asked")
        leader.process.transfer_leader(self._random.choice(self._node_ids()))
        self._world.kernel.schedule(self._random.randrange(TICK), self._on_deaf, leader.node_id)

    def _on_deaf(self, node_id: int, _: object) -> None:
        if self._active:
            self._cut_off(node_id, deaf=True)

    def _alone_while_others_restart(self) -> None:
        """Cut a follower off from its leader, then isolate the leader while the others restart."""
        leader = self._world.leader()
        others = [] if leader is None else [i for i in self._node_ids() if i != leader.node_id]
        if leader is None or not others:
            return
        candidate = self._random.choice(others)
        self._world.network.partition(((leader.node_id,), (candidate,)))
        delay = int(self._profile.election_units * (1 + self._random.random()))
        self._world.kernel.schedule(delay, self._on_alone, leader.node_id, candidate)

    def _on_alone(self, leader_id: int, candidate: int) -> None:
        if not self._active:
            return
        others = [node_id for node_id in self._node_ids() if node_id != leader_id]
        self._world.network.partition(((leader_id,), others))
        self._later(self._world.network.heal)
        for node_id in others:
            if node_id != candidate and self._world.nodes[node_id].up:
                self._world.nodes[node_id].stop()
                self._world.restart_later(self._world.nodes[node_id], self._random.randrange(TICK))
        self._world.kernel.schedule(TICK, self._on_campaign, candidate)

    def _on_campaign(self, node_id: int, _: object) -> None:
        node = self._world.nodes[node_id]
        if self._active and node.up and not node.paused:
            node.process.campaign()

    # --- disks --------------------------------------------------------------------------------

    def _slow_fsync(self) -> None:
        node = self._pick_node()
        node.fsync_slowness = self._random.choice((5, 20, 100))
        self._later(node.heal_disk)

    def _disk_full(self) -> None:
        node = self._pick_node()
        node.disk_full = True
        self._later(node.heal_disk)

    def _fsync_eio(self) -> None:
        node = self._pick_node()
        if node.up:
            node.eio_next = True
