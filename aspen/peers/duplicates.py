"""Detects two processes that use the same identity key, and refuses the second while the first is alive.

Each run of a process has a random ID, its *incarnation*. A peer that connects with a new incarnation has
usually restarted, but it could also be a clone of a running machine.

If the peer connects from the address of the previous process, it has restarted, because two processes cannot
bind the same port. Otherwise this node pings the previous process. In the meantime it refuses the new process
with the code `probing`, which tells that process to retry. There are two outcomes:

- If the previous process answers, the new one is refused with `duplicate`.
- If it does not answer within `NET_DUPLICATE_WAIT_MS`, the new process replaces it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.z32 import encode_key
from aspen.identity import EndpointId
from aspen.peers.connection import NodeConnection
from aspen.peers.handshake import AuthenticatedPeer
from aspen.transport.quic.driver import Driver, State
from aspen.transport.quic.udp import describe

log = structlog.get_logger("aspen.net")

# If the first process still sends something this long after the second one appeared, it counts as alive.
_NET_DUPLICATE_ALIVE_MS: Final = 500

# If the first of two processes with the same key does not respond within this time, the second replaces it.
NET_DUPLICATE_WAIT_MS: Final = 2_000


_Process = tuple[EndpointId, bytes]
"""A process is identified by its endpoint ID and its incarnation."""


class DuplicateGuard:
    def __init__(self, driver: Driver[NodeConnection], protocols: Collection[str]) -> None:
        """Create a guard that allows one process per key on the given ALPN protocols."""
        self._protocols = protocols
        self._driver = driver
        self._first_seen: dict[_Process, float] = {}
        self._logged: dict[_Process, None] = {}

    def check(self, connection: NodeConnection, peer: AuthenticatedPeer) -> str | None:
        """Return the code with which to refuse an authenticated peer, or None if it is not a duplicate."""
        if connection.alpn not in self._protocols:
            return None
        incumbents = self._incumbents(peer)
        if not incumbents or any(other.address == connection.address for other in incumbents):
            return None
        process = (peer.endpoint_id, peer.incarnation)
        now = self._driver.now()
        first_seen = self._first_seen.get(process, now)
        keep_latest(self._first_seen, process, first_seen, limits.NET_CONNECTIONS)
        most_recent = max(incumbents, key=lambda other: other.last_received_at)
        # The margin allows for datagrams that were still in flight when a process was killed.
        if most_recent.last_received_at >= first_seen + _NET_DUPLICATE_ALIVE_MS / 1000:
            self._log_once(peer, running=most_recent, refused=connection)
            return "duplicate"
        if now < first_seen + NET_DUPLICATE_WAIT_MS / 1000:
            for other in incumbents:
                other.quic.send_ping(uid=0)
                self._driver.mark_dirty(other)
            return "probing"
        # The previous process has not answered, so the new one replaces it.
        del self._first_seen[process]
        for other in incumbents:
            other.close()
            self._driver.mark_dirty(other)
        return None

    def _incumbents(self, peer: AuthenticatedPeer) -> list[NodeConnection]:
        """Return the open connections to other processes that use this peer's key."""
        return [
            other
            for other in self._driver.tracked
            if other.state is State.OPEN
            and other.alpn in self._protocols
            and other.authenticated_peer.endpoint_id == peer.endpoint_id
            and other.authenticated_peer.incarnation != peer.incarnation
        ]

    def _log_once(self, peer: AuthenticatedPeer, *, running: NodeConnection, refused: NodeConnection) -> None:
        process = (peer.endpoint_id, peer.incarnation)
        if process in self._logged:
            return
        keep_latest(self._logged, process, None, limits.NET_CONNECTIONS)
        log.error(
            "duplicate_identity",
            reason="two processes use the same identity key; a machine or its data directory was cloned",
            node_id=peer.node_id,
            endpoint_id=encode_key(peer.endpoint_id),
            running=describe(running.address),
            refused=describe(refused.address),
        )
