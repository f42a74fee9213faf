"""A minimal DNS client for UDP and TCP (RFC 1035 §4.2, RFC 7766) and for HTTPS (RFC 8484).

A reply is accepted only if it is well-formed and matches the query's ID and question (RFC 5452 §9.1). The
client does no DNSSEC validation.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, Protocol

import aiohttp
from yarl import URL

from aspen.base import limits
from aspen.base.addresses import split_host_port
from aspen.base.bodies import read_body
from aspen.base.files import read_bounded
from aspen.base.happy_eyeballs import DIAL_NEXT_S, interleave_families
from aspen.config.values import is_address
from aspen.dns.exchange import Server, TcpSession, udp_exchange, udp_socket
from aspen.dns.silence import SILENT_OVER_TCP, SILENT_OVER_UDP
from aspen.dns.wire.message import (
    FLAG_RD,
    FLAG_TC,
    FLAGS_OFFSET,
    RCODE_MASK,
    RCODE_OFFSET,
    Rcode,
    build_query,
    matches_query,
    validate_message,
)
from aspen.errors import ConfigError, DnsWireError, NetworkError

RESOLV_CONF: Final = Path("/etc/resolv.conf")
DNS_PORT: Final = 53
REFUSED: Final = "dns_refused"
"""The `NetworkError` code for a reply with an error response code."""
_HEADERS: Final = dict.fromkeys(("Content-Type", "Accept"), "application/dns-message")


class DnsClient(Protocol):
    """A client that sends queries to an upstream DNS server."""

    @property
    def host(self) -> str: ...

    async def query(self, name: bytes, rrtype: int) -> bytes:
        """Query a name in wire format, and return the validated NOERROR or NXDOMAIN reply.

        Raises `NetworkError`.
        """
        ...

    async def close(self) -> None: ...


class PlainDns:
    """Queries each server in turn over UDP, and falls back to TCP if the reply is truncated.

    A server's turn ends when it fails, or after `DNS_UPSTREAM_NEXT_MS`, but a late reply still counts.
    """

    def __init__(self, servers: Sequence[Server] = (), *, tcp_only: bool = False) -> None:
        """If `servers` is empty, every query uses the servers currently listed in `/etc/resolv.conf`.

        `tcp_only` protects against replies that are forged by someone who can't see the query.
        """
        self._tcp_only = tcp_only
        self._silent = SILENT_OVER_TCP if tcp_only else SILENT_OVER_UDP
        self.use_servers(servers)

    def use_servers(self, servers: Sequence[Server]) -> None:
        self._servers = tuple(servers)
        self.host = servers[0][0] if servers else ""

    async def query(self, name: bytes, rrtype: int, *, dnssec: bool = False) -> bytes:
        """`dnssec` asks for signatures, and for data that fails validation too (the DO and CD bits)."""
        servers: Sequence[Server] = self._servers or await asyncio.to_thread(system_servers)
        if not servers:
            raise NetworkError("dns_unreachable", "no DNS server is configured")
        for _ in range(limits.DNS_QUERY_ATTEMPTS - 1):
            with suppress(NetworkError):
                return await self._ask_in_turn(servers, name, rrtype, dnssec)
        return await self._ask_in_turn(servers, name, rrtype, dnssec)

    async def _ask_in_turn(self, servers: Sequence[Server], name: bytes, rrtype: int, dnssec: bool) -> bytes:
        return await _first_reply(
            lambda server: self._ask(server, name, rrtype, dnssec),
            self._silent.put_last(servers),
            turn_s=limits.DNS_UPSTREAM_NEXT_MS / 1_000,
            on_silence=self._silent.add,
        )

    async def _ask(self, server: Server, name: bytes, rrtype: int, dnssec: bool) -> bytes:
        try:
            reply = await _query_server(server, name, rrtype, tcp_only=self._tcp_only, dnssec=dnssec)
        except (TimeoutError, OSError, DnsWireError) as error:
            if isinstance(error, DnsWireError):
                self._silent.discard(server)
            code = REFUSED if isinstance(error, _ErrorResponse) else "dns_unreachable"
            raise NetworkError(code, f"{server[0]}:{server[1]}: {str(error) or 'timed out'}") from None
        self._silent.discard(server)
        return reply

    async def close(self) -> None:
        pass


class DohDns:
    """Queries a server over HTTPS, verifying its certificate as a web browser would."""

    def __init__(self, url: str) -> None:
        self._url = URL(url)
        self.host = self._url.host or ""
        self._session: aiohttp.ClientSession | None = None

    async def query(self, name: bytes, rrtype: int) -> bytes:
        query = build_query(0, name, rrtype, FLAG_RD)  # RFC 8484 §4.1 recommends the ID 0.
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=limits.DNS_QUERY_TIMEOUT_MS / 1_000)
            self._session = aiohttp.ClientSession(timeout=timeout)
        try:
            async with self._session.post(
                self._url, data=query, headers=_HEADERS, allow_redirects=False
            ) as response:
                if response.status != 200:
                    raise NetworkError(
                        "dns_unreachable", f"{self._url} returned HTTP status {response.status}"
                    )
                reply = await read_body(response, limits.DNS_TCP_MESSAGE_BYTES)
            if len(reply) > limits.DNS_TCP_MESSAGE_BYTES:
                raise DnsWireError("the response body is too long for a DNS message")
            return _validate_reply(query, reply)
        except (TimeoutError, aiohttp.ClientError, OSError, DnsWireError) as error:
            reason = f"{self._url}: {str(error) or 'timed out'}"
            code = REFUSED if isinstance(error, _ErrorResponse) else "dns_unreachable"
            raise NetworkError(code, reason) from None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


class _ErrorResponse(DnsWireError):
    """The server replied with an error response code."""


def system_servers() -> list[Server]:
    """Return the servers from the `nameserver` lines of resolv.conf(5)."""
    try:
        lines = read_bounded(RESOLV_CONF, limits.CONFIG_FILE_BYTES).decode("utf-8", "replace").splitlines()
    except OSError:
        return []
    entries = (line.split() for line in lines)
    return [(fields[1], DNS_PORT) for fields in entries if len(fields) > 1 and fields[0] == "nameserver"]


def parse_server(text: str) -> Server:
    """Parse an address such as `192.0.2.1`, `192.0.2.1:5300`, `[2001:db8::1]:53` or `ns.example`.

    Raises `ConfigError` if it is invalid.
    """
    server = split_host_port(text, DNS_PORT)
    if server is None:
        raise ConfigError(f"not a valid DNS server address: {text!r} (expected something like 192.0.2.1:53)")
    return server


async def _query_server(server: Server, name: bytes, rrtype: int, *, tcp_only: bool, dnssec: bool) -> bytes:
    query = build_query(
        secrets.randbits(16), name, rrtype, FLAG_RD, dnssec_ok=dnssec, checking_disabled=dnssec
    )
    async with asyncio.timeout(limits.DNS_QUERY_TIMEOUT_MS / 1_000):
        reply = None if tcp_only else await _race_addresses(_query_udp_address, server, query)
        if reply is None or reply[FLAGS_OFFSET] & FLAG_TC:
            reply = await query_tcp(server, query)
    return _validate_reply(query, reply)


def _validate_reply(query: bytes, reply_untrusted: bytes) -> bytes:
    """Return the reply if it is a valid NOERROR or NXDOMAIN response, or raise `DnsWireError`."""
    if not matches_query(reply_untrusted, query):
        raise DnsWireError("the reply doesn't match the query")
    validate_message(reply_untrusted)
    rcode = reply_untrusted[RCODE_OFFSET] & RCODE_MASK
    if rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        name = next((known.name for known in Rcode if known == rcode), f"RCODE {rcode}")
        raise _ErrorResponse(f"the server returned {name}")
    return reply_untrusted


async def _race_addresses(
    exchange: Callable[[Server, bytes], Coroutine[Any, Any, bytes]], server: Server, query: bytes
) -> bytes:
    """Return the first reply from any of the server's addresses, using Happy Eyeballs (RFC 8305)."""
    address_infos = await asyncio.get_running_loop().getaddrinfo(*server, type=socket.SOCK_DGRAM)
    addresses = interleave_families([address for _, _, _, _, address in address_infos])
    servers = [(host, port) for host, port, *_ in addresses]
    return await _first_reply(lambda address: exchange(address, query), servers, turn_s=DIAL_NEXT_S)


async def _first_reply(
    ask: Callable[[Server], Coroutine[Any, Any, bytes]],
    servers: Sequence[Server],
    *,
    turn_s: float,
    on_silence: Callable[[Server], None] | None = None,
) -> bytes:
    """Ask the servers in order, and return the first reply.

    The next server is tried when the latest attempt fails or has been running for `turn_s`, which is reported
    to `on_silence`. Earlier attempts keep running. If all of them fail, the error of the last one is raised.
    """
    loop = asyncio.get_running_loop()
    untried = list(servers)
    attempts: list[asyncio.Task[bytes]] = []
    running: set[asyncio.Task[bytes]] = set()
    next_start = loop.time()
    try:
        while untried or running:
            if untried and (not attempts or attempts[-1].done() or loop.time() >= next_start):
                if on_silence is not None and attempts and not attempts[-1].done():
                    on_silence(servers[len(attempts) - 1])
                attempt = asyncio.create_task(ask(untried.pop(0)))
                attempts.append(attempt)
                running.add(attempt)
                next_start = loop.time() + turn_s
            timeout_s = next_start - loop.time() if untried else None
            done, running = await asyncio.wait(
                running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                if attempt.exception() is None:
                    return attempt.result()
        return attempts[-1].result()  # Every attempt has failed, so this raises.
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


async def _query_udp_address(server: Server, query: bytes) -> bytes:
    with udp_socket(server) as sock:
        return await udp_exchange(sock, query)


async def query_tcp(server: Server, query: bytes) -> bytes:
    """Send a query over a new connection, and return the raw reply. Raises `OSError`."""
    host, _ = server
    if is_address(host):
        return await _query_tcp_address(server, query)
    return await _race_addresses(_query_tcp_address, server, query)  # uvloop has no `happy_eyeballs_delay`.


async def _query_tcp_address(server: Server, query: bytes) -> bytes:
    with closing(await TcpSession.open(server)) as session:
        session.send(query)
        return await session.receive()
