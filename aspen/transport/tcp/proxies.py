"""Takes the client's address from the PROXY header of the load balancers in `proxy_from`.

These addresses must send the header, and it is never read from any other address. A server that guessed
whether there is a header would let any client choose its own address.

The header comes before everything else, including TLS. The protocol that serves the connection is created
only after the header, and sees the client as the transport's `peername`. The transport's `proxy` is then the
balancer's address. Code that trusts an address for being on this machine must check that `proxy` is None.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final, Protocol, cast

import structlog

from aspen.base import limits
from aspen.base.networks import unmapped
from aspen.base.ratelimit import ConcurrencyLimiter, Rate, RateLimiter
from aspen.errors import ProxyHeaderError
from aspen.transport.tcp.proxy_header import ProxyHeader, client_address, parse_header
from aspen.transport.tcp.transport import TcpTransport

log = structlog.get_logger("aspen.tcp")

# Each process logs at most one rejected header in this time.
_PROXY_REJECTION_LOG_MS: Final = 60_000

# At most this many connections of one listener wait for their header. The oldest is closed to make room.
PROXY_HEADERS_WAITING: Final = 1_024


class AddressSet(Protocol):
    def __contains__(self, address: bytes, /) -> bool: ...


class Proxies:
    """The load balancers that send a PROXY header. All listeners of a process can share this object."""

    def __init__(self, networks: AddressSet) -> None:
        """`networks` contains the packed addresses of the balancers."""
        self.networks = networks
        self.rejected = 0
        """The number of connections or datagrams that were dropped for lack of a valid header."""
        self._log_limiter = RateLimiter(Rate(1_000 / _PROXY_REJECTION_LOG_MS, 1), peers=1)

    def reject(self, proxy: bytes, reason: str) -> None:
        """Count and log a missing or invalid header from a packed address."""
        self.rejected += 1
        if self._log_limiter.take(None, time.monotonic()) == 0:
            log.warning("proxy_header_rejected", proxy=str(ip_address(unmapped(proxy))), reason=reason)


def socket_address(address: bytes, port: int) -> tuple[str, int]:
    """Return the host and port for a packed address."""
    host = IPv4Address(address) if len(address) == 4 else IPv6Address(address)
    return str(host), port


class HeaderReaders:
    """Reads the PROXY headers on the connections of one listener."""

    def __init__(self, proxies: Proxies, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        self.proxies = proxies
        self.make_protocol = make_protocol
        # A proxy sends its header at once, so the oldest waiting connection has stalled.
        self.waiting: ConcurrencyLimiter[_HeaderReader] = ConcurrencyLimiter(
            PROXY_HEADERS_WAITING, PROXY_HEADERS_WAITING, on_evict=_HeaderReader.evict
        )

    def protocol_for(self, peer: Any) -> asyncio.Protocol:
        """Return the protocol for a new connection from a socket address."""
        address = ip_address(peer[0].partition("%")[0]).packed
        return _HeaderReader(self, address) if address in self.proxies.networks else self.make_protocol()

    def close(self) -> None:
        """Close the connections that haven't sent their header yet."""
        for reader in self.waiting:
            reader.abort()


class _HeaderReader(asyncio.Protocol):
    """The protocol of a proxy's connection until its header is complete."""

    _transport: TcpTransport
    _deadline: asyncio.TimerHandle

    def __init__(self, readers: HeaderReaders, proxy: bytes) -> None:
        self._readers = readers
        self._proxy = proxy
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(TcpTransport, transport)
        self._deadline = asyncio.get_running_loop().call_later(
            limits.PROXY_HEADER_MS / 1_000, self._reject, "the PROXY header didn't arrive in time"
        )
        self._readers.waiting.admit(self, None)

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            header = parse_header(self._received)
        except ProxyHeaderError as error:
            self._reject(str(error))
            return
        if header is not None:
            self._hand_over(header)

    def _hand_over(self, header: ProxyHeader) -> None:
        self._release()
        transport = self._transport
        transport.set_client(socket_address(client_address(header, self._proxy), header.port))
        protocol = self._readers.make_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(cast(asyncio.Transport, transport))
        if len(self._received) > header.size and not transport.is_closing():
            protocol.data_received(self._received[header.size :])

    def evict(self) -> None:
        self._reject("too many connections are waiting for their PROXY header")

    def _reject(self, reason: str) -> None:
        self._readers.proxies.reject(self._proxy, reason)
        self.abort()

    def abort(self) -> None:
        self._release()
        self._transport.abort()

    def _release(self) -> None:
        self._deadline.cancel()
        self._readers.waiting.release(self)
