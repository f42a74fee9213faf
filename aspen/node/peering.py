"""Builds a node's QUIC endpoint from its configuration, and reports the addresses that it can't reach.

A new node uses one `Peering` to find its cluster, with a ticket or with `auto_cluster`. It closes that one
once it has a node ID and the cluster secret, and the running node opens another on the same port.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from typing import Final

from aspen.base.tasks import start_task
from aspen.config import ClusterBootstrapConfig, RelayMode
from aspen.config.values import ManualPeer
from aspen.errors import BindError
from aspen.identity import Address, ClusterSecrets, Identity, format_address
from aspen.node.peer_addresses import listen_host, offered_addresses
from aspen.peers.address_book import AddressBook, Failure
from aspen.peers.discovery.core.join import Ticket
from aspen.peers.endpoint import Endpoint
from aspen.peers.local_addresses import usable_addresses
from aspen.peers.nat_relay.client import RelayPool
from aspen.peers.nat_relay.core import MAC_CONTEXT, RelayUrl, parse_relay_url

# A failing address is logged if two checks at this interval both find it failing.
ADDRESS_FAILURE_CHECK_MS: Final = 500


PROTOCOL_VERSION: Final = 1
"""The version of the node-to-node protocol. Nodes with different versions reject each other."""


class Peering:
    """The endpoint, with its address book and its NAT relays."""

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        identity: Identity,
        cluster_secrets: ClusterSecrets | None,
        book: AddressBook,
        *,
        is_starting: bool = False,
    ) -> None:
        """`cluster_secrets` and `is_starting` are as for `Endpoint`."""
        self.config = config
        self.book = book
        authenticators = () if cluster_secrets is None else cluster_secrets.authenticators(MAC_CONTEXT)
        self.relays = RelayPool(identity, authenticators)
        self.endpoint = Endpoint(
            identity=identity,
            cluster_secrets=cluster_secrets,
            address_book=book,
            relays=self.relays,
            # A leader must detect a broken connection before its followers' election timeout expires.
            tcp_timeout_ms=max(1, config.election_timeout_min_ms // 3) if config.raft_tcp else 0,
            is_starting=is_starting,
        )

    async def start(self, resources: AsyncExitStack, on_failure: Callable[[Failure], None]) -> None:
        """Listen until `resources` is closed. Raises `ConfigError` if the port can't be bound.

        `on_failure` is called when an address starts to fail, or fails in a new way.
        """
        config = self.config
        resources.push_async_callback(self.relays.stop)  # They stop last, to carry the final datagrams.
        address = await listen_host(config), config.quic_port
        try:
            await self.endpoint.start(*address)
        except OSError as error:
            raise BindError(
                f"QUIC can't bind {format_address(address)}", error, setting="quic_port"
            ) from None
        resources.push_async_callback(self.endpoint.close)
        self.relays.deliver_to(self.endpoint)
        if config.iroh.relay_mode is not RelayMode.DISABLED:
            self.relays.use(configured_relays(config))
        self.add_peers(config.manual_peers)
        resources.push_async_callback(start_task(self._report_failures(on_failure), "failing addresses"))

    def add_peers(self, peers: Iterable[ManualPeer]) -> None:
        for peer in peers:
            if peer.address is not None:
                self.book.add(peer.endpoint_id, peer.address, "manual")

    def add_ticket(self, ticket: Ticket) -> None:
        for node in ticket.nodes:
            # The ticket lists the best address first, and the latest addition is dialled first.
            for address in reversed(self.without_own(node.addresses) or node.addresses):
                self.book.add(node.endpoint_id, address, "ticket")

    def offered_addresses(self) -> tuple[Address, ...]:
        return offered_addresses(self.config, self.endpoint.bound_address)

    def without_own(self, addresses: Sequence[Address]) -> list[Address]:
        """Omit a peer's addresses that would lead back to this node, such as that of Docker's bridge."""
        own = usable_addresses(self.endpoint.bound_address) if addresses else ()
        return [address for address in addresses if address not in own]

    def failures(self) -> list[Failure]:
        """Return the failing addresses, except those of peers that are connected in another way."""
        return self.book.failures(connected={each.endpoint_id for each in self.endpoint.connections()})

    async def _report_failures(self, on_failure: Callable[[Failure], None]) -> None:
        """Report each failure once, when it has lasted from one check to the next."""
        previous: set[Failure] = set()
        reported: set[Failure] = set()
        while True:
            await asyncio.sleep(ADDRESS_FAILURE_CHECK_MS / 1_000)
            current = self.failures()
            lasting = [failure for failure in current if failure in previous]
            for failure in lasting:
                if failure not in reported:
                    on_failure(failure)
            previous = set(current)
            reported = set(lasting)


def configured_relays(config: ClusterBootstrapConfig) -> list[RelayUrl]:
    """Parse the NAT relays in `relay_url` and `relay_urls`, in that order. Raises `ConfigError`."""
    iroh = config.iroh
    first = [] if iroh.relay_url is None else [parse_relay_url("iroh.relay_url", iroh.relay_url)]
    return [*first, *(parse_relay_url("iroh.relay_urls", url) for url in iroh.relay_urls)]
