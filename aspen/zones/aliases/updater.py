"""The leader's tasks that copy the addresses of ALIAS targets into zones.

One task resolves every target in the replica, and updates the aliases whose target is local. Failover depends
on it, so it never waits for anything external. A second task writes the results of the lookups that
`ExternalTargets` makes in the background.

A name keeps its addresses while its target can't be resolved. If the target has no addresses at all, they
stay for the zone's negative TTL: resolvers would cache an empty answer for that long, even if the target came
back at once. After that, a placeholder keeps the name in the zone (`aspen.dns.zones.placeholder`).

All waiting times are kept in memory, and start again with a new leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import AnswerContext, PacketLocation, Resolution, get_parent_name, locate
from aspen.dns.server.dht_fallback import UnknownKey
from aspen.dns.wire.message import CNAME, SOA, A, Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses, has_placeholder, needs_placeholder
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset, negative_ttl
from aspen.errors import InputError, ZoneError
from aspen.state.zones.aliases import Alias
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.aliases.external import ExternalTargets
from aspen.zones.aliases.placeholders import add_placeholder, may_write_placeholders, remove_placeholder
from aspen.zones.aliases.reader import (
    LOOP,
    AliasContexts,
    Aliases,
    AliasFailure,
    AliasFailures,
    resolve_locally,
    resolve_unchecked,
    with_hidden_target,
)
from aspen.zones.aliases.targets import Lookup
from aspen.zones.transaction.draft import Commit, ZoneDraft

log = structlog.get_logger("aspen.dns.aliases")

_NO_ADDRESSES: Final = RRset(0, ())


class _Now(NamedTuple):
    wall_ms: int
    led_for_ms: int
    """The monotonic time, which all waiting times use."""


@dataclass(slots=True, eq=False)
class _Tracked:
    """What the leader remembers about one alias. Changing the alias's target or TTL starts a new one."""

    alias: Alias
    target: bytes
    """The target in lower-cased wire format."""
    is_new: bool
    """True if the alias was set under this leader, and hasn't been compared with a lookup yet."""
    external_name: bytes = b""
    """The name to ask a resolver for, or empty if the target is local."""
    public_name: bytes = b""
    """For a target in a hidden zone, the external name that must stay without addresses."""
    is_urgent: bool = False
    """True if the addresses should be written without delay, because the alias is new or has none."""
    empty_since_ms: int | None = None
    """When the target was first seen without addresses, while the name still has some."""
    failing_since: _Now | None = None
    reason: str = ""
    retry_at_ms: int = 0

    def fail(self, reason: str, now: _Now) -> None:
        if self.failing_since is None:
            self.failing_since = now
            alias = self.alias
            name = str(ZoneName(alias.owner, alias.view))
            log.warning("alias_update_failed", name=name, target=alias.target, reason=reason)
        self.reason = reason

    def fail_and_back_off(self, reason: str, now: _Now) -> None:
        self.fail(reason, now)
        self.retry_at_ms = now.led_for_ms + limits.ALIAS_RETRY_MS

    def recover(self) -> None:
        if self.failing_since is not None:
            self.failing_since = None
            name = str(ZoneName(self.alias.owner, self.alias.view))
            log.info("alias_recovered", name=name, target=self.alias.target)


_Change = tuple[_Tracked, list[RecordUpdate]]
"""An alias, and the updates that bring its records up to date."""
_Planner = Callable[[AnswerContext, ZoneReader, Node, _Tracked, _Now], list[RecordUpdate]]


@dataclass(frozen=True, slots=True)
class AliasTask:
    """One of the periodic leader tasks of an `AliasUpdater`."""

    name: str
    _step: Callable[[_Now], Awaitable[None]]

    @property
    def interval_ms(self) -> int:
        return limits.ALIAS_CHECK_MS

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        await self._step(_Now(now_ms, led_for_ms))
        return False


class AliasUpdater:
    """Keeps the records of all aliases up to date.

    The leader must run `local_task`, and also `external_task` if there are `targets`.
    """

    def __init__(self, aliases: Aliases, commit: Commit, leading_term: Callable[[], int | None]) -> None:
        """`leading_term` returns the current Raft term if this node is the leader, and None otherwise."""
        self._aliases = aliases
        self._commit = commit
        self._leading_term = leading_term
        self.local_task = AliasTask("aliases", self._update_local)
        self.external_task = AliasTask("external aliases", self._update_external)
        self.targets: ExternalTargets | None = None
        """The lookups of external targets, or None if this node doesn't follow them."""
        if aliases.resolver is not None:
            self.targets = ExternalTargets(aliases.resolver, lambda: leading_term() is not None)
        self._term: int | None = None
        """The term to which the following attributes belong."""
        self._tracked: dict[tuple[bytes, bytes, str], _Tracked] = {}
        """All aliases, keyed by apex, owner name and view."""
        self._quiet_until_ms: dict[bytes, int] = {}
        """For each zone that external targets have changed recently, when they may change it again."""
        self._next_report_ms = 0

    async def close(self) -> None:
        if self.targets is not None:
            await self.targets.reset()

    # --- the two tasks ------------------------------------------------------------------------

    async def _update_local(self, now: _Now) -> None:
        await self._load_aliases()
        await self._update(tuple(self._tracked.values()), self._plan_local, now)
        if self.targets is None:
            await self._update_external(now)  # Without lookups, this is too little work for a second task.
            return
        external = self._external()
        urgent = {tracked.external_name for tracked in external if tracked.is_urgent}
        names = {tracked.external_name for tracked in external}
        names.update(tracked.public_name for tracked in self._tracked.values() if tracked.public_name)
        self.targets.track(names, urgent, now.led_for_ms)

    async def _update_external(self, now: _Now) -> None:
        if self._term != self._leading_term():
            return  # The other task hasn't run in this term yet.
        self._quiet_until_ms = {
            apex: until_ms for apex, until_ms in self._quiet_until_ms.items() if until_ms > now.led_for_ms
        }
        for apex in await self._update(self._external(), self._plan_external, now):
            self._quiet_until_ms[apex] = now.led_for_ms + limits.ALIAS_LOOKUP_MIN_MS
        await self._report_failures(now)

    def _external(self) -> list[_Tracked]:
        return [tracked for tracked in self._tracked.values() if tracked.external_name]

    async def _load_aliases(self) -> None:
        term = self._leading_term()
        is_new_term = term != self._term
        if is_new_term:
            await self.close()
            self._tracked = {}
            self._quiet_until_ms = {}
            self._next_report_ms = 0
            self._term = term
        known = self._tracked
        self._tracked = {}
        for alias in self._aliases.all():
            key = (alias.apex, alias.owner, alias.view)
            tracked = known.get(key)
            if tracked is None or tracked.alias != alias:
                tracked = _Tracked(alias, alias.canonical_target, is_new=not is_new_term)
            self._tracked[key] = tracked

    async def _report_failures(self, now: _Now) -> None:
        """Replicate the list of failing aliases if it has changed."""
        # An older leader would leave the report in place forever.
        if now.led_for_ms < self._next_report_ms or not may_write_placeholders(self._aliases.settings):
            return
        failures = _summarize_failures(self._tracked.values(), now)
        if failures != self._aliases.failures():
            self._next_report_ms = now.led_for_ms + limits.ALIAS_REPORT_MS
            await self._aliases.report_failures(failures)

    # --- writing ------------------------------------------------------------------------------

    async def _update(self, selected: Iterable[_Tracked], plan: _Planner, now: _Now) -> set[bytes]:
        """Apply the updates that `plan` returns for each alias, and return the zones that had any."""
        changed_zones: set[bytes] = set()
        context = self._aliases.served()
        if context is None:
            return changed_zones
        contexts = AliasContexts(context)
        pace = Pace()
        pending: dict[ZoneName, list[_Change]] = {}
        pending_counts = Counter[ZoneName]()
        for tracked in selected:
            if now.led_for_ms < tracked.retry_at_ms:
                continue
            await pace.throttle()
            zone = ZoneName(tracked.alias.apex, tracked.alias.view)
            with pace:
                updates = self._plan(contexts.of(tracked.alias), tracked, plan, now)
            if updates is None:
                await self._aliases.delete(tracked.alias)
            elif updates:
                changed_zones.add(zone.apex)
                pending.setdefault(zone, []).append((tracked, updates))
                pending_counts[zone] += len(updates)
                if pending_counts[zone] >= limits.ALIAS_CHANGES:
                    del pending_counts[zone]
                    await self._apply(pending.pop(zone), now)
        for changes in pending.values():
            await self._apply(changes, now)
        return changed_zones

    async def _apply(self, changes: Sequence[_Change], now: _Now) -> None:
        """Apply changes to one zone in one command. If it is rejected, bisect to find the failing aliases."""
        # Skip aliases that have been changed or deleted in the meantime.
        changes = [(tracked, updates) for tracked, updates in changes if self._aliases.has(tracked.alias)]
        if not changes:
            return
        first, _ = changes[0]

        async def build(draft: ZoneDraft) -> None:
            # The ALIAS stage adds or removes the placeholder of a name whose addresses change.
            draft.add_updates(update for _, updates in changes for update in updates)

        try:
            await self._commit(ZoneName(first.alias.apex, first.alias.view), build)
        except ZoneError as error:
            if len(changes) == 1:
                first.fail_and_back_off(str(error), now)
                return
            middle = len(changes) // 2
            await self._apply(changes[:middle], now)
            await self._apply(changes[middle:], now)

    # --- planning -----------------------------------------------------------------------------

    def _plan(
        self, context: AnswerContext, tracked: _Tracked, plan: _Planner, now: _Now
    ) -> list[RecordUpdate] | None:
        """Return the updates for one alias, or None if a dynamic update has replaced it with a CNAME."""
        zone = context.zones.get(tracked.alias.apex)
        if zone is None or zone.primaries:  # The zone is disabled or read-only.
            tracked.external_name = b""
            tracked.recover()
            return []
        node = zone.node(tracked.alias.owner) or {}
        if CNAME in node:
            if _is_cname_inherited(zone, tracked.alias.owner):
                return [RecordUpdate(ChangeKind.DELETE_RRSET, tracked.alias.owner, CNAME)]
            return None
        try:
            return plan(context, zone, node, tracked, now)
        except UnknownKey:
            tracked.fail_and_back_off("the cluster has no packet for its key", now)
        except InputError as error:
            tracked.fail_and_back_off(str(error), now)
        return self._repair_placeholder(tracked.alias, node)

    def _plan_local(
        self, context: AnswerContext, zone: ZoneReader, node: Node, tracked: _Tracked, now: _Now
    ) -> list[RecordUpdate]:
        """Find out whether the target is local, and return the updates if it is."""
        tracked.is_urgent = tracked.is_new or not has_addresses(node)
        tracked.external_name = b""
        hidden = with_hidden_target(context, tracked.alias)
        if hidden is not None and self._exists_only_privately(context, tracked):
            context = hidden
        else:
            tracked.public_name = b""
        wanted: dict[int, RRset] = {}
        for rrtype in ADDRESS_TYPES:
            resolution = resolve_locally(context, tracked.target, rrtype)
            if resolution.upstream_name:
                tracked.external_name = resolution.upstream_name
                return []
            if resolution.rcode in (Rcode.NOERROR, Rcode.NXDOMAIN) and not resolution.zone_expired:
                wanted[rrtype] = _local_addresses(resolution, rrtype, tracked.alias.ttl)
        updates = self._address_updates(zone, node, tracked, wanted, now)
        if updates and self._leads_into_loop(context, tracked):
            raise InputError("the ALIAS is part of a loop")
        updates = updates or self._repair_placeholder(tracked.alias, node)
        if not updates:
            tracked.recover()
        return updates

    def _exists_only_privately(self, context: AnswerContext, tracked: _Tracked) -> bool:
        """Return True if the alias's audience finds nothing at the target, so no hidden zone overrides it."""
        resolution = resolve_locally(context, tracked.target, A)
        name = resolution.upstream_name
        if not name:
            return resolution.rcode == Rcode.NXDOMAIN
        if self.targets is None:
            return True
        lookup = self.targets.results.get(name)
        if lookup is None or lookup.error:
            return tracked.public_name == name  # A resolver's failure changes nothing.
        tracked.public_name = name
        return not lookup.chain and not any(lookup.addresses.values())

    def _plan_external(
        self, context: AnswerContext, zone: ZoneReader, node: Node, tracked: _Tracked, now: _Now
    ) -> list[RecordUpdate]:
        alias = tracked.alias
        lookup = None if self.targets is None else self.targets.results.get(tracked.external_name)
        if lookup is None:
            return self._repair_placeholder(alias, node)
        wanted = _external_addresses(context, lookup, alias.ttl)
        updates = self._address_updates(zone, node, tracked, wanted, now)
        # Without a CNAME in the resolver's answer, the lookup can't have led back to the cluster.
        if alias.owner in lookup.chain or (
            updates and lookup.chain and self._leads_into_loop(context, tracked)
        ):
            tracked.fail(LOOP, now)
            return self._repair_placeholder(alias, node)
        is_urgent = tracked.is_new or not has_addresses(node)
        if lookup.addresses:
            tracked.is_new = False
        if alias.apex in self._quiet_until_ms and not is_urgent:
            updates = []
        updates = updates or self._repair_placeholder(alias, node)
        if lookup.error:
            tracked.fail(lookup.error, now)
        elif not updates:
            tracked.recover()
        return updates

    def _address_updates(
        self, zone: ZoneReader, node: Node, tracked: _Tracked, wanted: Mapping[int, RRset], now: _Now
    ) -> list[RecordUpdate]:
        """Return the updates that give a name the `wanted` addresses. Other address types don't change."""
        owner = tracked.alias.owner
        if not has_addresses(node) or has_addresses({**node, **wanted}):
            tracked.empty_since_ms = None
        elif not self._may_remove_last_addresses(zone, tracked, now):
            return []
        updates: list[RecordUpdate] = []
        for rrtype, addresses in wanted.items():
            current = node.get(rrtype)
            if addresses == current:
                continue
            if current is not None:
                updates.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype))
            ttl, rdatas = addresses
            updates += [RecordUpdate(ChangeKind.ADD, owner, rrtype, ttl, rdata) for rdata in rdatas]
        return updates

    def _may_remove_last_addresses(self, zone: ZoneReader, tracked: _Tracked, now: _Now) -> bool:
        """Start or continue the grace period of a name whose target has no addresses."""
        if tracked.empty_since_ms is None:
            tracked.empty_since_ms = now.led_for_ms
        soa = (zone.node(zone.apex) or {})[SOA]
        grace_ms = min(1_000 * negative_ttl(soa), limits.ALIAS_GRACE_MAX_MS)
        if tracked.external_name:
            grace_ms = max(grace_ms, limits.ALIAS_EXTERNAL_GRACE_MIN_MS)
        if now.led_for_ms - tracked.empty_since_ms < grace_ms:
            return False
        # While older members rule out a placeholder, only the addresses can keep the name in the zone.
        return tracked.alias.owner == zone.apex or may_write_placeholders(self._aliases.settings)

    def _repair_placeholder(self, alias: Alias, node: Node) -> list[RecordUpdate]:
        """Return the update for a placeholder that is missing or superfluous, as after an upgrade."""
        is_needed = needs_placeholder(alias.apex, alias.owner, node)
        if is_needed == has_placeholder(node):
            return []
        if not is_needed:
            return [remove_placeholder(alias.owner)]
        return [add_placeholder(alias.owner)] if may_write_placeholders(self._aliases.settings) else []

    def _leads_into_loop(self, context: AnswerContext, start: _Tracked) -> bool:
        """Return True if an alias leads into a loop of aliases, where addresses would circulate forever."""
        seen: set[_Tracked] = set()
        tracked: _Tracked | None = start
        while tracked is not None and tracked not in seen:
            seen.add(tracked)
            name = tracked.target
            for records in resolve_unchecked(context, name, A).answer:
                if records.rrtype == CNAME:
                    name = records.rdatas[0].lower()
            lookup = None if self.targets is None else self.targets.results.get(name)
            if lookup is not None and lookup.chain:
                name = lookup.chain[-1]
            if resolve_unchecked(context, name, A).upstream_name:
                return False
            apex, owner = _answering_owner(context, name)
            tracked = self._tracked.get((apex, owner, start.alias.view))
        return tracked is not None


def _is_cname_inherited(zone: ZoneReader, owner: bytes) -> bool:
    """The zone's CNAME shows through a variant's ALIAS that an older version stored without a placeholder."""
    return isinstance(zone, VariantZone) and CNAME not in (zone.own.node(owner) or {})


def _answering_owner(context: AnswerContext, name: bytes) -> tuple[bytes, bytes]:
    """Return the apex and the owner name that answer for `name`. The owner may be a wildcard (RFC 4592)."""
    zone = locate(context, name, A)
    if zone is None or isinstance(zone, PacketLocation):
        return b"", name  # No zone answers for the name, so it can't be an alias.
    if zone.node(name) is not None:
        return zone.apex, name
    while zone.node(name) is None:
        name = get_parent_name(name)
    # `name` is now the closest existing ancestor. Prepend the label `*`, in wire format.
    return zone.apex, b"\x01*" + name


def _external_addresses(context: AnswerContext, lookup: Lookup, ttl: int) -> dict[int, RRset]:
    """Return the addresses of an external target, by record type.

    Its CNAME records may lead back into a zone that has variants. The resolver has then seen the view of its
    own address, which must not end up in another view, so the rest of the chain is resolved here.
    """
    for name in lookup.chain:
        zone = context.zones.find(name)
        if not isinstance(zone, LmdbZone) or not zone.variants:
            continue
        resolutions = {rrtype: resolve_locally(context, name, rrtype) for rrtype in lookup.addresses}
        if not any(resolution.upstream_name for resolution in resolutions.values()):
            return {rrtype: _local_addresses(found, rrtype, ttl) for rrtype, found in resolutions.items()}
    return {rrtype: RRset(ttl, rdatas) for rrtype, rdatas in lookup.addresses.items()}


def _local_addresses(resolution: Resolution, rrtype: int, max_ttl: int) -> RRset:
    """Return the addresses of a local target, which may be an empty RRset."""
    rrsets = [records for records in resolution.answer if records.rrtype == rrtype]
    if not rrsets:
        return _NO_ADDRESSES
    ttl = min(max_ttl, *(records.ttl for records in resolution.answer))
    addresses = make_rrset(rrtype, ttl, (rdata for records in rrsets for rdata in records.rdatas))
    if resolution.service_type:
        # The addresses are sorted, so the choice doesn't change with the rotation.
        return RRset(ttl, addresses.rdatas[: limits.ALIAS_SERVICE_ADDRESSES])
    return addresses


def _summarize_failures(aliases: Iterable[_Tracked], now: _Now) -> AliasFailures:
    failing = [(tracked.failing_since, tracked) for tracked in aliases if tracked.failing_since is not None]
    failing.sort(key=lambda pair: pair[0].led_for_ms)
    oldest = (
        AliasFailure(
            name_to_text(tracked.alias.owner),
            tracked.alias.target,
            since.wall_ms // 1_000,
            tracked.reason[: limits.ALIAS_REASON_CHARS],
            tracked.alias.view,
        )
        for since, tracked in failing[: limits.ALIAS_REPORTED_FAILURES]
    )
    persistent_count = sum(
        now.led_for_ms - since.led_for_ms >= limits.ALIAS_FAILING_MS for since, _ in failing
    )
    return AliasFailures(persistent_count, tuple(oldest))
