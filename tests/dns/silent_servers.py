"""A pair of DNS servers of which the first can fall silent, and the clients that query them."""

import asyncio
from contextlib import AsyncExitStack, closing, suppress

import dns.message

from aspen.dns.client import PlainDns
from aspen.dns.resolvers import ROOT_SERVERS, Resolvers
from aspen.dns.silence import SILENT_OVER_TCP, SILENT_OVER_UDP
from tests.support.e2e.ports import free_port


class CountingServer(asyncio.DatagramProtocol):
    def __init__(self, *, is_silent: bool) -> None:
        self.address = ("127.0.0.1", free_port())
        self.is_silent = is_silent
        self.queries = 0

    async def start(self, stack: AsyncExitStack) -> None:
        loop = asyncio.get_running_loop()
        self._udp, _ = await loop.create_datagram_endpoint(lambda: self, self.address)
        stack.callback(self._udp.close)
        stack.callback((await asyncio.start_server(self._serve_tcp, *self.address)).close)
        for silent in (SILENT_OVER_UDP, SILENT_OVER_TCP):
            stack.callback(silent.discard, self.address)

    def _reply(self, query: bytes) -> bytes:
        self.queries += 1
        response = dns.message.make_response(dns.message.from_wire(query), recursion_available=True)
        return b"" if self.is_silent else response.to_wire()

    def datagram_received(self, data, addr) -> None:
        if reply := self._reply(data):
            self._udp.sendto(reply, addr)

    async def _serve_tcp(self, reader, writer) -> None:
        with closing(writer), suppress(OSError, EOFError):
            if reply := self._reply(await reader.readexactly(int.from_bytes(await reader.readexactly(2)))):
                writer.write(len(reply).to_bytes(2) + reply)
            await reader.read()


async def look_up(client: str, *servers: CountingServer) -> None:
    """Ask one question with a new client, which is `udp`, `tcp` or `forwarder`."""
    addresses = [server.address for server in servers]
    if client != "forwarder":
        await PlainDns(addresses, tcp_only=client == "tcp").query(ROOT_SERVERS.name, ROOT_SERVERS.rrtype)
        return
    resolvers = Resolvers(addresses, monitors_faults=False)
    try:
        await resolvers.query(ROOT_SERVERS)
    finally:
        await resolvers.close()
