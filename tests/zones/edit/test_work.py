"""The cost of a record change depends on its size, not on the zone's. These tests count work, not time."""

import math
from typing import Any

import msgspec
import pytest
from dns.rdatatype import DNAME, MX, A
from hypothesis import given
from hypothesis import strategies as st

from aspen.base.limits import ZONE_DIFF_COMMAND_RECORDS, ZONE_RRSET_BYTES
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import CommandTooLarge
from aspen.state.zone_cost import ZONE_REWRITTEN_BYTES
from aspen.state.zones import commands as c
from tests.support.state.zone_world import (
    STAGE,
    WWW,
    ZONE,
    ZoneMember,
    a,
    add,
    basics,
    count_work,
    n,
    named,
    remove,
    txt,
)

MANY = 3_000
CHANGES = 60


def addresses(first: int, count: int) -> list[Any]:
    return [a(WWW, f"10.{number >> 8}.{number & 255}.1") for number in range(first, first + count)]


@pytest.fixture
def member():
    member = ZoneMember()
    member.create(ZONE)
    return member


@pytest.mark.source
def test_change_to_a_large_rrset_examines_few_records(member, monkeypatch):
    counted = count_work(monkeypatch)
    member.update(ZONE, *map(add, addresses(0, MANY)))
    chunks = member.stage(STAGE, ZONE, [addresses(first, 1_000) for first in range(0, MANY, 1_000)])
    for command, changed in (
        (c.ZoneUpdate(n(ZONE), (), tuple(map(add, addresses(MANY, CHANGES))), True), CHANGES),
        (c.ZoneUpdate(n(ZONE), (), tuple(map(remove, addresses(100, CHANGES))), True), CHANGES),
        (c.ZoneStage(STAGE, n(ZONE), len(chunks), tuple(addresses(MANY - 1, CHANGES))), MANY + CHANGES - 1),
    ):
        counted.clear()
        assert member.do(command).changed == changed
        assert 0 < counted["records"] <= CHANGES * (math.log2(MANY + CHANGES) + 4)
    counted.clear()
    fewer = c.Prerequisite(c.PrerequisiteKind.RRSET_IS, n(WWW), A, (b"\x0a\x00\x00\x01",))
    assert member.update(ZONE, prerequisites=[fewer]).status is c.ZoneStatus.PREREQUISITE
    assert counted["records"] == 1


@pytest.mark.source
def test_many_dnames_and_deep_names_in_one_command_are_checked_once_each(member, monkeypatch):
    counted = count_work(monkeypatch)
    dnames = [named(f"d{number}.{ZONE}", DNAME, "target.example.") for number in range(300)]
    deep = [txt(f"t{number}." + "x." * 40 + ZONE, "x") for number in range(300)]
    assert member.update(ZONE, *map(add, dnames + deep)).changed == 600
    assert counted["names"] < 600 * 8, "the 40 ancestors are checked once, not 300 times"


def mail(number: int, shout: bool) -> ZoneRecord:
    name = f"mx{number % 7}.{ZONE}"
    return named(WWW, MX, name.upper() if shout else name, before=bytes((0, number % 3)))


MAIL = st.builds(mail, st.integers(0, 30), st.booleans())


@given(st.lists(MAIL, min_size=1, max_size=12), st.lists(MAIL), st.lists(st.tuples(st.booleans(), MAIL)))
def test_rrset_order_and_letter_case(first, more, steps):
    member = ZoneMember()
    ttl = 60 if more else 300
    more = tuple(record._replace(ttl=60) for record in more)
    for sequence, records in enumerate(((*basics(ZONE), *first), more)):
        member.do(c.ZoneChunk(STAGE, n(ZONE), sequence, records))
    member.do(c.ZoneActivate(STAGE, 2))
    model = {record.rdata.lower(): record.rdata for record in reversed([*first, *more])}
    assert member.node(WWW) == {MX: (ttl, tuple(model[key] for key in sorted(model)))}
    changes = []
    for adds, record in steps:
        model.pop(record.rdata.lower(), None)
        if adds:
            model[record.rdata.lower()] = record.rdata
            ttl = len(changes)
        changes.append(add(record._replace(ttl=ttl)) if adds else remove(record))
    member.do(c.ZoneEdit(n(ZONE), tuple(changes)))
    assert member.node(WWW) == ({MX: (ttl, tuple(model[key] for key in sorted(model)))} if model else None)


def test_oversized_diff_is_rejected_on_admission(member):
    zone_id = member.zone(ZONE).zone_id
    many = tuple(addresses(0, ZONE_DIFF_COMMAND_RECORDS // 10)) * 10
    refresh = c.ZoneRefresh(n(ZONE), zone_id, 1, 0, removed=many[:-1], added=many[:1])
    for command in (refresh, c.ZoneSignedDiff(n(ZONE), zone_id, 1, many[:1], many[:-1])):
        member.admit(command)
        with pytest.raises(CommandTooLarge, match="change fewer records at a time"):
            member.admit(msgspec.structs.replace(command, added=many))


def test_oversized_edits_and_chunks_are_rejected_on_admission(member):
    size = ZONE_RRSET_BYTES // 2
    owners = [f"n{number}.{ZONE}" for number in range(ZONE_REWRITTEN_BYTES // size + 2)]
    large = [ZoneRecord(n(owner), 65_280, 300, bytes(size)) for owner in owners]
    for sequence, record in enumerate(large):
        assert member.do(c.ZoneEdit(n(ZONE), (add(record),))).changed == 1
        member.do(c.ZoneChunk(STAGE, n(ZONE), sequence, (record,)))
    small = tuple(txt(owner, "more") for owner in owners)
    member.admit(c.ZoneEdit(n(ZONE), tuple(map(add, small[:10]))))
    member.admit(c.ZoneChunk(STAGE, n(ZONE), 99, small[:1]))
    for command in (c.ZoneEdit(n(ZONE), tuple(map(add, small))), c.ZoneChunk(STAGE, n(ZONE), 99, small)):
        with pytest.raises(CommandTooLarge, match="change fewer names at a time"):
            member.admit(command)
