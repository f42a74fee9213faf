"""Diagnoses network faults that a member's reachability alone would hide or misrepresent.

- The machine has lost an address that the node listens on. The sockets stay open, and receive nothing.
- An unreachable member's announcements still arrive through others, so only the path to it is missing.
- A member is reachable over QUIC, but not over TCP.
- Voters are connected only through a NAT relay on another voter, whose failure would separate them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from math import inf
from typing import Final, Literal, NamedTuple

import structlog

from aspen.base import limits
from aspen.cluster.health import codes
from aspen.cluster.health.report import Observation
from aspen.config import is_address, is_loopback
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.network import Network
from aspen.peers.discovery.core.gossip import GossipCore
from aspen.peers.endpoint import ALPN_RAFT
from aspen.peers.local_addresses import is_local_address

log = structlog.get_logger("aspen.node")

# A node checks its listen addresses and its links to the other members at this interval.
_CONNECTIVITY_POLL_MS: Final = 2_000
# It reports a direct link that has had no TCP connection for this long.
_TCP_MISSING_MS: Final = 10_000


class SoleRelay(NamedTuple):
    node_id: int
    """The voter on whose machine the only NAT relay runs."""
    dependents: frozenset[int]
    """The voters that this voter reaches only through that relay."""


class _LastAnnouncement(NamedTuple):
    at_ms: int | None
    noticed_s: float = -inf
    """When this node noticed the announcement, if the member was already unreachable by then."""


class Connectivity(Part):
    def __init__(self, node: NodeBase, network: Network, gossip: GossipCore, dns: NodeDns | None) -> None:
        super().__init__(node)
        self._network = network
        self._gossip = gossip
        self._dns = dns
        self._lost_hosts: set[str] = set()
        self._unreachable: dict[int, _LastAnnouncement] = {}
        self._without_tcp_since_s: dict[int, float] = {}
        self._without_tcp: set[int] = set()

    async def start(self) -> None:
        self.keep_running(self._watch, "connectivity")

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(_CONNECTIVITY_POLL_MS / 1_000)
            self._check_own_addresses()
            self._check_announcements(time.monotonic())
            if self.node.config.raft_tcp:
                self._check_tcp(time.monotonic())

    # --- this machine's addresses -------------------------------------------------------------

    @property
    def _dns_hosts(self) -> set[str]:
        return set() if self._dns is None else {host for host, _port in self._dns.addresses}

    def _check_own_addresses(self) -> None:
        # A socket unit may bind a floating address on purpose, so only configured DNS addresses count.
        hosts = {self.node.quic_address[0], *self._dns_hosts.intersection(self.node.config.dns_hosts)}
        lost = {host for host in hosts if is_address(host) and not is_local_address(host)}
        for host in lost - self._lost_hosts:
            log.error("listen_address_lost", address=host, hint=codes.ADDRESS_LOST.remedy)
        for host in self._lost_hosts - lost:
            log.info("listen_address_restored", address=host)
        self._lost_hosts = lost

    def has_lost_dns(self) -> bool:
        """Return True if all addresses at which other machines query this node are gone."""
        hosts = {host for host in self._dns_hosts if not is_loopback(host)}
        return bool(hosts) and hosts <= self._lost_hosts

    def observe(self) -> Iterator[Observation]:
        if self._lost_hosts:
            details = f"the machine no longer has the address {' or '.join(sorted(self._lost_hosts))}"
            yield Observation(codes.ADDRESS_LOST, details)
        if (relay := self.sole_relay()) is not None:
            yield Observation(codes.RELAY_ON_VOTER, f"the only NAT relay is on node {relay.node_id}")

    # --- the links to other members -----------------------------------------------------------

    def link_fault(self, node_id: int, *, is_reachable: bool) -> Literal["no_path", "no_tcp"] | None:
        if is_reachable:
            return "no_tcp" if node_id in self._without_tcp else None
        return "no_path" if node_id in self.running_without_path() else None

    def running_without_path(self) -> set[int]:
        """Return the members that have recently announced themselves while they were unreachable."""
        since_s = time.monotonic() - 2 * limits.GOSSIP_ANNOUNCE_MS / 1_000
        return {node_id for node_id, last in self._unreachable.items() if last.noticed_s > since_s}

    def _check_announcements(self, now_s: float) -> None:
        reachable = {key for key, _incarnation in self._network.reachable_nodes()}
        unreachable = {}
        for member in self.node.consensus.roster.members:
            if member.endpoint_id in reachable:
                continue
            known = self._gossip.known.get(member.endpoint_id)
            at_ms = None if known is None else known.at_ms
            last = self._unreachable.get(member.node_id)
            if last is None or last.at_ms is None or at_ms is None:
                last = _LastAnnouncement(at_ms)  # The member may have stopped since it sent this one.
            elif at_ms != last.at_ms:
                last = _LastAnnouncement(at_ms, now_s)
            unreachable[member.node_id] = last
        self._unreachable = unreachable

    def _check_tcp(self, now_s: float) -> None:
        direct = [
            each
            for each in self._network.endpoint.connections()
            if each.alpn == ALPN_RAFT
            and not each.relay
            and each.silent_s * 1_000 < limits.NET_MEMBER_TIMEOUT_MS
        ]
        lacking = {each.node_id for each in direct} - {each.node_id for each in direct if each.uses_tcp}
        since_s = {node_id: self._without_tcp_since_s.get(node_id, now_s) for node_id in lacking}
        overdue = {node_id for node_id in lacking if now_s - since_s[node_id] >= _TCP_MISSING_MS / 1_000}
        for node_id in overdue - self._without_tcp:
            hint = "replicating over QUIC, which is slower: allow TCP to quic_port, and check the path's MTU"
            log.warning("raft_tcp_missing", peer=node_id, hint=hint)
        self._without_tcp_since_s = since_s
        self._without_tcp = overdue

    def sole_relay(self) -> SoleRelay | None:
        """Find the voter, if any, whose failure would also cut this voter off from other voters."""
        relays = self._network.relays
        voters = self.node.consensus.roster.conf_state.voters
        if self.node.node_id not in voters or sum(relays.status().values()) != 1:
            return None
        connections = [each for each in self._network.endpoint.connections() if each.node_id in voters]
        direct = [each for each in connections if not each.relay]
        relayed = {each.node_id for each in connections} - {each.node_id for each in direct}
        owner = next((each.node_id for each in direct if each.address[0] in relays.ip_addresses), None)
        return SoleRelay(owner, frozenset(relayed)) if owner is not None and relayed else None
