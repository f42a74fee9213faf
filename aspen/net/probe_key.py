"""Finds the key of the node at an address, by a QUIC handshake that ends after TLS (shell).

This is for addresses that were configured without a key. The key is a hint like any address: the node is then
dialled by it, and both sides authenticate.
"""

from __future__ import annotations

import asyncio

from aioquic.quic import events

from aspen.identity import Address, EndpointId, Identity
from aspen.limits import NET_DIAL_MS
from aspen.net.driver import Connection, Driver
from aspen.net.quic_internals import QuicPipe, configuration
from aspen.net.udp import SocketAddress, numeric, open_udp


async def probe_key(address: Address, alpn: str) -> EndpointId | None:
    """The key of the node that answers at a numeric address; None if none does in time."""
    # Nothing is accepted or reset here, so any identity will do.
    prober = _Prober(Identity.generate(), in_all=1, per_client=1, handshakes=1, retry_above=1)
    try:
        prober.listen(open_udp("::" if ":" in address[0] else "0.0.0.0", 0))  # noqa: S104  any source address
        async with asyncio.timeout(NET_DIAL_MS / 1_000):
            return await prober.ask(address, alpn)
    except OSError:  # a TimeoutError is one
        return None
    finally:
        prober.stop()


class _Probe(Connection):
    def __init__(self, quic: QuicPipe, address: SocketAddress, now: float) -> None:
        super().__init__(quic, address, now)
        self.key: EndpointId | None = None
        self.done = asyncio.Event()

    def _event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.HandshakeCompleted):
            self.key = self.quic.certified_key
            self.done.set()


class _Prober(Driver[_Probe]):
    async def ask(self, address: Address, alpn: str) -> EndpointId | None:
        if (resolved := numeric(self.family, address)) is None:
            return None
        quic = QuicPipe(configuration([alpn], NET_DIAL_MS / 1_000), self._reset_tokens)
        probe = self.connect(_Probe(quic, resolved, self.now()))
        await probe.done.wait()
        return probe.key

    def _removed(self, connection: _Probe) -> None:
        connection.done.set()
