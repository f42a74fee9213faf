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

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    Resolution,
    Upstream,
    Verdict,
    locate,
    resolve,
    search,
)
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.client import DnsClient
from aspen.dns.server.dht_fallback import UnknownKey
from aspen.dns.wire.message import AAAA, CNAME, NS, A
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import InputError
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import STORED_ALIASES, Alias, alias_setting, read_aliases
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import read_in_view
from aspen.zones.aliases.failures import (
    FAILURE_REPORT,
    AliasFailures,
    FailureSource,
    best_explanation,
    overdue_failures,
)
from aspen.zones.aliases.sources import AliasSources, approvals
from aspen.zones.aliases.targets import Lookup, look_up

TYPE: Final = "ALIAS"
ENABLE_HINT: Final = "to follow external names, set dns_server.alias_outside on every node"
LOOP: Final = "it leads back to the ALIAS"
PRIVATE: Final = "fewer clients may query it than the ALIAS: somebody who may read it must set the ALIAS"


class AliasLookup(msgspec.Struct, frozen=True):
    """The result of looking up the external target of an ALIAS."""

    name: str
    """The name that has the ALIAS."""
    target: str
    addresses: tuple[str, ...]
    interval_s: int
    """About how often the leader repeats the lookup. It follows the TTL in the resolver's answer."""
    error: str
    """Why the lookup failed for at least one address family, or empty if it succeeded."""


def resolve_unchecked(context: AnswerContext, name: bytes, rrtype: int) -> Resolution:
    """Resolve a name until it leaves the cluster (`upstream_name`). Raises `UnknownKey`."""
    return resolve(context, name, rrtype, client=None, upstream=Upstream.STOP)


def resolve_locally(context: AnswerContext, name: bytes, rrtype: int) -> Resolution:
    """Like `resolve_unchecked`, for an answer that an ALIAS will use.

    Also raises `InputError` if it passes a private zone for which the ALIAS has no approval.
    """
    resolution = resolve_unchecked(context, name, rrtype)
    sources = context.zones
    if isinstance(sources, AliasSources):
        redirected = (records.rdatas[0].lower() for records in resolution.answer if records.rrtype == CNAME)
        for link in (name, *redirected):
            zone = _guarding_zone(context, link, rrtype)
            if zone is not None and sources.is_private(zone) and not sources.is_approved(zone):
                raise InputError(PRIVATE)
    if any(records.rrtype == NS for records in resolution.authority):
        raise InputError("the target is below a private delegation, whose names no resolver is asked for")
    return resolution


def _guarding_zone(context: AnswerContext, name: bytes, rrtype: int) -> ZoneReader | None:
    """Return the zone, if any, whose audience decides whether an ALIAS may copy a name's addresses."""
    source = locate(context, name, rrtype)
    if source is None:
        return None
    if isinstance(source, PacketLocation):
        # Read the zone even if it doesn't govern, so that the ALIAS is examined again when that changes.
        zone = context.zones.get(source.origin.name)
    elif source.lists_services:
        zone = source.governor
    else:
        return source.governor
    return zone if zone is not None and zone.settings.include_generated else None


def with_hidden_target(context: AnswerContext, alias: Alias) -> AnswerContext | None:
    """Add the approved zones that the alias's audience lacks, or return None if it leads into none."""
    if not alias.approved or not isinstance(context.zones, AliasSources):
        return None
    sources = context.zones.revealing(alias.approved)
    is_hidden = any(sources.is_hidden(zone) for _, zone in sources.chain())
    return context._replace(zones=sources) if is_hidden else None


class AliasContexts:
    """Gives each alias the data that it sees. Create one for each request or each run of a task."""

    def __init__(self, served: AnswerContext) -> None:
        self._served = served
        self._audiences: Audiences | None = None

    def of(self, alias: Alias) -> AnswerContext:
        zones = self._served.zones
        if not isinstance(zones, LmdbZones):
            return self._served
        self._audiences = self._audiences or Audiences(zones)
        return self._served._replace(zones=AliasSources(zones, self._audiences, alias))

    def as_if_set(self, alias: Alias) -> Alias:
        """Return an alias with the approvals that the current actor would give it."""
        zones = self._served.zones
        if not isinstance(zones, LmdbZones):
            return alias
        return msgspec.structs.replace(alias, approved=approvals(zones, Audiences(zones), alias, old=None))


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

    def _contexts(self) -> AliasContexts | None:
        served = self.served()
        return None if served is None else AliasContexts(served)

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

    def failures(self, now_s: float) -> AliasFailures:
        """Return the aliases that count as failing."""
        own = AliasFailures() if self.watch is None else self.watch.failures()
        return overdue_failures(own, self.leaders_report(), now_s)

    def leaders_report(self) -> AliasFailures:
        return FAILURE_REPORT.get(self.settings) or AliasFailures()

    async def report_failures(self, failures: AliasFailures) -> None:
        await propose_setting(self._proposer, FAILURE_REPORT.put(failures))

    # --- external targets ---------------------------------------------------------------------

    def external_name(self, name: ZoneName, target: bytes) -> bytes:
        """Return the name that a resolver must be asked for, or nothing if the lower-cased target is local.

        It differs from the target if local CNAME records lead to it. A node without DNS can't tell, and
        treats all targets as local.
        """
        contexts = self._contexts()
        alias = Alias(name.apex, name.apex, name_to_text(target), limits.ALIAS_TTL_S, name.view)
        if contexts is None:
            return b""
        return _external_name(_fullest(contexts, contexts.as_if_set(alias), name.view), alias)

    async def _external_names(self, name: ZoneName, owners: Collection[bytes] | None) -> dict[Alias, bytes]:
        selected = (alias for alias in self.in_zone(name) if owners is None or alias.owner in owners)
        contexts = self._contexts()
        if contexts is None:
            return dict.fromkeys(selected, b"")
        names: dict[Alias, bytes] = {}
        async for batch in Pace().batches(selected, limits.ZONE_CHECK_NAMES):
            names |= {alias: _external_name(_fullest(contexts, alias, name.view), alias) for alias in batch}
        return names

    async def _look_up_all(self, resolver: DnsClient, names: Iterable[bytes]) -> dict[bytes, Lookup]:
        """Look up names for a waiting client. Those that take too long are reported as failures."""
        timed_out = Lookup({}, f"no answer within {limits.ALIAS_PROBE_MS / 1_000:g} s")
        results = dict.fromkeys(names, timed_out)
        remaining = iter(tuple(results))

        async def work() -> None:
            for name in remaining:
                async with self._lookup_slots:
                    results[name] = await look_up(resolver, name)

        with suppress(TimeoutError):
            async with asyncio.timeout(limits.ALIAS_PROBE_MS / 1_000):
                await asyncio.gather(*(work() for _ in range(min(len(results), limits.ALIAS_LOOKUPS))))
        return results

    async def _probe(self, external_names: dict[Alias, bytes]) -> dict[Alias, AliasLookup]:
        if self.resolver is None:
            return {}
        lookups = await self._look_up_all(self.resolver, filter(None, external_names.values()))
        return {alias: _describe(alias, lookups[name]) for alias, name in external_names.items() if name}

    async def probe(self, name: ZoneName, owners: Collection[bytes]) -> tuple[AliasLookup, ...]:
        """Look up the external targets of the aliases at these names now, if this node follows them."""
        lookups = await self._probe(await self._external_names(name, owners))
        return tuple(lookups.values())

    def _lacks_addresses(self, contexts: AliasContexts | None, zone: LmdbZone, alias: Alias) -> bool:
        """Return True if a target in one of the cluster's zones has no addresses.

        In a dry run, `zone` has changes that the DNS server doesn't know.
        """
        target = alias.canonical_target
        context = None if contexts is None else _fullest(contexts, alias, zone.view)
        served = None if context is None else context.zones.find(target)
        if context is None or served is None:
            return False
        if served.apex == zone.apex and _leads_to_addresses(zone, target):
            return False
        if served.apex == zone.apex and _leads_to_addresses(served, target):
            return True
        try:  # The name may also be synthesized, as those of services are.
            answers = [resolve_locally(context, target, rrtype).answer for rrtype in (A, AAAA)]
        except (UnknownKey, InputError):
            return False
        return not any(answers)

    async def findings(self, zone: LmdbZone, owners: Collection[bytes] | None) -> list[ZoneFinding]:
        """Return the lint warnings about a zone's aliases, or about those at `owners` (see `check_zone`)."""
        zone_name = ZoneName(zone.apex, zone.view)
        external_names = await self._external_names(zone_name, owners)
        # The leader may not have copied the addresses to a new ALIAS yet.
        alias_owners = {alias.owner for alias in self.in_zone(zone_name)}
        lookups = await self._probe(external_names)
        report = self.leaders_report()
        reported = {failure.key: failure for failure in report.oldest}
        contexts = self._contexts()
        findings = []
        async for [(alias, external_name)] in Pace().batches(external_names.items(), 1):
            name = name_to_text(alias.owner)
            own = None if self.watch is None else self.watch.failure(alias)
            failure = best_explanation(own, reported.get((name, alias.view, alias.target)))
            lookup = lookups.get(alias)
            if failure is not None:
                rule = "alias-failing"
                reason = f"the leader {failure.describe()}; the name keeps its last addresses"
            elif not external_name:
                target = alias.canonical_target
                if target in alias_owners or not self._lacks_addresses(contexts, zone, alias):
                    continue
                rule = "no-address"
                reason = f"{alias.target} has no addresses"
            elif lookup is None:
                rule = "no-address"
                reason = f"the cluster doesn't serve the name {name_to_text(external_name)}, so the ALIAS "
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


def _fullest(contexts: AliasContexts, alias: Alias, view: str) -> AnswerContext:
    """Return all data that an alias may use, as a view shows it."""
    context = contexts.of(msgspec.structs.replace(alias, view=view))
    return with_hidden_target(context, alias) or context


def _external_name(context: AnswerContext, alias: Alias) -> bytes:
    target = alias.canonical_target
    if relative_to(target, alias.apex) is not None and context.zones.get(alias.apex) is None:
        return b""  # The zone is disabled, or is about to be created.
    try:
        return resolve_locally(context, target, A).upstream_name
    except (UnknownKey, InputError):
        return b""


def _leads_to_addresses(zone: ZoneReader, name: bytes) -> bool:
    """Return True if a name has addresses in a zone, or if the zone refers to another name or server."""
    verdicts = {search(zone, name, rrtype).verdict for rrtype in (A, AAAA)}
    return bool(verdicts - {Verdict.NXDOMAIN, Verdict.NODATA})


def _describe(alias: Alias, lookup: Lookup) -> AliasLookup:
    if alias.owner in lookup.chain:
        lookup = lookup._replace(addresses={}, error=LOOP)
    addresses = tuple(str(ip_address(rdata)) for rdatas in lookup.addresses.values() for rdata in rdatas)
    interval_s = max(lookup.interval_ms, limits.ALIAS_LOOKUP_MIN_MS) // 1_000
    return AliasLookup(name_to_text(alias.owner), alias.target, addresses, interval_s, lookup.error)
