"""Assembles DNS forwarding (`aspen.nameserver.upstream`) for a node, and reports its health and metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from prometheus_client.core import CounterMetricFamily
from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.telemetry.descriptors import file_limit
from aspen.base.telemetry.metrics import counter, counters, gauge, gauges, histogram
from aspen.cluster.health import codes
from aspen.cluster.health.report import Code, Observation
from aspen.config import DnsServerConfig
from aspen.config.forwarding import forwarding_errors, parse_resolver
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.resolver_query import Outcome
from aspen.dns.resolvers import Resolvers
from aspen.dns.wire.cookies import CookieMaker
from aspen.errors import ConfigError
from aspen.identity import Address
from aspen.nameserver.upstream import UpstreamAnswers, UpstreamDatagrams, UpstreamResult
from aspen.nameserver.upstream_routes import UpstreamRoutes
from aspen.state.settings import LmdbSettings
from aspen.state.zones.forward_rules import FORWARD_RULES, compile_rule
from aspen.zones.primary.handler import PrimaryHandler

_FAULTS: Final = {
    Outcome.SILENT: "has not answered",
    Outcome.REFUSED: "has refused recursion",
    Outcome.FAILED: "has returned only errors",
}


class NodeUpstream:
    """The forwarding state of a node. `NodeDns` connects `answers` and `datagrams` to the transports."""

    def __init__(
        self,
        config: DnsServerConfig,
        context: AnswerContext,
        settings: DnsSettings,
        primary: PrimaryHandler,
        cookies: Callable[[], CookieMaker | None],
        cluster_settings: LmdbSettings,
    ) -> None:
        """Raises `ConfigError` if a resolver's address is unusable."""
        self._config = config
        self._resolvers = Resolvers(_general_servers(config))
        self._cluster_settings = cluster_settings
        self._routes = UpstreamRoutes(self._resolvers, file_limit())
        self.answers = UpstreamAnswers(
            self._routes, context, partial(primary.answer_query, has_upstream=True)
        )
        self.datagrams = UpstreamDatagrams(self.answers, context, settings, cookies)

    def reconfigure(self, config: DnsServerConfig, context: AnswerContext, settings: DnsSettings) -> None:
        if _general_servers(config) != _general_servers(self._config):
            self._resolvers = Resolvers(_general_servers(config))
            self._routes.replace_general(self._resolvers)
        self._config = config
        self.answers.use_context(context)
        self.datagrams.use_settings(context, settings)

    async def close(self) -> None:
        await self.answers.close()
        await self._routes.close()

    async def retire_servers_forever(self) -> None:
        """Stop probing former resolvers, and the servers of rules that no longer apply."""
        while True:
            await asyncio.sleep(limits.DNS_UPSTREAM_PROBE_MS / 1_000)
            await self._routes.close_replaced()
            if self._routes.used_rules():
                await self._routes.keep_only(self._rule_names() if self._config.forward_for else ())

    def _rule_names(self) -> dict[Rule, str]:
        return {compile_rule(rule): name for name, rule in FORWARD_RULES.all(self._cluster_settings).items()}

    def check_rules(self) -> Iterator[Observation]:
        """Check the servers of the forwarding rules."""
        used = self._routes.used_rules().items()
        faulty = {rule: servers for rule, servers in used if any(server.fault for server in servers.members)}
        names = self._rule_names() if faulty else {}
        for rule, servers in faulty.items():
            if rule in names:
                yield from _observe(servers, codes.FORWARD_RULE_FAILING, codes.FORWARD_RULE_DOWN, names[rule])

    def check_listen_addresses(self, addresses: list[Address]) -> None:
        """Raise `ConfigError` if this node is one of its own resolvers.

        Validation has checked the configured addresses, but sockets from systemd may be bound to others.
        """
        errors = list(forwarding_errors(self._config, addresses))
        if errors:
            raise ConfigError(*errors)

    def check_resolvers(self) -> Iterator[Observation]:
        return _observe(self._resolvers, codes.RESOLVER_FAILING, codes.RESOLVERS_DOWN)

    def metrics(self, limited_in_workers: int) -> Iterator[Metric]:
        results = {result.value: self.answers.results[result] for result in UpstreamResult}
        results[UpstreamResult.LIMITED] += limited_in_workers
        yield counters("aspen_dns_upstream_queries", "Queries that needed a resolver.", "result", results)
        help_text = "Queries that shared another query's request to a resolver."
        yield counter("aspen_dns_upstream_shared", help_text, self._routes.shared_count)
        yield gauge(
            "aspen_dns_upstream_waiting", "Queries waiting for a resolver.", self._routes.waiting_count
        )
        help_text = "Time that answered queries waited for a resolver."
        yield histogram("aspen_dns_upstream_seconds", help_text, self.answers.latency)
        resolvers = self._resolvers.members
        is_up = {resolver.text: float(resolver.fault is None) for resolver in resolvers}
        yield gauges("aspen_dns_resolver_up", "1 unless a resolver is silent or failing.", "resolver", is_up)
        requests = CounterMetricFamily(
            "aspen_dns_resolver_requests", "Requests to each resolver.", labels=["resolver", "result"]
        )
        for resolver in resolvers:
            for outcome in Outcome:
                requests.add_metric([resolver.text, outcome.value], resolver.outcomes[outcome])
        yield requests


def _general_servers(config: DnsServerConfig) -> list[Address]:
    """While forwarding is off, `resolvers` serves other purposes, and may have host names."""
    return [parse_resolver(text) for text in config.resolvers] if config.forward_for else []


def _observe(servers: Resolvers, some_fail: Code, all_fail: Code, rule: str = "") -> Iterator[Observation]:
    faults = [f"{server.text} {_FAULTS[server.fault]}" for server in servers.members if server.fault]
    if faults:
        code = all_fail if len(faults) == len(servers.members) else some_fail
        since_s = max(server.fault_since_s for server in servers.members if server.fault)
        yield Observation(code, ", ".join(faults), rule, since_ms=int(since_s * 1_000))
