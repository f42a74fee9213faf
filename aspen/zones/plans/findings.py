"""Finds what `aspen zone check`, and the checks of views and forwarding rules, report only after a plan."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from itertools import chain

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.change_check import check_change
from aspen.dns.answer.service_names import is_service_name
from aspen.dns.answer.zone_check import check_expire, check_zone
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.dns.zones.acl import acl_warnings
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.findings import ZoneFinding
from aspen.operations.plan_types import NewFinding
from aspen.state.zones.aliases import STORED_ALIASES, read_aliases
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import in_view
from aspen.zones.plans.overlay import PlanOverlay
from aspen.zones.review.aliases import check_private_targets
from aspen.zones.review.checks import RECORD_CHECKS, SETTINGS_CHECKS, run_checks
from aspen.zones.review.origins import without_generated_targets
from aspen.zones.review.subject import Reader, Subject
from aspen.zones.signing.previous_keys import key_warnings, previous_keys
from aspen.zones.variants.intermediaries import intermediary_warnings

Edits = Mapping[ZoneName, set[bytes] | None]
"""The names that were edited in each zone or variant. None stands for all of them."""


class Comparison:
    """Compares two states of a cluster, which differ in the `touched` zones, in views and in rules."""

    def __init__(
        self, before: PlanOverlay, after: PlanOverlay, touched: Collection[bytes], reader: Reader
    ) -> None:
        self._before = before
        self._after = after
        self._touched = touched
        self._reader = reader
        self._pace = Pace()
        self._below: dict[bytes, set[bytes]] = {}
        """The touched zones at or below each name."""
        for apex in touched:
            for offset in label_offsets(apex):
                self._below.setdefault(apex[offset:], set()).add(apex)

    # --- the records of a zone ----------------------------------------------------------------

    async def of_records(self, edits: Edits) -> AsyncIterator[NewFinding]:
        for apex in sorted(self._below):
            reported = set[ZoneFinding]()
            for zone in self._layers(self._after, apex):
                found = without_generated_targets(self._after.served(), zone, self._check_edit(zone, edits))
                new = [
                    finding
                    async for batch in self._pace.batches(found, limits.ZONE_CHECK_NAMES)
                    for finding in filter(None, batch)
                    if finding not in reported and not self._lacks_future_addresses(zone, finding)
                ]
                if not zone.view:  # Its variants inherit most of its findings.
                    reported.update(new)
                for finding in new[: limits.ZONE_CHECK_FINDINGS]:
                    yield NewFinding(str(ZoneName(apex, zone.view)), finding)

    def _check_edit(self, zone: LmdbZone, edits: Edits) -> Iterator[ZoneFinding | None]:
        """A child that comes or goes counts as an edit, because its delegation does too."""
        in_zone, in_variant = (edits.get(ZoneName(zone.apex, view), set()) for view in ("", zone.view))
        old = self._before.zones.get(zone.apex)
        if zone.primaries or (old is None and in_zone is not None):  # Nobody has written its records.
            return iter(())
        if old is None or in_zone is None or in_variant is None:
            return check_zone(zone)
        names = in_zone | in_variant | self._below[zone.apex]
        return check_change(in_view(old, zone.view), zone, names, is_signed=False, may_scan=True)

    def _lacks_future_addresses(self, zone: LmdbZone, finding: ZoneFinding) -> bool:
        return bool(finding.target) and self._awaits_addresses(
            name_from_text(finding.target).lower(), zone.view
        )

    def _awaits_addresses(self, name: bytes, view: str) -> bool:
        """The addresses of an ALIAS, a service and a new secondary zone arrive only after a real run."""
        if any(is_service_name(name, origin) for origin in self._after.node.origins):
            return True
        zone = self._after.zones.find(name, (view,))
        if zone is None:
            return False
        is_transferred = bool(zone.primaries) and zone.apex in self._touched
        return is_transferred or in_view(zone, view).alias(name) is not None

    # --- zones, views and rules together ------------------------------------------------------

    async def of_settings(self) -> AsyncIterator[NewFinding]:
        known = set(self._check_views_and_rules(self._before))
        for finding in self._check_views_and_rules(self._after):
            if finding not in known:
                yield finding
        async for [(apex, is_near)] in self._pace.batches(self._affected_zones(), 1):
            old = {each async for each in self._check_zone(self._before, apex, is_near)}
            async for finding, target in self._check_zone(self._after, apex, is_near):
                if (finding, target) not in old:
                    yield finding
            for finding in self._check_new_keys(apex):
                yield finding

    def _check_views_and_rules(self, state: PlanOverlay) -> Iterator[NewFinding]:
        if not self._reader.may_read_views:
            return
        for rule in state.forwards.all():
            name = str(ZoneName(name_from_text(rule.suffix), rule.view))
            yield from (_about(name, "forward", text) for text in rule.warnings)
        for name, view in state.views.all().items():
            texts = intermediary_warnings(state.node.intermediaries, name, view)
            yield from (_about(name, "intermediary", text) for text in texts)

    def _affected_zones(self) -> Iterator[tuple[bytes, bool]]:
        """Yield the zones whose findings may have changed, each with whether its variants' records matter."""
        after = self._after
        has_other_views = self._before.views.all() != after.views.all()
        with_aliases = {
            each.apex for each in read_aliases(after.settings.under(STORED_ALIASES.prefix).items())
        }
        for apex, info in sorted(after.zones.infos().items()):
            is_below = any(apex[offset:] in self._touched for offset in label_offsets(apex))
            is_near = is_below or apex in self._below or (has_other_views and bool(info.variants))
            if is_near or apex in with_aliases or info.settings.views or info.settings.query_acl:
                yield apex, is_near

    async def _check_zone(
        self, state: PlanOverlay, apex: bytes, is_near: bool
    ) -> AsyncIterator[tuple[NewFinding, str]]:
        """Yield each finding with the target of its name's ALIAS. A new target makes it a new finding."""
        checks = (*SETTINGS_CHECKS, *(RECORD_CHECKS if is_near else [check_private_targets]))
        shared = set[ZoneFinding]()
        for zone in self._layers(state, apex):
            subject = Subject(
                zone,
                state.zones,
                Audiences(state.zones),
                self._reader,
                trusts_subnets=state.aliases.trusts_subnets(),
                origins=state.node.origins,
                served=state.served(),
            )
            found = chain(
                acl_warnings(name_to_text(zone.apex), zone.settings),
                check_expire(apex, zone.node(apex) or {})
                if zone.signatures_id and not zone.primaries
                else (),
                await state.aliases.findings(zone, self._local_aliases(state, zone)),
                run_checks(checks, subject),
            )
            is_catalog = apex == state.zones.catalog()
            async for batch in self._pace.batches(found, limits.ZONE_CHECK_NAMES):
                for finding in filter(None, batch):
                    # A member has the same finding as its catalog, and a variant has many of its zone's.
                    if finding in shared or (is_catalog and finding.rule == "not-in-catalog"):
                        continue
                    if not zone.view:
                        shared.add(finding)
                    alias = zone.alias(name_from_text(finding.name)) if finding.type == "ALIAS" else None
                    target = alias.target.lower() if alias else ""
                    yield NewFinding(str(subject.name), finding), target

    def _local_aliases(self, state: PlanOverlay, zone: LmdbZone) -> set[bytes]:
        """Return the owners of the ALIAS records whose addresses the replica alone decides."""
        name = ZoneName(zone.apex, zone.view)
        return {
            owner
            for owner, alias in zone.aliases().items()
            if not self._awaits_addresses(alias.canonical_target, zone.view)
            if not (
                state.node.config.alias_outside and state.aliases.external_name(name, alias.canonical_target)
            )
        }

    def _check_new_keys(self, apex: bytes) -> Iterator[NewFinding]:
        before, after = self._before, self._after
        previous = previous_keys(before, before.zones, apex) if before.zones.has(apex) else []
        if previous and self._reader.may_read(ZoneName(apex)) and (keys := after.dnssec.keys_of(apex)):
            for text in (
                key_warnings(apex, keys.ring.keys, previous) if not before.dnssec.keys_of(apex) else ()
            ):
                yield _about(name_to_text(apex), "previous-keys", text)

    def _layers(self, state: PlanOverlay, apex: bytes) -> list[LmdbZone]:
        """Return a zone and its variants, as far as the reader may read them."""
        zone = state.zones.get(apex)
        if zone is None:
            return []
        views = ("", *(variant.view for variant in zone.variants))
        return [in_view(zone, view) for view in views if self._reader.may_read(ZoneName(apex, view))]


def _about(subject: str, rule: str, reason: str) -> NewFinding:
    return NewFinding(subject, ZoneFinding("warning", subject, "", rule, reason))
