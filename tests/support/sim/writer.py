"""The writer of a simulated process, which makes jobs durable and reports them.

It follows the same rules as `aspen.raft.shell.writer`. All queued appends share one sync, and then all
entries queued for applying share one transaction. Nothing is reported before it is durable, and a snapshot
waits for all earlier jobs. A power cut may undo the last transactions. A failed fsync ends the process, but a
full disk doesn't.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from aspen.errors import StorageFull
from aspen.raft.core.ports import AppendJob, ApplyJob, WriteJob
from tests.support.sim.disk import Compaction
from tests.support.sim.kernel import TICK

if TYPE_CHECKING:
    from tests.support.sim.process import Process

ROOM_RETRY: Final = TICK
_POWER_CUTS: Final = 0.4
"""The fraction of crashes that are power cuts."""

Job = WriteJob | Compaction


def _is_snapshot(job: Job) -> bool:
    return isinstance(job, AppendJob) and (job.snapshot or job.install) is not None


class Writer:
    """Owns the jobs that aren't durable yet."""

    def __init__(self, process: Process) -> None:
        self.in_flight: deque[Job] = deque()
        """Handed over and not durable; the first `committing` of them are being synced."""
        self.committing = 0
        self._then = 0
        """How many of those after them are to be applied next."""
        self._process = process
        self._node = process.node
        self._world = process.world

    def submit(self, job: Job) -> None:
        self._node.crash_point()
        self.in_flight.append(job)
        if not self.committing:
            self._begin_commit()
        self._node.crash_point()

    def _begin_commit(self) -> None:
        """Write the appends queued before the next snapshot, then apply the entries queued with them."""
        self.committing = self._then
        self._then = 0
        if not self.committing:
            queued = list(self.in_flight)
            snapshots = [place for place, job in enumerate(queued) if place and _is_snapshot(job)]
            end = snapshots[0] if snapshots else len(queued)
            now = queued[:end]
            later = queued[end:]
            appends = [job for job in now if not isinstance(job, ApplyJob)]
            applies = [job for job in now if isinstance(job, ApplyJob)]
            self.in_flight = deque([*appends, *applies, *later])
            self.committing, self._then = (len(appends), len(applies)) if appends else (len(applies), 0)
        profile = self._world.profile
        node = self._node
        duration = profile.fsync_min + int(node.random.random() * profile.fsync_spread)
        self._world.kernel.schedule(duration * node.fsync_slowness, self.on_commit)

    def on_commit(self, _: object = None, __: object = None) -> None:
        """Handle the completion of an fsync."""
        process = self._process
        node = self._node
        if not process.alive or process.defers(self.on_commit):
            return
        node.crash_point()
        if node.disk_full:
            self._no_room()
            return
        if node.eio_next:
            self._commit_failed()
            return
        jobs = [self.in_flight.popleft() for _ in range(self.committing)]
        self.committing = 0
        self._world.count("syncs")
        node.disk.begin(self._world.kernel.now)
        for job in jobs:
            self._make_durable(job)
        node.crash_point()
        if self.in_flight:
            self._begin_commit()
        self._report(jobs)

    def _report(self, jobs: list[Job]) -> None:
        driver = self._process.driver
        first = jobs[0]
        if isinstance(first, AppendJob) and first.snapshot is not None:
            metadata = first.snapshot.metadata
            self._process.snapshots.installed()
            roster = self._world.roster_at(metadata.index, metadata.conf_state)
            driver.installed(metadata.index, metadata.term, roster)
        elif isinstance(first, AppendJob) and first.install is not None:
            self._process.refill.installed(first.install)
        driver.stored([job for job in jobs if not isinstance(job, Compaction)])

    def _no_room(self) -> None:
        """Handle a full disk by retrying later. Nothing is written or acknowledged until there is space."""
        self._world.count("commits without room")
        if self._process.driver.disk.full is None:
            self._process.driver.storage_full(StorageFull("no room"))
        self._world.kernel.schedule(ROOM_RETRY, self.on_commit)

    def _commit_failed(self) -> None:
        """End the process, because the disk's contents are unknown after a failed fsync."""
        self._world.count("commits failed")
        self._world.trace("{}: EIO", self._node.node_id)
        self._node.eio_next = False
        self._world.crash(self._node)

    def finish(self) -> None:
        """Flush all queued jobs for a clean shutdown."""
        for job in self.in_flight:
            self._make_durable(job)

    def abandon(self) -> None:
        """Simulate a crash, in which only some prefix of the pending jobs reaches the disk."""
        count = len(self.in_flight)
        kept = self._node.random.randrange(count + 1) if count else 0
        self._world.trace("{}: {} of {} jobs in flight are durable", self._node.node_id, kept, count)
        for position in range(kept):
            self._make_durable(self.in_flight[position])
        if self._node.random.random() < _POWER_CUTS and self._node.disk.undo():
            self._world.count("transactions undone")
            disk = self._node.disk
            self._node.durable_applied = self._node.disk.applied
            self._node.durable_commit = disk.hard_state.commit

    def _make_durable(self, job: Job) -> None:
        node = self._node
        disk = node.disk
        if isinstance(job, AppendJob) and job.install is not None:
            self._world.invariants.refilling(node, job.install.metadata)
        disk.commit(job, partial(self._world.invariants.applied, node))
        if isinstance(job, AppendJob) and job.snapshot is not None:
            self._world.count("snapshots installed")
            self._world.invariants.installed(node, job.snapshot.metadata)
        node.durable_term = disk.hard_state.term
        node.durable_commit = disk.hard_state.commit
        node.durable_applied = disk.applied
