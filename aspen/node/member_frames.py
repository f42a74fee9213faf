"""Carries one feature's frames between members, on their Raft connections. It needs no leader."""

from __future__ import annotations

from collections.abc import Callable

from aspen.node.network import Network
from aspen.peers.endpoint import ALPN_RAFT
from aspen.peers.handshake import AuthenticatedPeer


class MemberFrames:
    def __init__(self, network: Network, prefix: bytes) -> None:
        self.receiver: Callable[[int, bytes], None] | None = None
        """Called with the sender's node ID and each frame. While it is None, frames are dropped."""
        self._consensus = network.node.consensus
        self._channel = network.endpoint.channel(ALPN_RAFT)
        self._prefix = prefix
        network.frame_handlers[prefix] = self._on_frame

    def send(self, node_id: int, message: bytes) -> bool:
        """Queue a frame. Return False if the member is known to be unreachable."""
        member = self._consensus.roster.member(node_id)
        return member is not None and self._channel.send(member.endpoint_id, [self._prefix + message])

    def _on_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        if self.receiver is None:
            return
        # Raft also admits some peers that aren't members. They must not get any answers.
        member = self._consensus.roster.by_endpoint(peer.endpoint_id)
        if member is not None:
            self.receiver(member.node_id, frame_untrusted.removeprefix(self._prefix))
