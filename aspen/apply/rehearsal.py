"""Makes the steps of a plan in a scratch cluster, to learn which ones the real cluster would refuse.

A node's dry run can't tell that, because a step depends on those before it, and a plan's token may not write.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final

from aspen import limits
from aspen.apply.cluster import Cluster
from aspen.apply.core.alias_targets import redirections
from aspen.apply.core.description import Progress, Step, Zone, layer_name, lineage
from aspen.apply.core.plan import Goal
from aspen.apply.core.records import kept_aliases, new_aliases
from aspen.apply.core.review import Problem, known_views
from aspen.apply.findings import Finding, ScratchReview
from aspen.apply.scratch import ScratchCluster, aliases_of
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.dormant_marks import DORMANT_MARKER
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.source import RRsetKey, RRsets, SourceRRset, by_key
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.variants import ABSENT
from aspen.dns.zones.views import ViewDefinition
from aspen.errors import AspenError, ZoneError
from aspen.zones.lookup.audiences import Clients
from aspen.zones.privacy import Layout, check_member_acl, find_exposures
from aspen.zones.review.aliases import private_source

_SETTINGS_RULES: Final = {
    "public-origin": {"view"},
    "unseen-variant": {"view"},
    "no-view": {"view", "tsig-key"},
}
"""The checks of settings that a run changes in stages, each with the kinds of objects that it must read."""


class Rehearsal:
    def __init__(
        self, cluster: Cluster | None, goal: Goal, steps: Sequence[Step], opened: Collection[str] = ()
    ) -> None:
        """Without a cluster, the goal must start from an empty one. For `opened`, see `find_exposures`."""
        self._opened = opened
        self._cluster = cluster
        self._goal = goal
        self._steps = steps
        self._scratch = ScratchCluster()
        self._copied: dict[str, Zone] = {}
        self._looked_up: set[str] = set()
        """The names of the zones to which a new ALIAS could lead. Any of their records may matter."""
        self.problems: list[Problem] = []
        self.warnings: list[str] = []
        self.findings: list[Finding] = []
        """What the checks of a node find only after the steps."""
        self.reviewed_rules: Collection[str] = ()
        """The checks whose lasting findings are all in `findings`. A step could add only temporary ones."""
        self.is_judged = False
        """True if `problems` has all that the run would publish (see `aspen.zones.privacy`)."""

    async def run(self, progress: Progress) -> None:
        if not any(_zone_of(step) or step.kind in ("view", "forward") for step in self._steps):
            return
        await self._read_changed_zones()
        await self._read_alias_targets()
        try:
            await self._copy_cluster()
        except AspenError as error:  # The run may be the very one that repairs such records.
            self.warnings.append(
                "mistakes may show only at their step, and no ALIAS was checked for a private target, "
                f"because the cluster's zones can't be copied: {error}"
            )
            return
        zones = sorted({*self._copied, *filter(None, map(_zone_of, self._steps))})
        context = self._cluster.context if self._cluster else None
        apexes = list(map(name_from_text, zones))
        before = Layout.read(self._scratch.zones, apexes)
        async with ScratchReview(self._scratch, self._goal, zones, context).of_steps() as findings:
            await self._make_steps(progress)
        if context is not None:
            readable = self._goal.objects.keys()
            self.reviewed_rules = [rule for rule, kinds in _SETTINGS_RULES.items() if kinds <= readable]
        published = list(self._private_targets())
        described = {(layer, each.name, each.rule) for layer, each in published}
        self.findings = published + [
            each for each in findings if (each.layer, each.details.name, each.details.rule) not in described
        ]
        if not self._goal.publish:
            self.problems += self._unrequested_approvals()
        if not (self._goal.publish or self.problems):
            after = Layout.read(self._scratch.zones, apexes)
            origins = list(map(name_from_text, context.origins if context else ()))
            opened = set(map(name_from_text, self._opened))
            for apex, refusal in await find_exposures(self._scratch.zones, before, after, origins, opened):
                self.problems.append(Problem("zone", name_to_text(apex), (), _as_reason(refusal)))
            self.problems += self._wider_member_acls()
            self.is_judged = True

    def _wider_member_acls(self) -> Iterator[Problem]:
        """The scratch cluster consumes no catalogs."""
        for name, zone in self._goal.wanted.zones.items():
            old = self._goal.current.zones.get(name)
            if old is not None and zone.config.catalog and name not in self._opened:
                try:
                    check_member_acl(
                        name_from_text(name), old.config.member_query_acl, zone.config.member_query_acl
                    )
                except ZoneError as error:
                    yield Problem("zone", name, (), _as_reason(error))

    async def _make_steps(self, progress: Progress) -> None:
        failed: set[str] = set()
        for done, step in enumerate(self._steps):
            progress("checking the plan", done, len(self._steps))
            zone = _zone_of(step)
            if zone in failed:  # Its later steps would only fail as a consequence.
                continue
            known = len(self.problems)
            try:
                await self._make(step)
            except AspenError as error:
                self.problems.append(_problem_in_table(step, error))
            if zone and len(self.problems) > known:
                failed.add(zone)

    def _gained_approvals(self, zone: str, view: str) -> Iterator[tuple[SourceRRset, set[str]]]:
        """Yield each ALIAS that gains approvals because the run deletes and restores it, with their zones."""
        clients = Clients(self._scratch.zones)
        old, new = (rrsets or {} for rrsets in self._goal.layers[zone][view])
        restored = [
            each for each in kept_aliases(old, new) if each.name in self._goal.fresh_aliases[zone, view]
        ]
        for rrset, alias in zip(restored, aliases_of(layer_name(zone, view), by_key(restored)), strict=True):
            way = clients.lookup_for(alias).possible_zones(alias.canonical_target)
            sources = {name_to_text(source.apex) for _, source in way}
            if gained := sources - {zone, *old[rrset.key].approved, *rrset.dormant}:
                yield rrset, gained

    def _unrequested_approvals(self) -> Iterator[Problem]:
        for zone, layers in self._goal.layers.items():
            for view in layers:
                for rrset, gained in self._gained_approvals(zone, view):
                    if rrset.dormant:  # The file already says what it may not publish.
                        continue
                    mark = " ".join((DORMANT_MARKER, *sorted(gained)))
                    reason = (
                        f"the ALIAS at {rrset.name} must be set again, because its clients and addresses "
                        f"change: write `{mark}` above it, or add --publish to approve it"
                    )
                    yield Problem("records", layer_name(zone, view), rrset.key, reason)

    def _private_targets(self) -> Iterator[Finding]:
        """Describe each ALIAS that the run allows to publish."""
        clients = Clients(self._scratch.zones)
        for zone, layers in self._goal.layers.items():
            for view, change in layers.items():
                layer = layer_name(zone, view)
                old, new = (rrsets or {} for rrsets in change)
                added = list(new_aliases(old, new))
                added += (each for each, _ in self._gained_approvals(zone, view))
                for rrset, alias in zip(added, aliases_of(layer, by_key(added)), strict=True):
                    found = private_source(clients.lookup_for(alias), alias.canonical_target)
                    if found and (source := name_to_text(found[1].apex)) not in rrset.dormant:
                        reason = (
                            f"the ALIAS at {rrset.name} will publish addresses from {source}, "
                            "which fewer clients may see"
                        )
                        yield Finding(
                            layer, ZoneFinding("warning", rrset.name, "ALIAS", "alias-publishes", reason)
                        )

    # --- the zones that matter ----------------------------------------------------------------

    async def _read(self, name: str) -> None:
        zone = self._goal.current.zones.get(name)
        if zone is None or name in self._copied or self._cluster is None:
            return
        if complete := zone if zone.layers else await self._cluster.zone(name, records=True):
            self._copied[name] = complete

    async def _read_changed_zones(self) -> None:
        """Also read the zones that delegate them, and those that they delegate."""
        current = self._goal.current.zones
        changed = set(filter(None, map(_zone_of, self._steps)))
        delegating = {name for name, zone in current.items() if _has_delegations(zone)}
        delegating |= {step.name for step in self._steps if step.kind == "signing"}
        parents = delegating & changed
        names = changed | {name for name in current if not parents.isdisjoint(lineage(name))}
        for step in self._steps:
            if step.kind == "zone" and not delegating.isdisjoint(lineage(step.name)):
                names.update(lineage(step.name))
        for name in sorted(names | self._reviewed_with(changed) | self._privacy_related(changed)):
            await self._read(name)

    def _reviewed_with(self, changed: set[str]) -> set[str]:
        """Return the other zones that the warnings about the steps depend on."""
        current = self._goal.current.zones
        with_variants = {name for name, zone in self._goal.wanted.zones.items() if len(zone.layers) > 1}
        with_variants |= {name for name, zone in current.items() if zone.variants}
        parents = with_variants & changed
        names = {name for name in current if not parents.isdisjoint(lineage(name))}
        for step in self._steps:
            if step.kind == "forward":
                names.add(lineage(split_view(step.name)[0])[0])
            elif step.kind == "view":
                names |= with_variants | {name for name, zone in current.items() if _depends_on_views(zone)}
            elif step.kind == "zone":
                is_private = any(
                    each and (each.views or each.query_acl) for each in (step.before, step.after)
                )
                names.update(each for each in lineage(step.name) if is_private or each in with_variants)
        return names

    def _privacy_related(self, changed: set[str]) -> set[str]:
        """The catalog and the pkarr origins can withhold or reveal the names of any private zone."""
        zones = self._goal.current.zones | self._goal.wanted.zones
        context = self._cluster.context if self._cluster else None
        origins = context.origins if context else ()
        central = {name for name, zone in zones.items() if zone.config.is_own_catalog or name in origins}
        private = {name for name, zone in zones.items() if _has_private_names(zone)}
        if any(step.kind == "zone" and step.name in central for step in self._steps):
            return central | private | {name for name, zone in zones.items() if _has_aliases(zone)}
        is_affected = changed & private or any(step.kind == "view" for step in self._steps)
        return central if is_affected else set()

    async def _read_alias_targets(self) -> None:
        """Read every zone to which a new ALIAS could lead. Only the lookup knows where it does lead."""
        written = (_written(step) for step in self._steps)
        pending = _enclosing_names(written, ("ALIAS",))
        seen = self._looked_up
        while pending:
            name = pending.pop()
            seen.add(name)
            await self._read(name)
            for zone in filter(None, (self._copied.get(name), self._goal.wanted.zones.get(name))):
                layers = (layer.rrsets for layer in zone.layers.values())
                pending |= _enclosing_names(layers, ("ALIAS", "CNAME", "DNAME")) - seen
                # A DNAME can also lead into a zone below its target.
                if below := _targets((layer.rrsets for layer in zone.layers.values()), ("DNAME",)):
                    others = {*self._goal.current.zones, *self._goal.wanted.zones} - seen
                    pending |= {other for other in others if not below.isdisjoint(lineage(other))}

    async def _copy_cluster(self) -> None:
        current = self._goal.current
        scratch = self._scratch
        # A restored variant may have outlived its view.
        views = {view: ViewDefinition() for zone in self._copied.values() for view in zone.layers if view}
        for name, definition in (views | current.objects.get("view", known_views(self._goal))).items():
            await scratch.set_view(name, definition)
        for name, key in (current.of("tsig-key") | self._goal.wanted.of("tsig-key")).items():
            scratch.set_key(name, key.only)
        for name, forward in current.of("forward").items():
            await scratch.set_forward(name, forward)
        reach = _Reach(self._goal, self._steps)
        later: dict[str, RRsets] = {}
        for name, zone in self._copied.items():
            # The review compares each edited variant with its whole zone.
            edits = self._goal.layers.get(name, {})
            is_whole = name in self._looked_up or (edits and len({"", *zone.layers, *edits}) > 1)
            for view, layer in zone.layers.items():
                rrsets = layer.rrsets if view or is_whole else reach.select(name, layer.rrsets)
                hidden = later[layer_name(name, view)] = self._after_delegations(zone, view, rrsets)
                if not layer.is_automatic:
                    first = {key: rrsets[key] for key in rrsets if key not in hidden}
                    await scratch.load(layer_name(name, view), zone.config, first)
        for name, zone in self._copied.items():
            if _has_delegations(zone):
                await scratch.delegate_children(name)
                await self._copy_glue(name, zone)
            if _is_signed_here(zone):
                await scratch.sign(name)
        for name, rrsets in later.items():
            if rrsets:
                await scratch.edit(name, {}, rrsets)

    async def _copy_glue(self, name: str, zone: Zone) -> None:
        """Glue is written only once. Since then, it may have been deleted, or the child may have changed."""
        for view, layer in zone.layers.items():
            glue: dict[str, list[SourceRRset]] = {
                owner: [] for owner, rrtype in layer.maintained if rrtype == "NS"
            }
            for rrset in layer.maintained.values():
                if rrset.rrtype in ADDRESS_TYPES:
                    for child in glue.keys() & lineage(rrset.name):
                        glue[child].append(rrset)
            for child, rrsets in glue.items():
                await self._scratch.set_glue(layer_name(name, view), child, by_key(rrsets))

    def _after_delegations(self, zone: Zone, view: str, rrsets: RRsets) -> RRsets:
        """Return the records that would have prevented a delegation, had they been there first."""
        delegated = _delegated_names(zone)
        rules = delegated - self._goal.current.zones.keys()
        keys = {key for key in rrsets if rules and not rules.isdisjoint(lineage(key[0]))}
        keys |= {(owner, rrtype) for owner, rrtype in zone.layers[view].maintained if rrtype == "NS"}
        if view:  # A delegation gives way to a variant's DNAME only at the leader's next repair.
            maintained = zone.layers[view].maintained
            yielded = {rrset.name for rrset in maintained.values() if rrset.rrtype == ABSENT}
            cuts = {owner for owner, rrtype in zone.layers[""].maintained if rrtype == "NS"} - yielded
            cuts |= {owner for owner, rrtype in maintained if rrtype == "NS"}
            keys |= {(name, "DNAME") for cut in cuts for name in lineage(cut)}
        else:  # A CNAME may have taken the place of glue.
            cnames = (owner for owner, rrtype in rrsets if rrtype == "CNAME")
            keys |= {(owner, "CNAME") for owner in cnames if not delegated.isdisjoint(lineage(owner)[1:])}
        return {key: rrset for key, rrset in rrsets.items() if key in keys}

    # --- steps --------------------------------------------------------------------------------

    async def _make(self, step: Step) -> None:
        scratch = self._scratch
        match step.kind:
            case "view":
                await scratch.set_view(step.name, step.after or ViewDefinition())
            case "forward":
                await scratch.set_forward(step.name, step.after)
            case "signing" if step.after is not None:
                await scratch.check_signing(step.name, step.after)
                if step.before is None and step.name in self._parents:  # Delegations depend on it.
                    await scratch.sign(step.name)
            case "zone" | "records" if step.after is None:
                if step.before is not None:
                    await scratch.delete(step.name)
            case "records":
                await self._edit(step.name, step.before or {}, step.after)
            case "zone" if step.before is None:
                await self._create(step)
            case "zone" if step.after.primaries and not step.before.primaries:
                await scratch.delete(step.name)
                await self._create(step)
            case "zone":
                await scratch.configure(step.name, step.after)

    @cached_property
    def _parents(self) -> set[str]:
        """The names that have a zone or a forwarding rule below them."""
        descriptions = (self._goal.current, self._goal.wanted)
        names = (name for each in descriptions for name in (*each.zones, *each.of("forward")))
        return {parent for name in names for parent in lineage(split_view(name)[0])[1:]}

    async def _create(self, step: Step) -> None:
        """An import would only skip an invalid ALIAS, so an edit adds them."""
        rrsets = _written(step).values()
        await self._scratch.load(
            step.name, step.after, by_key(each for each in rrsets if each.type != "ALIAS")
        )
        if aliases := by_key(each for each in rrsets if each.type == "ALIAS"):
            await self._edit(step.name, {}, aliases)

    async def _edit(self, name: str, before: RRsets, after: RRsets) -> None:
        """A refusal needn't name a record. To find it, delete the old ones, and add the new ones in parts."""
        try:
            await self._scratch.edit(name, before, after)
        except AspenError:
            known = len(self.problems)
            required = {key: before[key] for key in ((name, "SOA"), (name, "NS")) if key in before}
            await self._scratch.edit(name, {key: before[key] for key in before if key not in required}, {})
            await self._bisect(name, required, after, list(after))
            if len(self.problems) == known:  # Only the edit as a whole is at fault.
                raise

    async def _bisect(self, name: str, before: RRsets, after: RRsets, keys: list[RRsetKey]) -> None:
        if not keys or len(self.problems) >= limits.ZONE_FILE_ERRORS:
            return
        old, new = ({key: rrsets[key] for key in keys if key in rrsets} for rrsets in (before, after))
        try:
            await self._scratch.edit(name, old, new)
        except AspenError as error:
            if middle := len(keys) // 2:
                await self._bisect(name, before, after, keys[:middle])
                await self._bisect(name, before, after, keys[middle:])
            else:
                reason = error.message.summary + self._unlisted_records(name, keys[0])
                self.problems.append(Problem("records", name, keys[0], reason))

    def _unlisted_records(self, name: str, key: RRsetKey) -> str:
        """Mention what else is at a name, if its file doesn't show that."""
        apex, view = zone_name_from_text(name)
        zone = name_to_text(apex)
        owner, _ = key
        if owner != zone and (owner in self._goal.current.zones or owner in self._goal.wanted.zones):
            return "; the name is delegated to a zone of the cluster"
        old, _ = self._goal.layers[zone][view]
        ignored = () if old is None else self._copied[zone].layers[view].rrsets.keys() - old.keys()
        return "; the name has ignored records" if any(other == owner for other, _ in ignored) else ""


class _Reach:
    """The records that can affect a plan. A small edit must not cost a copy and a signing of a large zone."""

    def __init__(self, goal: Goal, steps: Sequence[Step]) -> None:
        written = {key for step in steps for key in _written(step)}
        removed = {key for step in steps if step.kind == "records" for key in step.before or ()}
        self._names = {owner for owner, _ in written | removed} | _targets(map(_written, steps), ("NS",))
        for description in (goal.current, goal.wanted):  # An edit may take the addresses from an ALIAS.
            layers = (layer.rrsets for zone in description.zones.values() for layer in zone.layers.values())
            for target in _targets(layers, ("ALIAS",)):
                self._names |= {target, *redirections(description, target)}
        self._dnames = {owner for owner, rrtype in written if rrtype == "DNAME"}
        rules = (*goal.current.of("forward"), *goal.wanted.of("forward"))
        suffixes = (name_to_text(zone_name_from_text(rule).apex) for rule in rules)
        self._cuts = {*goal.current.zones, *goal.wanted.zones, *suffixes}

    def select(self, zone: str, rrsets: RRsets) -> RRsets:
        names = {owner for owner, rrtype in rrsets if rrtype in ("NS", "DNAME", "ALIAS")}
        names |= _targets([rrsets], ("NS",)) | {owner for owner, _ in rrsets if owner.startswith("*.")}
        # Comparing text may select a few more names, which does no harm.
        subtrees = (*self._dnames, *(cut for cut in self._cuts if cut != zone and cut.endswith(zone)))
        return by_key(
            rrset
            for rrset in rrsets.values()
            if rrset.name in names or rrset.name in self._names or rrset.name.endswith(subtrees)
        )


def _zone_of(step: Step) -> str:
    is_for_zone = step.kind in ("zone", "records", "signing")
    return name_to_text(zone_name_from_text(step.name).apex) if is_for_zone else ""


def _as_reason(refusal: ZoneError) -> str:
    return f"{refusal.message.summary}: to allow that, add --publish"


def _problem_in_table(step: Step, error: AspenError) -> Problem:
    reason = error.message.summary
    if step.kind == "signing":
        return Problem("zone", step.name, ("dnssec",), reason)
    if step.kind == "records":
        view = zone_name_from_text(step.name).view
        return Problem("zone", _zone_of(step), ("variants", view) if view else ("file",), reason)
    return Problem(step.kind, step.name, (), reason)


def _written(step: Step) -> RRsets:
    if step.kind == "records":
        return step.after or {}
    return step.layers[""].rrsets if step.layers and step.before is None else {}


def _targets(layers: Iterable[RRsets], types: Sequence[str]) -> set[str]:
    rrsets = (rrset for layer in layers for rrset in layer.values() if rrset.type in types)
    return {target.lower() for rrset in rrsets for target in rrset.data}


def _enclosing_names(layers: Iterable[RRsets], types: Sequence[str]) -> set[str]:
    return {name for target in _targets(layers, types) for name in lineage(target)}


def _depends_on_views(zone: Zone) -> bool:
    config = zone.config
    return any(
        (config.views, config.update_acl, config.update_keys, config.update_self, config.update_selfsub)
    )


def _has_private_names(zone: Zone) -> bool:
    return bool(zone.config.views or zone.config.query_acl or zone.variants or len(zone.layers) > 1)


def _has_aliases(zone: Zone) -> bool:
    return any(rrtype == "ALIAS" for layer in zone.layers.values() for _, rrtype in layer.rrsets)


def _is_signed_here(zone: Zone) -> bool:
    return zone.config.has_source and (zone.has_signatures or zone.signing is not None)


def _has_delegations(zone: Zone) -> bool:
    """The cluster's delegations outlast the signatures."""
    return _is_signed_here(zone) or bool(_delegated_names(zone))


def _delegated_names(zone: Zone) -> set[str]:
    return {owner for layer in zone.layers.values() for owner, rrtype in layer.maintained if rrtype == "NS"}
