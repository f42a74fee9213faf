"""The simulated network: a directed link for each pair of nodes, each with its own faults.

A link delays, drops, duplicates and reorders messages. It can be cut in one direction, or clogged, in which
case it holds messages until it is unclogged. Some messages are saved and delivered again much later, in
another term or to a restarted process (`replay`).

Proposals are never duplicated or replayed, because the production transport delivers each frame at most once.
Duplicates of Raft's other messages are harmless, but a proposal that arrives twice is two proposals.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from aspen.raft.core.messages import Message, MessageType, decode_message, encode_message
from tests.support.sim.kernel import TICK, Kernel
from tests.support.sim.profile import Profile

if TYPE_CHECKING:
    from tests.support.sim.node import Node

_NEVER_TWICE: Final = frozenset({MessageType.PROP})
_REMEMBERED: Final = 200


class Link:
    """One direction between two nodes."""

    def __init__(self) -> None:
        self.last_arrival = 0
        self.heal()

    def heal(self) -> None:
        self.cut = False
        self.clogged_until = 0
        self.drop = 0.0
        self.slowness = 1


class Network:
    """Carries messages between the nodes of a world."""

    def __init__(self, kernel: Kernel, profile: Profile) -> None:
        self.nodes: dict[int, Node] = {}
        self.sent = 0
        self.kinds: Counter[MessageType] = Counter()
        """How many messages of each type were sent."""
        self.encodes = False
        """Whether messages become bytes and messages again, which takes time."""
        self._kernel = kernel
        self._profile = profile
        self._random = kernel.stream("network")
        self._links: dict[tuple[int, int], Link] = defaultdict(Link)
        self._remembered: list[tuple[int, Message]] = []
        self._troubled = True

    def link(self, sender: int, to: int) -> Link:
        return self._links[sender, to]

    def send(self, sender: int, message: Message) -> None:
        """Send a message from `sender`, which may be forwarding it for another node."""
        to = message.to
        if (target := self.nodes.get(to)) is None:
            return
        self.sent += 1
        self.kinds[message.type] += 1
        if self.encodes:
            message = decode_message(encode_message(message))
        link = self._links[sender, to]
        profile = self._profile
        chance = self._random.random
        if link.cut or (self._troubled and chance() < link.drop + profile.drop):
            self._dropped(sender, message)
            return
        delay = int(profile.delay_min + chance() * profile.delay_spread) * link.slowness
        if self._troubled:
            if chance() < profile.straggle:
                delay *= 1 + int(chance() * profile.straggle_factor)
            if link.clogged_until > self._kernel.now:
                delay += link.clogged_until - self._kernel.now
            if chance() < profile.duplicate and message.type not in _NEVER_TWICE:
                again = delay + int(chance() * profile.duplicate_spread)
                self._kernel.schedule(again, target.receive, message, sender)
            if chance() < profile.remember:
                self._remember(sender, message)
        if not profile.reorder:
            now = self._kernel.now
            link.last_arrival = arrival = max(now + delay, link.last_arrival)
            delay = arrival - now
        self._kernel.schedule(delay, target.receive, message, sender)

    def _dropped(self, sender: int, message: Message) -> None:
        """Drop a message, and sometimes report to its sender that the peer is unreachable."""
        if self._random.random() < self._profile.unreachable_told:
            node = self.nodes[sender]
            self._kernel.schedule(self._profile.delay_min, node.peer_unreachable, message.to)

    # --- faults -------------------------------------------------------------------------------

    def _remember(self, sender: int, message: Message) -> None:
        if message.type in _NEVER_TWICE:
            return
        if len(self._remembered) < _REMEMBERED:
            self._remembered.append((sender, message))
        else:
            self._remembered[self._random.randrange(_REMEMBERED)] = (sender, message)

    def replay(self, count: int) -> None:
        """Deliver old messages again."""
        for _ in range(min(count, len(self._remembered))):
            sender, message = self._random.choice(self._remembered)
            if (target := self.nodes.get(message.to)) is not None:
                self._kernel.schedule(self._random.randrange(2 * TICK), target.receive, message, sender)

    def disconnect(self, *node_ids: int) -> None:
        """Break these nodes' connections, dropping messages in flight and notifying their peers."""

        def is_lost(message: object) -> bool:
            return isinstance(message, Message) and (message.to in node_ids or message.sender in node_ids)

        self._kernel.cancel(is_lost)
        self._remembered = [each for each in self._remembered if not is_lost(each[1])]
        for node in self.nodes.values():
            for node_id in node_ids:
                if node_id != node.node_id:
                    node.peer_unreachable(node_id)

    def partition(self, groups: Iterable[Iterable[int]]) -> None:
        """Cut every link between nodes of different groups."""
        group_of = {node_id: number for number, group in enumerate(groups) for node_id in group}
        for sender, its_group in group_of.items():
            for to, other_group in group_of.items():
                if its_group != other_group:
                    self.link(sender, to).cut = True

    def ring(self, node_ids: list[int]) -> None:
        """Connect each node to its two neighbours only."""
        count = len(node_ids)
        for position, sender in enumerate(node_ids):
            for other, to in enumerate(node_ids):
                if sender != to and (position - other) % count not in (1, count - 1):
                    self.link(sender, to).cut = True

    def clog(self, sender: int, to: int, until: int) -> None:
        self.link(sender, to).clogged_until = until

    def reaches(self, sender: int, to: int) -> bool:
        """Return True if a stream from `sender` to `to` would get through now."""
        link = self.link(sender, to)
        return not link.cut and link.clogged_until <= self._kernel.now and self.nodes[sender].up

    def heal(self) -> None:
        """Restore every link. Clogged messages are delivered after their usual delay."""
        for link in self._links.values():
            link.heal()

    def calm(self) -> None:
        """Stop losing, delaying and duplicating messages, except on links that are cut later."""
        self.heal()
        self._troubled = False
        self._remembered = []
