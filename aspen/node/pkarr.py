"""A node's pkarr relay, and its connection with the BitTorrent DHT and with other pkarr relays.

- DNS and the relay look up keys in the DHT that the replica doesn't have (`enable_dht_fallback`).
- Packets accepted by this node are published there (`enable_dht_publish`), and republished by the leader.
- The node publishes its own address under its own key (`iroh.enable_pkarr`), and looks up those of other
  nodes.
"""

from __future__ import annotations

import ipaddress
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final, NamedTuple

import structlog

from aspen.config import ClusterBootstrapConfig
from aspen.config.sections import PkarrConfig
from aspen.dns.server.external_source import ExternalSource
from aspen.http.server.forwarded import parse_networks
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, Identity, format_address
from aspen.limits import PUT_WORKERS
from aspen.net.reachable import reachable_addresses
from aspen.pkarr.client import DhtSource, PkarrRelayClient, Publisher, RelayOrDht, Resolver
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import EndpointInfo, parse_address
from aspen.pkarr.dht import DhtClient, parse_bootstrap
from aspen.pkarr.dht_network import DhtNetwork, DhtRepublish
from aspen.pkarr.relay.admin import PacketAdmin
from aspen.pkarr.relay.publish_policy import PublishPolicy, PublishRules
from aspen.pkarr.relay.put_workers import PutWorkers
from aspen.pkarr.relay.routes import PacketNetwork, Relay, RelayRules
from aspen.pkarr.relay.watch import PacketWatch
from aspen.raft.core.ports import Clock
from aspen.ratelimit import Rate
from aspen.services.housekeeping import Housekeeper, PacketExpiry
from aspen.services.proposer import ClusterProposer
from aspen.state.packets.events import LmdbPacketEvents
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import LmdbPackets, PacketLife
from aspen.state.ports import Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.z32 import decode_key


class PkarrParts(NamedTuple):
    relay: Relay
    policy: PublishPolicy
    watch: PacketWatch
    admin: PacketAdmin
    expiry: PacketExpiry

    def add_routes(self, http: HttpServer) -> None:
        self.relay.add_routes(http.public)
        self.watch.add_routes(http.public, http.admin)
        self.admin.add_routes(http.admin)


def packet_life(config: PkarrConfig) -> PacketLife:
    return PacketLife(config.retention_secs * 1_000, config.strict_ttl)


def assemble_pkarr(
    config: ClusterBootstrapConfig,
    store: Store,
    proposer: Proposer,
    packets: LmdbPackets,
    applied_index: Callable[[], int],
    network: PacketNetwork | None = None,
) -> PkarrParts:
    """`network` is the DHT, if the node uses it."""
    pkarr, settings = config.pkarr, LmdbSettings(store)
    life = packet_life(pkarr)
    policy = PublishPolicy(_publish_rules(config), settings, packets)
    rules = RelayRules(life, pkarr.future_secs * 1_000)
    return PkarrParts(
        Relay(proposer, packets, rules=rules, policy=policy, network=network),
        policy,
        PacketWatch(LmdbPacketEvents(store), applied_index, policy),
        PacketAdmin(proposer, packets, settings, life),
        PacketExpiry(proposer, packets, life.retention_ms, pkarr.tombstone_secs * 1_000),
    )


def put_workers(
    config: ClusterBootstrapConfig, relay: Relay, proposer: ClusterProposer, http: HttpServer
) -> PutWorkers | None:
    """Processes that take PUTs: one for each processor but the first. None if the node has no UDP workers
    either."""
    if not config.dns_server.workers or sys.platform != "linux":
        return None
    count = min(len(os.sched_getaffinity(0)) - 1, PUT_WORKERS)
    if not count:
        return None
    can_propose, idle_s = lambda: proposer.can_propose, config.http_idle_secs
    return PutWorkers(relay, proposer.propose_all, can_propose, http.tracing, count, idle_s=idle_s)


def _publish_rules(config: ClusterBootstrapConfig) -> PublishRules:
    pkarr = config.pkarr
    return PublishRules(
        put_per_address=Rate(pkarr.puts_per_address, pkarr.puts_per_address_burst),
        put_per_key=Rate(pkarr.puts_per_key, pkarr.puts_per_key_burst),
        put_in_all=Rate(pkarr.puts_in_all, pkarr.puts_in_all_burst),
        get_per_address=Rate(pkarr.gets_per_address, pkarr.gets_per_address_burst),
        limit_loopback=pkarr.limit_loopback,
        trusted_proxies=parse_networks(config.trusted_proxies, "trusted_proxies"),
        denied=frozenset(map(decode_key, pkarr.denied_keys)),
        allowed=frozenset(map(decode_key, pkarr.allowed_keys)),
        max_packets=pkarr.max_packets,
        max_bytes=pkarr.max_mib * 1_048_576,
    )


log = structlog.get_logger("aspen.pkarr")

DEFAULT_RELAY: Final = "https://dns.iroh.link/pkarr"


class NodeDht:
    """Call `start` before DNS and HTTP start, and `announce` when the node's address is known."""

    network: PacketNetwork | None = None
    """For the relay; None if it doesn't use the DHT."""
    elsewhere: ExternalSource | None = None
    """For DNS; None if it doesn't use the DHT."""
    publisher: Publisher | None = None
    resolver: Resolver
    relay: Relay | None = None
    """Its rules apply to packets from the DHT. Must be set before DNS and HTTP start."""

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        identity: Identity,
        packets: LmdbPackets,
        clock: Clock,
    ) -> None:
        self._config = config
        self._identity = identity
        self._packets = packets
        self._overdue = OverduePackets(packets, clock.wall_ms)
        self._clock = clock
        self._stack = AsyncExitStack()
        self._client: DhtClient | None = None
        self._relays: list[PkarrRelayClient] = []
        self.dht: DhtNetwork | None = None
        """Has counters for the metrics."""

    async def start(self, housekeeper: Housekeeper) -> None:
        """Raises `ConfigError` for invalid settings, or if the DHT's port is in use."""
        config = self._config
        dns, iroh = config.dns_server, config.iroh
        asks, publishes = dns.enable_dht_fallback, config.publishes_to_dht
        own_by_dht = iroh.enable_pkarr and iroh.enable_pkarr_dht
        if asks or publishes or own_by_dht:
            bootstrap = parse_bootstrap(dns.dht_bootstrap_nodes)
            self._client = client = DhtClient(bootstrap, host=_dht_host(config.quic_host), port=dns.dht_port)
            await client.start()
            self._stack.push_async_callback(client.close)
            self.dht = dht = DhtNetwork(client, self._clock.monotonic_ms, store=self._store)
            dht.start()
            self._stack.push_async_callback(dht.close)
            checked = _CheckedDht(
                dht, self._packets, self._admits, self._served, asks=asks, publishes=publishes
            )
            self.network = checked if asks or publishes else None
            self.elsewhere = checked if asks else None
            if publishes:
                housekeeper.add(DhtRepublish(dht, self._packets))
        if iroh.enable_pkarr and iroh.enable_pkarr_relay:
            given = [url for url in [iroh.pkarr_relay_url, *iroh.pkarr_relay_urls] if url is not None]
            for url in dict.fromkeys(given or [DEFAULT_RELAY]):
                self._relays.append(await self._stack.enter_async_context(PkarrRelayClient(url)))
        source = [DhtSource(self._client)] if self._client is not None and own_by_dht else []
        self.resolver = Resolver([*self._relays, *source])

    async def announce(self, quic_address: Address) -> None:
        """Start to publish this node's address, if that is switched on."""
        iroh = self._config.iroh
        if not iroh.enable_pkarr:
            return
        targets: list[RelayOrDht] = [*self._relays]
        if self._client is not None and iroh.enable_pkarr_dht:
            targets.append(DhtSource(self._client))
        relay_urls = tuple(dict.fromkeys([*([iroh.relay_url] if iroh.relay_url else []), *iroh.relay_urls]))

        def records() -> Sequence[str]:
            direct = numeric(reachable_addresses(quic_address)) if iroh.include_pkarr_direct_addresses else ()
            return EndpointInfo(tuple(direct), relay_urls).records()

        self.publisher = Publisher(
            self._identity,
            targets,
            records,
            wall_us=lambda: self._clock.wall_ms() * 1_000,
            republish_ms=iroh.pkarr_republish_delay_secs * 1_000,
        )
        self.publisher.start()
        self._stack.push_async_callback(self.publisher.close)

    async def close(self) -> None:
        await self._stack.aclose()

    async def _store(self, packet: SignedPacket) -> None:
        """Replicate a packet from the DHT, if that is switched on or a packet of its key is served
        already."""
        stored = self._packets.get(packet.public_key)
        is_served = stored is not None and not stored.tombstone
        if self.relay is not None and (is_served or self._config.dns_server.store_dht_results):
            await self.relay.take_found(packet)

    def _served(self, public_key: bytes) -> None:
        if self.dht is not None and self._overdue.is_due(public_key) and self._admits(public_key):
            self.dht.look_again(public_key)

    def _admits(self, public_key: bytes) -> bool:
        return self.relay is None or self.relay.admits(public_key)


class _CheckedDht:
    """The DHT for the relay and for DNS, limited to what is switched on and to keys that may publish here."""

    def __init__(
        self,
        dht: DhtNetwork,
        packets: LmdbPackets,
        admits: Callable[[bytes], bool],
        served: Callable[[bytes], None],
        *,
        asks: bool,
        publishes: bool,
    ) -> None:
        self.asks, self.publishes = asks, publishes
        self.served = served
        self.stored_nodes = dht.stored_nodes
        self.look_up = dht.look_up
        self._dht = dht
        self._packets = packets
        self._admits = admits

    async def resolve(
        self, public_key: bytes, client: str | None = None, *, anew: bool = False
    ) -> SignedPacket | None:
        return await self._dht.resolve(public_key, client, anew=anew) if self._admits(public_key) else None

    async def publish(self, packet: SignedPacket) -> None:
        if self.publishes:
            await self._dht.publish(packet)

    def known(self, public_key: bytes) -> tuple[bool, bytes | None]:
        stored = self._packets.get(public_key)
        if (stored is not None and stored.tombstone) or not self._admits(public_key):
            return True, None
        return self._dht.known(public_key)


def _dht_host(host: str) -> str:
    """The address to bind for the DHT, which uses IPv4: the node's own, unless it is loopback."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return "0.0.0.0"  # noqa: S104
    return str(ip) if ip.version == 4 and not ip.is_loopback else "0.0.0.0"  # noqa: S104


def numeric(addresses: Sequence[Address]) -> list[Address]:
    """The addresses that aren't host names, which records can't have."""
    return [address for address in addresses if parse_address(format_address(address)) is not None]
