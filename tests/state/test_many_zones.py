"""Lists of zones that are read after every change: a change of one zone makes one entry anew."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from zone_world import World, a, add, basics, n

from aspen.dns.zones.zone import ZoneSettings
from aspen.state.store.memory import MemoryStore
from aspen.state.zones.commands import (
    StagedContent,
    StagedZone,
    ZoneConfigure,
    ZoneDelete,
    ZoneFollow,
    ZoneNotice,
    ZoneStage,
)
from aspen.state.zones.reader import LmdbZones

COUNT = 30
NAMES = [f"z{number}.example." for number in range(COUNT)]
SECONDARY = ZoneSettings(notify=("192.0.2.7",))


@pytest.fixture
def world():
    return World(MemoryStore())


def kept(read: Callable[[], Sequence[Any]], change: Callable[[], object]) -> int:
    """How many entries are the same objects after a change."""
    before = {id(each): each for each in read()}
    change()
    return sum(id(each) in before for each in read())


def test_zones_to_notify(world):
    for name in NAMES:
        world.create(name, settings=SECONDARY)
    read, first = world.zones.announced, NAMES[0]
    assert kept(read, lambda: world.update(first, add(a("www." + first, "192.0.2.1")))) == COUNT - 1
    assert kept(read, lambda: world.do(ZoneDelete(n(first)))) == COUNT - 1
    elsewhere = ZoneSettings(notify=("192.0.2.8",))
    assert kept(read, lambda: world.do(ZoneConfigure(n(NAMES[1]), elsewhere))) == COUNT - 2
    assert read() == LmdbZones(world.store).announced()
    assert {(each.targets, each.serial) for each in read()} == {(("192.0.2.7",), 1), (("192.0.2.8",), 1)}


def test_followed_zones(world):
    for number, name in enumerate(NAMES):
        stage_id = bytes([number]) * 16
        world.do(ZoneStage(stage_id, n(name), 0, tuple(basics(name))))
        world.do(ZoneFollow(n(name), ("192.0.2.1",), StagedZone(StagedContent(stage_id, 1)), False))
    read, zone_id = world.zones.followed, world.zone(NAMES[0]).zone_id
    assert len(read()) == COUNT
    assert kept(read, lambda: world.do(ZoneNotice(n(NAMES[0]), zone_id, notified=True))) == COUNT - 1
    assert kept(read, lambda: world.do(ZoneFollow(n(NAMES[1]), ("192.0.2.2",), None, False))) == COUNT - 1
    assert kept(read, lambda: world.do(ZoneDelete(n(NAMES[2])))) == COUNT - 1
    assert read() == LmdbZones(world.store).followed()
    assert [each.state.notices for each in read()] == [1, 1] + [0] * (COUNT - 3)
