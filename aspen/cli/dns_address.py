"""Chooses the address at which to send DNS queries to a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aspen.base.addresses import split_host_port
from aspen.config.values import is_loopback

if TYPE_CHECKING:
    from aspen.client.responses import DnsStatus

_WILDCARD_HOSTS: Final = ("0.0.0.0", "::")  # noqa: S104 -- only used for comparisons


def choose_dns_address(api_host: str, dns: DnsStatus, ip_version: int | None = None) -> tuple[str, int]:
    """Return a DNS address of the node whose HTTP API is at `api_host`, if possible one of `ip_version`.

    A node on this machine often has its admin routes on loopback, and DNS on other addresses. The addresses
    that a remote node has bound may be behind a NAT, so the host of its URL is the better choice.
    """
    bound = filter(None, map(split_host_port, dns["addresses"]))
    preferred = ((host, port) for host, port in bound if ip_version == (6 if ":" in host else 4))
    host, port = next(preferred, (dns["host"], dns["port"]))
    if host in _WILDCARD_HOSTS or not is_loopback(api_host):
        return api_host, port
    return host, port
