"""Authored and followed zones, and the signing of zones and origins: routes, duties, metrics and checks."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from heapq import nsmallest

import lmdb
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.cluster.duties import ConditionalDuty, Duty, ZoneCollection
from aspen.cluster.proposer import ProposalCheck
from aspen.dns.wire.name import name_to_text
from aspen.errors import InputError, StorageError
from aspen.http.admin.health import Check, HealthState
from aspen.http.server.forwarded import ClientAddress
from aspen.http.server.listeners import HttpServer
from aspen.http.server.routing import Router
from aspen.identity.key_encryption import Box
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.search import Search
from aspen.operations.admin import SEARCH
from aspen.state.settings import LmdbSettings
from aspen.state.zones.reader import FollowedZone, LmdbZones
from aspen.telemetry.metrics import counters, gauge
from aspen.zones.dnssec.admin import ZoneSecurity
from aspen.zones.edit.aliases import AliasDuty, Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.edit.history_expiry import HistoryExpiry
from aspen.zones.powerdns.routes import PowerDnsRoutes
from aspen.zones.primary.catalog import CatalogDuty
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.dry_run import Trial, add_dry_runs
from aspen.zones.routes.dyndns import UPDATE, DynDns
from aspen.zones.routes.routes import ZoneRoutes
from aspen.zones.routes.tsig_keys import add_tsig_keys
from aspen.zones.secondary.refresh import ZoneRefresher
from aspen.zones.secondary.transfer_client import TransferClient


class Zones(Part):
    def __init__(self, node: NodeBase, dns: NodeDns | None) -> None:
        super().__init__(node)
        self._dns = dns
        folder = str(node.config.data_path)
        self._transfers = TransferClient(
            node.tsig_keys, node.now_s, lambda: dns.local_host if dns else None, folder
        )
        self._aliases = Aliases(node.settings, node.proposer, lambda: dns.view if dns else None)
        self._refresher = ZoneRefresher(
            node.zones,
            node.proposer,
            self._transfers,
            node.consensus.leading_term,
            node.clock.wall_ms,
            node.cluster_clock.expiry_cutoff_ms,
        )

    async def start(self) -> None:
        self._refresher.start()
        self.opened.push_async_callback(self._refresher.close)

    def progressed(self) -> None:
        self._refresher.progressed()

    def routes(self, http: HttpServer) -> None:
        node = self.node
        zones = ZoneRoutes(
            node.proposer, node.zones, node.tsig_keys, self._transfers, node.signing, self._aliases
        )
        zones.add_routes(http.router)
        defaults = ZoneDefaults(node.proposer, node.settings)
        defaults.add_routes(http.router)
        powerdns = PowerDnsRoutes(node.signing, self._transfers, self._aliases, defaults, self._notify)
        powerdns.add_routes(http.router)
        search = Search(node.proposer, powerdns.zone_search, node.zones, node.kv, node.packets)
        http.router.add({SEARCH: search.get})
        add_tsig_keys(http.router, node.proposer, node.tsig_keys)
        add_dry_runs(http.router, self._begin_trial)
        clients = ClientAddress(node.config.proxy_networks)
        dyndns = DynDns(node.signing.changes, self._aliases, http.guard.find_limited, clients)
        http.router.add({UPDATE: dyndns.update})

    def _begin_trial(self) -> tuple[Trial, Router]:
        node, router = self.node, Router()
        check = ProposalCheck(node.store).check
        trial = Trial(node.store, node.proposer, check, node.clock.wall_ms)
        store, zones = trial.store, LmdbZones(trial.store)
        changes = ZoneChanges(trial, zones, Box(node.cookies), node.now_s)
        signing = ZoneSecurity(changes, {}, node.signing.others)
        aliases = Aliases(LmdbSettings(store), trial, self._aliases.view)
        ZoneRoutes(trial, zones, node.tsig_keys, self._transfers, signing, aliases).add_routes(router)
        return trial, router

    def _notify(self, apex: bytes) -> None:
        if self._dns is None:
            raise InputError("this node doesn't serve DNS: ask one that does")
        self._dns.notifier.notify_now(apex)

    def duties(self) -> Iterator[Duty]:
        node, dns = self.node, self._dns
        clock = node.cluster_clock
        # Signatures made at a disputed time might not validate, and a jump must not shorten a rollover.
        yield ConditionalDuty(
            node.signing.renewal, lambda: clock.uncertainty_ms < 1_000 * limits.DNSSEC_INCEPTION_S
        )
        yield ConditionalDuty(
            node.signing.rollovers, partial(clock.has_settled, 1_000 * limits.DNSSEC_CLOCKS_S)
        )
        yield node.signing.sealing
        yield ZoneCollection(node.proposer, node.zones)
        yield HistoryExpiry(node.proposer, node.zones.store, clock.expiry_cutoff_ms)
        yield CatalogDuty(node.signing.changes, lambda: () if dns is None else dns.view.online.zones)
        yield AliasDuty(self._aliases, ZoneAuthor(node.zone_changes))

    def _not_renewed(self) -> int:
        return self.node.signing.renewal.failed if self.node.consensus.is_leader else 0

    def checks(self) -> Iterator[Check]:
        without_keys = () if self._dns is None else self._dns.view.online.without_keys()
        yield check_signatures(self.node.zones, self.node.now_s(), without_keys, self._not_renewed())
        yield check_followed(self.node.zones, self.node.clock.wall_ms())

    def metrics(self) -> Iterator[Metric]:
        node = self.node
        presigned = node.zones.presigned(followed=False).values()
        origins = 0 if self._dns is None else len(self._dns.view.online.zones)
        signed = len(node.zones.signed()) + len(presigned) + origins
        yield gauge("aspen_zones_signed", "Zones and origins signed with DNSSEC.", signed)
        meaning = "When the first signature of a presigned zone expires, in seconds since 1970, or +Inf."
        first_s = min((each.expires_s for each in presigned), default=math.inf)
        yield gauge("aspen_zones_presigned_not_after_timestamp_seconds", meaning, first_s)
        meaning = "Signed zones whose signatures the leader couldn't renew; 0 on other nodes."
        yield gauge("aspen_zones_not_renewed", meaning, self._not_renewed())
        yield gauge(
            "aspen_zones_waiting_for_ds",
            "Signed zones whose parent has to exchange or remove the DS, or has lost it; 0 on other nodes.",
            node.signing.rollovers.waiting if node.consensus.is_leader else 0,
        )
        yield gauge("aspen_zones", "Authored zones, enabled or not.", node.zones.count())
        yield from _followed(node.zones.followed(), node.now_s())
        yield counters("aspen_zone_refreshes", "Refreshes by this node.", "result", self._refresher.results)


def check_signatures(
    zones: LmdbZones, wall_s: float, without_keys: Sequence[bytes], not_renewed: int
) -> Check:
    """Those of zones that another server has signed, which Aspen can't renew; of origins whose keys this node
    can't open; and of as many zones as this node should have renewed and couldn't."""
    name = "signatures"
    if without_keys:
        reason = f"this node can't open the keys of {name_to_text(without_keys[0])}, which sign its answers"
        return Check(name, HealthState.DEGRADED, reason)
    if not_renewed:
        zones_text = "a zone" if not_renewed == 1 else f"{not_renewed} zones"
        reason = f"signatures of {zones_text} can't be renewed: this node's log says why"
        return Check(name, HealthState.DEGRADED, reason)
    try:
        presigned = zones.presigned(followed=False)
    except (StorageError, lmdb.Error):
        return Check(name)  # between two environments
    if not presigned:
        return Check(name)
    apex, first = min(presigned.items(), key=lambda each: each[1].expires_s)
    left_s = first.expires_s - wall_s
    if left_s <= 0:
        reason = f"signatures of {name_to_text(apex)} have expired: import the zone again"
        return Check(name, HealthState.UNHEALTHY, reason)
    if left_s < limits.DNSSEC_WARN_S:
        reason = f"signatures of {name_to_text(apex)} expire in {left_s / 86_400:.1f} days: import it again"
        return Check(name, HealthState.DEGRADED, reason)
    return Check(name)


def check_followed(zones: LmdbZones, wall_ms: int) -> Check:
    """Zones of other servers whose last refresh failed, or is overdue because it doesn't end. Even an expired
    one is no fault of this node, which serves all others."""
    name = "followed"
    try:
        failed = [zone for zone in zones.followed() if zone.state.error or _late_at_ms(zone) < wall_ms]
    except (StorageError, lmdb.Error):
        return Check(name)  # between two environments
    if not failed:
        return Check(name)
    failed.sort(key=lambda zone: not zone.expired)
    shown = [name_to_text(each.apex) + " (expired)" * each.expired for each in failed[: limits.HEALTH_ZONES]]
    if len(failed) > len(shown):
        shown.append(f"and {len(failed) - len(shown)} more")
    return Check(name, HealthState.DEGRADED, f"not refreshed, `aspen zone show` says why: {', '.join(shown)}")


def _late_at_ms(zone: FollowedZone) -> int:
    state = zone.state
    return state.refreshed_at_ms + 1_000 * (state.refresh_s + state.retry_s) + limits.ZONE_REFRESH_LATE_MS


def _followed(zones: Sequence[FollowedZone], now_s: float) -> Iterator[Metric]:
    failing = sum(bool(zone.state.error) for zone in zones)
    yield gauge("aspen_zones_followed", "Zones that follow other servers.", len(zones))
    yield gauge("aspen_zones_followed_failing", "… whose last refresh failed.", failing)
    yield gauge("aspen_zones_followed_expired", "… that aren't served.", sum(zone.expired for zone in zones))
    meaning = "Time since a primary confirmed a copy."
    ages = GaugeMetricFamily("aspen_zones_followed_age_seconds", meaning, labels=["zone", "primaries"])
    oldest = nsmallest(limits.METRICS_FOLLOWED_ZONES, zones, key=lambda zone: zone.state.refreshed_at_ms)
    for zone in oldest:
        age_s = max(0.0, now_s - zone.state.refreshed_at_ms / 1_000)
        ages.add_metric([name_to_text(zone.apex), ",".join(zone.primaries)], age_s)
    yield ages
