"""This node's membership: bootstrapping the cluster, promotion to voter, and connections to other members."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

import structlog

from aspen import __version__
from aspen.base.limits import LEADERLESS_MS, RAFT_MEMBERS
from aspen.base.tasks import start_task
from aspen.cluster.level import Process
from aspen.config import ClusterBootstrapConfig, format_address
from aspen.config.joined import read_joined
from aspen.config.listen_addresses import advertised_address
from aspen.errors import NOT_INITIALIZED, ControlPlaneError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address
from aspen.node.base import NodeBase, Part
from aspen.node.join import Report, without_repeats
from aspen.node.network import Network
from aspen.node.own_addresses import OwnAddresses
from aspen.node.peer_addresses import published_addresses
from aspen.node.status import Reachability
from aspen.peers.endpoint import ALPN_RAFT
from aspen.peers.handshake import AuthenticatedPeer
from aspen.raft.core.admission import InitialMember

log = structlog.get_logger("aspen.join")

# A joining node reports its progress at this interval.
_JOIN_REPORT_MS: Final = 1_000
# A removed member stays connected this long, so that it can receive the log entry that removes it.
_RAFT_REMOVED_GRACE_MS: Final = 1_000


def _https_address(config: ClusterBootstrapConfig, listeners: Sequence[Address]) -> Address:
    """Return the address for links and Prometheus: that of a NAT, if the certificate is meant for it."""
    host, port = advertised_address(listeners)
    https = config.dns_server.https_config
    names = () if https is None else https.domains
    return next((public for public in config.advertised_hosts if public in names), host), port


class Membership(Part):
    def __init__(self, node: NodeBase, network: Network, http: HttpServer, report: Report) -> None:
        super().__init__(node)
        self._consensus = node.consensus
        self._network = network
        self._report = without_repeats(report)
        self._requested_promotion = False
        self._caught_up = False
        self._had_leader = False
        self._own_addresses = OwnAddresses(node)
        config = node.config
        self._joined = read_joined(config.data_path)
        self._target_voters = 0
        """The node requests promotion while the cluster has fewer voters than this. 0 means never."""
        if not config.learner and self._joined is not None:
            # With `auto_cluster = N`, the cluster has N voters. Further nodes are learners until one is lost.
            self._target_voters = config.auto_cluster or RAFT_MEMBERS
        name = config.node_name or "-".join(socket.gethostname().split())
        admin_https = http.admin_https_listen
        dns_addresses = tuple(map(format_address, config.dns_addresses)) if config.dns_server.enable else ()
        self.process = Process(
            name=name,
            version=__version__,
            incarnation=network.incarnation.hex(),
            wants_vote=self._target_voters > 0,
            admin_https=format_address(_https_address(config, admin_https)) if admin_https else "",
            dns_address=dns_addresses[0] if dns_addresses else "",
            other_dns_addresses=dns_addresses[1:],
        )
        """The description of this process that is published to the other members."""

    async def start(self) -> None:
        config = self.node.config
        consensus = self.node.consensus
        should_bootstrap = config.init or (self._joined is not None and self._joined.init)
        if should_bootstrap and not consensus.initialised:
            members = [self.initial_member()]
            for peer in config.manual_peers:
                addresses = (peer.address,) if peer.address else ()
                members.append((peer.node_id, peer.endpoint_id, addresses))
            consensus.initialise(members)
        elif not consensus.initialised and self._joined is None:
            log.info("waiting_for_cluster", says=NOT_INITIALIZED)
        self._network.transport.connect_to(list(consensus.known_peers))
        self.keep_running(self._own_addresses.run_forever, "own addresses")
        if self._joined is not None:
            self.run_in_background(self._seek_promotion(), "promotion")

    def initial_member(self) -> InitialMember:
        """Return this node's entry for the initial membership of a new cluster."""
        addresses = published_addresses(self.node.config, self.node.quic_address)
        return self.node.node_id, self.node.identity.endpoint_id, addresses

    def on_members_changed(self) -> None:
        self._own_addresses.check_soon()
        network = self._network
        network.transport.connect_to([member.node_id for member in self.node.consensus.roster.members])
        self._recheck_connections()

    def on_leadership_changed(self) -> None:
        has_leader = bool(self._consensus.leader_id)
        if has_leader and not self._had_leader:
            self._recheck_connections()  # Without a leader, removed nodes were admitted.
        self._had_leader = has_leader

    def _recheck_connections(self) -> None:
        """Close the connections that the membership forbids. Removed nodes get a grace period."""
        network = self._network
        channel = network.endpoint.channel(ALPN_RAFT)
        channel.recheck(self._admit_with_grace)
        asyncio.get_running_loop().call_later(_RAFT_REMOVED_GRACE_MS / 1000, channel.recheck, network.admit)

    def _admit_with_grace(self, peer: AuthenticatedPeer) -> str | None:
        """Like `Network.admit`, but keep just-removed nodes connected so that they learn of their removal."""
        rejection = self._network.admit(peer)
        is_id_reused = self.node.consensus.roster.member(peer.node_id) is not None
        if rejection == "removed" and not is_id_reused:
            return None
        return rejection

    def awaits_promotion(self, reachability: Reachability) -> bool:
        """Return True if this node is a spare, and the cluster lacks a voter.

        An orchestrator counts ready nodes to decide whether it may stop one, and must not mistake such a
        spare for the missing voter. A surplus spare doesn't wait, because it would block evictions forever.
        """
        conf_state = self._consensus.roster.conf_state
        # Until a joint configuration ends, writes still need a majority of the outgoing voters.
        established_voters = conf_state.voters_outgoing or conf_state.voters
        if not self._target_voters or self._consensus.node_id in established_voters:
            return False
        # A learner remembers its leader however long that is silent, but after a restart it knows none.
        leaderless_ms = max(self._consensus.since_contact_ms(), self._consensus.driver.leaders.without_ms)
        if not reachability.voters_reachable and leaderless_ms > LEADERLESS_MS:
            return False  # There is no quorum left to protect, and no voter to answer DNS queries.
        return reachability.voters_working < max(reachability.voters, self._target_voters)

    async def _seek_promotion(self) -> None:
        """Report a new learner's progress, and request promotion once it has caught up and is needed."""
        stop_reporting = start_task(self._report_progress(), "progress of the learner")
        try:
            while not await self._try_promotion():  # noqa: ASYNC110  there is no event for this condition
                await asyncio.sleep(_JOIN_REPORT_MS / 1000)
        finally:
            await stop_reporting()
        self._report(self._describe_progress())

    async def _try_promotion(self) -> bool:
        """Request promotion if the cluster needs a voter. Return True once the node has its final role."""
        consensus = self._consensus
        if consensus.removed:
            return True
        if consensus.roster.member(consensus.node_id) is None:
            return False  # The entry that added this node hasn't arrived yet.
        if not self._is_voter and len(consensus.roster.conf_state.voters) < self._target_voters:
            self._requested_promotion = True
            try:
                await consensus.control.promote_into_vacancy(consensus.node_id, self._target_voters)
            except ControlPlaneError as error:
                log.info("promotion_postponed", reason=str(error))
        stays_learner = self._target_voters == 0
        return self._is_voter or (stays_learner and self._caught_up)

    @property
    def _is_voter(self) -> bool:
        return self._consensus.node_id in self._consensus.roster.conf_state.voters

    async def _report_progress(self) -> None:
        while True:
            self._report(self._describe_progress())
            await asyncio.sleep(_JOIN_REPORT_MS / 1000)

    def _describe_progress(self) -> str:
        """Return a progress message, and set `_caught_up` once the log has been applied."""
        consensus = self._consensus
        driver = consensus.driver
        node_id = consensus.node_id
        voters = len(consensus.roster.conf_state.voters)
        if consensus.removed:
            return "this node was removed from the cluster"
        if self._is_voter:
            prefix = "promoted: " if self._requested_promotion else ""
            return f"{prefix}node {node_id} is one of {voters} voters"
        incoming = consensus.shell.snapshot_receiver.incoming
        if incoming is not None:
            return f"receiving a snapshot: {incoming.pairs} of {incoming.pairs_total or '?'} key-value pairs"
        if not consensus.roster.members:
            return "waiting for the leader to send the log"
        is_member = consensus.roster.member(node_id) is not None
        commit_index = max(driver.raw.commit_index, consensus.shell.leader_commit_index)
        if is_member and driver.applied_index >= commit_index:
            self._caught_up = True
        if self._caught_up:
            return f"caught up: node {node_id} is a learner in a cluster of {voters} voters"
        return f"learner: {driver.applied_index} of {commit_index} entries applied"
