"""Measures a socket's send queue in the kernel."""

import socket
import sys
from fcntl import ioctl
from termios import TIOCOUTQ


def send_queue_bytes(sock: socket.socket) -> int:
    """For TCP, return the unacknowledged bytes. For a Unix socket, return the memory of unread messages."""
    return int.from_bytes(ioctl(sock.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
