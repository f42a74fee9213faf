"""Reports a zone whose chain of trust is broken, or whose rollover is stuck. No other server is asked."""

from __future__ import annotations

from collections.abc import Iterator

from aspen.dns.wire.name import name_to_text
from aspen.operations.findings import ZoneFinding
from aspen.zones.dnssec.chain_status import ChainStatuses, describe_bogus
from aspen.zones.dnssec.chain_warnings import ChainWarnings
from aspen.zones.review.subject import Subject


def check_chain(subject: Subject) -> Iterator[ZoneFinding]:
    apex = subject.zone.apex
    statuses = ChainStatuses(subject.zones)
    status = statuses.of(apex)
    if status.state == "bogus":
        message = describe_bogus(apex, status, is_signed=statuses.signed_id(apex) is not None)
        yield ZoneFinding(
            "problem", name_to_text(apex), "", "chain-bogus", message.reason, summary=message.summary
        )
    for rule, message in ChainWarnings(subject.zones).of(apex):
        yield ZoneFinding("warning", name_to_text(apex), "", rule, message.reason, summary=message.summary)
