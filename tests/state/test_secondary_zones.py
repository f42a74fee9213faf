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
from tests.support.state.zone_world import SOA, ZONE, ZoneMember, a, add, basics, n, remove, soa

APEX = n(ZONE)
PRIMARY = "192.0.2.1#transfer.example"
WWW = a("www.example.com.", "192.0.2.1")
NEW = a("new.example.com.", "192.0.2.2")


@pytest.fixture
def member():
    return ZoneMember()


def staged(member: ZoneMember, *records: ZoneRecord) -> StagedContent:
    stage_id = member.index.to_bytes(16, "big")
    for result in member.stage(stage_id, ZONE, [records]):
        assert result.status == "done", result
    return StagedContent(stage_id, 1)


def follow(member: ZoneMember, *records: ZoneRecord, serial: int = 7, replace: bool = False) -> Any:
    content = StagedZone(staged(member, *basics(ZONE, serial), *records))
    return member.do(ZoneSetPrimaries(APEX, (PRIMARY,), content, replace))


def refresh(member: ZoneMember, serial: int, notices: int = 0, **what: Any) -> Any:
    return member.do(c.ZoneRefresh(APEX, member.zone(ZONE).zone_id, serial, notices, **what))


def test_secondary_keeps_the_primarys_serial(member):
    old = a("old.example.com.", "192.0.2.9")
    member.create(ZONE, old, serial=100, settings=c.ZoneSettings(default_ttl_s=5))
    assert follow(member, WWW).status is ZoneStatus.EXISTS
    done = follow(member, WWW, replace=True)
    assert (done.status, done.serial, done.changed) == (ZoneStatus.DONE, 7, 4)
    zone = member.zone(ZONE)
    assert (zone.serial, zone.primaries, zone.settings.default_ttl_s) == (7, (PRIMARY,), 5)
    assert zone.differences(100) is None, "secondaries of the old zone can't go back by IXFR"
    assert zone.node(n("old.example.com.")) is None
    followed = zone.secondary_status
    timers = followed.state.refresh_s, followed.state.retry_s, followed.state.expire_s
    assert (timers, followed.state.refreshed_at_ms) == ((7_200, 900, 1_209_600), member.time_ms)


def test_diff_is_applied_exactly_or_not_at_all(member):
    follow(member, WWW)
    removed = (soa(ZONE, 7), WWW)
    added = (soa(ZONE, 9), NEW)
    assert refresh(member, 6, removed=removed, added=added).status is ZoneStatus.CONFLICT
    wrong = refresh(member, 7, removed=(soa(ZONE, 7), NEW), added=added)
    assert (wrong.status, wrong.rule) == (ZoneStatus.REFUSED, "not-exact")
    assert refresh(member, 7, removed=(soa(ZONE, 7),), added=(soa(ZONE, 7),)).rule == "serial"
    signature = ZoneRecord(APEX, 46, 300, bytes(18) + APEX + b"x")
    assert refresh(member, 7, removed=removed, added=(*added, signature)).rule == "signed"
    assert member.zone(ZONE).serial == 7
    done = refresh(member, 7, removed=removed, added=added)
    assert (done.status, done.serial) == (ZoneStatus.DONE, 9)
    assert member.records(ZONE) == {record for record in (*basics(ZONE), NEW) if record.rrtype != SOA}
    (difference,) = member.zone(ZONE).differences(7) or ()
    assert (difference.removed, difference.added) == (removed, added), "the diff is passed on unchanged"


def test_full_transfer_replaces_the_zone_and_records_a_diff(member):
    follow(member, WWW)
    assert refresh(member, 7, content=StagedZone(staged(member, *basics(ZONE, 12), NEW))).serial == 12
    (difference,) = member.zone(ZONE).differences(7) or ()
    assert set(difference.removed) == {soa(ZONE, 7), WWW}
    assert set(difference.added) == {soa(ZONE, 12), NEW}


def test_only_transfers_change_a_secondary_zone(member):
    follow(member)
    zone_id = member.zone(ZONE).zone_id
    content = staged(member, *basics(ZONE, 20))
    for command in (
        c.ZoneEdit(APEX, (add(WWW),)),
        c.ZoneActivate(content.stage_id, 1),
        c.ZoneSign(APEX, zone_id, 7, content, (), ()),
        c.ZonePresigned(APEX, content, content),
        c.ZoneUnsign(APEX),
    ):
        refused = member.do(command)
        assert (refused.status, refused.rule) == (ZoneStatus.REFUSED, "copy")
        assert "on its primary 192.0.2.1," in refused.reason
        assert "transfer.example" not in refused.reason
    assert member.update(ZONE, add(WWW), strict=False).rcode == 5
    assert member.do(c.ZoneConfigure(APEX, c.ZoneSettings(notify=("192.0.2.9",)))).status == "done"
    assert member.zone(ZONE).primaries == (PRIMARY,)
    assert member.do(ZoneSetPrimaries(APEX, ())).status is ZoneStatus.DONE
    assert member.do(ZoneSetPrimaries(APEX, ())).rule == "not-followed"
    assert member.update(ZONE, add(WWW), remove(WWW), add(WWW)).serial == 8
    assert member.zone(ZONE).secondary_status is None
    assert refresh(member, 8).status is ZoneStatus.CONFLICT, "a transfer in progress is invalidated"


def test_refresh_revives_an_expired_zone(member):
    follow(member)
    zone_id = member.zone(ZONE).zone_id
    assert member.do(ZoneSecondaryStatus(APEX, zone_id + 1, expired=True)).status is ZoneStatus.NO_ZONE
    for notice in (
        ZoneSecondaryStatus(APEX, zone_id, notified=True),
        ZoneSecondaryStatus(APEX, zone_id, error="no answer"),
    ):
        member.do(notice)
        assert not member.dns_changed, "caches remain valid"
    member.do(ZoneSecondaryStatus(APEX, zone_id, expired=True))
    assert member.dns_changed
    followed = member.zone(ZONE).secondary_status
    assert (followed.expired, followed.state.notify_count, followed.state.handled_notify_count) == (
        True,
        1,
        0,
    )
    assert (followed.state.error, followed.state.failed_at_ms) == ("no answer", member.time_ms - 1)
    before = member.zone(ZONE).edition
    assert refresh(member, 7, notices=1).status is ZoneStatus.DONE
    assert member.dns_changed
    assert member.zone(ZONE).edition != before
    followed = member.zone(ZONE).secondary_status
    assert (followed.expired, followed.state.error, followed.state.handled_notify_count) == (False, "", 1)
    refresh(member, 7)
    assert not member.dns_changed
    member.do(c.ZoneDelete(APEX))
    member.create(ZONE)
    assert member.zone(ZONE).secondary_status is None


def test_a_zone_is_signed_once_its_chain_is_complete(member):
    dnskey = ZoneRecord(APEX, 48, 300, bytes(4) + b"key")
    nsec = ZoneRecord(APEX, 47, 300, APEX + b"\x00\x01\x40")
    param = ZoneRecord(APEX, 51, 0, bytes(5))
    follow(member)
    serial = 7
    chains = {(dnskey,): False, (nsec,): False, (dnskey, nsec): True, (dnskey, param): False}
    for made, is_signed in chains.items():
        zone = StagedZone(staged(member, *basics(ZONE, serial + 1)), staged(member, *made))
        assert refresh(member, serial, content=zone).status is ZoneStatus.DONE
        serial += 1
        assert (member.zone(ZONE).signed is not None) is is_signed, made
    zone = StagedZone(staged(member, *basics(ZONE, serial + 1)), staged(member, dnskey, nsec))
    refresh(member, serial, content=zone)
    serial += 1
    removed = (soa(ZONE, serial), dnskey)
    added = (soa(ZONE, serial + 1),)
    unsigned = refresh(member, serial, removed=removed, added=added)
    assert (unsigned.status, unsigned.rule) == (ZoneStatus.REFUSED, "signed"), "a full transfer is needed"
    assert member.zone(ZONE).serial == serial
    other = ZoneRecord(APEX, 48, 300, bytes(4) + b"new")
    assert refresh(member, serial, removed=removed, added=(*added, other)).status is ZoneStatus.DONE
