"""Keys are exchanged without a bogus moment, whatever caches hold, whoever leads, and however slow the parent
zone is. Clocks are turned."""

import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

import pytest
from signed_world import SPREAD_S, ZONE, SignedWorld, check

from aspen.dns.dnssec.keys import Role, ZoneKey, ds_of, key_tag, refers_to
from aspen.dns.dnssec.records import CDS, DNSKEY, DS, KEY_TYPES, RRSIG, covered, original_ttl, signing_tag
from aspen.dns.dnssec.rollover import UNCHANGED, KeyRing, PolicyChange, Stage, when_text
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.signing import new_keys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet
from aspen.dns.zones.rules import NS
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import OutcomeUnknown, SigningKeyUnusable, ZoneError
from aspen.http.zones.routes import checked
from aspen.state.commands import Command, Result
from aspen.state.settings import SettingPut
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.commands import ZoneConfigure, ZoneStep

APEX = name_from_text(ZONE)
DAY_S = 86_400
TICK_S = 3_600


class LeadersThatDie(SignedWorld):
    """A leader dies over a command: before it is committed, or after that."""

    seed: int | None = None
    """Now and then."""
    at_each_step = False
    """Over every step of a rollover: first before, then after."""
    deaths = 0
    _tried: object = None
    """The rollovers as they were when a leader died before."""

    async def propose(self, command: Command) -> Result:
        if self.at_each_step and isinstance(command, ZoneStep) and command.keys:
            self.deaths += 1
            rollovers = self.keys.of(command.zone_id).ring.rollovers
            if rollovers == self._tried:
                await super().propose(command)
            self._tried = rollovers
            raise OutcomeUnknown("the leader died")
        if self.seed is None:
            return await super().propose(command)
        rng = random.Random(self.seed)
        self.seed = rng.getrandbits(32)
        fate = rng.randrange(6)
        if fate == 0:
            raise OutcomeUnknown("the leader died")
        result = await super().propose(command)
        if fate == 1:
            raise OutcomeUnknown("the leader died")
        return result


class Caches:
    """What resolvers may hold of a zone, and of its DS at the parent, each independent of the others."""

    def __init__(self, world: SignedWorld) -> None:
        self._world = world
        self._ds: dict[frozenset[bytes], float] = {}
        self._dnskeys: dict[tuple[frozenset[bytes], frozenset[int]], float] = {}
        self._data: dict[frozenset[int], float] = {}
        """Signing tags of an RRset, and until when that is in caches."""

    def look(self) -> None:
        """Whatever is served now may be cached now, and by secondaries' answers a bit later."""
        world, late_s = self._world, self._world.now_s + SPREAD_S
        for ds in world.parent.servers.values():
            self._ds[frozenset(ds)] = world.now_s + world.parent.ttl_s
        zone = world.zone(ZONE)
        for owner, node in zone.walk():
            made = zone.made(owner)
            rrsigs = made[RRSIG].rdatas if made else ()
            signers: dict[int, set[int]] = {rrtype: set() for rrtype in node}
            for rrsig in rrsigs:
                signers.setdefault(covered(rrsig), set()).add(signing_tag(rrsig))
            ttls = {rrtype: rrset.ttl for rrtype, rrset in node.items()}
            ttls |= {covered(rrsig): original_ttl(rrsig) for rrsig in rrsigs}
            for rrtype, tags in signers.items():
                if rrtype not in KEY_TYPES:
                    until_s = late_s + ttls[rrtype]
                    self._data[frozenset(tags)] = max(until_s, self._data.get(frozenset(tags), 0))
            if DNSKEY in made:
                keys = frozenset(made[DNSKEY].rdatas), frozenset(signers[DNSKEY])
                self._dnskeys[keys] = late_s + made[DNSKEY].ttl

    def check(self) -> None:
        """Each DS, DNSKEY RRset and signature that a cache may have fit together (RFC 4035 §5)."""
        for cached in (self._ds, self._dnskeys, self._data):
            for version in [version for version, until_s in cached.items() if until_s <= self._world.now_s]:
                del cached[version]
        for ds in self._ds:
            for keys, signers in self._dnskeys:
                for algorithm in {each[2] for each in ds}:  # a strict validator wants all of them
                    mine = [key for key in keys if key[3] == algorithm]
                    anchors = [key for key in mine if any(refers_to(each, APEX, key) for each in ds)]
                    assert {key_tag(key) for key in anchors} & signers, "no chain to the DNSKEY RRset"
                    for data in self._data:
                        assert {key_tag(key) for key in mine} & data, "no signature by a known key"


class Secondary:
    """A secondary that follows by IXFR (RFC 1995 §4): nothing may be removed that isn't there."""

    def __init__(self, world: SignedWorld) -> None:
        self._world = world
        self._serial = world.zone(ZONE).serial
        self._records = set(world.served(ZONE))

    def follow(self) -> None:
        zone = self._world.zone(ZONE)
        for step in zone.differences(self._serial) or ():
            assert self._records >= set(step.removed)
            self._records -= set(step.removed)
            assert self._records.isdisjoint(step.added)
            self._records |= set(step.added)
        self._serial = zone.serial
        assert self._records == set(self._world.served(ZONE))


@pytest.fixture
def world(tmp_path):
    # Some programs go by the real time, at which signatures of the last days are valid, too.
    world = LeadersThatDie(tmp_path / "store", now_s=time.time() - 9 * DAY_S)
    yield world
    world.store.close()


async def create(world: SignedWorld, hosts: int = 3) -> ZoneAuthor:
    author = ZoneAuthor(world.proposer, world.zones)
    records = [RecordSet(f"h{number}", "A", 6 * 3_600, ("192.0.2.1",)) for number in range(hosts)]
    await author.create(
        NewZone(ZONE, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)), *records))
    )
    return author


def stages(world: SignedWorld) -> set[Stage]:
    zone = world.zone(ZONE)
    if not zone.signatures_id:
        return set()
    return {each.stage for each in world.keys.of(zone.zone_id).ring.rollovers}


def registry(world: SignedWorld, rng: random.Random) -> None:
    """A parent zone that reads CDS records (RFC 7344 §6), for one of its servers at a time."""
    cds = world.zone(ZONE).made(APEX).get(CDS)
    if cds is not None and rng.random() < 0.2:
        server = rng.choice(list(world.parent.servers))
        world.parent.servers[server] = set() if cds.rdatas == (bytes(5),) else set(cds.rdatas)


async def live(
    world: SignedWorld,
    caches: Caches,
    ended: Callable[[], bool],
    seed: int = 0,
    seen: Callable[[], Awaitable[None]] | None = None,
    parent: Callable[[SignedWorld, random.Random], None] = registry,
) -> set[Stage]:
    """Let time pass until something has ended. Returns the stages there were; `seen` is called at each."""
    rng, found, secondary = random.Random(seed), set[Stage](), Secondary(world)
    author = ZoneAuthor(world.proposer, world.zones)
    for _ in range(14 * DAY_S // TICK_S):
        caches.look()
        world.now_s += TICK_S
        caches.look()
        parent(world, rng)
        caches.look()
        caches.check()
        if rng.random() < 0.3:  # no rollover holds up changes
            name, kind = f"h{rng.randrange(1, 6)}", rng.choice(("set", "delete"))
            with suppress(OutcomeUnknown):
                await author.change(APEX, [RecordChange(kind, name, "A", ("192.0.2.9",), 600)])
        world.lead_anew()
        await world.renew()
        parent(world, rng)
        caches.look()
        caches.check()
        secondary.follow()
        if stages(world) - found:
            found |= stages(world)
            if seen is not None:
                await seen()
        if ended():
            return found
    raise AssertionError(f"still at {stages(world)}")


def is_settled(world: SignedWorld) -> Callable[[], bool]:
    return lambda: not stages(world)


@pytest.mark.parametrize("seed", range(3))
async def test_a_zone_is_signed_and_its_key_exchanged(seed, world):
    await create(world)
    caches = Caches(world)
    caches.look()
    await world.security.secure(APEX)
    world.seed = seed or None
    assert await live(world, caches, is_settled(world), seed) == {Stage.SETTLE, Stage.JOIN}
    world.seed = None
    before = await world.security.status(APEX)
    await world.security.roll_over(APEX)
    world.seed = seed or None
    found = await live(world, caches, is_settled(world), seed)
    assert found == {Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
    after = await world.security.status(APEX)
    assert after.key_tag != before.key_tag
    assert [key.tag for key in after.keys] == [after.key_tag]


SPLIT = PolicyChange(single_type_signing=False)
PUBLICATION = {Stage.PUBLISH, Stage.RESIGN}
DOUBLE_KSK = {Stage.PUBLISH, Stage.SUBMIT}
CONSERVATIVE = {Stage.PRESIGN, Stage.PUBLISH, Stage.SUBMIT, Stage.WITHDRAW}
OF_CSK = {Stage.PRESIGN, Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
ROLLOVERS: dict[str, tuple[PolicyChange, Role | PolicyChange, set[Stage]]] = {
    "CSK": (UNCHANGED, Role.CSK, OF_CSK),
    "KSK": (SPLIT, Role.KSK, DOUBLE_KSK),
    "ZSK": (SPLIT, Role.ZSK, PUBLICATION),
    "KSK and ZSK": (SPLIT, Role.CSK, DOUBLE_KSK | PUBLICATION),
    "CSK to KSK and ZSK": (UNCHANGED, SPLIT, OF_CSK),
    "KSK and ZSK to CSK": (SPLIT, PolicyChange(single_type_signing=True), OF_CSK),
    "13 to 15": (UNCHANGED, PolicyChange(algorithm=15), CONSERVATIVE),
    "15 to 13": (PolicyChange(algorithm=15), PolicyChange(algorithm=13), CONSERVATIVE),
    "13 to 15, split": (SPLIT, PolicyChange(algorithm=15), CONSERVATIVE),
    "13 to 15 and CSK": (SPLIT, PolicyChange(algorithm=15, single_type_signing=True), CONSERVATIVE),
}


async def begin(world: SignedWorld, change: Role | PolicyChange) -> None:
    if isinstance(change, PolicyChange):
        await world.security.secure(APEX, wanted=change)
    else:
        await world.security.roll_over(APEX, change)


@pytest.mark.parametrize("dies", [False, True], ids=["", "the leader dies at each step"])
@pytest.mark.parametrize("kind", ROLLOVERS)
async def test_every_rollover(kind, dies, world, tmp_path):
    """RFC 6781 §4.1.1.1 (ZSK), §4.1.2 (KSK), §4.1.4 (algorithm): valid for others' programs at each stage."""
    before, change, expected = ROLLOVERS[kind]
    await create(world)
    caches = Caches(world)
    caches.look()
    await world.security.secure(APEX, wanted=before)
    await live(world, caches, is_settled(world))
    old = (await world.security.status(APEX)).keys
    world.at_each_step = dies
    for _ in range(2 if dies else 1):
        with suppress(OutcomeUnknown):
            await begin(world, change)

    async def seen() -> None:
        if dies:
            check(world, tmp_path)
            assert (found := await checked(world.zone(ZONE))).problems == 0, found

    found = await live(world, caches, is_settled(world), seen=seen)
    passed = set() if dies else {Stage.PRESIGN}  # at once
    assert found | passed == expected | passed
    assert world.deaths >= 2 * len(expected) * dies
    world.at_each_step = False
    await world.renew()
    check(world, tmp_path)
    new = (await world.security.status(APEX)).keys
    replaced = {"KSK": {"ksk"}, "ZSK": {"zsk"}}.get(kind, {"csk", "ksk", "zsk"})
    assert {key.tag for key in old if key.role in replaced}.isdisjoint(key.tag for key in new)
    assert {key for key in old if key.role not in replaced} <= set(new)
    if isinstance(change, PolicyChange) and change.algorithm:
        assert {key.algorithm for key in new} == {change.algorithm}


BROUGHT_ALONG = {"RSA": [(Role.CSK, 8)], "a KSK in reserve": [(Role.KSK, 13), (Role.KSK, 13), (Role.ZSK, 13)]}


@pytest.mark.parametrize("kind", BROUGHT_ALONG)
async def test_keys_of_another_server_are_exchanged(kind, world, tmp_path):
    await create(world)
    zone_id, ring = world.zone(ZONE).zone_id, KeyRing(new_keys(BROUGHT_ALONG[kind], 0))
    world.apply(SettingPut(SIGNING_KEY.format(zone_id), world.keys.sealed(zone_id, ring)))
    caches = Caches(world)
    caches.look()
    await world.security.secure(APEX)
    check(world, tmp_path)
    await live(world, caches, is_settled(world))
    if kind != "RSA":
        await world.security.roll_over(APEX, Role.KSK)
        assert await live(world, caches, is_settled(world)) == DOUBLE_KSK
        assert len((await world.security.status(APEX)).keys) == 2
    await world.security.secure(APEX, PolicyChange(algorithm=15))
    assert await live(world, caches, is_settled(world)) == CONSERVATIVE
    assert {key.algorithm for key in (await world.security.status(APEX)).keys} == {15}


async def test_a_rollover_with_lost_keys_makes_no_new_ones(world):
    """A node that can't read the keys leaves the zone as it is (BIND did otherwise until 9.20.4)."""
    await create(world)
    await world.security.secure(APEX, wanted=PolicyChange(zsk_lifetime_s=14 * DAY_S))
    before = world.served(ZONE)
    world.apply(SettingPut(SIGNING_KEY.format(world.zone(ZONE).zone_id), b"not a key"))
    world.now_s += 3 * DAY_S
    await world.renew()
    for change in (world.security.secure(APEX), world.security.roll_over(APEX)):
        with pytest.raises(SigningKeyUnusable):
            await change
    assert world.served(ZONE) == before
    assert "can't open the zone's key" in (await world.security.status(APEX)).next


async def test_keys_with_a_lifetime(world):
    await create(world)
    caches = Caches(world)
    caches.look()
    with pytest.raises(ZoneError.RuleBroken, match="lives at least 14 days"):
        await world.security.secure(APEX, wanted=PolicyChange(zsk_lifetime_s=DAY_S))
    wanted = PolicyChange(single_type_signing=False, zsk_lifetime_s=30 * DAY_S, ksk_lifetime_s=100 * DAY_S)
    await world.security.secure(APEX, wanted=wanted)
    tags: dict[str, set[int]] = {"ksk": set(), "zsk": set()}
    for day in range(240):
        await live(world, caches, lambda: True, day)
        world.now_s += DAY_S - TICK_S
        for key in (await world.security.status(APEX)).keys:
            tags[key.role].add(key.tag)
    assert {role: len(found) for role, found in tags.items()} == {"ksk": 3, "zsk": 8}


@pytest.mark.parametrize("seed", range(3))
async def test_a_zone_becomes_unsigned(seed, world, tmp_path):
    """RFC 8078 §4: it asks its parent to delete the DS, and waits until no cache has that."""
    await create(world)
    caches = Caches(world)
    caches.look()
    await world.security.secure(APEX)
    await live(world, caches, is_settled(world), seed)
    await world.security.roll_over(APEX)  # it stands still
    status = await world.security.unsecure(APEX, force=False)
    assert "(ns1.parent. still has that of key" in status.next
    assert ds_rdata(world) == bytes(5)
    check(world, tmp_path)
    with pytest.raises(ZoneError.RuleBroken, match="about to become unsigned"):
        await world.security.ds_seen(APEX)
    world.seed = seed or None
    assert await live(world, caches, lambda: not world.zone(ZONE).signatures_id, seed) == {
        Stage.LEAVE,
        Stage.PUBLISH,
    }
    for _ in range(48):
        caches.look()
        caches.check()
        world.now_s += TICK_S


async def test_a_ds_that_gets_lost_is_noticed(world):
    """By a registrar, say, long after the last rollover."""
    await create(world)
    await world.security.secure(APEX)
    await live(world, Caches(world), is_settled(world))
    (ds,) = world.parent.servers["ns1.parent."]

    async def next_step() -> str:
        world.now_s += DAY_S / 2
        for _ in range(2):
            await world.renew()
        return (await world.security.status(APEX)).next

    assert "nothing is left to do" in await next_step()
    world.parent.servers["ns1.parent."] = set()
    assert "nothing is left to do" in await next_step()  # one server is late
    for wrong, said in (
        ((), "doesn't have it"),
        ((bytes(4) + ds[4:],), "has that of another key instead: resolvers refuse"),
    ):
        world.parent.put(*wrong)
        assert f"(ns1.parent. {said}" in await next_step()
        assert world.rollovers.waiting == 1
        world.parent.put(ds)
        assert "nothing is left to do" in await next_step()
        assert world.rollovers.waiting == 0
        assert "nothing is left to do" in await next_step()
    world.parent.put()
    await next_step()
    await world.security.ds_seen(APEX)  # its resolvers have a trust anchor, say
    for _ in range(3):
        assert "nothing is left to do" in await next_step()


async def test_signing_goes_on_after_all(world):
    await create(world)
    caches = Caches(world)
    await world.security.secure(APEX)
    await live(world, caches, is_settled(world))
    (ds,) = world.parent.servers["ns1.parent."]
    await world.security.unsecure(APEX, force=False)
    world.parent.put()
    world.now_s += TICK_S
    await world.renew()
    assert "when the TTL of its DS has passed" in (await world.security.status(APEX)).next
    assert "no cache has unsigned answers" in (await world.security.secure(APEX)).next
    assert CDS not in world.zone(ZONE).made(APEX)
    assert await live(world, caches, is_settled(world)) == {Stage.SETTLE, Stage.JOIN}
    assert ds_rdata(world) == ds


@pytest.mark.parametrize("seed", range(3))
async def test_a_parent_here_follows(seed, world):
    """Nobody has to do anything: the leader changes the DS in the parent zone."""
    author = ZoneAuthor(world.proposer, world.zones)
    await author.create(NewZone("com", ("ns.example.net.",)))
    await world.security.secure(name_from_text("com"))
    await create(world)
    world.parent.ttl_s = 3_600 + SPREAD_S

    def parent_here(world: SignedWorld, _: random.Random) -> None:
        ds = (world.zone("com").node(APEX) or {}).get(DS)
        assert ds is None or ds.ttl == 3_600
        world.parent.put(*(() if ds is None else ds.rdatas))

    caches = Caches(world)
    caches.look()
    await world.security.secure(APEX)
    world.seed = seed or None
    await live(world, caches, is_settled(world), seed, parent=parent_here)
    world.seed = None
    (old,) = world.parent.servers["ns1.parent."]
    await world.security.roll_over(APEX)
    world.seed = seed or None
    await live(world, caches, is_settled(world), seed, parent=parent_here)
    (new,) = world.parent.servers["ns1.parent."]
    assert new != old
    world.seed = None
    await world.security.unsecure(APEX, force=False)
    parent_here(world, random.Random())
    world.seed = seed or None
    await live(world, caches, lambda: not world.zone(ZONE).signatures_id, seed, parent=parent_here)
    assert set(world.zone("com").node(APEX) or {}) == {NS}


async def test_a_parent_here_keeps_and_gets_what_it_needs(world):
    """The DS of another provider stays when ours is exchanged. Ours comes back after an import without it."""
    author = ZoneAuthor(world.proposer, world.zones)
    await author.create(NewZone("com", ("ns.example.net.",)))
    await world.security.secure(name_from_text("com"))
    await create(world)
    await world.security.secure(APEX)
    theirs = ZoneKey(new_keys([(Role.KSK, 13)], 0)[0]).dnskey
    ds = ds_of(APEX, theirs)
    await author.change(APEX, [RecordChange("add", "@", "DNSKEY", (format_rdata(DNSKEY, theirs),))])
    await author.change(
        name_from_text("com"), [RecordChange("add", "example", "DS", (format_rdata(DS, ds),))]
    )
    world.parent.providers[name_from_text("ns1." + ZONE)] = RRset(300, (theirs,))

    async def settled() -> set[bytes]:
        for _ in range(8):
            world.now_s += DAY_S
            await world.renew()
        assert not stages(world)
        return set((world.zone("com").node(APEX) or {})[DS].rdatas)

    before = await settled()
    assert ds in before
    await world.security.roll_over(APEX)
    await world.security.key_seen(APEX)
    after = await settled()
    assert after & before == {ds}
    assert len(after) == 2

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 99 3600 600 86400 300\n@ 300 NS ns.example.net.\n"

    await author.bring_in(name_from_text("com"), master_file())
    assert await settled() == after - {ds}


async def test_a_zone_that_is_signed_again_has_the_key_that_its_ds_is_for(world):
    """It became unsigned by force while its key was being exchanged."""
    await create(world)
    await world.security.secure(APEX)
    await live(world, Caches(world), is_settled(world))
    await world.security.roll_over(APEX)
    await live(world, Caches(world), lambda: stages(world) == {Stage.RESIGN})
    before = (await world.security.status(APEX)).ds
    await world.security.unsecure(APEX, force=True)
    assert (await world.security.secure(APEX)).ds == before
    await live(world, Caches(world), is_settled(world))
    assert [key.tag for key in (await world.security.status(APEX)).keys] == [int(before.split()[0])]


async def test_a_ds_that_is_changed_back_delays_the_next_step(world):
    """By a registry that reads CDS records from a late secondary, say."""
    await create(world)
    await world.security.secure(APEX)
    await live(world, Caches(world), is_settled(world))
    (old,) = world.parent.servers["ns1.parent."]
    await world.security.roll_over(APEX)
    world.now_s += DAY_S
    await world.renew()
    world.parent.put(ds_rdata(world))
    world.now_s += TICK_S
    await world.renew()
    assert "when the TTL of the old DS has passed" in (await world.security.status(APEX)).next
    world.parent.put(old)
    world.now_s += 2 * DAY_S
    await world.renew()
    assert "(ns1.parent. doesn't have it)" in (await world.security.status(APEX)).next


async def test_what_the_parent_lacks_is_said(world):
    """An old DS on one of the parent's servers holds a rollover up, and is named."""
    await create(world)
    await world.security.secure(APEX)

    async def told(after_s: float = TICK_S) -> str:
        world.now_s += after_s
        await world.renew()
        return (await world.security.status(APEX)).next

    def ds() -> bytes:
        return ds_rdata(world)

    assert "can get the DS record" in await told()
    assert "(ns1.parent. doesn't have it)" in await told(DAY_S)
    old = ds()
    world.parent.servers["ns1.parent."] = {old}
    assert "(ns2.parent. doesn't have it)" in await told()
    world.parent.put(old)
    assert (await told()).endswith("nothing is left to do.")
    tag = (await world.security.status(APEX)).key_tag
    await world.security.roll_over(APEX)
    assert "(ns1.parent. doesn't have it)" in await told(4 * TICK_S)
    world.parent.put(old, ds())
    assert f"(ns1.parent. still has that of key {tag})" in await told()
    assert world.rollovers.waiting == 1
    world.parent.servers["ns1.parent."] = {ds()}
    assert f"(ns2.parent. still has that of key {tag})" in await told()
    world.parent.failure = "doesn't answer"
    assert "(ns1.parent. doesn't answer)" in await told()
    world.parent.failure = ""
    world.parent.put(ds())
    assert "when the TTL of the old DS has passed" in await told()
    assert world.rollovers.waiting == 0


async def test_a_late_secondary_is_named_with_the_date(world):
    """When its copy has expired, it doesn't hold up the rollover any more."""
    await create(world)
    world.apply(ZoneConfigure(APEX, ZoneSettings(notify=("192.0.2.9",))))
    await world.security.secure(APEX, SPLIT)
    await live(world, Caches(world), is_settled(world))
    world.now_s += 5 * DAY_S  # copies from before the zone was signed, which had a longer EXPIRE, are gone
    world.parent.serials["192.0.2.9"] = world.zone(ZONE).serial
    await world.security.roll_over(APEX, Role.ZSK)
    begun_s = int(world.now_s)
    for _ in range(9 * DAY_S // TICK_S - 1):
        world.now_s += TICK_S
        await world.renew()
    said = (await world.security.status(APEX)).next
    assert "the secondary 192.0.2.9:53 lacks the last change of example.com." in said
    assert f"may answer without it until {when_text(begun_s + 9 * DAY_S)}" in said
    for _ in range(3):
        world.now_s += TICK_S
        await world.renew()
    assert stages(world) == {Stage.RESIGN}


async def test_another_provider_holds_a_key_up(world):
    """A lifetime alone begins nothing, and if nobody can be asked, the operator says so."""
    author = await create(world)
    await world.security.secure(APEX, PolicyChange(single_type_signing=False, zsk_lifetime_s=14 * DAY_S))
    await live(world, Caches(world), is_settled(world))
    theirs = "256 3 13 " + 86 * "A" + "=="
    await author.change(APEX, [RecordChange("add", "@", "DNSKEY", (theirs,))])
    world.now_s += 20 * DAY_S
    await world.renew()
    assert not stages(world)
    assert "Another provider signs the zone, too" in (await world.security.status(APEX)).next
    with pytest.raises(ZoneError.RuleBroken, match="no key waits"):
        await world.security.key_seen(APEX)
    said = (await world.security.roll_over(APEX, Role.ZSK)).next
    assert f"(ns1.{ZONE}. has no DNSKEY records)" in said
    assert f"`aspen zone key-seen {ZONE}.`" in said
    world.now_s += 20 * DAY_S
    await world.renew()
    assert stages(world) == {Stage.PUBLISH}
    assert "every resolver knows the new key" in (await world.security.key_seen(APEX)).next


async def test_a_ds_without_signatures_is_told(world):
    author = ZoneAuthor(world.proposer, world.zones)
    await author.create(NewZone("com", ("ns.example.net.",)))
    await world.security.secure(name_from_text("com"))
    await create(world)
    assert not (await world.security.status(APEX)).warnings
    ds = f"1 13 2 {64 * 'a'}"
    await author.change(name_from_text("com"), [RecordChange("set", "example", "DS", (ds,))])
    (warning,) = (await world.security.status(APEX)).warnings
    assert warning.startswith("com. has a DS record for the zone, so resolvers refuse its answers")


def ds_rdata(world: SignedWorld) -> bytes:
    """What the zone asks its parent for."""
    (cds,) = world.zone(ZONE).made(APEX)[CDS].rdatas
    return cds
