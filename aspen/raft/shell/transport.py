"""Sends and receives Raft messages through the node's endpoint, which manages the connections to peers.

Raft tolerates message loss, so there is no retransmission. A message that can't be sent right now is dropped,
and the core is notified that the member is unreachable. An incoming message is accepted only if it is
addressed to this node and its sender is the peer that the connection authenticated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import structlog

from aspen.errors import RaftWireError
from aspen.raft.core.messages import Message, MessageType, decode_message, encode_message
from aspen.raft.shell.snapshots import SnapshotStream

log = structlog.get_logger("aspen.raft.transport")

_URGENT: Final = frozenset(
    {
        MessageType.HEARTBEAT,
        MessageType.HEARTBEAT_RESP,
        MessageType.PRE_VOTE,
        MessageType.PRE_VOTE_RESP,
        MessageType.VOTE,
        MessageType.VOTE_RESP,
        MessageType.READ_INDEX,
        MessageType.READ_INDEX_RESP,
    }
)
"""The messages that establish and confirm leadership. Appends stay in order, because a follower rejects one
that arrives early, and the leader then sends everything in flight again."""


class AuthenticatedPeer(Protocol):
    """A peer's identity, as authenticated by the connection's handshake."""

    @property
    def node_id(self) -> int: ...

    @property
    def incarnation(self) -> bytes:
        """A random value that changes whenever the peer's process restarts."""
        ...


class FrameSender(Protocol):
    """The subset of the endpoint's interface that the transport uses."""

    def send(self, endpoint_id: bytes, frames: Sequence[bytes]) -> bool:
        """Queue frames in order, or return False if that fails. This never blocks or invokes callbacks."""
        ...

    def dial(self, endpoint_id: bytes) -> bool: ...

    async def open_stream(self, endpoint_id: bytes) -> SnapshotStream:
        """Open a stream to a peer. Raises `ConnectionError`."""
        ...


class RaftTransport:
    """Implements the driver's `Transport`.

    Register `frame_received`, `peer_unreachable` and `peer_connected` as callbacks of the endpoint.
    """

    def __init__(
        self,
        endpoint: FrameSender,
        node_id: int,
        endpoint_id_for: Callable[[int], bytes | None],
        on_message: Callable[[Message], None],
        on_unreachable: Callable[[int], None],
        on_restarted: Callable[[int], None],
    ) -> None:
        """Create the transport.

        `endpoint_id_for` maps a node ID to the member's endpoint ID, or to None. `on_restarted` is called
        when a member reconnects after a restart.
        """
        self.dropped: Counter[str] = Counter()
        """The number of dropped messages, by cause."""
        self._endpoint = endpoint
        self._node_id = node_id
        self._endpoint_id_for = endpoint_id_for
        self._on_message = on_message
        self._on_unreachable = on_unreachable
        self._on_restarted = on_restarted
        self._incarnations: dict[int, bytes] = {}
        self._node_ids: dict[bytes, int] = {}

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages without blocking. The messages for each member are sent as one ordered batch."""
        by_node: dict[int, list[bytes]] = {}
        for message in messages:
            try:
                frame = encode_message(message)
            except RaftWireError as error:
                self.dropped["unencodable"] += 1
                log.error("raft_message_not_sent", type=message.type.name, to=message.to, reason=str(error))
                continue
            by_node.setdefault(message.to, []).append(frame)
        for node_id, frames in by_node.items():
            endpoint_id = self._endpoint_id_for(node_id)
            if endpoint_id is None:
                self.dropped["unknown_node"] += len(frames)
                continue
            self._node_ids[endpoint_id] = node_id
            if not self._endpoint.send(endpoint_id, frames):
                self.dropped["unreachable"] += len(frames)

    def connect_to(self, node_ids: Sequence[int]) -> None:
        """Connect to members now, so that they drop their connections to this node's previous process."""
        for node_id in node_ids:
            endpoint_id = self._endpoint_id_for(node_id)
            if endpoint_id is not None and node_id != self._node_id:
                self._node_ids[endpoint_id] = node_id
                self._endpoint.dial(endpoint_id)

    async def open_stream(self, node_id: int) -> SnapshotStream:
        """Open a stream to a member, for data too large for a message. Raises `ConnectionError`."""
        endpoint_id = self._endpoint_id_for(node_id)
        if endpoint_id is None:
            raise ConnectionError(f"node {node_id} is not a member")
        return await self._endpoint.open_stream(endpoint_id)

    def frame_received(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        """Validate and deliver an incoming frame. This is the endpoint's `on_frame` callback."""
        try:
            message = decode_message(frame_untrusted)
        except RaftWireError as error:
            if not self.dropped["malformed"]:  # Only the first malformed frame is logged.
                log.error("raft_frame_malformed", node_id=peer.node_id, reason=str(error))
            self.dropped["malformed"] += 1
            return
        if message.to != self._node_id:
            self.dropped["misaddressed"] += 1
        elif message.sender != peer.node_id and message.type is not MessageType.TRANSFER_LEADER:
            # TRANSFER_LEADER is exempt, because its `sender` field holds the target of the transfer.
            self.dropped["wrong_sender"] += 1
        else:
            self._on_message(message)

    def may_repeat(self, frame: bytes) -> bool:
        """Return True if the endpoint may resend `frame`. A duplicated proposal would be applied twice."""
        return decode_message(frame).type is not MessageType.PROP

    def is_urgent(self, frame: bytes) -> bool:
        """Return True if `frame` should overtake the entries that are queued on a slow link."""
        return decode_message(frame).type in _URGENT

    def peer_unreachable(self, endpoint_id: bytes) -> None:
        """Report an unreachable member. This is the endpoint's `on_unreachable` callback."""
        node_id = self._node_ids.get(endpoint_id)
        if node_id is not None:
            self._on_unreachable(node_id)

    def peer_connected(self, peer: AuthenticatedPeer) -> None:
        """Detect that a member has restarted. This is the endpoint's `on_connected` callback."""
        previous = self._incarnations.get(peer.node_id)
        self._incarnations[peer.node_id] = peer.incarnation
        if previous is not None and previous != peer.incarnation:
            self._on_restarted(peer.node_id)
