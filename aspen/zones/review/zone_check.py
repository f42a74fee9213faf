"""The zone check, which collects the findings of all checks for one zone or variant."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from itertools import chain

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.explain import OutsideName
from aspen.dns.answer.zone_check import check_signatures, check_zone
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.acl import acl_warnings
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import HttpError
from aspen.operations.findings import Level, ZoneFinding
from aspen.operations.zone_types import ZoneChecked
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, in_view
from aspen.zones.aliases.reader import Aliases
from aspen.zones.aliases.resolution import redirects
from aspen.zones.aliases.targets import Lookup
from aspen.zones.review.checks import all_findings
from aspen.zones.review.origins import without_generated_targets
from aspen.zones.review.subject import Reader, Subject

Checkpoint = Callable[[], Awaitable[None]]
"""Called between batches of names. It raises an exception if nobody waits for the result any more."""


class ZoneChecker:
    def __init__(
        self, zones: LmdbZones, aliases: Aliases, origins: Collection[bytes], now_s: Callable[[], float]
    ) -> None:
        self._origins = origins
        self._zones = zones
        self._aliases = aliases
        self._now_s = now_s

    async def check(
        self,
        zone_name: ZoneName,
        name: bytes | None,
        reader: Reader,
        checkpoint: Checkpoint,
        *,
        signatures: bool,
    ) -> ZoneChecked:
        """Check a zone, or only one name in it. Signatures are verified only for a whole zone."""
        names = None if name is None else {name}
        lookups: dict[OutsideName, Lookup] = {}
        try:
            with in_view(self._zones.existing(zone_name.apex), zone_name.view) as zone:
                alias_findings = await self._aliases.findings(zone, names, lookups)
                subject = Subject(
                    zone,
                    self._zones,
                    Audiences(self._zones),
                    reader,
                    names,
                    self._aliases.trusts_subnets(),
                    self._origins,
                    served=self._aliases.served(),
                    redirects=partial(redirects, lookups.get),
                )
                of_acls = acl_warnings(name_to_text(zone.apex), zone.settings) if name is None else ()
                record_findings = without_generated_targets(subject.served, zone, check_zone(zone, name))
                findings = chain(of_acls, record_findings, alias_findings, all_findings(subject))
                async with asyncio.timeout(limits.ZONE_CHECK_MS / 1_000):
                    now_s = int(self._now_s())
                    return await _run_checks(
                        zone, findings, now_s, checkpoint, signatures=signatures and name is None
                    )
        except TimeoutError:
            reason = f"the zone check didn't finish within {limits.ZONE_CHECK_MS // 1_000} seconds"
            raise HttpError(503, "timeout", reason) from None


async def _run_checks(
    zone: LmdbZone,
    findings: Iterable[ZoneFinding | None],
    now_s: int,
    checkpoint: Checkpoint,
    *,
    signatures: bool,
) -> ZoneChecked:
    """Collect `findings`, which run their checks as they are read."""
    counts: Counter[Level] = Counter()
    by_level: dict[Level, list[ZoneFinding]] = {"problem": [], "warning": []}
    if signatures and zone.signatures_id:
        is_renewed_by_aspen = zone.presigned is None
        findings = chain(findings, check_signatures(zone, now_s, is_renewed_by_aspen=is_renewed_by_aspen))
    async for batch in Pace().batches(findings, limits.ZONE_CHECK_NAMES):
        await checkpoint()
        for finding in filter(None, batch):
            counts[finding.level] += 1
            if len(by_level[finding.level]) < limits.ZONE_CHECK_FINDINGS:
                by_level[finding.level].append(finding)
    listed = tuple(chain(*by_level.values()))[: limits.ZONE_CHECK_FINDINGS]
    omitted = counts.total() - len(listed)
    zone_name = str(ZoneName(zone.apex, zone.view))
    checked = ZoneChecked(zone_name, zone.serial, counts["problem"], counts["warning"], listed, omitted)
    if not isinstance(zone, VariantZone):
        return checked
    differing_names = 0
    async for names in Pace().batches(zone.differing_names(), limits.ZONE_SLICE):
        differing_names += len(names)
    return msgspec.structs.replace(checked, view=zone.view, differing_names=differing_names)
