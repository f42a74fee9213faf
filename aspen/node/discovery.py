"""Peer discovery: announcing this node's addresses and finding those of other nodes.

`Discovery` runs gossip, which only a running node takes part in. `NodeLookups` runs the other sources, which
a new node uses too (`aspen.peers.discovery.sources`). Both add their results to the node's `AddressBook`.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator, Sequence
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.telemetry.metrics import counters, gauge
from aspen.base.z32 import encode_key
from aspen.cluster.routes import add_peers
from aspen.config import format_address
from aspen.errors import NOT_INITIALIZED, GossipError, JoinError, TicketError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, ClusterSecret, EndpointId, verify
from aspen.node.base import NodeBase, Part
from aspen.node.http import Http
from aspen.node.nat_relay import NodeRelays
from aspen.node.network import Network
from aspen.node.peer_addresses import published_addresses
from aspen.node.pkarr import Dht
from aspen.operations.cluster_types import FailedHost, PeerAddress, PeerConnection, PeersStatus, PeerStatus
from aspen.peers.channel import Service
from aspen.peers.discovery.core import gossip
from aspen.peers.discovery.core.gossip import KINDS
from aspen.peers.discovery.core.join import NONCE_BYTES, SignedTicket, Ticket, parse_ticket, setup_nonce
from aspen.peers.discovery.lookups import SOURCE as CACHE_SOURCE
from aspen.peers.discovery.lookups import AddressCache
from aspen.peers.discovery.sources import Sources
from aspen.peers.endpoint import ALPN_GOSSIP, ALPN_RAFT, ConnectionStatus
from aspen.peers.handshake import AuthenticatedPeer
from aspen.peers.refusals import recent_codes
from aspen.raft.core.roster import NO_CLUSTER, Roster, encode_roster

log = structlog.get_logger("aspen.discovery")

# The gossip timers are checked at this interval.
_GOSSIP_TICK_MS: Final = 250
# The file stores this many of each node's most recent addresses.
_ADDRESS_CACHE_PER_NODE: Final = 4
# A node checks at this interval whether the file needs to be rewritten.
_ADDRESS_CACHE_INTERVAL_MS: Final = 15_000
# A node whose membership is out of date tries to fetch a newer one at this interval.
_MEMBERSHIP_CATCH_UP_MS: Final = 2_000

gossip_log = structlog.get_logger("aspen.gossip")

_NEVER_ANNOUNCED: Final = -1
_PUBLIC_SOURCES: Final = frozenset({"membership", "gossip", "mdns", "bootstrap", "dns", "pkarr"})
"""The sources whose addresses may be published. Others may report one that was offered only to peers."""


class Discovery(Part):
    """Gossip and tickets. Implements `aspen.cluster.routes.PeerSource`."""

    def __init__(self, node: NodeBase, network: Network, http: Http) -> None:
        super().__init__(node)
        self._network = network
        self._identity = identity = node.identity
        self._address_book = node.address_book
        self._consensus = node.consensus
        self._now_ms = node.clock.monotonic_ms
        self._topic_secrets: tuple[ClusterSecret, ...] = ()
        self._topics: tuple[bytes, ...] = ()
        self._roster: Roster | None = None
        self._topology: gossip.Topology
        self._last_catch_up_s = float("-inf")
        ports = gossip.GossipPorts(
            own_id=identity.endpoint_id,
            topics=self.topics,
            describe=self.describe,
            topology=self.topology,
            sign=identity.sign,
            verify=verify,
            member_key=self._member_endpoint_id,
            contacts=self._contacts,
            wall_ahead_ms=lambda: node.clock.wall_ms() - node.clock.monotonic_ms(),
        )
        self.gossip = gossip.GossipCore(ports, random.Random())  # noqa: S311  jitter, not secrecy
        self.relays = NodeRelays(node, network, self.gossip, http)
        if node.config.iroh.enable_gossip:
            service = Service(
                alpn=ALPN_GOSSIP,
                hello=network.hello,
                admit=self._admit,
                on_frame=self._on_gossip_frame,
                on_unreachable=self._on_unreachable,
                on_refused=network.on_gossip_refused,
            )
            network.endpoint.serve(service)

    def topics(self) -> tuple[bytes, ...]:
        """Return the gossip topics derived from the current cluster secret and any other accepted ones."""
        # Changing the secrets replaces the tuple, so an identity check detects a change.
        if self._topic_secrets is not self.node.cluster_secrets.all:
            self._topic_secrets = self.node.cluster_secrets.all
            self._topics = tuple(secret.derive(gossip.TOPIC_CONTEXT) for secret in self._topic_secrets)
        return self._topics

    def _build_ticket(self, max_nodes: int = limits.TICKET_NODES) -> Ticket:
        """Build a ticket that lists this node, and then members with known addresses.

        If a NAT relay is connected, members without an address are listed too, since the relay may reach
        them. Raises `TicketError` if this node is not part of a cluster.
        """
        roster = self._consensus.roster
        if not roster.members:
            raise TicketError("foreign", NOT_INITIALIZED)
        own_id = self._identity.endpoint_id
        nodes = [gossip.Peer(own_id, self._network.peering.offered_addresses())]
        for member in roster.members:
            addresses = tuple(self._address_book.addresses(member.endpoint_id))
            if member.endpoint_id != own_id and (addresses or self.relays.pool.home_relay):
                nodes.append(gossip.Peer(member.endpoint_id, addresses))
        nodes = sorted(nodes[:max_nodes], key=lambda node: node.endpoint_id)
        return Ticket(self.topics()[0], roster.cluster_id, tuple(nodes)).trimmed()

    def ticket(self) -> str:
        return self._build_ticket().encode()

    def signed_ticket(self, life_s: int, *, is_setup: bool = False) -> tuple[str, int]:
        """Return a signed ticket that is valid for `life_s` seconds, and its expiry as a Unix time."""
        sign = self._identity.sign
        own_id = self._identity.endpoint_id
        plain = self._build_ticket(max_nodes=1) if is_setup else self._build_ticket()
        now_s = int(self.node.now_s())
        nonce = (
            setup_nonce(sign, now_s, self.node.config.admin_tokens) if is_setup else os.urandom(NONCE_BYTES)
        )
        ticket = plain.sign(own_id, sign, now_s, nonce, life_s, is_setup=is_setup)
        log.info("signed_ticket_issued", expires_at_s=ticket.expires_at_s)
        return ticket.encode(), ticket.expires_at_s

    def _use_ticket(self, text_untrusted: str) -> None:
        """Add a ticket's addresses to the address book. The node has already joined, so expiry is ignored.

        Raises `JoinError` if it is malformed or for another cluster.
        """
        try:
            ticket = parse_ticket(text_untrusted)
        except TicketError as error:
            raise JoinError(error.code, f"ticket: {error}") from None
        if isinstance(ticket, SignedTicket):
            ticket = ticket.ticket
        roster = self._consensus.roster
        own_cluster = roster.cluster_id
        if ticket.cluster_id in roster.former_clusters:
            log.warning("ticket_obsolete", reason="it is for the cluster that this one was recovered from")
            return
        if own_cluster not in (NO_CLUSTER, ticket.cluster_id):
            clusters = f"cluster {ticket.cluster_id.hex()}, but this node belongs to {own_cluster.hex()}"
            advice = "omit the ticket to stay there, or join with an empty data directory"
            raise JoinError("foreign", f"ticket: it is for {clusters}: {advice}")
        self._network.peering.add_ticket(ticket)

    async def start(self) -> None:
        """Raises `JoinError` for an unusable ticket."""
        config = self.node.config
        if config.ticket:
            self._use_ticket(config.ticket)
        if config.iroh.enable_gossip:
            self.keep_running(self._keep_gossiping, "gossip")

    def routes(self, http: HttpServer) -> None:
        add_peers(http.router, self, self.node.proposer)

    def metrics(self) -> Iterator[Metric]:
        core = self.gossip
        for name, help_text, counts in (
            ("aspen_gossip_sent", "Gossip messages sent.", core.sent),
            ("aspen_gossip_received", "Gossip messages received.", core.received),
        ):
            by_kind = {KINDS[message]: count for message, count in counts.items()}
            yield counters(name, help_text, "kind", by_kind, KINDS.values())
        help_text = "Gossip announcements rejected."
        common_reasons = ("stale", "future", "topic", "signature")
        yield counters("aspen_gossip_refused", help_text, "reason", core.refused, common_reasons)
        yield gauge("aspen_gossip_known_nodes", "Nodes with a known announcement.", len(core.known))
        yield gauge("aspen_gossip_neighbours", "Direct gossip peers.", len(core.peers))

    # --- gossip (includes nodes that aren't members yet, so that they learn all addresses) --------

    def _on_gossip_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        try:
            message = gossip.decode_message(frame_untrusted)
        except GossipError as error:
            sender = encode_key(peer.endpoint_id)
            gossip_log.info("gossip_message_invalid", endpoint_id=sender, reason=str(error))
            return
        self.gossip.receive(peer.endpoint_id, message, self._now_ms())
        self._flush_gossip()

    def _on_unreachable(self, endpoint_id: bytes) -> None:
        self.gossip.on_unreachable(endpoint_id)
        self._flush_gossip()

    async def _keep_gossiping(self) -> None:
        while True:
            try:
                self.gossip.tick(self._now_ms())
                self._flush_gossip()
            except Exception:
                log_internal_error(gossip_log, "gossip_tick_failed")
            await asyncio.sleep(_GOSSIP_TICK_MS / 1000)

    def _flush_gossip(self) -> None:
        """Handle gossip events, then send messages, so that they can use newly learned addresses."""
        for event in self.gossip.events():
            match event:
                case gossip.AnnouncementReceived(announcement):
                    self._address_book.replace(announcement.endpoint_id, announcement.addresses, "gossip")
                    offered = self._network.peering.without_own(announcement.other_addresses)
                    self._address_book.replace(announcement.endpoint_id, offered[::-1], "offered")
                case gossip.MembershipOutdated(endpoint_id):
                    self._on_membership_outdated(endpoint_id)
        frames: dict[bytes, list[bytes]] = {}
        for recipient, message in self.gossip.drain():
            frames.setdefault(recipient, []).append(gossip.encode_message(message))
        channel = self._network.endpoint.channel(ALPN_GOSSIP)
        for recipient, encoded in frames.items():
            # The channel reports unreachable nodes through `_on_unreachable`.
            channel.send(recipient, encoded)

    def _on_membership_outdated(self, endpoint_id: EndpointId) -> None:
        """Dial a node that has announced a newer membership than ours, and then every member.

        This node is behind, perhaps because the leader doesn't know its address. Dialling every member
        ensures that the leader gets a connection to this node. A voter would eventually contact the others
        by starting an election, but a learner never does.
        """
        now = time.monotonic()
        is_member = self._consensus.roster.members and not self._consensus.removed
        if is_member and now - self._last_catch_up_s >= _MEMBERSHIP_CATCH_UP_MS / 1_000:
            self._last_catch_up_s = now
            log.info("membership_outdated", endpoint_id=encode_key(endpoint_id))
            self._network.endpoint.channel(ALPN_RAFT).dial(endpoint_id)
            self._network.dial_all()

    # --- this node's view of the cluster ----------------------------------------------------------

    def describe(self) -> gossip.SelfDescription:
        """Return the node ID, addresses and NAT relay that this node announces through gossip."""
        roster = self._consensus.roster
        member = roster.by_endpoint(self._identity.endpoint_id)
        public = self._public_addresses()
        offered = self._network.peering.offered_addresses()
        return gossip.SelfDescription(
            node_id=member.node_id if member is not None else 0,
            addresses=public,
            relay_url=self.relays.announce(),
            other_addresses=tuple(address for address in offered if address not in public),
        )

    def _public_addresses(self) -> tuple[Address, ...]:
        published = published_addresses(self.node.config, self.node.quic_address)
        return tuple(dict.fromkeys((*published, *self.relays.observed)))[: limits.ADDRESSES_PER_PEER]

    def addresses_of(self, endpoint_id: EndpointId) -> tuple[Address, ...]:
        """Return a node's public addresses: those that it has recently announced, or else the known ones."""
        if endpoint_id == self._identity.endpoint_id:
            return self._public_addresses()
        announced = self.gossip.known.get(endpoint_id)
        if announced is not None and announced.announcement.addresses:
            return announced.announcement.addresses
        known = self._address_book.known(endpoint_id)
        public = tuple(entry.address for entry in known if _PUBLIC_SOURCES.intersection(entry.sources))
        return public or tuple(entry.address for entry in known if "manual" in entry.sources)

    def topology(self) -> gossip.Topology:
        """Return the version and hash of this node's membership. The result is cached until it changes."""
        roster = self._consensus.roster
        if roster is not self._roster:  # A membership change replaces the roster object.
            self._roster = roster
            self._topology = gossip.Topology(roster.version, gossip.topology_hash(encode_roster(roster)))
            self.gossip.announce_soon()
        return self._topology

    def on_members_changed(self) -> None:
        """Add the members' addresses, and remove those of former members."""
        roster = self._consensus.roster
        for member in roster.members:
            for address in member.addresses:
                self._address_book.add(member.endpoint_id, address, "membership")
        for former in roster.removed:
            self._address_book.remove(former.endpoint_id)

    def peers(self) -> PeersStatus:
        """Return the status of all known nodes, except those that were removed from the cluster."""
        roster = self._consensus.roster
        book = self._address_book
        core = self.gossip
        connections = self._network.endpoint.connections()
        connected = [connection.endpoint_id for connection in connections]
        # A dict serves as an ordered set, so that members are listed first.
        ids = dict.fromkeys(member.endpoint_id for member in roster.members)
        ids.update(dict.fromkeys((*book.peers(), *core.known, *connected)))
        excluded = {self._identity.endpoint_id, *(former.endpoint_id for former in roster.removed)}
        return PeersStatus(
            endpoint_id=self._identity.z32,
            neighbours=len(core.peers),
            refused=dict(sorted(core.refused.items())),
            recent_refusals=recent_codes(core.refused_at_ms, self._now_ms()),
            peers=tuple(
                self._peer_status(peer_id, connections) for peer_id in ids if peer_id not in excluded
            ),
            failed_hosts=tuple(
                FailedHost(format_address(address), source, outcome.code, outcome.value)
                for address, source, outcome in book.host_failures()
            ),
        )

    def _peer_status(self, endpoint_id: bytes, all_connections: Sequence[ConnectionStatus]) -> PeerStatus:
        connections = [connection for connection in all_connections if connection.endpoint_id == endpoint_id]
        member = self._consensus.roster.by_endpoint(endpoint_id)
        announced = self.gossip.known.get(endpoint_id)
        # Use the first nonzero node ID from the membership, a connection's handshake, or gossip.
        claimed_ids = [member.node_id if member else 0, *(connection.node_id for connection in connections)]
        if announced is not None:
            claimed_ids.append(announced.announcement.node_id)
        now = time.monotonic()
        addresses = tuple(
            PeerAddress(
                address=format_address(entry.address),
                source=entry.source,
                sources=entry.sources,
                age_ms=int((now - entry.seen_at) * 1000),
                outcome=entry.outcome.code,
                reason=entry.outcome.value,
            )
            for entry in self._address_book.known(endpoint_id)
        )
        if not connections:
            path = "none"
        elif all(connection.relay for connection in connections):
            path = "relay"
        else:
            path = "direct"
        return PeerStatus(
            endpoint_id=encode_key(endpoint_id),
            node_id=next((node_id for node_id in claimed_ids if node_id), 0),
            member=member is not None,
            path=path,
            addresses=addresses,
            connections=tuple(map(_peer_connection, connections)),
            announced_ms_ago=_NEVER_ANNOUNCED if announced is None else self._now_ms() - announced.at_ms,
        )

    def _admit(self, peer: AuthenticatedPeer) -> str | None:
        """Return the reason to reject a gossip peer, or None to accept it."""
        roster = self._consensus.roster
        both_have_clusters = NO_CLUSTER not in (roster.cluster_id, peer.cluster_id)
        if both_have_clusters and roster.cluster_id != peer.cluster_id:
            return "foreign_cluster"
        return "removed" if roster.has_removed(peer.endpoint_id) else None

    def _member_endpoint_id(self, node_id: int) -> bytes | None:
        member = self._consensus.roster.member(node_id)
        return None if member is None else member.endpoint_id

    def _contacts(self) -> set[bytes]:
        """Return the members and all other nodes with a known address, except removed members."""
        roster = self._consensus.roster
        known = {*self._address_book.peers(), *(member.endpoint_id for member in roster.members)}
        return known - {former.endpoint_id for former in roster.removed}


def _peer_connection(status: ConnectionStatus) -> PeerConnection:
    address = status.relay or format_address(status.address)
    age_ms = int(status.age_s * 1000)
    return PeerConnection(
        status.alpn, status.dialled, address, round(status.rtt_ms, 2), age_ms, status.uses_tcp
    )


class NodeLookups(Part):
    """Looks up the addresses of disconnected members, and persists working addresses across restarts."""

    def __init__(self, node: NodeBase, network: Network, discovery: Discovery, dht: Dht | None) -> None:
        super().__init__(node)
        self._network = network
        self._consensus = node.consensus
        self._book = node.address_book
        self._address_cache = AddressCache(node.config.data_path)
        self._sources = Sources(
            config=node.config,
            endpoint=network.endpoint,
            dht=None if dht is None else dht.client,
            topics=discovery.topics,
            expected_nodes=self._expected_nodes,
            is_alone=lambda: not (node.consensus.roster.members or network.endpoint.connections()),
            on_new_address=network.dial_all,
        )

    async def start(self) -> None:
        for endpoint_id, addresses in self._address_cache.read().items():
            for address in reversed(addresses):  # The latest addition is dialled first.
                self._book.add(endpoint_id, address, CACHE_SOURCE)
        self._network.dial_all()
        self.resources.push_async_callback(self._save_addresses)
        self.keep_running(self._save_periodically, "addresses of members")
        await self._sources.start(self.resources)

    def _expected_nodes(self) -> list[EndpointId]:
        """Return the members or, before the cluster exists, the configured peers."""
        members = [member.endpoint_id for member in self._consensus.roster.members]
        return members or [peer.endpoint_id for peer in self.node.config.manual_peers]

    async def _save_periodically(self) -> None:
        while True:
            await asyncio.sleep(_ADDRESS_CACHE_INTERVAL_MS / 1_000)
            await self._save_addresses()

    async def _save_addresses(self) -> None:
        members = [member.endpoint_id for member in self._consensus.roster.members]
        addresses_by_member = [
            (member_id, self._book.verified(member_id)[:_ADDRESS_CACHE_PER_NODE])
            for member_id in members
            if member_id != self.node.identity.endpoint_id
        ]
        if addresses_by_member:
            await asyncio.to_thread(self._address_cache.write, addresses_by_member)
