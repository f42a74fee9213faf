"""Checks, before a recovery, that the cluster has really lost its quorum.

A TLS handshake at a member's QUIC address proves that a process with that member's key is running there. This
needs no cluster secret and works with all versions. It doesn't detect members that are reachable only through
a NAT relay.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from aspen.base.dial_outcomes import Outcome
from aspen.base.limits import NET_DIAL_MS
from aspen.config import is_address
from aspen.errors import AspenError
from aspen.identity import Address, EndpointId, Identity
from aspen.peers.address_book import AddressBook
from aspen.peers.discovery.lookups import AddressCache
from aspen.peers.endpoint import Endpoint
from aspen.peers.local_addresses import is_local_address
from aspen.raft.core.roster import Roster
from aspen.raft.shell.recovery import has_majority
from aspen.transport.quic import udp


async def require_lost_majority(data_dir: Path, node_id: int, roster: Roster) -> None:
    """Raise `AspenError` if the running members form a quorum, or would if the node `node_id` were
    started."""
    cached_addresses = AddressCache(data_dir).read()
    others = [member for member in roster.members if member.node_id != node_id]
    stopped = [member for member in roster.members if member.node_id == node_id]
    targets = {
        address
        for member in others
        for address in (*member.addresses, *cached_addresses.get(member.endpoint_id, ()))
    }
    # The members' firewalls may admit only this node's listed addresses, so probe from those too.
    own_hosts = {host for member in stopped for host, _port in member.addresses if is_address(host)}
    wildcard = "::" if is_local_address("::") else "0.0.0.0"  # noqa: S104  any source address
    sources = {wildcard, *filter(is_local_address, own_hosts)}
    results = await asyncio.gather(*(_find_keys(source, targets) for source in sources))
    found = [roster.by_endpoint(key) for keys in results for key in keys]
    running = [member for member in others if member in found]
    if running and has_majority(roster, [member.endpoint_id for member in (*running, *stopped)]):
        running_ids = ", ".join(str(member.node_id) for member in running)
        raise AspenError(
            f"the majority is not lost (running members: {running_ids}), so nothing was changed. "
            "Start this node instead. If those members can't continue, stop them first, then recover"
        )


async def _find_keys(source_host: str, targets: set[Address]) -> set[EndpointId]:
    """Return the keys of the nodes that respond at the targets."""
    endpoint = Endpoint(
        identity=Identity.generate(), cluster_secrets=None, address_book=AddressBook(), is_starting=True
    )
    bound = await endpoint.start(source_host, 0)
    try:
        resolved = await asyncio.gather(*(_resolve(bound, target) for target in targets))
        addresses = {address for results in resolved for address in results}
        return {key for key in await asyncio.gather(*map(endpoint.probe_key, addresses)) if key is not None}
    finally:
        await endpoint.close()


async def _resolve(bound: Address, host: Address) -> list[udp.SocketAddress]:
    """Resolve a host to its IP addresses. Return an empty list if that fails or times out."""
    try:
        resolved = await asyncio.wait_for(udp.resolve(bound, host), NET_DIAL_MS / 1000)
    except TimeoutError:
        return []
    return [] if isinstance(resolved, Outcome) else resolved
