"""Finds the services with a failing server, whether Aspen checks it or the server registers itself."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import lmdb

from aspen.base import limits
from aspen.base.tasks import Pace, Tasks
from aspen.cluster.health import codes
from aspen.cluster.health.report import Observation
from aspen.errors import KeyValueStoreError, StorageError
from aspen.operations import registry
from aspen.operations.checks import CHECK_OWNER
from aspen.operations.registry import ListedInstance
from aspen.services.routes import read_services
from aspen.state.kv.reader import LmdbKv

# After more changes to keys than this, a member reads all services, rather than those that have changed.
_PROBLEMS_FOLLOWED_CHANGES: Final = 2_000


class ServiceProblems:
    """Follows the registry, and reads only the services that have changed."""

    def __init__(self, reader: LmdbKv) -> None:
        self._by_service: dict[str, Observation] = {}
        self._reader = reader
        self._revision: int | None = None
        self._tasks = Tasks()
        self._refreshing: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.stop()

    async def catch_up(self) -> None:
        """If reading the registry takes long, return early and continue in the background."""
        revision = self._reader.revision()
        if revision != self._revision:
            if self._refreshing is None or self._refreshing.done():
                self._refreshing = self._tasks.start(self._try_refresh(revision))
            await asyncio.wait([self._refreshing], timeout=limits.PROBLEMS_REFRESH_WAIT_MS / 1_000)

    def observe(self) -> list[Observation]:
        """Return the problems as of the last `catch_up`."""
        return [self._by_service[service] for service in sorted(self._by_service)]

    async def _try_refresh(self, revision: int) -> None:
        # If the store is compacted or replaced meanwhile, the next call tries again.
        with suppress(KeyValueStoreError, StorageError, lmdb.Error):
            await self._refresh(revision)

    async def _refresh(self, revision: int) -> None:
        changed = self._changed_services(revision)
        if changed is None:
            self._by_service = await self._read(registry.PREFIX)
        else:
            async for [service] in Pace().batches(changed, 1):
                found = await self._read(registry.service_key(service))
                self._by_service.pop(service, None)
                self._by_service |= found
        self._revision = revision

    def _changed_services(self, revision: int) -> set[str] | None:
        """Return the services that have changed since the last refresh, or None if any may have."""
        if self._revision is None or not 0 <= revision - self._revision <= _PROBLEMS_FOLLOWED_CHANGES:
            return None
        try:
            batches, complete_through = self._reader.events(
                self._revision,
                lambda key: key.startswith(registry.PREFIX),
                _PROBLEMS_FOLLOWED_CHANGES,
                limits.KV_COMMAND_BYTES,
            )
        except KeyValueStoreError.Compacted:
            return None
        if complete_through < revision:
            return None
        paths = (event.entry.key.removeprefix(registry.PREFIX) for _, events in batches for event in events)
        return set(filter(registry.is_service, (path.decode("latin-1").partition("/")[0] for path in paths)))

    async def _read(self, prefix: bytes) -> dict[str, Observation]:
        _, services = await read_services(self._reader, prefix)
        found = {}
        async for [(service, instances)] in Pace().batches(services.items(), 1):
            if observation := _observe(service, instances.values()):
                found[service] = observation
        return found


def _observe(service: str, instances: Collection[ListedInstance]) -> Observation | None:
    summary = registry.summarize(service, instances)
    if not summary.failing:
        return None
    addresses = ", ".join(summary.failing[: limits.PROBLEM_EXAMPLES])
    if omitted := summary.failing[limits.PROBLEM_EXAMPLES :]:
        addresses += f" and {len(omitted):,} more"
    if summary.healthy:
        passing = "1 server" if summary.healthy == 1 else f"{summary.healthy:,} servers"
        code = codes.SERVICE_DEGRADED
        details = f"the check fails for {addresses}, with {passing} still passing"
    else:
        code = codes.SERVICE_DOWN
        details = f"the check fails for {addresses}, with no server passing"
    # The metrics already name the services that have checked addresses.
    is_checked = any(instance.owner == CHECK_OWNER and not instance.lease for instance in instances)
    return Observation(code, details, service, is_name_private=not is_checked)
