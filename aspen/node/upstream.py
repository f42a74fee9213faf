"""Assembles DNS forwarding (`aspen.dns.server.upstream`) for a node, and reports its health and metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial

from prometheus_client.core import CounterMetricFamily
from prometheus_client.metrics_core import Metric

from aspen.config import DnsServerConfig
from aspen.config.forwarding import forwarding_errors, parse_resolver
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.resolvers import Outcome, Resolver, Resolvers
from aspen.dns.server.upstream import UpstreamAnswers, UpstreamDatagrams, UpstreamResult
from aspen.dns.wire.cookies import CookieMaker
from aspen.errors import ConfigError
from aspen.http.admin.health import Check, HealthState
from aspen.identity import Address
from aspen.telemetry.metrics import counter, counters, gauge, gauges, histogram
from aspen.zones.primary.handler import PrimaryHandler


class NodeUpstream:
    """The forwarding state of a node. `NodeDns` connects `answers` and `datagrams` to the transports."""

    def __init__(
        self,
        config: DnsServerConfig,
        context: AnswerContext,
        settings: DnsSettings,
        primary: PrimaryHandler,
        cookies: Callable[[], CookieMaker | None],
    ) -> None:
        """Raises `ConfigError` if a resolver's address is unusable."""
        self._config = config
        self._resolvers = Resolvers([parse_resolver(text) for text in config.resolvers])
        self.answers = UpstreamAnswers(self._resolvers, partial(primary.answer_query, has_upstream=True))
        self.datagrams = UpstreamDatagrams(self.answers, context, settings, cookies)

    async def close(self) -> None:
        await self._resolvers.close()

    def check_listen_address(self, address: Address) -> None:
        """Raise `ConfigError` if this node is one of its own resolvers.

        Validation has checked the configured address, but a socket from systemd may be bound to another one.
        """
        errors = list(forwarding_errors(self._config, address))
        if errors:
            raise ConfigError(*errors)

    def check(self) -> Check:
        """Check the resolvers. A node without any still serves its own names, so it is only degraded."""
        resolvers = self._resolvers.members
        if all(resolver.fault is None for resolver in resolvers):
            return Check("resolvers")
        return Check("resolvers", HealthState.DEGRADED, "; ".join(map(_describe, resolvers)))

    def metrics(self, limited_in_workers: int) -> Iterator[Metric]:
        results = {result.value: self.answers.results[result] for result in UpstreamResult}
        results[UpstreamResult.LIMITED] += limited_in_workers
        yield counters("aspen_dns_upstream_queries", "Queries that needed a resolver.", "result", results)
        help_text = "Queries that shared another query's request to a resolver."
        yield counter("aspen_dns_upstream_shared", help_text, self._resolvers.shared_count)
        yield gauge(
            "aspen_dns_upstream_waiting", "Queries waiting for a resolver.", len(self.answers.waiting)
        )
        help_text = "Time that answered queries waited for a resolver."
        yield histogram("aspen_dns_upstream_seconds", help_text, self.answers.latency)
        resolvers = self._resolvers.members
        is_up = {resolver.text: float(resolver.fault is None) for resolver in resolvers}
        yield gauges("aspen_dns_resolver_up", "1 unless a resolver is silent or refuses.", "resolver", is_up)
        requests = CounterMetricFamily(
            "aspen_dns_resolver_requests", "Requests to each resolver.", labels=["resolver", "result"]
        )
        for resolver in resolvers:
            for outcome in Outcome:
                requests.add_metric([resolver.text, outcome.value], resolver.outcomes[outcome])
        yield requests


def _describe(resolver: Resolver) -> str:
    if resolver.fault is None:
        return f"{resolver.text} is working"
    since = datetime.fromtimestamp(resolver.fault_since_s, UTC)
    problem = "has not answered" if resolver.fault is Outcome.SILENT else "has refused recursion"
    return f"{resolver.text} {problem} since {since:%Y-%m-%d %H:%M} UTC"
