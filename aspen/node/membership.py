"""This node as a member: it founds the cluster or asks for a vote, and is connected to the other members."""

from __future__ import annotations

import asyncio
import socket

from aspen import __version__
from aspen.config.joined import read_joined
from aspen.limits import RAFT_MEMBERS, RAFT_REMOVED_GRACE_MS
from aspen.net.endpoint import ALPN_RAFT
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.reachable import reachable_addresses
from aspen.node.base import NodeBase, Part
from aspen.node.join import LearnerPromotion, Report
from aspen.node.network import Network
from aspen.raft.core.admission import Founder
from aspen.services.cluster_level import Process


class Membership(Part):
    def __init__(self, node: NodeBase, network: Network, report: Report) -> None:
        super().__init__(node)
        self._network, self._report = network, report
        config = node.config
        self._joined = read_joined(config.data_path)
        # A node that came too late for `auto_cluster` becomes a voter only when one is missing.
        self._voters = 0 if config.learner or self._joined is None else config.auto_cluster or RAFT_MEMBERS
        name = config.node_name or "-".join(socket.gethostname().split())
        self.process = Process(name, __version__, network.incarnation.hex(), self._voters > 0)

    async def start(self) -> None:
        config, consensus = self.node.config, self.node.consensus
        if (config.init or (self._joined is not None and self._joined.init)) and not consensus.initialised:
            others = [
                (p.node_id, p.endpoint_id, (p.address,) if p.address else ()) for p in config.manual_peers
            ]
            consensus.initialise([self.founder(), *others])
        self._network.transport.greet(list(consensus.known_peers))
        if self._joined is not None:
            self.run(LearnerPromotion(consensus, voters=self._voters, report=self._report).run(), "promotion")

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
