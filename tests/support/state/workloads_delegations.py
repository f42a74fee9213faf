"""The golden log of `DelegationEntry`."""

from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden, succeeded
from tests.support.state.workloads_annotations import APEX, AUTHOR, NO_EDIT
from tests.support.state.workloads_variants import create, nodes
from tests.support.state.workloads_zones import DAY_S, diff, dnssec_records, read_zone, stage, with_serial
from tests.support.state.zone_world import WWW, ZONE, A, a, add, basics, n

ENTRY = zones.DelegationEntry()
CHILD = "child." + ZONE


@golden
def delegation_entries(log: Log) -> None:
    zone = create(log)
    edit = zones.ZoneEdit(APEX, (add(a(WWW)),))
    for _ in range(2):  # The second edit changes nothing.
        assert succeeded(log.apply(zones.ZoneLayers(edit, (ENTRY,))))
    assert zone.apply(zone.changes("red", records=nodes(WWW, A, bytes(4))))
    assert succeeded(
        log.apply(zones.ZoneLayers(NO_EDIT, (zone.changes("red", records=nodes(WWW, A)), ENTRY)))
    )
    assert not succeeded(log.apply(zones.ZoneLayers(zones.ZoneAttributed(edit, AUTHOR), (ENTRY,))))


@golden
def delegation_entry_with_child(log: Log) -> None:
    create(log)

    def signatures(records):
        return list(dnssec_records(ZONE, records, (0, 30 * DAY_S)))

    def step(*added):
        stored = read_zone(log, ZONE)
        old = stored.records
        new = [*with_serial(ZONE, old, stored.serial + 1), *added]
        return (APEX, stored.zone_id, stored.serial), diff([*old, *signatures(old)], [*new, *signatures(new)])

    version, difference = step()
    staged = stage(log, ZONE, signatures(read_zone(log, ZONE).records))
    assert succeeded(log.apply(zones.ZoneSign(*version, staged, *difference, b"keys")))
    version, difference = step(a("ns." + CHILD))
    child = zones.ZoneCreate(n(CHILD), zones.ZoneSettings(), tuple(basics(CHILD)))
    command = zones.ZoneAttributed(zones.ZoneSignedDiff(*version, *difference, child=child), AUTHOR)
    assert succeeded(log.apply(zones.ZoneLayers(command, (ENTRY,))))
