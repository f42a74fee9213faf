"""The chain status, the choice of the parent, and the checks that every rollover step must pass."""

from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from aspen import limits
from aspen.dns.dnssec.keys import build_ds
from aspen.dns.dnssec.records import CDS
from aspen.dns.dnssec.rollover import PolicyChange, Stage
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.zone import make_rrset
from aspen.state.level import CHAIN_STATUS_LEVEL, CLUSTER_SETTING
from aspen.state.settings import SettingPut
from tests.support.dns.signed_world import (
    APEX,
    DAY_S,
    HOUR_S,
    PINNED_NOW_S,
    ZONE,
    ServerAnswer,
    ServerProbe,
    SignedWorld,
    chain_state,
    ds_for,
    master_file,
)

KEY = bytes((1, 1, 3, 13)) + 64 * b"k"
RIGHT = ds_for(KEY)
WRONG = ds_for(bytes((1, 1, 3, 13)) + 64 * b"w")
SILENT = "doesn't answer"
LISTED = PolicyChange(parents=("192.0.2.53",))


@pytest.fixture
async def world(tmp_path):
    """Yield a world with a secure zone, whose parent is elsewhere."""
    world = SignedWorld(tmp_path, now_s=PINNED_NOW_S)
    await world.signed()
    await world.renew(DAY_S)
    world.parent.put(*world.published(CDS))
    assert (await world.check_parent()).chain.state == "secure"
    assert not world.stages()
    yield world
    world.store.close()


def bogus(world: SignedWorld) -> list[bytes]:
    return world.chains().bogus()


@pytest.mark.parametrize(
    ("servers", "state"),
    [
        ([[RIGHT], [RIGHT, WRONG], None], "secure"),
        ([[build_ds(APEX, KEY, 1)], [build_ds(APEX, KEY, 4)]], "secure"),
        ([[RIGHT], []], "insecure"),
        ([[WRONG[:2] + b"\xc8" + WRONG[3:], WRONG[:3] + b"\xc8" + WRONG[4:]]], "insecure"),
        ([[RIGHT], [], None, [WRONG]], "bogus"),
        ([[build_ds(APEX, KEY, 1), WRONG]], "bogus"),
        ([None, None], "unknown"),
        ([], "unknown"),
    ],
)
def test_worst_answer_decides(servers, state):
    answers = [
        ServerAnswer("ns.", make_rrset(DS, 60, ds) if ds else None, SILENT if ds is None else "")
        for ds in servers
    ]
    assert chain_state(KEY, answers) == state


@pytest.mark.parametrize(("records", "state"), [([WRONG], "bogus"), ([], "insecure")])
async def test_change_during_a_restart_is_reported_once(world, records, state):
    world.restart()
    assert (await world.status()).chain.state == "secure"
    world.parent.put(*records)
    with capture_logs() as logs:
        await world.renew(times=3)
    assert [each["event"] for each in logs].count("ds_lost") == 1
    status = await world.status()
    assert (status.chain.state, world.waiting) == (state, 1)
    assert "no action" not in status.next
    world.parent.put(*world.published(CDS))
    assert (await world.check_parent()).chain.state == "secure"
    assert not bogus(world)


async def test_ds_seen_ends_the_wait_but_hides_nothing(world):
    world.parent.put(WRONG)
    await world.check_parent()
    await world.ds_seen()
    assert "no action" not in await world.next_step(HOUR_S, 2)
    assert (world.stages(), bogus(world)) == (set(), [APEX])


@pytest.mark.parametrize("failure", ["", SILENT])
async def test_unchanged_observations_write_nothing(world, failure):
    world.parent.failure = failure
    before = (await world.check_parent()).chain
    world.commands.clear()
    with patch.object(world.parent, "query_parent_ds", wraps=world.parent.query_parent_ds) as query:
        await world.renew(1)
        assert query.await_count == 0
        world.change_leader()
        await world.renew(1)
        assert (await world.check_parent()).chain == before
        assert query.await_count == 2
    assert not world.commands


async def test_status_ends_with_its_zone(world):
    world.parent.put(WRONG)
    await world.check_parent()
    await world.delete()
    assert not bogus(world)
    assert (await world.signed()).chain.state == "unknown"
    await world.unsecure(force=True)
    await world.renew()
    assert not world.chains().removals(kept=())


async def test_origins_and_presigned_zones_have_a_status(world):
    signed_file = master_file(world.served())
    await world.delete()
    await world.bring_in(signed_file, presigned=True)
    world.restart("aspen.test")
    await world.secure(zone="aspen.test")
    await world.renew()
    assert (await world.status()).chain.state == "secure"
    assert bogus(world) == [name_from_text("aspen.test")]
    world.parent.put(WRONG)
    assert (await world.check_parent()).chain.state == "bogus"


async def test_lost_ds_is_noticed_but_not_stored_during_an_upgrade(world):
    world.apply(SettingPut(CLUSTER_SETTING, b"%d" % (CHAIN_STATUS_LEVEL - 1)))
    await world.renew()
    world.parent.put(WRONG)
    await world.renew(DAY_S)
    assert (world.stages(), bogus(world)) == ({Stage.JOIN}, [])


@pytest.mark.parametrize("stage", [Stage.SUBMIT, Stage.LEAVE])
@pytest.mark.parametrize("flaw", ["no delegation", "query ACL", "listed servers"])
async def test_zone_with_the_parents_name_does_not_replace_it(world, flaw, stage):
    await world.create(zone="com")
    if flaw != "no delegation":
        await world.secure(zone="com")
    if flaw == "query ACL":
        world.configure("com", query_acl=("10.0.0.0/8",))
    if flaw == "listed servers":
        await world.secure(LISTED)
    await (world.roll_over() if stage is Stage.SUBMIT else world.unsecure())
    await world.renew(DAY_S, 4)
    status = await world.status()
    assert (world.stages(), status.parent, status.chain.state) == ({stage}, "", "secure")
    await (world.ds_seen() if stage is Stage.SUBMIT else world.unsecure(force=True))
    await world.renew(DAY_S, 2)
    assert stage not in world.stages()


@pytest.mark.parametrize("ending", ["answer", "ds-seen"])
async def test_step_needs_a_fresh_answer(world, ending):
    await world.roll_over()
    await world.renew(DAY_S)
    world.parent.put(*world.published(CDS))
    await world.check_parent()
    world.parent.failure = SILENT
    assert "until the parent zone confirms its change again" in await world.next_step(DAY_S, 3)
    assert (world.stages(), world.waiting, bogus(world)) == ({Stage.SUBMIT}, 1, [])
    if ending == "answer":
        world.parent.failure = ""
        await world.check_parent()
    else:
        await world.ds_seen()
    assert world.stages() == {Stage.RESIGN}


async def test_old_key_stays_if_the_parent_goes_back_to_it(world):
    old_ds = world.published(CDS)
    await world.roll_over()
    await world.renew(DAY_S)
    world.parent.put(*world.published(CDS))
    await world.renew(2 * DAY_S, 2)
    assert world.stages() == {Stage.RESIGN}
    world.parent.put(*old_ds)
    await world.renew(DAY_S, 3)
    assert (world.stages(), bogus(world)) == ({Stage.SUBMIT}, [])
    world.check()
    await world.ds_seen()
    await world.renew(DAY_S, 5)
    assert (len(world.keys().published), bogus(world)) == (1, [APEX])


@pytest.mark.parametrize("ending", ["answer", "ds-seen"])
async def test_old_key_stays_while_the_parent_is_silent(world, ending):
    await world.roll_over()
    await world.renew(DAY_S)
    world.parent.put(*world.published(CDS))
    await world.renew(2 * DAY_S, 2)
    world.parent.failure = SILENT
    assert "aspen zone ds-seen" in await world.next_step(DAY_S, 3)
    assert (world.stages(), world.waiting) == ({Stage.RESIGN}, 1)
    assert (await world.status()).steps[-1].parent_problem == "unreachable"
    if ending == "answer":
        world.parent.failure = ""
        await world.check_parent()
    else:
        await world.ds_seen()
    assert (world.stages(), len(world.keys().published)) == (set(), 1)


async def test_old_key_stays_if_a_local_parent_goes_back_to_it(world):
    old = await world.status()
    await world.signed(zone="com")
    await world.renew(DAY_S, 2)
    await world.roll_over()
    await world.renew(DAY_S, 3)
    assert world.stages() == {Stage.RESIGN}
    await world.change(f"set example DS {old.ds}", zone="com")
    await world.renew(DAY_S)
    assert (world.stages(), (await world.status()).chain.state) == ({Stage.SUBMIT}, "secure")
    await world.renew(DAY_S, 4)
    assert (world.stages(), (await world.status()).chain.state) == (set(), "secure")


@pytest.mark.parametrize("caller", ["renew", "check_parent", "secure", "unsecure"])
async def test_every_caller_pauses_after_a_clock_jump(world, caller):
    if caller == "unsecure":
        world.parent.put()
        await world.unsecure()
    else:
        await world.roll_over()
    stages = world.stages()
    world.now_s += 2 * DAY_S
    world.is_clock_settled = False
    await getattr(world, caller)()
    assert world.stages() == stages
    assert "is paused" in (await world.status()).next
    world.is_clock_settled = True
    await getattr(world, caller)()
    assert world.stages() != stages


async def test_lagging_secondary_is_reported_during_a_pause(world):
    world.configure(notify=("192.0.2.9",))
    world.parent.serials["192.0.2.9"] = world.serial()
    await world.roll_over()
    stages = world.stages()
    world.now_s += 2 * DAY_S
    world.is_clock_settled = False
    await world.check_parent()
    assert "192.0.2.9:53 lacks the last change" in (await world.status()).next
    del world.parent.serials["192.0.2.9"]
    await world.check_parent()
    assert "lacks" not in (await world.status()).next
    assert world.stages() == stages


async def test_secondary_from_before_a_restore_delays_a_rollover(world):
    world.configure(notify=("192.0.2.9",))
    world.parent.serials["192.0.2.9"] = world.serial() + 1_000_000
    await world.roll_over()
    assert "192.0.2.9:53 lacks the last change" in await world.next_step(DAY_S)


async def test_private_zone_is_kept_from_the_resolver(world):
    await world.unsecure(force=True)
    world.configure(views=("internal",))
    world.replace_keys("csk")
    silence = [ServerAnswer("ns1", failure=SILENT)]
    with (
        patch.object(world.parent, "query_parent_ds") as query_ds,
        patch.object(world.parent, "query_dnskeys") as query_dnskeys,
        patch.object(world.parent, "query_dnskeys_at", return_value=silence) as query_directly,
    ):
        await world.secure()
        await world.roll_over()
        assert "aspen zone key-seen" in await world.next_step(DAY_S, 3)
        assert (await world.check_parent()).chain.state == "unknown"
    query_ds.assert_not_called()
    query_dnskeys.assert_not_called()
    query_directly.assert_called_with(APEX, {name_from_text(f"ns1.{ZONE}"): ["192.0.2.53"]})


@pytest.mark.parametrize("kind", ["presigned", "below a local zone", "hidden primary"])
async def test_query_acl_keeps_a_name_from_the_resolver_except_on_a_hidden_primary(world, kind):
    if kind == "presigned":
        signed_file = master_file(world.served())
        await world.delete()
        await world.bring_in(signed_file, presigned=True)
    if kind == "below a local zone":
        await world.create(zone="com")
    world.configure(query_acl=("10.0.0.0/8",))
    with patch.object(world.parent, "query_parent_ds", wraps=world.parent.query_parent_ds) as query:
        await world.renew(DAY_S)
        state = (await world.check_parent()).chain.state
    assert (query.called, state) == ((True, "secure") if kind == "hidden primary" else (False, "unknown"))
    world.configure()
    await world.renew(1)
    assert (await world.status()).chain.state == "secure"


async def test_parent_with_a_query_acl_is_not_named(world):
    await world.signed(zone="com")
    world.configure("com", query_acl=("10.0.0.0/8",))
    await world.renew(DAY_S, 2)
    await world.change("delete example DS", zone="com")
    assert "(a parent zone doesn't have it)" in await world.next_step(1)


def test_checks_are_paced(member):
    checker = ServerProbe(member, 0, ZONE)
    waits_s = [checker.reserve_turn(1_000.0) for _ in range(10_000)]
    assert not any(waits_s[: limits.DNSSEC_PARENT_ZONES])
    assert waits_s[-1] == pytest.approx(10_000 / limits.DNSSEC_PARENT_CHECKS_PER_S, abs=1)
