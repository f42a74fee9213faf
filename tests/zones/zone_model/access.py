"""What the manual says about who answers a client: a private zone, a forwarding rule, or the resolver."""

from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from tests.zones.zone_model.model import Zone

OFFICE = "office.lan"
PROBED_NAME = f"ns1.{OFFICE}"
SUFFIXES = ("lan", PROBED_NAME)
"""The domains of forwarding rules: one above the zone and one within it."""
CLIENTS = ("127.1.0.7", "127.1.9.7", "127.1.9.9")
NETWORKS = {"red": ("127.1.0.0/16", "!127.1.9.0/24", "127.1.9.9"), "blue": ("127.1.9.0/24", "!127.1.9.9")}
QUERY_ACLS = ((), ("0.0.0.0/0", "::/0", "!127.1.9.0/24"), ("127.0.0.0/8", "!127.1.0.0/16", "127.1.9.7"))
FROM_ZONE = "192.0.2.53"
FROM_RESOLVER = "198.51.100.1"
FROM_RULE = "198.51.100.2"


def admits(entries: tuple[str, ...], client: str) -> bool:
    networks = {ip_network(entry.lstrip("!")): not entry.startswith("!") for entry in entries}
    matches = [network for network in networks if ip_address(client) in network]
    if not matches:
        return not any(networks.values())
    return networks[max(matches, key=lambda network: network.prefixlen)]


@dataclass
class Access:
    networks: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The networks of each view."""
    rules: set[tuple[str, str]] = field(default_factory=set)
    """The domain and the view of each forwarding rule."""

    def answer(self, office: Zone | None, client: str) -> str:
        """Return the address of `PROBED_NAME` that a client gets, or the response code."""
        views = {"", *(view for view, networks in self.networks.items() if admits(networks, client))}
        suffixes = {suffix for suffix, view in self.rules if view in views}
        if PROBED_NAME not in suffixes and office is not None and any(map(office.exists_in, views)):
            return FROM_ZONE if admits(office.query_acl, client) else "REFUSED"
        return FROM_RULE if suffixes else FROM_RESOLVER
