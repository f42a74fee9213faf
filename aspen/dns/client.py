"""A DNS client for other servers: over UDP and TCP (RFC 1035 §4.2, RFC 7766), or HTTPS (RFC 8484).

A reply is accepted only if it is a valid message and repeats the question (RFC 5452 §9.1). Its data isn't
verified.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from asyncio.staggered import staggered_race
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import aiohttp
from yarl import URL

from aspen import limits
from aspen.base.files import read_bounded
from aspen.base.happy_eyeballs import DIAL_NEXT_S, alternating
from aspen.dns.wire.message import FLAG_QR, FLAG_RD, FLAG_TC, Rcode, build_query, validate_message
from aspen.dns.wire.name import HEADER_BYTES
from aspen.errors import ConfigError, DnsWireError, NetworkError

RESOLV_CONF: Final = Path("/etc/resolv.conf")
DNS_PORT: Final = 53
REFUSED: Final = "dns_refused"
"""The code of a `NetworkError` if the server answers with an error."""
_HEADERS: Final = dict.fromkeys(("Content-Type", "Accept"), "application/dns-message")

Server = tuple[str, int]


class DnsClient(Protocol):
    """A DNS server that can be queried."""

    @property
    def host(self) -> str: ...

    async def ask(self, name: bytes, rrtype: int) -> bytes:
        """A valid answer (NXDOMAIN is one) to a question for a wire name. Raises `NetworkError`."""
        ...

    async def close(self) -> None: ...


class PlainDns:
    """Queries servers one after the other, over UDP, and over TCP if the answer doesn't fit."""

    def __init__(self, servers: Sequence[Server] = ()) -> None:
        """Without `servers`, those of `/etc/resolv.conf` are used. It is read for each query."""
        self._servers = tuple(servers)
        self.host = servers[0][0] if servers else ""

    async def ask(self, name: bytes, rrtype: int) -> bytes:
        reason, code = "no DNS server is known", "dns_unreachable"
        servers: Sequence[Server] = self._servers or await asyncio.to_thread(system_servers)
        for _ in range(limits.DNS_ASK_TRIES):
            for server in servers:
                try:
                    return await _ask_one(server, name, rrtype)
                except (TimeoutError, OSError, DnsWireError) as error:
                    reason = f"{server[0]}:{server[1]}: {str(error) or 'no answer in time'}"
                    code = REFUSED if isinstance(error, _ErrorAnswer) else "dns_unreachable"
        raise NetworkError(code, reason)

    async def close(self) -> None:
        pass


class DohDns:
    """Queries a server over HTTPS. Its certificate is verified as for web sites."""

    def __init__(self, url: str) -> None:
        self._url = URL(url)
        self.host = self._url.host or ""
        self._session: aiohttp.ClientSession | None = None

    async def ask(self, name: bytes, rrtype: int) -> bytes:
        query = build_query(0, name, rrtype, FLAG_RD)  # id 0: RFC 8484 §4.1
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=limits.DNS_ASK_MS / 1_000)
            self._session = aiohttp.ClientSession(timeout=timeout)
        try:
            async with self._session.post(
                self._url, data=query, headers=_HEADERS, allow_redirects=False
            ) as response:
                if response.status != 200:
                    raise NetworkError("dns_unreachable", f"{self._url} answers {response.status}")
                reply = await _bounded(response.content)
            return _checked(query, reply)
        except (TimeoutError, aiohttp.ClientError, OSError, DnsWireError) as error:
            reason = f"{self._url}: {str(error) or 'no answer in time'}"
            raise NetworkError("dns_unreachable", reason) from None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


class _ErrorAnswer(DnsWireError):
    """The server answers with an error."""


def system_servers() -> list[Server]:
    """The `nameserver` lines of resolv.conf(5)."""
    try:
        lines = read_bounded(RESOLV_CONF, limits.CONFIG_FILE_BYTES).decode("utf-8", "replace").splitlines()
    except OSError:
        return []
    words = (line.split() for line in lines)
    return [(each[1], DNS_PORT) for each in words if len(each) > 1 and each[0] == "nameserver"]


def parse_server(text: str) -> Server:
    """`192.0.2.1`, `192.0.2.1:5300`, `[2001:db8::1]:53`, `ns.example`. Raises `ConfigError`."""
    host, colon, port = text.rpartition(":")
    if text.count(":") > 1 and not text.startswith("["):
        host, colon, port = text, "", ""  # an IPv6 address without a port
    if not colon or text.endswith("]"):
        host, port = text, str(DNS_PORT)
    host = host.removeprefix("[").removesuffix("]")
    if not (host and port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65_536):
        raise ConfigError(f"not the address of a DNS server: {text!r} (as in 192.0.2.1:53)")
    return host, int(port)


async def _ask_one(server: Server, name: bytes, rrtype: int) -> bytes:
    query = build_query(secrets.randbits(16), name, rrtype, FLAG_RD)
    async with asyncio.timeout(limits.DNS_ASK_MS / 1_000):
        reply = await _by_udp(server, query)
        if reply[2] & FLAG_TC:
            reply = await _by_tcp(server, query)
    return _checked(query, reply)


def _checked(query: bytes, reply_untrusted: bytes) -> bytes:
    """Raises `DnsWireError`."""
    if not _answers(query, reply_untrusted):
        raise DnsWireError("not an answer to the query")
    validate_message(reply_untrusted)
    rcode = reply_untrusted[3] & 0x0F
    if rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        raise _ErrorAnswer(f"the server answers with RCODE {rcode}")
    return reply_untrusted


def _answers(query: bytes, reply: bytes) -> bool:
    """Whether a message answers the query: its id, a response, its question (RFC 5452 §9.1)."""
    end = query.index(b"\0", HEADER_BYTES) + 5
    return (
        len(reply) >= end
        and reply[:2] == query[:2]
        and bool(reply[2] & FLAG_QR)
        and reply[HEADER_BYTES:end].lower() == query[HEADER_BYTES:end].lower()
    )


async def _by_udp(server: Server, query: bytes) -> bytes:
    """The first answer from any address of the server."""
    found = await asyncio.get_running_loop().getaddrinfo(*server, type=socket.SOCK_DGRAM)
    addresses = alternating([each[4] for each in found])
    asked = [partial(_from_one, address[:2], query) for address in addresses]
    answer: bytes | None
    answer, _, failures = await staggered_race(asked, DIAL_NEXT_S)
    if answer is None:
        raise failures[-1] or TimeoutError
    return answer


async def _from_one(server: Server, query: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, server)
        await loop.sock_sendall(sock, query)
        while True:
            reply = await loop.sock_recv(sock, limits.DNS_TCP_MESSAGE_BYTES)
            if _answers(query, reply):
                return reply
            await asyncio.sleep(0)  # a flood of other datagrams must not hold the event loop


async def _by_tcp(server: Server, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*server, happy_eyeballs_delay=DIAL_NEXT_S)
    try:
        writer.write(len(query).to_bytes(2, "big") + query)
        length = int.from_bytes(await reader.readexactly(2), "big")
        return await reader.readexactly(length)
    except asyncio.IncompleteReadError:
        raise DnsWireError("the server ended the connection early") from None
    finally:
        writer.close()


async def _bounded(content: aiohttp.StreamReader) -> bytes:
    """Read a body of at most the size of a DNS message. Raises `DnsWireError`."""
    body = b""
    async for chunk in content.iter_any():
        body += chunk
        if len(body) > limits.DNS_TCP_MESSAGE_BYTES:
            raise DnsWireError("longer than a message can be")
    return body
