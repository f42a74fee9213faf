"""Checks the parameters with which a signed zone denies the existence of names."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.dnssec.signer import check_iterations
from aspen.dns.wire.name import name_to_text
from aspen.zones.review.subject import Subject


def check_nsec3(subject: Subject) -> Iterator[ZoneFinding]:
    zone = subject.zone
    if not zone.view and zone.signed is not None:
        yield from check_nsec3param(zone.apex, zone.nsec3param, is_signed_by_aspen=zone.presigned is None)


def check_nsec3param(apex: bytes, nsec3param: bytes, *, is_signed_by_aspen: bool) -> Iterator[ZoneFinding]:
    if message := check_iterations(apex, nsec3param, is_signed_by_aspen=is_signed_by_aspen):
        reason, summary = message
        name = name_to_text(apex)
        yield ZoneFinding("warning", name, "NSEC3PARAM", "nsec3-iterations", reason, summary=summary)
