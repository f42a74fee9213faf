"""The UDP socket of the QUIC endpoint, and the addresses of peers: as the socket has them, or behind a relay.

QUIC doesn't depend on what carries its datagrams. The endpoint gives datagrams for a `RelayAddress` to the
relay client instead of the socket. TLS runs between the two nodes, so a relay can't read what it carries.
"""

from __future__ import annotations

import hashlib
import ipaddress
import socket
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from aspen.identity import Address, EndpointId
from aspen.limits import NET_SOCKET_BUFFER_BYTES

SocketAddress = Any
"""An address as the socket has it: (host, port) for IPv4, four fields for IPv6."""


def open_udp(host: str, port: int) -> socket.socket:
    """A bound UDP socket. Raises `OSError`."""
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = found[0]
    opened = socket.socket(family, socket.SOCK_DGRAM)
    try:
        if family == socket.AF_INET6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        # A full buffer loses datagrams, which QUIC takes for congestion.
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, NET_SOCKET_BUFFER_BYTES)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, NET_SOCKET_BUFFER_BYTES)
        opened.bind(address)
    except OSError:
        opened.close()
        raise
    return opened


def numeric(family: int, address: Address) -> SocketAddress | None:
    """A numeric address in the socket's form, or None if the host is a name."""
    found = resolve(family, address, socket.AI_NUMERICHOST)
    return found[0] if found else None


def resolve(family: int, address: Address, flags: int = 0) -> list[SocketAddress]:
    """All addresses of a host in the socket's form. Blocks on DNS: call it in a thread."""
    if family == socket.AF_INET6:
        flags |= socket.AI_V4MAPPED | socket.AI_ALL
    try:
        found = socket.getaddrinfo(*address, family=family, type=socket.SOCK_DGRAM, flags=flags)
    except (OSError, UnicodeError):
        return []
    return [each[4] for each in found]


def received_from(address: SocketAddress) -> SocketAddress:
    """A sender's address in the form of `numeric`, which has the interface's number but not its name."""
    if len(address) == 4 and "%" in address[0]:
        return (address[0].partition("%")[0], *address[1:])
    return address


def plain(address: SocketAddress) -> Address:
    """Host and port of a socket's address."""
    return str(address[0]).removeprefix("::ffff:"), int(address[1])


def is_loopback(address: SocketAddress) -> bool:
    try:
        return ipaddress.ip_address(plain(address)[0]).is_loopback
    except ValueError:
        return False


# --- behind a relay ---------------------------------------------------------------------------

_PREFIX: Final = bytes.fromhex("fd61737065")  # a unique local prefix (RFC 4193)
_CACHED: Final = 4_096


class RelayAddress(NamedTuple):
    """Has the form of a socket's address, and names the relay and the peer."""

    host: str
    """An IPv6 address derived from relay and peer. No packet is ever sent to it."""
    port: int
    relay: str
    """The relay's URL."""
    endpoint_id: EndpointId
    """The peer's."""


class Relays:
    """The relays that this node is connected to: none, unless a subclass has some."""

    def ways_to(self, endpoint_id: EndpointId) -> Sequence[str]:
        """URLs of relays through which a peer may be reachable, the likeliest first."""
        return ()

    def send(self, relay: str, endpoint_id: EndpointId, datagram: bytes) -> None:
        """Never blocks. Drops what it can't send."""


@lru_cache(_CACHED)
def relay_address(relay: str, endpoint_id: EndpointId) -> RelayAddress:
    """The address of a peer behind a relay. The same two give the same address."""
    digest = hashlib.blake2b(relay.encode() + b"\0" + endpoint_id, digest_size=16 - len(_PREFIX)).digest()
    return RelayAddress(str(ipaddress.IPv6Address(_PREFIX + digest)), 0, relay, endpoint_id)


def relay_of(address: SocketAddress) -> str:
    """The relay in an address; empty for a direct one."""
    return address.relay if isinstance(address, RelayAddress) else ""


def describe(address: SocketAddress) -> str:
    """A peer's address, or its relay, for the log."""
    host, port = plain(address)
    return relay_of(address) or f"{host}:{port}"
