"""Moves a TCP connection to the process at the other end of a channel."""

from __future__ import annotations

from aspen.pkarr.front_end.channel import Channel
from aspen.pkarr.front_end.messages import Handover
from aspen.transport.tcp.transport import TcpTransport


def hand_over(channel: Channel, port: str, transport: TcpTransport, received: bytes) -> None:
    """Send the connection, with the data that has been read from it but not processed."""
    peer = transport.get_extra_info("peername")
    proxy = transport.get_extra_info("proxy")
    channel.send(Handover(port, peer, proxy, received), transport.detach())
