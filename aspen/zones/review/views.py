"""Changes views, and reports how that affects the zones."""

from __future__ import annotations

from collections.abc import Callable

from aspen.dns.zones.views import ViewDefinition
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.views import ViewAdmin, ViewChange
from aspen.zones.review.change import Review, as_view_warnings
from aspen.zones.review.subject import ADMINISTRATOR, Reader


class ReviewedViews:
    def __init__(self, admin: ViewAdmin, proposer: Proposer, zones: LmdbZones) -> None:
        self._admin = admin
        self._proposer = proposer
        self._zones = zones

    async def change(
        self, name: str, edit: Callable[[ViewDefinition], ViewDefinition], reader: Reader = ADMINISTRATOR
    ) -> ViewChange:
        await self._proposer.barrier(Consistency.CONSISTENT)
        async with Review(self._zones, reader).of_views() as findings:
            change = await self._admin.change(name, edit)
        return change._replace(warnings=(*change.warnings, *as_view_warnings(findings)))
