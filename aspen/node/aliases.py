"""The part of a node that keeps ALIAS records up to date, and reports those that aren't."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from prometheus_client.metrics_core import Metric

from aspen.base.backlog import Backlog
from aspen.base.telemetry.metrics import gauge
from aspen.cluster.duties import LeaderTask
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.report import Observation
from aspen.cluster.health.routes import zone_subject
from aspen.config import DnsServerConfig
from aspen.config.forwarding import parse_resolver
from aspen.dns.client import PlainDns
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.state.member_config import Needs
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.changes import ChangeCounters
from aspen.zones.aliases.failures import AliasFailure, AliasFailures
from aspen.zones.aliases.reader import Aliases
from aspen.zones.aliases.updater import AliasReporter, AliasUpdater
from aspen.zones.aliases.watch import AliasWatch

# Every node looks for changes that affect aliases at this interval.
ALIAS_CHECK_MS: Final = 500


class NodeAliases(Part):
    def __init__(self, node: NodeBase, dns: NodeDns | None) -> None:
        super().__init__(node)
        self._config = node.config.dns_server
        resolver = alias_resolver(self._config)
        self.reader = Aliases(node.settings, node.proposer, lambda: dns.context if dns else None, resolver)
        self._watch = AliasWatch(
            self.reader, node.zones, self.change_counters, node.consensus.leading_term, node.member_configs
        )
        self.reader.watch = self._watch
        self._updater = AliasUpdater(self.reader, self._watch, node.zone_changes.commit)

    def change_counters(self) -> ChangeCounters:
        return ChangeCounters(self.node.settings_generation, self.node.consensus.driver.applied_index)

    def needs(self) -> Needs:
        return self._watch.needs()

    def on_config_changed(self) -> None:
        config = self.node.config.dns_server
        if (config.alias_outside, config.resolvers) != (self._config.alias_outside, self._config.resolvers):
            self.reader.resolver = alias_resolver(config)
        self._config = config

    async def start(self) -> None:
        self.resources.push_async_callback(self._watch.close)
        self.keep_running(self._keep_watching, "alias watch")

    async def _keep_watching(self) -> None:
        while True:
            await asyncio.sleep(ALIAS_CHECK_MS / 1_000)
            await self._watch.refresh(int(self.node.now_s()))
            if self._watch.backlog.due:
                self.node.leader_task_runner.wake(self._updater)

    def leader_tasks(self) -> Iterator[LeaderTask]:
        yield self._updater
        yield AliasReporter(self.reader, self._watch)

    def backlogs(self) -> Iterator[Backlog[Any]]:
        yield self._watch.comparisons

    def health_checks(self) -> list[Check]:
        return [checks.ALIASES] if self.reader.exist() else []

    def observe(self) -> Iterator[Observation]:
        if self.reader.exist():
            yield from check_aliases(self.reader.failures(), self.node.zones)

    def metrics(self) -> Iterator[Metric]:
        count = self.reader.failures().persistent_count
        yield gauge("aspen_aliases_failing", "ALIAS records that don't follow their targets.", count)


def alias_resolver(config: DnsServerConfig) -> PlainDns | None:
    """Return the client that looks up external ALIAS targets, or None if they aren't followed."""
    if not config.alias_outside:
        return None
    return PlainDns([parse_resolver(text) for text in config.resolvers], tcp_only=True)


def check_aliases(failures: AliasFailures, zones: LmdbZones) -> Iterator[Observation]:
    if failures.persistent_count:
        yield from (_observe(failure, zones) for failure in failures.oldest)


def _observe(failure: AliasFailure, zones: LmdbZones) -> Observation:
    is_public = not failure.view and _is_public(zones, failure.name) and _is_public(zones, failure.target)
    apex = next(_enclosing_zones(zones, failure.name), None)
    return Observation(
        codes.ALIAS_FAILING,
        f"{failure.name} can't follow {failure.target} ({failure.reason})",
        name="" if apex is None else zone_subject(apex, failure.view),
        since_ms=failure.since_s * 1_000,
        is_name_private=not is_public,
        quotes_zones=not is_public,
    )


def _enclosing_zones(zones: LmdbZones, name_text: str) -> Iterator[bytes]:
    """Return the apexes of the zones that enclose a name, closest first."""
    name = name_from_text(name_text).lower()
    return filter(zones.has, (name[offset:] for offset in label_offsets(name)))


def _is_public(zones: LmdbZones, name_text: str) -> bool:
    """Return True if everybody may see all the zones that enclose a name."""
    apexes = _enclosing_zones(zones, name_text)
    return all(Audiences(zones).of(ZoneName(apex)).is_public for apex in apexes)
