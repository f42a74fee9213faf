"""Validates the settings for DNS forwarding: `dns_server.forward_for` and `dns_server.resolvers`."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from aspen.base import limits
from aspen.base.addresses import unmapped_ip
from aspen.base.networks import Networks, is_negated
from aspen.config.client_addresses import describe_networks, own_network_errors
from aspen.config.sections import DnsServerConfig
from aspen.config.values import is_address, parse_host_and_optional_port, short_repr
from aspen.errors import ConfigError

_DNS_PORT: Final = 53


def parse_resolver(text_untrusted: str) -> tuple[str, int]:
    """Parse an entry of `resolvers`. Raises `ConfigError`."""
    return parse_host_and_optional_port("dns_server.resolvers", text_untrusted, _DNS_PORT)


def forwarding_errors(dns: DnsServerConfig, listen: Sequence[tuple[str, int]]) -> Iterator[str]:
    """Yield the errors in both settings. `listen` has the addresses on which the node answers DNS queries."""
    yield from own_network_errors(
        "dns_server.forward_for", dns.forward_for, "would make this node an open resolver"
    )
    if dns.forward_for and not dns.resolvers:
        yield "dns_server.forward_for requires dns_server.resolvers: /etc/resolv.conf may name this node"
    if dns.forward_for and len(dns.resolvers) > limits.DNS_UPSTREAM_RESOLVERS:
        yield f"dns_server.resolvers: forwarding allows at most {limits.DNS_UPSTREAM_RESOLVERS} resolvers"
    for text in dns.resolvers:
        try:
            resolver = parse_resolver(text)
        except ConfigError as parse_error:
            yield str(parse_error)
            continue
        if dns.forward_for and (error := _resolver_error(resolver, listen)) is not None:
            yield f"dns_server.resolvers: {short_repr(text)} {error}"


def _resolver_error(resolver: tuple[str, int], listen: Sequence[tuple[str, int]]) -> str | None:
    host, _ = resolver
    if not is_address(host):
        return "must be an IP address for forwarding, because looking up a name may lead to this node"
    try:
        socket.getaddrinfo(*resolver, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
    except OSError, UnicodeError:
        return "is not a usable IP address: check the interface after the %"
    address = unmapped_ip(host)
    if address.is_unspecified or address.is_multicast:
        return "is not the address of a single host"
    if any(is_own_address(resolver, own) for own in listen):
        return "is this node's own DNS address, so forwarded queries would loop: name a recursive resolver"
    return None


def is_own_address(resolver: tuple[str, int], listen: tuple[str, int]) -> bool:
    """Return True if a query to `resolver` reaches a socket that this machine has bound to `listen`."""
    host, port = resolver
    listen_host, listen_port = listen
    if port != listen_port or not is_address(listen_host):
        return False
    address = unmapped_ip(host)
    bound = unmapped_ip(listen_host)
    if not bound.is_unspecified:
        return address == bound
    if address.version > bound.version:  # An IPv6 wildcard accepts IPv4 too, but not the other way round.
        return False
    return address.is_loopback or is_on_this_machine(address)


def is_on_this_machine(address: IPv4Address | IPv6Address) -> bool:
    """Return True if the kernel would reach an address from that same address. No packet is sent."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            if family == socket.AF_INET:
                # The kernel would otherwise reach a secondary address from its interface's primary one.
                probe.bind((str(address), 0))
            probe.connect((str(address), _DNS_PORT))
            source_host = probe.getsockname()[0]
    except OSError:
        return False
    return ip_address(source_host).packed == address.packed


def forwarding_warnings(dns: DnsServerConfig) -> Iterator[str]:
    """Yield the warnings about settings that have passed `forwarding_errors`."""
    if dns.forward_for and not dns.enable:
        yield "dns_server.forward_for has no effect: dns_server.enable is off"
    allowed = Networks(dns.query_acl)
    for network in dns.forward_for:
        if dns.query_acl and not is_negated(network) and not allowed.overlaps(Networks([network])):
            yield f"dns_server.forward_for: {network} has no effect, because query_acl refuses its queries"


def describe_forwarding(dns: DnsServerConfig) -> str:
    """Describe who may use forwarding, for the summary of a node's security."""
    if not dns.forward_for or not dns.enable:
        return "off"
    clients = describe_networks(dns.forward_for, " and ")
    return f"other names are forwarded for {clients}, to {' and '.join(dns.resolvers)}"
