"""A scripted resolver on loopback, and a node that forwards to it."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.zonefile

from aspen.dns.resolvers import Resolvers
from aspen.nameserver.upstream_routes import UpstreamRoutes
from aspen.node import Node
from aspen.state.zones.commands import ZoneStatus
from aspen.transport.sockets import bind_udp_and_tcp
from tests.support.dns.dns_zones import creation
from tests.support.dns.encrypted import SECONDS
from tests.support.dns.loopback import framed, next_message
from tests.support.real_node import real_node

INSIDE = "127.0.0.1"
OUTSIDE = "127.0.0.2"
PUBLIC_RECORDS = f"""
www.public. A 198.51.100.1
www.public. TXT "public"
alias.public. CNAME www.public.
back.public. CNAME host.corp.
loop.public. CNAME loop.corp.
host.corp. A 198.51.100.66
host.corp. AAAA 2001:db8::66
absent.corp. A 198.51.100.66
www.child.corp. A 198.51.100.2
corp. DS 1 13 2 {"ab" * 32}
single. A 198.51.100.3
. NS a.root.
""" + "".join(f'big.public. TXT "{number}{"x" * 200}"\n' for number in range(10))
CORP_RECORDS = """
host A 192.0.2.1
out CNAME www.public.
dangling CNAME absent.public.
loop CNAME loop.public.
moved DNAME public.
child NS ns.child
ns.child A 192.0.2.53
"""


def _read(text: str) -> list[Any]:
    return dns.zonefile.read_rrsets(text, rdclass="IN", default_ttl=60, origin=".", relativize=False)


class ScriptedResolver(asyncio.DatagramProtocol):
    """Resolves some records over UDP and TCP, and records the queries. Tests change its attributes."""

    def __init__(self, records: str = PUBLIC_RECORDS) -> None:
        self.records = {(rrset.name, rrset.rdtype): rrset for rrset in _read(records)}
        self.queries: list[dns.message.Message] = []
        """The queries received, apart from probes for the root's name servers."""
        self.ports: list[int] = []
        self.rcode: int | None = None
        self.is_silent = False
        self.held: list[tuple[dns.message.Message, Any]] = []
        """The queries that arrived while the resolver was silent, with their source addresses."""
        self.tamper: Callable[[bytes], list[bytes]] = lambda response: [response]
        """Returns the datagrams to send in place of a response."""

    async def start(self, stack: AsyncExitStack) -> None:
        (udp,), tcp = bind_udp_and_tcp(INSIDE, 0, 1)
        self.address = "{}:{}".format(*tcp.getsockname())
        self.transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, sock=udp)
        stack.callback(self.transport.close)
        await stack.enter_async_context(await asyncio.start_server(self._serve_tcp, sock=tcp))

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = dns.message.from_wire(data)
        if query.question[0].rdtype != dns.rdatatype.NS:
            self.queries.append(query)
            self.ports.append(addr[1])
        if self.is_silent:
            self.held.append((query, addr))
        else:
            self._send(query, addr)

    def release(self) -> None:
        """Answer the held queries, and all later ones."""
        self.is_silent = False
        while self.held:
            self._send(*self.held.pop())

    def _send(self, query: dns.message.Message, address: Any) -> None:
        response = self.respond(query).to_wire(max_size=query.payload, prefer_truncation=True)
        for datagram in self.tamper(response):
            self.transport.sendto(datagram, address)

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            query = dns.message.from_wire(await next_message(reader))
            writer.write(framed(self.respond(query).to_wire(max_size=65_535)))

    def respond(self, query: dns.message.Message) -> dns.message.Message:
        response = dns.message.make_response(query, recursion_available=True)
        response.flags |= dns.flags.AD
        if self.rcode is not None:
            response.set_rcode(self.rcode)
            return response
        name = query.question[0].name
        while alias := self.records.get((name, dns.rdatatype.CNAME)):
            response.answer.append(alias)
            name = alias[0].target
        if rrset := self.records.get((name, query.question[0].rdtype)):
            response.answer.append(rrset)
            return response
        response.authority = _read(". SOA a.root. admin.root. 1 60 60 600 60")
        if not any(owner == name for owner, _ in self.records):
            response.set_rcode(dns.rcode.NXDOMAIN)
        return response


class Forwarder:
    """A node with the zone `corp.`, which forwards for `INSIDE` to two resolvers."""

    def __init__(self, node: Node, resolvers: list[ScriptedResolver]) -> None:
        self.node = node
        self.first, self.second = resolvers
        self.port = node.dns_address[1]

    async def create_zone(self, apex: str, text: str, **settings: Any) -> None:
        result = await self.node.proposer.propose(creation(apex, text, **settings))
        assert result.status is ZoneStatus.DONE

    async def ask(
        self, name: str, rrtype: str = "A", *, source: str = INSIDE, tcp: bool = False, **options: Any
    ) -> dns.message.Message:
        query = dns.message.make_query(name, rrtype, **{"use_edns": 0} | options)
        return await self.send(query, source=source, tcp=tcp)

    async def send(
        self, query: dns.message.Message, *, source: str = INSIDE, tcp: bool = False
    ) -> dns.message.Message:
        exchange = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
        return await exchange(query, INSIDE, timeout=SECONDS, port=self.port, source=source)


@asynccontextmanager
async def forwarder(
    folder: Path, *, trusted_proxies: tuple[str, ...] = (), **dns_settings: Any
) -> AsyncIterator[Forwarder]:
    async with AsyncExitStack() as stack:
        resolvers = [ScriptedResolver(), ScriptedResolver()]
        for resolver in resolvers:
            await resolver.start(stack)
        settings = {"forward_for": [INSIDE], "resolvers": [resolver.address for resolver in resolvers]}
        node = await stack.enter_async_context(
            real_node(folder, dns=settings | dns_settings, trusted_proxies=list(trusted_proxies))
        )
        result = Forwarder(node, resolvers)
        await result.create_zone("corp.", CORP_RECORDS)
        yield result


def summary(reply: dns.message.Message) -> str:
    """Return the response code, the flags other than QR and RD, and the data of the answer section."""
    flags = dns.flags.to_text(reply.flags & ~(dns.flags.QR | dns.flags.RD)).split()
    data = [item.to_text() for rrset in reply.answer for item in rrset]
    return " ".join([dns.rcode.to_text(reply.rcode()), *flags, *data])


def send_from_another_port(datagram: bytes, address: Any) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(datagram, address)


def waiting_slots_per_client(file_limit: int) -> int:
    route = UpstreamRoutes(Resolvers([]), file_limit).route(None)
    return sum(route.take_slot(INSIDE) for _ in range(2_000))
