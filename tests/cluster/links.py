"""Cuts the Raft connection between nodes in this process."""

from aspen.node.network import Network
from aspen.peers.endpoint import ALPN_RAFT
from aspen.raft.core.messages import MessageType, decode_message


def drop_frames(patch, sender, recipient, only: MessageType | None = None) -> None:
    """Drop all frames in one direction, or `only` the Raft messages of one type."""
    (network,) = [part for part in sender.parts.all if isinstance(part, Network)]
    channel = network.endpoint.channel(ALPN_RAFT)
    real_send = channel.send

    def is_dropped(frame: bytes) -> bool:
        is_raft = not frame.startswith(tuple(network.frame_handlers))
        return only is None or (is_raft and decode_message(frame).type is only)

    def send(endpoint_id, frames):
        if endpoint_id == recipient.identity.endpoint_id:
            frames = [frame for frame in frames if not is_dropped(frame)]
        return not frames or real_send(endpoint_id, frames)

    patch.setattr(channel, "send", send)
