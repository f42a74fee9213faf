"""The checks that every zone gets, whichever server it comes from.

A reader only collects facts in a `ZoneDescription`. It then calls `check_zone`, which draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Mapping

from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.dnssec.records import NSEC3PARAM
from aspen.migrate.core import content
from aspen.migrate.core.description import ZoneDescription


def check_zone(zone: ZoneDescription, keys: Mapping[bytes, StoredKey]) -> None:
    """Decide how Aspen serves a zone whose records are complete, and set its findings or its error."""
    if zone.error:
        return
    if not zone.primaries:
        content.prepare_signing(zone, keys, uses_nsec3=bool(content.apex_rdatas(zone, NSEC3PARAM)))
    elif zone.is_signed_by_server:
        zone.error = "the old server signs this secondary zone, but Aspen signs only primary zones"
