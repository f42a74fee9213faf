"""Checks, before a recovery, that the cluster has really lost its quorum.

A TLS handshake at a member's QUIC address proves that a process with that member's key is running there. This
needs no cluster secret and works with all versions. It doesn't detect members that are reachable only through
a NAT relay.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

from aspen.discovery.lookups import AddressCache
from aspen.errors import AspenError
from aspen.identity import Address
from aspen.limits import NET_DIAL_MS
from aspen.net.endpoint import ALPN_RAFT
from aspen.net.probe_key import probe_key
from aspen.raft.core.roster import Member, Roster
from aspen.raft.node.recovery import has_majority


async def require_lost_majority(data_dir: Path, node_id: int, roster: Roster) -> None:
    """Raise `AspenError` if the running members form a quorum, or would if the node `node_id` were
    started."""
    cached_addresses = AddressCache(data_dir).read()
    others = [member for member in roster.members if member.node_id != node_id]
    probes = [_is_running(roster, member, cached_addresses.get(member.endpoint_id, ())) for member in others]
    results = await asyncio.gather(*probes)
    running = [member for member, is_running in zip(others, results, strict=True) if is_running]
    stopped = [member for member in roster.members if member.node_id == node_id]
    if running and has_majority(roster, [member.endpoint_id for member in (*running, *stopped)]):
        running_ids = ", ".join(str(member.node_id) for member in running)
        raise AspenError(
            f"the majority is not lost (running members: {running_ids}), so nothing was changed. "
            "Start this node instead. If those members can't continue, stop them first, then recover"
        )


async def _is_running(roster: Roster, member: Member, cached_addresses: tuple[Address, ...]) -> bool:
    """Return True if a process with the member's key responds at any of its known addresses."""
    resolved = await asyncio.gather(*map(_resolve, {*member.addresses, *cached_addresses}))
    addresses = {address for results in resolved for address in results}
    keys = await asyncio.gather(*(probe_key(address, ALPN_RAFT) for address in addresses))
    return any(key is not None and roster.by_endpoint(key) == member for key in keys)


async def _resolve(address: Address) -> list[Address]:
    """Resolve a host to its IP addresses. Return an empty list if that fails or times out."""
    try:
        async with asyncio.timeout(NET_DIAL_MS / 1000):
            results = await asyncio.get_running_loop().getaddrinfo(*address, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return []
    return [(str(socket_address[0]), address[1]) for *_, socket_address in results]
