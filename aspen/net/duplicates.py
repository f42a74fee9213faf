"""Refuses a second process with a peer's identity key while the first one still answers (shell).

A peer that connects with a new incarnation has usually restarted, but it may be the clone of a running
machine. If it has the previous process's address, it is a restart, because two processes can't bind one port.
Otherwise the previous process is pinged, and the newcomer is refused with `probing`, and retries:

- If the previous process answers, the newcomer is refused with `duplicate`.
- If it doesn't answer within `NET_DUPLICATE_WAIT_MS`, the newcomer replaces it.
"""

from __future__ import annotations

from collections.abc import Collection

import structlog

from aspen import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.z32 import encode_key
from aspen.identity import EndpointId
from aspen.net.connection import NodeConnection
from aspen.net.driver import Driver, State
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.udp import describe

log = structlog.get_logger("aspen.net")

_Process = tuple[EndpointId, bytes]
"""An endpoint id and an incarnation."""


class DuplicateGuard:
    def __init__(self, driver: Driver[NodeConnection], protocols: Collection[str]) -> None:
        """`protocols` are the ALPNs on which only one process may use a key."""
        self._protocols = protocols
        self._driver = driver
        self._first_seen: dict[_Process, float] = {}
        self._logged: dict[_Process, None] = {}

    def refusal(self, connection: NodeConnection, peer: AuthenticatedPeer) -> str | None:
        """The code with which to refuse a proven peer on this connection; None if it has no rival."""
        if connection.alpn not in self._protocols:
            return None
        incumbents = self._incumbents(peer)
        if not incumbents or any(each.address == connection.address for each in incumbents):
            return None
        process = (peer.endpoint_id, peer.incarnation)
        now = self._driver.now()
        first_seen = self._first_seen.get(process, now)
        keep_latest(self._first_seen, process, first_seen, limits.NET_CONNECTIONS)
        latest = max(incumbents, key=lambda each: each.heard_at)
        # The margin is for datagrams that a killed process had still sent.
        if latest.heard_at >= first_seen + limits.NET_DUPLICATE_ALIVE_MS / 1000:
            self._log_once(peer, running=latest, refused=connection)
            return "duplicate"
        if now < first_seen + limits.NET_DUPLICATE_WAIT_MS / 1000:
            for each in incumbents:
                each.quic.send_ping(0)
                self._driver.mark(each)
            return "probing"
        del self._first_seen[process]
        for each in incumbents:
            each.close()
            self._driver.mark(each)
        return None

    def _incumbents(self, peer: AuthenticatedPeer) -> list[NodeConnection]:
        """The open connections with other processes that have this peer's key."""
        return [
            each
            for each in self._driver.held
            if each.state is State.OPEN
            and each.alpn in self._protocols
            and each.proven_peer.endpoint_id == peer.endpoint_id
            and each.proven_peer.incarnation != peer.incarnation
        ]

    def _log_once(self, peer: AuthenticatedPeer, *, running: NodeConnection, refused: NodeConnection) -> None:
        process = (peer.endpoint_id, peer.incarnation)
        if process in self._logged:
            return
        keep_latest(self._logged, process, None, limits.NET_CONNECTIONS)
        log.error(
            "duplicate_identity",
            reason="two processes use one identity key: a machine or its data directory was cloned",
            node_id=peer.node_id,
            endpoint_id=encode_key(peer.endpoint_id),
            running=describe(running.address),
            refused=describe(refused.address),
        )
