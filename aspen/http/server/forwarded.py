"""Determines the client's address behind proxies, from `Forwarded` (RFC 7239) or `X-Forwarded-For`.

Any client can send these headers, so they are used only on connections from a trusted proxy. They are read
from right to left, and the first address that is not a trusted proxy is the client.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from socket import AF_INET, AF_INET6, inet_pton
from typing import Any, Final, cast

from multidict import MultiMapping

from aspen.base.limits import RATE_LIMIT_PEERS
from aspen.base.networks import NO_ADDRESS, Networks, ProxyPeer
from aspen.http.server.exchange import Request

Address = IPv4Address | IPv6Address

# The `for` parameter of a `Forwarded` element. Its value is a token or a quoted string (RFC 7239 §4).
_FOR: Final = re.compile(r'(?:^|;)\s*for\s*=\s*("(?:[^"\\]|\\.)*"|[^;,\s"]*)\s*(?=;|$)', re.IGNORECASE)
_PROXY_HEADER: Final = re.compile(r"(forwarded$|via$|x-real-ip$|x-forwarded-)[a-z]{0,8}", re.IGNORECASE)
"""Matches the start of a header name that a proxy adds. The length limit keeps the logged name short."""


def find_proxy_header(headers: MultiMapping[str]) -> re.Match[str] | None:
    """Return a match for the name of the first header that a proxy has added, or None if there is none."""
    for name in headers:
        if name[:1] in "FVXfvx" and (match := _PROXY_HEADER.match(name)):  # The first test is much faster.
            return match
    return None


class ClientAddressResolver:
    """Determines the IP address of a request's client. `trusted` lists the networks of trusted proxies."""

    def __init__(self, trusted: Networks = NO_ADDRESS) -> None:
        self._trusted = trusted

    def from_request(self, request: Request) -> str:
        """Return the client's IP address: the peer address, unless a trusted proxy reports another one."""
        host = request.exchange.host
        address = parse_address(host) if self._trusted else None
        if address is None or not self._trusts(address):
            return _unmap_ipv4(host)
        for hop in _hops(request.headers):
            hop_address = parse_address(hop)
            if hop_address is None:  # The hop is "unknown", obfuscated or malformed: use the proxy's address.
                break
            address = hop_address
            if not self._trusts(address):
                break
        return str(address)

    def socket_address(self, request: Request, *, expects_proxy: bool) -> tuple[Any, ...]:
        """Return the client for views and ACLs. It is a `ProxyPeer` if the address may be a proxy's.

        With `expects_proxy`, that also applies to a request without any header from a proxy. The type has no
        fixed length, because compiled code would turn a `ProxyPeer` into a plain tuple.
        """
        host = self.from_request(request)
        is_direct = not expects_proxy and find_proxy_header(request.headers) is None
        port = 0  # The client's port is unknown.
        if is_direct or self._names_client(request):
            return host, port
        peer: object = ProxyPeer(host, port)
        return cast("tuple[Any, ...]", peer)

    def _names_client(self, request: Request) -> bool:
        """Return True if the headers agree on the client, and only trusted proxies have written them."""
        headers = request.headers
        hops = [parse_address(hop) for hop in _hops(headers)]
        if "X-Forwarded-For" in headers and hops != [parse_address(hop) for hop in _listed_hops(headers)]:
            return False  # The proxy has written one header and passed on the other, which may be forged.
        if any(parse_address(text) not in hops for text in headers.getall("X-Real-IP", ())):
            return False  # The same applies to a proxy that writes only this header.
        *proxies, client = [parse_address(request.exchange.host), *hops]
        return client is not None and all(proxy is not None and self._trusts(proxy) for proxy in proxies)

    def _trusts(self, address: Address) -> bool:
        return address.packed in self._trusted


def _unmap_ipv4(host: str) -> str:
    """Convert an IPv4-mapped IPv6 address to IPv4. Other addresses are returned in their usual notation."""
    return str(parse_address(host) or host) if ":" in host else host


def _hops(headers: MultiMapping[str]) -> Iterator[str]:
    """Yield the addresses in the forwarding headers, nearest hop first."""
    forwarded = headers.getall("Forwarded", ())
    if forwarded:
        for element in reversed(_split_elements(", ".join(forwarded))):
            match = _FOR.search(element)
            yield match[1] if match is not None else "unknown"
    else:
        yield from _listed_hops(headers)


def _listed_hops(headers: MultiMapping[str]) -> Iterator[str]:
    """Return the addresses in `X-Forwarded-For`, nearest hop first."""
    listed = ",".join(headers.getall("X-Forwarded-For", ()))
    return reversed(listed.split(","))


def _split_elements(text: str) -> list[str]:
    """Split at commas outside quoted strings."""
    elements = []
    quoted = False
    start = 0
    for position, character in enumerate(text):
        if character == '"':
            quoted = not quoted
        elif character == "," and not quoted:
            elements.append(text[start:position])
            start = position + 1
    return [element.strip() for element in (*elements, text[start:])]


@lru_cache(RATE_LIMIT_PEERS)
def parse_address(text_untrusted: str) -> Address | None:
    """Parse an address that may be quoted, in brackets, or followed by a port."""
    text = text_untrusted.strip().strip('"').strip()
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    text = text.partition("%")[0]
    try:
        # `inet_pton` is several times faster than the parser of `ipaddress`.
        ip = ip_address(inet_pton(AF_INET6 if ":" in text else AF_INET, text))
    except OSError, ValueError:
        return None
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
        return ip.ipv4_mapped
    return ip
