"""Combines the statistics and the live queries of several members, and says whose are missing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from operator import attrgetter
from typing import Final

import msgspec

from aspen.base import limits
from aspen.base.member_requests import new_id
from aspen.base.tasks import Tasks, wait_at_most
from aspen.errors import InputError, Overloaded
from aspen.nameserver.queries.core.summary import (
    Batch,
    Reader,
    Selection,
    Summary,
    WatchFilter,
    merge,
    split_failing,
)
from aspen.nameserver.queries.exchange import Absence, Exchange, OpenWatch, PollWatch, Summarize
from aspen.operations.queries import AnsweredQuery, QueryEvent, QueryMember, TopQueries

# Members that start within this time of the first one have started together.
_QUERY_START_SPREAD_S: Final = 30
# A watch keeps this many queries for a client that reads slowly.
QUERY_WATCH_UNREAD: Final = 2_000

# The pause between two polls of a watch.
QUERY_POLL_PAUSE_MS: Final = 100

# At this interval, a watch retries the members that are left out, and looks for new ones.
QUERY_WATCH_RETRY_MS: Final = 1_000


Members = Mapping[int, str]
"""The names of members, by node ID."""


async def gather_top(exchange: Exchange, members: Members, question: Summarize, limit: int) -> TopQueries:
    answers = await asyncio.gather(*(exchange.ask(node_id, question, Summary) for node_id in members))
    absences = [answer if isinstance(answer, Absence) else None for answer in answers]
    _raise_if_refused(absences)
    summaries = {
        node_id: answer
        for node_id, answer in zip(members, answers, strict=True)
        if isinstance(answer, Summary)
    }
    described = _describe(members, dict(zip(members, absences, strict=True)))
    fields = {}
    if summaries:
        merged = merge(list(summaries.values()), limit)
        fields = msgspec.to_builtins(merged)
        errors, nonexistent = split_failing(list(summaries.values()), limit)
        fields |= msgspec.to_builtins({"errors": errors, "nonexistent": nonexistent})
        described = tuple(_with_period(member, summaries.get(member.node_id), merged) for member in described)
    fields["window"] = question.window
    fields["exact_per_s"] = limits.QUERY_EXACT_PER_S
    fields["members"] = described
    return msgspec.convert(fields, TopQueries)


def _with_period(member: QueryMember, own: Summary | None, merged: Summary) -> QueryMember:
    if own is None:
        return member
    is_partial = own.started_s > max(merged.since_s, merged.started_s + _QUERY_START_SPREAD_S)
    return msgspec.structs.replace(member, since_s=own.since_s, is_partial=is_partial)


def _describe(members: Members, absences: Mapping[int, Absence | None]) -> tuple[QueryMember, ...]:
    described = []
    for node_id in sorted(members.keys() & absences.keys()):
        absence = absences[node_id]
        state, reason = ("ok", "") if absence is None else (absence.state, absence.reason)
        described.append(QueryMember(node_id, members[node_id], state, reason))
    return tuple(described)


def _raise_if_refused(absences: Collection[Absence | None]) -> None:
    """If no member takes part and one has refused, its reason is the error of the whole request."""
    if None in absences:
        return
    for absence in absences:
        if absence is not None and absence.state == "refused":
            raise InputError(absence.reason) if absence.is_bad_request else Overloaded(absence.reason)


class ClusterWatch:
    """Follows the queries of several members, with one task for each.

    The tasks never wait for the reader, because the members would discard their watches. Whatever a slow
    reader leaves no room for counts as skipped.
    """

    def __init__(
        self,
        exchange: Exchange,
        members: Callable[[], Members],
        filter_: WatchFilter,
        selection: Selection,
        reader: Reader,
    ) -> None:
        self._exchange = exchange
        self._current_members = members
        self._filter = filter_
        self._selection = selection
        self._reader = reader
        self._tasks = Tasks()
        self._followers: dict[int, asyncio.Task[None]] = {}
        self._members: Members = {}
        self._absences: dict[int, Absence | None] = {}
        """The outcome of the latest request to each member."""
        self._has_news = asyncio.Event()
        # What the next event will report:
        self._gaps: dict[int, Absence] = {}
        self._queries: list[AnsweredQuery] = []
        self._skipped = 0
        self._is_estimate = False

    async def start(self) -> None:
        """Wait until each member has opened its watch or failed to. Raises `InputError` or `Overloaded`."""
        self._follow_membership()
        while len(self._absences) < len(self._members):
            self._has_news.clear()
            await self._has_news.wait()
        _raise_if_refused(self._absences.values())

    async def close(self) -> None:
        await self._tasks.stop()

    def progress(self) -> QueryEvent:
        members = _describe(self._members, self._absences | self._gaps)
        return QueryEvent(max_per_s=limits.QUERY_WATCH_PER_S, members=members)

    async def next_event(self) -> QueryEvent:
        """Wait for queries, or for a change in a member's state. The first call returns at once."""
        self._follow_membership()
        while not await wait_at_most(self._has_news.wait(), QUERY_WATCH_RETRY_MS):
            self._follow_membership()
        queries = tuple(sorted(self._queries, key=attrgetter("time_ms")))
        event = msgspec.structs.replace(
            self.progress(), queries=queries, skipped=self._skipped, is_estimate=self._is_estimate
        )
        self._gaps.clear()
        self._queries.clear()
        self._skipped = 0
        self._is_estimate = False
        # A member may have returned before its gap was reported. That is news for the next event.
        if event.members == self.progress().members:
            self._has_news.clear()
        return event

    def _follow_membership(self) -> None:
        self._members = self._current_members()
        for node_id in self._members.keys() - self._followers.keys():
            self._followers[node_id] = self._tasks.start(self._follow(node_id))
        for node_id in self._followers.keys() - self._members.keys():
            self._followers.pop(node_id).cancel()
            self._absences.pop(node_id, None)
            self._has_news.set()

    async def _follow(self, node_id: int) -> None:
        while True:
            self._set_absence(node_id, await self._poll_until_absent(node_id))
            await asyncio.sleep(QUERY_WATCH_RETRY_MS / 1_000)

    async def _poll_until_absent(self, node_id: int) -> Absence:
        exchange = self._exchange
        watch_id = new_id()
        opening = OpenWatch(watch_id, self._filter, self._selection, self._reader)
        try:
            answer = await exchange.ask(node_id, opening, Batch)
            while isinstance(answer, Batch):
                self._set_absence(node_id, None)
                self._add(node_id, answer)
                await asyncio.sleep(QUERY_POLL_PAUSE_MS / 1_000)
                answer = await exchange.ask(node_id, PollWatch(watch_id), Batch)
            return answer
        finally:
            exchange.close_watch(node_id, watch_id)

    def _set_absence(self, node_id: int, absence: Absence | None) -> None:
        if node_id in self._absences and self._absences[node_id] == absence:
            return
        self._absences[node_id] = absence
        if absence is not None:
            self._gaps[node_id] = absence
        self._has_news.set()

    def _add(self, node_id: int, batch: Batch) -> None:
        if batch == Batch():
            return
        kept = batch.entries[: QUERY_WATCH_UNREAD - len(self._queries)]
        self._queries += [AnsweredQuery(node_id=node_id, **msgspec.structs.asdict(entry)) for entry in kept]
        self._skipped += batch.skipped + len(batch.entries) - len(kept)
        self._is_estimate |= batch.is_estimate
        self._has_news.set()
