"""Snapshot transfers between simulated nodes: a leader offers a snapshot, and a lagging member fetches it.

As in `aspen.raft.shell.snapshots`, a SNAP message refers to a state that is fetched out of band, one at a
time. The core sees the message only after the state has arrived. An offer that isn't fetched is reported to
the leader's core after a timeout. Some profiles instead embed snapshots in their messages and send several
concurrently, which the core allows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aspen.raft.core.messages import Message
from tests.support.sim.kernel import TICK

if TYPE_CHECKING:
    from tests.support.sim.process import Process

FETCH: Final = 3 * TICK
"""The maximum time that it takes to fetch a snapshot."""
OFFER: Final = 20 * TICK
"""The time after which a leader abandons a snapshot offer."""


class Snapshots:
    """The snapshots that one process offers, and the snapshot that it is fetching."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._world = process.world
        self._random = process.node.random
        self._fetching: Message | None = None

    def offered(self, message: Message) -> None:
        """Start the timeout within which the receiver of a SNAP message must fetch the state."""
        told = self._world.profile.reports_snapshots
        delay = self._random.randrange(2 * FETCH) if told else OFFER
        self._world.kernel.schedule(delay, self._on_offer_end, message.to, not told)

    def _on_offer_end(self, to: int, failed: bool) -> None:
        process = self._process
        if process.alive and not process.defers(self._on_offer_end, to, failed):
            process.raw.report_snapshot(to, failed)
            process.wake()

    def fetch(self, message: Message) -> None:
        """Fetch the state for a SNAP message, unless another snapshot is being fetched or installed."""
        if not self._world.profile.streamed_snapshots:
            self._process.driver.fetched(message)  # the state is in the message
        elif self._fetching is None:
            self._fetching = message
            self._world.kernel.schedule(self._random.randrange(FETCH), self._on_fetched, None, message)

    def _on_fetched(self, _: object, message: Message) -> None:
        process = self._process
        if not process.alive or process.defers(self._on_fetched, None, message):
            return
        is_reached = self._world.network.reaches(message.sender, process.node.node_id)
        if not is_reached or not process.driver.fetched(message):
            self._fetching = None

    def installed(self) -> None:
        self._fetching = None
