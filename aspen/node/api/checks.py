"""The API for health-checked addresses, for a node in this process."""

from __future__ import annotations

from typing import Protocol

from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.node.api.calls import acting_on
from aspen.operations.checks import CheckConfig, CheckList, CheckRemoved, CheckStatus, CheckWritten
from aspen.services.checks.admin import CheckAdmin
from aspen.state.ports import Consistency


class _CheckingNode(Protocol):
    @property
    def node_id(self) -> int: ...

    @property
    def check_admin(self) -> CheckAdmin: ...


@runs_in_home_loop
class CheckClient:
    """Manages health-checked addresses. It needs a real node, because a deterministic one can't run probes.

    Invalid arguments raise `InputError`. An unknown service, or a conflict with a registered instance, raises
    a subclass of `CheckError`, and a failure of the cluster raises a subclass of `ProposalError`.
    """

    def __init__(self, node: _CheckingNode) -> None:
        self._home_loop = home_loop_of(node)
        self._admin = node.check_admin
        self._node_id = node.node_id

    async def check(self, service: str, config: CheckConfig, *, dry_run: bool = False) -> CheckWritten:
        """Have the voters check a list of addresses, and serve those that pass as instances of `service`.

        This replaces the service's previous list, and returns before the first probe.
        """
        with acting_on(self._node_id):
            return await self._admin.put(service, config, dry_run=dry_run)

    async def uncheck(self, service: str, *, dry_run: bool = False) -> CheckRemoved:
        """Stop checking a service's addresses, and remove them."""
        with acting_on(self._node_id):
            return await self._admin.remove(service, dry_run=dry_run)

    async def check_status(
        self, service: str, *, wait_ms: int = 0, consistency: Consistency = Consistency.CONSISTENT
    ) -> CheckStatus:
        """Return the state of a service's addresses, after waiting up to `wait_ms` for it to be `settled`."""
        await self._admin.proposer.barrier(consistency)
        return await self._admin.status(service, wait_ms)

    async def list_checks(self, consistency: Consistency = Consistency.CONSISTENT) -> CheckList:
        """Return a summary of each service that has checked addresses."""
        await self._admin.proposer.barrier(consistency)
        return self._admin.summaries()
