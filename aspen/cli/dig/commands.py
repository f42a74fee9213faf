"""`aspen dig`: read the command line, and find the server to query."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Final

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, print_json, printable
from aspen.cli.dig.query_options import QueryOptions
from aspen.cli.failures import Exit
from aspen.errors import ClientUnavailable, InputError

if TYPE_CHECKING:
    from aspen.cli.dig.question import Question
    from aspen.cli.dig.transports import Server
    from aspen.client.calls import NodeCalls
    from aspen.dns.text.inspect import FormattedResponse

_STANDARD_PORTS: Final = {"dns": 53, "tls": 853, "https": 443, "http": 80}


def dig(
    nodes: Nodes,
    name: Annotated[
        str | None, argument("NAME", "The fully qualified name to look up, or an IP address.")
    ] = None,
    rrtype: Annotated[
        str | None, argument("TYPE", "Record type, such as A, TXT, ANY, AXFR or TYPE65280. [A]")
    ] = None,
    others: Annotated[
        list[str] | None, argument("@SERVER|+OPTION", "As in dig. The arguments may be in any order.")
    ] = None,
    server: Annotated[
        str | None, option("HOST[:PORT]", "DNS server to query, like @SERVER. [the node at --addr]")
    ] = None,
    port: Annotated[int | None, option("--port -p PORT", "Port to query.", min=1, max=65_535)] = None,
    reverse: Annotated[str | None, option("-x ADDRESS", "Look up the name of an IP address.")] = None,
    named_name: Annotated[str | None, option("-q NAME", "The name, if it could be taken for a type.")] = None,
    named_type: Annotated[str | None, option("--type -t TYPE", "The record type.")] = None,
    named_class: Annotated[str | None, option("-c CLASS", "The class, such as CH. [IN]")] = None,
    ipv4: Annotated[bool, option("-4", "Use only IPv4.")] = False,
    ipv6: Annotated[bool, option("-6", "Use only IPv6.")] = False,
    tcp: Annotated[bool, option("--tcp", "Use TCP instead of UDP.")] = False,
    short: Annotated[bool, option("--short", "Print only the data of the answer records.")] = False,
    as_address: Annotated[
        str | None,
        option("--as ADDRESS", "Show the answer for a client at this address. Uses the admin API."),
    ] = None,
    as_key: Annotated[
        str | None, option("--as-key KEY", "Like --as, for a client that signs with this TSIG key.")
    ] = None,
    explain: Annotated[
        bool,
        option("--explain", "With --as, print the steps to the answer even if comments are off."),
    ] = False,
) -> None:
    """Send a DNS query to a node.

    These query options work as in dig, and +noOPTION turns one off. Any other is an error.

    \b
    Query:      +recurse +dnssec +cdflag +adflag +edns +bufsize=N +nsid
    Transport:  +tcp +ignore +timeout=DURATION +tries=N +retry=N
                +tls +https[=PATH] +https-get +http-plain +http-plain-get
                +tls-ca[=FILE] +tls-hostname=NAME
    Output:     +short +all +comments +question +answer +authority +additional
                +stats +ttlid +class +split=N

    As in dig, a TLS certificate is verified only if one of the +tls-… options asks for it.

    Unlike dig, exits 3 if the name or type does not exist, and 1 if the server returns an error such as
    REFUSED.
    """
    from aspen.cli.dig.question import read_question

    words = [word for word in (name, rrtype, *(others or ())) if word is not None]
    options = QueryOptions(word for word in words if word.startswith("+"))
    if nodes.as_json and options.output_words:
        raise InputError(f"--json prints the whole response: remove {' '.join(options.output_words)}")
    if tcp:
        options.enabled.add("tcp")
    if short:
        options.shorten()
    if reverse is not None:
        if named_name is not None:
            raise InputError("-x and -q both give the name: use one of them")
        named_name = _reverse_argument(reverse)
    plain_words = [word for word in words if not (word.startswith("+") or _is_server(word))]
    question = read_question(plain_words, named_name, named_type, named_class, is_reverse=reverse is not None)
    if question.is_transfer and options.http:
        raise InputError("a zone can't be transferred over HTTP: use +tcp or +tls")

    hosts = [word.removeprefix("@") for word in words if _is_server(word)]
    if server is not None:
        hosts.append(server)
    if as_address is not None or as_key is not None:
        if hosts or port or ipv4 or ipv6:
            raise InputError("--as asks the admin API: select the node with --addr, not a DNS server or port")
        _query_as(nodes, question, options, as_address, as_key, explain=explain)
        return
    if explain:
        raise InputError("--explain needs a client to answer for: add --as ADDRESS or --as-key KEY")
    if hosts:
        host, port = _given_server(hosts, port, options)
    else:
        ip_version = 4 if ipv4 else 6 if ipv6 else None
        host, port = _node_server(nodes, port, options, ip_version)
    _query(nodes, _resolve(host, port, ipv4=ipv4, ipv6=ipv6), question, options)


def _query(nodes: Nodes, server: Server, question: Question, options: QueryOptions) -> None:
    """Send the query, print the response, and exit with the code for its status."""
    from aspen.cli.dig.output import format_response
    from aspen.cli.dig.question import build_message
    from aspen.cli.dig.transports import Exchange

    exchange = Exchange(server, build_message(question, options), options, is_transfer=question.is_transfer)
    started_s = time.monotonic()
    response = exchange.run()
    elapsed_ms = round((time.monotonic() - started_s) * 1_000)
    if options.uses_tls and not options.verifies_certificate:
        response.notes.append("the server's certificate was not verified: add +tls-ca")
    if nodes.as_json:
        print_json(response.as_json())
    else:
        sys.stdout.writelines(f"{line}\n" for line in format_response(response, options))
        if "stats" in options.enabled:
            print(f";; Query time: {elapsed_ms} msec")
            print(f";; SERVER: {server.address}#{server.port}({server.host}) ({exchange.transport})")
    _exit_for_status(nodes, response, options)


def _query_as(
    nodes: Nodes,
    question: Question,
    options: QueryOptions,
    address: str | None,
    key: str | None,
    *,
    explain: bool,
) -> None:
    """Like `_query`, for the response that another client would get."""
    from aspen.cli.dig.as_client import ask_as, describe_views, format_steps
    from aspen.cli.dig.output import format_response
    from aspen.dns.text.inspect import decode_response

    answer = ask_as(nodes, question, options, address, key)
    response = decode_response(answer.response)
    if explain and not answer.steps:
        raise InputError("this node can't explain its answers: upgrade it, or omit --explain")
    if nodes.as_json:
        steps = {"steps": answer.steps} if explain else {}
        print_json({**response.as_json(), "views": answer.views, **steps})
    else:
        has_comments = "comments" in options.enabled
        if has_comments:
            print(f";; {describe_views(answer)}")
        if explain or has_comments:
            sys.stdout.writelines(f"{line}\n" for line in format_steps(answer))
        sys.stdout.writelines(f"{line}\n" for line in format_response(response, options))
        if "stats" in options.enabled:
            print(f";; MSG SIZE  rcvd: {len(answer.response)}")
    _exit_for_status(nodes, response, options)


def _exit_for_status(nodes: Nodes, response: FormattedResponse, options: QueryOptions) -> None:
    if response.rcode not in ("NOERROR", "NXDOMAIN"):
        if "comments" not in options.enabled:
            nodes.note("; ".join([f"the server answered {response.rcode}", *map(printable, response.notes)]))
        raise SystemExit(Exit.FAILED)
    if not response.sections["answer"]:
        raise SystemExit(Exit.NOT_FOUND)


def _is_server(word: str) -> bool:
    """Report whether a word is `@SERVER`. The words `@` and `@.example.com` are names."""
    return word.startswith("@") and word != "@" and not word.startswith("@.")


def _reverse_argument(text: str) -> str:
    import ipaddress

    try:
        return ipaddress.ip_address(text).reverse_pointer
    except ValueError:
        raise InputError(f"-x needs an IPv4 or IPv6 address, not {text!r}") from None


def _protocol(options: QueryOptions) -> str:
    """Return the key of the query's transport in `_STANDARD_PORTS`."""
    if options.http:
        return "https" if options.uses_tls else "http"
    return "tls" if options.uses_tls else "dns"


def _given_server(hosts: Sequence[str], port: int | None, options: QueryOptions) -> tuple[str, int]:
    """Return the host and port of @SERVER or --server. Raises `ConfigError` or `InputError`."""
    from aspen.config import parse_host_and_optional_port

    if len(hosts) > 1:
        raise InputError(f"give one server, not {' and '.join(hosts)}")
    default_port = port or _STANDARD_PORTS[_protocol(options)]
    host, host_port = parse_host_and_optional_port("--server", hosts[0], default_port)
    if port not in (None, host_port):
        raise InputError(f"{hosts[0]} and -p {port} name different ports")
    return host, host_port


def _node_server(
    nodes: Nodes, port: int | None, options: QueryOptions, ip_version: int | None
) -> tuple[str, int]:
    """Return the host of the node at --addr, and its port for the query's transport.

    A node reports only its port for UDP and TCP. For the others, this assumes Aspen's defaults.
    """
    from aspen.client.calls import parse_url

    protocol = _protocol(options)
    if port is None and protocol == "dns":
        return nodes.call(lambda client: _get_dns_address(client, ip_version))
    from aspen.config.sections import DEFAULT_DOT_PORT, DEFAULT_HTTPS_PORT

    url = parse_url(nodes.addrs[0])
    ports = {**_STANDARD_PORTS, "tls": DEFAULT_DOT_PORT, "https": DEFAULT_HTTPS_PORT}
    ports[url.scheme] = url.port or _STANDARD_PORTS[url.scheme]
    return url.host, port or ports[protocol]


async def _get_dns_address(client: NodeCalls, ip_version: int | None) -> tuple[str, int]:
    """Return the address at which the client's node serves DNS."""
    from aspen.cli.dns_address import choose_dns_address

    dns = (await client.status()).get("dns")
    if not dns:
        raise ClientUnavailable(status=0, code="no_dns", reason="the node does not serve DNS")
    ip = None if ip_version else client.ip  # Of a name's addresses, this one is known to be up.
    return choose_dns_address(ip or client.base.host or "127.0.0.1", dns, ip_version)


def _resolve(host: str, port: int, *, ipv4: bool, ipv6: bool) -> Server:
    """Look up the server's address. Raises `ClientUnavailable` if it has none."""
    from aspen.cli.dig.transports import Server

    if ipv4 and ipv6:
        raise InputError("-4 and -6 exclude each other")
    family = socket.AF_UNSPEC
    if ipv4 or ipv6:
        family = socket.AF_INET if ipv4 else socket.AF_INET6
    try:
        *_, sockaddr = socket.getaddrinfo(host, port, family, socket.SOCK_DGRAM)[0]
    except (socket.gaierror, UnicodeError) as error:
        reason = error.strerror if isinstance(error, socket.gaierror) else "not a valid host name"
        raise ClientUnavailable(status=0, code="unknown_host", reason=f"server {host}: {reason}") from None
    return Server(host, str(sockaddr[0]), port)
