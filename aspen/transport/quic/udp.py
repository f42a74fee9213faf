"""The UDP socket of the QUIC endpoint, and helpers for direct and relayed peer addresses.

QUIC does not care what carries its datagrams. The endpoint passes datagrams for a `RelayAddress` to the NAT
relay client instead of the socket. TLS runs end to end between the two nodes, so the relay cannot read them.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import socket
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from aspen.base.dial_outcomes import Outcome
from aspen.identity import Address, EndpointId

# Socket buffers of this size are requested. The kernel may grant less.
_NET_SOCKET_BUFFER_BYTES: Final = 4 * 1_048_576

SocketAddress = Any
"""An address in the `socket` module's format: (host, port) for IPv4, or a 4-tuple for IPv6."""


def open_udp(host: str, port: int) -> socket.socket:
    """Return a bound UDP socket. Raises `OSError`."""
    results = socket.getaddrinfo(host or None, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = results[0]
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        # A full buffer drops datagrams, which QUIC would mistake for congestion.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _NET_SOCKET_BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _NET_SOCKET_BUFFER_BYTES)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    return sock


def to_socket_address(family: int, address: Address) -> SocketAddress | None:
    """Convert an IP address and port to a socket address. Return None for a name, or for IPv6 on IPv4."""
    flags = socket.AI_NUMERICHOST
    if family == socket.AF_INET6:
        flags |= socket.AI_V4MAPPED | socket.AI_ALL
    results = look_up(address, family, flags)
    return results[0] if results else None


def dialable_address(bound: Address, address: Address) -> SocketAddress | None:
    """Like `to_socket_address`, but only if a socket that is bound to `bound` can send to the result."""
    bound_host, _port = bound
    is_ipv6 = ":" in bound_host
    if is_ipv6 and bound_host != "::" and ":" not in address[0]:
        return None  # Only the wildcard address serves both families.
    return to_socket_address(socket.AF_INET6 if is_ipv6 else socket.AF_INET, address)


async def resolve(bound: Address, host: Address) -> list[SocketAddress] | Outcome:
    """Return the addresses of a host that a socket bound to `bound` can dial, or why there are none."""
    if (literal := dialable_address(bound, host)) is not None:
        return [literal]
    results = await asyncio.to_thread(look_up, host, socket.AF_UNSPEC)
    if not results:
        return Outcome.UNRESOLVED
    candidates = (dialable_address(bound, host_and_port(result)) for result in results)
    if dialable := [address for address in candidates if address is not None]:
        return dialable
    return Outcome.NEEDS_IPV4 if ":" in bound[0] else Outcome.NEEDS_IPV6


def look_up(address: Address, family: int, flags: int = 0) -> list[SocketAddress]:
    """Return all socket addresses of a host. This can block on DNS, so call it in a thread."""
    try:
        results = socket.getaddrinfo(*address, family=family, type=socket.SOCK_DGRAM, flags=flags)
    except OSError, UnicodeError:
        return []
    return [address for _, _, _, _, address in results]


def normalize_sender(address: SocketAddress) -> SocketAddress:
    """Strip the `%interface` suffix from an IPv6 sender, so that it compares equal to a dialled address."""
    is_ipv6 = len(address) == 4
    if is_ipv6 and "%" in address[0]:
        return (address[0].partition("%")[0], *address[1:])
    return address


def host_and_port(address: SocketAddress) -> Address:
    """Return the host and port of a socket address, converting IPv4-mapped addresses to IPv4."""
    return str(address[0]).removeprefix("::ffff:"), int(address[1])


def is_loopback(address: SocketAddress) -> bool:
    try:
        return ipaddress.ip_address(host_and_port(address)[0]).is_loopback
    except ValueError:
        return False


# --- addresses behind a NAT relay -------------------------------------------------------------

_PSEUDO_ADDRESS_PREFIX: Final = bytes.fromhex("fd61737065")  # a unique local prefix (RFC 4193)
_IPV6_BYTES: Final = 16
_CACHE_SIZE: Final = 4_096


class RelayAddress(NamedTuple):
    """A pseudo socket address that identifies a peer behind a NAT relay."""

    host: str
    """An IPv6 address derived from the relay and the peer. No packet is ever sent to it."""
    port: int
    relay: str
    """The NAT relay's URL."""
    endpoint_id: EndpointId
    """The peer's endpoint ID."""


class Relays:
    """The NAT relays that this node is connected to. This base class has none."""

    def candidate_relays(self, endpoint_id: EndpointId) -> Sequence[str]:
        """Return the URLs of the NAT relays that may reach a peer, most likely first."""
        return ()

    def send(self, relay: str, endpoint_id: EndpointId, datagram: bytes) -> None:
        """Send a datagram through a NAT relay without blocking, or drop it if that is not possible."""


@lru_cache(_CACHE_SIZE)
def relay_address(relay: str, endpoint_id: EndpointId) -> RelayAddress:
    """Return the pseudo address of a peer behind a NAT relay. The result is deterministic."""
    suffix_bytes = _IPV6_BYTES - len(_PSEUDO_ADDRESS_PREFIX)
    suffix = hashlib.blake2b(relay.encode() + b"\0" + endpoint_id, digest_size=suffix_bytes).digest()
    host = str(ipaddress.IPv6Address(_PSEUDO_ADDRESS_PREFIX + suffix))
    return RelayAddress(host=host, port=0, relay=relay, endpoint_id=endpoint_id)


def relay_url(address: SocketAddress) -> str:
    """Return the URL of the address's NAT relay, or an empty string for a direct address."""
    return address.relay if isinstance(address, RelayAddress) else ""


def describe(address: SocketAddress) -> str:
    """Format an address for the log, as the NAT relay's URL or as `host:port`."""
    host, port = host_and_port(address)
    return relay_url(address) or f"{host}:{port}"
