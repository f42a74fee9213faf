"""Collects the samples of a node's processes, for the query log, the statistics and the watches."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.text.presentation import type_name
from aspen.errors import Overloaded, invariant
from aspen.nameserver.datagrams import Datagrams
from aspen.nameserver.queries.core.statistics import Statistics
from aspen.nameserver.queries.core.summary import Selection, Summary, WatchFilter, Window
from aspen.nameserver.queries.core.text import ClientPrefixes
from aspen.nameserver.queries.log import QueryLog
from aspen.nameserver.queries.sources import Sources, reading_sources
from aspen.nameserver.queries.watches import Watch, parse_filter
from aspen.nameserver.query_sampler import QuerySampler
from aspen.nameserver.query_samples import QueryFilter, Report, SampleChannel
from aspen.nameserver.udp import InProcessUdp, UdpWorkers
from aspen.state.store.status_page import StatusPage
from aspen.state.zones.reader import LmdbZones

log = structlog.get_logger("aspen.dns.queries")

_TICK_S: Final = 0.25
_OTHER_TYPES: Final = "other"


class QueryRecorder:
    """`now_s` returns Unix time. Create the recorder on the event loop."""

    def __init__(
        self,
        context: AnswerContext,
        zones: LmdbZones,
        status_page: StatusPage,
        settings: DnsSettings,
        prefixes: ClientPrefixes,
        query_log: QueryLog,
        now_s: Callable[[], float],
    ) -> None:
        self.is_enabled = settings.has_statistics
        """Whether there are statistics and watches. The query log has its own setting."""
        self.context = context
        self._zones = zones
        self._status_page = status_page
        self._prefixes = prefixes
        self._log = query_log
        self._now_s = now_s
        self._loop = asyncio.get_running_loop()
        self.sampler = QuerySampler(
            settings, self._receive, context.read_views, random.random, self._loop.time()
        )
        """Samples the queries that this process answers."""
        self.types: Counter[str] = Counter()
        """The number of queries of each type since the start. The types without a name share one count."""
        self._statistics = Statistics(prefixes, int(now_s()))
        self._summarizing = asyncio.Lock()
        """Summaries are built one at a time, which bounds their memory."""
        self._watches: dict[int, Watch] = {}
        self._watch_ids = count()
        self._filters: list[QueryFilter] = []
        self._seen_zone_changes = 0
        self._channel: SampleChannel | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_failing = False

    def start(self, udp: UdpWorkers | InProcessUdp) -> None:
        if isinstance(udp, InProcessUdp):
            udp.on_batch = self._sample_batch
        elif udp.samples is not None:
            self._channel = udp.samples
            self._loop.add_reader(udp.samples.node_end.fileno(), self._read_reports, udp.samples)
            udp.on_samples_lost = self._note_loss
        self._tick()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._channel is not None:
            self._loop.remove_reader(self._channel.node_end.fileno())
            self._channel = None
        self._watches.clear()
        self._log.close()

    async def summary(self, window: Window, selection: Selection, limit: int) -> Summary:
        """Summarize the selected queries of this node, with up to `limit` rows in each ranking."""
        invariant(self.is_enabled, "a summary needs statistics")
        async with self._summarizing:
            self.sampler.report()
            steps = self._statistics.summarize(window, selection, limit, int(self._now_s()))
            pace = Pace()
            while True:
                with pace:
                    summary = next(steps)
                if summary is not None:
                    return summary
                await pace.throttle()

    @contextmanager
    def watch(self, wanted: WatchFilter, selection: Selection) -> Iterator[Watch]:
        """Follow this node's queries from now on. Raises `FieldError`, or `Overloaded` if too many do."""
        invariant(self.is_enabled, "a watch needs statistics")
        parsed = parse_filter(wanted, self._prefixes)
        if len(self._watches) >= limits.QUERY_WATCHES:
            raise Overloaded(f"the queries of this node already have {limits.QUERY_WATCHES} watchers")
        parsed.watch_id = next(self._watch_ids)
        watch = self._watches[parsed.watch_id] = Watch(parsed, selection, self._prefixes)
        try:
            self._update_filters()
            yield watch
        finally:
            self._watches.pop(parsed.watch_id, None)
            self._publish([other for other in self._filters if other.watch_id != parsed.watch_id])

    def _update_filters(self) -> None:
        self._seen_zone_changes = self._zones.change_counter()
        self._publish([watch.sampler_filter(self.context, self._zones) for watch in self._watches.values()])

    def _publish(self, filters: list[QueryFilter]) -> None:
        if filters == self._filters:
            return
        self._filters = filters
        self.sampler.set_filters(filters)
        if self._channel is not None:
            self._channel.replace_filters(filters)
            self._status_page.notices += 1

    def _tick(self) -> None:
        self._timer = self._loop.call_later(_TICK_S, self._tick)
        self.sampler.advance(self._loop.time())
        self._statistics.advance(int(self._now_s()))
        if self._watches and self._zones.change_counter() != self._seen_zone_changes:
            self._update_filters()

    def _sample_batch(self, datagrams: Datagrams, size: int) -> None:
        self.sampler.sample_batch(datagrams, size, self._loop.time())

    def _read_reports(self, channel: SampleChannel) -> None:
        """Read about as many samples as a full report has, and then give the event loop a turn."""
        budget = limits.QUERY_REPORT_SAMPLES
        while budget > 0 and (report := channel.receive()) is not None:
            budget -= max(1, len(report.logged) + len(report.counted) + len(report.matches))
            self._receive(report)

    def _receive(self, report: Report) -> None:
        try:
            with reading_sources(self.context) as sources:
                self._record(report, sources)
        except Exception as error:  # The replica is unreadable. The caller may have a reply to send.
            if not self._is_failing:
                log_internal_error(log, "replica_unreadable", error=repr(error))
            self._is_failing = True
        else:
            self._is_failing = False
        if report.follows_loss or self._is_failing:
            self._note_loss()

    def _record(self, report: Report, sources: Sources) -> None:
        for sample in report.logged:
            self._log.record(sample, sources.for_log(sample))
        self._log.note_omitted(report.unlogged)
        queries = []
        for sample in report.counted:
            scope, _ = sources.of_sample(sample)
            queries.append(
                (scope, sample.name.lower(), sample.qtype, sample.rcode, sample.client, sample.weight)
            )
            label = type_name(sample.qtype)
            self.types[_OTHER_TYPES if label.startswith("TYPE") else label] += sample.weight
        if queries or report.has_uncounted:
            self._statistics.add(queries, int(self._now_s()), is_complete=not report.has_uncounted)
        for match in report.matches:
            if match.watch_id in self._watches:
                self._watches[match.watch_id].add(match, sources, self._loop.time())
        for watch_id, skipped in report.skipped.items():
            if watch_id in self._watches:
                self._watches[watch_id].note_skipped(skipped)

    def _note_loss(self) -> None:
        self._statistics.add([], int(self._now_s()), is_complete=False)
        for watch in self._watches.values():
            watch.note_loss()
