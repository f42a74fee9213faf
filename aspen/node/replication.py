"""Runs Raft, tells the other parts what it has changed, and runs their duties while this node leads."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import structlog
from prometheus_client.metrics_core import Metric

from aspen.cluster.divergence import Divergence, PeriodicHashCheck
from aspen.cluster.duties import Duty
from aspen.cluster.hash_check import ClusterCheck
from aspen.cluster.level import DASHBOARD_SETTING, PROCESS_SETTING, ClusterLevel, Process, process_of
from aspen.http.admin.health import Check, HealthState
from aspen.net.endpoint import ALPN_RAFT
from aspen.node.base import NodeBase, Part
from aspen.node.network import Network
from aspen.operations.member_names import with_names
from aspen.raft.core.roster import Roster
from aspen.raft.node.shell import Listeners
from aspen.state.level import LEVEL, check_level
from aspen.telemetry.metrics import gauge, gauges
from aspen.telemetry.slow_log import SlowLog

log = structlog.get_logger("aspen.node")


class Replication(Part):
    """Consensus, and what every member does beside it: it stores what others need to know of it, and reports
    and compares hashes of the state."""

    def __init__(self, node: NodeBase, network: Network, process: Process) -> None:
        super().__init__(node)
        self._network = network
        config = node.config
        dashboard = config.admin_addr if config.admin_addr is not None else config.http_addr
        told = {DASHBOARD_SETTING: dashboard.encode(), PROCESS_SETTING: msgspec.json.encode(process)}
        self._level = ClusterLevel(node.cluster_proposer, LEVEL, told)
        self.divergence = Divergence(node.hashes, node.cluster_proposer)
        node.hashes.on_news = self.divergence.compare
        node.consensus.connected_keys = self._connected_keys
        self._roster: Roster | None = None
        self._seen: tuple[object, ...] = ()
        """The progress that all parts have been told of."""

    async def start(self) -> None:
        node, consensus, transport = self.node, self.node.consensus, self._network.transport
        self.comparison = ClusterCheck(node.hashes, node.cluster_proposer, self._network.endpoint.reaches)
        slow = SlowLog(self.node.config.slow_operation_ms)
        listeners = Listeners(self._dns_changed, self._tell_parts, self._failed, self._replaced, slow)
        consensus.start(transport, listeners, open_stream=transport.open_stream)
        self._roster = consensus.roster
        self.opened.push_async_callback(consensus.stop)
        self.run(self._level.keep_looking(), "cluster level")
        self.run(self.comparison.keep_reporting(), "reports of hashes")
        if (initial_sync := node.ground.initial_sync).is_pending:
            self.run(initial_sync.run(consensus.read_barrier, self._tell_parts), "initial sync")

    def members_changed(self) -> None:
        self.divergence.members_changed()

    def duties(self) -> Iterator[Duty]:
        node = self.node
        period_ms = node.config.hash_check_interval_secs * 1_000
        yield PeriodicHashCheck(node.cluster_proposer, node.hashes, self.divergence, period_ms)

    def checks(self) -> Iterator[Check]:
        divergence = self.divergence
        if divergence.is_self_diverged:
            reason = "this node's data differs from that of the majority: remove it and join it anew"
            yield Check("state", HealthState.UNHEALTHY, reason)
        elif divergence.diverged:
            names = {each: process_of(self.node.settings, each).name for each in sorted(divergence.diverged)}
            who = ", ".join(f"node {node_id}" for node_id in names)
            reason = with_names(f"the data of {who} differs from that of the majority", names)
            yield Check("state", HealthState.DEGRADED, reason)
        elif divergence.is_split:
            reason = "the members' data differs, and no majority agrees: see `aspen cluster check`"
            yield Check("state", HealthState.DEGRADED, reason)
        else:
            yield Check("state")

    def metrics(self) -> Iterator[Metric]:
        divergence = self.divergence
        members = [member.node_id for member in self.node.consensus.roster.members]
        diverged = {str(node_id): float(node_id in divergence.diverged) for node_id in members}
        meaning = "1 if a member's state hash differs from that of the majority."
        yield gauges("aspen_state_diverged", meaning, "member", diverged)
        meaning = "1 if the members' state hashes differ and none has a majority."
        yield gauge("aspen_state_split", meaning, divergence.is_split)

    def _connected_keys(self) -> set[bytes]:
        peers = {each.endpoint_id for each in self._network.endpoint.connections() if each.alpn == ALPN_RAFT}
        return peers | {self.node.identity.endpoint_id}

    def _tell_parts(self) -> None:
        driver = self.node.consensus.driver
        is_syncing = self.node.ground.initial_sync.is_pending
        now = driver.applied_index, driver.roster, driver.leader_id, driver.role, is_syncing
        if now == self._seen:
            return  # most of what the core does concerns the log only
        self._seen = now
        for part in self.node.parts.started:
            part.progressed()
        if driver.roster is not self._roster:
            self._roster = driver.roster
            for part in self.node.parts.started:
                part.members_changed()

    def _dns_changed(self) -> None:
        """Called by the writer thread, the only one that changes this value."""
        self.node.page.note_changes(self.node.machine.take_dns_changes())

    def _replaced(self) -> None:
        """A snapshot has replaced the state; the writer thread waits. Raises `StorageError`."""
        check_level(self.node.settings)
        self.divergence.state_replaced()
        # The epoch first: a worker that sees a new generation then also sees the new epoch.
        self.node.page.epoch += 1
        self.node.page.note_changes(None)

    def _failed(self, error: Exception) -> None:
        log.critical("node halts", error=str(error))
        self.node.parts.close_soon()


class Duties(Part):
    async def start(self) -> None:
        self.node.housekeeper.start(duty for part in self.node.parts.listed for duty in part.duties())

    async def close(self) -> None:
        await self.node.housekeeper.stop()
