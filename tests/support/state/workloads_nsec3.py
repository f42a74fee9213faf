"""The golden log of a zone that Aspen signs with NSEC3."""

import hashlib

from msgspec.structs import replace

from aspen.state.audit.commands import Actor, Audited
from aspen.state.zones import commands as zones
from aspen.state.zones.commands import LayerChanges, VariantAction
from tests.support.state.golden_log import Log, golden, succeeded
from tests.support.state.workloads_annotations import APEX, AUTHOR
from tests.support.state.workloads_variants import create, nodes
from tests.support.state.workloads_zones import (
    DAY_S,
    NSEC3,
    NSEC3_PARAMETERS,
    RRSIG,
    Records,
    diff,
    dnssec_records,
    is_nsec3,
    read_zone,
    stage,
    with_serial,
)
from tests.support.state.zone_world import WWW, ZONE, A, a

HASH_OF_APEX = f"{hashlib.sha256(APEX).hexdigest()[:32]}.{ZONE}"


def signatures(records: Records, nsec3: bool) -> Records:
    return dnssec_records(ZONE, records, (0, 30 * DAY_S), nsec3)


def step(log: Log, *names: str, nsec3: bool = True) -> zones.ZoneSignedDiff:
    """Return a diff that raises the serial, and adds these names."""
    zone = read_zone(log, ZONE)
    records = with_serial(ZONE, [*zone.records, *map(a, names)], zone.serial + 1)
    removed, added = diff(
        [*zone.records, *signatures(zone.records, nsec3)], [*records, *signatures(records, nsec3)]
    )
    return zones.ZoneSignedDiff(APEX, zone.zone_id, zone.serial, removed, added)


def sign(log: Log, *, nsec3: bool) -> zones.ZoneSign:
    chunk_type = zones.ZoneNsec3Chunk if nsec3 else zones.ZoneChunk
    staged = stage(log, ZONE, signatures(read_zone(log, ZONE).records, nsec3), 3, chunk_type)
    first = step(log, nsec3=nsec3)
    return zones.ZoneSign(APEX, first.zone_id, first.serial, staged, first.removed, first.added, b"keys")


@golden
def nsec3_zone(log: Log) -> None:
    zone = create(log)
    assert succeeded(log.apply(sign(log, nsec3=True)))
    change = step(log, WWW, HASH_OF_APEX)
    unsigned_links = tuple(each for each in change.added if not (is_nsec3(each) and each.rrtype == RRSIG))
    assert not succeeded(log.apply(replace(change, added=unsigned_links)))
    assert succeeded(log.apply(change))
    for nsec3 in (False, True):
        assert succeeded(log.apply(Audited(sign(log, nsec3=nsec3), Actor("a test", "python"), (APEX,))))

    link = nodes(HASH_OF_APEX, NSEC3, NSEC3_PARAMETERS + b"\x14" + bytes(20))
    assert zone.apply(zone.changes("red", records=nodes(WWW, A, bytes(4)), chain=link), command=step(log))
    staged = stage(log, ZONE, signatures([a(WWW)], nsec3=True), chunk_type=zones.ZoneNsec3Chunk)
    for chain in (nodes(HASH_OF_APEX, NSEC3), LayerChanges(staged=staged)):
        assert zone.apply(zone.changes("red", VariantAction.RESIGN, chain=chain), command=step(log))

    log.apply(zones.ZoneAbandon(sign(log, nsec3=True).signatures.stage_id))
    log.apply(zones.ZoneAttributed(zones.ZoneDelete(APEX), AUTHOR))
    log.apply(zones.ZoneCollect())
    assert succeeded(log.apply(zones.ZoneRestore(APEX, 1)))
    assert succeeded(log.apply(zones.ZoneUnsign(APEX)))
    log.apply(zones.ZoneCollect(5))
    log.apply(zones.ZoneCollect())
