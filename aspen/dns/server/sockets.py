"""UDP sockets that share a port, and replies from the address that the client has used.

Each worker has its own socket on the same port (SO_REUSEPORT). The node process binds it, so port and queue
survive if the worker crashes. A client ignores replies from other addresses than the one that it has used. So
a socket on a wildcard address receives the destination of each datagram (IP_PKTINFO; RFC 3542 §6.1 for IPv6),
which becomes the source of the reply.
"""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final

from aspen.limits import DNS_BIND_MS, DNS_UDP_BUFFER_BYTES

Ancillary = list[tuple[int, int, bytes]]

# Python 3.11 has no name for this one on Linux.
IP_PKTINFO: Final = getattr(socket, "IP_PKTINFO", 8)
_ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 -- recognised here, not bound
_BIND_RETRY_S: Final = 0.05
_EPHEMERAL_TRIES: Final = 32


def bind_udp(host: str, port: int, count: int) -> list[socket.socket]:
    """Bind `count` UDP sockets (at least one) to the same address; port 0 picks a free one.

    Raises `OSError` if the port is taken, also by a process that would share it.
    """
    family, address = _resolve(host, port)
    if port:
        _wait_until_free(family, address)
    with ExitStack() as opened:
        sockets = [opened.enter_context(socket.socket(family, socket.SOCK_DGRAM)) for _ in range(count or 1)]
        for sock in sockets:
            if count > 1:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            _prepare(sock, address)
            _bind(sock, address)
            address = sock.getsockname()
        opened.pop_all()
    return sockets


def adopt_udp(given: Sequence[socket.socket], count: int) -> list[socket.socket]:
    """Prepare sockets that systemd has bound, as `bind_udp` does. If there are fewer than `count`, several
    workers share one. Raises `OSError`."""
    for sock in given:
        _prepare(sock, sock.getsockname())
    return [*given, *(given[at % len(given)].dup() for at in range(len(given), count))]


def bind_udp_and_tcp(host: str, port: int, count: int) -> tuple[list[socket.socket], socket.socket]:
    """UDP sockets as `bind_udp`, and a TCP socket on the same port, not listening yet.

    For port 0, a port is picked that is free for both. Raises `OSError`.
    """
    for attempt in range(_EPHEMERAL_TRIES):
        udp = bind_udp(host, port, count)
        try:
            return udp, bind_tcp(host, udp[0].getsockname()[1])
        except OSError:
            for sock in udp:
                sock.close()
            if port or attempt == _EPHEMERAL_TRIES - 1:
                raise
    raise OSError(errno.EADDRINUSE, "no port is free for both UDP and TCP")


def bind_tcp(host: str, port: int) -> socket.socket:
    """A TCP socket, not listening yet. On `::` it takes IPv4 too, as the UDP sockets do. Raises `OSError`."""
    family, address = _resolve(host, port)
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bind(sock, address)
    except OSError:
        sock.close()
        raise
    return sock


def is_wildcard(sock: socket.socket) -> bool:
    """Whether a socket is bound to all addresses of this machine."""
    return sock.getsockname()[0] in (_ANY_IPV4, "::")


def reply_source(received: Ancillary) -> Ancillary:
    """Ancillary data for a reply, so that it is sent from the address that the datagram was sent to."""
    for level, kind, info in received:
        if level == socket.IPPROTO_IP and kind == IP_PKTINFO:
            # in_pktinfo: interface (4), local address (4), header's destination (4). Only the
            # local address is named: the way back is the routing table's business.
            return [(level, kind, bytes(4) + info[4:8] + bytes(4))]
        if level == socket.IPPROTO_IPV6 and kind == socket.IPV6_PKTINFO:
            # in6_pktinfo: address (16), interface (4). A link-local address means nothing without.
            link_local = info[0] == 0xFE and info[1] & 0xC0 == 0x80
            return [(level, kind, info if link_local else info[:16] + bytes(4))]
    return []


def _bind(sock: socket.socket, address: Any) -> None:
    if address[0] == "::":  # IPv4 then shows as mapped addresses, in packet info too
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    sock.bind(address)


def _prepare(udp: socket.socket, address: Any) -> None:
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, DNS_UDP_BUFFER_BYTES)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, DNS_UDP_BUFFER_BYTES)
    if address[0] == "::":
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif address[0] == _ANY_IPV4:
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)


def _resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    flags = socket.AI_PASSIVE | socket.AI_NUMERICSERV
    family, _, _, _, address = socket.getaddrinfo(
        host or None, port, family=0 if host else socket.AF_INET, type=socket.SOCK_DGRAM, flags=flags
    )[0]
    return family, address


def _wait_until_free(family: socket.AddressFamily, address: Any) -> None:
    """Raise `OSError` if another program uses the port: with SO_REUSEPORT alone, both would share it.

    If the workers of a killed node still use it, wait up to `DNS_BIND_MS` for them to end.
    """
    deadline = time.monotonic() + DNS_BIND_MS / 1_000
    while True:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind(address)
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                    raise
        time.sleep(_BIND_RETRY_S)
