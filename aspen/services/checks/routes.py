"""HTTP handlers of health-checked addresses, under `/v1/checks`. Only administrators may use them."""

from __future__ import annotations

from dataclasses import dataclass

from aspen.http.server.request import unquote_text
from aspen.http.server.routing import Call, Router
from aspen.http.server.stall_guard import StallGuard
from aspen.operations import checks as operations
from aspen.operations.checks import CheckConfig, CheckList, CheckRemoved, CheckStatus, CheckWritten
from aspen.services.checks.admin import CheckAdmin


@dataclass
class CheckRoutes:
    admin: CheckAdmin
    stall_guard: StallGuard

    def add_routes(self, router: Router) -> None:
        router.add(
            {operations.LIST: self.list_checks, operations.SHOW: self.show},
            {operations.SERVICE: unquote_text},
        )
        router.add(
            {operations.PUT: self.put, operations.REMOVE: self.remove}, {operations.SERVICE: unquote_text}
        )

    async def list_checks(self, call: Call) -> CheckList:
        await call.wait_for_consistency(self.admin.proposer)
        return self.admin.summaries()

    async def show(self, call: Call, service: str) -> CheckStatus:
        await call.wait_for_consistency(self.admin.proposer)
        async with self.stall_guard.long_poll(call):
            return await self.admin.status(service, call.query.get("wait_ms", 0))

    async def put(self, call: Call, service: str, config: CheckConfig) -> CheckWritten:
        return await self.admin.put(service, config, dry_run=call.query.get("dry_run", False))

    async def remove(self, call: Call, service: str) -> CheckRemoved:
        return await self.admin.remove(service, dry_run=call.query.get("dry_run", False))
