"""Refills of simulated nodes, by the rules in `aspen.raft.core.refill`.

A damaged state is only marked as such, so that all invariants can still be checked on it. It yields no
snapshot. The simulation is harsher than a real cluster in two ways: damaged nodes go on taking requests, and
any number of them are refilled at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aspen.raft.core import refill
from aspen.raft.core.messages import Snapshot
from aspen.raft.core.ports import AppendJob, ApplyJob, WriteJob
from tests.support.sim.kernel import TICK

if TYPE_CHECKING:
    from tests.support.sim.process import Process

_STEPS_PER_ATTEMPT: Final = 8


class Refill:
    """Stands between one process and its writer, and holds back the entries to apply during an attempt."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._node = process.node
        self._world = process.world
        self._held: list[ApplyJob] | None = None
        """None between attempts."""
        self._oldest_index = 0
        self._snapshot: Snapshot | None = None
        self._steps_left = 0
        self._is_installing = False

    def submit(self, job: WriteJob) -> None:
        if isinstance(job, ApplyJob) and self._held is not None:
            self._held.append(job)
            return
        if isinstance(job, AppendJob) and job.snapshot is not None:
            self._end_attempt()  # The leader's snapshot came first.
        self._process.writer.submit(job)

    def step_later(self) -> None:
        self._world.kernel.schedule(self._node.random.randrange(2 * TICK), self._on_step)

    def installed(self, snapshot: Snapshot) -> None:
        self._is_installing = False
        refill.note_installed(self._process.driver, snapshot.metadata.term)

    def _on_step(self, _: object = None, __: object = None) -> None:
        process = self._process
        if not process.alive or process.defers(self._on_step) or self._is_installing:
            return
        if not self._node.disk.is_state_damaged:
            self._end_attempt()
            return
        self.step_later()
        self._steps_left -= 1
        if self._held is None:
            self._held = []
            self._oldest_index = refill.oldest_usable_index(process.driver)
            self._steps_left = _STEPS_PER_ATTEMPT
        elif not self._steps_left:
            self._world.count("refills abandoned")
            self._end_attempt()
        elif self._snapshot is None:
            self._snapshot = self._fetch()
        elif refill.can_install(process.driver, self._snapshot.metadata.index):
            self._is_installing = True
            process.driver.append(AppendJob(install=self._snapshot))
            self._end_attempt()

    def _fetch(self) -> Snapshot | None:
        sources = [
            node
            for node in self._world.members_up()
            if not node.disk.is_state_damaged
            and node.disk.applied >= max(1, self._oldest_index)
            and self._world.network.reaches(node.node_id, self._node.node_id)
        ]
        return self._node.random.choice(sources).disk.snapshot() if sources else None

    def _end_attempt(self) -> None:
        held = self._held or []
        self._held = None
        self._snapshot = None
        for job in held:
            self._process.writer.submit(job)
