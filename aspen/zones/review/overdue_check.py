"""The part of a zone check that is cheap enough to poll: it reads no records, and asks no resolver."""

from __future__ import annotations

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_types import ZoneChecked
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import in_view
from aspen.zones.aliases.failures import best_explanation
from aspen.zones.aliases.reader import Aliases
from aspen.zones.review.overdue import check_overdue_work
from aspen.zones.review.subject import Reader, Subject


async def check_overdue(zones: LmdbZones, aliases: Aliases, name: ZoneName, reader: Reader) -> ZoneChecked:
    """Report the overdue work and the failing aliases of a zone or variant."""
    with in_view(zones.existing(name.apex), name.view) as zone:
        serial = zone.serial
        findings = list(check_overdue_work(Subject(zone, zones, Audiences(zones), reader, None)))
    reported = {failure.key: failure for failure in aliases.leaders_report().oldest}
    async for batch in Pace().batches(aliases.in_zone(name), limits.ZONE_SLICE):
        for alias in batch:
            owner = name_to_text(alias.owner)
            own = None if aliases.watch is None else aliases.watch.failure(alias)
            if failure := best_explanation(own, reported.get((owner, alias.view, alias.target))):
                reason = f"the ALIAS {failure.describe()}"
                findings.append(ZoneFinding("warning", owner, "ALIAS", "alias-failing", reason))
    listed = tuple(findings[: limits.ZONE_CHECK_FINDINGS])
    omitted = len(findings) - len(listed)
    return ZoneChecked(str(name), serial, 0, len(findings), listed, omitted, name.view or msgspec.UNSET)
