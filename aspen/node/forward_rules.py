"""Lets operators manage the forwarding rules through a node. `aspen.node.upstream` follows them."""

from __future__ import annotations

from collections.abc import Callable

from aspen.base.addresses import split_host_port
from aspen.cluster.level import member_process
from aspen.config.forwarding import is_own_address
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.zones.forwarding.admin import ForwardAdmin
from aspen.zones.forwarding.routes import ForwardRoutes


class ForwardRules(Part):
    def __init__(
        self, node: NodeBase, dns: NodeDns | None, addresses_of: Callable[[bytes], tuple[Address, ...]]
    ) -> None:
        super().__init__(node)
        self._dns = dns
        self._addresses_of = addresses_of
        self.admin = ForwardAdmin(node.zone_changes, node.config.dns_server, self.is_member)

    def on_config_changed(self) -> None:
        self.admin.config = self.node.config.dns_server

    def routes(self, http: HttpServer) -> None:
        ForwardRoutes(self.admin).add_routes(http.router)

    def is_member(self, server: Address) -> bool:
        """Return True if this node or another member is known to answer DNS queries at an address."""
        if self._dns is not None and any(is_own_address(server, own) for own in self._dns.addresses):
            return True
        for member in self.node.consensus.roster.members:
            process = member_process(self.node.settings, member.node_id)
            addresses = map(split_host_port, (process.dns_address, *process.other_dns_addresses))
            for host, port in filter(None, addresses):
                hosts = [host]
                if host in ("0.0.0.0", "::"):  # noqa: S104 -- nothing is bound here
                    hosts = [known for known, _ in self._addresses_of(member.endpoint_id)]
                if any(is_own_address(server, (known, port)) for known in hosts):
                    return True
        return False
