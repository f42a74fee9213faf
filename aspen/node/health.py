"""The health of this node, from the checks of all parts. Those of Raft and of the machine are here.

Each check is a small function that returns what is wrong, with figures. docs/how-to/install.md lists them
with remedies. HTTP, `aspen health` and the service manager's watchdog (`vital`) use them. Changes that no
other log message reports are logged.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import lmdb
import structlog

from aspen import limits
from aspen.errors import StorageError
from aspen.http.admin.health import Check, Health, HealthState, add_health
from aspen.http.server.listeners import HttpServer
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.raft.core.driver import Driver
from aspen.raft.node.cluster import Consensus
from aspen.raft.node.shell import NodeShell
from aspen.state.store.environment import Store
from aspen.state.store.preload import Preloader
from aspen.telemetry.descriptors import DESCRIPTORS

log = structlog.get_logger("aspen.health")

_DEGRADED: Final = HealthState.DEGRADED
_UNHEALTHY: Final = HealthState.UNHEALTHY
_LOGGED: Final = frozenset({"clock", "disk", "files", "map"})
_FOR_READINESS: Final = frozenset({"membership", "leader", "replica"})
_FIRST: Final = (
    *("writer", "workers", "membership", "leader", "replica", "state", "members", "disk", "map", "files"),
    *("certificate", "signatures", "followed"),
)
"""The order in which checks are shown. Others follow."""


def check_writer(shell: NodeShell) -> Check:
    """The thread that writes to disk. Without it nothing is acknowledged."""
    name = "writer"
    if shell.failure is not None:
        return Check(name, _UNHEALTHY, f"this node stops: {shell.failure}")
    if not shell.writer.alive:
        return Check(name, _UNHEALTHY, "the writer thread has ended")
    if (busy_ms := shell.writer.busy_ms) > limits.WRITER_STUCK_MS:
        reason = f"one transaction has taken {busy_ms / 1000:.0f} s: the disk doesn't respond"
        return Check(name, _UNHEALTHY, reason)
    return Check(name)


def check_membership(consensus: Consensus) -> Check:
    if consensus.removed:
        return Check("membership", _UNHEALTHY, "this node was removed from the cluster")
    if not consensus.roster.members:
        return Check("membership", _DEGRADED, "this node belongs to no cluster yet")
    return Check("membership")


def check_leader(consensus: Consensus) -> Check:
    if consensus.removed or not consensus.roster.members or consensus.driver.leader_id:
        return Check("leader")
    # An election takes a moment. Longer than that, writes are impossible.
    lasts = consensus.driver.leaders.without_ms > limits.LEADERLESS_MS
    return Check("leader", _UNHEALTHY if lasts else _DEGRADED, "no leader is known")


def check_replica(
    consensus: Consensus, without_contact_ms: int, max_stale_ms: int, *, is_syncing: bool = False
) -> Check:
    """How old the answers may be. `without_contact_ms` is the time since this node led, or heard a leader."""
    driver = consensus.driver
    if is_syncing:
        return Check("replica", _DEGRADED, "this node has not received the cluster's data yet")
    behind = driver.raw.commit_index - driver.applied_index
    if behind > limits.RAFT_READY_LAG_ENTRIES:
        return Check("replica", _DEGRADED, f"catching up: {behind} entries behind")
    if max_stale_ms and without_contact_ms > max_stale_ms:
        reason = f"no contact with the cluster for {without_contact_ms // 1000} s: answers may be outdated"
        return Check("replica", _DEGRADED, reason)
    return Check("replica")


def check_disk(data_dir: Path, driver: Driver) -> Check:
    if driver.disk.full is not None:
        return Check("disk", _UNHEALTHY, f"no free space: {driver.disk.full}")
    if driver.disk.stalled:
        return Check("disk", _UNHEALTHY, "the disk is stalled: a write or sync has not returned")
    try:
        disk = os.statvfs(data_dir)
    except OSError as error:
        return Check("disk", _UNHEALTHY, f"the data directory can't be read: {error.strerror}")
    used = disk.f_blocks - disk.f_bfree
    return _filling("disk", "the disk of the data directory", used, used + disk.f_bavail)


def check_map(store: Store) -> Check:
    """LMDB's map limits the size of the store."""
    try:
        info = store.environment.info()
        used = (info["last_pgno"] + 1) * store.environment.stat()["psize"]
    except (StorageError, lmdb.Error):
        return Check("map")  # between two environments
    return _filling("map", "the store's map", used, info["map_size"])


def check_memory(preloader: Preloader) -> Check:
    """With `lock_store`, the whole store should be locked in memory."""
    problem = preloader.problem
    return Check("memory", _DEGRADED, problem) if problem else Check("memory")


def check_files(used: int, limit: int) -> Check:
    """File descriptors. Each connection needs one; without a free one, new connections are refused."""
    percent = 100 * used / limit if limit else 0.0
    if percent < limits.FILES_WARN_PERCENT:
        return Check("files")
    worst = _UNHEALTHY if percent >= limits.FILES_UNHEALTHY_PERCENT else _DEGRADED
    return Check("files", worst, f"{used} of {limit} file descriptors are in use")


def _filling(name: str, what: str, used: int, size: int) -> Check:
    percent = 100 * used / size if size else 0.0
    if percent < limits.DISK_WARN_PERCENT:
        return Check(name)
    worst = _UNHEALTHY if percent >= limits.DISK_UNHEALTHY_PERCENT else _DEGRADED
    return Check(name, worst, f"{what} is {percent:.0f} % full")


class NodeHealth(Part):
    def __init__(self, node: NodeBase, dns: NodeDns | None) -> None:
        super().__init__(node)
        self._dns = dns
        self._states: dict[str, HealthState] = {}
        """The last state of each check that is logged."""
        DESCRIPTORS.keep_reserve()

    async def start(self) -> None:
        self.run(self._watch(), "health")

    def routes(self, http: HttpServer) -> None:
        add_health(http.router, self.health)

    async def _watch(self) -> None:
        """Run the checks periodically, for the log."""
        while True:
            self.health()
            await asyncio.sleep(limits.HEALTH_LOOK_MS / 1000)

    def _log(self, checks: Iterable[Check]) -> None:
        for check in checks:
            before = self._states.get(check.name, HealthState.HEALTHY)
            if check.name not in _LOGGED or check.status is before:
                continue
            self._states[check.name] = check.status
            if check.status is HealthState.HEALTHY:
                log.info("check passes again", check=check.name)
            else:
                log.warning("check failed", check=check.name, status=check.status, reason=check.reason)

    def checks(self) -> Iterator[Check]:
        consensus, config = self.node.consensus, self.node.config
        yield check_membership(consensus)
        yield check_leader(consensus)
        without_contact_ms = 0 if self._dns is None else self._dns.without_contact_ms()
        is_syncing = self.node.ground.initial_sync.is_pending
        yield check_replica(
            consensus, without_contact_ms, config.dns_server.max_stale_ms, is_syncing=is_syncing
        )
        yield check_disk(config.data_path, consensus.driver)
        yield check_map(self.node.store)
        if config.lock_store:
            yield check_memory(self.node.ground.preloader)
        yield check_files(*DESCRIPTORS.used())

    def vital(self) -> list[Check]:
        """The vital checks of the whole node."""
        others = [check for part in self.node.parts.listed if part is not self for check in part.vital()]
        return [check_writer(self.node.consensus.shell), *others]

    @property
    def alive(self) -> bool:
        return all(check.status is not _UNHEALTHY for check in self.vital())

    def health(self) -> Health:
        consensus, dns, alive = self.node.consensus, self._dns, self.alive
        checks = [*self.vital(), *(check for part in self.node.parts.listed for check in part.checks())]
        checks.sort(key=lambda check: (*_FIRST, check.name).index(check.name))
        self._log(checks)
        # The data of a removed node is outdated.
        answers = alive and dns is not None and dns.started and not dns.refuses and not consensus.removed
        has_diverged = any(check.name == "state" and check.status is _UNHEALTHY for check in checks)
        able = all(check.status is HealthState.HEALTHY for check in checks if check.name in _FOR_READINESS)
        persists = consensus.driver.disk.full is None and not consensus.driver.disk.stalled
        ready = alive and able and (answers or dns is None) and persists
        return Health(
            tuple(checks), alive=alive, answers=answers and not has_diverged, ready=ready and not has_diverged
        )
