"""The API for views, for a node in this process. `ZoneClient` edits their variants."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.dns.zones.views import ViewDefinition
from aspen.node.api.calls import acting_on
from aspen.node.api.kv import Handle
from aspen.state.ports import Consistency
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.views import ViewAdmin, ViewChange
from aspen.zones.review.views import ReviewedViews


@runs_in_home_loop
class ViewClient:
    """Manages the views of split-horizon DNS. It needs a real node.

    Invalid arguments raise `InputError`. An unknown view, or a conflict with another view, raises a subclass
    of `ViewError`, and a failure of the cluster raises a subclass of `ProposalError`. For `publish`, see
    `ZoneClient`.
    """

    def __init__(self, node: Handle) -> None:
        self._home_loop = home_loop_of(node)
        self._node_id = node.control.member.node_id
        self._proposer = node.proposer
        changes = getattr(node, "zone_changes", None) or ZoneCommitter(node.proposer, node.zones)
        self._admin = ViewAdmin(changes, node.intermediaries)
        self._reviewed = ReviewedViews(self._admin, node.proposer, node.zones)

    async def set_view(
        self,
        name: str,
        *,
        networks: Sequence[str] | None = None,
        keys: Sequence[str] | None = None,
        secondaries: Sequence[str] | None = None,
        publish: bool = False,
    ) -> ViewChange:
        """Create a view, or replace the given lists of an existing one."""
        lists = {"networks": networks, "keys": keys, "secondaries": secondaries}
        given = {field: tuple(entries) for field, entries in lists.items() if entries is not None}
        with acting_on(self._node_id, publish=publish):
            return await self._reviewed.change(name, lambda old: msgspec.structs.replace(old, **given))

    async def delete_view(self, name: str, *, publish: bool = False) -> tuple[str, ...]:
        """Delete a view that nothing uses. That causes no warnings, so the result is empty."""
        with acting_on(self._node_id, publish=publish):
            await self._admin.delete(name)
        return ()

    async def views(self, consistency: Consistency = Consistency.CONSISTENT) -> dict[str, ViewDefinition]:
        """Return all views by name."""
        await self._proposer.barrier(consistency)
        return self._admin.all()
