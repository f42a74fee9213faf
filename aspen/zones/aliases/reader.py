"""ALIAS records, which give a name the addresses of another name. Unlike a CNAME, they work at the apex.

Each alias is stored as a cluster setting, separately from the zone's records. The leader copies the A and
AAAA records of the target into the zone (`updater`). From there they are signed, transferred and served
like any other records.

A target is *local* if the cluster has its addresses, and *external* if only a resolver can tell them
(`targets`). This module reads the aliases, and reports on their targets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.explain import OutsideName
from aspen.dns.answer.forward_rules import NO_RULES
from aspen.dns.answer.lookup import AnswerContext, Verdict, search
from aspen.dns.client import DnsClient
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import ZoneReader
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_types import AliasLookup
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import STORED_ALIASES, Alias, alias_setting, read_aliases
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import read_in_view
from aspen.zones.aliases.failures import (
    FAILURE_REPORT,
    AliasFailures,
    FailureSource,
    best_explanation,
    overdue_failures,
)
from aspen.zones.aliases.resolution import UNKNOWN, Lookups, Resolved, approvals, resolve_target
from aspen.zones.aliases.targets import Lookup, look_up
from aspen.zones.lookup.audiences import Clients, stored_zones

TYPE: Final = "ALIAS"
ENABLE_HINT: Final = "to follow external names, run `aspen config set dns_server.alias_outside true`"
LOOP: Final = "it leads back to the ALIAS"

# A client waits at most this long for the lookup of an external target.
_ALIAS_PROBE_MS: Final = 3_500


class Aliases:
    """Access to the ALIAS records of all zones."""

    def __init__(
        self,
        settings: LmdbSettings,
        proposer: Proposer,
        served: Callable[[], AnswerContext | None],
        resolver: DnsClient | None = None,
    ) -> None:
        """`served` returns the data that the DNS server answers from, or None if it isn't available.

        Without a `resolver`, external targets aren't followed.
        """
        self.settings = settings
        self._proposer = proposer
        self.served = served
        self.resolver = resolver
        self.watch: FailureSource | None = None
        """This node's own comparisons. A dry run has none."""
        self._lookup_slots = asyncio.Semaphore(limits.ALIAS_LOOKUPS)

    def _clients(self) -> Clients | None:
        served = self.served()
        if served is None or not isinstance(served.zones, LmdbZones):
            return None
        return Clients(served.zones, served)

    def trusts_subnets(self) -> bool:
        """Return True if this node lets some resolvers select views by EDNS Client Subnet."""
        served = self.served()
        return served is not None and served.policy.subnet_clients is not None

    def exist(self) -> bool:
        return self.settings.any_under(STORED_ALIASES.prefix)

    def in_zone(self, name: ZoneName) -> list[Alias]:
        """Return the aliases of a zone or variant, sorted by name."""
        if not name.view:
            return list(self._with_prefix(alias_setting(name.apex)))
        zone = read_in_view(self.settings.store, *name)
        aliases = () if zone is None else zone.aliases().values()
        return sorted(aliases, key=lambda alias: name_to_text(alias.owner))

    def has(self, alias: Alias) -> bool:
        """Return True if the alias still exists unchanged."""
        return alias in self._with_prefix(alias.setting)

    def _with_prefix(self, prefix: str) -> Iterator[Alias]:
        return read_aliases(self.settings.under(prefix).items())

    async def delete(self, alias: Alias) -> None:
        await propose_setting(self._proposer, alias.delete())

    # --- failures -----------------------------------------------------------------------------

    def failures(self) -> AliasFailures:
        """Return the aliases that count as failing."""
        own = AliasFailures() if self.watch is None else self.watch.failures()
        return overdue_failures(own, self.leaders_report())

    def leaders_report(self) -> AliasFailures:
        return FAILURE_REPORT.get(self.settings) or AliasFailures()

    async def report_failures(self, failures: AliasFailures) -> None:
        await propose_setting(self._proposer, FAILURE_REPORT.put(failures))

    # --- external targets ---------------------------------------------------------------------

    def external_name(self, name: ZoneName, target: bytes) -> bytes:
        """Return the name that a resolver must be asked for, or nothing if the lower-cased target is local.

        It differs from the target if local CNAME records lead to it. A node without DNS can't tell, and
        treats all targets as local. Forwarding rules are ignored, so that they never get an ALIAS rejected.
        """
        clients = self._clients()
        if clients is None:
            return b""
        alias = Alias(name.apex, name.apex, name_to_text(target), limits.ALIAS_TTL_S, name.view)
        alias = msgspec.structs.replace(alias, approved=approvals(Clients(clients.zones), alias, old=None))
        clients.rules = NO_RULES
        outside = _resolve(clients, alias).external_name
        return b"" if outside is None else outside.name

    async def _resolve_all(
        self, aliases: Iterable[Alias], lookups: Lookups | None = None
    ) -> dict[Alias, Resolved]:
        clients = self._clients()
        if clients is None:
            return dict.fromkeys(aliases, UNKNOWN)
        return {alias: _resolve(clients, alias, lookups) async for [alias] in Pace().batches(aliases, 1)}

    async def _look_up_all(
        self, resolver: DnsClient, names: Iterable[OutsideName], deadline_s: float
    ) -> dict[OutsideName, Lookup]:
        """Look up names for a waiting client. Those that take too long are reported as failures."""
        timed_out = Lookup({}, f"no answer within {_ALIAS_PROBE_MS / 1_000:g} s")
        results = dict.fromkeys(names, timed_out)
        remaining = iter(tuple(results))

        async def work() -> None:
            for name in remaining:
                async with self._lookup_slots:
                    results[name] = await look_up(resolver, name)

        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                await asyncio.gather(*(work() for _ in range(min(len(results), limits.ALIAS_LOOKUPS))))
        return results

    async def _probe(
        self, targets: dict[Alias, Resolved], results: dict[OutsideName, Lookup]
    ) -> dict[Alias, AliasLookup]:
        """Look up the external targets. One server's answer may lead to a name that is another's."""
        described: dict[Alias, AliasLookup] = {}
        deadline_s = asyncio.get_running_loop().time() + _ALIAS_PROBE_MS / 1_000
        for _ in range(limits.DNS_UPSTREAM_CROSSINGS):
            names = {alias: target.external_name for alias, target in targets.items()}
            pending = {alias: name for alias, name in names.items() if name and name not in results}
            if self.resolver is None or not pending:
                break
            results |= await self._look_up_all(self.resolver, pending.values(), deadline_s)
            targets = await self._resolve_all(pending, results.get)
            described |= {
                alias: _describe(alias, targets[alias], results[name]) for alias, name in pending.items()
            }
        return described

    async def probe(self, name: ZoneName, owners: Collection[bytes]) -> tuple[AliasLookup, ...]:
        """Look up the external targets of the aliases at these names now, if this node follows them."""
        targets = await self._resolve_all(alias for alias in self.in_zone(name) if alias.owner in owners)
        lookups = await self._probe(targets, {})
        return tuple(lookups.values())

    async def findings(
        self,
        zone: LmdbZone,
        owners: Collection[bytes] | None,
        results: dict[OutsideName, Lookup] | None = None,
    ) -> list[ZoneFinding]:
        """Return the lint warnings about a zone's aliases, or about those at `owners` (see `check_zone`).

        The lookups that this takes are added to `results`.
        """
        aliases = self.in_zone(ZoneName(zone.apex, zone.view))
        targets = await self._resolve_all(
            alias for alias in aliases if owners is None or alias.owner in owners
        )
        # The leader may not have copied the addresses to a new ALIAS yet.
        alias_owners = {alias.owner for alias in aliases}
        lookups = await self._probe(targets, {} if results is None else results)
        report = self.leaders_report()
        reported = {failure.key: failure for failure in report.oldest}
        clients = self._clients()
        findings = []
        async for [(alias, resolved)] in Pace().batches(targets.items(), 1):
            name = name_to_text(alias.owner)
            own = None if self.watch is None else self.watch.failure(alias)
            failure = best_explanation(own, reported.get((name, alias.view, alias.target)))
            lookup = lookups.get(alias)
            if failure is not None:
                rule = "alias-failing"
                reason = f"the leader {failure.describe()}; the name keeps its last addresses"
            elif resolved.external_name is None:
                target = alias.canonical_target
                if (
                    target in alias_owners
                    or clients is None
                    or not _lacks_addresses(clients, zone, alias, resolved)
                ):
                    continue
                rule = "no-address"
                reason = f"{alias.target} has no addresses"
            elif lookup is None:
                rule = "no-address"
                external_name = name_to_text(resolved.external_name.name)
                reason = f"the cluster doesn't serve the name {external_name}, so the ALIAS "
                reason += f"gets no addresses: {ENABLE_HINT}"
            elif lookup.error:
                rule = "alias-failing"
                reason = f"{alias.target} can't be looked up ({lookup.error}); "
                reason += "the name keeps its last addresses"
            elif not lookup.addresses:
                rule = "no-address"
                reason = f"{alias.target} has no addresses"
            elif report.persistent_count > len(reported) and _addresses(zone, alias) != set(lookup.addresses):
                rule = "alias-failing"
                reason = f"the name's addresses differ from those of {alias.target}, and the leader reports "
                reason += "many failing aliases: check the zone on the leader to see the reason"
            else:
                continue
            findings.append(ZoneFinding("warning", name, TYPE, rule, reason))
        return findings


def _addresses(zone: ZoneReader, alias: Alias) -> set[str]:
    node = zone.node(alias.owner) or {}
    rrsets = (node[rrtype] for rrtype in ADDRESS_TYPES if rrtype in node)
    return {str(ip_address(rdata)) for rrset in rrsets for rdata in rrset.rdatas}


def _resolve(clients: Clients, alias: Alias, lookups: Lookups | None = None) -> Resolved:
    target = alias.canonical_target
    if relative_to(target, alias.apex) is not None and not clients.zones.has(alias.apex):
        return UNKNOWN  # The zone is about to be created.
    return resolve_target(clients.lookup_for(alias), target, alias.approved, lookups)


def _lacks_addresses(clients: Clients, zone: LmdbZone, alias: Alias, resolved: Resolved) -> bool:
    """Return True if a target in one of the cluster's zones has no addresses."""
    target = alias.canonical_target
    is_in_zone = resolved.answered_by is not None or clients.zones.find(target, views=()) is not None
    if not is_in_zone or not resolved.addresses:
        return False
    try:  # The check of a variant is about what its clients see, even if it only inherits the ALIAS.
        answer = clients.lookup_for(msgspec.structs.replace(alias, view=zone.view)).answer(target)
    except UnknownKey:
        return False
    for name, served in stored_zones(answer):
        # In a dry run, `zone` has changes that the DNS server doesn't know.
        if name == target and served.apex == zone.apex:
            if _leads_to_addresses(zone, target):
                return False
            if _leads_to_addresses(served, target):
                return True
    if resolved.is_hidden or answer.ipv4.outside_names:
        return not has_addresses(resolved.addresses)
    return not (answer.ipv4.resolution.answer or answer.ipv6.resolution.answer)


def _leads_to_addresses(zone: ZoneReader, name: bytes) -> bool:
    """Return True if a name has addresses in a zone, or if the zone refers to another name or server."""
    verdicts = {search(zone, name, rrtype).verdict for rrtype in (A, AAAA)}
    return bool(verdicts - {Verdict.NXDOMAIN, Verdict.NODATA})


def _describe(alias: Alias, resolved: Resolved, lookup: Lookup) -> AliasLookup:
    if alias.owner in resolved.external_chain:
        resolved = Resolved({}, LOOP)
    addresses = tuple(str(ip_address(rdata)) for _, rdatas in resolved.addresses.values() for rdata in rdatas)
    interval_s = max(lookup.interval_ms, limits.ALIAS_LOOKUP_MIN_MS) // 1_000
    return AliasLookup(name_to_text(alias.owner), alias.target, addresses, interval_s, resolved.error)
