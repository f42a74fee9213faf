"""Validates the settings that say who may name a client: `proxy_from` and `dns_server.subnet_from`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Final

from aspen.config.forwarding import own_network_error
from aspen.config.values import short_repr

_LOCALHOST: Final = (ip_address("127.0.0.1"), ip_address("::1"))


def client_address_errors(proxy_from: Sequence[str], subnet_from: Sequence[str]) -> Iterator[str]:
    for setting, networks in (("proxy_from", proxy_from), ("dns_server.subnet_from", subnet_from)):
        for text in networks:
            if (error := own_network_error(text, "would let strangers choose their address")) is not None:
                yield f"{setting}: {short_repr(text)} {error}"


def proxy_warnings(proxy_from: Sequence[str], *, has_admin_listener: bool) -> Iterator[str]:
    """Yield the warnings about a `proxy_from` that has passed `client_address_errors`."""
    networks = [ip_network(text, strict=False) for text in proxy_from]
    includes_localhost = any(address in network for network in networks for address in _LOCALHOST)
    if includes_localhost and not has_admin_listener:
        yield (
            "proxy_from includes localhost, so commands on this machine can't reach http_addr: "
            'set admin_addr = "127.0.0.1:8081", or let the proxy connect from 127.0.0.2 and list only that'
        )
