"""Finds the addresses of a node's listeners, and describes who can reach them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.values import is_loopback

SocketAddresses = Mapping[str, Sequence[tuple[str, int]]]
"""The addresses of the sockets from systemd, by the name of their listener."""
ENCRYPTED_PROTOCOLS: Final = {"https": "HTTPS", "dot": "DoT", "doq": "DoQ"}


class ListenAddress(NamedTuple):
    name: str
    """One of `aspen.base.systemd.SOCKET_NAMES`."""
    host: str
    port: int

    @property
    def is_local(self) -> bool:
        return is_loopback(self.host)

    def __str__(self) -> str:
        address = f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
        protocol = ENCRYPTED_PROTOCOLS.get(self.name)
        return address if protocol is None else f"{address} ({protocol})"


class Listeners:
    def __init__(self, config: ClusterBootstrapConfig, sockets: SocketAddresses) -> None:
        self._addresses = {**_configured_addresses(config), **sockets}

    def named(self, *names: str) -> list[ListenAddress]:
        return [
            ListenAddress(name, host, port)
            for name in names
            for host, port in dict.fromkeys(self._addresses.get(name, ()))
        ]

    @property
    def public_routes(self) -> list[ListenAddress]:
        """The listeners that serve pkarr, DNS over HTTPS and the other public routes."""
        return self.named("http", "https", "admin")


def _configured_addresses(config: ClusterBootstrapConfig) -> SocketAddresses:
    addresses = {"http": config.http_addresses, "admin": config.admin_addresses}
    dns = config.dns_server
    if dns.enable:
        addresses["dns"] = config.dns_addresses
    if (https := dns.https_config) is not None:
        addresses["https"] = tuple((host, https.port) for host in config.https_hosts)
        if dns.enable and https.enable_dot:
            addresses["dot"] = tuple((host, https.dot_port) for host in config.encrypted_dns_hosts)
        if dns.enable and https.enable_doq:
            addresses["doq"] = tuple((host, https.doq_port) for host in config.encrypted_dns_hosts)
    return addresses


def describe_reach(addresses: Sequence[ListenAddress], remote_clients: str = "everybody at") -> str:
    """Describe who can reach some listeners, starting with those that are open to the network."""
    remote = join_addresses(address for address in addresses if not address.is_local)
    local = join_addresses(address for address in addresses if address.is_local)
    groups = {remote_clients: remote, "this machine at": local}
    return " and ".join(f"{clients} {listed}" for clients, listed in groups.items() if listed)


def join_addresses(addresses: Iterable[ListenAddress]) -> str:
    return " or ".join(map(str, addresses))
