"""The NAT relays that a node connects to, and the NAT relay server that it may run itself.

`iroh.relay_mode` selects which relays are used:

- `custom`: only those configured in `relay_url` and `relay_urls`.
- `default`: also the relays that other nodes announce. One public node with `relay_server` is then enough for
  the whole cluster.
- `disabled`: none.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric

from aspen.base.internal_errors import log_internal_error
from aspen.base.telemetry.metrics import gauges
from aspen.config import RelayMode, format_address, is_loopback
from aspen.config.listen_addresses import advertised_address, is_loopback_only
from aspen.errors import ConfigError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, EndpointId
from aspen.node.base import NodeBase, Part
from aspen.node.http import Http
from aspen.node.network import Network
from aspen.node.peering import configured_relays
from aspen.peers.discovery.core.gossip import GossipCore
from aspen.peers.local_addresses import reachable_addresses
from aspen.peers.nat_relay.core import MAC_CONTEXT, RelayAccess, RelayUrl, parse_relay_url
from aspen.peers.nat_relay.server import RelayServer, relay_metrics

log = structlog.get_logger("aspen.relay")

# A node checks at this interval which NAT relays the other nodes announce.
_RELAY_DISCOVERY_INTERVAL_MS: Final = 2_000
# A node queries its public address at this interval, which also keeps its NAT mapping alive.
_RELAY_PROBE_MS: Final = 20_000


class NodeRelays(Part):
    def __init__(self, node: NodeBase, network: Network, core: GossipCore, http: Http) -> None:
        """`http` hosts this node's own relay server, if that is enabled."""
        super().__init__(node)
        self._network = network
        self._gossip = core
        self._http = http.server
        certificates = http.certificates
        config = node.config
        iroh = config.iroh
        self._configured_relays = configured_relays(config)
        self._uses_relays = iroh.relay_mode is not RelayMode.DISABLED
        self._uses_announced_relays = iroh.relay_mode is RelayMode.DEFAULT
        self.pool = network.relays
        self.pool.get_announced_relay = self._announced_relay
        self.server: RelayServer | None = None
        if iroh.relay_server:
            url = iroh.relay_server_url
            self.server = RelayServer(
                RelayAccess(
                    authenticators=node.cluster_secrets.authenticators(MAC_CONTEXT),
                    names=[] if url is None else [parse_relay_url("iroh.relay_server_url", url).name],
                    refuses=lambda endpoint_id: node.consensus.roster.has_removed(endpoint_id),
                ),
                certificate_names=lambda: () if certificates is None else certificates.bundle.names,
            )
        self.observed: tuple[Address, ...] = ()
        """This node's QUIC addresses as seen by the relays. Behind a NAT, these are its public addresses."""
        self._next_probe_at = 0.0
        self._is_answering_probes = False

    async def start(self) -> None:
        self._update_relays()
        self.keep_running(self._update_periodically, "relays")

    async def close(self) -> None:
        if self.server is not None:
            self.server.stop_listening_for_probes()
        await super().close()

    def routes(self, http: HttpServer) -> None:
        if self.server is not None:
            self.server.add_routes(http.router)

    def metrics(self) -> Iterator[Metric]:
        help_text = "1 if the NAT relay is connected, otherwise 0."
        yield gauges("aspen_relay_connected", help_text, "relay", self.pool.status())
        yield from relay_metrics(self.server)

    def announce(self) -> str | None:
        """Return the relay URL to announce: this node's own relay, or else one that it is connected to."""
        own_url = self._own_url()
        return self.pool.home_relay if own_url is None else own_url.websocket

    async def _update_periodically(self) -> None:
        while True:
            await asyncio.sleep(_RELAY_DISCOVERY_INTERVAL_MS / 1000)
            try:
                self._update_relays()
                await self._probe_public_addresses()
            except Exception:
                log_internal_error(log, "relay_update_failed")

    def _update_relays(self) -> None:
        """Update the relay connections, because the announcements or this node's address may have changed."""
        own_url = self._own_url()
        if own_url is not None and self.server is not None and self._uses_relays:
            self.pool.attach(own_url, self.server.hub)
        self.pool.use(self._select_relays())
        if self.server is not None:
            self.server.recheck()

    async def _probe_public_addresses(self) -> None:
        """Learn this node's public addresses by probing the relays, as with STUN.

        If this node runs a relay server, also start answering the probes of other nodes.
        """
        if self.server is not None and self._http.is_open and not self._is_answering_probes:
            self._is_answering_probes = True
            for host, port in self._http.addresses:
                await self.server.listen_for_probes(host, port)
        public_addresses = tuple(
            address for address in self.pool.observed_addresses if not is_loopback(address[0])
        )
        if public_addresses != self.observed:
            self.observed = public_addresses
            self._gossip.announce_soon()
        now = time.monotonic()
        if self.pool.probes and (now >= self._next_probe_at or not self.observed):
            self._next_probe_at = now + _RELAY_PROBE_MS / 1000
            for address, datagram in self.pool.probes:
                self._network.endpoint.send_raw(datagram, address)

    def _select_relays(self) -> list[RelayUrl]:
        """Return the configured relays, followed by the announced relays.

        The announced relays are sorted, so that all nodes prefer the same ones.
        """
        if not self._uses_relays:
            return []
        selected = {url.websocket: url for url in self._configured_relays}
        if self._uses_announced_relays:
            announced = {known.announcement.relay_url or "" for known in self._gossip.known.values()}
            discovered = [url for text in announced if (url := _try_parse_url(text)) is not None]
            discovered += self.pool.connected  # Keep using a relay whose announcement is late.
            selected |= {url.websocket: url for url in sorted(discovered, key=lambda url: url.websocket)}
        return list(selected.values())

    def _announced_relay(self, endpoint_id: EndpointId) -> str | None:
        """Return the URL of the relay that another node has announced, if any."""
        known = self._gossip.known.get(endpoint_id)
        url = None if known is None else _try_parse_url(known.announcement.relay_url or "")
        return None if url is None else url.websocket

    def _own_url(self) -> RelayUrl | None:
        """Return the current URL of this node's relay server, or None if it has no usable URL."""
        configured_url = self.node.config.iroh.relay_server_url
        if self.server is None or not self._http.is_open:
            return None
        if configured_url is not None:
            return parse_relay_url("iroh.relay_server_url", configured_url)
        if is_loopback_only(self.node.config.http_addresses):
            return None
        bound_host, port = advertised_address(self._http.addresses)
        advertised = (
            self.node.config.advertised_addresses(port) if ip_address(bound_host).is_unspecified else ()
        )
        host, _ = (advertised or reachable_addresses((bound_host, port)))[0]
        return parse_relay_url("http_addr", f"http://{format_address((host, port))}")


def _try_parse_url(text_untrusted: str) -> RelayUrl | None:
    try:
        return parse_relay_url("", text_untrusted)
    except ConfigError:
        return None
