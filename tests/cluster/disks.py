"""Full and stalled disks for nodes in this process."""

import errno
import os
import threading
from pathlib import Path

import pytest

from tests.support.e2e.forked import with_limits


class Disks:
    """Injects faults into the writes and syncs of a node's Raft log."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._faults: dict[Path, str] = {}
        self._healed = threading.Event()
        real_pwrite = os.pwrite
        real_fdatasync = os.fdatasync

        def pwrite(descriptor: int, data: bytes, offset: int) -> int:
            if self._fault_of(descriptor) == "full":
                raise OSError(errno.ENOSPC, "No space left on device")
            return real_pwrite(descriptor, data, offset)

        def fdatasync(descriptor: int) -> None:
            if self._fault_of(descriptor) == "stalled":
                self._healed.wait()
            real_fdatasync(descriptor)

        monkeypatch.setattr(os, "pwrite", pwrite)
        monkeypatch.setattr(os, "fdatasync", fdatasync)

    def _fault_of(self, descriptor: int) -> str | None:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        return self._faults.get(path.parent) if path.name.startswith("log-") else None

    def fail(self, node, fault: str) -> None:
        self._faults[node.store.path] = fault

    def heal(self) -> None:
        self._faults.clear()
        self._healed.set()


@pytest.fixture
def disks(monkeypatch, nodes):
    """Inject disk faults. Depending on `nodes` ensures that the disks are healed before the nodes stop."""
    monkeypatch.setattr("aspen.raft.shell.disk_faults.DISK_STALL_MIN_MS", 0)
    monkeypatch.setattr("aspen.raft.shell.writer.DISK_PROBE_MS", 50)
    monkeypatch.setattr("aspen.raft.shell.writer.WRITER_TICK_MS", 50)
    monkeypatch.setattr("aspen.raft.shell.writer.RAFT_DISK_FULL_RETRY_MS", 20)
    injector = Disks(monkeypatch)
    yield injector
    injector.heal()


def stall_disk_on(trigger: Path) -> None:
    """Run in a node's process: make its syncs hang once a file exists, and shorten its waits to exit."""
    with_limits(NODE_REMOVED_MS=200, SHUTDOWN_FORCED_MS=500, DISK_PROBE_MS=50)()
    real_fdatasync = os.fdatasync

    def fdatasync(descriptor: int) -> None:
        if trigger.exists():
            trigger.write_text("stalled")
            threading.Event().wait()
        real_fdatasync(descriptor)

    os.fdatasync = fdatasync
