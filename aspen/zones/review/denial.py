"""Checks the parameters with which a signed zone denies the existence of names."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.dnssec.signer import check_iterations
from aspen.dns.wire.name import name_to_text
from aspen.operations.findings import ZoneFinding
from aspen.zones.review.subject import Subject


def check_nsec3(subject: Subject) -> Iterator[ZoneFinding]:
    zone = subject.zone
    if zone.view or zone.signed is None:
        return
    if message := check_iterations(zone.apex, zone.nsec3param, is_signed_by_aspen=zone.presigned is None):
        reason, summary = message
        name = name_to_text(zone.apex)
        yield ZoneFinding("warning", name, "NSEC3PARAM", "nsec3-iterations", reason, summary=summary)
