"""What authors write, by commands of level 2; and what stands in for them while a cluster is at level 1."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from zone_world import SOA, TXT, A, World, a, add, basics, n, remove, soa, txt

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import CommandTooLarge
from aspen.limits import TTL_MAX_S, ZONE_REWRITTEN_BYTES, ZONE_RRSET_BYTES
from aspen.state.store.memory import MemoryStore
from aspen.state.zone_work import check_work
from aspen.state.zones.commands import (
    OPEN_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneActivate,
    ZoneChunk,
    ZoneEdit,
    ZoneResult,
    ZoneStage,
    ZoneStatus,
)
from aspen.state.zones.first_level import as_update, with_lowest_ttls

ZONE = "example.com."
WWW, NEW = "www.example.com.", "new.example.com."
STAGE = b"s" * 16
DELETE_WWW = RecordUpdate(ChangeKind.DELETE_RRSET, n(WWW), A)


@pytest.fixture
def world():
    """`www` has two addresses with a TTL of 30."""
    world = World(MemoryStore())
    world.create(
        ZONE, a(WWW, "192.0.2.1", 30), a(WWW, "192.0.2.2", 30), settings=ZoneSettings(default_ttl_s=7)
    )
    return world


def edit(world: World, *changes: RecordUpdate) -> ZoneResult:
    result = world.do(ZoneEdit(n(ZONE), changes))
    assert isinstance(result, ZoneResult), result
    return result


def ttl(world: World, owner: str, rrtype: int = A) -> int:
    node = world.zone(ZONE).node(n(owner))
    assert node is not None
    return node[rrtype].ttl


# --- TTLs -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "www"),
    [
        ([add(a(WWW, "192.0.2.3", OPEN_TTL))], 30),
        ([add(a(WWW, "192.0.2.3", 0))], 0),
        ([add(a(WWW, "192.0.2.3", TTL_MAX_S))], TTL_MAX_S),
        ([add(a(WWW, "192.0.2.3", 40)), add(a(WWW, "192.0.2.4", OPEN_TTL))], 40),
        ([DELETE_WWW, add(a(WWW, "192.0.2.3", OPEN_TTL))], 7),
        ([RecordUpdate(ChangeKind.DELETE_NAME, n(WWW)), add(a(WWW, "192.0.2.3", OPEN_TTL))], 7),
        ([remove(a(WWW, "192.0.2.1")), add(a(WWW, "192.0.2.3", OPEN_TTL))], 30),
    ],
)
def test_an_author_s_ttl_may_be_any_or_open(world, changes, www):
    assert edit(world, *changes).status is ZoneStatus.DONE
    assert ttl(world, WWW) == www


def test_a_new_rrset_with_an_open_ttl_takes_the_zone_s_default(world):
    edit(world, add(txt(WWW, "x", OPEN_TTL)), add(a(NEW, "192.0.2.3", OPEN_TTL)))
    assert (ttl(world, WWW, TXT), ttl(world, NEW), ttl(world, WWW)) == (7, 7, 30)


@pytest.mark.parametrize("seconds", [-2, TTL_MAX_S + 1])
def test_a_ttl_that_is_none_is_refused(world, seconds):
    refused = edit(world, add(a(NEW, "192.0.2.3")), add(a(WWW, "192.0.2.3", seconds)))
    assert (refused.status, refused.at, refused.rule) == (ZoneStatus.REFUSED, 1, "ttl")
    assert world.zone(ZONE).serial == 1


def test_a_record_that_breaks_a_rule_is_refused_not_ignored(world):
    refused = edit(world, add(ZoneRecord(n(WWW), 5, 300, n(NEW))))
    assert (refused.status, refused.rule) == (ZoneStatus.REFUSED, "cname-alone")


# --- the SOA --------------------------------------------------------------------------------------


def other_soa(serial: int = 1, seconds: int = 3_600) -> ZoneRecord:
    record = soa(ZONE, serial, seconds)
    return record._replace(rdata=record.rdata[:-4] + (60).to_bytes(4, "big"))


def test_a_changed_soa_is_one_change(world):
    assert edit(world, add(other_soa())).changed == 1
    assert edit(world, add(other_soa(serial=9))).changed == 1
    assert world.zone(ZONE).serial == 9
    assert edit(world, add(other_soa(serial=9))).changed == 0
    assert edit(world, add(other_soa(serial=9, seconds=5))).changed == 1
    assert edit(world, add(other_soa(serial=20, seconds=5)), add(a(NEW, "192.0.2.3"))).changed == 2
    assert edit(world, add(a(NEW, "192.0.2.4"))).changed == 1


def test_at_level_1_a_changed_soa_is_one_change_unless_only_its_serial_is_another(world):
    assert world.update(ZONE, add(other_soa())).changed == 1
    assert world.update(ZONE, add(other_soa(serial=9))).changed == 0
    assert world.update(ZONE, add(a(NEW, "192.0.2.4"))).changed == 1


# --- imports --------------------------------------------------------------------------------------


def chunk(world: World, sequence: int, *records: ZoneRecord) -> ZoneResult:
    result = world.do(ZoneChunk(STAGE, n(ZONE), sequence, records))
    assert isinstance(result, ZoneResult), result
    return result


def test_an_rrset_of_different_ttls_takes_the_lowest_also_over_chunks(world):
    one, two, three, four = (a(WWW, f"192.0.2.{i}", seconds) for i, seconds in enumerate((300, 1, 300, 0), 1))
    first = chunk(world, 0, *basics(ZONE), one, two, txt(WWW, "x", 60))
    assert (first.status, first.changed, first.other_ttls) == (ZoneStatus.DONE, 6, (4,))
    again = chunk(world, 0, *basics(ZONE), one, two, txt(WWW, "x", 60))
    assert (again.status, again.changed, again.other_ttls) == (ZoneStatus.DONE, 6, ())
    assert chunk(world, 1, a(NEW, "192.0.2.1", 9), three).other_ttls == (1,)
    assert chunk(world, 2, four, a(WWW, "192.0.2.5", 0)).other_ttls == (0,)
    assert world.do(ZoneActivate(STAGE, 3)).status is ZoneStatus.DONE
    assert (ttl(world, WWW), ttl(world, WWW, TXT), ttl(world, NEW)) == (0, 60, 9)
    assert len(world.records(ZONE)) == 9


def test_chunks_of_both_levels_make_one_import(world):
    assert world.do(ZoneStage(STAGE, n(ZONE), 0, tuple(basics(ZONE)))).status is ZoneStatus.DONE
    assert chunk(world, 1, a(WWW, "192.0.2.1", 300)).status is ZoneStatus.DONE
    refused = world.do(ZoneStage(STAGE, n(ZONE), 2, (a(WWW, "192.0.2.2", 60),)))
    assert (refused.status, refused.rule) == (ZoneStatus.REFUSED, "rrset-ttl")
    assert chunk(world, 2, a(WWW, "192.0.2.2", 60)).other_ttls == (0,)
    assert world.do(ZoneActivate(STAGE, 3)).changed == 5


def test_the_work_of_the_newer_commands_is_bounded_as_that_of_the_older(world):
    per_name = ZONE_RRSET_BYTES // 2
    owners = [f"n{number}.{ZONE}" for number in range(ZONE_REWRITTEN_BYTES // per_name + 2)]
    for owner in owners:
        records = tuple(txt(owner, f"{number:0200}") for number in range(per_name // 200))
        assert edit(world, *map(add, records)).status is ZoneStatus.DONE
    small = [add(txt(owner, "more")) for owner in owners]
    with pytest.raises(CommandTooLarge, match="change fewer names at a time"):
        check_work(world.store, ZoneEdit(n(ZONE), tuple(small)))
    check_work(world.store, ZoneEdit(n(ZONE), tuple(small[:10])))
    chunk(world, 0, *basics(ZONE))
    for sequence, owner in enumerate(owners, 1):
        chunk(world, sequence, *(txt(owner, f"{number:0200}") for number in range(per_name // 200)))
    with pytest.raises(CommandTooLarge):
        check_work(world.store, ZoneChunk(STAGE, n(ZONE), 99, tuple(txt(owner, "more") for owner in owners)))
    check_work(world.store, ZoneChunk(STAGE, n(ZONE), 99, (txt(owners[0], "more"),)))


# --- while the cluster is at level 1 --------------------------------------------------------------


def changes() -> st.SearchStrategy[RecordUpdate]:
    owner = st.sampled_from([ZONE, WWW, NEW])
    record = st.builds(
        lambda owner, text, seconds: txt(owner, text, seconds),
        owner,
        st.sampled_from("ab"),
        st.sampled_from([OPEN_TTL, OPEN_TTL, 60, 604_800]),
    )
    return st.one_of(
        record.map(add),
        owner.map(lambda owner: RecordUpdate(ChangeKind.DELETE_RRSET, n(owner), TXT)),
        st.sampled_from([WWW, NEW]).map(lambda owner: RecordUpdate(ChangeKind.DELETE_NAME, n(owner))),
    )


@given(st.lists(changes(), min_size=1, max_size=8))
@settings(deadline=None)
def test_what_stands_in_for_an_edit_does_the_same(steps):
    worlds = [World(MemoryStore()), World(MemoryStore())]
    for world in worlds:
        world.create(ZONE, txt(WWW, "a", 90), txt(WWW, "b", 90), settings=ZoneSettings(default_ttl_s=77))
    command = ZoneEdit(n(ZONE), tuple(steps))
    older = as_update(command, worlds[0].zone(ZONE))
    assert older is not None
    assert worlds[0].do(command) == worlds[1].do(older)
    assert worlds[0].records(ZONE) == worlds[1].records(ZONE)


@pytest.mark.parametrize("seconds", [OPEN_TTL, 0, 59, 604_801])
def test_a_ttl_that_level_1_has_no_command_for_has_no_stand_in(world, seconds):
    """The open one is 30, as `www` has it."""
    assert as_update(ZoneEdit(n(ZONE), (add(a(WWW, "192.0.2.3", seconds)),)), world.zone(ZONE)) is None
    deletion = ZoneEdit(n(ZONE), (remove(a(WWW, "192.0.2.1")),))
    assert as_update(deletion, world.zone(ZONE)) is not None


@given(st.lists(st.tuples(st.sampled_from([WWW, NEW]), st.sampled_from([1, 60, 300])), max_size=9))
@settings(deadline=None)
def test_a_chunk_with_the_lowest_ttls_is_staged_as_one_of_level_2_is(given):
    records = [*basics(ZONE), *(a(owner, f"192.0.2.{i}", ttl) for i, (owner, ttl) in enumerate(given))]
    lowered, other_ttls = with_lowest_ttls(records)
    worlds = [World(MemoryStore()), World(MemoryStore())]
    assert worlds[0].do(ZoneChunk(STAGE, n(ZONE), 0, tuple(records))).other_ttls == other_ttls
    assert worlds[1].do(ZoneStage(STAGE, n(ZONE), 0, lowered)).status is ZoneStatus.DONE
    for world in worlds:
        world.do(ZoneActivate(STAGE, 1))
    assert worlds[0].records(ZONE) == worlds[1].records(ZONE)


def test_an_soa_with_an_open_ttl_keeps_its_own(world):
    edit(world, add(other_soa(seconds=OPEN_TTL)))
    assert world.zone(ZONE).node(n(ZONE))[SOA] == RRset(3_600, (other_soa(serial=2).rdata,))  # type: ignore[index]
