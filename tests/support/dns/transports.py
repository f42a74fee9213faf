"""A node's TCP and TLS listeners with adjustable limits, and client connections to them."""

import asyncio
from unittest.mock import patch

from aspen.dns.cache.responder import Responder
from aspen.nameserver.stream import TcpServer
from aspen.transport.sockets import bind_tcp
from aspen.transport.tls.listener import TlsListener
from tests.support.dns.dns_servers import Served, long_texts
from tests.support.dns.encrypted import client_context, self_signed

LIMITS = {
    "idle_ms": "DNS_TCP_IDLE_MS",
    "read_ms": "DNS_TCP_READ_MS",
    "write_ms": "DNS_TCP_WRITE_MS",
    "connections_max": "DNS_TCP_CONNECTIONS",
    "connections_per_client": "DNS_TCP_CONNECTIONS_PER_CLIENT",
}


class StreamListener:
    connections = property(lambda self: len(self.server.connections))
    answered = property(lambda self: len(self._answers))
    refused = property(lambda self: self.server.connections.refused)
    handshakes = property(lambda self: len(self.listener.handshakes))
    refused_handshakes = property(lambda self: self.listener.handshakes.refused)

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self.context = None

    async def open(self, *, tls=False, host="127.0.0.1", defer=None, **limits):
        served = Served("@ 30 A 192.0.2.1" + long_texts("big", 9))
        # Use long timeouts, so that only the limit under test closes a connection.
        self._limit(**{"idle_ms": 600_000, "read_ms": 600_000} | limits)
        self.server = TcpServer(Responder(served.context), defer=defer, encrypted=tls)
        self._answers = []
        self.server.on_answer = lambda _client, reply: self._answers.append(reply)
        self._stack.push_async_callback(self.close)
        if not tls:
            self.address = await self.server.start_on(bind_tcp(host, 0))
            return
        context = self_signed(self.folder).context
        self.context = client_context(self.folder, "dot")
        self.listener = TlsListener(lambda: context("dot"), lambda _: self.server.new_connection())
        self.address = self.listener.start(bind_tcp(host, 0))

    def _limit(self, **limits):
        for name, value in limits.items():
            self._stack.enter_context(patch(f"aspen.base.limits.{LIMITS[name]}", value))

    def shorten_idle_time(self, seconds):
        self._limit(idle_ms=seconds * 1_000)

    async def connect(self, **options):
        address = () if "sock" in options else self.address
        reader, writer = await asyncio.open_connection(*address, **{"ssl": self.context, **options})
        self._stack.callback(lambda: writer.transport.abort())  # keeps the writer alive until then
        return reader, writer

    async def close(self):
        if self.context:
            self.listener.close()
        await self.server.close()
