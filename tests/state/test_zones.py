"""Primary zones in the state machine: the effect of each command, and what readers see."""

import random
from collections.abc import Callable, Sequence

import dns.name
import pytest
from dns.rdatatype import CNAME, DNAME, NS, SOA, TXT, A
from hypothesis import example, given, settings
from hypothesis import strategies as st

from aspen.base.limits import LMDB_KEY_BYTES, ZONE_CHANGES, ZONE_STAGE_MS
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ZoneSettings
from aspen.state.state_hash import hash_state
from aspen.state.store.environment import STATE_TABLES, Store
from aspen.state.zones import commands as c
from aspen.state.zones.commands import ZoneStatus
from tests.support.state.stores import opened, rows
from tests.support.state.zone_world import (
    NEW,
    STAGE,
    WWW,
    ZONE,
    ZoneMember,
    a,
    add,
    basics,
    delete,
    n,
    named,
    remove,
    soa,
    txt,
)
from tests.support.tiers import seeded

APEX = n(ZONE)
OTHER = "example.org."


@pytest.fixture(params=["lmdb", "memory"])
def member(request, tmp_path):
    with opened(tmp_path) as store:
        yield ZoneMember(store if request.param == "lmdb" else None)


def collect(member: ZoneMember, *names: int) -> int:
    """Collect all garbage, and return how many batches reported that more was left."""
    return next(turn for turn in range(100) if not member.do(c.ZoneCollect(*names)).more)


def test_a_zone_is_created_with_its_records_and_found_by_the_longest_apex(member):
    created = member.create(ZONE, a(f"a.b.{ZONE}"), a(f"ab.{ZONE}"), serial=7)
    assert (created.status, created.serial, created.changed) == (ZoneStatus.DONE, 7, 5)
    assert member.dns_changed
    member.create(sub := f"sub.{ZONE}")
    for name, apex in {WWW: ZONE, ZONE: ZONE, f"a.b.{sub}": sub, f"x{sub}": ZONE}.items():
        assert member.zones.find(n(name)).apex == n(apex)
    assert [member.zones.find(n(name)) for name in (f"not{ZONE}", "com.", ".")] == [None] * 3
    assert member.create(ZONE).status is ZoneStatus.EXISTS
    assert (member.zone(ZONE).counters().records, member.zone(ZONE).serial) == (5, 7)
    assert member.node(f"a.b.{ZONE}") == {A: (300, (bytes((192, 0, 2, 1)),))}
    assert member.node(f"b.{ZONE}") == {}, "an empty non-terminal"
    assert set(member.node(ZONE)) == {SOA, NS}
    for absent in (f"c.{ZONE}", f"x.a.b.{ZONE}", f"a.{ZONE}", OTHER, "com."):
        assert member.node(absent) is None


def test_deleting_a_zone_touches_no_other(member):
    # The last zone has a label whose bytes end like the deleted zone's name in wire format.
    others = [f"not{ZONE}", f"sub.{ZONE}", "com.", f"{ZONE}au.", f"x{ZONE}", f"\\007{ZONE}"]
    for apex in [ZONE, *others]:
        member.create(apex, txt("www." + apex, apex))
    before = {apex: member.records(apex) for apex in others}
    assert member.do(c.ZoneDelete(APEX)).status is ZoneStatus.DONE
    assert member.dns_changed
    collect(member)
    assert member.zones.get(APEX) is None
    assert member.zones.find(n(WWW)).apex == n("com.")
    assert {apex: member.records(apex) for apex in others} == before
    assert member.do(c.ZoneDelete(APEX)).status is ZoneStatus.NO_ZONE
    assert member.create(ZONE).status is ZoneStatus.DONE


def test_a_disabled_zone_is_not_found_but_can_be_configured(member):
    member.create(ZONE)
    off = ZoneSettings(enabled=False, transfer_acl=("192.0.2.0/24",), notify=("192.0.2.1:53",))
    for changes in (True, False):
        assert member.do(c.ZoneConfigure(APEX, off)).status is ZoneStatus.DONE
        assert bool(member.dns_changed) is changes
    assert (member.zones.find(n(WWW)), member.zone(ZONE).settings) == (None, off)
    assert member.do(c.ZoneConfigure(n("none."), off)).status is ZoneStatus.NO_ZONE


@pytest.mark.parametrize("member", ["lmdb"], indirect=True)
def test_readers_see_one_snapshot_until_they_release_it(member):
    member.create(ZONE, a(WWW))
    before = member.zone(ZONE)
    moment = member.moment()
    assert moment.has(APEX)
    member.bring_in(ZONE, *basics(ZONE), a(NEW))
    member.create(OTHER)
    collect(member)
    assert (before.serial, set(before.node(n(WWW))), before.node(n(NEW))) == (1, {A}, None)
    assert (member.zone(ZONE).serial, set(member.node(NEW)), member.node(WWW)) == (2, {A}, None)
    for seen in ((1, False), (2, True)):
        assert (moment.get(APEX).serial, moment.has(n(OTHER))) == seen
        moment.release()


def test_zone_edition_changes_only_with_the_zone(member):
    member.create(ZONE)
    for change in (
        lambda: member.update(ZONE, add(a(WWW))),
        lambda: member.update(ZONE, remove(a(WWW))),
        lambda: member.do(c.ZoneConfigure(APEX, ZoneSettings(enabled=False))),
        lambda: member.do(c.ZoneConfigure(APEX, ZoneSettings())),
        lambda: member.bring_in(ZONE, *basics(ZONE)),
        lambda: (member.do(c.ZoneDelete(APEX)), member.create(ZONE)),
    ):
        before = member.zone(ZONE).edition
        change()
        assert member.zone(ZONE).edition != before
    before = member.zone(ZONE).edition
    settings = member.zone(ZONE).settings
    member.create(WWW)
    member.update(WWW, add(a(WWW)))
    assert member.zone(ZONE).edition == before
    member.update(ZONE, add(a(NEW)))
    assert member.zone(ZONE).settings is settings, "the index is not read again"


def test_invalid_names_are_rejected(member):
    for apex in (b"", b"\x03com", b"\x40" + b"a" * 64 + b"\0", b"\x03COM\0", b"\xc0\x0c"):
        result = member.do(c.ZoneCreate(apex, ZoneSettings(), ()))
        assert (result.status, result.rule) == (ZoneStatus.REFUSED, "name")
    member.create(ZONE)
    for owner in (n(WWW) + b"x", b"\x03WWW" + APEX, b"\x3fw"):
        record = ZoneRecord(owner, A, 300, bytes(4))
        assert member.update(ZONE, add(record)).status is ZoneStatus.REFUSED
        assert member.stage(STAGE, ZONE, [[record]])[0].rule in ("name", "out-of-zone")


# --- imports --------------------------------------------------------------------------------------


def test_import_is_atomic_and_counts_each_chunk_once(member):
    member.create(ZONE, a(WWW), serial=10)
    before = member.records(ZONE)
    first = tuple(basics(ZONE, 5))
    second = tuple(a(f"h{i}.{ZONE}") for i in range(50))
    done = ZoneStatus.DONE
    no_stage = ZoneStatus.NO_STAGE
    for command, status, staged in (
        (c.ZoneStage(STAGE, APEX, 1, second), no_stage, 0),
        (c.ZoneStage(STAGE, APEX, 0, first), done, 3),
        (c.ZoneStage(STAGE, APEX, 0, first), done, 3),
        (c.ZoneStage(STAGE, APEX, 2, second), no_stage, 0),
        (c.ZoneActivate(STAGE, 2), no_stage, 0),
        (c.ZoneStage(STAGE, APEX, 1, second), done, 53),
    ):
        result = member.do(command)
        assert (result.status, result.changed, member.records(ZONE)) == (status, staged, before)
        assert not member.dns_changed
    result = member.do(c.ZoneActivate(STAGE, 2))
    assert (result.status, result.serial, result.changed) == (done, 11, 53)
    assert member.dns_changed
    assert (len(member.records(ZONE)), member.zone(ZONE).serial) == (52, 11)
    assert member.do(c.ZoneActivate(STAGE, 2)).status is no_stage


def test_import_uses_its_serial_if_newer_rfc1982_3_2(member):
    newer = [(5, 9, 9), (2**32 - 1, 1, 1), (1, 2**31, 2**31)]
    for has, offered, gets in (*newer, (9, 5, 10), (5, 5, 6), (1, 2**31 + 1, 2)):
        member.create(ZONE, serial=has)
        assert member.bring_in(ZONE, *basics(ZONE, offered)).serial == member.zone(ZONE).serial == gets
        member.do(c.ZoneDelete(APEX))


def test_failed_import_changes_nothing(member):
    member.create(ZONE)
    before = member.records(ZONE)
    refused = member.bring_in(ZONE, a(WWW))
    assert (refused.status, refused.rule) == (ZoneStatus.REFUSED, "soa")
    member.stage(STAGE, ZONE, [basics(ZONE)])
    assert member.do(c.ZoneActivate(STAGE, 1, replace=False)).status is ZoneStatus.EXISTS
    assert (member.records(ZONE), member.zone(ZONE).serial) == (before, 1)


async def test_garbage_and_abandoned_imports_are_collected_in_batches(member):
    assert not await member.tidy_up()
    assert member.index == 0, "nothing is proposed if there is no garbage"
    member.create(ZONE, *(a(f"h{i}.{ZONE}") for i in range(30)))
    member.stage(STAGE, OTHER, [basics(OTHER)])
    member.stage(b"2" * 16, "example.net.", [basics("example.net.")])
    assert member.do(c.ZoneAbandon(b"2" * 16)).status is ZoneStatus.DONE
    member.do(c.ZoneDelete(APEX))
    assert member.zones.has_garbage(0)
    assert collect(member, 10) == 3
    assert len(rows(member.store)["rrsets"]) == 2, "the names of the import in progress remain"
    member.create(ZONE)
    member.do(c.ZoneDelete(APEX))
    assert not await member.tidy_up(), "all of it fits into one batch"
    assert (member.zones.has_garbage(0), member.zones.has_garbage(member.time_ms + 1)) == (False, True)
    index = member.index
    member.time_ms += ZONE_STAGE_MS + 1
    await member.tidy_up()
    assert (member.index, member.zones.imports(n(OTHER))) == (index + 1, [])
    for table in ("rrsets", "zones", "zone_changes"):
        assert all(key.startswith(b"v") for key in rows(member.store)[table])
    assert member.do(c.ZoneActivate(STAGE, 1)).status is ZoneStatus.NO_STAGE


# --- serials and diffs ----------------------------------------------------------------------------


def test_serial_advances_only_on_changes_per_rfc_1982(member):
    member.create(ZONE, serial=2**32 - 1)
    assert member.update(ZONE, add(a(WWW))).serial == 1
    for nothing in ([add(a(WWW))], [remove(a(NEW))], [add(a(WWW)), remove(a(WWW)), add(a(WWW))]):
        again = member.update(ZONE, *nothing)
        assert (again.serial, again.changed, bool(member.dns_changed)) == (1, 0, False)
    gone = member.update(ZONE, remove(a(WWW)))
    assert (gone.serial, gone.changed, member.node(ZONE)[SOA].rdatas) == (2, 1, (soa(ZONE, 2).rdata,))


def test_diffs_lead_from_any_retained_serial_to_the_current(member):
    old = a(WWW, "192.0.2.1")
    new = a(WWW, "192.0.2.2")
    member.create(ZONE, old)
    member.bring_in(ZONE, *basics(ZONE), new)
    (step,) = member.zone(ZONE).differences(1)
    assert (list(step.removed), list(step.added)) == ([soa(ZONE, 1), old], [soa(ZONE, 2), new])
    texts = [txt(NEW, str(i % 2), 60 + i) for i in range(ZONE_CHANGES + 1)]
    member.apply(*(c.ZoneUpdate(APEX, (), (add(text),)) for text in texts))
    zone = member.zone(ZONE)
    last = ZONE_CHANGES + 3
    steps = list(zone.differences(3))
    assert [(step.from_serial, step.to_serial) for step in steps] == [(i, i + 1) for i in range(3, last)]
    assert [record.rrtype for record in steps[1].removed] == [SOA, TXT, TXT], "a new TTL changes every record"
    assert list(zone.differences(last)) == []
    assert zone.differences(2) is zone.differences(last + 99) is None


# --- lists of zones -------------------------------------------------------------------------------


def test_zones_are_listed_in_order_and_below_a_name(member):
    apexes = ["com.", "example.", "a.example.", "x.a.example.", "z.example.", "example2.", "an.example2."]
    for apex in sorted(apexes):
        member.create(apex)
    names = [n(apex) for apex in apexes]
    assert [each.apex for each in member.zones.summaries()] == names
    assert [each.apex for each in member.zones.summaries(names[1], 2)] == names[2:4]
    assert [member.zones.below(name) for name in names[1:4]] == [names[2:5], names[3:4], []]
    assert len(member.zones.below(n("."))) == 7


def test_incremental_index_equals_a_rebuilt_index(member):
    rng = random.Random(seeded(5))
    follows = ZoneMember(member.store).zones
    apexes = [f"z{i}.example." for i in range(6)]

    def seen(zones) -> object:
        found = [zones.find(n(f"www.{apex}")) for apex in apexes]
        return zones.infos(), [zone and zone.settings for zone in found]

    for step in range(60):
        apex = rng.choice(apexes)
        if member.zones.get(n(apex)) is None:
            member.create(apex)
        elif rng.random() < 0.5:
            member.do(c.ZoneDelete(n(apex)))
        else:
            member.do(c.ZoneConfigure(n(apex), ZoneSettings(enabled=rng.random() < 0.5, default_ttl_s=step)))
        assert rng.random() >= 0.4 or seen(follows) == seen(ZoneMember(member.store).zones)
    settings = [ZoneSettings(default_ttl_s=i) for i in range(ZONE_CHANGES)]
    member.apply(*[c.ZoneConfigure(n(apex), each) for each in settings for apex in apexes])
    assert seen(follows) == seen(ZoneMember(member.store).zones)


def kept(read: Callable[[], Sequence[object]], member: ZoneMember, command: object) -> int:
    """Return how many entries of a list are still the same objects after a command."""
    before = {id(each): each for each in read()}
    member.do(command)
    return sum(id(each) in before for each in read())


def test_change_rebuilds_one_entry_of_the_notify_list(member):
    for number in range(9):
        member.create(f"z{number}.", settings=ZoneSettings(notify=("192.0.2.7",)))
    read = member.zones.notifying_zones
    assert kept(read, member, c.ZoneUpdate(n("z0."), (), (add(a("www.z0.")),))) == 8
    assert kept(read, member, c.ZoneDelete(n("z0."))) == 8
    assert kept(read, member, c.ZoneConfigure(n("z1."), ZoneSettings(notify=("192.0.2.8",)))) == 7
    assert read() == ZoneMember(member.store).zones.notifying_zones()
    assert {(each.targets, each.serial) for each in read()} == {(("192.0.2.7",), 1), (("192.0.2.8",), 1)}


def test_change_rebuilds_one_entry_of_the_secondary_list(member):
    for apex in (f"z{number}." for number in range(9)):
        member.stage(STAGE, apex, [basics(apex)])
        member.do(c.ZoneSetPrimaries(n(apex), ("192.0.2.1",), c.StagedZone(c.StagedContent(STAGE, 1)), False))
    read = member.zones.secondary_zones
    assert kept(read, member, c.ZoneSecondaryStatus(n("z0."), member.zone("z0.").zone_id, notified=True)) == 8
    assert kept(read, member, c.ZoneSetPrimaries(n("z1."), ("192.0.2.2",), None, False)) == 8
    assert kept(read, member, c.ZoneDelete(n("z2."))) == 8
    assert read() == ZoneMember(member.store).zones.secondary_zones()
    assert [each.state.notify_count for each in read()] == [1, 1] + [0] * 6


# --- properties -----------------------------------------------------------------------------------

LABELS = st.sampled_from(["a", "b", "c", "*", "\\000", "\\001", "a\\001", "a\\000b", "\\.x"])
OWNERS = st.lists(LABELS, max_size=3).map(lambda labels: "".join(f"{label}." for label in labels) + ZONE)
RECORDS = st.one_of(
    st.builds(a, OWNERS, st.sampled_from(["192.0.2.1", "192.0.2.2"]), st.sampled_from([60, 300])),
    st.builds(txt, OWNERS, st.sampled_from(["x", "y"]), st.sampled_from([60, 300])),
    st.builds(named, OWNERS, st.sampled_from([CNAME, 39, NS]), OWNERS),
    st.builds(soa, st.just(ZONE), st.integers(0, 2**32 - 1)),
)
RRSET_DELETIONS = RECORDS.map(lambda each: c.RecordUpdate(c.ChangeKind.DELETE_RRSET, each.owner, each.rrtype))
CHANGES = RECORDS.map(add) | RECORDS.map(remove) | RRSET_DELETIONS | OWNERS.map(delete)
SOME_CHANGES = st.lists(CHANGES, max_size=4).map(tuple)
CHUNKS = st.lists(RECORDS, max_size=3).map(lambda extra: (*basics(ZONE), *extra))
COMMANDS = st.one_of(
    st.builds(c.ZoneUpdate, st.just(APEX), st.just(()), SOME_CHANGES, st.booleans()),
    st.builds(c.ZoneStage, st.just(STAGE), st.just(APEX), st.integers(0, 1), CHUNKS),
    st.builds(c.ZoneActivate, st.just(STAGE), st.integers(1, 2)),
    st.just(c.ZoneDelete(APEX)),
    st.just(c.ZoneCreate(APEX, ZoneSettings(), tuple(basics(ZONE)))),
    st.builds(c.ZoneCollect, st.integers(1, 3)),
)


def digest(store: Store) -> object:
    with store.read() as txn:
        return hash_state(txn, {name: store.tables[name] for name in STATE_TABLES})


@settings(max_examples=25)
@given(st.lists(COMMANDS, max_size=20))
def test_members_agree_and_every_zone_keeps_the_rules(tmp_path_factory, commands):
    """After any commands, both stores are identical, counters are accurate, and diffs link the versions."""
    with opened(tmp_path_factory.mktemp("zones")) as store:
        one = ZoneMember(store)
        other = ZoneMember()
        before = None
        assert one.create(ZONE) == other.create(ZONE)
        for command in (c.ZoneCollect(), *commands):
            assert one.do(command) == other.do(command)
            before = one.zones.get(APEX) and checked(one, before)
        assert digest(one.store) == digest(other.store)


def canonical(name: bytes) -> dns.name.Name:
    return dns.name.from_wire(name, 0)[0]


def checked(member: ZoneMember, before: tuple | None) -> tuple:
    """Check the zone, and return its ID, serial and records to pass as `before` next time."""
    zone = member.zone(ZONE)
    records = member.records(ZONE)
    nodes = dict(zone.walk())
    assert [owner for owner, _ in zone.walk()] == sorted({APEX, *nodes}, key=canonical)
    (soa_data,) = nodes[APEX][SOA].rdatas
    assert (zone.counters().records, zone.serial) == (len(records) + 1, int.from_bytes(soa_data[-20:-16]))
    for owner in {*nodes, *(owner[1 + owner[0] :] for owner in nodes), n(NEW)}:
        exists = owner.endswith(APEX) and any(canonical(of).is_subdomain(canonical(owner)) for of in nodes)
        assert zone.node(owner) == (nodes.get(owner, {}) if exists else None)
    for owner, node in nodes.items():
        assert all(rdatas == tuple(sorted(set(rdatas))) for _, rdatas in node.values())
        assert CNAME not in node or set(node) == {CNAME}
        assert DNAME not in node or not any(below != owner and below.endswith(owner) for below in nodes)
    if before is not None and before[0] == zone.zone_id and before[1] != zone.serial:
        state = before[2]
        for step in zone.differences(before[1]):
            state = (state - set(step.removed)) | set(step.added)
        assert {record for record in state if record[1] != SOA} == records
    return zone.zone_id, zone.serial, records


@given(st.lists(st.binary(min_size=1, max_size=63), min_size=1, max_size=8))
@example([bytes(63), bytes(63), bytes(63), bytes(61)]).via("the longest name of the worst octets")
def test_name_keys_keep_canonical_order_fit_and_round_trip(labels):
    labels = [b"\0", *map(bytes.lower, labels)]
    member = ZoneMember()
    counted = [bytes((len(label),)) + label for label in labels]
    names = [b"".join(counted[at:]) + b"\0" for at in range(len(labels))]
    names = [b"\0", *(name for name in reversed(names) if len(name) <= 255)]
    records = [named(".", NS, WWW), *(a(WWW)._replace(owner=name) for name in reversed(names))]
    member.bring_in(".", soa(ZONE)._replace(owner=b"\0"), *records)
    assert [owner for owner, _ in member.zone(".").walk()] == names
    assert max(map(len, rows(member.store)["rrsets"])) <= LMDB_KEY_BYTES
