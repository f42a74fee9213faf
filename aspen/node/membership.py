"""This node as a member: it founds the cluster or asks for a vote, and is connected to the other members."""

from __future__ import annotations

import asyncio
import socket

import structlog

from aspen import __version__
from aspen.base.tasks import running
from aspen.cluster.level import Process
from aspen.config.joined import read_joined
from aspen.errors import ControlPlaneError
from aspen.limits import JOIN_REPORT_MS, RAFT_MEMBERS, RAFT_REMOVED_GRACE_MS
from aspen.net.endpoint import ALPN_RAFT
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.local_addresses import reachable_addresses
from aspen.node.base import NodeBase, Part
from aspen.node.join import Report, without_repeats
from aspen.node.network import Network
from aspen.raft.core.admission import Founder
from aspen.tls.order_selection import wanted_by

log = structlog.get_logger("aspen.join")


class Membership(Part):
    def __init__(self, node: NodeBase, network: Network, report: Report) -> None:
        super().__init__(node)
        self._consensus, self._network, self._say = node.consensus, network, without_repeats(report)
        self._asked = self._caught_up = False
        config = node.config
        self._joined = read_joined(config.data_path)
        # A node that came too late for `auto_cluster` becomes a voter only when one is missing.
        self._voters = 0 if config.learner or self._joined is None else config.auto_cluster or RAFT_MEMBERS
        """A vote is free while the cluster has fewer voters. With 0 the node stays a learner."""
        name = config.node_name or "-".join(socket.gethostname().split())
        certificate = wanted_by(config.dns_server.https_config)
        self.process = Process(name, __version__, network.incarnation.hex(), self._voters > 0, certificate)

    async def start(self) -> None:
        config, consensus = self.node.config, self.node.consensus
        if (config.init or (self._joined is not None and self._joined.init)) and not consensus.initialised:
            peers = config.manual_peers
            others = [(p.node_id, p.endpoint_id, (p.address,) if p.address else ()) for p in peers]
            consensus.initialise([self.founder(), *others])
        self._network.transport.greet(list(consensus.known_peers))
        if self._joined is not None:
            self.run(self._get_vote(), "promotion")

    def founder(self) -> Founder:
        return self.node.node_id, self.node.identity.endpoint_id, reachable_addresses(self.node.quic_address)

    def members_changed(self) -> None:
        network = self._network
        network.transport.greet([member.node_id for member in self.node.consensus.roster.members])
        raft = network.endpoint.channel(ALPN_RAFT)
        raft.recheck(self._still_admit)
        asyncio.get_running_loop().call_later(RAFT_REMOVED_GRACE_MS / 1000, raft.recheck, network.admit)

    def _still_admit(self, peer: AuthenticatedPeer) -> str | None:
        """Nodes that were removed just now stay connected for a moment, so that they learn of it."""
        reason, roster = self._network.admit(peer), self.node.consensus.roster
        return None if reason == "removed" and roster.member(peer.node_id) is None else reason

    async def _get_vote(self) -> None:
        """Report a new learner's progress, and ask for its vote once it has caught up and a vote is free."""
        stop_reporting = running(self._report_progress(), "progress of the learner")
        try:
            while not await self._arrived():  # noqa: ASYNC110  what is waited for has no event
                await asyncio.sleep(JOIN_REPORT_MS / 1000)
        finally:
            await stop_reporting()
        self._say(self._progress())

    async def _arrived(self) -> bool:
        consensus = self._consensus
        if consensus.removed:
            return True
        if consensus.roster.member(consensus.node_id) is None:
            return False  # the entry that added it hasn't arrived yet
        if not self._votes and len(consensus.roster.conf_state.voters) < self._voters:
            self._asked = True
            try:
                await consensus.control.take_vote(consensus.node_id, self._voters)
            except ControlPlaneError as error:
                log.info("no vote yet", reason=str(error))
        return self._votes or (self._caught_up and not self._voters)

    @property
    def _votes(self) -> bool:
        return self._consensus.node_id in self._consensus.roster.conf_state.voters

    async def _report_progress(self) -> None:
        while True:
            self._say(self._progress())
            await asyncio.sleep(JOIN_REPORT_MS / 1000)

    def _progress(self) -> str:
        consensus, driver = self._consensus, self._consensus.driver
        node_id, voters = consensus.node_id, len(consensus.roster.conf_state.voters)
        if consensus.removed:
            return "this node was removed from the cluster"
        if self._votes:
            return f"{'promoted: ' if self._asked else ''}node {node_id} is one of {voters} voters"
        incoming = consensus.shell.intake.incoming
        if incoming is not None:
            return f"receiving the state: {incoming.pairs} of {incoming.pairs_total or '?'} pairs"
        if not consensus.roster.members:
            return "waiting for the leader to send the log"
        is_member = consensus.roster.member(node_id) is not None
        self._caught_up |= is_member and driver.applied_index >= driver.raw.commit_index
        if self._caught_up:
            return f"caught up: node {node_id} is a learner beside {voters} voters"
        return f"learner: {driver.applied_index} of {driver.raw.commit_index} entries applied"
