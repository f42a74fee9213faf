"""What a change of records costs: it grows with the change, not with what is there (counted, not timed)."""

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from zone_world import DNAME, MX, STAGE, WWW, ZONE, A, World, a, add, n, named, remove, txt

from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import canonical_rdata, make_rrset
from aspen.errors import CommandTooLarge
from aspen.limits import ZONE_REWRITTEN_BYTES, ZONE_RRSET_BYTES, ZONE_STEP_RECORDS
from aspen.state.zone_work import check_work
from aspen.state.zones import commands as c
from aspen.state.zones.content import Content
from aspen.state.zones.edit import NodeEdit, with_records

MANY, CHANGES = 3_000, 60


def addresses(first: int, count: int) -> list[Any]:
    return [a(WWW, f"10.{number >> 8}.{number & 255}.1") for number in range(first, first + count)]


@pytest.fixture
def world():
    world = World()
    world.create(ZONE)
    return world


@pytest.fixture
def counted(monkeypatch):
    """How often records were looked at, and nodes read from the store."""
    counts: Counter[str] = Counter()

    def counting(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments: counts.update([name]) or function(*arguments)

    for module in ("edit", "update"):
        monkeypatch.setattr(
            f"aspen.state.zones.{module}.canonical_rdata", counting("records", canonical_rdata)
        )
    monkeypatch.setattr(Content, "get", counting("names", Content.get))
    return counts


def test_a_change_of_a_large_rrset_looks_at_few_of_its_records(world, counted):
    world.update(ZONE, *map(add, addresses(0, MANY)))
    chunks = world.stage(STAGE, ZONE, [addresses(first, 1_000) for first in range(0, MANY, 1_000)])
    for command, changed in (
        (c.ZoneUpdate(n(ZONE), (), tuple(map(add, addresses(MANY, CHANGES))), True), CHANGES),
        (c.ZoneUpdate(n(ZONE), (), tuple(map(remove, addresses(100, CHANGES))), True), CHANGES),
        (c.ZoneStage(STAGE, n(ZONE), len(chunks), tuple(addresses(MANY - 1, CHANGES))), MANY + CHANGES - 1),
    ):
        counted.clear()
        assert world.do(command).changed == changed
        assert 0 < counted["records"] <= CHANGES * (math.log2(MANY + CHANGES) + 4)
    counted.clear()
    fewer = c.Prerequisite(c.PrerequisiteKind.RRSET_IS, n(WWW), A, (b"\x0a\x00\x00\x01",))
    assert world.update(ZONE, prerequisites=[fewer]).status is c.ZoneStatus.PREREQUISITE
    assert counted["records"] == 1


def test_many_dnames_and_deep_names_in_one_command_are_checked_once_each(world, counted):
    dnames = [named(f"d{number}.{ZONE}", DNAME, "target.example.") for number in range(300)]
    deep = [txt(f"t{number}." + "x." * 40 + ZONE, "x") for number in range(300)]
    assert world.update(ZONE, *map(add, dnames + deep)).changed == 600
    assert counted["names"] < 600 * 8, "the 40 names above the deep ones once, not 300 times"


def mail(number: int, shout: bool) -> bytes:
    name = n(f"mx{number % 7}.{ZONE}")
    return bytes((0, number % 3)) + (name.upper() if shout else name)


MAIL = st.builds(mail, st.integers(0, 30), st.booleans())


@given(st.lists(MAIL, min_size=1, max_size=12), st.lists(st.tuples(st.booleans(), MAIL), max_size=20))
def test_an_edited_rrset_is_what_making_it_anew_gives(there, steps):
    begun = model = make_rrset(MX, 300, there)
    edit = NodeEdit({MX: begun})
    for ttl, (adds, rdata) in enumerate(steps):
        if adds:
            edit.add(MX, ttl, rdata)
            model = make_rrset(MX, ttl, (rdata, *model.rdatas))
        elif model.rdatas:
            edit.delete_record(MX, wanted := canonical_rdata(MX, rdata))
            model = make_rrset(MX, model.ttl, [r for r in model.rdatas if canonical_rdata(MX, r) != wanted])
    assert edit.node() == ({MX: model} if model.rdatas else {})
    assert begun == make_rrset(MX, 300, there)


@given(st.lists(MAIL, max_size=12), st.lists(MAIL, max_size=12))
def test_an_rrset_with_more_records_is_what_making_it_anew_gives(there, added):
    before = make_rrset(MX, 300, there)
    assert with_records(MX, 60, before if there else None, added) == make_rrset(
        MX, 60, [*before.rdatas, *added]
    )


def test_a_difference_of_many_records_is_refused_where_it_enters(world):
    zone_id, many = world.zone(ZONE).zone_id, tuple(addresses(0, ZONE_STEP_RECORDS // 10)) * 10
    for command in (
        c.ZoneRefresh(n(ZONE), zone_id, 1, 0, removed=many[:-1], added=many[:1]),
        c.ZoneStep(n(ZONE), zone_id, 1, many[:1], many[:-1]),
    ):
        check_work(world.store, command)
        with pytest.raises(CommandTooLarge, match="change fewer at a time"):
            check_work(world.store, msgspec.structs.replace(command, added=many))


def test_edits_and_chunks_of_many_large_names_are_refused_where_they_enter(world):
    size = ZONE_RRSET_BYTES // 2
    owners = [f"n{number}.{ZONE}" for number in range(ZONE_REWRITTEN_BYTES // size + 2)]
    large = [ZoneRecord(n(owner), 65_280, 300, bytes(size)) for owner in owners]
    for sequence, record in enumerate(large):
        assert world.do(c.ZoneEdit(n(ZONE), (add(record),))).changed == 1
        world.do(c.ZoneChunk(STAGE, n(ZONE), sequence, (record,)))
    small = tuple(txt(owner, "more") for owner in owners)
    check_work(world.store, c.ZoneEdit(n(ZONE), tuple(map(add, small[:10]))))
    check_work(world.store, c.ZoneChunk(STAGE, n(ZONE), 99, small[:1]))
    for command in (c.ZoneEdit(n(ZONE), tuple(map(add, small))), c.ZoneChunk(STAGE, n(ZONE), 99, small)):
        with pytest.raises(CommandTooLarge, match="change fewer names at a time"):
            check_work(world.store, command)
