"""Measures a socket's send queue in the kernel."""

import socket
import struct
import sys
from fcntl import ioctl
from termios import TIOCOUTQ
from typing import Final, NamedTuple

_TCP_INFO: Final = struct.Struct("=B119xQ16xI")


class TcpInfo(NamedTuple):
    """Some fields of Linux's `tcp_info`. They stay readable after the peer has reset the connection."""

    state: int = 0
    acknowledged: int = 0
    """The number of bytes that the peer has acknowledged."""
    unsent: int = 0
    """The number of bytes in the send queue that have never been transmitted."""


def tcp_info(sock: socket.socket) -> TcpInfo | None:
    """Return None if the socket is closed, or if this isn't Linux."""
    try:
        return TcpInfo(
            *_TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        )
    except AttributeError, OSError, struct.error:
        return None


def acknowledged_bytes(sock: socket.socket | None) -> int:
    """Return how many bytes the peer has acknowledged so far, or 0 if that is unknown."""
    info = None if sock is None else tcp_info(sock)
    return 0 if info is None else info.acknowledged


def send_queue_bytes(sock: socket.socket) -> int:
    """For TCP, return the unacknowledged bytes. For a Unix socket, return the memory of unread messages."""
    result = bytearray(4)  # With `bytes`, `ioctl` would raise and catch an exception internally.
    ioctl(sock.fileno(), TIOCOUTQ, result)
    return int.from_bytes(result, sys.byteorder)
