"""The API for forwarding rules, for a node in this process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.node.api.calls import acting_on
from aspen.operations.forwards import ForwardDetails
from aspen.operations.zone_data import ForwardRule
from aspen.state.ports import Consistency
from aspen.zones.forwarding.admin import ForwardAdmin


class _ForwardingNode(Protocol):
    @property
    def node_id(self) -> int: ...

    @property
    def forward_admin(self) -> ForwardAdmin: ...


@runs_in_home_loop
class ForwardClient:
    """Manages the rules of conditional forwarding. It needs a real node.

    Invalid arguments raise `InputError`. An unknown or ambiguous rule raises a subclass of `ForwardError`,
    and a failure of the cluster raises a subclass of `ProposalError`.
    """

    def __init__(self, node: _ForwardingNode) -> None:
        self._home_loop = home_loop_of(node)
        self._admin = node.forward_admin
        self._node_id = node.node_id

    async def set_forward(self, suffix: str, servers: Sequence[str], *, view: str = "") -> ForwardDetails:
        """Forward a domain's names to `servers`, for a view or for all. The result may have `warnings`."""
        with acting_on(self._node_id):
            return await self._admin.put(suffix, servers, view)

    async def delete_forward(self, suffix: str, *, view: str | None = None) -> ForwardRule:
        """Delete a rule. If the domain has several, give its `view`, which is empty for all clients."""
        with acting_on(self._node_id):
            return await self._admin.delete(suffix, view)

    async def forwards(self, consistency: Consistency = Consistency.CONSISTENT) -> list[ForwardDetails]:
        """Return all rules, each with its `suffix`, `view`, `servers` and `warnings`."""
        await self._admin.proposer.barrier(consistency)
        return self._admin.all()
