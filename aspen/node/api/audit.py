"""The API for the audit log, for a node in this process."""

from __future__ import annotations

from typing import Protocol

from aspen.base import limits
from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.cluster.audit.reader import AuditFilter, AuditReader
from aspen.errors import InputError
from aspen.http.server.routing import Caller
from aspen.operations.audit import AuditEntry, AuditPage
from aspen.state.audit.actor import THIS_PROCESS
from aspen.state.ports import Consistency, Proposer
from aspen.state.store.environment import TableStore


class _AuditedNode(Protocol):
    @property
    def proposer(self) -> Proposer: ...

    @property
    def store(self) -> TableStore: ...


@runs_in_home_loop
class AuditClient:
    """Reads the audit log. It needs a real node, because a deterministic cluster keeps none."""

    def __init__(self, node: _AuditedNode) -> None:
        self._home_loop = home_loop_of(node)
        self._proposer = node.proposer
        self._reader = AuditReader(node.proposer, node.store)

    async def audit(
        self,
        *,
        by: str | None = None,
        zone: str | None = None,
        kind: str | None = None,
        source: str | None = None,
        since_ms: int | None = None,
        until_ms: int | None = None,
        text: str | None = None,
        before: int | None = None,
        limit: int = limits.AUDIT_PAGE_DEFAULT,
        consistency: Consistency = Consistency.CONSISTENT,
    ) -> AuditPage:
        """Return the newest `limit` entries that match all filters.

        To get older entries, pass the result's `next_before` as `before`. Raises `InputError` for an invalid
        filter.
        """
        if limit < 1:
            raise InputError("the limit must be at least 1")
        selection = AuditFilter(
            by=by, zone=zone, kind=kind, source=source, since_ms=since_ms, until_ms=until_ms, text=text
        )
        await self._proposer.barrier(consistency)
        entries: list[AuditEntry] = []
        while True:
            page = await self._reader.page(Caller(THIS_PROCESS.who), selection, before, limit - len(entries))
            entries += page.entries
            before = page.next_before
            if before is None or len(entries) == limit:
                return AuditPage(tuple(entries), before)
