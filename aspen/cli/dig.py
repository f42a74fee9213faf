"""`aspen dig`: send a DNS query to a node."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Annotated

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, print_json, printable
from aspen.cli.failures import Exit
from aspen.cli.names import name_argument, reverse_name
from aspen.errors import ClientUnavailable, DnsWireError

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls
    from aspen.dns.text.inspect import ShownReply

_WAIT_S = 3.0
_TRIES = 2


def dig(
    nodes: Nodes,
    name: Annotated[str, argument("NAME", "The whole name.", parser=name_argument)],
    rrtype: Annotated[str, argument("TYPE", "A, TXT, ANY, TYPE65280, …")] = "A",
    server: Annotated[
        str | None, option("HOST[:PORT]", "The DNS server to ask; by default the node at --addr.")
    ] = None,
    tcp: Annotated[bool, option("--tcp", "Use TCP instead of UDP.")] = False,
    short: Annotated[bool, option("--short", "Print only the data of the answers.")] = False,
) -> None:
    """Send a DNS query to a node. Exits 3 if there is no such name or type, 1 if the server refuses."""
    where = nodes.ask(_dns_of) if server is None else _place(server)
    asked = reverse_name(name) if rrtype.upper() == "PTR" else name
    reply = _ask(where, asked, rrtype, tcp)
    if nodes.as_json:
        print_json(reply.as_json())
    elif short:
        for record in reply.sections["answer"]:
            print(printable(record.split(" ", 4)[4]))
    else:
        for line in reply.lines():
            print(printable(line))
    if reply.rcode not in ("NOERROR", "NXDOMAIN"):
        raise SystemExit(Exit.FAILED)
    if not reply.sections["answer"]:
        raise SystemExit(Exit.NOT_FOUND)


async def _dns_of(client: NodeCalls) -> tuple[str, int]:
    status = await client.status()
    if not status.get("dns"):
        raise ClientUnavailable(0, "no_dns", "the node does not serve DNS")
    return client.base.host or "127.0.0.1", int(status["dns"]["port"])


def _place(server: str) -> tuple[str, int]:
    """The server's address. Raises `ConfigError`, and `ClientUnavailable` for an unknown host name."""
    from aspen.config import parse_place
    from aspen.dns.client import DNS_PORT

    host, port = parse_place("--server", server, DNS_PORT)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0][4]
    except (socket.gaierror, UnicodeError) as error:
        why = error.strerror if isinstance(error, socket.gaierror) else "not the name of a host"
        raise ClientUnavailable(0, "unknown_host", f"--server: {host}: {why}") from None
    return str(found[0]), port


def _ask(where: tuple[str, int], name: str, rrtype: str, tcp: bool) -> ShownReply:
    import secrets

    from aspen.dns.text.presentation import type_number
    from aspen.dns.text.tokens import parse_name
    from aspen.dns.wire.message import build_query

    qtype = {"ANY": 255, "IXFR": 251, "AXFR": 252}.get(rrtype.upper()) or type_number(rrtype)
    message_id = secrets.randbits(16)
    query = build_query(message_id, parse_name(name, b"\0"), qtype)
    if not tcp and not (reply := _by_datagram(where, query, message_id)).truncated:
        return reply
    return _by_stream(where, query)


def _by_datagram(where: tuple[str, int], query: bytes, message_id: int) -> ShownReply:
    from aspen.dns.text.inspect import read_reply

    family = socket.getaddrinfo(*where, type=socket.SOCK_DGRAM)[0][0]
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_WAIT_S)
        sock.connect(where)
        for _ in range(_TRIES):
            try:
                sock.send(query)
                reply = read_reply(sock.recv(65_535))
            except (TimeoutError, ConnectionError, DnsWireError):
                continue
            if reply.message_id == message_id:
                return reply
    raise ClientUnavailable(0, "unreachable", f"no DNS server answers at {where[0]} port {where[1]}")


def _by_stream(where: tuple[str, int], query: bytes) -> ShownReply:
    from aspen.dns.text.inspect import read_reply

    try:
        with socket.create_connection(where, _WAIT_S) as sock, sock.makefile("rb") as stream:
            sock.sendall(len(query).to_bytes(2, "big") + query)
            size = int.from_bytes(stream.read(2), "big")
            return read_reply(stream.read(size))
    except (TimeoutError, ConnectionError) as error:
        reason = f"no DNS server answers by TCP at {where[0]} port {where[1]}: {error}"
        raise ClientUnavailable(0, "unreachable", reason) from None
