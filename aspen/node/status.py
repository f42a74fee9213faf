"""The operator's view of the cluster: status, member reachability, membership routes and backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec
from prometheus_client.metrics_core import Metric

from aspen import __version__
from aspen.base.telemetry.metrics import counter, gauge, gauges
from aspen.base.z32 import encode_key
from aspen.cluster.backup import Backups
from aspen.cluster.currency import Currency
from aspen.cluster.divergence import Divergence
from aspen.cluster.duties import LeaderTask
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.merge import member_labels
from aspen.cluster.health.report import Observation
from aspen.cluster.level import Process, member_process
from aspen.cluster.rejoin import find_archived_data
from aspen.cluster.replacement import VoterReplacement, pending_replacement
from aspen.cluster.routes import LocalNode, add_backup, add_control, add_status
from aspen.config import format_address, is_loopback, parse_address
from aspen.http.server.listeners import HttpServer
from aspen.identity import EndpointId
from aspen.node.base import NodeBase, Part
from aspen.node.connectivity import Connectivity, SoleRelay
from aspen.node.currency import NodeCurrency
from aspen.node.dns import NodeDns
from aspen.node.member_references import MemberReferences
from aspen.node.network import Network
from aspen.operations.cluster_types import ClusterStatus, DnsStatus, MemberStatus
from aspen.operations.member_names import add_member_names
from aspen.raft.core.roster import NO_CLUSTER, Member, Roster
from aspen.raft.shell.disk_faults import DiskFault
from aspen.state.level import DASHBOARDS, cluster_level

_FRAGILE_VOTERS: Final = 2


class NodeStatus(Part):
    """Reports the cluster's status, and serves the routes for membership changes and backups."""

    def __init__(
        self,
        node: NodeBase,
        local: LocalNode,
        network: Network,
        process: Process,
        dns: NodeDns | None,
        divergence: Divergence,
        currency: NodeCurrency,
        connectivity: Connectivity,
    ) -> None:
        """`process` is the description that this member publishes in `PROCESSES`."""
        super().__init__(node)
        self._consensus = node.consensus
        self._settings = node.settings
        self._local = local
        self._backups = Backups(node.cluster_proposer, node.clock, divergence.damage, currency)
        self._currency = currency
        self._divergence = divergence
        self._network = network
        self._process = process
        self._dns = dns
        self._connectivity = connectivity
        node.control.unreachable_members = lambda: self.reachability().unreachable

    def routes(self, http: HttpServer) -> None:
        add_status(http.router, self.status)
        add_backup(http.router, self._backups.stream)
        add_control(http.router, self.node.control, self._local, self.status, MemberReferences(self.node))

    def metrics(self) -> Iterator[Metric]:
        backups = self._backups
        yield counter("aspen_backups", "Backups completed by this node.", backups.completed)
        yield counter("aspen_backup_failures", "Backups that were interrupted.", backups.aborted)
        help_text = "Unix time of the last backup while this node was current; 0 if none since startup."
        yield gauge("aspen_backup_last_timestamp_seconds", help_text, backups.last_completed_s)
        yield from self._member_metrics()

    def _member_metrics(self) -> Iterator[Metric]:
        reachability = self.reachability()
        help_text = "How many more voters can fail before writes stop. -N means that a quorum lacks N voters."
        yield gauge("aspen_raft_failure_tolerance", help_text, reachability.failure_tolerance)
        help_text = "How many voters the cluster should have: `auto_cluster`, or its voters if they are more."
        intended_voters = max(self.node.config.auto_cluster, reachability.voters)
        yield gauge("aspen_raft_intended_voters", help_text, intended_voters)
        members = self._consensus.roster.members
        faults = {
            str(member.node_id): float(member.node_id in reachability.disk_faults) for member in members
        }
        help_text = "1 while a member reports that its disk is full or stalled."
        yield gauges("aspen_raft_member_disk_fault", help_text, "peer", faults)

    def leader_tasks(self) -> Iterator[LeaderTask]:
        after_ms = self.node.config.replace_after_secs * 1_000
        yield VoterReplacement(self.node.cluster_proposer, self.reachable_spares, after_ms)

    def health_checks(self) -> list[Check]:
        return [checks.MEMBERS]

    def observe(self) -> Iterator[Observation]:
        if self._consensus.removed:
            return
        roster = self._consensus.roster
        # Two voters are less available than one, though each of them is healthy.
        if not roster.joint and len(roster.conf_state.voters) == _FRAGILE_VOTERS:
            yield Observation(codes.TWO_VOTERS, "it has two, so the failure of either stops all writes")
        yield from check_members(self.reachability(), self.node.config.auto_cluster)

    def reachability(self) -> Reachability:
        """Return which members are reachable from this node, and what that means for the quorum."""
        roster = self._consensus.roster
        reachable = {key for key, _incarnation in self._network.reachable_nodes()}
        names = {member.node_id: self._get_process(member).name for member in roster.members}
        reachable_ids = {member.node_id for member in roster.members if member.endpoint_id in reachable}
        disk_faults = self._consensus.shell.disk_faults.by_member
        return compute_reachability(
            roster,
            reachable_ids,
            names,
            disk_faults,
            self._currency.of_members(),
            sole_relay=self._connectivity.sole_relay(),
            without_path=self._connectivity.running_without_path(),
        )

    def _get_process(self, member: Member) -> Process:
        is_self = member.node_id == self.node.node_id
        return self._process if is_self else member_process(self._settings, member.node_id)

    def reachable_spares(self) -> list[int]:
        """Return the IDs of the reachable learners that are waiting for promotion."""
        reachable = self._network.reachable_nodes()
        roster = self._consensus.roster
        spares = []
        for member in roster.members:
            if member.node_id in roster.conf_state.learners:
                process = self._get_process(member)
                if process.wants_vote and (member.endpoint_id, process.incarnation) in reachable:
                    spares.append(member.node_id)
        return spares

    def status(self) -> ClusterStatus:
        consensus = self._consensus
        dns = self._dns
        driver = consensus.driver
        roster = consensus.roster
        reachability = self.reachability()
        reachable_nodes = self._network.reachable_nodes()
        dns_status = None
        if dns is not None:
            host, port = dns.address
            dns_status = DnsStatus(
                dns.settings.origins, port, host, tuple(map(format_address, dns.addresses))
            )
        return ClusterStatus(
            node_id=self.node.node_id,
            endpoint_id=self.node.identity.z32,
            cluster_id="" if roster.cluster_id == NO_CLUSTER else roster.cluster_id.hex(),
            role="removed" if consensus.removed else driver.role.name.lower(),
            leader_id=driver.leader_id,
            term=driver.raw.term,
            commit_index=driver.raw.commit_index,
            applied_index=driver.applied_index,
            last_contact_ms=consensus.without_updates_ms(),
            version=__version__,
            members=tuple(
                self._member_status(member, reachability, reachable_nodes) for member in roster.members
            ),
            dns=dns_status,
            refusals=dict(sorted(self._network.endpoint.refusals.items())),
            recent_refusals=self._network.endpoint.recent_refusals(),
            voters_reachable=reachability.voters_reachable,
            failure_tolerance=reachability.failure_tolerance,
            quorum_summary=reachability.quorum_summary,
            replacement=pending_replacement(
                self._settings, roster, reachability.names, reachability.disk_faults
            ),
            feature_level=cluster_level(self._settings) if self.node.proposer.freshness().has_data else 0,
            old_data_dir=str(find_archived_data(consensus.store.data_dir) or ""),
        )

    def _member_status(
        self, member: Member, reachability: Reachability, reachable_nodes: set[tuple[EndpointId, str]]
    ) -> MemberStatus:
        process = self._get_process(member)
        is_unreachable = member.node_id in reachability.unreachable
        # A member that has restarted may not have published its new version yet, so show its version only if
        # the running incarnation published it. For an unreachable member, show the last published version.
        is_version_current = is_unreachable or (member.endpoint_id, process.incarnation) in reachable_nodes
        conf_state = self._consensus.roster.conf_state
        is_voter = member.node_id in conf_state.voters or member.node_id in conf_state.voters_outgoing
        listener = DASHBOARDS.get(self._settings, member.node_id) or ""
        hosts = [host for host, _port in member.addresses]
        link_fault = self._connectivity.link_fault(member.node_id, is_reachable=not is_unreachable)
        return MemberStatus(
            node_id=member.node_id,
            endpoint_id=encode_key(member.endpoint_id),
            role="voter" if is_voter else "learner",
            addresses=tuple(map(format_address, member.addresses)),
            reachable=not is_unreachable,
            dashboard=dashboard_url("http", listener, hosts),
            dashboard_https=dashboard_url("https", process.admin_https, hosts) or msgspec.UNSET,
            name=process.name,
            version=process.version if is_version_current else "",
            disk_fault=str(reachability.disk_faults.get(member.node_id, "")),
            currency=reachability.currency_of(member.node_id).value,
            link_fault=link_fault or msgspec.UNSET,
            diverged=member.node_id in self._divergence.damaged_members,
        )


def check_members(reachability: Reachability, auto_cluster: int = 0) -> Iterator[Observation]:
    """Check that all members are reachable and current, and that there are as many voters as intended."""
    if str(reachability):
        yield from _member_problems(reachability)
    if 0 < reachability.voters < auto_cluster:
        details = f"it has {reachability.voters} of {auto_cluster} (`auto_cluster`)"
        yield Observation(codes.VOTERS_MISSING, details)


def _member_problems(reachability: Reachability) -> Iterator[Observation]:
    summary = reachability.voter_summary
    if reachability.has_working_majority:
        for node_id, currency in reachability.stalled.items():
            yield Observation(codes.OTHER_BEHIND, f"{currency.describe('it')}: {summary}", node_id=node_id)
    else:
        labels = member_labels(reachability.names)
        faults = dict.fromkeys(reachability.unreachable, "is unreachable")
        faults |= {node_id: f"has a {fault} disk" for node_id, fault in reachability.disk_faults.items()}
        details = " and ".join(f"{labels.get(node_id, node_id)} {fault}" for node_id, fault in faults.items())
        # An unreachable majority leaves no leader, which makes the node unhealthy. Voters with disk faults
        # still answer heartbeats, so there can be a leader even though nothing can be written.
        yield Observation(codes.NO_QUORUM_OF_DISKS if reachability.disk_faults else codes.NO_QUORUM, details)
    for node_id, fault in reachability.disk_faults.items():
        code = codes.OTHER_DISK_FULL if fault == DiskFault.FULL else codes.OTHER_DISK_FAILING
        yield Observation(code, f"it has a {fault} disk: {summary}", node_id=node_id)
    are_all_learners = reachability.voters_reachable == reachability.voters
    consequence = "" if are_all_learners else summary
    for node_id in reachability.unreachable:
        code = codes.MEMBER_LINK_DOWN if node_id in reachability.without_path else codes.MEMBER_UNREACHABLE
        yield Observation(code, consequence, node_id=node_id)


def dashboard_url(scheme: str, listener: str, hosts: Sequence[str]) -> str:
    """Return the URL of a member's dashboard, or "" if browsers on other machines can't reach it.

    `listener` is the address that the member has published, and `hosts` are those of its QUIC addresses.
    """
    if not listener or not hosts:
        return ""
    host, port = parse_address("dashboard", listener)
    if not port:
        return ""  # The system chose the port, and only that member knows it.
    if host in ("0.0.0.0", "::"):  # noqa: S104  nothing is bound here
        host = hosts[0]
    elif is_loopback(host) and not is_loopback(hosts[0]):
        return ""  # Only browsers on that machine can reach it.
    return f"{scheme}://{format_address((host, port))}/ui/"


class Reachability(NamedTuple):
    """The reachability of the members, as seen from this node."""

    unreachable: tuple[int, ...] = ()
    """The IDs of the unreachable members."""
    voters: int = 0
    voters_reachable: int = 0
    """The number of reachable voters, including this node."""
    failure_tolerance: int = 0
    """How many more voters can fail before writes stop. If it is -N, then N voters must recover first."""
    names: Mapping[int, str] = MappingProxyType({})
    """Member names by node ID."""
    disk_faults: Mapping[int, DiskFault] = MappingProxyType({})
    """The faults of reachable members that can't write to disk, by node ID."""
    voters_working: int = 0
    """The number of reachable voters without a disk fault."""
    has_working_majority: bool = True
    stalled: Mapping[int, Currency] = MappingProxyType({})
    """The members that are reachable and can write to disk but aren't current, by node ID."""
    voters_current: int = 0
    without_path: Collection[int] = ()
    """The unreachable members that are known to be running."""

    def currency_of(self, node_id: int) -> Currency:
        if node_id in self.unreachable:
            return Currency.NO_CONTACT
        if node_id in self.disk_faults:
            return Currency.DISK_FAULT
        return self.stalled.get(node_id, Currency.CURRENT)

    def __str__(self) -> str:
        """Describe the failures and their consequences. The result is empty if all members are healthy."""
        failures = [f"node {node_id} has a {fault} disk" for node_id, fault in self.disk_faults.items()]
        if self.has_working_majority:  # Otherwise, no member can be current.
            failures += [currency.describe(f"node {node_id}") for node_id, currency in self.stalled.items()]
        if self.unreachable:
            node_ids = ", ".join(map(str, self.unreachable))
            subject = f"node {node_ids} is" if len(self.unreachable) == 1 else f"nodes {node_ids} are"
            failures.append(f"{subject} unreachable")
        if not failures:
            return ""
        return add_member_names(f"{', '.join(failures)}: {self.voter_summary}", self.names)

    @property
    def voter_summary(self) -> str:
        """How many voters still work, and what follows from that."""
        if self.has_working_majority and self.voters_current < self.voters_working:
            verb = "is" if self.voters_current == 1 else "are"
            summary = f"{self.voters_current} of {self.voters} voters {verb} current"
        elif self.disk_faults:
            summary = f"{self.voters_working} of {self.voters} voters can write"
        else:
            verb = "is" if self.voters_reachable == 1 else "are"
            summary = f"{self.voters_reachable} of {self.voters} voters {verb} reachable"
        return f"{summary}, {self.quorum_summary}"

    @property
    def quorum_summary(self) -> str:
        """The failure tolerance as a sentence."""
        if self.failure_tolerance < 0:
            voters_recover = "voter recovers" if self.failure_tolerance == -1 else "voters recover"
            return f"no quorum until {-self.failure_tolerance} more {voters_recover}"
        if not self.failure_tolerance:
            return "one more failure stops all writes"
        failures = "failure" if self.failure_tolerance == 1 else "failures"
        return f"{self.failure_tolerance} more {failures} can be tolerated"


def compute_reachability(
    roster: Roster,
    reachable: Collection[int],
    names: Mapping[int, str] = MappingProxyType({}),
    disk_faults: Mapping[int, DiskFault] = MappingProxyType({}),
    currency: Mapping[int, Currency] = MappingProxyType({}),
    *,
    sole_relay: SoleRelay | None = None,
    without_path: Collection[int] = (),
) -> Reachability:
    """Compute the cluster's reachability from the IDs of the reachable nodes, including this node."""
    conf = roster.conf_state
    voters = {*conf.voters, *conf.voters_outgoing}
    working = set(reachable).difference(disk_faults)
    # During joint consensus, the old and the new voters each need a majority (Raft §6).
    groups = [set(group) for group in (conf.voters, conf.voters_outgoing) if group]
    stalled = {
        node_id: state
        for node_id, state in currency.items()
        if node_id in working and state is not Currency.CURRENT
    }
    current = working.difference(stalled)

    def tolerance(members: set[int]) -> int:
        return min((len(group & members) - (len(group) // 2 + 1) for group in groups), default=0)

    has_working_majority = tolerance(working) >= 0
    # The survivors of a lost quorum aren't current, but they aren't the ones that need to recover.
    failure_tolerance = tolerance(current if has_working_majority else working)
    if sole_relay is not None:  # One failure takes away the relay's voter and all that are behind it.
        survivors = current - {sole_relay.node_id, *sole_relay.dependents}
        failure_tolerance = min(failure_tolerance, max(0, 1 + tolerance(survivors)))
    return Reachability(
        unreachable=tuple(member.node_id for member in roster.members if member.node_id not in reachable),
        voters=len(voters),
        voters_reachable=len(voters.intersection(reachable)),
        failure_tolerance=failure_tolerance,
        without_path=without_path,
        names=names,
        disk_faults={
            node_id: fault for node_id, fault in sorted(disk_faults.items()) if node_id in reachable
        },
        voters_working=len(voters & working),
        has_working_majority=has_working_majority,
        stalled=stalled,
        voters_current=len(voters & current),
    )
