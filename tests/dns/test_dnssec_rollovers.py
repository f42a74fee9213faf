"""Keys are exchanged without a bogus moment, whatever caches hold, whoever leads, and however slow the parent
zone is. Clocks are turned."""

import time
from contextlib import suppress

import pytest

from aspen.dns.dnssec.records import CDS, DNSKEY, RRSIG
from aspen.dns.dnssec.rollover import PolicyChange, Stage, when_text
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.errors import OutcomeUnknown, SigningKeyUnusable
from aspen.state.commands import ClockRewind
from tests.support.dns.rollover_model import (
    CONSERVATIVE,
    DOUBLE_KSK,
    HOSTS,
    ROLLOVERS,
    SPLIT,
    Caches,
    Rolling,
)
from tests.support.dns.rollover_model import world as world
from tests.support.dns.signed_world import DAY_S, FILE_HEAD, HOUR_S, SPREAD_S, ZONE, ds_for, refused

DONE = "no action is needed."


async def parent_here(world: Rolling) -> None:
    """The zone is created below a signed zone."""
    await world.delete()
    await world.signed(zone="com")
    await world.create(*HOSTS)


@pytest.mark.parametrize("seed", range(3))
async def test_a_zone_is_signed_its_key_exchanged_and_it_becomes_unsigned(seed, world):
    assert await world.trusted(seed=seed) == {Stage.SETTLE, Stage.JOIN}
    before = await world.status()
    await world.roll_over()
    assert await world.live(seed=seed) == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
    after = await world.status()
    assert [key.tag for key in after.keys] == [after.key_tag] != [before.key_tag]
    # RFC 8078 §4: it asks its parent to delete the DS, and waits until no cache has that.
    await world.roll_over()  # it stands still
    assert "(ns1.parent. still has the DS of key" in (await world.unsecure()).next
    assert world.published(CDS) == {bytes(5)}
    world.check()
    with refused("about to become unsigned"):
        await world.ds_seen()
    assert await world.live(lambda: not world.is_signed(), seed) == {Stage.LEAVE, Stage.PUBLISH}


async def test_a_rollover_that_began_under_a_future_clock_ends_in_time(world):
    await world.trusted()
    world.now_s += 365 * DAY_S
    await world.roll_over()
    await world.renew()
    world.now_s -= 365 * DAY_S
    world.apply(ClockRewind())
    world.lead_anew()
    await world.renew()
    assert await world.live() == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}


@pytest.mark.parametrize("dies", [False, True], ids=["", "the leader dies at each step"])
@pytest.mark.parametrize("kind", ROLLOVERS)
async def test_every_rollover(kind, dies, world):
    """RFC 6781 §4.1.1.1 (ZSK), §4.1.2 (KSK), §4.1.4 (algorithm): valid for others' programs at each stage."""
    before, change, expected = ROLLOVERS[kind]
    await world.trusted(before)
    old = (await world.status()).keys
    world.dies_at_each_step = dies
    for _ in range(2 if dies else 1):
        with suppress(OutcomeUnknown):
            await world.begin(change)
    if dies and kind == "ZSK":
        assert "calculating when every resolver will have the new key" in (await world.status()).next

    async def seen() -> None:
        world.check()
        assert "problem" not in {each.level for each in world.findings(time.time())}

    passed = set() if dies else {Stage.PRESIGN}  # at once
    assert await world.live(seen=seen if dies else None) | passed == expected | passed
    assert world.deaths >= 2 * len(expected) * dies
    world.dies_at_each_step = False
    await world.renew()
    world.check()
    new = (await world.status()).keys
    replaced = {"KSK": {"ksk"}, "ZSK": {"zsk"}}.get(kind, {"csk", "ksk", "zsk"})
    assert {key.tag for key in old if key.role in replaced}.isdisjoint(key.tag for key in new)
    assert {key for key in old if key.role not in replaced} <= set(new)
    if isinstance(change, PolicyChange) and change.algorithm:
        assert {key.algorithm for key in new} == {change.algorithm}


@pytest.mark.parametrize("kind", ["RSA", "a KSK in reserve"])
async def test_keys_of_another_server_are_exchanged(kind, world):
    roles, algorithm = (["csk"], 8) if kind == "RSA" else (["ksk", "ksk", "zsk"], 13)
    world.bring_along(*roles, algorithm=algorithm)
    await world.trusted()
    world.check()
    if kind != "RSA":
        await world.begin("ksk")
        assert await world.live() == DOUBLE_KSK
        assert len((await world.status()).keys) == 2
    await world.begin(PolicyChange(algorithm=15))
    assert await world.live(lambda: Stage.WITHDRAW in world.stages()) == CONSERVATIVE
    assert "the signatures of the old algorithm are removed" in await world.told(HOUR_S)
    assert await world.live() <= {Stage.WITHDRAW}
    assert {key.algorithm for key in (await world.status()).keys} == {15}


async def test_a_rollover_with_lost_keys_makes_no_new_ones(world):
    """A node that can't read the keys leaves the zone as it is (BIND did otherwise until 9.20.4), and
    goes on with other zones."""
    await world.begin(PolicyChange(zsk_lifetime_s=14 * DAY_S))
    await world.signed(zone="example.net")
    before, other = world.served(), world.published(RRSIG, "example.net")
    world.overwrite_keys(b"not a key")
    assert "can't decrypt the zone's key" in await world.told(3 * DAY_S)
    for change in (world.secure, world.roll_over):
        with pytest.raises(SigningKeyUnusable):
            await change()
    await world.renew(9 * DAY_S)
    assert (world.served(), world.unrenewed) == (before, 1)
    assert other.isdisjoint(world.published(RRSIG, "example.net"))


async def test_keys_with_a_lifetime(world):
    with refused("must be at least 14 days"):
        await world.begin(PolicyChange(zsk_lifetime_s=DAY_S))
    world.look()
    lifetimes = {"zsk_lifetime_s": 30 * DAY_S, "ksk_lifetime_s": 100 * DAY_S}
    await world.begin(PolicyChange(single_type_signing=False, **lifetimes))
    keys = set()
    for day in range(240):
        await world.live(lambda: True, day, leaders_die=False)
        world.now_s += DAY_S - HOUR_S
        keys |= {(key.role, key.tag) for key in (await world.status()).keys}
    assert sorted(role for role, _ in keys) == 3 * ["ksk"] + 8 * ["zsk"]


async def test_a_ds_that_gets_lost_is_noticed(world):
    """By a registrar, say, long after the last rollover."""
    await world.trusted()
    (ds,) = world.published(CDS)

    async def told() -> str:
        await world.renew(DAY_S / 2)
        return await world.told()

    assert DONE in await told()
    world.parent.servers["ns1.parent."] = set()
    assert DONE in await told()  # one server is late
    refusing = "has the DS of another key instead, so resolvers reject"
    for wrong, said in (([], "doesn't have it"), ([bytes(4) + ds[4:]], refusing)):
        world.parent.put(*wrong)
        assert f"(ns1.parent. {said}" in await told()
        assert world.waiting == 1
        world.parent.put(ds)
        assert DONE in await told()
        assert world.waiting == 0
        assert DONE in await told()
    world.parent.put()
    await told()
    await world.ds_seen()  # its resolvers have a trust anchor, say
    for _ in range(3):
        assert DONE in await told()


async def test_signing_goes_on_after_all(world):
    await world.trusted()
    ds = world.parent.servers["ns1.parent."]
    await world.unsecure()
    world.parent.put()
    assert "when the TTL of its DS has passed" in await world.told(HOUR_S)
    assert "already, leave it there. If not, add it on" in (await world.secure()).next
    assert not world.published(CDS)
    assert await world.live() == {Stage.SETTLE, Stage.JOIN}
    assert world.published(CDS) == ds


@pytest.mark.parametrize("seed", range(3))
async def test_a_parent_here_follows(seed, world):
    """Nobody has to do anything: the leader changes the DS in the parent zone."""

    def read_the_parent(_rng=None) -> None:
        ds = world.node(ZONE, "com").get(DS, RRset(HOUR_S, ()))
        assert ds.ttl == HOUR_S
        world.parent.put(*ds.rdatas)

    await parent_here(world)
    world.registry, world.parent.ttl_s = read_the_parent, HOUR_S + SPREAD_S - 1
    await world.trusted(seed=seed)
    (old,) = world.parent.servers["ns1.parent."]
    await world.roll_over()
    await world.live(seed=seed)
    (new,) = world.parent.servers["ns1.parent."]
    assert new != old
    await world.unsecure()
    read_the_parent()
    await world.live(lambda: not world.is_signed(), seed)
    assert set(world.node(ZONE, "com")) == {NS}


async def test_a_parent_here_keeps_and_gets_what_it_needs(world):
    """The DS of another provider stays when ours is exchanged. Ours comes back after an import without it."""

    async def settled() -> set[bytes]:
        await world.renew(DAY_S, 8)
        assert not world.stages()
        return set(world.node(ZONE, "com")[DS].rdatas)

    await parent_here(world)
    await world.secure()
    theirs = bytes((1, 1, 3, 13)) + 64 * b"k"
    ds = ds_for(theirs)
    await world.change(f"add @ DNSKEY {format_rdata(DNSKEY, theirs)}")
    await world.change(f"add example DS {format_rdata(DS, ds)}", zone="com")
    world.parent.providers[name_from_text("ns1." + ZONE)] = RRset(300, (theirs,))
    before = await settled()
    await world.roll_over()
    await world.key_seen()
    after = await settled()
    assert (after & before, len(after)) == ({ds}, 2)
    await world.bring_in(FILE_HEAD.replace(" 7 ", " 99 "), "com")
    assert await settled() == after - {ds}


async def test_a_ds_without_signatures_is_told(world):
    await parent_here(world)
    assert not (await world.status()).warnings
    await world.change(f"set example DS 1 13 2 {64 * 'a'}", zone="com")
    (warning,) = (await world.status()).warnings
    assert warning.startswith("com. has a DS record for the zone, so resolvers reject its answers")


async def test_a_zone_that_is_signed_again_has_the_key_that_its_ds_is_for(world):
    """It became unsigned by force while its key was being exchanged."""
    await world.trusted()
    await world.roll_over()
    await world.live(lambda: world.stages() == {Stage.RESIGN})
    before = await world.status()
    await world.unsecure(force=True)
    assert (await world.secure()).ds == before.ds
    world.caches = Caches()
    await world.live()
    assert [key.tag for key in (await world.status()).keys] == [int(before.ds.split()[0])]


async def test_what_the_parent_lacks_is_said(world):
    """An old DS on one of the parent's servers holds a rollover up, and is named."""
    tag, parent = (await world.secure()).key_tag, world.parent
    assert "can get the DS record" in await world.told(HOUR_S)
    assert "(ns1.parent. doesn't have it)" in await world.told(DAY_S)
    (old,) = parent.servers["ns1.parent."] = world.published(CDS)
    assert "(ns2.parent. doesn't have it)" in await world.told(HOUR_S)
    parent.put(old)
    assert (await world.told(HOUR_S)).endswith(DONE)
    await world.roll_over()
    assert "(ns1.parent. doesn't have it)" in await world.told(4 * HOUR_S)
    (new,) = world.published(CDS)
    parent.put(old, new)
    assert f"(ns1.parent. still has the DS of key {tag})" in await world.told(HOUR_S)
    assert world.waiting == 1
    parent.servers["ns1.parent."] = {new}
    assert f"(ns2.parent. still has the DS of key {tag})" in await world.told(HOUR_S)
    parent.failure = "doesn't answer"
    assert "(ns1.parent. doesn't answer)" in await world.told(HOUR_S)
    parent.failure = ""
    parent.put(new)
    assert "when the TTL of the old DS has passed" in await world.told(HOUR_S)
    assert world.waiting == 0
    parent.put(old)  # by a registry that reads CDS records from a late secondary, say
    assert "(ns1.parent. doesn't have it)" in await world.told(2 * DAY_S)


async def test_a_late_secondary_is_named_with_the_date(world):
    """When its copy has expired, it doesn't hold up the rollover any more."""
    world.configure(notify=("192.0.2.9",))
    await world.trusted(SPLIT)
    world.now_s += 5 * DAY_S  # copies from before the zone was signed, which had a longer EXPIRE, are gone
    world.parent.serials["192.0.2.9"] = world.serial()
    await world.begin("zsk")
    until = when_text(int(world.now_s) + 9 * DAY_S)
    said = await world.told(HOUR_S, 9 * 24 - 1)
    assert "the secondary 192.0.2.9:53 lacks the last change of example.com." in said
    assert f"may serve the old version until {until}" in said
    await world.renew(HOUR_S, 3)
    assert world.stages() == {Stage.RESIGN}


async def test_another_provider_holds_a_key_up(world):
    """A lifetime alone begins nothing, and if nobody can be asked, the operator says so."""
    await world.trusted(PolicyChange(single_type_signing=False, zsk_lifetime_s=14 * DAY_S))
    await world.change(f"add @ DNSKEY 256 3 13 {86 * 'A'}==")
    assert "Another provider also signs the zone" in await world.told(20 * DAY_S)
    assert not world.stages()
    with refused("no key is waiting"):
        await world.key_seen()
    said = (await world.roll_over("zsk")).next
    assert f"(ns1.{ZONE}. has no DNSKEY records)" in said
    assert f"`aspen zone key-seen {ZONE}.`" in said
    await world.renew(20 * DAY_S)
    assert world.stages() == {Stage.PUBLISH}
    assert "every resolver has the new key" in (await world.key_seen()).next
