"""Each DNSSEC task goes on past a broken zone, reports it, and recovers."""

from unittest.mock import patch

import pytest

from aspen.base import limits
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.wire.message import NS
from aspen.operations.zone_data import NewZone
from tests.support.dns.signed_world import COOKIE, DAY_S, PINNED_NOW_S, SignedWorld
from tests.support.overdue import REASON, break_commands

pytestmark = pytest.mark.both_loops

BROKEN = "broken.example."
FINE = "fine.example."


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "WORK_OVERDUE_MS", 0)
    world = SignedWorld(tmp_path, now_s=PINNED_NOW_S)
    for zone in (BROKEN, FINE):
        await world.signed(zone=zone)
    yield world
    world.store.close()


async def test_rollovers(world):
    serial = world.serial(FINE)
    with break_commands(world):
        await world.renew(DAY_S)
    assert world.serial(FINE) != serial
    assert world.overdue() == {("rollovers of zone keys", BROKEN): REASON}
    await world.renew(DAY_S)
    assert not world.overdue(), "waiting for the parent's DS is not overdue"


async def test_renewal(world):
    signatures = world.published(RRSIG, FINE)
    with break_commands(world):
        await world.renew(12 * DAY_S)
    assert signatures.isdisjoint(world.published(RRSIG, FINE))
    assert world.overdue()["renewal of signatures", BROKEN] == REASON
    await world.renew()
    assert not world.overdue()


async def test_renewal_that_only_seems_to_succeed(world):
    with patch("aspen.zones.dnssec.maintenance.SignatureRenewal._sign", return_value=1):
        await world.renew(12 * DAY_S)
    assert "still has its old signatures" in world.overdue()["renewal of signatures", BROKEN]


async def test_reencryption(world):
    old_keys = set(world.sealed_keys())
    world.restart(cookies=("another cookie that is long enough too", COOKIE))
    with break_commands(world):
        await world.renew(seal=True)
    assert len(old_keys.intersection(world.sealed_keys())) == 1
    assert world.overdue() == {("encryption of zone keys", BROKEN): REASON}
    await world.renew(seal=True)
    assert old_keys.isdisjoint(world.sealed_keys())
    assert not world.overdue()


async def test_delegations(world):
    for parent in (BROKEN, FINE):
        world.create_unchecked(NewZone(f"child.{parent}", ("ns.example.net.",)))
    with break_commands(world):
        await world.renew()
    assert NS in world.node(f"child.{FINE}", FINE)
    assert world.overdue() == {("delegations", f"child.{BROKEN}"): REASON}
    await world.renew()
    assert NS in world.node(f"child.{BROKEN}", BROKEN)
    assert not world.overdue()


async def test_ds_checks(world):
    world.parent.servers = {}  # No server lacks the DS, so the first rollovers end.
    await world.renew(DAY_S, times=2)
    with patch.object(world.parent, "query_parent_ds", side_effect=[KeyError(), [], []]) as query:
        await world.renew(DAY_S)
        assert query.await_count == 2
        assert [task for task, _ in world.overdue()] == ["DS checks"]
        await world.renew()
        assert query.await_count == 3
    assert not world.overdue()
