"""Secondary zones in the state machine."""

from typing import Any

import pytest

from aspen.dns.zones.rules import ZoneRecord
from aspen.state.zones import commands as c
from aspen.state.zones.commands import (
    StagedContent,
    StagedZone,
    ZoneSecondaryStatus,
    ZoneSetPrimaries,
    ZoneStatus,
)
from tests.support.state.zone_world import SOA, ZONE, World, a, add, basics, n, remove, soa

APEX = n(ZONE)
PRIMARY = "192.0.2.1#transfer.example"
WWW = a("www.example.com.", "192.0.2.1")
NEW = a("new.example.com.", "192.0.2.2")


@pytest.fixture
def world():
    return World()


def staged(world: World, *records: ZoneRecord) -> StagedContent:
    stage_id = world.index.to_bytes(16, "big")
    for result in world.stage(stage_id, ZONE, [records]):
        assert result.status == "done", result
    return StagedContent(stage_id, 1)


def follow(world: World, *records: ZoneRecord, serial: int = 7, replace: bool = False) -> Any:
    content = StagedZone(staged(world, *basics(ZONE, serial), *records))
    return world.do(ZoneSetPrimaries(APEX, (PRIMARY,), content, replace))


def refresh(world: World, serial: int, notices: int = 0, **what: Any) -> Any:
    return world.do(c.ZoneRefresh(APEX, world.zone(ZONE).zone_id, serial, notices, **what))


def test_secondary_keeps_the_primarys_serial(world):
    old = a("old.example.com.", "192.0.2.9")
    world.create(ZONE, old, serial=100, settings=c.ZoneSettings(default_ttl_s=5))
    assert follow(world, WWW).status is ZoneStatus.EXISTS
    done = follow(world, WWW, replace=True)
    assert (done.status, done.serial, done.changed) == (ZoneStatus.DONE, 7, 4)
    zone = world.zone(ZONE)
    assert (zone.serial, zone.primaries, zone.settings.default_ttl_s) == (7, (PRIMARY,), 5)
    assert zone.differences(100) is None, "secondaries of the old zone can't go back by IXFR"
    assert zone.node(n("old.example.com.")) is None
    followed = zone.secondary_status
    timers = followed.state.refresh_s, followed.state.retry_s, followed.state.expire_s
    assert (timers, followed.state.refreshed_at_ms) == ((7_200, 900, 1_209_600), world.time_ms)


def test_diff_is_applied_exactly_or_not_at_all(world):
    follow(world, WWW)
    removed = (soa(ZONE, 7), WWW)
    added = (soa(ZONE, 9), NEW)
    assert refresh(world, 6, removed=removed, added=added).status is ZoneStatus.CONFLICT
    wrong = refresh(world, 7, removed=(soa(ZONE, 7), NEW), added=added)
    assert (wrong.status, wrong.rule) == (ZoneStatus.REFUSED, "not-exact")
    assert refresh(world, 7, removed=(soa(ZONE, 7),), added=(soa(ZONE, 7),)).rule == "serial"
    signature = ZoneRecord(APEX, 46, 300, bytes(18) + APEX + b"x")
    assert refresh(world, 7, removed=removed, added=(*added, signature)).rule == "signed"
    assert world.zone(ZONE).serial == 7
    done = refresh(world, 7, removed=removed, added=added)
    assert (done.status, done.serial) == (ZoneStatus.DONE, 9)
    assert world.records(ZONE) == {record for record in (*basics(ZONE), NEW) if record.rrtype != SOA}
    (difference,) = world.zone(ZONE).differences(7) or ()
    assert (difference.removed, difference.added) == (removed, added), "the diff is passed on unchanged"


def test_full_transfer_replaces_the_zone_and_records_a_diff(world):
    follow(world, WWW)
    assert refresh(world, 7, content=StagedZone(staged(world, *basics(ZONE, 12), NEW))).serial == 12
    (difference,) = world.zone(ZONE).differences(7) or ()
    assert set(difference.removed) == {soa(ZONE, 7), WWW}
    assert set(difference.added) == {soa(ZONE, 12), NEW}


def test_only_transfers_change_a_secondary_zone(world):
    follow(world)
    zone_id = world.zone(ZONE).zone_id
    content = staged(world, *basics(ZONE, 20))
    for command in (
        c.ZoneEdit(APEX, (add(WWW),)),
        c.ZoneActivate(content.stage_id, 1),
        c.ZoneSign(APEX, zone_id, 7, content, (), ()),
        c.ZonePresigned(APEX, content, content),
        c.ZoneUnsign(APEX),
    ):
        refused = world.do(command)
        assert (refused.status, refused.rule) == (ZoneStatus.REFUSED, "copy")
        assert "on its primary 192.0.2.1," in refused.reason
        assert "transfer.example" not in refused.reason
    assert world.update(ZONE, add(WWW), strict=False).rcode == 5
    assert world.do(c.ZoneConfigure(APEX, c.ZoneSettings(notify=("192.0.2.9",)))).status == "done"
    assert world.zone(ZONE).primaries == (PRIMARY,)
    assert world.do(ZoneSetPrimaries(APEX, ())).status is ZoneStatus.DONE
    assert world.do(ZoneSetPrimaries(APEX, ())).rule == "not-followed"
    assert world.update(ZONE, add(WWW), remove(WWW), add(WWW)).serial == 8
    assert world.zone(ZONE).secondary_status is None
    assert refresh(world, 8).status is ZoneStatus.CONFLICT, "a transfer in progress is invalidated"


def test_refresh_revives_an_expired_zone(world):
    follow(world)
    zone_id = world.zone(ZONE).zone_id
    assert world.do(ZoneSecondaryStatus(APEX, zone_id + 1, expired=True)).status is ZoneStatus.NO_ZONE
    for notice in (
        ZoneSecondaryStatus(APEX, zone_id, notified=True),
        ZoneSecondaryStatus(APEX, zone_id, error="no answer"),
    ):
        world.do(notice)
        assert not world.dns_changed, "caches remain valid"
    world.do(ZoneSecondaryStatus(APEX, zone_id, expired=True))
    assert world.dns_changed
    followed = world.zone(ZONE).secondary_status
    assert (followed.expired, followed.state.notify_count, followed.state.handled_notify_count) == (
        True,
        1,
        0,
    )
    assert (followed.state.error, followed.state.failed_at_ms) == ("no answer", world.time_ms - 1)
    before = world.zone(ZONE).edition
    assert refresh(world, 7, notices=1).status is ZoneStatus.DONE
    assert world.dns_changed
    assert world.zone(ZONE).edition != before
    followed = world.zone(ZONE).secondary_status
    assert (followed.expired, followed.state.error, followed.state.handled_notify_count) == (False, "", 1)
    refresh(world, 7)
    assert not world.dns_changed
    world.do(c.ZoneDelete(APEX))
    world.create(ZONE)
    assert world.zone(ZONE).secondary_status is None


def test_a_zone_is_signed_once_its_chain_is_complete(world):
    dnskey = ZoneRecord(APEX, 48, 300, bytes(4) + b"key")
    nsec = ZoneRecord(APEX, 47, 300, APEX + b"\x00\x01\x40")
    param = ZoneRecord(APEX, 51, 0, bytes(5))
    follow(world)
    serial = 7
    chains = {(dnskey,): False, (nsec,): False, (dnskey, nsec): True, (dnskey, param): False}
    for made, is_signed in chains.items():
        zone = StagedZone(staged(world, *basics(ZONE, serial + 1)), staged(world, *made))
        assert refresh(world, serial, content=zone).status is ZoneStatus.DONE
        serial += 1
        assert (world.zone(ZONE).signed is not None) is is_signed, made
    zone = StagedZone(staged(world, *basics(ZONE, serial + 1)), staged(world, dnskey, nsec))
    refresh(world, serial, content=zone)
    serial += 1
    removed = (soa(ZONE, serial), dnskey)
    added = (soa(ZONE, serial + 1),)
    unsigned = refresh(world, serial, removed=removed, added=added)
    assert (unsigned.status, unsigned.rule) == (ZoneStatus.REFUSED, "signed"), "a full transfer is needed"
    assert world.zone(ZONE).serial == serial
    other = ZoneRecord(APEX, 48, 300, bytes(4) + b"new")
    assert refresh(world, serial, removed=removed, added=(*added, other)).status is ZoneStatus.DONE
