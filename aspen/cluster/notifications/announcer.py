"""Sends the messages that `core.policy` finds due, and keeps the destinations' records."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence

from aspen.cluster.notifications.core.messages import compose
from aspen.cluster.notifications.core.policy import Record, Schedule
from aspen.cluster.notifications.destinations import RECORDS, Destinations, StoredDestination
from aspen.operations.problems import ClusterProblem
from aspen.state.ports import propose_setting


class Announcer:
    """Keeps its records in memory, as a node without a quorum has to."""

    def __init__(
        self, destinations: Destinations, monotonic_ms: Callable[[], int], own_name: Callable[[], str]
    ) -> None:
        self._destinations = destinations
        self._monotonic_ms = monotonic_ms
        self._own_name = own_name
        self._schedules: dict[str, Schedule] = {}
        self._records: dict[str, Record] = {}

    async def announce(self, problems: Sequence[ClusterProblem], silent: Collection[int] = ()) -> None:
        destinations = self._destinations.all()
        for removed in self._schedules.keys() - {each.id for each in destinations.values()}:
            del self._schedules[removed]
            self._records.pop(removed, None)
        async with asyncio.TaskGroup() as deliveries:
            for name, destination in destinations.items():
                deliveries.create_task(self._announce_to(name, destination, problems, silent))

    async def _announce_to(
        self,
        name: str,
        destination: StoredDestination,
        problems: Sequence[ClusterProblem],
        silent: Collection[int],
    ) -> None:
        # A destination's own failure is over by the time that it could read about it.
        relevant = (
            each for each in problems if (each.subject.kind, each.subject.name) != ("destination", name)
        )
        schedule = self._schedules.setdefault(destination.id, Schedule(self._monotonic_ms()))
        record = self._records.get(destination.id) or self._inherited_record(destination)
        update = schedule.observe(record, relevant, silent, self._monotonic_ms())
        if update is None:
            return
        failure = await self._destinations.send(name, destination, compose(update, self._own_name()))
        self._records[destination.id] = schedule.conclude(record, update, failure, self._monotonic_ms())

    def _inherited_record(self, destination: StoredDestination) -> Record:
        return Record()


class LeaderAnnouncer(Announcer):
    """Continues from the records of earlier leaders, and replicates its own. It lasts for one term.

    A record stays in memory, and takes precedence, until it is replicated. A leader whose disk is full thus
    still reports that only once.
    """

    def _inherited_record(self, destination: StoredDestination) -> Record:
        return self._destinations.record(destination)

    async def save(self) -> None:
        """Replicate the records that have changed, and delete those of removed destinations."""
        settings = self._destinations.settings
        proposer = self._destinations.proposer
        for key, record in list(self._records.items()):
            if record != RECORDS.get(settings, key):
                await propose_setting(proposer, RECORDS.put(key, record))
            del self._records[key]
        for key in set(RECORDS.keys(settings)) - {each.id for each in self._destinations.all().values()}:
            await propose_setting(proposer, RECORDS.delete(key))
