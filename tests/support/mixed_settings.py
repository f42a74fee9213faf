"""Members in this process, each with its own settings."""

from contextlib import AsyncExitStack
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from aspen.cluster.member_configs import describe_differences, member_config
from aspen.config.shared import shareable_name, with_values
from aspen.dns.wire.message import A
from aspen.dns.wire.name import name_from_text
from aspen.node import Node, bootstrap_node
from aspen.state.member_config import MemberConfig, MemberConfigs, Needs
from tests.support.real_node import COOKIE, config_of, real_node, settled

__all__ = ["MemberConfigs", "Members", "Needs", "describe_differences", "member", "stored_addresses"]


def member(**values: Any) -> MemberConfig:
    dotted = {shareable_name(name): value for name, value in values.items()}
    return member_config(with_values(config_of(Path()), dotted))


def stored_addresses(node: Node, apex: str) -> list[str]:
    name = name_from_text(apex)
    with node.zones.reading(name) as zone:
        rrset = zone and zone.node(name).get(A)
    return [str(ip_address(rdata)) for rdata in rrset.rdatas] if rrset else []


class Members(AsyncExitStack):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder

    async def first(self, **settings: Any) -> Node:
        return await self.enter_async_context(real_node(self._folder / "ns1", node_name="ns1", **settings))

    async def start(self, name: str, **settings: Any) -> Node:
        config = config_of(self._folder / name, node_name=name, **settings)
        return await self.enter_async_context(await bootstrap_node(config))

    async def second(self, first: Node, **settings: Any) -> Node:
        """Add a voter without a ticket, so that it inherits nothing."""
        node = await self.start("ns2", node_id=2, cookie=COOKIE, **settings)
        await first.control.add_learner(2, node.identity.endpoint_id, (node.quic_address,))
        await first.control.promote(2)
        await settled(first, node)
        return node
