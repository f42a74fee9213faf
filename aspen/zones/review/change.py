"""Reports the findings that a change introduces::

    async with Review(zones, reader).of_zone(name) as findings:
        await editor.import_zone(name, chunks)

The list is filled when the block ends. No snapshot is held in between, so it may include a finding that a
concurrent change has caused. A dry run gets the same findings, because it runs the same handlers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.wire.name import label_offsets, name_to_text
from aspen.dns.zones.record_input import owner_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError, with_advice
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, in_view
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.review.checks import RECORD_CHECKS, SETTINGS_CHECKS, run_checks
from aspen.zones.review.subject import ADMINISTRATOR, Check, Reader, Subject
from aspen.zones.review.variants import (
    check_combined_records,
    check_layers,
    check_still_inherited,
    dependent_names,
)

# A change of a view lists this many findings of each rule, because it may affect all zones alike.
_REVIEW_VIEW_FINDINGS: Final = 5

# The review of a change stops after about this many names and rules, which take a few seconds.
REVIEW_STEPS: Final = 50_000


PendingFindings = AbstractAsyncContextManager[list[ZoneFinding]]
_Found = tuple[ZoneName, ZoneFinding]
_RECORD_CHECKS: Final = (*RECORD_CHECKS, check_combined_records)
_INCOMPLETE: Final = with_advice(
    "the effects of this change were too many to examine them all", ": run `aspen zone check`"
)


class _Scope(NamedTuple):
    """A part of the data that a change can affect."""

    name: ZoneName
    """A variant, or a zone together with its variants."""
    checks: Sequence[Check]
    names: Collection[bytes] | None = None


class Review:
    def __init__(
        self,
        zones: LmdbZones,
        reader: Reader = ADMINISTRATOR,
        *,
        origins: Collection[bytes] = (),
        served: AnswerContext | None = None,
        trusts_subnets: bool = False,
        is_dry_run: bool = False,
    ) -> None:
        self._trusts_subnets = trusts_subnets
        self._origins = origins
        self._served = served
        self._zones = zones
        self._reader = reader
        self._is_dry_run = is_dry_run

    def of_records(self, name: ZoneName, changes: Sequence[RecordChange]) -> PendingFindings:
        """Review an edit. Unless it involves a variant or an ALIAS, there is nothing to examine."""
        info = self._zones.info(name.apex)
        has_alias = any((change.type or "").upper() == ALIAS for change in changes)
        if info is None or not (name.view or info.variants or has_alias):
            return nullcontext([])
        owners = set()
        for change in changes:
            with suppress(InputError):  # The edit itself reports an invalid name.
                owners.add(owner_from_text(change.name, name.apex))
        scopes = [_Scope(name, _RECORD_CHECKS, owners)]
        if name.view and info.variant(name.view) is None:  # The edit creates the variant.
            scopes.append(_Scope(ZoneName(name.apex), SETTINGS_CHECKS))
        scanned = limits.ZONE_AUTO_CHECK_RECORDS if self._is_dry_run else limits.REVIEW_EDIT_SCANNED_NAMES
        # Whoever edits a name in a variant is told of its earlier findings too.
        afterwards = (
            [_Scope(name, (partial(check_still_inherited, changes), check_layers), owners)]
            if name.view
            else []
        )
        return self._compare(name, scopes, afterwards, scanned)

    def of_zone(self, name: ZoneName) -> PendingFindings:
        """Review any change to a zone or variant, including its creation and its deletion."""
        return self._of_zone(name, _Scope(name, _RECORD_CHECKS))

    def of_settings(self, apex: bytes) -> PendingFindings:
        """Review a change of a zone's settings. The replica must be up to date."""
        return self._of_zone(ZoneName(apex), _Scope(ZoneName(apex), RECORD_CHECKS))

    def of_views(self) -> PendingFindings:
        """Review a change of the views. The replica must be up to date."""
        catalog = self._zones.catalog()  # Its findings repeat those of its members.
        infos = self._zones.infos().items()
        apexes = [apex for apex, info in infos if (info.variants or info.settings.views) and apex != catalog]
        return self._compare(None, [_Scope(ZoneName(apex), SETTINGS_CHECKS) for apex in apexes])

    def variant_records(self, name: ZoneName) -> dict[str, int]:
        """Return the number of records in each variant that would be deleted with a zone, by view."""
        with self._zones.reading(name.apex) as zone:
            variants = () if name.view else self._variants(zone)
            return {variant.view: variant.stored_records for variant in variants}

    def _variants(self, zone: LmdbZone | None, only_view: str = "") -> list[VariantZone]:
        return [each for each in self._layers(zone, only_view) if isinstance(each, VariantZone)]

    def _of_zone(self, name: ZoneName, records: _Scope) -> PendingFindings:
        apex = name.apex
        parents = filter(self._zones.has, (apex[offset:] for offset in label_offsets(apex)[1:]))
        in_parents = [_Scope(ZoneName(parent), RECORD_CHECKS, {apex}) for parent in parents]
        scopes = [_Scope(ZoneName(apex), SETTINGS_CHECKS), *in_parents, records]
        return self._compare(name, scopes)

    @asynccontextmanager
    async def _compare(
        self,
        changed: ZoneName | None,
        scopes: Iterable[_Scope],
        afterwards: Iterable[_Scope] = (),
        scanned_names: int = limits.VARIANT_RECORDS,
    ) -> AsyncIterator[list[ZoneFinding]]:
        """Report the new findings of `scopes`, and all findings of `afterwards`."""
        scopes = [await self._with_dependents(scope, scanned_names) for scope in scopes]
        before, _ = await self._collect(scopes)
        findings: list[ZoneFinding] = []
        yield findings
        unconditional, _ = await self._collect(afterwards)
        after, stopped_at = await self._collect(scopes)
        new = dict.fromkeys([*unconditional, *_introduced(set(before), after)])
        for name, finding in islice(new, limits.ZONE_CHECK_FINDINGS):
            findings.append(finding if name == changed else _located(finding, name))
        if stopped_at is not None:
            reason, summary = _INCOMPLETE
            apex = name_to_text(stopped_at.apex)
            findings.append(ZoneFinding("warning", apex, "", "incomplete", reason, summary=summary))

    async def _with_dependents(self, scope: _Scope, limit: int) -> _Scope:
        """Add the names of variants that depend on the scope's names. At most `limit` names are scanned."""
        if scope.names is None:
            return scope
        names = set(scope.names)
        with self._zones.reading(scope.name.apex) as zone:
            variants = self._variants(zone, scope.name.view)
            # Editing the zone can break what a variant stores. Editing a variant can break all it shows.
            sources = (variant if scope.name.view else variant.own for variant in variants)
            scanned = (name for source in sources for name in dependent_names(source, scope.names))
            async for batch in Pace().batches(islice(scanned, limit), limits.ZONE_SLICE):
                names.update(filter(None, batch))
        return scope._replace(names=names)

    async def _collect(self, scopes: Iterable[_Scope]) -> tuple[list[_Found], ZoneName | None]:
        """Return the findings, and the zone in which the work reached its limit, if it did."""
        audiences = Audiences(self._zones)
        found: list[_Found] = []
        steps = 0
        pace = Pace()
        for scope in scopes:
            with self._zones.reading(scope.name.apex) as zone:
                async for batch in pace.batches(
                    self._examine(zone, scope, audiences), limits.ZONE_CHECK_NAMES
                ):
                    found += filter(None, batch)
                    steps += len(batch)
                    if steps > REVIEW_STEPS:
                        return found, scope.name
        return found, None

    def _examine(self, zone: LmdbZone | None, scope: _Scope, audiences: Audiences) -> Iterator[_Found | None]:
        for layer in self._layers(zone, scope.name.view):
            subject = Subject(
                layer,
                self._zones,
                audiences,
                self._reader,
                scope.names,
                trusts_subnets=self._trusts_subnets,
                origins=self._origins,
                served=self._served,
            )
            for finding in run_checks(scope.checks, subject):
                yield None if finding is None else (subject.name, finding)
            yield None

    def _layers(self, zone: LmdbZone | None, only_view: str) -> Iterator[LmdbZone]:
        """Yield the zone and its variants, or only one variant, as far as the reader may read them."""
        if zone is not None:
            for view in [only_view] if only_view else ["", *(variant.view for variant in zone.variants)]:
                if self._reader.may_read(ZoneName(zone.apex, view)):
                    yield in_view(zone, view)


def _introduced(before: Collection[_Found], after: Iterable[_Found]) -> list[_Found]:
    return [each for each in after if each not in before]


def _located(finding: ZoneFinding, name: ZoneName) -> ZoneFinding:
    """Add the zone or variant to a finding that isn't about the one which was changed."""
    place = f"in {str(name).removesuffix('.') or '.'}: "
    return replace(finding, zone=str(name), reason=place + finding.reason, summary=place + finding.summary)


def with_names(findings: Iterable[ZoneFinding], apex: bytes) -> tuple[ZoneFinding, ...]:
    """Move the names of findings into their texts, for the response to an import or with a zone's details."""
    return tuple(_with_name(finding, apex) for finding in findings)


def _with_name(finding: ZoneFinding, apex: bytes) -> ZoneFinding:
    is_about_zone = not finding.type and finding.name == name_to_text(apex)
    prefix = "" if is_about_zone else f"{finding.rrset}: "
    reason, summary = (prefix + text for text in finding.message)
    return ZoneFinding(
        finding.level, "", "", finding.rule, reason, summary=summary, zone=finding.zone, line=0, setting=""
    )


def as_view_warnings(findings: Iterable[ZoneFinding]) -> Iterator[str]:
    """Yield the texts of the first findings of each rule."""
    counts: Counter[str] = Counter()
    for finding in findings:
        counts[finding.rule] += 1
        if counts[finding.rule] <= _REVIEW_VIEW_FINDINGS:
            yield finding.summary
    if max(counts.values(), default=0) > _REVIEW_VIEW_FINDINGS:
        yield "there are more findings like these"
