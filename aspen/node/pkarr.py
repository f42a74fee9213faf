"""A node's pkarr relay, and its integration with the BitTorrent DHT and other pkarr relays.

- With `enable_dht_fallback`, DNS and the pkarr relay look up keys in the DHT if the replica lacks them.
- With `enable_dht_publish`, packets accepted by this node are published to the DHT, and the leader
  republishes them periodically.
- With `iroh.enable_pkarr`, the node publishes its address under its own key and looks up other nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import structlog
from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.ratelimit import Rate
from aspen.base.tasks import start_task
from aspen.base.telemetry.metrics import counter, counters, gauge, histograms
from aspen.base.z32 import decode_key
from aspen.cluster.config_changes import close_publishing
from aspen.cluster.duties import LeaderTask, PacketExpiry
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.publishers import Refusals
from aspen.cluster.health.report import Observation
from aspen.config import ClusterBootstrapConfig, format_address
from aspen.errors import AspenError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address
from aspen.node.base import NodeBase, Part
from aspen.node.peer_addresses import published_addresses
from aspen.peers.discovery.sources import create_dht_client, open_pkarr_targets, uses_dht
from aspen.pkarr.client import Publisher
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import EndpointInfo, parse_address
from aspen.pkarr.dht_choice import PacketChooser
from aspen.pkarr.dht_connection import UNREACHABLE_HINT, DhtConnection, DhtState
from aspen.pkarr.dht_network import DhtItem, DhtNetwork
from aspen.pkarr.dht_publisher import DhtPublisher
from aspen.pkarr.dht_republish import DhtRepublish
from aspen.pkarr.eviction import PacketEviction
from aspen.pkarr.relay.access import RelayAccess
from aspen.pkarr.relay.admin import add_packet_admin
from aspen.pkarr.relay.capacity import Capacity, KeyAdmission
from aspen.pkarr.relay.intake import Intake
from aspen.pkarr.relay.publish_policy import LIMITS, PublishPolicy, PublishRules
from aspen.pkarr.relay.routes import Relay
from aspen.pkarr.relay.watch import PacketWatch
from aspen.state.packets.admissions import LmdbAdmissions
from aspen.state.packets.events import LmdbPacketEvents
from aspen.state.packets.table import PacketRetention

log = structlog.get_logger("aspen.node.pkarr")


class Pkarr(Part):
    """The pkarr relay: it accepts, serves, expires and evicts signed packets."""

    def __init__(self, node: NodeBase) -> None:
        super().__init__(node)
        config = node.config
        uses_dht_for_clients = config.dns_server.enable_dht_fallback or config.publishes_to_dht
        self.dht = Dht(node, self) if uses_dht(config) else None
        self._retention = _retention(config)
        self._capacity = _capacity(config)
        admission = KeyAdmission(self._capacity, node.packets, node.cluster_secrets.current)
        self._policy = policy = PublishPolicy(_publish_rules(config), node.settings, admission)
        self._refusals = Refusals(policy, node.packets)
        self._eviction = PacketEviction(
            node.proposer,
            node.packets,
            LmdbAdmissions(node.store),
            self._cluster_capacity,
            self._protected_keys,
        )
        client_dht = self.dht if uses_dht_for_clients else None
        future_ms = config.pkarr.future_secs * 1_000
        proposer = node.cluster_proposer
        self.intake = Intake(
            proposer,
            node.packets,
            policy,
            client_dht,
            life=self._retention,
            clock=node.packet_clock,
            future_ms=future_ms,
        )
        events = LmdbPacketEvents(node.store)
        self._watch = PacketWatch(
            events, proposer, lambda: node.consensus.driver.applied_index, policy, node.stall_guard
        )

    def on_config_changed(self) -> None:
        config = self.node.config
        self._capacity = _capacity(config)
        self._policy.admission.use_capacity(self._capacity)
        self._policy.use_rules(_publish_rules(config))
        self.intake.retention = self._retention = _retention(config)
        self.intake.future_ms = config.pkarr.future_secs * 1_000

    def on_progress(self) -> None:
        self._watch.on_entries_applied()

    def routes(self, http: HttpServer) -> None:
        node = self.node
        access = RelayAccess(http, self._policy)
        Relay(node.proposer, node.packets, self.intake, access, self._refusals.note).add_routes(http.router)
        self._watch.add_routes(http.router, access)
        close = partial(close_publishing, node.proposer, node.settings)
        add_packet_admin(
            http.router, node.proposer, node.packets, node.settings, self._retention, node.packet_clock, close
        )

    def leader_tasks(self) -> Iterator[LeaderTask]:
        node = self.node
        cutoff_ms = node.cluster_clock.expiry_cutoff_ms
        yield PacketExpiry(node.proposer, node.packets, cutoff_ms, self._lifetimes_ms)
        yield self._eviction

    def observe(self) -> Iterable[Observation]:
        return self._refusals.problems()

    def _lifetimes_ms(self) -> tuple[int, int]:
        members = self.node.member_configs()
        return members.retention_secs * 1_000, members.tombstone_secs * 1_000

    def _cluster_capacity(self) -> Capacity:
        members = self.node.member_configs()
        return Capacity(members.max_packets, members.max_mib * 1_048_576)

    def _protected_keys(self) -> frozenset[bytes]:
        return self._policy.allowed_keys() | self.node.member_configs().allowed_keys

    def metrics(self) -> Iterator[Metric]:
        help_text = "Packet PUT requests, by result."
        yield counters("aspen_pkarr_puts", help_text, "outcome", self.intake.outcomes, ("stored", "known"))
        help_text = "Time that a PUT spends in each stage."
        yield histograms("aspen_pkarr_put_stage_seconds", help_text, "stage", self.intake.stages)
        help_text = "Requests rejected by a rate limit."
        yield counters("aspen_pkarr_rate_limited", help_text, "limit", self._policy.limited, LIMITS)
        help_text = "Packets and tombstones that this node has evicted as the leader."
        yield counter("aspen_pkarr_evicted", help_text, self._eviction.evicted)
        help_text = "The setting `max_packets`; 0 means no limit."
        yield gauge("aspen_pkarr_max_packets", help_text, self._capacity.max_packets)
        help_text = "The setting `max_mib`, in bytes; 0 means no limit."
        yield gauge("aspen_pkarr_max_bytes", help_text, self._capacity.max_bytes)
        help_text = "The setting `future_secs`."
        yield gauge("aspen_pkarr_future_seconds", help_text, self.node.config.pkarr.future_secs)


def _retention(config: ClusterBootstrapConfig) -> PacketRetention:
    return PacketRetention(config.pkarr.retention_secs * 1_000, config.pkarr.strict_ttl)


def _capacity(config: ClusterBootstrapConfig) -> Capacity:
    return Capacity(config.pkarr.max_packets, config.pkarr.max_mib * 1_048_576)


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
        is_open=pkarr.open_publishing,
        is_open_to_readers=pkarr.open_reading,
    )


class Dht(Part):
    """Gives the pkarr relay and DNS access to the DHT, for the keys that this cluster's policy allows."""

    def __init__(self, node: NodeBase, pkarr: Pkarr) -> None:
        super().__init__(node)
        config = node.config
        dns = config.dns_server
        self.performs_lookups = dns.enable_dht_fallback
        """Whether keys that are missing from the replica are looked up in the DHT."""
        self.publishes = config.publishes_to_dht
        self._pkarr = pkarr
        self.client = create_dht_client(config)
        self._dht = DhtNetwork(self.client, node.clock.monotonic_ms, store=self._store_lookup_result)
        self.chooser = PacketChooser(node.packets, self._dht, self._is_allowed, node.clock.wall_ms)
        self._publisher = DhtPublisher(self.client, dns.dht_publish_per_sec, self._store_newer)
        self.wait_for_result = self._publisher.wait_for_result
        self._republish = DhtRepublish(self._publisher, node.packets, node.settings, node.proposer)

    async def start(self) -> None:
        await self.client.start()
        self.resources.push_async_callback(self.client.close)
        self.resources.push_async_callback(self._dht.close)
        self._publisher.start()
        self.resources.push_async_callback(self._publisher.close)
        self.resources.push_async_callback(start_task(self._log_outages(), "dht-outages"))

    def leader_tasks(self) -> Iterator[LeaderTask]:
        if self.publishes:
            yield self._republish

    async def _log_outages(self) -> None:
        connection = self.client.connection
        while True:
            await connection.wait_for(DhtState.UNREACHABLE)
            log.warning("dht_unreachable", reason=connection.failure, hint=UNREACHABLE_HINT)
            await connection.wait_for(DhtState.CONNECTED)
            log.info("dht_connected")

    def health_checks(self) -> list[Check]:
        return [checks.DHT]

    def observe(self) -> Iterator[Observation]:
        return check_dht(self.client.connection, self._republish_interval_s())

    def _republish_interval_s(self) -> float:
        return self._republish.interval_s(self.node.clock.wall_ms()) if self.publishes else 0.0

    def metrics(self) -> Iterator[Metric]:
        yield counter("aspen_dht_lookups", "Lookups in the BitTorrent DHT.", self._dht.lookups)
        yield counter("aspen_dht_found", "DHT lookups that found a packet.", self._dht.found)
        yield counter(
            "aspen_dht_lookup_failures", "DHT lookups that too few nodes answered.", self._dht.failures
        )
        is_connected = self.client.connection.state is DhtState.CONNECTED
        yield gauge("aspen_dht_connected", "1 if this node is connected to the DHT.", int(is_connected))
        publisher = self._publisher
        yield counter("aspen_dht_published", "Packets published to the DHT.", publisher.published)
        help_text = "Attempts to publish a packet that no DHT node accepted."
        yield counter("aspen_dht_publish_failures", help_text, publisher.failures)
        help_text = "Publications that found a more recent item in the DHT."
        yield counter("aspen_dht_publish_conflicts", help_text, publisher.conflicts)
        help_text = "Packets left to the next round, because the queue was full or all attempts failed."
        yield counter("aspen_dht_publish_dropped", help_text, publisher.dropped)
        yield gauge("aspen_dht_publish_waiting", "Packets queued to be published.", publisher.queue_length)
        help_text = "Longest time between two republications of a packet; 0 if publishing is off."
        yield gauge("aspen_dht_republish_interval_seconds", help_text, self._republish_interval_s())

    async def resolve(
        self, public_key: bytes, client: str | None = None, *, bypass_cache: bool = False
    ) -> DhtItem:
        """Look up a key in the DHT. Return None without a lookup if the key isn't allowed."""
        is_allowed = self._is_allowed(public_key)
        return await self._dht.resolve(public_key, client, bypass_cache=bypass_cache) if is_allowed else None

    def _is_allowed(self, public_key: bytes) -> bool:
        return self._pkarr.intake.is_allowed(public_key)

    def publish(self, packet: SignedPacket, *, is_renewal: bool) -> None:
        if self.publishes:
            self._publisher.publish(packet, is_renewal=is_renewal)

    async def _store_lookup_result(self, packet: SignedPacket) -> None:
        """Replicate a packet found in the DHT, if `store_dht_results` is set or its key is already served."""
        stored = self.node.packets.get(packet.public_key)
        is_served = stored is not None and not stored.tombstone
        if is_served or self.node.config.dns_server.store_dht_results:
            await self._pkarr.intake.store_from_dht(packet)

    async def _store_newer(self, newer: SignedPacket) -> None:
        """Store a newer packet that was found in the DHT while we were publishing our own version.

        It replaces the stored packet even if that packet is empty.
        """
        self._dht.remember(newer.public_key, newer)
        try:
            await self._pkarr.intake.store_from_dht(newer)
        except AspenError as error:
            log.info("dht_packet_not_stored", key=newer.z32, reason=str(error))


def check_dht(connection: DhtConnection, republish_interval_s: float) -> Iterator[Observation]:
    if connection.state is DhtState.UNREACHABLE:
        yield Observation(codes.DHT_UNREACHABLE, connection.failure)
    lifetime_s = limits.DHT_ITEM_LIFE_MS / 1_000
    if republish_interval_s > lifetime_s:
        details = (
            f"a round takes at least {republish_interval_s / 60:.0f} minutes, but they expire after "
            f"{lifetime_s / 60:.0f}"
        )
        yield Observation(codes.DHT_SLOW, details)


class PkarrDiscovery(Part):
    """Publishes this node's addresses to pkarr relays and the DHT."""

    def __init__(self, node: NodeBase, dht: Dht | None) -> None:
        super().__init__(node)
        self._dht = None if dht is None else dht.client

    async def start(self) -> None:
        node = self.node
        if not node.config.iroh.enable_pkarr:
            return
        publisher = Publisher(
            node.identity,
            await open_pkarr_targets(node.config, self._dht, self.resources),
            self._records,
            wall_us=lambda: node.clock.wall_ms() * 1_000,
            republish_ms=node.config.iroh.pkarr_republish_delay_secs * 1_000,
        )
        publisher.start()
        self.resources.push_async_callback(publisher.close)

    def _records(self) -> Sequence[str]:
        iroh = self.node.config.iroh
        direct_addresses = (
            published_addresses(self.node.config, self.node.quic_address)
            if iroh.include_pkarr_direct_addresses
            else ()
        )
        return EndpointInfo(
            tuple(ip_addresses_only(direct_addresses)), tuple(dict.fromkeys(iroh.relays))
        ).records()


def ip_addresses_only(addresses: Sequence[Address]) -> list[Address]:
    """Return only the IP addresses, because pkarr endpoint records can't contain host names."""
    return [address for address in addresses if parse_address(format_address(address)) is not None]
