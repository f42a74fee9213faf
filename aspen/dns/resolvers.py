"""Queries a list of recursive resolvers, with failover between them.

The resolvers are asked in their configured order. The next one is asked as soon as the current one returns an
error, or has been silent for `DNS_UPSTREAM_NEXT_MS`. A resolver that is merely slow can still answer after
that. A silent resolver moves to the end of the order, and is probed until it responds again. An unanswered
datagram is sent again. Nothing is cached or validated.

An error may concern only one name, which is blocked or bogus. It therefore counts as a fault of the resolver
only if a probe for another name fails too.

Equal questions that are asked at the same time share one query. Besides saving work, this makes a forwarding
loop harmless: a question that comes back from a resolver waits for itself, and fails once. It also denies an
attacker the many outstanding queries that a birthday attack needs (RFC 5452 §5).

A node asks thousands of questions a second, and tasks and timers for each would cost more than everything
else. Results are therefore passed to callbacks, and all questions share one timer.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from math import inf
from typing import Final, NamedTuple

import structlog

from aspen.base import limits
from aspen.base.networks import UNKNOWN_ADDRESS, packed_address, unmapped
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks, settle, wait_at_most
from aspen.dns.exchange import Server
from aspen.dns.resolver_query import Failure, Outcome, QuerySockets, Question, Resolver, ResolverQuery
from aspen.dns.silence import SILENT_OVER_UDP
from aspen.dns.wire.message import (
    EDE_NO_REACHABLE_AUTHORITY,
    NS,
)
from aspen.dns.wire.name import ROOT
from aspen.dns.wire.splice import Response
from aspen.errors import NetworkError

log = structlog.get_logger("aspen.dns.resolvers")

# The precision of these three times.
_DNS_UPSTREAM_TIMER_MS: Final = 10
# After a question that came back from a resolver has timed out, that resolver's retries fail at once for this
# long.
_DNS_UPSTREAM_LOOP_MS: Final = 1_000

ROOT_SERVERS: Final = Question(ROOT, NS)
_TIMED_OUT: Final = "dns_timeout"
_UNREACHABLE: Final = "dns_unreachable"
_NO_RESOLVER: Final = Failure(Outcome.FAILED, "no resolver is configured")


class Unanswered(NamedTuple):
    """Why no resolver has answered a question."""

    code: str
    """The code of the corresponding `NetworkError`."""
    reason: str
    info_code: int = EDE_NO_REACHABLE_AUTHORITY
    """The Extended DNS Error for the client (RFC 8914)."""


Waiter = Callable[[Response | Unanswered], None]
"""Takes the result of a question, and must not raise. A response is NOERROR, NXDOMAIN or YXDOMAIN."""


class Resolvers:
    """Answers questions through the first resolver that works. Call `close` when done."""

    def __init__(
        self, servers: Sequence[Server], *, monitors_faults: bool = True, probe: Question = ROOT_SERVERS
    ) -> None:
        """Raises `ConfigError` unless all hosts are IP addresses.

        Without `monitors_faults`, a faulty resolver is neither logged nor probed. That suits a single check.
        `probe` is a question that every working resolver answers.
        """
        self._probe_question = probe
        self._monitors_faults = monitors_faults
        self._by_server = {server: Resolver(server) for server in servers}
        self.members = list(self._by_server.values())
        self.shared_count = 0
        """The number of questions that joined a query that was already in progress."""
        self._pending: dict[Question, _Failover] = {}
        self._addresses = {unmapped(packed_address(server)) for server in servers}
        self._looping_until_s: dict[tuple[bytes, int], float] = {}
        """By name and type, the time until which a question from a resolver's address fails at once."""
        self._sockets = QuerySockets()
        self._tasks = Tasks()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.Handle | None = None
        self._timer_at_s = inf

    @property
    def is_idle(self) -> bool:
        return not self._pending

    async def close(self) -> None:
        while self._pending:
            next(iter(self._pending.values())).finish(Unanswered(_UNREACHABLE, "the node is stopping"))
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.stop()
        await self._sockets.close()

    async def query(self, question: Question) -> Response:
        """Like `ask`, but wait for the response. Raises `NetworkError` if every resolver fails."""
        future: asyncio.Future[Response | Unanswered] = self._loop.create_future()
        self.ask(question, UNKNOWN_ADDRESS, partial(settle, future))
        result = await future
        if isinstance(result, Response):
            return result
        raise NetworkError(result.code, result.reason)

    def ask(self, question: Question, client: bytes, waiter: Waiter) -> None:
        """Call `waiter` exactly once with the result, possibly before this method returns.

        `client` is the packed address of the machine that has asked the question.
        """
        if unmapped(client) in self._addresses:
            self._ask_for_resolver(question, waiter)
        else:
            self._share(question, waiter)

    def _ask_for_resolver(self, question: Question, waiter: Waiter) -> None:
        """Answer a question from a resolver's own address, which may be our question coming back.

        Sharing alone ends a loop only slowly, because a resolver changes the DO and CD flags, and retries
        after SERVFAIL. The question therefore first waits for a pending query with any flags. If that query
        times out, the resolver's retries fail at once. An ordinary program on the resolver's machine loses
        nothing but time.
        """
        key = (question.name, question.rrtype)
        if time.monotonic() < self._looping_until_s.get(key, 0):
            waiter(Unanswered(_TIMED_OUT, "timed out, possibly in a forwarding loop"))
            return
        variants = [question, *(Question(*key, *flags) for flags in product((False, True), repeat=2))]
        pending = next((variant for variant in variants if variant in self._pending), None)
        if pending is None:
            self._share(question, waiter)
            return

        def on_result(result: Response | Unanswered) -> None:
            has_timed_out = not isinstance(result, Response) and result.code == _TIMED_OUT
            if has_timed_out:
                until_s = time.monotonic() + _DNS_UPSTREAM_LOOP_MS / 1_000
                keep_latest(self._looping_until_s, key, until_s, limits.DNS_UPSTREAM_WAITING)
            if has_timed_out or pending == question:
                waiter(result)
            else:
                self._share(question, waiter)

        self._pending[pending].has_returned = True
        self._share(pending, on_result)

    def _share(self, question: Question, waiter: Waiter) -> None:
        """Wait for the pending query for a question, and start one if there is none."""
        failover = self._pending.get(question)
        if failover is None:
            now_s = self._loop.time()
            self._pending[question] = failover = _Failover(self, question, waiter, now_s)
            failover.ask_next(now_s)
        else:
            self.shared_count += 1
            failover.waiters.append(waiter)

    def _wake_by(self, time_s: float) -> None:
        """Make sure that the timer fires no later than at this time of the event loop."""
        if time_s < self._timer_at_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at_s = time_s
            self._timer = self._loop.call_at(time_s, self._on_timer)

    def _on_timer(self) -> None:
        now_s = self._loop.time()
        self._timer_at_s = inf
        for failover in list(self._pending.values()):
            failover.check_time(now_s)
        due_s = min([failover.due_s() for failover in self._pending.values()], default=inf)
        self._wake_by(max(due_s, now_s + _DNS_UPSTREAM_TIMER_MS / 1_000))

    # --- faults -------------------------------------------------------------------------------

    def _record(self, resolver: Resolver, outcome: Outcome) -> None:
        """Record what the result of a query says about a resolver's health."""
        resolver.outcomes[outcome] += 1
        if outcome is Outcome.SILENT:
            self._report_fault(resolver, outcome)
        elif outcome is not Outcome.ANSWERED:
            self._suspect(resolver)

    def _suspect(self, resolver: Resolver) -> None:
        """Find out whether a resolver that has returned an error does so for every name."""
        now_s = time.monotonic()
        if self._monitors_faults and resolver.fault is None and now_s >= resolver.next_verification_s:
            resolver.next_verification_s = now_s + limits.DNS_UPSTREAM_PROBE_MS / 1_000
            self._tasks.start(self._probe(resolver))

    def _report_fault(self, resolver: Resolver, fault: Outcome) -> None:
        resolver.set_fault(fault)
        if fault is Outcome.SILENT:
            SILENT_OVER_UDP.add(resolver.server)
        if self._monitors_faults and not resolver.is_being_probed:
            resolver.is_being_probed = True
            self._tasks.start(self._probe_until_recovered(resolver))

    async def _probe_until_recovered(self, resolver: Resolver) -> None:
        """Probe a faulty resolver, because it may get no other queries that would show its recovery.

        Logging from here limits a flapping resolver to two log events in each probe interval.
        """
        log.warning("resolver_failed", resolver=resolver.text, reason=str(resolver.fault))
        while resolver.has_fault():
            await asyncio.sleep(limits.DNS_UPSTREAM_PROBE_MS / 1_000)
            if resolver.has_fault():
                await self._probe(resolver)
        resolver.is_being_probed = False
        log.info("resolver_recovered", resolver=resolver.text)

    async def _probe(self, resolver: Resolver) -> None:
        """Set or clear a resolver's fault according to its response. Silence changes nothing."""
        # Any response ends a silence. A ping can't enter a forwarding loop, which looks like silence.
        is_ping = resolver.fault is Outcome.SILENT
        if is_ping:
            SILENT_OVER_UDP.add(resolver.server)  # No client needs to find out whether it is back.
        done = asyncio.Event()

        def on_result(_query: ResolverQuery, result: Response | Failure) -> None:
            done.set()
            if not is_ping and not isinstance(result, Response):
                self._report_fault(resolver, result.outcome)

        query = ResolverQuery(resolver, self._probe_question, self._sockets, on_result, is_ping=is_ping)
        try:
            query.start(self._loop.time())
            await wait_at_most(done.wait(), limits.DNS_UPSTREAM_NEXT_MS)
        finally:
            query.cancel()


class _Failover:
    """A pending question, for which each resolver gets a turn. The last turn lasts until the deadline."""

    def __init__(self, owner: Resolvers, question: Question, waiter: Waiter, now_s: float) -> None:
        self.waiters = [waiter]
        self.has_returned = False
        """True if a resolver has asked us the same. Sending the query again would then only feed a loop."""
        self._owner = owner
        self._question = question
        self._deadline_s = now_s + limits.DNS_UPSTREAM_TIMEOUT_MS / 1_000
        self._unasked = SILENT_OVER_UDP.put_last(owner._by_server)
        self._running: list[ResolverQuery] = []
        self._failure = _NO_RESOLVER
        self._current: Resolver | None = None
        """The resolver whose turn it is, until its query has a result."""
        self._responses_before_turn = 0
        self._turn_ends_s = inf

    def ask_next(self, now_s: float) -> None:
        """Start the next turn, or give up if there is none."""
        if not self._unasked:
            self._give_up()
            return
        self._current = resolver = self._owner._by_server[self._unasked.pop(0)]
        self._responses_before_turn = resolver.response_count
        self._turn_ends_s = now_s + limits.DNS_UPSTREAM_NEXT_MS / 1_000
        if not self._unasked:
            self._turn_ends_s = max(self._turn_ends_s, self._deadline_s)
        query = ResolverQuery(resolver, self._question, self._owner._sockets, self._on_result)
        self._running.append(query)
        query.start(now_s)
        self._owner._wake_by(self.due_s())

    def due_s(self) -> float:
        """Return the time at which `check_time` has something to do."""
        due_s = self._turn_ends_s
        if not self.has_returned:
            for query in self._running:
                due_s = min(due_s, query.resend_at_s)
        return due_s

    def check_time(self, now_s: float) -> None:
        if now_s >= self._turn_ends_s:
            resolver = self._current
            if resolver is not None:
                resolver.outcomes[Outcome.SILENT] += 1
                # If the resolver has answered other queries meanwhile, only this name is slow.
                if resolver.response_count == self._responses_before_turn:
                    self._owner._report_fault(resolver, Outcome.SILENT)
            self.ask_next(now_s)
        for query in self._running.copy():
            if now_s >= query.resend_at_s and not self.has_returned:
                query.resend(now_s)

    def finish(self, result: Response | Unanswered) -> None:
        """Close the sockets before the waiters go on, so that a limit on waiters also limits the sockets."""
        del self._owner._pending[self._question]
        self._turn_ends_s = inf
        while self._running:
            self._running.pop().cancel()
        for waiter in self.waiters:
            waiter(result)

    def _on_result(self, query: ResolverQuery, result: Response | Failure) -> None:
        self._running.remove(query)
        if isinstance(result, Response):
            self._owner._record(query.resolver, Outcome.ANSWERED)
            self.finish(result)
            return
        self._owner._record(query.resolver, result.outcome)
        if self._failure.info_code is None:
            self._failure = result
        if query.resolver is self._current:
            self._current = None
        # When the last resolver has failed, the slow ones before it still have the rest of its turn.
        if self._current is None and (self._unasked or not self._running):
            self.ask_next(self._owner._loop.time())

    def _give_up(self) -> None:
        failure = self._failure
        code = _TIMED_OUT if self._running else _UNREACHABLE
        if failure.info_code is not None:
            self.finish(Unanswered(code, failure.reason, failure.info_code))
        else:
            self.finish(Unanswered(code, "timed out" if self._running else failure.reason))
