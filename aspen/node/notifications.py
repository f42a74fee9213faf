"""Sends the cluster's problems to the destinations of notifications (see `aspen.cluster.notifications`).

The leader reports everything but an *outage*, which is the lack of a leader or a quorum. Members can't agree
on anything during an outage, so each one reports it, and its end, by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import lmdb
import structlog

from aspen.base.internal_errors import log_internal_error
from aspen.cluster.currency import Currency
from aspen.cluster.health import codes
from aspen.cluster.health.report import Observation
from aspen.cluster.level import member_process
from aspen.cluster.notifications.announcer import Announcer, LeaderAnnouncer
from aspen.cluster.notifications.destinations import PREFIX, Destinations
from aspen.cluster.notifications.routes import NotificationRoutes
from aspen.cluster.notifications.sender import is_installed
from aspen.errors import ProposalError, StorageError
from aspen.http.server.listeners import HttpServer
from aspen.node.base import NodeBase, Part
from aspen.operations.problems import ClusterProblem, ProblemList
from aspen.state.key_encryption import KeyEncryptor

log = structlog.get_logger("aspen.notifications")

_OUTAGES: Final = (codes.NO_QUORUM.name, codes.NO_LEADER.name)

# How often the leader gathers the problems, if there is a destination.
NOTIFICATION_POLL_MS: Final = 10_000

# A cluster that has never lost a member may still be being set up. It may have too few voters for this long
# before that counts as a problem to announce.
NOTIFICATION_GROWTH_MS: Final = 1_800_000

# How often the leader looks for URLs that are encrypted with an old cluster secret.
NOTIFICATION_REENCRYPT_MS: Final = 5_000


class NodeNotifications(Part):
    def __init__(
        self, node: NodeBase, gather: Callable[[], Awaitable[ProblemList]], currency: Callable[[], Currency]
    ) -> None:
        super().__init__(node)
        self._gather = gather
        self._currency = currency
        self._destinations = Destinations(node.proposer, node.settings, KeyEncryptor(node.cluster_secrets))
        self._outages = Announcer(self._destinations, node.clock.monotonic_ms, self._own_name)
        self._leader: LeaderAnnouncer | None = None
        self._term: int | None = None
        self._in_use = asyncio.Event()
        """Clear while the cluster has no destination, so that no timer runs."""
        self._announcing = asyncio.Lock()

    async def start(self) -> None:
        self.run_in_background(self._repeat(self._announce, NOTIFICATION_POLL_MS), "notifications")
        self.run_in_background(
            self._repeat(self._reencrypt, NOTIFICATION_REENCRYPT_MS), "re-encryption of destinations"
        )

    async def drain(self) -> None:
        """Let a message that is on its way be recorded, so that the next leader doesn't repeat it."""
        await self._announcing.acquire()

    def routes(self, http: HttpServer) -> None:
        NotificationRoutes(self._destinations, self._own_name).add_routes(http.router)

    def on_settings_changed(self) -> None:
        with suppress(StorageError, lmdb.Error):  # While the store can't be read, assume that there is work.
            if not self.node.settings.any_under(PREFIX):
                self._in_use.clear()
                return
        self._in_use.set()

    def observe(self) -> list[Observation]:
        destinations = self._destinations.all() if self._in_use.is_set() else {}
        observations = [
            Observation(codes.DESTINATION_FAILING, failure, name)
            for name, destination in destinations.items()
            if (failure := self._destinations.failure(name, destination))
        ]
        if destinations and not is_installed():
            observations.append(Observation(codes.NOTIFIER_MISSING))
        return observations

    async def _repeat(self, step: Callable[[], Awaitable[None]], interval_ms: int) -> None:
        while True:
            await self._in_use.wait()
            try:
                await step()
            except* (ProposalError, StorageError, lmdb.Error) as errors:
                log.info("notifications_postponed", reason=str(errors.exceptions[0]))
            except* Exception:
                log_internal_error(log, "notifications_failed")
            await asyncio.sleep(interval_ms / 1_000)

    async def _announce(self) -> None:
        found = ProblemList((), ()) if self._follows_a_leader() else await self._gather()
        outages = [problem for problem in found.problems if problem.code in _OUTAGES]
        leader = self._leader_announcer()
        async with self._announcing:
            # An outage hides other problems, which would seem to have ended.
            if leader is not None and not outages:
                problems = tuple(problem for problem in found.problems if not self._is_growing(problem))
                await leader.announce(problems, _silent_members(found))
            await self._outages.announce(outages)
            if leader is not None:
                await leader.save()

    def _is_growing(self, problem: ClusterProblem) -> bool:
        """Return True if voters are missing only because the operator is still adding them."""
        if problem.code != codes.VOTERS_MISSING.name or self.node.consensus.roster.removed:
            return False
        return self.node.clock.wall_ms() - problem.since_ms < NOTIFICATION_GROWTH_MS

    def _follows_a_leader(self) -> bool:
        leader_id = self.node.proposer.freshness().leader_id
        return leader_id not in (0, self.node.node_id) and self._currency() is Currency.CURRENT

    def _leader_announcer(self) -> LeaderAnnouncer | None:
        term = self.node.consensus.leading_term()
        if term is None:
            self._leader = None
        elif term != self._term:
            self._leader = LeaderAnnouncer(self._destinations, self.node.clock.monotonic_ms, self._own_name)
        self._term = term
        return self._leader

    async def _reencrypt(self) -> None:
        if self.node.consensus.is_leader:
            await self._destinations.reencrypt()

    def _own_name(self) -> str:
        name = member_process(self.node.settings, self.node.node_id).name
        return f"node {self.node.node_id} ({name})" if name else f"node {self.node.node_id}"


def _silent_members(found: ProblemList) -> set[int]:
    return {
        member.node_id
        for problem in found.problems
        if problem.code == codes.MEMBER_UNREACHABLE.name
        for member in problem.members
    }
