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
    from aspen.dns.text.inspect import FormattedResponse

_TIMEOUT_S = 3.0
_TRIES = 2
_QUERY_ONLY_TYPES = {"ANY": 255, "IXFR": 251, "AXFR": 252}
_ROOT = b"\0"


def dig(
    nodes: Nodes,
    name: Annotated[str, argument("NAME", "The fully qualified name to look up.", parser=name_argument)],
    rrtype: Annotated[str, argument("TYPE", "Record type, such as A, TXT, ANY or TYPE65280.")] = "A",
    server: Annotated[str | None, option("HOST[:PORT]", "DNS server to query. [the node at --addr]")] = None,
    tcp: Annotated[bool, option("--tcp", "Use TCP instead of UDP.")] = False,
    short: Annotated[bool, option("--short", "Print only the data of the answer records.")] = False,
) -> None:
    """Send a DNS query to a node.

    Exits 3 if the name or type does not exist, and 1 if the server returns an error such as REFUSED.
    """
    address = nodes.call(_get_dns_address) if server is None else _resolve_server(server)
    qname = reverse_name(name) if rrtype.upper() == "PTR" else name
    reply = _query(address, qname, rrtype, tcp)
    if nodes.as_json:
        print_json(reply.as_json())
    elif short:
        for record in reply.sections["answer"]:
            _name, _ttl, _class, _type, data = record.split(" ", 4)
            print(printable(data))
    else:
        for line in reply.lines():
            print(printable(line))
    if reply.rcode not in ("NOERROR", "NXDOMAIN"):
        raise SystemExit(Exit.FAILED)
    if not reply.sections["answer"]:
        raise SystemExit(Exit.NOT_FOUND)


async def _get_dns_address(client: NodeCalls) -> tuple[str, int]:
    status = await client.status()
    if not status.get("dns"):
        raise ClientUnavailable(status=0, code="no_dns", reason="the node does not serve DNS")
    return client.base.host or "127.0.0.1", int(status["dns"]["port"])


def _resolve_server(server: str) -> tuple[str, int]:
    """Return the IP address and port of --server.

    Raises `ConfigError` if the value is malformed, and `ClientUnavailable` if its host doesn't resolve.
    """
    from aspen.config import parse_host_and_optional_port
    from aspen.dns.client import DNS_PORT

    host, port = parse_host_and_optional_port("--server", server, DNS_PORT)
    try:
        *_, sockaddr = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    except (socket.gaierror, UnicodeError) as error:
        reason = error.strerror if isinstance(error, socket.gaierror) else "not a valid host name"
        raise ClientUnavailable(status=0, code="unknown_host", reason=f"--server: {host}: {reason}") from None
    return str(sockaddr[0]), port


def _query(address: tuple[str, int], name: str, rrtype: str, tcp: bool) -> FormattedResponse:
    import secrets

    from aspen.dns.text.presentation import type_number
    from aspen.dns.text.tokens import parse_name
    from aspen.dns.wire.message import build_query

    qtype = _QUERY_ONLY_TYPES.get(rrtype.upper()) or type_number(rrtype)
    message_id = secrets.randbits(16)
    query = build_query(message_id, parse_name(name, _ROOT), qtype)
    if not tcp:
        reply = _query_udp(address, query, message_id)
        if not reply.truncated:
            return reply
    return _query_tcp(address, query)


def _query_udp(address: tuple[str, int], query: bytes, message_id: int) -> FormattedResponse:
    from aspen.dns.text.inspect import decode_response

    family, *_ = socket.getaddrinfo(*address, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_TIMEOUT_S)
        sock.connect(address)
        for _attempt in range(_TRIES):
            try:
                sock.send(query)
                reply = decode_response(sock.recv(65_535))
            except (TimeoutError, ConnectionError, DnsWireError):
                continue
            if reply.message_id == message_id:
                return reply
    reason = f"no DNS server answers at {address[0]} port {address[1]}"
    raise ClientUnavailable(status=0, code="unreachable", reason=reason)


def _query_tcp(address: tuple[str, int], query: bytes) -> FormattedResponse:
    from aspen.dns.text.inspect import decode_response

    try:
        # Over TCP, each message is preceded by its length in two bytes (RFC 1035 §4.2.2).
        with socket.create_connection(address, _TIMEOUT_S) as sock, sock.makefile("rb") as stream:
            sock.sendall(len(query).to_bytes(2, "big") + query)
            size = int.from_bytes(stream.read(2), "big")
            return decode_response(stream.read(size))
    except (TimeoutError, ConnectionError) as error:
        reason = f"no DNS server answers over TCP at {address[0]} port {address[1]}: {error}"
        raise ClientUnavailable(status=0, code="unreachable", reason=reason) from None
