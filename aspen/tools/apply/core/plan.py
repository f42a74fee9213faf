"""Derives the steps that turn one description into another.

No step may show old data to a new audience, or new data to an old one. So a run first takes access away, then
changes the data, and gives access last. An object that both loses and gains clients takes two steps (see
`narrowing`). Every state in between is an ordinary one, from which the next run can plan.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from enum import IntEnum, auto
from itertools import chain
from typing import Any, Final

from msgspec.structs import asdict, replace

from aspen.base.networks import networks
from aspen.dns.zones.audience import audience
from aspen.dns.zones.source import RRsets
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.views import ViewDefinition
from aspen.tools.apply.core import narrowing, records
from aspen.tools.apply.core.alias_targets import AliasTargets, belongs_to_service, redirections
from aspen.tools.apply.core.description import (
    Description,
    Kind,
    Layer,
    Step,
    Zone,
    ZoneConfig,
    layer_name,
    lineage,
)
from aspen.tools.apply.core.moving_clients import MovingClients
from aspen.tools.apply.core.zone_text import name_order

_NO_CLIENTS: Final = ViewDefinition()


class _Phase(IntEnum):
    REVOKE = auto()
    DELETE_ALIASES = auto()
    """Those that would publish other addresses before the edit of their zone."""
    DELETE_DELEGATED_FORWARDS = auto()
    NARROW_ZONES = auto()
    SET_KEYS = auto()
    NARROW_VIEWS = auto()
    DELETE_KEYS = auto()
    CREATE_VIEWS = auto()
    SET_FORWARDS = auto()
    DELETE_CHECKS = auto()
    SET_PRIMARIES = auto()
    DELETE_ZONES_EARLY = auto()
    """Those that publish another zone's data, or are in the way of a CNAME or DNAME."""
    CLEAR_THE_WAY = auto()
    """The edits after which an ALIAS no longer publishes another zone's data."""
    CREATE_ZONES = auto()
    EDIT = auto()
    CREATE_BLOCKED_ZONES = auto()
    """Until its edit, the parent has a CNAME or DNAME in their place."""
    SET_CHECKS = auto()
    DELETE_DELEGATED_ZONES = auto()
    """Their signed parent is about to gain clients, who must not learn of them."""
    WIDEN_ZONES = auto()
    DELETE_ZONES = auto()
    DELETE_FORWARDS = auto()
    SET_ALIASES = auto()
    """An ALIAS may follow only the private zones that exist when it is set."""
    WIDEN_VIEWS = auto()
    CREATE_DELEGATED_FORWARDS = auto()
    DELETE_UNUSED_VARIANTS = auto()
    DELETE_VIEWS = auto()
    SIGN = auto()
    OPEN = auto()
    """The requests that were suspended."""
    OPEN_CATALOG = auto()
    """Its transfer rules apply to every zone that doesn't have its own yet."""
    SET_DORMANT_ALIASES = auto()
    """Earlier, all remaining clients of an ALIAS may see its target. It would copy addresses for good."""
    GRANT = auto()
    REVOKE_OWN = auto()


def senders_that_move(
    old: Mapping[str, ViewDefinition], new: Mapping[str, ViewDefinition], *, between_views: bool = False
) -> ViewDefinition:
    """Return the keys and secondaries whose view changes. Without one, they update the zone itself."""

    def moving(field: str) -> tuple[str, ...]:
        before, after = (
            {entry: name for name, view in views.items() for entry in getattr(view, field)}
            for views in (old, new)
        )
        entries = before.keys() & after.keys() if between_views else before.keys() | after.keys()
        return tuple(sorted(entry for entry in entries if before.get(entry) != after.get(entry)))

    return ViewDefinition(keys=moving("keys"), secondaries=moving("secondaries"))


class Goal:
    """The state that a run must reach, given that unnamed objects stay unless they are pruned."""

    def __init__(
        self, current: Description, wanted: Description, *, prune: bool, publish: bool = False
    ) -> None:
        self.current = current
        self.wanted = wanted
        self.prune = prune
        self.publish = publish
        self.objects = {
            kind: wanted.of(kind) if prune else objects | wanted.of(kind)
            for kind, objects in current.objects.items()
        }
        self.views: dict[str, ViewDefinition] = self.objects.get("view", {})
        self.deleted_zones = {
            name: zone
            for name, zone in current.zones.items()
            if prune and name not in wanted.zones and not self.stays_member(zone)
        }
        self.targets = AliasTargets(
            current,
            wanted,
            prune=prune,
            deleted_zones=self.deleted_zones,
            changed_rules=[name for name, _, _ in self.changes("forward")],
            changed_services=[name for name, _, _ in self.changes("check")],
        )
        self.fresh_aliases: dict[tuple[str, str], set[str]] = {}
        """By zone and view, the names whose ALIAS must start without its earlier addresses and approvals."""
        self.layers = {name: self._layers(name, zone) for name, zone in wanted.zones.items()}
        """By zone and view, the old and new records of each layer that changes. None means no such layer."""

    def stays_member(self, zone: Zone) -> bool:
        catalog = self.wanted.zones.get(zone.member_of)
        if catalog is not None:
            return catalog.config.catalog
        return bool(zone.member_of) and not (self.prune and zone.member_of in self.current.zones)

    def changes_audience(self, name: str, view: str) -> bool:
        """Return True if a layer of an existing zone may lose or gain clients during the run."""
        old = self.current.zones[name]
        new = self.wanted.zones.get(name, old).config
        if (old.config.views, old.config.query_acl) != (new.views, new.query_acl):
            return True
        return bool(view or new.views or new.query_acl) and self.views != self.current.views

    def may_gain_clients(self, name: str, view: str) -> bool:
        if not self.changes_audience(name, view):
            return False
        zone = self.current.zones[name]
        old, new = zone.config, self.wanted.zones.get(name, zone).config
        # An audience doesn't tell keys and secondaries apart, and the caller may be unable to list views.
        if (old.query_acl and old.query_acl != new.query_acl) or (old.views and old.views != new.views):
            return True
        for each in (view, *new.views):
            before, after = (views.get(each, _NO_CLIENTS) for views in (self.current.views, self.views))
            if (before.keys, before.secondaries) != (after.keys, after.secondaries):
                return True
        return not audience(self.current.views, old, view).includes(audience(self.views, new, view))

    def _fresh_aliases(self, name: str, view: str, old: RRsets, new: RRsets) -> set[str]:
        """An ALIAS that finds no addresses keeps those that its name had, which a new audience must not get.

        See `dormant_aliases` for the other reason why a change of the audience matters.
        """
        added = list(records.new_aliases(old, new))
        fresh = [each for each in added if each.dormant]
        if self.publish:
            fresh += records.unmarked_aliases(old, new)
        answered = {owner for owner, rrtype in old if rrtype in ("A", "AAAA", "ALIAS")}
        if view and (name not in self.current.zones or self.changes_audience(name, view)):
            # A variant is edited before its zone, whose old addresses the ALIAS would copy.
            at_new_names = (each for each in added if each.name not in answered)
            fresh += [each for each in at_new_names if self.targets.may_lose_addresses(each, name)]
        if old and self.changes_audience(name, view):
            fresh += [each for each in added if each.name in answered]
            fresh += [each for each in new.values() if each.dormant]
            fresh += [each for each in added if self.targets.may_lose_addresses(each, name)]
        if old and self.may_gain_clients(name, view):
            aliases = (each for each in new.values() if each.type == "ALIAS" and each.data)
            fresh += [each for each in aliases if self.targets.may_lose_addresses(each, name)]
        return {each.name for each in fresh}

    def _layers(self, name: str, zone: Zone) -> dict[str, tuple[RRsets | None, RRsets | None]]:
        existing = self.current.zones[name].layers if name in self.current.zones else {}
        changes: dict[str, tuple[RRsets | None, RRsets | None]] = {}
        for view in sorted({*zone.layers, *(filter(None, existing) if self.prune else ())}):
            layer = existing.get(view, Layer({}))
            old, new = records.current_and_wanted(name, view, layer, zone)
            self.fresh_aliases[name, view] = self._fresh_aliases(name, view, old, new)
            has_records_of_others = len(old) < len(layer.rrsets)
            if view not in existing:
                changes[view] = (None, new)
            elif view not in zone.layers and not (has_records_of_others or layer.is_automatic):
                changes[view] = (old, None)
            elif records.changed_keys(old, new) or self.fresh_aliases[name, view]:
                changes[view] = (old, new)
        return changes

    def unlisted(self) -> Iterator[str]:
        """Describe what the directory doesn't name, and what stays only because nothing is pruned."""
        if self.prune:
            return
        for kind, objects in self.current.objects.items():
            yield from (f"{kind} {name}" for name in objects if name not in self.wanted.of(kind))
        for name, zone in self.current.zones.items():
            wanted = self.wanted.zones.get(name)
            if wanted is not None:
                for view in sorted(zone.layers.keys() - {"", *wanted.layers}):
                    managed, _ = records.current_and_wanted(name, view, zone.layers[view], wanted)
                    if managed:
                        yield f"variant {layer_name(name, view)}"
            elif not self.stays_member(zone):
                yield f"zone {name}"

    def changes(self, kind: Kind) -> list[tuple[str, Any, Any]]:
        old = self.current.of(kind)
        new = self.objects.get(kind, {})
        return [
            (name, old.get(name), new.get(name))
            for name in sorted({*old, *new})
            if old.get(name) != new.get(name)
        ]


def plan(goal: Goal, new_secrets: Collection[tuple[Kind, str]], own_grants: Collection[str]) -> list[Step]:
    """`new_secrets` differ from the stored ones. `own_grants` are the subjects that match the caller."""
    return _Planner(goal, new_secrets, own_grants).steps()


def unprotected_zones(goal: Goal) -> list[str]:
    """Return the zones that would have to refuse some clients for a while, but that the run may not touch."""
    planner = _Planner(goal, new_secrets=(), own_grants=())
    unnamed = goal.current.zones.keys() - goal.wanted.zones.keys() - goal.deleted_zones.keys()
    configs = ((name, goal.current.zones[name].config) for name in sorted(unnamed))
    return [
        name
        for name, config in configs
        if config.enabled and planner.without_moving_clients(name, config) != config
    ]


class _Planner:
    def __init__(
        self, goal: Goal, new_secrets: Collection[tuple[Kind, str]], own_grants: Collection[str]
    ) -> None:
        self._goal = goal
        self._current = goal.current
        self._wanted = goal.wanted
        self._new_secrets = new_secrets
        self._own_grants = own_grants
        self._phases: dict[_Phase, list[Step]] = {phase: [] for phase in _Phase}
        self._moving = senders_that_move(goal.current.views, goal.views)
        self._changed_views = len(goal.changes("view"))
        self._changes_forwards = bool(goal.changes("forward"))
        self._narrow_views = _narrow_views(goal)
        self._clients_of_old_zones = MovingClients(goal.current.views, self._narrow_views, goal.views)
        self._clients_of_new_zones = MovingClients(self._narrow_views, goal.views)
        self._changed_services = {name for name, _, _ in goal.changes("check")}
        self._changed_zones = set(goal.deleted_zones) | {
            name
            for name, zone in goal.wanted.zones.items()
            if goal.layers[name]
            or name not in goal.current.zones
            or goal.current.zones[name].config != zone.config
        }
        self._edited_early = {
            name
            for name, views in goal.layers.items()
            for view in views
            if self._obsolete_aliases(name, view)
        }
        self._restricted_children: dict[str, list[ZoneConfig]] = {}
        for name, zone in chain(goal.current.zones.items(), goal.wanted.zones.items()):
            for parent in lineage(name)[1:] if zone.config.query_acl else ():
                self._restricted_children.setdefault(parent, []).append(zone.config)
        configs = (zone.config for zone in goal.current.zones.values())
        self._catalog = next((config for config in configs if config.is_own_catalog), ZoneConfig())
        self._has_catalog = self._catalog.is_own_catalog or not goal.current.has_all_zones

    def steps(self) -> list[Step]:
        for name in sorted(self._wanted.zones, key=name_order):
            self._plan_zone(name, self._wanted.zones[name])
        # A child must be there before its parent, whose records it may hide.
        for phase in (_Phase.CREATE_ZONES, _Phase.CREATE_BLOCKED_ZONES, _Phase.WIDEN_ZONES):
            self._phases[phase].sort(key=self._count_parents, reverse=True)
        self._plan_deleted_zones()
        self._plan_forwards()
        self._plan_simple("check", _Phase.SET_CHECKS, _Phase.DELETE_CHECKS)
        self._plan_views()
        self._plan_unused_variants()
        changes_data = any(self._phases.values())
        self._plan_simple("tsig-key", _Phase.SET_KEYS, _Phase.DELETE_KEYS)
        self._plan_access("token", narrowing.narrow_token, changes_data)
        self._plan_access("grant", narrowing.narrow_grant, changes_data)
        return _mark_temporary(list(chain.from_iterable(self._phases.values())))

    def _move(self, kind: Kind, name: str, value: Any, *stages: tuple[_Phase, Any]) -> None:
        """Take an object from its current value through those of `stages`."""
        sets_secret = (kind, name) in self._new_secrets and value is not None
        for phase, following in stages:
            if following != value or sets_secret:
                self._phases[phase].append(Step(kind, name, value, following, sets_secret=sets_secret))
                sets_secret = False
            value = following

    # --- everything but zones -----------------------------------------------------------------

    def _changes(self, kind: Kind) -> Iterator[tuple[str, Any, Any]]:
        yield from self._goal.changes(kind)
        for name, value in self._current.of(kind).items():
            if (kind, name) in self._new_secrets and value == self._wanted.of(kind)[name]:
                yield name, value, value

    def _plan_simple(self, kind: Kind, setting: _Phase, deleting: _Phase) -> None:
        for name, old, new in self._changes(kind):
            self._move(kind, name, old, (deleting if new is None else setting, new))

    def _plan_forwards(self) -> None:
        """Rules come early and go late, so that their names always have an answer.

        But a signed parent delegates a rule, and so shows its name. If the parent's audience changes, only
        the old one may learn of an old rule, and only the new one of a new rule.
        """
        zones = self._current.zones
        for name, old, new in self._goal.changes("forward"):
            above = lineage(split_view(name)[0])[1:]
            parents = [each for each in above if each in zones and zones[each].has_signatures]
            is_exposed = any(self._changed_views or self._is_reconfigured(each) for each in parents)
            if new is None:
                phase = _Phase.DELETE_DELEGATED_FORWARDS if is_exposed else _Phase.DELETE_FORWARDS
            else:
                phase = _Phase.CREATE_DELEGATED_FORWARDS if is_exposed and not old else _Phase.SET_FORWARDS
            self._move("forward", name, old, (phase, new))

    def _is_reconfigured(self, name: str) -> bool:
        old = self._current.zones[name]
        return name in self._goal.deleted_zones or self._wanted.zones.get(name, old).config != old.config

    def _plan_access(self, kind: Kind, narrow: Callable[[Any, Any], Any], changes_data: bool) -> None:
        for name, old, new in self._changes(kind):
            if kind == "grant" and name in self._own_grants and old is not None and old.admin:
                self._move(kind, name, old, (_Phase.REVOKE_OWN, new))
            elif old is None:
                self._move(kind, name, old, (_Phase.GRANT, new))
            elif new is None or not changes_data:
                self._move(kind, name, old, (_Phase.REVOKE, new))
            else:
                self._move(kind, name, old, (_Phase.REVOKE, narrow(old, new)), (_Phase.GRANT, new))

    def _plan_views(self) -> None:
        changes = self._goal.changes("view")
        is_only_change = len(changes) == 1 and not any(self._phases.values())
        for name, old, new in changes:
            if old is None or is_only_change:  # Nothing that is old refers to a new view.
                self._move(
                    "view", name, old, (_Phase.CREATE_VIEWS if old is None else _Phase.NARROW_VIEWS, new)
                )
                continue
            last = _Phase.DELETE_VIEWS if new is None else _Phase.WIDEN_VIEWS
            self._move("view", name, old, (_Phase.NARROW_VIEWS, self._narrow_views[name]), (last, new))

    # --- zones --------------------------------------------------------------------------------

    def _plan_zone(self, name: str, zone: Zone) -> None:
        old = self._current.zones.get(name)
        if old is None:
            self._plan_creation(name, zone)
        elif self._is_half_created(name):
            self._finish_creation(name, old.config, zone.config)
        else:
            self._plan_change(name, old, zone)
        signing = zone.signing
        before = None if old is None else old.signing
        if signing is not None and before is not None:  # A field without a value stays as it is.
            signing = replace(
                before, **{key: each for key, each in asdict(signing).items() if each is not None}
            )
            if signing.denial == "nsec":
                signing = replace(signing, nsec3param=None)
        self._move("signing", name, before, (_Phase.SIGN, signing))

    def _suspended(self, name: str, config: ZoneConfig) -> ZoneConfig:
        """Keep out the requests that would reach the wrong variant until the views are final."""
        if narrowing.may_update(config, self._moving):
            config = narrowing.without_updates(config)
        config = self.without_moving_clients(name, config)
        if self._may_gain_private_glue(name, config):
            return narrowing.without_any_transfers(config, has_catalog=self._has_catalog)
        return config

    def _may_gain_private_glue(self, name: str, during: ZoneConfig) -> bool:
        """A signed zone has a child's private glue while the child's query ACL admits all of its clients.

        That may be so only in the middle of a run, and its secondaries would get the glue too.
        """
        old = self._current.zones.get(name)
        children = self._restricted_children.get(name)
        if old is None or not old.has_signatures or not children:
            return False
        final = self._wanted.zones.get(name, old).config
        if (during.views, during.query_acl) != (final.views, final.query_acl):
            return True
        return bool(self._changed_views) and any(config.views for config in (final, *children))

    def without_moving_clients(self, name: str, config: ZoneConfig) -> ZoneConfig:
        if name not in self._changed_zones and self._changed_views <= 1:
            return config
        versions = [each.zones[name] for each in (self._current, self._wanted) if name in each.zones]
        old = {*versions[0].variants, *filter(None, versions[0].layers)}
        new = set(filter(None, versions[-1].layers))
        new |= old - self._goal.layers.get(name, {}).keys()
        is_new = name not in self._current.zones or self._is_half_created(name)
        if is_new:
            old, versions = new, versions[-1:]
        is_public = not any(zone.config.views or zone.config.query_acl for zone in versions)
        if (old or new) and not is_public:
            config = narrowing.without_transfers(config, self._moving, self._catalog)
        clients = self._clients_of_new_zones if is_new else self._clients_of_old_zones
        return narrowing.within_acl(config, clients.query_acl(old, new, is_public=is_public))

    def _plan_creation(self, name: str, zone: Zone) -> None:
        config = zone.config
        if config.is_own_catalog:
            self._move("zone", name, None, (_Phase.OPEN_CATALOG, config))
            return
        phase = self._creation_phase(name)
        if config.primaries:
            secondary = replace(config, catalog=False, member_query_acl=())
            self._move("zone", name, None, (phase, secondary), (_Phase.OPEN, config))
            return
        # An import can only limit the zone to views, so it stays disabled until it has all the rest.
        first = ZoneConfig(views=config.views)
        if first != config or len(zone.layers) > 1:
            first = replace(first, enabled=False)
        layers = {view: self._before_aliases(name, view, keeps_old=False) for view in self._goal.layers[name]}
        self._phases[phase].append(Step("zone", name, None, first, {"": Layer(layers.pop(""))}))
        for view, rrsets in layers.items():
            self._phases[phase] += records.edit_steps(layer_name(name, view), None, rrsets)
        self._move("zone", name, first, (phase, self._suspended(name, config)), (_Phase.OPEN, config))

    def _count_parents(self, step: Step) -> int:
        return sum(name in self._wanted.zones for name in lineage(split_view(step.name)[0])[1:])

    def _creation_phase(self, name: str) -> _Phase:
        return _Phase.CREATE_BLOCKED_ZONES if _is_redirected(self._current, name) else _Phase.CREATE_ZONES

    def _is_half_created(self, name: str) -> bool:
        """Return True if the run enables a zone that copies no changing data, which makes it a new one."""
        old, new = self._current.zones.get(name), self._wanted.zones.get(name)
        if old is None or new is None or old.config.enabled or not new.config.enabled:
            return False
        return (
            old.config.has_source
            and new.config.has_source
            and not old.has_signatures
            and not any(self._publishing(name, layer.rrsets) for layer in old.layers.values())
        )

    def _finish_creation(self, name: str, old: ZoneConfig, new: ZoneConfig) -> None:
        """Keep the order of the interrupted run, in which the zone was there before its parent's edit."""
        phase = self._creation_phase(name)
        self._plan_edits(name, phase, keeps_old=False)
        self._move("zone", name, old, (phase, self._suspended(name, new)), (_Phase.OPEN, new))

    def _plan_change(self, name: str, old: Zone, zone: Zone) -> None:
        new = zone.config
        narrow = self._while_data_changes(name, old.config, new)
        stages = [(_Phase.NARROW_ZONES, narrow)]
        if narrow.catalog and not new.catalog:
            narrow = replace(narrow, catalog=False, member_query_acl=())
            stages.append((_Phase.NARROW_ZONES, narrow))
        if narrow.primaries and narrow.primaries != new.primaries:
            narrow = replace(narrow, primaries=new.primaries)
            stages.append((_Phase.SET_PRIMARIES, narrow))
        self._move("zone", name, old.config, *stages)
        self._plan_edits(name, _Phase.EDIT, keeps_old=narrow.settings == new.settings)
        if new.primaries and not narrow.primaries:
            secondary = replace(narrow, primaries=new.primaries, presigned=False)
            lost: dict[str, Layer] = {"": self._delete_dormant_first(name, "")} if old.layers else {}
            self._phases[_Phase.EDIT].append(Step("zone", name, narrow, secondary, lost))
            narrow = secondary
        wide = replace(narrow, **new.settings)
        during = narrow if new.is_own_catalog else self._suspended(name, wide)
        if self._changed_views or self._changes_forwards:  # An interrupted run may have suspended requests.
            during = narrowing.with_acls_of(during, narrow)
        last = _Phase.OPEN_CATALOG if new.is_own_catalog else _Phase.OPEN
        self._move("zone", name, narrow, (_Phase.WIDEN_ZONES, during), (last, wide), (last, new))

    def _while_data_changes(self, name: str, old: ZoneConfig, new: ZoneConfig) -> ZoneConfig:
        if old == new:
            return self._suspended(name, old)
        target = replace(old, **new.settings)
        inherits = self._has_catalog and not old.is_own_catalog
        narrow = narrowing.narrow_zone(old, new, has_catalog=inherits)
        is_only_narrowed = target == narrowing.narrow_zone(target, old, has_catalog=inherits)
        # Through an ALIAS, a delegation or the catalog, the data of other zones matters too.
        is_only_change = not (
            self._goal.layers[name]
            or len(self._changed_zones) > 1
            or self._changed_views
            or self._changed_services
            or self._changes_forwards
            or old.primaries != new.primaries
        )
        if is_only_change or is_only_narrowed:
            narrow = target
        if "view" in self._current.objects and not set(narrow.views) <= self._current.views.keys():
            narrow = narrowing.closed(replace(narrow, views=old.views))  # Its views don't exist yet.
        return self._suspended(name, narrow)

    def _plan_deleted_zones(self) -> None:
        """Children go before their parents, and a catalog before its members, which it would restore."""
        zones = self._goal.deleted_zones
        widening = self._phases[_Phase.WIDEN_ZONES]
        widened = {step.name for step in widening if self._current.zones[step.name].has_signatures}
        delegating = self._parents_of_changing_children()
        for name in sorted(zones, key=name_order, reverse=True):
            zone = zones[name]
            config = zone.config
            parents = set(lineage(name)[1:])
            phase = _Phase.DELETE_DELEGATED_ZONES if parents & widened else _Phase.DELETE_ZONES
            if config.catalog:
                phase = _Phase.REVOKE
            else:
                config = self._suspended(name, config)
                if zone.has_signatures and name in delegating:
                    config = narrowing.without_any_transfers(config, has_catalog=self._has_catalog)
                self._move("zone", name, zone.config, (_Phase.NARROW_ZONES, config))
            publishes = any(self._publishing(name, layer.rrsets) for layer in zone.layers.values())
            if publishes or _is_redirected(self._wanted, name):
                phase = min(phase, _Phase.DELETE_ZONES_EARLY)
            layers = {view: self._delete_dormant_first(name, view) for view in zone.layers}
            self._phases[phase].append(Step("zone", name, config, None, layers))

    def _parents_of_changing_children(self) -> set[str]:
        """Return the names above the private zones that are new or may gain clients.

        A deleted parent answers until they are ready, but its secondaries must not get their delegations.
        """
        return {
            parent
            for name, zone in self._wanted.zones.items()
            if zone.config.views or zone.config.query_acl
            if name not in self._current.zones or self._is_reconfigured(name)
            for parent in lineage(name)[1:]
        }

    def _plan_unused_variants(self) -> None:
        """A variant can outlast the delegations for which the cluster has kept or restored it."""
        steps = chain.from_iterable(self._phases.values())
        if not self._goal.prune or not any(step.kind in ("zone", "view", "forward") for step in steps):
            return
        for name, zone in self._wanted.zones.items():
            if not zone.config.has_source:  # It has lost its variants in an earlier step.
                continue
            old = self._current.zones.get(name, zone)
            views = {view for view, layer in old.layers.items() if view and layer.maintained}
            if old.has_signatures and len(zone.layers) > 1:  # A new one may come to shadow the zone's others.
                views |= self._views_below(name) - old.layers.keys()
            for view in sorted(views - zone.layers.keys()):
                step = Step("records", layer_name(name, view), None, None, note="if no delegation needs it")
                self._phases[_Phase.DELETE_UNUSED_VARIANTS].append(step)

    def _views_below(self, parent: str) -> set[str]:
        """Return the views of the rules and private zones that a zone may have to delegate."""
        children = [split_view(name) for name in self._wanted.of("forward")]
        children += [(name, view) for name, zone in self._wanted.zones.items() for view in zone.config.views]
        return {view for name, view in children if view and parent in lineage(name)[1:]}

    # --- records ------------------------------------------------------------------------------

    def _plan_edits(self, name: str, phase: _Phase, *, keeps_old: bool) -> None:
        """Variants first hide more, then the zone changes, and then they hide less."""
        changes = self._goal.layers[name]
        first: list[Step] = []
        last: list[Step] = []
        base: list[Step] = []
        names: set[str] = set()
        for view in sorted(changes, key=self._view_size):
            old, final = changes[view]
            layer = layer_name(name, view)
            if self._obsolete_aliases(name, view):
                phase = _Phase.CLEAR_THE_WAY
                old = self._delete_aliases_first(name, view)
            if final is None:
                last.insert(0, Step("records", layer, old, None))
                continue
            new = self._before_aliases(name, view, keeps_old=keeps_old)
            if view:
                cover = records.covering(old or {}, new, names)
                first += records.edit_steps(layer, old, cover)
                last[:0] = records.edit_steps(layer, cover, new)
            else:
                names = {owner for owner, _ in records.changed_keys(old or {}, new)}
                base += records.edit_steps(layer, old, new)
        self._phases[phase] += first + base + last

    def _waking_aliases(self, name: str, view: str) -> set[str]:
        """Return the names whose ALIAS must go before the layer loses clients (see `dormant_aliases`)."""
        old, new = (rrsets or {} for rrsets in self._goal.layers[name][view])
        owners = self._goal.fresh_aliases[name, view]
        if old and self._goal.changes_audience(name, view):
            dormant = {each.name for each in old.values() if each.dormant}
            return owners | (dormant - {each.name for each in records.unmarked_aliases(old, new)})
        return owners

    def _delete_dormant_first(self, name: str, view: str) -> Layer:
        """Plan the deletion of dormant aliases in a layer that goes later, and return what remains of it."""
        layer = self._current.zones[name].layers[view]
        owners = {each.name for each in layer.rrsets.values() if each.dormant}
        if not (owners and self._goal.changes_audience(name, view)):
            return layer
        remaining = records.without_aliases(layer.rrsets, owners, is_variant=bool(view))
        self._phases[_Phase.DELETE_ALIASES] += records.edit_steps(
            layer_name(name, view), layer.rrsets, remaining
        )
        return layer._replace(rrsets=remaining)

    def _obsolete_aliases(self, name: str, view: str) -> set[tuple[str, str]]:
        old, new = (rrsets or {} for rrsets in self._goal.layers[name][view])
        keys = ((owner, "ALIAS") for owner in self._waking_aliases(name, view))
        replaced = (old[key] for key in keys if key in old)
        obsolete = self._exposing(name, old) - self._publishing(name, new)
        return obsolete | {(each.name, target.lower()) for each in replaced for target in each.data}

    def _delete_aliases_first(self, name: str, view: str) -> RRsets:
        """Plan the deletions that can't wait for a layer's edit, and return the records that remain.

        The target's zone may be edited just as early. And in other views, the target has other addresses.
        """
        old = self._goal.layers[name][view][0] or {}
        changes_views = self._current.zones[name].config.views != self._wanted.zones[name].config.views
        waking = self._waking_aliases(name, view)
        owners = {
            owner
            for owner, target in self._obsolete_aliases(name, view)
            if changes_views
            or owner in waking
            or not self._edited_early.isdisjoint(set(lineage(target)) - {name})
        }
        remaining = records.without_aliases(old, owners, is_variant=bool(view))
        self._phases[_Phase.DELETE_ALIASES] += records.edit_steps(layer_name(name, view), old, remaining)
        return remaining

    def _view_size(self, view: str) -> int:
        """The variant of a nested view keeps the enclosing one's from its clients, so it must come first."""
        definition = self._goal.views.get(view) or self._current.views.get(view, _NO_CLIENTS)
        return networks(definition.networks).address_count() if view else -1

    def _before_aliases(self, name: str, view: str, *, keeps_old: bool) -> RRsets:
        """Plan a later step for each ALIAS whose target isn't ready, and return the records until then."""
        old, new = (rrsets or {} for rrsets in self._goal.layers[name][view])
        owners = {owner for owner, _ in old}
        unready = self._publishing(name, new) - self._publishing(name, old)
        if not keeps_old:  # Waiting would leave the name without addresses, which only privacy justifies.
            unready = {each for each in unready if each[0] not in owners} | unready & self._exposing(
                name, new
            )
        waiting = {owner for owner, _ in unready}
        added = records.new_aliases(old, new)
        fresh = self._goal.fresh_aliases[name, view]
        waiting |= fresh | {each.name for each in added if self._leaves_by_redirection(name, each.data[0])}
        if not waiting:
            return new
        early = records.without_aliases(new, waiting, is_variant=bool(view))
        if keeps_old:  # The name has an answer in the meantime.
            exposing = {owner for owner, _ in self._exposing(name, old)}
            early = records.with_names_from(early, old, (waiting - fresh - exposing) & owners)
        layer = layer_name(name, view)
        active = records.with_names_from(new, early, fresh)
        self._phases[_Phase.SET_ALIASES] += records.edit_steps(layer, early, active)
        self._phases[_Phase.SET_DORMANT_ALIASES] += records.edit_steps(layer, active, new)
        return early

    def _publishing(self, zone: str, rrsets: RRsets) -> set[tuple[str, str]]:
        """Return the owner and target of each ALIAS whose target's service or other zone changes."""
        aliases = (
            (each.name, target) for each in rrsets.values() if each.type == "ALIAS" for target in each.data
        )
        return {(owner, target.lower()) for owner, target in aliases if self._is_changing(target, zone)}

    def _exposing(self, zone: str, rrsets: RRsets) -> set[tuple[str, str]]:
        """Like `_publishing`, without the public targets, which an ALIAS may follow throughout the run."""
        return {each for each in self._publishing(zone, rrsets) if not self._is_public(each[1], zone)}

    def _is_public(self, target: str, alias_zone: str) -> bool:
        old, new = (redirections(each, target, ("CNAME", "ALIAS")) for each in (self._current, self._wanted))
        if any(alias_zone in lineage(name) for name in new - old):  # Keeping the ALIAS could close a loop.
            return False

        def versions(name: str) -> list[Zone]:
            return [each.zones[name] for each in (self._current, self._wanted) if name in each.zones]

        # Otherwise, the ALIAS copies only from the variants that its own clients see.
        variants_matter = self._changed_views or any(zone.config.views for zone in versions(alias_zone))
        zones = (zone for name in {target, *old, *new} for apex in lineage(name) for zone in versions(apex))
        return not any(
            zone.config.views
            or zone.config.query_acl
            or (variants_matter and (zone.variants or len(zone.layers) > 1))
            for zone in zones
        )

    def _is_changing(self, target: str, alias_zone: str) -> bool:
        names = {target.lower(), *redirections(self._current, target), *redirections(self._wanted, target)}
        if any(belongs_to_service(name, self._changed_services) for name in names):
            return True
        return any(
            zone in self._changed_zones and zone != alias_zone for name in names for zone in lineage(name)
        )

    def _leaves_by_redirection(self, zone: str, target: str) -> bool:
        """An ALIAS is approved for another zone only if the records that lead there are already stored."""
        names = redirections(self._wanted, target) - redirections(self._current, target)
        return any(each in self._current.zones and each != zone for name in names for each in lineage(name))


def _narrow_views(goal: Goal) -> dict[str, ViewDefinition]:
    """Return the views in the middle of the run.

    A view may take a network that an earlier step has freed. A run that resumes after that step can't tell
    that the network was ever taken, and must keep the same clients in the view.
    """
    views = dict(goal.current.views)
    for name, old, new in goal.changes("view"):
        if old is not None:
            listed = chain(views.items(), goal.views.items())
            taken = {network for other, view in listed if other != name for network in view.networks}
            views[name] = narrowing.narrow_view(old, new or _NO_CLIENTS, taken)
    return goal.views | views


def _mark_temporary(steps: list[Step]) -> list[Step]:
    last = {(step.kind, step.name): step for step in steps}
    return [
        step if step is last[step.kind, step.name] else step._replace(note=step.note or "continued below")
        for step in steps
    ]


def _is_redirected(description: Description, name: str) -> bool:
    """Return True if a parent has a CNAME or DNAME record that rules out a delegation of the name."""
    names = lineage(name)
    keys = {(name, "CNAME"), *((each, "DNAME") for each in names)}
    parents = (description.zones[each] for each in names[1:] if each in description.zones)
    return any(key in layer.rrsets for zone in parents for layer in zone.layers.values() for key in keys)
