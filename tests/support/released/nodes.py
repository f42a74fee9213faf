"""Real nodes of a release or of the current code, and the name server that they may contact.

Varied requests can name any primary, NOTIFY target or address to check, so the nodes run in a network
namespace that has nothing but a loopback interface.
"""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

from tests.support.e2e.clients import HOST
from tests.support.e2e.cluster import NodeProcess
from tests.support.lab.inside import inside
from tests.support.lab.lab import Lab
from tests.support.releases import Release

ADMIN_TOKEN = "an-admin-token-only-for-these-tests"
NAME_SERVER_PORT = 1053
NAME_SERVER = f"{HOST}:{NAME_SERVER_PORT}"
"""A server that transfers any zone, and refuses queries for anything but the SOA record."""


def node_of(release: Release | None, folder: Path, node_id: int = 1) -> NodeProcess:
    """Return a node that isn't started yet. It runs the current code if `release` is None."""
    node = NodeProcess(node_id, folder / f"{release or 'today'}-{node_id}")
    node.tree = release and release.tree()
    node.settings = {
        "ASPEN_ADMIN_TOKEN": ADMIN_TOKEN,
        "ASPEN_IROH_ENABLE_MDNS": "false",
        "ASPEN_DNS_SERVER_RESOLVERS": NAME_SERVER,
        "ASPEN_CHECK_LOCAL": "true",  # the checked server is the test's own
    }
    return node


@contextmanager
def isolated(folder: Path, *nodes: NodeProcess) -> Iterator[None]:
    """Run the nodes, `NAME_SERVER` and the body of the `with` statement in a new network namespace."""
    with closing(Lab(folder)) as lab, ExitStack() as stack:
        host = lab.host("isolated")
        for node in nodes:
            # A current node enters by itself, because the server that forks it must stay outside.
            node.enter = host.fork_entry
            with inside(host) if node.tree else nullcontext():
                stack.enter_context(node)
        stack.enter_context(inside(host))
        for kind, handler in (socketserver.UDPServer, _Datagram), (socketserver.TCPServer, _Stream):
            server = stack.enter_context(kind((HOST, NAME_SERVER_PORT), handler))
            threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
            stack.callback(server.shutdown)
        yield


def _respond(query: dns.message.Message) -> dns.message.Message:
    response = dns.message.make_response(query)
    response.flags |= dns.flags.AA
    apex, asked = query.question[0].name, query.question[0].rdtype
    soa = dns.rrset.from_text(apex, 60, "IN", "SOA", "ns.example. admin.example. 7 3600 600 86400 60")
    if asked == dns.rdatatype.SOA:
        response.answer = [soa]
    elif asked in (dns.rdatatype.AXFR, dns.rdatatype.IXFR):
        servers = dns.rrset.from_text(apex, 60, "IN", "NS", "ns.example.")
        catalog_version = dns.rrset.from_text(f"version.{apex}", 60, "IN", "TXT", "2")
        response.answer = [soa, servers, catalog_version, soa]
    else:
        response.set_rcode(dns.rcode.REFUSED)
    return response


class _Datagram(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        wire, sock = self.request
        sock.sendto(_respond(dns.message.from_wire(wire, question_only=True)).to_wire(), self.client_address)


class _Stream(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(EOFError, OSError):  # a health check only connects
            query, _ = dns.query.receive_tcp(self.request)
            dns.query.send_tcp(self.request, _respond(query))
