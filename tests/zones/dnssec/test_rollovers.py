"""Key rollovers, in simulated time.

The zone must never be bogus, regardless of what resolvers have cached, of leader changes, and of how slow the
parent zone is.
"""

import time
from contextlib import suppress

import pytest

from aspen.dns.dnssec.records import CDS, DNSKEY, RRSIG
from aspen.dns.dnssec.rollover import Stage, format_utc_time
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.errors import OutcomeUnknown, SigningKeyUnusable
from aspen.operations.zone_data import PolicyChange
from aspen.state.commands import ClockRewind
from tests.support.dns.rollover_model import (
    CONSERVATIVE,
    DOUBLE_KSK,
    HOSTS,
    ROLLOVERS,
    SPLIT,
    Caches,
    RolloverWorld,
)
from tests.support.dns.rollover_model import leader as leader
from tests.support.dns.signed_world import DAY_S, FILE_HEAD, HOUR_S, SPREAD_S, ZONE, ds_for, refused
from tests.support.tiers import matrix, seeds

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

DONE = "no action is needed."


async def create_local_parent(leader: RolloverWorld) -> None:
    """Recreate the zone below a signed parent zone in the same cluster."""
    await leader.delete()
    await leader.signed(zone="com")
    await leader.create(*HOSTS)


@pytest.mark.parametrize("seed", seeds(1, large=3, first=1))
async def test_sign_roll_over_and_unsign(seed, leader):
    assert await leader.trusted(seed=seed) == {Stage.SETTLE, Stage.JOIN}
    before = await leader.status()
    await leader.roll_over()
    assert await leader.live(seed=seed) == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
    after = await leader.status()
    assert [key.tag for key in after.keys] == [after.key_tag] != [before.key_tag]
    # RFC 8078 §4: the zone asks its parent to delete the DS, and waits until the DS has left all caches.
    await leader.roll_over()  # unsigning pauses this rollover
    assert "(ns1.parent. still has the DS of key" in (await leader.unsecure()).next
    assert leader.published(CDS) == {bytes(5)}
    leader.check()
    with refused("about to become unsigned"):
        await leader.ds_seen()
    assert await leader.live(lambda: not leader.is_signed(), seed) == {Stage.LEAVE, Stage.PUBLISH}


@pytest.mark.parametrize("kind", matrix(ROLLOVERS, in_ci=["KSK and ZSK", "13 to 15"]))
@pytest.mark.parametrize("switches", [(), ("nsec", "nsec3")], ids=["", "switching at each stage"])
async def test_rollover_with_nsec3(kind, switches, leader):
    before, change, expected = ROLLOVERS[kind]
    leader.denial = "nsec3"
    await leader.change("add x.empty A 192.0.2.1")
    await leader.trusted(before)
    await leader.begin(change)

    async def seen() -> None:
        leader.check()
        for denial in switches:
            await leader.secure(PolicyChange(denial=denial))
            leader.look()
            leader.check()

    assert await leader.live(seen=seen) | {Stage.PRESIGN} == expected | {Stage.PRESIGN}
    await leader.renew()
    assert (await leader.status()).denial == "nsec3"
    assert all(map(leader.keys().have_signed, leader.made().values()))
    leader.check()


async def test_name_with_only_a_cds_does_not_stall_a_rollover(leader):
    """RFC 9615 has such names. With NSEC3, they have no other signature."""
    leader.denial = "nsec3"
    await leader.change(f"add _dsboot CDS 1 13 2 {'0f' * 32}")
    assert await leader.trusted() == {Stage.SETTLE, Stage.JOIN}
    await leader.roll_over()
    assert await leader.live() == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
    leader.verify("dnssec-verify", "-z", "-o", ZONE)


async def test_rollover_started_under_a_future_clock_ends_in_time(leader):
    await leader.trusted()
    leader.now_s += 365 * DAY_S
    await leader.roll_over()
    await leader.renew()
    leader.now_s -= 365 * DAY_S
    leader.apply(ClockRewind())
    leader.change_leader()
    await leader.renew()
    assert await leader.live() == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}


@pytest.mark.parametrize("dies", [False, True], ids=["", "the leader dies at each step"])
@pytest.mark.parametrize("kind", matrix(ROLLOVERS, in_ci=["KSK and ZSK", "13 to 15"]))
async def test_every_rollover(kind, dies, leader):
    """Third-party tools accept the zone at each stage (RFC 6781 §4.1.1.1 ZSK, §4.1.2 KSK, §4.1.4
    algorithm)."""
    before, change, expected = ROLLOVERS[kind]
    await leader.trusted(before)
    old = (await leader.status()).keys
    leader.crashes_at_each_step = dies
    for _ in range(2 if dies else 1):
        with suppress(OutcomeUnknown):
            await leader.begin(change)
    if dies and kind == "ZSK":
        assert "calculating when every resolver will have the new key" in (await leader.status()).next

    async def seen() -> None:
        leader.check()
        assert "problem" not in {each.level for each in leader.findings(time.time())}

    passed = set() if dies else {Stage.PRESIGN}  # this stage completes immediately
    assert await leader.live(seen=seen if dies else None) | passed == expected | passed
    assert leader.deaths >= 2 * len(expected) * dies
    leader.crashes_at_each_step = False
    await leader.renew()
    leader.check()
    new = (await leader.status()).keys
    replaced = {"KSK": {"ksk"}, "ZSK": {"zsk"}}.get(kind, {"csk", "ksk", "zsk"})
    assert {key.tag for key in old if key.role in replaced}.isdisjoint(key.tag for key in new)
    assert {key for key in old if key.role not in replaced} <= set(new)
    if isinstance(change, PolicyChange) and change.algorithm:
        assert {key.algorithm for key in new} == {change.algorithm}


@pytest.mark.parametrize("kind", ["RSA", "a KSK in reserve"])
async def test_imported_keys_roll_over(kind, leader):
    roles, algorithm = (["csk"], 8) if kind == "RSA" else (["ksk", "ksk", "zsk"], 13)
    leader.replace_keys(*roles, algorithm=algorithm)
    await leader.trusted()
    leader.check()
    if kind != "RSA":
        await leader.begin("ksk")
        assert await leader.live() == DOUBLE_KSK
        assert len((await leader.status()).keys) == 2
    await leader.begin(PolicyChange(algorithm=15))
    assert await leader.live(lambda: Stage.WITHDRAW in leader.stages()) == CONSERVATIVE
    assert "the signatures of the old algorithm are removed" in await leader.next_step(HOUR_S)
    assert await leader.live() <= {Stage.WITHDRAW}
    assert {key.algorithm for key in (await leader.status()).keys} == {15}


@pytest.mark.parametrize("algorithm", [10, 14])
async def test_rollover_keeps_an_imported_algorithm(algorithm, leader):
    leader.replace_keys("csk", algorithm=algorithm)
    await leader.trusted()
    [old] = (await leader.status()).keys
    await leader.roll_over()
    await leader.live()
    leader.check()
    [new] = (await leader.status()).keys
    assert (new.algorithm, new.tag != old.tag) == (algorithm, True)


async def test_unreadable_keys_are_not_replaced(leader):
    """A node that cannot read a zone's keys leaves it unchanged and continues with other zones.

    BIND behaved differently until 9.20.4.
    """
    await leader.begin(PolicyChange(zsk_lifetime_s=14 * DAY_S))
    await leader.signed(zone="example.net")
    before = leader.served()
    other = leader.published(RRSIG, "example.net")
    leader.overwrite_keys(b"not a key")
    assert "can't decrypt the zone's key" in await leader.next_step(3 * DAY_S)
    for change in (leader.secure, leader.roll_over):
        with pytest.raises(SigningKeyUnusable):
            await change()
    await leader.renew(9 * DAY_S)
    assert (leader.served(), leader.unrenewed) == (before, 1)
    assert other.isdisjoint(leader.published(RRSIG, "example.net"))


async def test_key_lifetimes_trigger_rollovers(leader):
    with refused("must be at least 14 days"):
        await leader.begin(PolicyChange(zsk_lifetime_s=DAY_S))
    leader.look()
    lifetimes = {"zsk_lifetime_s": 30 * DAY_S, "ksk_lifetime_s": 100 * DAY_S}
    await leader.begin(PolicyChange(single_type_signing=False, **lifetimes))
    keys = set()
    for day in range(240):
        await leader.live(lambda: True, day, leaders_crash=False)
        leader.now_s += DAY_S - HOUR_S
        keys |= {(key.role, key.tag) for key in (await leader.status()).keys}
    assert sorted(role for role, _ in keys) == 3 * ["ksk"] + 8 * ["zsk"]


async def test_lost_ds_is_detected(leader):
    """A registrar might drop the DS long after the last rollover."""
    await leader.trusted()
    (ds,) = leader.published(CDS)

    async def next_step_later() -> str:
        await leader.renew(DAY_S / 2)
        return await leader.next_step()

    assert DONE in await next_step_later()
    leader.parent.servers["ns1.parent."] = set()
    assert DONE in await next_step_later()  # one server is lagging
    refusing = "has the DS of another key instead"
    for wrong, message in (([], "doesn't have it"), ([bytes(4) + ds[4:]], refusing)):
        leader.parent.put(*wrong)
        assert f"(ns1.parent. {message}" in await next_step_later()
        assert leader.waiting == 1
        leader.parent.put(ds)
        assert DONE in await next_step_later()
        assert leader.waiting == 0
        assert DONE in await next_step_later()
    leader.parent.put()
    await next_step_later()
    await leader.ds_seen()  # for example, because the zone's resolvers have a trust anchor
    for _ in range(3):
        assert DONE in await next_step_later()


async def test_unsigning_can_be_cancelled(leader):
    await leader.trusted()
    ds = leader.parent.servers["ns1.parent."]
    await leader.unsecure()
    leader.parent.put()
    assert "when the TTL of its DS has passed" in await leader.next_step(HOUR_S)
    assert "already, leave it there. If not, add it on" in (await leader.secure()).next
    assert not leader.published(CDS)
    assert await leader.live() == {Stage.SETTLE, Stage.JOIN}
    assert leader.published(CDS) == ds


@pytest.mark.parametrize("seed", seeds(1, large=3, first=1))
async def test_local_parent_is_updated_automatically(seed, leader):
    """The leader changes the DS in the parent zone without any operator action."""

    def read_the_parent(_rng=None) -> None:
        ds = leader.node(ZONE, "com").get(DS, RRset(HOUR_S, ()))
        assert ds.ttl == HOUR_S
        leader.parent.put(*ds.rdatas)

    await create_local_parent(leader)
    leader.registry = read_the_parent
    leader.parent.ttl_s = HOUR_S + SPREAD_S - 1
    await leader.trusted(seed=seed)
    (old,) = leader.parent.servers["ns1.parent."]
    await leader.roll_over()
    await leader.live(seed=seed)
    (new,) = leader.parent.servers["ns1.parent."]
    assert new != old
    await leader.unsecure()
    read_the_parent()
    await leader.live(lambda: not leader.is_signed(), seed)
    assert set(leader.node(ZONE, "com")) == {NS}


async def test_local_parent_keeps_foreign_ds_and_restores_own(leader):
    """Another provider's DS survives a rollover. Aspen's DS is restored after an import that omits it."""

    async def settled() -> set[bytes]:
        await leader.renew(DAY_S, 8)
        assert not leader.stages()
        return set(leader.node(ZONE, "com")[DS].rdatas)

    await create_local_parent(leader)
    await leader.secure()
    foreign_key = bytes((1, 1, 3, 13)) + 64 * b"k"
    ds = ds_for(foreign_key)
    await leader.change(f"add @ DNSKEY {format_rdata(DNSKEY, foreign_key)}")
    await leader.change(f"add example DS {format_rdata(DS, ds)}", zone="com")
    leader.parent.providers[name_from_text("ns1." + ZONE)] = RRset(300, (foreign_key,))
    before = await settled()
    await leader.roll_over()
    await leader.key_seen()
    after = await settled()
    assert (after & before, len(after)) == ({ds}, 2)
    await leader.bring_in(FILE_HEAD.replace(" 7 ", " 99 "), "com")
    assert await settled() == after - {ds}


async def test_ds_for_unsigned_zone_is_reported(leader):
    await create_local_parent(leader)
    assert not (await leader.status()).warnings
    await leader.change(f"set example DS 1 13 2 {64 * 'a'}", zone="com")
    (warning,) = (await leader.status()).warnings
    assert warning.startswith("com. has a DS record for the zone, so resolvers reject its answers")


async def test_signing_again_uses_the_key_of_the_ds(leader):
    """The zone is unsigned by force in the middle of a rollover."""
    await leader.trusted()
    await leader.roll_over()
    await leader.live(lambda: leader.stages() == {Stage.RESIGN})
    before = await leader.status()
    await leader.unsecure(force=True)
    assert (await leader.secure()).ds == before.ds
    leader.caches = Caches()
    await leader.live()
    assert [key.tag for key in (await leader.status()).keys] == [int(before.ds.split()[0])]


async def test_status_reports_ds_problems_at_the_parent(leader):
    """An old DS on one parent server blocks the rollover, and the status names that server."""
    tag = (await leader.secure()).key_tag
    parent = leader.parent
    assert "can get the DS record" in await leader.next_step(HOUR_S)
    assert "(ns1.parent. doesn't have it)" in await leader.next_step(DAY_S)
    (old,) = parent.servers["ns1.parent."] = leader.published(CDS)
    assert "(ns2.parent. doesn't have it)" in await leader.next_step(HOUR_S)
    parent.put(old)
    assert (await leader.next_step(HOUR_S)).endswith(DONE)
    await leader.roll_over()
    assert "(ns1.parent. doesn't have it)" in await leader.next_step(4 * HOUR_S)
    (new,) = leader.published(CDS)
    parent.put(old, new)
    assert f"(ns1.parent. still has the DS of key {tag})" in await leader.next_step(HOUR_S)
    assert leader.waiting == 1
    parent.servers["ns1.parent."] = {new}
    assert f"(ns2.parent. still has the DS of key {tag})" in await leader.next_step(HOUR_S)
    parent.failure = "doesn't answer"
    assert "(ns1.parent. doesn't answer)" in await leader.next_step(HOUR_S)
    parent.failure = ""
    parent.put(new)
    assert "when the TTL of the old DS has passed" in await leader.next_step(HOUR_S)
    assert leader.waiting == 0
    parent.put(old)  # for example, by a registry that reads CDS records from a lagging secondary
    assert "(ns1.parent. doesn't have it)" in await leader.next_step(2 * DAY_S)


async def test_lagging_secondary_is_reported_with_its_expiry(leader):
    """Once the secondary's copy has expired, it no longer blocks the rollover."""
    leader.configure(notify=("192.0.2.9",))
    await leader.trusted(SPLIT)
    leader.now_s += 5 * DAY_S  # let copies of the unsigned zone, which had a longer EXPIRE, expire
    leader.parent.serials["192.0.2.9"] = leader.serial()
    await leader.begin("zsk")
    until = format_utc_time(int(leader.now_s) + 9 * DAY_S)
    message = await leader.next_step(HOUR_S, 9 * 24 - 1)
    assert "the secondary 192.0.2.9:53 lacks the last change of example.com." in message
    assert f"may serve the old version until {until}" in message
    await leader.renew(HOUR_S, 3)
    assert leader.stages() == {Stage.RESIGN}


async def test_another_provider_blocks_rollover(leader):
    """A key's lifetime alone starts no rollover. If the provider can't be checked, the operator confirms."""
    await leader.trusted(PolicyChange(single_type_signing=False, zsk_lifetime_s=14 * DAY_S))
    await leader.change(f"add @ DNSKEY 256 3 13 {86 * 'A'}==")
    assert "Another provider also signs the zone" in await leader.next_step(20 * DAY_S)
    assert not leader.stages()
    with refused("no key is waiting"):
        await leader.key_seen()
    message = (await leader.roll_over("zsk")).next
    assert f"(ns1.{ZONE}. has no DNSKEY records)" in message
    assert f"`aspen zone key-seen {ZONE}.`" in message
    await leader.renew(20 * DAY_S)
    assert leader.stages() == {Stage.PUBLISH}
    assert "every resolver has the new key" in (await leader.key_seen()).next
