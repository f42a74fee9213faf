"""Finds a zone in the leader's report of overdue work."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.wire.name import label_offsets
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.findings import ZoneFinding
from aspen.state.overdue_work import OVERDUE_WORK, OverdueWork
from aspen.state.settings import LmdbSettings
from aspen.zones.review.subject import Subject


def check_overdue_work(subject: Subject) -> Iterator[ZoneFinding]:
    report = OVERDUE_WORK.get(LmdbSettings(subject.zones.store)) or OverdueWork()
    for item in report.items:
        if item.apex == subject.zone.apex:
            reason = item.reason if _may_read_errors(subject) else "an administrator can see why"
            yield subject.warning("work-overdue", f"{item.summary()}: {reason}")


def _may_read_errors(subject: Subject) -> bool:
    """An error may quote the zone, a zone that delegates it, or a variant of either."""
    layers = []
    for offset in label_offsets(subject.zone.apex):
        apex = subject.zone.apex[offset:]
        if (info := subject.zones.info(apex)) is not None:
            layers += [ZoneName(apex), *(ZoneName(apex, variant.view) for variant in info.variants)]
    return all(map(subject.reader.may_read, layers))
