"""A node's listeners for TCP and TLS, with limits of one's choice, and connections to them."""

import asyncio

from dns_servers import Served, long_texts
from encrypted import client_context, self_signed

from aspen.dns.server.sockets import bind_tcp
from aspen.dns.server.stream import TcpServer, client_of
from aspen.tls.listener import TlsListener


def client_at(address):
    """Whose connections from a socket's address count as."""
    return client_of(address)


class Door:
    connections = property(lambda self: self.server.connection_count)
    answered = property(lambda self: self.server.answered)
    refused = property(lambda self: self.server.refused)
    handshakes = property(lambda self: self.listener.handshakes)
    failed_handshakes = property(lambda self: self.listener.failed)
    refused_handshakes = property(lambda self: self.listener.refused)

    def __init__(self, folder, stack):
        self.folder, self._stack, self.context = folder, stack, None

    async def open(self, *, tls=False, host="127.0.0.1", **limits):
        view = Served("@ 30 A 192.0.2.1" + long_texts("big", 9)).view
        limits = {"idle_ms": 600_000, "read_ms": 600_000} | limits  # only what is tested ends a connection
        self.server = TcpServer(view, **limits, encrypted=tls)
        self._stack.push_async_callback(self.close)
        if not tls:
            self.address = await self.server.start(host, 0)
            return
        context, self.context = self_signed(self.folder).context, client_context(self.folder, "dot")
        self.listener = TlsListener(lambda: context("dot"), lambda _: self.server.new_connection())
        self.address = self.listener.start(bind_tcp(host, 0))

    def shorten_idle_time(self, seconds):
        assert self.server.idle_s == 600
        self.server.idle_s = seconds

    async def connect(self, **options):
        reader, writer = await asyncio.open_connection(*self.address, **{"ssl": self.context, **options})
        self._stack.callback(lambda: writer.transport.abort())  # keeps the writer alive until then
        return reader, writer

    async def close(self):
        if self.context:
            await self.listener.close()
        await self.server.close()
