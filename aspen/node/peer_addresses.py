"""Decides where a node listens for its peers, and which addresses it gives out.

A machine's interfaces reveal its private networks. So only the cluster and the holders of a ticket are
offered all of them, and public records list one address of each family. `advertise_addr` replaces both lists.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress

from aspen import limits
from aspen.config import ClusterBootstrapConfig, is_address
from aspen.discovery.core.join import SignedTicket, parse_ticket
from aspen.errors import TicketError
from aspen.identity import Address
from aspen.net.local_addresses import has_only_ipv6, is_local_address, reachable_addresses, usable_addresses
from aspen.net.udp import host_and_port, look_up


def offered_addresses(config: ClusterBootstrapConfig, bound: Address) -> tuple[Address, ...]:
    """Return this node's addresses for tickets and authenticated peers."""
    return config.advertised_addresses(bound[1]) or usable_addresses(bound)


def published_addresses(config: ClusterBootstrapConfig, bound: Address) -> tuple[Address, ...]:
    """Return this node's addresses for public records, and for the membership, which feeds them."""
    return config.advertised_addresses(bound[1]) or reachable_addresses(bound)


async def listen_host(config: ClusterBootstrapConfig) -> str:
    """Return the host to bind for cluster traffic.

    The default covers IPv6 only where the node needs it, because a firewall may have rules for IPv4 alone.
    """
    if not config.has_default_quic_host or not is_local_address("::"):
        return config.quic_host
    if has_only_ipv6() or any(await asyncio.gather(*map(_needs_ipv6, _configured_contacts(config)))):
        return "::"
    return config.quic_host


def _configured_contacts(config: ClusterBootstrapConfig) -> Iterator[Sequence[Address]]:
    """Yield groups of addresses. The listener's family must suit at least one address in each group."""
    yield from ([peer.address] for peer in config.manual_peers if peer.address is not None)
    yield from ([address] for address in config.bootstrap_addresses)
    if config.ticket:
        with suppress(TicketError):  # Joining reports the error, and a member no longer needs its ticket.
            parsed = parse_ticket(config.ticket)
            ticket = parsed.ticket if isinstance(parsed, SignedTicket) else parsed
            yield from (node.addresses for node in ticket.nodes)


async def _needs_ipv6(addresses: Sequence[Address]) -> bool:
    hosts = [host for resolved in await asyncio.gather(*map(_ip_addresses, addresses)) for host in resolved]
    return bool(hosts) and all(":" in host for host in hosts)


async def _ip_addresses(address: Address) -> list[str]:
    host, _port = address
    if is_address(host):
        return [host]
    try:
        async with asyncio.timeout(limits.PEER_FAMILY_LOOKUP_MS / 1_000):
            results = await asyncio.to_thread(look_up, address, socket.AF_UNSPEC)
    except TimeoutError:
        return []
    return [host_and_port(result)[0] for result in results]
