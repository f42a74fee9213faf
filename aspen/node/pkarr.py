"""A node's pkarr relay, and its connection with the BitTorrent DHT and with other pkarr relays.

- DNS and the relay look up keys in the DHT that the replica doesn't have (`enable_dht_fallback`).
- Packets accepted by this node are published there (`enable_dht_publish`), and republished by the leader.
- The node publishes its own address under its own key (`iroh.enable_pkarr`), and looks up those of other
  nodes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.base.ratelimit import Rate
from aspen.base.z32 import decode_key
from aspen.cluster.duties import Duty, PacketExpiry
from aspen.config import ClusterBootstrapConfig, format_address, is_address, is_loopback
from aspen.errors import AspenError
from aspen.http.admin.health import Check, HealthState
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address
from aspen.net.local_addresses import reachable_addresses
from aspen.node.base import NodeBase, Part
from aspen.pkarr.client import DhtSource, PkarrPlace, PkarrRelayClient, Publisher, Resolver
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import EndpointInfo, parse_address
from aspen.pkarr.dht import DhtClient, parse_bootstrap
from aspen.pkarr.dht_network import DhtNetwork, Found
from aspen.pkarr.dht_publisher import DhtPublisher
from aspen.pkarr.dht_republish import DhtRepublish
from aspen.pkarr.eviction import PacketEviction
from aspen.pkarr.relay.admin import add_packet_admin
from aspen.pkarr.relay.capacity import Capacity, KeyAdmission
from aspen.pkarr.relay.intake import Intake
from aspen.pkarr.relay.publish_policy import LIMITS, PublishPolicy, PublishRules
from aspen.pkarr.relay.routes import Relay
from aspen.pkarr.relay.verifier import Verifier
from aspen.pkarr.relay.watch import PacketWatch
from aspen.state.packets.admissions import LmdbAdmissions
from aspen.state.packets.events import LmdbPacketEvents
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import PacketLife
from aspen.telemetry.metrics import counter, counters, gauge, histograms

log = structlog.get_logger("aspen.node.pkarr")

DEFAULT_RELAY: Final = "https://dns.iroh.link/pkarr"


class Pkarr(Part):
    def __init__(self, node: NodeBase) -> None:
        super().__init__(node)
        config, iroh = node.config, node.config.iroh
        for_clients = config.dns_server.enable_dht_fallback or config.publishes_to_dht
        self.dht = Dht(node, self) if for_clients or (iroh.enable_pkarr and iroh.enable_pkarr_dht) else None
        self._life = PacketLife(config.pkarr.retention_secs * 1_000, config.pkarr.strict_ttl)
        self._capacity = Capacity(config.pkarr.max_packets, config.pkarr.max_mib * 1_048_576)
        admission = KeyAdmission(self._capacity, node.packets, node.settings, node.cookies.current)
        self._policy = policy = PublishPolicy(_publish_rules(config), node.settings, admission)
        self._eviction = PacketEviction(
            node.proposer, node.packets, LmdbAdmissions(node.store), self._capacity, policy.allowed_keys
        )
        network, future_ms = self.dht if for_clients else None, config.pkarr.future_secs * 1_000
        verifier = Verifier(may_start_process=config.dns_server.workers > 0 and (os.cpu_count() or 1) > 1)
        proposer = node.cluster_proposer
        self.intake = Intake(
            proposer,
            node.packets,
            policy,
            network,
            verifier,
            life=self._life,
            clock=node.packet_clock,
            future_ms=future_ms,
        )
        self.opened.push_async_callback(self.intake.close)
        events = LmdbPacketEvents(node.store)
        self._watch = PacketWatch(events, proposer, lambda: node.consensus.driver.applied_index, policy)

    def progressed(self) -> None:
        self._watch.progressed()

    def routes(self, http: HttpServer) -> None:
        node = self.node
        Relay(node.proposer, node.packets, self.intake).add_routes(http.router)
        self._watch.add_routes(http.router)
        add_packet_admin(
            http.router, node.proposer, node.packets, node.settings, self._life, node.packet_clock
        )

    def duties(self) -> Iterator[Duty]:
        node = self.node
        tombstones_ms = node.config.pkarr.tombstone_secs * 1_000
        cutoff_ms = node.cluster_clock.expiry_cutoff_ms
        yield PacketExpiry(node.proposer, node.packets, cutoff_ms, self._life.retention_ms, tombstones_ms)
        yield self._eviction

    def metrics(self) -> Iterator[Metric]:
        yield counters("aspen_pkarr_puts", "PUTs of packets, by result.", "outcome", self.intake.outcomes)
        meaning = "Time a PUT spends in each of its stages."
        yield histograms("aspen_pkarr_put_stage_seconds", meaning, "stage", self.intake.stages)
        meaning = "Requests refused by a rate limit."
        yield counters("aspen_pkarr_rate_limited", meaning, "limit", self._policy.limited, LIMITS)
        meaning = "Packets and tombstones that this node has evicted as the leader."
        yield counter("aspen_pkarr_evicted", meaning, self._eviction.evicted)
        meaning = "The setting `max_packets`; 0 means no limit."
        yield gauge("aspen_pkarr_max_packets", meaning, self._capacity.max_packets)
        meaning = "The setting `max_mib`, in bytes; 0 means no limit."
        yield gauge("aspen_pkarr_max_bytes", meaning, self._capacity.max_bytes)


def _publish_rules(config: ClusterBootstrapConfig) -> PublishRules:
    pkarr = config.pkarr
    return PublishRules(
        put_per_address=Rate(pkarr.puts_per_address, pkarr.puts_per_address_burst),
        put_per_key=Rate(pkarr.puts_per_key, pkarr.puts_per_key_burst),
        put_in_all=Rate(pkarr.puts_in_all, pkarr.puts_in_all_burst),
        get_per_address=Rate(pkarr.gets_per_address, pkarr.gets_per_address_burst),
        limit_loopback=pkarr.limit_loopback,
        trusted_proxies=config.proxy_networks,
        denied=frozenset(map(decode_key, pkarr.denied_keys)),
        allowed=frozenset(map(decode_key, pkarr.allowed_keys)),
    )


class Dht(Part):
    """The DHT for the relay and for DNS, limited to what is switched on and to keys that may publish here."""

    def __init__(self, node: NodeBase, pkarr: Pkarr) -> None:
        super().__init__(node)
        config, dns = node.config, node.config.dns_server
        self.asks, self.publishes = dns.enable_dht_fallback, config.publishes_to_dht
        self._pkarr = pkarr
        self._overdue = OverduePackets(node.packets, node.clock.wall_ms)
        bootstrap = parse_bootstrap(dns.dht_bootstrap_nodes)
        self.client = DhtClient(bootstrap, host=_dht_host(config.quic_host), port=dns.dht_port)
        self._dht = DhtNetwork(self.client, node.clock.monotonic_ms, store=self._store)
        self.look_up = self._dht.look_up
        self._publisher = DhtPublisher(self.client, dns.dht_publish_per_sec, self._adopt)
        self.report = self._publisher.report
        self._republish = DhtRepublish(self._publisher, node.packets, node.settings, node.proposer)

    async def start(self) -> None:
        await self.client.start()
        self.opened.push_async_callback(self.client.close)
        self.opened.push_async_callback(self._dht.close)
        self._publisher.start()
        self.opened.push_async_callback(self._publisher.close)

    def duties(self) -> Iterator[Duty]:
        if self.publishes:
            yield self._republish

    def checks(self) -> Iterator[Check]:
        if not self.publishes:
            return
        interval_s = self._republish_interval_s()
        life_s = limits.DHT_ITEM_LIFE_MS / 1_000
        if interval_s <= life_s:
            yield Check("dht", HealthState.HEALTHY)
            return
        reason = (
            f"republishing all packets takes {interval_s / 60:.0f} minutes or more, but the DHT keeps them "
            f"for {life_s / 60:.0f}: check that it is reachable, or raise dns_server.dht_publish_per_sec"
        )
        yield Check("dht", HealthState.DEGRADED, reason)

    def _republish_interval_s(self) -> float:
        return self._republish.interval_s(self.node.clock.wall_ms()) if self.publishes else 0.0

    def metrics(self) -> Iterator[Metric]:
        yield counter("aspen_dht_lookups", "Look-ups in the BitTorrent DHT.", self._dht.lookups)
        yield counter("aspen_dht_found", "Look-ups that found a packet.", self._dht.found)
        publisher = self._publisher
        yield counter("aspen_dht_published", "Packets published to the DHT.", publisher.published)
        meaning = "Packets that no DHT node accepted."
        yield counter("aspen_dht_publish_failures", meaning, publisher.failures)
        meaning = "Publications that found a more recent item in the DHT."
        yield counter("aspen_dht_publish_conflicts", meaning, publisher.conflicts)
        meaning = "Packets not queued because the queue was full."
        yield counter("aspen_dht_publish_dropped", meaning, publisher.dropped)
        yield gauge("aspen_dht_publish_waiting", "Packets queued to be published.", publisher.waiting)
        meaning = "Longest time between two republications of a packet; 0 if publishing is off."
        yield gauge("aspen_dht_republish_interval_seconds", meaning, self._republish_interval_s())

    async def resolve(self, public_key: bytes, client: str | None = None, *, anew: bool = False) -> Found:
        is_admitted = self._pkarr.intake.admits(public_key)
        return await self._dht.resolve(public_key, client, anew=anew) if is_admitted else None

    def publish(self, packet: SignedPacket, *, is_renewal: bool) -> None:
        if self.publishes:
            self._publisher.publish(packet, is_renewal=is_renewal)

    def known(self, public_key: bytes) -> tuple[bool, bytes | None]:
        stored = self.node.packets.get(public_key)
        if (stored is not None and stored.tombstone) or not self._pkarr.intake.admits(public_key):
            return True, None
        return self._dht.known(public_key)

    def served(self, public_key: bytes) -> None:
        if self._overdue.is_due(public_key) and self._pkarr.intake.admits(public_key):
            self._dht.look_again(public_key)

    async def _store(self, packet: SignedPacket) -> None:
        """Replicate a packet from the DHT, if that is switched on or one of its key is served already."""
        stored = self.node.packets.get(packet.public_key)
        if (stored is not None and not stored.tombstone) or self.node.config.dns_server.store_dht_results:
            await self._pkarr.intake.take_found(packet)

    async def _adopt(self, newer: SignedPacket) -> None:
        """Replace a stored packet, even an empty one, by the more recent one that its publication found."""
        self._dht.remember(newer.public_key, newer)
        try:
            await self._pkarr.intake.take_found(newer)
        except AspenError as error:
            log.info("dht_packet_not_stored", key=newer.z32, reason=str(error))


def _dht_host(host: str) -> str:
    """The address to bind for the DHT, which uses IPv4: the node's own, unless it is loopback."""
    is_ipv4 = is_address(host) and ":" not in host
    return host if is_ipv4 and not is_loopback(host) else "0.0.0.0"  # noqa: S104


class OwnPacket(Part):
    """Publishes this node's address. `resolver` finds those of other nodes in the same places."""

    def __init__(self, node: NodeBase, dht: Dht | None) -> None:
        super().__init__(node)
        iroh = node.config.iroh
        urls = (iroh.pkarr_relays or [DEFAULT_RELAY]) if iroh.enable_pkarr and iroh.enable_pkarr_relay else []
        self._relays = [PkarrRelayClient(url) for url in dict.fromkeys(urls)]
        self._places: list[PkarrPlace] = [*self._relays]
        if dht is not None and iroh.enable_pkarr and iroh.enable_pkarr_dht:
            self._places.append(DhtSource(dht.client))
        self.resolver = Resolver(self._places)

    async def start(self) -> None:
        node = self.node
        if not node.config.iroh.enable_pkarr:
            return
        for relay in self._relays:
            await self.opened.enter_async_context(relay)
        publisher = Publisher(
            node.identity,
            self._places,
            self._records,
            wall_us=lambda: node.clock.wall_ms() * 1_000,
            republish_ms=node.config.iroh.pkarr_republish_delay_secs * 1_000,
        )
        publisher.start()
        self.opened.push_async_callback(publisher.close)

    def _records(self) -> Sequence[str]:
        iroh = self.node.config.iroh
        direct = reachable_addresses(self.node.quic_address) if iroh.include_pkarr_direct_addresses else ()
        return EndpointInfo(tuple(numeric(direct)), tuple(dict.fromkeys(iroh.relays))).records()


def numeric(addresses: Sequence[Address]) -> list[Address]:
    """The addresses that aren't host names, which records can't have."""
    return [address for address in addresses if parse_address(format_address(address)) is not None]
