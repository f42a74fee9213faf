"""Discovers the identity key of the node at an address, using a QUIC connection that is closed after TLS.

This is needed for addresses that were configured without a key. The result is only a hint: the node is then
dialled with that key, and both sides authenticate as usual.
"""

from __future__ import annotations

import asyncio

from aioquic.quic import events

from aspen.identity import Address, EndpointId, Identity
from aspen.limits import NET_DIAL_MS
from aspen.net.driver import Connection, Driver
from aspen.net.quic_internals import ExtendedQuicConnection, configuration
from aspen.net.udp import SocketAddress, open_udp, to_socket_address


async def probe_key(address: Address, alpn: str) -> EndpointId | None:
    """Return the key of the node at an IP address and port, or None if no node responds in time."""
    # A driver needs its identity only to derive stateless reset tokens, which don't matter for a probe.
    # The other arguments limit connections and handshakes (see `Driver`). A probe needs only one of each.
    prober = _ProbeDriver(Identity.generate(), max_connections=1, per_client=1, handshakes=1, retry_above=1)
    try:
        any_address = "::" if ":" in address[0] else "0.0.0.0"  # noqa: S104  any source address
        prober.listen(open_udp(any_address, port=0))
        async with asyncio.timeout(NET_DIAL_MS / 1_000):
            return await prober.fetch_key(address, alpn)
    except OSError:  # including TimeoutError
        return None
    finally:
        prober.stop()


class _ProbeConnection(Connection):
    def __init__(self, quic: ExtendedQuicConnection, address: SocketAddress, now: float) -> None:
        super().__init__(quic, address, now)
        self.key: EndpointId | None = None
        self.done = asyncio.Event()

    def _handle_event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.HandshakeCompleted):
            self.key = self.quic.certified_key
            self.done.set()


class _ProbeDriver(Driver[_ProbeConnection]):
    async def fetch_key(self, address: Address, alpn: str) -> EndpointId | None:
        if (resolved := to_socket_address(self.family, address)) is None:
            return None
        quic = ExtendedQuicConnection(configuration([alpn], NET_DIAL_MS / 1_000), self._reset_tokens)
        probe = self.connect(_ProbeConnection(quic, resolved, self.now()))
        await probe.done.wait()
        return probe.key

    def _on_removed(self, connection: _ProbeConnection) -> None:
        connection.done.set()
