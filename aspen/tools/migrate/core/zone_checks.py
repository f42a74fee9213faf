"""The checks that every zone gets, whichever server it comes from.

A reader only collects facts in a `ZoneDescription`. It then calls `check_zone`, which draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_to_text
from aspen.tools.migrate.core.content import POWERDNS_TYPES
from aspen.tools.migrate.core.description import ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.signing import prepare_signing


def check_zone(zone: ZoneDescription, keys: Mapping[bytes, StoredKey]) -> None:
    """Decide how Aspen serves a zone whose records are complete, and set its findings or its error."""
    if zone.error:
        return
    zone.findings += _unevaluated_records(zone)
    if not zone.primaries:
        prepare_signing(zone, keys)
    elif zone.is_signed_by_server:
        zone.error = "the old server signs this secondary zone, but Aspen signs only primary zones"
    elif zone.comments:
        zone.findings.append(Finding(Consequence.NOTE, "the comments of a secondary zone were left out"))


def _unevaluated_records(zone: ZoneDescription) -> Iterator[Finding]:
    """Report the records from which PowerDNS computes answers. In a transfer, they are opaque data."""
    types = POWERDNS_TYPES | ({ALIAS: "ALIAS"} if zone.primaries else {})
    for owner, rrtype in sorted(
        {(record.owner, record.rrtype) for record in zone.records if record.rrtype in types}
    ):
        yield Finding(
            Consequence.DIFFERENT_ANSWERS,
            f"{name_to_text(owner)} loses its answers, because Aspen doesn't evaluate {types[rrtype]} "
            "records that come from a zone transfer",
        )
