"""Remembers that an unsigned zone has used NSEC3, so that signing it doesn't reveal its names by accident.

A zone loses its chain when signing stops, when an import drops its DNSSEC records, and when it is copied.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.dnssec.nsec3 import RECOMMENDED_NSEC3PARAM
from aspen.state.ports import Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.zones.draft.attributes import ZoneAttributes

_ATTRIBUTE: Final = "previous-nsec3"


def default_nsec3param(proposer: Proposer, zones: LmdbZones, apex: bytes) -> bytes:
    """Return the NSEC3PARAM RDATA to sign with if the operator makes no choice, or empty bytes for NSEC."""
    with zones.reading(apex) as zone:
        if zone is None or not zone.signatures_id:
            return ZoneAttributes(proposer, zones, apex).get(_ATTRIBUTE) or b""
        if zone.presigned is not None and zone.nsec3param:
            return RECOMMENDED_NSEC3PARAM  # Aspen may not support the other server's parameters.
        return zone.nsec3param


async def remember_nsec3param(proposer: Proposer, zones: LmdbZones, apex: bytes, nsec3param: bytes) -> None:
    """Set the default for the time in which the zone is unsigned."""
    attributes = ZoneAttributes(proposer, zones, apex)
    if nsec3param:
        await attributes.put(_ATTRIBUTE, nsec3param)
    else:
        await attributes.delete(_ATTRIBUTE)


async def inherit_nsec3param(proposer: Proposer, zones: LmdbZones, apex: bytes, source: bytes) -> None:
    """Give a copy the default of its source."""
    await remember_nsec3param(proposer, zones, apex, default_nsec3param(proposer, zones, source))
