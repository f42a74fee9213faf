"""Reports a zone whose chain of trust is broken."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.name import name_to_text
from aspen.zones.dnssec.chain_status import ChainStatuses, describe_bogus
from aspen.zones.review.subject import Subject


def check_chain(subject: Subject) -> Iterator[ZoneFinding]:
    apex = subject.zone.apex
    status = ChainStatuses(subject.zones).of(apex)
    if status.state == "bogus":
        message = describe_bogus(apex, status)
        yield ZoneFinding(
            "problem", name_to_text(apex), "", "chain-bogus", message.reason, summary=message.summary
        )
