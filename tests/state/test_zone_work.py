"""What a change of records costs: it grows with the change, not with what is there (counted, not timed)."""

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from zone_world import DNAME, MX, A, World, a, add, n, named, remove, txt

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import canonical_rdata, make_rrset
from aspen.errors import CommandTooLarge
from aspen.limits import ZONE_STEP_RECORDS
from aspen.state.store.memory import MemoryStore
from aspen.state.zone_work import check_work
from aspen.state.zones import edit as zone_edit
from aspen.state.zones import update as zone_update
from aspen.state.zones.commands import (
    Prerequisite,
    PrerequisiteKind,
    ZoneRefresh,
    ZoneStage,
    ZoneStatus,
    ZoneStep,
)
from aspen.state.zones.content import Content
from aspen.state.zones.edit import NodeEdit, with_records

ZONE = "example.com."
MANY, CHANGES = 3_000, 60


def addresses(owner: str, first: int, count: int) -> list[Any]:
    return [a(owner, f"10.{number >> 8 & 255}.{number & 255}.1") for number in range(first, first + count)]


@pytest.fixture
def world():
    """A zone with `MANY` addresses at `big`."""
    world = World(MemoryStore())
    world.create(ZONE)
    assert world.update(ZONE, *map(add, addresses("big." + ZONE, 0, MANY))).status == ZoneStatus.DONE
    return world


@pytest.fixture
def counted(monkeypatch):
    """How often records were looked at, and nodes read from the store."""
    counts: Counter[str] = Counter()

    def counting(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def count(*arguments: Any) -> Any:
            counts[name] += 1
            return function(*arguments)

        return count

    for module in (zone_edit, zone_update):
        monkeypatch.setattr(module, "canonical_rdata", counting("records", canonical_rdata))
    monkeypatch.setattr(Content, "get", counting("names", Content.get))
    return counts


@pytest.mark.parametrize("change", [add, remove])
def test_changing_records_of_a_large_rrset_looks_at_few_of_them(world, counted, change):
    first = MANY if change is add else 100
    result = world.update(ZONE, *map(change, addresses("big." + ZONE, first, CHANGES)))
    assert (result.status, result.changed) == (ZoneStatus.DONE, CHANGES)
    assert counted["records"] <= CHANGES * (math.log2(MANY + CHANGES) + 4)


def test_a_chunk_of_an_import_looks_at_few_records_of_a_large_rrset(world, counted):
    there, more = addresses("big." + ZONE, 0, MANY), addresses("big." + ZONE, MANY - 1, CHANGES)
    chunks = world.stage(b"i" * 16, ZONE, [there[at : at + 1_000] for at in range(0, MANY, 1_000)])
    assert chunks[-1].changed == MANY
    counted.clear()
    assert world.do(ZoneStage(b"i" * 16, n(ZONE), len(chunks), tuple(more))).changed == MANY + CHANGES - 1
    assert 0 < counted["records"] <= CHANGES * (math.log2(MANY + CHANGES) + 4)


def test_a_prerequisite_with_fewer_records_than_there_are_looks_at_none_of_them(world, counted):
    wanted = Prerequisite(PrerequisiteKind.RRSET_IS, n("big." + ZONE), A, (b"\x0a\x00\x00\x01",))
    assert world.update(ZONE, prerequisites=[wanted]).status == ZoneStatus.PREREQUISITE
    assert counted["records"] == 1


def test_many_dnames_and_deep_names_in_one_command_are_checked_once_each(world, counted):
    dnames = [named(f"d{number}.{ZONE}", DNAME, "target.example.") for number in range(300)]
    deep = [txt(f"t{number}." + "x." * 40 + ZONE, "x") for number in range(300)]
    result = world.update(ZONE, *map(add, dnames + deep))
    assert (result.status, result.changed) == (ZoneStatus.DONE, 600)
    # Each name a few times, and the 40 names above the deep ones once, not 300 times.
    assert counted["names"] < 600 * 8


def test_a_name_below_a_dname_of_the_same_command_is_found(world):
    dname = named("d." + ZONE, DNAME, "target.example.")
    for others in ((), tuple(txt(f"{letter}.{ZONE}", "x") for letter in "ace")):
        for below in (a("x.d." + ZONE, "192.0.2.1"), a("y.x.d." + ZONE, "192.0.2.1")):
            result = world.update(ZONE, *map(add, (dname, *others, below)))
            assert (result.status, result.rule) == (ZoneStatus.REFUSED, "below-dname")
    at_apex = world.update(ZONE, add(named(ZONE, DNAME, "target.example.")))
    assert at_apex.rule == "below-dname"


def mail(number: int, shout: bool) -> bytes:
    name = n(f"mx{number % 7}.{ZONE}")
    return bytes((0, number % 3)) + (name.upper() if shout else name)


@given(
    there=st.lists(st.integers(0, 30), min_size=1, max_size=12),
    steps=st.lists(st.tuples(st.booleans(), st.integers(0, 30), st.booleans()), max_size=20),
)
@settings(deadline=None)
def test_an_edited_rrset_is_what_making_it_anew_gives(there, steps):
    begun = make_rrset(MX, 300, [mail(number, False) for number in there])
    model: RRset | None = begun
    edit = NodeEdit({MX: begun})
    for adds, number, shout in steps:
        rdata = mail(number, shout)
        if adds:
            edit.add(MX, 60 + number, rdata)
            model = make_rrset(MX, 60 + number, (rdata, *(model.rdatas if model else ())))
        elif model is not None:
            wanted = canonical_rdata(MX, rdata)
            edit.delete_record(MX, wanted)
            rest = tuple(each for each in model.rdatas if canonical_rdata(MX, each) != wanted)
            model = RRset(model.ttl, rest) if rest else None
    assert edit.node() == ({} if model is None else {MX: model})
    assert begun == make_rrset(MX, 300, [mail(number, False) for number in there])


@given(
    there=st.lists(st.tuples(st.integers(0, 30), st.booleans()), max_size=12),
    new=st.lists(st.tuples(st.integers(0, 30), st.booleans()), max_size=12),
)
@settings(deadline=None)
def test_an_rrset_with_more_records_is_what_making_it_anew_gives(there, new):
    before = make_rrset(MX, 300, [mail(*each) for each in there]) if there else None
    added = [mail(*each) for each in new]
    anew = make_rrset(MX, 60, [*(before.rdatas if before else ()), *added])
    assert with_records(MX, 60, before, added) == anew


def test_a_difference_of_many_records_is_refused_where_it_enters(world):
    zone, apex = world.zone(ZONE), n(ZONE)
    many = tuple(addresses("more." + ZONE, 0, ZONE_STEP_RECORDS // 10)) * 10
    for command in (
        ZoneRefresh(apex, zone.zone_id, 1, 0, removed=many[:-1], added=many[:1]),
        ZoneStep(apex, zone.zone_id, 1, many[:1], many[:-1]),
    ):
        check_work(world.store, command)
        with pytest.raises(CommandTooLarge, match="change fewer at a time"):
            check_work(world.store, msgspec.structs.replace(command, added=many))
