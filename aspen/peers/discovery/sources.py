"""Runs every source of peer addresses that the configuration enables, other than gossip."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.dial_outcomes import Outcome
from aspen.base.tasks import start_task
from aspen.base.z32 import encode_key
from aspen.config import ClusterBootstrapConfig, is_address, is_loopback
from aspen.dns.client import DohDns, PlainDns
from aspen.identity import Address, EndpointId
from aspen.peers.discovery import mdns
from aspen.peers.discovery.lookups import BootstrapHosts, DnsDiscovery, PollSource, poll_sources
from aspen.peers.endpoint import Endpoint
from aspen.pkarr.client import DhtSource, PkarrRelayClient, PkarrTarget, Resolver
from aspen.pkarr.core.krpc import is_public
from aspen.pkarr.dht import DhtClient, parse_bootstrap

log = structlog.get_logger("aspen.discovery")

DEFAULT_PKARR_RELAY: Final = "https://dns.iroh.link/pkarr"

# The configuration may list at most this many DNS discovery origins.
_DNS_DISCOVERY_ORIGINS: Final = 8


@dataclass(eq=False, kw_only=True)
class Sources:
    """Fills an endpoint's address book from multicast DNS, bootstrap hosts, DNS and pkarr."""

    config: ClusterBootstrapConfig
    endpoint: Endpoint
    dht: DhtClient | None
    topics: Callable[[], Sequence[bytes]]
    """Returns the gossip topics, which identify the cluster in multicast DNS."""
    expected_nodes: Callable[[], Sequence[EndpointId]]
    """Returns the nodes to look up by key while they aren't connected."""
    is_alone: Callable[[], bool]
    """Returns True while this node has yet to find its cluster."""
    on_new_address: Callable[[], None] = lambda: None

    async def start(self, resources: AsyncExitStack) -> None:
        """Run the sources until `resources` is closed. The endpoint must be listening."""
        iroh = self.config.iroh
        endpoint = self.endpoint
        polled: dict[str, PollSource] = {}
        # All nodes may share one list, and a NAT needn't let a node reach its own public address.
        own = self.config.advertised_addresses(endpoint.bound_address[1])
        others = [
            host for host in self.config.bootstrap_addresses if not (host in own and is_address(host[0]))
        ]
        hosts = BootstrapHosts(others, endpoint, self._add_address)
        if iroh.bootstrap_nodes:
            polled[hosts.name] = hosts.poll
        if (server := iroh.dns_discovery) is not None:
            client = DohDns(server.doh_url) if server.doh_url else PlainDns([(server.host, server.port)])
            resources.push_async_callback(client.close)
            origins = _discovery_origins(self.config, server.host)
            dns = DnsDiscovery(client, origins, self._missing_nodes, self._add_address, hosts.probe)
            polled[dns.name] = dns.poll
        if iroh.enable_pkarr:
            resolver = Resolver(await open_pkarr_targets(self.config, self.dht, resources))
            polled["pkarr"] = partial(self._poll_pkarr, resolver)
        polling = poll_sources(polled, self._is_searching, self.on_new_address)
        resources.push_async_callback(start_task(polling, "lookups"))
        if iroh.enable_mdns:
            multicast = mdns.Mdns(
                endpoint.own_id,
                self.topics,
                endpoint.address_book,
                lambda: endpoint.bound_address,
                self._is_searching,
                self._on_other_secret,
            )
            resources.push_async_callback(start_task(multicast.run(), "multicast DNS"))

    def _missing_nodes(self) -> list[EndpointId]:
        present = {self.endpoint.own_id, *(each.endpoint_id for each in self.endpoint.connections())}
        return [endpoint_id for endpoint_id in self.expected_nodes() if endpoint_id not in present]

    def _is_searching(self) -> bool:
        return self.is_alone() or bool(self._missing_nodes())

    def _on_other_secret(self, address: Address) -> None:
        # To a member, another cluster on the same link is no sign of a mistake.
        if self.is_alone():
            self.endpoint.address_book.record_host(address, mdns.SOURCE, {address: Outcome.OTHER_SECRET})

    async def _poll_pkarr(self, resolver: Resolver) -> bool:
        """Query pkarr relays and the DHT for the missing nodes. Return True if an address is new."""

        async def look_up(endpoint_id: EndpointId) -> bool:
            info = (await resolver.resolve(endpoint_id)).info
            addresses = () if info is None else info.addresses
            are_new = [self._add_address(endpoint_id, address, "pkarr") for address in addresses]
            return any(are_new)

        return any(await asyncio.gather(*map(look_up, self._missing_nodes()[: limits.LOOKUP_MISSING])))

    def _add_address(self, endpoint_id: EndpointId, address: Address, source: str) -> bool:
        """Add an address to the address book, and return True if it is new."""
        if endpoint_id == self.endpoint.own_id:
            return False
        book = self.endpoint.address_book
        is_new = address not in book.addresses(endpoint_id)
        book.add(endpoint_id, address, source)
        if is_new:
            log.info("address_found", endpoint_id=encode_key(endpoint_id), source=source)
        return is_new


def uses_dht(config: ClusterBootstrapConfig) -> bool:
    is_for_discovery = config.iroh.enable_pkarr and config.iroh.enable_pkarr_dht
    return is_for_discovery or config.dns_server.enable_dht_fallback or config.publishes_to_dht


def dht_host(config: ClusterBootstrapConfig) -> str:
    """Return the address that the DHT client binds.

    A private `quic_host` may belong to a cluster network without a route to the internet, so the kernel
    chooses the source address instead. With a fixed port, that could conflict with another node's socket.
    """
    host = config.quic_host
    is_usable = is_address(host) and ":" not in host and not is_loopback(host)
    if is_usable and (is_public(host) or config.dns_server.dht_port):
        return host
    return "0.0.0.0"  # noqa: S104  it answers no queries


def create_dht_client(config: ClusterBootstrapConfig) -> DhtClient:
    dns = config.dns_server
    return DhtClient(parse_bootstrap(dns.dht_bootstrap_nodes), host=dht_host(config), port=dns.dht_port)


async def open_pkarr_targets(
    config: ClusterBootstrapConfig, dht: DhtClient | None, resources: AsyncExitStack
) -> list[PkarrTarget]:
    """Return the pkarr relays and the DHT in which nodes publish their addresses."""
    iroh = config.iroh
    targets: list[PkarrTarget] = []
    if iroh.enable_pkarr_relay:
        for url in dict.fromkeys(iroh.pkarr_relays or [DEFAULT_PKARR_RELAY]):
            targets.append(await resources.enter_async_context(PkarrRelayClient(url)))
    if dht is not None and iroh.enable_pkarr_dht:
        targets.append(DhtSource(dht))
    return targets


def _discovery_origins(config: ClusterBootstrapConfig, host: str) -> tuple[str, ...]:
    """Return the pkarr origins under which to look up nodes on the DNS server `host`."""
    configured = config.iroh.dns_discovery_origin
    if configured is not None:
        return (configured.strip(".") or ".",)
    origins = list(config.dns_server.all_origins)
    if not is_address(host):
        origins.append(host)  # The server's host name may itself be an origin.
    return tuple(dict.fromkeys(origins))[:_DNS_DISCOVERY_ORIGINS]
