"""What operators see of the cluster, and what they do with it: status, changes of members, backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from prometheus_client.metrics_core import Metric

from aspen import __version__
from aspen.base.z32 import encode_key
from aspen.cluster.backup import Backups
from aspen.cluster.divergence import Divergence
from aspen.cluster.duties import Duty
from aspen.cluster.level import DASHBOARD_SETTING, Process, process_of
from aspen.cluster.rejoin import former_data
from aspen.cluster.replacement import VoterReplacement, planned
from aspen.config import format_address, is_loopback, parse_address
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
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.network import Network
from aspen.operations.member_names import with_names
from aspen.raft.core.roster import NO_CLUSTER, Member, Roster
from aspen.raft.node.disk_faults import DiskFault
from aspen.telemetry.metrics import counter, gauge, gauges


class NodeView(Part):
    def __init__(
        self,
        node: NodeBase,
        local: LocalNode,
        network: Network,
        process: Process,
        dns: NodeDns | None,
        divergence: Divergence,
    ) -> None:
        """`process` is what this member stores in `PROCESS_SETTING`."""
        super().__init__(node)
        self._consensus, self._settings, self._local = node.consensus, node.settings, local
        self._backups = Backups(node.cluster_proposer, node.clock, divergence)
        self._divergence = divergence
        self._network, self._process, self._dns = network, process, dns
        node.control.silent = lambda: self.reach().silent

    def routes(self, http: HttpServer) -> None:
        add_status(http.router, self.status)
        add_backup(http.router, self._backups.stream)
        add_control(http.router, self.node.control, self._local, self.status)

    def metrics(self) -> Iterator[Metric]:
        backups = self._backups
        yield counter("aspen_backups", "Backups that this node has sent completely.", backups.completed)
        yield counter("aspen_backup_failures", "Backups that were interrupted.", backups.broken_off)
        meaning = (
            "When this node last sent one completely, in seconds since 1970; 0 if it hasn't since its start."
        )
        yield gauge("aspen_backup_last_timestamp_seconds", meaning, backups.last_s)
        yield from self._member_metrics()

    def _member_metrics(self) -> Iterator[Metric]:
        reach = self.reach()
        meaning = "Voters that may still fail before writes stop; negative if that many are missing."
        yield gauge("aspen_raft_failure_tolerance", meaning, reach.spare)
        members = self._consensus.roster.members
        faults = {str(member.node_id): float(member.node_id in reach.disk_faults) for member in members}
        meaning = "1 while a member reports that its disk is full or stalled."
        yield gauges("aspen_raft_member_disk_fault", meaning, "peer", faults)

    def duties(self) -> Iterator[Duty]:
        after_ms = self.node.config.replace_after_secs * 1_000
        yield VoterReplacement(self.node.cluster_proposer, self.waiting, after_ms)

    def checks(self) -> Iterator[Check]:
        yield check_members(Reach() if self._consensus.removed else self.reach())

    def reach(self) -> Reach:
        roster, heard = self._consensus.roster, {key for key, _incarnation in self._heard()}
        names = {each.node_id: self._process_of(each).name for each in roster.members}
        heard_ids = {each.node_id for each in roster.members if each.endpoint_id in heard}
        return reach_of(roster, heard_ids, names, self._consensus.shell.disk_faults.by_member)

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
            voters_reachable=reach.voters_heard,
            failure_tolerance=reach.spare,
            quorum_summary=reach.outlook,
            replacement=planned(self._settings, roster, reach.names, reach.disk_faults),
            old_data_dir=str(former_data(consensus.store.data_dir) or ""),
        )

    def _member(self, member: Member, reach: Reach, heard: set[tuple[EndpointId, str]]) -> MemberStatus:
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
            reachable=not is_silent,
            dashboard=dashboard_url(listener, [host for host, _port in member.addresses]),
            name=process.name,
            version=process.version if is_current else "",
            disk_fault=str(reach.disk_faults.get(member.node_id, "")),
            diverged=member.node_id in self._divergence.diverged,
        )


def check_members(reach: Reach) -> Check:
    """Whether this node hears all members, and all can persist.

    If no majority is heard there is no leader either, and `check_leader` reports it. But voters with disk
    faults answer heartbeats, so a leader can stay although nothing can be written.
    """
    if reach.disk_faults and reach.spare < 0:
        return Check("members", HealthState.UNHEALTHY, str(reach))
    if reach.disk_faults or reach.silent:
        return Check("members", HealthState.DEGRADED, str(reach))
    return Check("members")


def dashboard_url(listener: bytes | None, hosts: Sequence[str]) -> str:
    """The URL of a member's dashboard for browsers on other machines; empty if they can't reach it.

    `listener` is the member's `DASHBOARD_SETTING`, `hosts` are those of its QUIC addresses.
    """
    if not listener or not hosts:
        return ""
    host, port = parse_address("dashboard", listener.decode())
    if host in ("0.0.0.0", "::"):  # noqa: S104  compared, not bound
        host = hosts[0]
    elif is_loopback(host) and not is_loopback(hosts[0]):
        return ""  # only browsers on that machine reach it
    return f"http://{format_address((host, port))}/ui/"


class Reach(NamedTuple):
    """The members, as this node hears them."""

    silent: tuple[int, ...] = ()
    """Members that this node doesn't hear."""
    voters: int = 0
    voters_heard: int = 0
    """Voters that this node hears, itself included."""
    spare: int = 0
    """How many working voters can fail before writes stop. If it is negative, that many must come back
    first."""
    names: Mapping[int, str] = MappingProxyType({})
    """Node id → name of members."""
    disk_faults: Mapping[int, DiskFault] = MappingProxyType({})
    """Node id → fault of members that are heard but can't persist."""
    voters_working: int = 0
    """Voters that this node hears and that have no disk fault."""

    def __str__(self) -> str:
        """A text for people; empty if all members work."""
        failures = [f"node {node_id} has a {fault} disk" for node_id, fault in self.disk_faults.items()]
        if self.silent:
            who = ", ".join(map(str, self.silent))
            missed = f"node {who} is" if len(self.silent) == 1 else f"nodes {who} are"
            failures.append(f"{missed} silent")
        if not failures:
            return ""
        if self.disk_faults:
            left = f"{self.voters_working} of {self.voters} voters can write"
        else:
            verb = "is" if self.voters_heard == 1 else "are"
            left = f"{self.voters_heard} of {self.voters} voters {verb} heard"
        return with_names(f"{', '.join(failures)}: {left}, {self.outlook}", self.names)

    @property
    def outlook(self) -> str:
        """What the number of voters means for writes."""
        if self.spare < 0:
            verb = "is" if self.spare == -1 else "are"
            return f"nothing can be written until {-self.spare} more {verb} back"
        if not self.spare:
            return "the next loss stops all writes"
        return f"writes continue after {self.spare} more {'loss' if self.spare == 1 else 'losses'}"


def reach_of(
    roster: Roster,
    heard: Collection[int],
    names: Mapping[int, str] = MappingProxyType({}),
    disk_faults: Mapping[int, DiskFault] = MappingProxyType({}),
) -> Reach:
    """`heard` are node ids, including this node's own."""
    conf = roster.conf_state
    voters = {*conf.voters, *conf.voters_outgoing}
    working = set(heard).difference(disk_faults)
    # While voters are being changed, the old and the new ones must each have a majority (Raft §6).
    groups = [set(group) for group in (conf.voters, conf.voters_outgoing) if group]
    return Reach(
        silent=tuple(member.node_id for member in roster.members if member.node_id not in heard),
        voters=len(voters),
        voters_heard=len(voters.intersection(heard)),
        spare=min((len(group & working) - (len(group) // 2 + 1) for group in groups), default=0),
        names=names,
        disk_faults={node_id: fault for node_id, fault in sorted(disk_faults.items()) if node_id in heard},
        voters_working=len(voters & working),
    )
