"""The relays that a node uses, and the relay that it may be itself.

`iroh.relay_mode` selects the relays it uses: with `custom` the configured ones (`relay_url`, `relay_urls`);
with `default` also those that other nodes of the cluster announce, so that one public node with
`relay_server` is enough for all; with `disabled` none.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import structlog
from prometheus_client.metrics_core import Metric

from aspen.config import RelayMode, format_address, is_loopback
from aspen.discovery.core.gossip import GossipCore
from aspen.errors import ConfigError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, EndpointId
from aspen.limits import RELAY_LOOK_MS, RELAY_PROBE_MS
from aspen.nat_relay.core import COOKIE_CONTEXT, RelayAccess, RelayUrl, parse_relay_url
from aspen.nat_relay.server import RelayServer, relay_metrics
from aspen.net.local_addresses import reachable_addresses
from aspen.node.base import NodeBase, Part
from aspen.node.http import Http
from aspen.node.join import configured_relays
from aspen.node.network import Network
from aspen.telemetry.metrics import gauges

log = structlog.get_logger("aspen.relay")


class NodeRelays(Part):
    def __init__(self, node: NodeBase, network: Network, core: GossipCore, http: Http) -> None:
        """`http` is for the relay that this node may be."""
        super().__init__(node)
        self._network, self._gossip, self._http, certificates = network, core, http.server, http.certificates
        config, iroh = node.config, node.config.iroh
        self._configured = configured_relays(config)
        self._uses_relays = iroh.relay_mode is not RelayMode.DISABLED
        self._follows = iroh.relay_mode is RelayMode.DEFAULT
        self.pool = network.relays
        self.pool.announced = self._announced
        self.server: RelayServer | None = None
        if iroh.relay_server:
            url = iroh.relay_server_url
            self.server = RelayServer(
                RelayAccess(
                    authenticators=node.cookies.authenticators(COOKIE_CONTEXT),
                    names=[] if url is None else [parse_relay_url("iroh.relay_server_url", url).name],
                    refuses=lambda endpoint_id: node.consensus.roster.has_removed(endpoint_id),
                ),
                certified=lambda: () if certificates is None else certificates.bundle.names,
            )
        self.observed: tuple[Address, ...] = ()
        """The addresses at which relays see this node's QUIC port: behind a NAT, its public ones."""
        self._probe_at = 0.0
        self._observing = False

    async def start(self) -> None:
        self.opened.push_async_callback(self.pool.stop)
        self.pool.deliver_to(self._network.endpoint)
        self._look()
        self.run(self._keep_looking(), "relays")

    async def close(self) -> None:
        if self.server is not None:
            self.server.stop_observing()
        await super().close()

    def routes(self, http: HttpServer) -> None:
        if self.server is not None:
            self.server.add_routes(http.router)

    def metrics(self) -> Iterator[Metric]:
        meaning = "1 for each relay that is connected; 0 for one that isn't."
        yield gauges("aspen_relay_connected", meaning, "relay", self.pool.status())
        yield from relay_metrics(self.server)

    def announce(self) -> str | None:
        """The relay to announce: this node's own, or one that it is connected to."""
        own = self._own_url()
        return self.pool.home if own is None else own.websocket

    async def _keep_looking(self) -> None:
        while True:
            await asyncio.sleep(RELAY_LOOK_MS / 1000)
            try:
                self._look()
                await self._observe()
            except Exception:
                log.exception("looking for relays failed")

    def _look(self) -> None:
        """Connect to the relays that are wanted now: announcements and this node's address may have
        changed."""
        own = self._own_url()
        if own is not None and self.server is not None and self._uses_relays:
            self.pool.attach(own, self.server.hub)
        self.pool.use(self._wanted())
        if self.server is not None:
            self.server.recheck()

    async def _observe(self) -> None:
        """Ask the relays for this node's public address now and then, and answer clients of the own relay."""
        if self.server is not None and self._http.is_open and not self._observing:
            self._observing = True
            await self.server.observe(*self._http.address)
        seen = tuple(each for each in self.pool.observed if not is_loopback(each[0]))
        if seen != self.observed:
            self.observed = seen
            self._gossip.announce_soon()
        now = time.monotonic()
        if self.pool.probes and (now >= self._probe_at or not self.observed):
            self._probe_at = now + RELAY_PROBE_MS / 1000
            for address, datagram in self.pool.probes:
                self._network.endpoint.send_bare(datagram, address)

    def _wanted(self) -> list[RelayUrl]:
        """The configured relays, then the announced ones in an order that is the same on every node."""
        if not self._uses_relays:
            return []
        wanted = {url.websocket: url for url in self._configured}
        if self._follows:
            announced = {known.announcement.relay_url or "" for known in self._gossip.known.values()}
            told = [url for text in announced if (url := _parsed(text)) is not None]
            told += self.pool.connected  # keep using a relay whose announcement is late
            wanted |= {url.websocket: url for url in sorted(told, key=lambda url: url.websocket)}
        return list(wanted.values())

    def _announced(self, endpoint_id: EndpointId) -> str | None:
        known = self._gossip.known.get(endpoint_id)
        url = None if known is None else _parsed(known.announcement.relay_url or "")
        return None if url is None else url.websocket

    def _own_url(self) -> RelayUrl | None:
        """The URL of this node's relay, if it is known. Never cached, since the address may change."""
        given = self.node.config.iroh.relay_server_url
        if self.server is None or not self._http.is_open:
            return None
        if given is not None:
            return parse_relay_url("iroh.relay_server_url", given)
        if is_loopback(self.node.config.http_listen[0]):
            return None
        address = reachable_addresses(self._http.address)[0]
        return parse_relay_url("http_addr", f"http://{format_address(address)}")


def _parsed(text_untrusted: str) -> RelayUrl | None:
    try:
        return parse_relay_url("", text_untrusted)
    except ConfigError:
        return None
