"""Decides where a node listens for its peers, and which addresses it gives out to peers and clients.

A machine's interfaces reveal its private networks. So only the cluster and the holders of a ticket are
offered all of them, and public records list one address of each family. `advertise_addr` replaces both lists.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from aspen.base import limits
from aspen.base.networks import PRIVATE_NETWORKS
from aspen.config import ClusterBootstrapConfig, is_address
from aspen.errors import TicketError
from aspen.identity import Address
from aspen.peers.discovery.core.join import SignedTicket, parse_ticket
from aspen.peers.local_addresses import has_only_ipv6, is_local_address, reachable_addresses, usable_addresses
from aspen.transport.quic.udp import host_and_port, look_up

# A starting node waits this long for its peers' host names to resolve, to learn whether it needs IPv6.
_PEER_FAMILY_LOOKUP_MS: Final = 1_000


def offered_addresses(config: ClusterBootstrapConfig, bound: Address) -> tuple[Address, ...]:
    """Return this node's addresses for tickets and authenticated peers."""
    return config.advertised_addresses(bound[1]) or usable_addresses(bound)


def published_addresses(config: ClusterBootstrapConfig, bound: Address) -> tuple[Address, ...]:
    """Return this node's addresses for public records, and for the membership, which feeds them."""
    return config.advertised_addresses(bound[1]) or reachable_addresses(bound)


def client_hosts(config: ClusterBootstrapConfig, bound_hosts: Sequence[str]) -> tuple[str, ...]:
    """Return the IP addresses at which clients reach a listener that is bound to `bound_hosts`.

    An entry of `advertise_addr` that the machine doesn't have belongs to a NAT. It stands in for the private
    address on which the node receives cluster traffic.
    """
    advertised = list(filter(is_address, config.advertised_hosts))
    forwarded = [host for host in advertised if not is_local_address(host)]
    cluster_hosts = [host for host in advertised if host not in forwarded] or _main_hosts(config.quic_host)
    hosts: list[str] = []
    for bound in filter(is_address, bound_hosts):
        for host in _wildcard_hosts(bound, cluster_hosts) if ip_address(bound).is_unspecified else [bound]:
            is_behind_nat = host in cluster_hosts and _is_private(host)
            hosts += (_of_version(forwarded, ip_address(host).version) if is_behind_nat else []) or [host]
    return tuple(dict.fromkeys(hosts))[: limits.ADDRESSES_PER_PEER]


def _wildcard_hosts(wildcard: str, cluster_hosts: Sequence[str]) -> Iterator[str]:
    """Yield the best addresses of each family that a listener on a wildcard accepts.

    A public address is best. Of the private ones, that of the cluster is known to work between machines.
    """
    routed = _main_hosts(wildcard)
    shared = [host for host in cluster_hosts if not ip_address(host).is_loopback]
    public = [host for host in (*shared, *routed) if not _is_private(host)]
    for version in (4, 6) if ":" in wildcard else (4,):
        yield from (
            _of_version(public, version) or _of_version(shared, version) or _of_version(routed, version)
        )


def _main_hosts(bound_host: str) -> list[str]:
    return [host for host, _port in reachable_addresses((bound_host, 0)) if is_address(host)]


def _of_version(hosts: Sequence[str], version: int) -> list[str]:
    return [host for host in hosts if ip_address(host).version == version]


def _is_private(host: str) -> bool:
    return ip_address(host).packed in PRIVATE_NETWORKS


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
        async with asyncio.timeout(_PEER_FAMILY_LOOKUP_MS / 1_000):
            results = await asyncio.to_thread(look_up, address, socket.AF_UNSPEC)
    except TimeoutError:
        return []
    return [host_and_port(result)[0] for result in results]
