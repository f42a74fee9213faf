"""The settings that name one or more addresses to listen on or to advertise.

Each of them is a string, in which commas separate the addresses. A TOML file may use an array instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from itertools import combinations
from typing import Final

from aspen.base import limits
from aspen.base.addresses import describe_overlap, includes_host
from aspen.config.values import (
    is_address,
    is_loopback,
    parse_address,
    parse_host_and_optional_port,
    short_repr,
)
from aspen.errors import ConfigError
from aspen.identity import Address

# Maximum number of addresses in one setting, such as `host` or `http_addr`.
_LISTEN_ADDRESSES: Final = 16


LISTEN_SETTINGS: Final = frozenset(
    {
        "host",
        "advertise_addr",
        "http_addr",
        "admin_addr",
        "dns_server.host",
        "dns_server.http_addr",
        "dns_server.https_config.host",
    }
)
MAX_NAME_CHARS: Final = 253
HOST_NAME: Final = re.compile(r"([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?", re.ASCII)
"""Matches a host name. Its last label must not be numeric (RFC 1123 §2.1), which excludes `192.0.2.444`."""


def split_entries(text: str) -> tuple[str, ...]:
    # A single entry isn't stripped. A blank one would become the empty host, which means all addresses.
    return tuple(entry.strip() for entry in text.split(",")) if "," in text else (text,)


def parse_addresses(setting: str, text_untrusted: str) -> tuple[Address, ...]:
    """Parse a list of `host:port`. Raises `ConfigError`."""
    return tuple(parse_address(setting, entry) for entry in split_entries(text_untrusted))


def parse_advertised(text_untrusted: str, default_port: int) -> tuple[Address, ...]:
    """Parse `advertise_addr`. Raises `ConfigError`."""
    entries = split_entries(text_untrusted)
    if len(entries) > limits.ADDRESSES_PER_PEER:
        raise ConfigError(
            f"advertise_addr: at most {limits.ADDRESSES_PER_PEER} addresses are allowed, "
            f"but got {len(entries)}"
        )
    addresses = [parse_host_and_optional_port("advertise_addr", entry, default_port) for entry in entries]
    for host, _port in addresses:
        if not _can_be_dialed(host):
            raise ConfigError(
                f"advertise_addr: {short_repr(host)} is not an address or a host name "
                "that other nodes can dial"
            )
    return tuple(dict.fromkeys(addresses))


def _can_be_dialed(host: str) -> bool:
    if not is_address(host):
        return len(host) <= MAX_NAME_CHARS and HOST_NAME.fullmatch(host) is not None
    address = ip_address(host)
    needs_interface = address.version == 6 and address.is_link_local
    return not (address.is_unspecified or address.is_multicast or needs_interface)


def is_loopback_only(addresses: Iterable[Address]) -> bool:
    return all(is_loopback(host) for host, _port in addresses)


def advertised_address(addresses: Sequence[Address]) -> Address:
    """Choose the address to give to other machines: the first that isn't loopback, or else the first."""
    return next(((host, port) for host, port in addresses if not is_loopback(host)), addresses[0])


def distinct_hosts(addresses: Iterable[Address]) -> tuple[str, ...]:
    """Return the hosts of some addresses, without those that another of the hosts includes."""
    hosts: list[str] = []
    for host, _port in addresses:
        if not any(includes_host(kept, host) for kept in hosts):
            hosts = [*(kept for kept in hosts if not includes_host(host, kept)), host]
    return tuple(hosts)


def host_list_errors(setting: str, text_untrusted: str) -> Iterator[str]:
    """Check a list of hosts. A single host may be anything that the system's resolver accepts."""
    hosts = split_entries(text_untrusted)
    if len(hosts) == 1:
        return
    invalid = [host for host in hosts if not (is_address(host) or HOST_NAME.fullmatch(host))]
    for host in invalid:
        yield f"{setting}: {short_repr(host)} is not an IP address or a host name, without brackets or a port"
    if not invalid:
        yield from _list_errors(setting, [(host, None) for host in hosts])


def address_list_errors(setting: str, text_untrusted: str) -> Iterator[str]:
    try:
        yield from _list_errors(setting, parse_addresses(setting, text_untrusted))
    except ConfigError as error:
        yield str(error)


def _list_errors(setting: str, addresses: Sequence[tuple[str, int | None]]) -> Iterator[str]:
    """The ports are None if another setting has the port for all hosts."""
    if len(addresses) > _LISTEN_ADDRESSES:
        yield f"{setting}: at most {_LISTEN_ADDRESSES} addresses are allowed, but got {len(addresses)}"
        return
    for (host, port), (other_host, other_port) in combinations(addresses, 2):
        if port == other_port and port != 0 and (overlap := describe_overlap(host, other_host)):
            yield f"{setting}: {overlap}"
