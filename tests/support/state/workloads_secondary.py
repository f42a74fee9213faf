"""The golden log of `ZoneConfirm` and `ZoneCatalogMember`."""

from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ChangeChannel
from aspen.state.zones import commands as zones
from aspen.state.zones.tables import ZoneTables
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import WWW, ZONE, a, basics, n

APEX = n(ZONE)
CATALOG = n("catalog.example.")
AUTHOR = zones.Author("a catalog", ChangeChannel.TRANSFER)
PRIMARIES = ("192.0.2.1",)


def transfer(log: Log, *records: ZoneRecord) -> zones.ZoneSetPrimaries:
    stage_id = log.next_index.to_bytes(16, "big")
    log.apply(zones.ZoneChunk(stage_id, APEX, 0, records))
    return zones.ZoneSetPrimaries(APEX, PRIMARIES, zones.StagedZone(zones.StagedContent(stage_id, 1)))


def zone_id(log: Log) -> int:
    with log.store.read() as txn:
        info = ZoneTables(log.store, txn).info(APEX)
    return 0 if info is None else info.zone_id


@golden
def catalog_members(log: Log) -> None:
    def change(command: zones.ZoneSetPrimaries | zones.ZoneDelete, expected_id: int, label: bytes) -> None:
        log.apply(zones.ZoneCatalogMember(command, AUTHOR, expected_id, CATALOG, label))

    change(zones.ZoneDelete(APEX), 0, b"no zone")
    change(transfer(log, *basics(ZONE, 7)), 0, b"new")
    change(transfer(log, *basics(ZONE, 8)), 0, b"exists")
    log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(default_ttl_s=5)))
    change(transfer(log, a(WWW)), zone_id(log), b"invalid")
    change(transfer(log, *basics(ZONE, 3)), zone_id(log), b"reset")
    change(zones.ZoneSetPrimaries(APEX, ("192.0.2.2",)), zone_id(log), b"other primaries")
    change(zones.ZoneSetPrimaries(APEX, ()), zone_id(log), b"no primaries")
    for label in (b"", bytes(255), bytes(256)):
        change(zones.ZoneSetPrimaries(APEX, PRIMARIES), zone_id(log), label)
    change(zones.ZoneDelete(APEX), zone_id(log), b"removed")
    change(transfer(log, *basics(ZONE, 7)), 0, b"back")
    log.apply(zones.ZoneSetPrimaries(APEX, ()))
    change(zones.ZoneDelete(APEX), zone_id(log), b"promoted")
    log.apply(zones.ZoneDelete(APEX))


@golden
def restricted_members(log: Log) -> None:
    def change(command: zones.ZoneSetPrimaries | zones.ZoneDelete, *query_acl: str) -> None:
        log.apply(zones.ZoneRestrictedMember(command, AUTHOR, zone_id(log), CATALOG, b"label", query_acl))

    same_primaries = zones.ZoneSetPrimaries(APEX, PRIMARIES)
    change(transfer(log, *basics(ZONE, 7)), "10.0.0.0/8")
    change(transfer(log, *basics(ZONE, 3)), "10.0.0.0/8", "!10.9.0.0/16")
    for count in (64, 65, 0):
        change(same_primaries, *(f"10.0.0.{number}" for number in range(count)))
    log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(query_acl=("192.0.2.0/24",))))
    change(same_primaries, "10.0.0.0/8")
    change(zones.ZoneDelete(APEX))


@golden
def early_expiry(log: Log) -> None:
    log.apply(zones.ZoneConfirm(APEX, 1, 7, 0, 100))
    log.apply(transfer(log, *basics(ZONE, 7)))
    log.apply(zones.ZoneSecondaryStatus(APEX, zone_id(log), notified=True, expired=True, error="failed"))
    log.apply(zones.ZoneConfirm(APEX, zone_id(log), 6, 1, 100))
    for expire_s in (-1, 0, 101, 100_000, 1_209_600, 1_209_601):
        log.apply(zones.ZoneConfirm(APEX, zone_id(log), 7, 1, expire_s))
