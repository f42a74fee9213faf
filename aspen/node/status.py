"""What operators see of the cluster, and what they do with it: status, changes of members, backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from prometheus_client.metrics_core import Metric

from aspen import __version__
from aspen.config import format_address
from aspen.http.admin.cluster import (
    ClusterStatus,
    DnsStatus,
    LocalNode,
    MemberStatus,
    add_backup,
    add_control,
    add_status,
)
from aspen.http.admin.health import Check, HealthState
from aspen.http.server.listeners import HttpServer
from aspen.identity import EndpointId
from aspen.limits import NET_SILENT_MS
from aspen.metric_shapes import counter, gauge
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.network import Network
from aspen.raft.core.roster import NO_CLUSTER, Member
from aspen.services.backup import Backups
from aspen.services.cluster_level import DASHBOARD_SETTING, Process, process_of
from aspen.services.cluster_view import Reach, dashboard_url, reach_of
from aspen.services.former_data import former_data
from aspen.services.housekeeping import Duty
from aspen.services.replacement import VoterReplacement, planned
from aspen.z32 import encode_key


class NodeView(Part):
    """The cluster's status as this node sees it."""

    def __init__(self, node: NodeBase, network: Network, process: Process, dns: NodeDns | None) -> None:
        """`process` is what this member stores in `PROCESS_SETTING`."""
        super().__init__(node)
        self._consensus, self._settings = node.consensus, node.settings
        self._network, self._process, self._dns = network, process, dns
        node.control.silent = lambda: self.reach().silent

    def routes(self, http: HttpServer) -> None:
        add_status(http.router, self.status)

    def duties(self) -> Iterator[Duty]:
        after_ms = self.node.config.replace_after_secs * 1_000
        yield VoterReplacement(self._consensus, self.node.proposer, self._settings, self.waiting, after_ms)

    def checks(self) -> Iterator[Check]:
        yield check_members(Reach() if self._consensus.removed else self.reach())

    def reach(self) -> Reach:
        """Which members are silent, and how many more failures the cluster tolerates."""
        roster, heard = self._consensus.roster, {key for key, _incarnation in self._heard()}
        names = {each.node_id: self._process_of(each).name for each in roster.members}
        return reach_of(roster, {each.node_id for each in roster.members if each.endpoint_id in heard}, names)

    def _process_of(self, member: Member) -> Process:
        own = member.node_id == self.node.node_id
        return self._process if own else process_of(self._settings, member.node_id)

    def _heard(self) -> set[tuple[EndpointId, str]]:
        """Endpoint id and incarnation of all nodes that this one hears, itself included."""
        return {(self.node.identity.endpoint_id, self._process.incarnation)} | {
            (connection.endpoint_id, connection.incarnation.hex())
            for connection in self._network.endpoint.connections()
            if connection.silent_s * 1000 < NET_SILENT_MS
        }

    def waiting(self) -> list[int]:
        """The learners that want a vote and are heard."""
        heard, roster = self._heard(), self._consensus.roster
        learners = [each for each in roster.members if each.node_id in roster.conf_state.learners]
        about = [(each, self._process_of(each)) for each in learners]
        return [
            each.node_id
            for each, process in about
            if process.wants_vote and (each.endpoint_id, process.incarnation) in heard
        ]

    def status(self) -> ClusterStatus:
        consensus, dns = self._consensus, self._dns
        driver, roster, reach, heard = consensus.driver, consensus.roster, self.reach(), self._heard()
        return ClusterStatus(
            node_id=self.node.node_id,
            endpoint_id=self.node.identity.z32,
            cluster_id="" if roster.cluster_id == NO_CLUSTER else roster.cluster_id.hex(),
            role="removed" if consensus.removed else driver.role.name.lower(),
            leader_id=driver.leader_id,
            term=driver.raw.term,
            commit_index=driver.raw.commit_index,
            applied_index=driver.applied_index,
            last_contact_ms=consensus.since_contact_ms(),
            version=__version__,
            members=tuple(self._member(member, reach, heard) for member in roster.members),
            dns=None if dns is None else DnsStatus(dns.settings.origins, dns.address[1], dns.address[0]),
            refusals=dict(sorted(self._network.endpoint.refusals.items())),
            voters_heard=reach.voters_heard,
            losses_borne=reach.spare,
            outlook=reach.outlook,
            replacement=planned(self._settings, roster, reach.names),
            former_data=str(former_data(consensus.store.data_dir) or ""),
        )

    def _member(
        self, member: Member, reach: Reach, heard: Collection[tuple[EndpointId, str]]
    ) -> MemberStatus:
        process, is_silent = self._process_of(member), member.node_id in reach.silent
        is_current = is_silent or (member.endpoint_id, process.incarnation) in heard
        conf_state = self._consensus.roster.conf_state
        voter = member.node_id in conf_state.voters or member.node_id in conf_state.voters_outgoing
        listener = self._settings.get(DASHBOARD_SETTING.format(member.node_id))
        return MemberStatus(
            node_id=member.node_id,
            endpoint_id=encode_key(member.endpoint_id),
            role="voter" if voter else "learner",
            addresses=tuple(map(format_address, member.addresses)),
            heard=not is_silent,
            dashboard=dashboard_url(listener, [host for host, _port in member.addresses]),
            name=process.name,
            version=process.version if is_current else "",
        )


def check_members(reach: Reach) -> Check:
    """Whether this node hears all members. If there is no majority there is no leader either, and
    `check_leader` reports it."""
    return Check("members", HealthState.DEGRADED if reach.silent else HealthState.HEALTHY, str(reach))


class Control(Part):
    def __init__(self, node: NodeBase, local: LocalNode, view: NodeView) -> None:
        super().__init__(node)
        self._local, self._view = local, view
        self._backups = Backups(node.store, node.consensus, node.clock)

    def routes(self, http: HttpServer) -> None:
        add_backup(http.router, self._backups.stream)
        add_control(http.router, self.node.control, self._local, self._view.status)

    def metrics(self) -> Iterator[Metric]:
        backups = self._backups
        yield counter("aspen_backups", "Backups that this node has sent completely.", backups.completed)
        yield counter("aspen_backup_failures", "Backups that were interrupted.", backups.broken_off)
        yield gauge(
            "aspen_backup_last_timestamp_seconds",
            "When this node last sent one completely, in seconds since 1970; 0 if it hasn't since its start.",
            backups.last_s,
        )
