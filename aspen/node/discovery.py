"""Peer discovery: announcing this node's addresses and finding those of other nodes.

`Discovery` receives addresses passively, through gossip and multicast DNS. `NodeLookups` actively queries
DNS, pkarr relays, the DHT and bootstrap hosts. Both add their results to the node's `AddressBook`.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.z32 import encode_key
from aspen.config import ClusterBootstrapConfig, format_address, is_address
from aspen.discovery.core import gossip
from aspen.discovery.core.gossip import KINDS
from aspen.discovery.core.join import NONCE_BYTES, SignedTicket, Ticket, parse_ticket
from aspen.discovery.lookups import SOURCE as CACHE_SOURCE
from aspen.discovery.lookups import AddressCache, BootstrapHosts, DnsDiscovery, PollSource, poll_sources
from aspen.discovery.mdns import Mdns
from aspen.dns.client import DohDns, PlainDns
from aspen.errors import NOT_INITIALIZED, GossipError, JoinError, TicketError
from aspen.http.admin.cluster import PeerAddress, PeerConnection, PeersStatus, PeerStatus, add_peers
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, ClusterSecret, EndpointId, verify
from aspen.net.address_book import AUTHENTICATED_SOURCES
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_GOSSIP, ALPN_RAFT, ConnectionStatus
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.local_addresses import reachable_addresses
from aspen.net.probe_key import probe_key
from aspen.net.refusals import recent_codes
from aspen.node.base import NodeBase, Part
from aspen.node.http import Http
from aspen.node.network import Network
from aspen.node.relay import NodeRelays
from aspen.pkarr.client import Resolver
from aspen.raft.core.roster import NO_CLUSTER, Roster, encode_roster
from aspen.telemetry.metrics import counters, gauge

log = structlog.get_logger("aspen.discovery")
gossip_log = structlog.get_logger("aspen.gossip")

_NEVER_ANNOUNCED: Final = -1


class Discovery(Part):
    """Gossip, multicast DNS and tickets. Implements `aspen.http.admin.cluster.PeerSource`."""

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

    def _build_ticket(self) -> Ticket:
        """Build a ticket that lists this node and all members with known addresses.

        If a NAT relay is connected, members without an address are listed too, since the relay may reach
        them. Raises `TicketError` if this node is not part of a cluster.
        """
        roster = self._consensus.roster
        if not roster.members:
            raise TicketError("foreign", NOT_INITIALIZED)
        own_id = self._identity.endpoint_id
        nodes = [gossip.Peer(own_id, reachable_addresses(self.node.quic_address))]
        for member in roster.members:
            addresses = tuple(self._address_book.addresses(member.endpoint_id))
            if member.endpoint_id != own_id and (addresses or self.relays.pool.home_relay):
                nodes.append(gossip.Peer(member.endpoint_id, addresses))
        nodes = sorted(nodes[: limits.TICKET_NODES], key=lambda node: node.endpoint_id)
        return Ticket(self.topics()[0], roster.cluster_id, tuple(nodes))

    def ticket(self) -> str:
        return self._build_ticket().encode()

    def signed_ticket(self, life_s: int) -> tuple[str, int]:
        """Return a signed ticket that is valid for `life_s` seconds, and its expiry as a Unix time."""
        sign = self._identity.sign
        own_id = self._identity.endpoint_id
        ticket = self._build_ticket().sign(
            own_id, sign, int(self.node.now_s()), os.urandom(NONCE_BYTES), life_s
        )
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
        for node in ticket.nodes:
            for address in node.addresses:
                self._address_book.add(node.endpoint_id, address, "ticket")

    async def start(self) -> None:
        """Raises `JoinError` for an unusable ticket."""
        config = self.node.config
        for peer in config.manual_peers:
            if peer.address is not None:
                self._address_book.add(peer.endpoint_id, peer.address, "manual")
        if config.ticket:
            self._use_ticket(config.ticket)
        if config.iroh.enable_gossip:
            self.run_in_background(self._keep_gossiping(), "gossip")
        if config.iroh.enable_mdns:
            own_id = self._identity.endpoint_id
            is_member_missing = partial(_is_any_member_missing, self.node, self._network)
            mdns = Mdns(
                own_id, self.topics, self._address_book, lambda: self.node.quic_address, is_member_missing
            )
            self.run_in_background(mdns.run(), "multicast DNS")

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
            await asyncio.sleep(limits.GOSSIP_TICK_MS / 1000)

    def _flush_gossip(self) -> None:
        """Handle gossip events, then send messages, so that they can use newly learned addresses."""
        for event in self.gossip.events():
            match event:
                case gossip.AnnouncementReceived(announcement):
                    self._address_book.replace(announcement.endpoint_id, announcement.addresses, "gossip")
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
        if is_member and now - self._last_catch_up_s >= limits.MEMBERSHIP_CATCH_UP_MS / 1_000:
            self._last_catch_up_s = now
            log.info("membership_outdated", endpoint_id=encode_key(endpoint_id))
            self._network.endpoint.channel(ALPN_RAFT).dial(endpoint_id)
            self._network.dial_all()

    # --- this node's view of the cluster ----------------------------------------------------------

    def describe(self) -> gossip.SelfDescription:
        """Return the node ID, addresses and NAT relay that this node announces through gossip."""
        roster = self._consensus.roster
        member = roster.by_endpoint(self._identity.endpoint_id)
        addresses = dict.fromkeys((*reachable_addresses(self.node.quic_address), *self.relays.observed))
        return gossip.SelfDescription(
            node_id=member.node_id if member is not None else 0,
            addresses=tuple(addresses)[: limits.ADDRESSES_PER_PEER],
            relay_url=self.relays.announce(),
        )

    def addresses_of(self, endpoint_id: EndpointId) -> tuple[Address, ...]:
        """Return the addresses that a node has recently announced, or else all its known addresses."""
        if endpoint_id == self._identity.endpoint_id:
            return self.describe().addresses
        announced = self.gossip.known.get(endpoint_id)
        if announced is not None and announced.announcement.addresses:
            return announced.announcement.addresses
        known = self._address_book.known(endpoint_id)
        # Skip addresses that are known only as the source of an inbound connection.
        return tuple(entry.address for entry in known if entry.sources != ("inbound",))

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
                format_address(entry.address), entry.source, entry.sources, int((now - entry.seen_at) * 1000)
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

    def __init__(self, node: NodeBase, network: Network, resolver: Resolver) -> None:
        super().__init__(node)
        self._network = network
        self._resolver = resolver
        self._consensus = node.consensus
        self._book = node.address_book
        self._own_id = node.identity.endpoint_id
        self._list_missing = partial(_missing_members, node, network)
        self._address_cache = AddressCache(node.config.data_path)

    async def start(self) -> None:
        sources = self._build_sources()
        for endpoint_id, addresses in self._address_cache.read().items():
            for address in addresses:
                self._book.add(endpoint_id, address, CACHE_SOURCE)
        self._network.dial_all()
        self.resources.push_async_callback(self._save_addresses)
        self.run_in_background(self._save_periodically(), "addresses of members")
        is_member_missing = partial(_is_any_member_missing, self.node, self._network)
        self.run_in_background(poll_sources(sources, is_member_missing, self._network.dial_all), "lookups")

    def _build_sources(self) -> dict[str, PollSource]:
        iroh = self.node.config.iroh
        # A TLS handshake on any protocol reveals a host's key. Use Raft's protocol if gossip is disabled.
        alpn = ALPN_GOSSIP if iroh.enable_gossip else ALPN_RAFT
        bootstrap = BootstrapHosts(
            self.node.config.bootstrap_addresses,
            lambda address: probe_key(address, alpn),
            lambda: {connection.address for connection in self._network.endpoint.connections()},
            self._own_id,
            self._add_address,
        )
        sources: dict[str, PollSource] = {bootstrap.name: bootstrap.poll} if iroh.bootstrap_nodes else {}
        server = iroh.dns_discovery
        if server is not None:
            dns = DohDns(server.doh_url) if server.doh_url else PlainDns([(server.host, server.port)])
            self.resources.push_async_callback(dns.close)
            origins = discovery_origins(self.node.config, server.host)
            dns_discovery = DnsDiscovery(dns, origins, self._list_missing, self._add_address, bootstrap.probe)
            sources[dns_discovery.name] = dns_discovery.poll
        if iroh.enable_pkarr:
            sources["pkarr"] = self._resolve_missing
        return sources

    async def _resolve_missing(self) -> bool:
        """Query pkarr relays and the DHT for the disconnected members. Return True if an address is new."""
        endpoint_ids = self._list_missing()[: limits.LOOKUP_MISSING]
        return any(await asyncio.gather(*map(self._resolve_with_pkarr, endpoint_ids)))

    async def _resolve_with_pkarr(self, endpoint_id: EndpointId) -> bool:
        """Look up one node's addresses, and return True if any is new."""
        info = (await self._resolver.resolve(endpoint_id)).info
        addresses = () if info is None else info.addresses
        are_new = [self._add_address(endpoint_id, address, "pkarr") for address in addresses]
        return any(are_new)

    def _add_address(self, endpoint_id: EndpointId, address: Address, source: str) -> bool:
        """Add an address to the address book, and return True if it is new."""
        if endpoint_id == self._own_id:
            return False
        is_new = address not in self._book.addresses(endpoint_id)
        self._book.add(endpoint_id, address, source)
        if is_new:
            log.info("address_found", endpoint_id=encode_key(endpoint_id), source=source)
        return is_new

    async def _save_periodically(self) -> None:
        while True:
            await asyncio.sleep(limits.ADDRESS_CACHE_INTERVAL_MS / 1_000)
            await self._save_addresses()

    async def _save_addresses(self) -> None:
        members = [member.endpoint_id for member in self._consensus.roster.members]
        addresses_by_member = [
            (member_id, self._verified_addresses(member_id))
            for member_id in members
            if member_id != self._own_id
        ]
        if addresses_by_member:
            await asyncio.to_thread(self._address_cache.write, addresses_by_member)

    def _verified_addresses(self, endpoint_id: EndpointId) -> tuple[Address, ...]:
        """Return the addresses at which a node has been reached, which are worth saving."""
        known = self._book.known(endpoint_id)
        addresses = tuple(entry.address for entry in known if entry.source in AUTHENTICATED_SOURCES)
        return addresses[: limits.ADDRESS_CACHE_PER_NODE]


def _missing_members(node: NodeBase, network: Network) -> list[EndpointId]:
    """Return the members that aren't connected. Before the cluster exists, configured peers count instead."""
    expected = [member.endpoint_id for member in node.consensus.roster.members]
    expected = expected or [peer.endpoint_id for peer in node.config.manual_peers]
    connected = {connection.endpoint_id for connection in network.endpoint.connections()}
    return [
        endpoint_id
        for endpoint_id in expected
        if endpoint_id != node.identity.endpoint_id and endpoint_id not in connected
    ]


def _is_any_member_missing(node: NodeBase, network: Network) -> bool:
    """Return True if a member is disconnected, or if this node has neither members nor connections."""
    knows_others = network.endpoint.connections() or node.consensus.roster.members
    return bool(_missing_members(node, network)) or not knows_others


def discovery_origins(config: ClusterBootstrapConfig, host: str) -> tuple[str, ...]:
    """Return the pkarr origins under which to look up nodes on the DNS server `host`."""
    configured = config.iroh.dns_discovery_origin
    if configured is not None:
        return (configured.strip(".") or ".",)
    origins = list(config.dns_server.all_origins)
    if not is_address(host):
        origins.append(host)  # The server's host name may itself be an origin.
    return tuple(dict.fromkeys(origins))[: limits.DNS_DISCOVERY_ORIGINS]
