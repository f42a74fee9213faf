"""The keys of signed origins: exchanged without a bogus moment, and by one node at a time."""

import asyncio
from typing import NamedTuple

import msgspec
import pytest
from signed_world import SignedWorld

from aspen.dns.answer.origin import compile_origins
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.dnssec.keys import ds_of
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.dnssec.records import CDS, DNSKEY, DS, signing_tag
from aspen.dns.dnssec.rollover import KeyRing, PolicyChange, Stage, ZoneKeys
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.origin_rings import OriginRings, OriginRollovers
from aspen.dns.primary.origin_security import OriginSecurity
from aspen.dns.server.origin_keys import OriginKeys
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.writer import Records
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet
from aspen.dns.zones.rules import SOA
from aspen.errors import ZoneError
from aspen.limits import DNSSEC_DNSKEY_TTL_S

ORIGIN = "keys.example.com"
APEX = name_from_text(ORIGIN)
HOUR_S, DAY_S = 3_600, 86_400


class Moment(NamedTuple):
    """What a resolver could learn then."""

    at_s: float
    ds: frozenset[bytes]
    keys: frozenset[bytes]
    key_signers: frozenset[bytes]
    signers: frozenset[bytes]


class SignedOrigin:
    """A node's part for one origin."""

    def __init__(self, world: SignedWorld) -> None:
        self.world = world
        self.rings = OriginRings(world, world.settings, world.keys)
        self.rollovers = OriginRollovers(world.proposer, world.zones, world.drafts, world.parent, self.rings)
        settings = DnsSettings(origins=(ORIGIN, "other.test"))
        zones = {name: origin.zone for name, origin in compile_origins(settings).items()}
        parts = world.proposer, world.zones, world.settings, world.keys, world.rollovers, zones
        self.security = OriginSecurity(
            *parts, lambda: world.now_s, rings=self.rings, ring_rollovers=self.rollovers
        )
        self.online = OnlineSigning()
        self.keys = OriginKeys(self.online, world.settings, zones, self.rings.of)
        self.moments: list[Moment] = []

    def look(self) -> None:
        keys = self.rings.of(APEX)
        served = keys.apex_records(APEX)[DNSKEY].rdatas
        signers = [frozenset(key.dnskey for key in keys.signers(rrtype)) for rrtype in (DNSKEY, SOA)]
        ds = frozenset(each for server in self.world.parent.servers.values() for each in server)
        self.moments.append(Moment(self.world.now_s, ds, frozenset(served), *signers))

    def check(self) -> None:
        """Whatever caches may have fits together."""

        def cached(ttl_s: int) -> list[Moment]:
            return [each for each in self.moments if each.at_s + ttl_s > self.world.now_s]

        for parent in cached(DAY_S):
            for zone in cached(DNSSEC_DNSKEY_TTL_S):
                anchors = {key for key in zone.keys if ds_of(APEX, key) in parent.ds}
                assert not parent.ds or anchors & zone.key_signers
                assert all(zone.keys & data.signers for data in cached(DAY_S))

    async def live(self, until: Stage | None = None) -> None:
        """Let time pass until the only rollover is at this stage, or until there is none. The parent zone
        reads CDS."""
        for _ in range(24 * 14):
            self.look()
            self.check()
            ring = self.rings.of(APEX).ring
            if [each.stage for each in ring.rollovers] == ([] if until is None else [until]):
                return
            self.world.now_s += HOUR_S
            await self.rollovers.run(int(self.world.now_s * 1_000), 0)
            if CDS in (records := self.rings.of(APEX).apex_records(APEX)):
                self.world.parent.put(*records[CDS].rdatas)
        raise AssertionError(f"it doesn't go on: {ring.rollovers}")


@pytest.fixture
def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    yield world
    world.store.close()


async def test_a_key_is_exchanged_without_a_bogus_moment(world):
    origin = SignedOrigin(world)
    status = await origin.security.secure(APEX)
    assert status.signed
    assert "when no cache has unsigned answers any more" in status.next
    await origin.live()
    assert (await origin.security.status(APEX)).next.endswith("nothing is left to do.")
    assert origin.keys.look()
    (message,) = origin.keys.messages
    old = origin.rings.of(APEX).signers(SOA)
    await origin.security.roll_over(APEX)
    assert origin.keys.look()  # the workers get the new key, too
    assert message not in origin.keys.messages
    await origin.live(Stage.SUBMIT)
    assert len(origin.rings.of(APEX).signers(SOA)) == 1  # no secondary needs another signature
    await origin.live()
    new = origin.rings.of(APEX).signers(SOA)
    assert {key.dnskey for key in new}.isdisjoint(key.dnskey for key in old)
    assert len(origin.rings.of(APEX).published) == 1
    assert len(world.settings.under("dnssec/key/")) == 1


async def test_of_two_changes_at_the_same_time_none_is_lost(world):
    origin = SignedOrigin(world)
    await origin.security.secure(APEX)
    world.delay = 0.001

    async def another(number: int) -> bool:
        def change(keys: ZoneKeys) -> KeyRing:
            policy = keys.ring.policy
            parents = (*policy.parents, f"ns{number}.test")
            return msgspec.structs.replace(keys.ring, policy=msgspec.structs.replace(policy, parents=parents))

        return await origin.rings.change(APEX, change)

    assert all(await asyncio.gather(*(another(number) for number in range(5))))
    assert sorted(origin.rings.of(APEX).ring.policy.parents) == [f"ns{number}.test" for number in range(5)]


async def test_unsigning_waits_for_the_parent_and_keeps_the_key(world):
    origin = SignedOrigin(world)
    ds = (await origin.security.secure(APEX)).ds
    await origin.live()
    assert (await origin.security.unsecure(APEX, force=False)).signed
    assert (await origin.security.secure(APEX)).signed  # calls it off
    await origin.live()
    await origin.security.unsecure(APEX, force=False)
    world.parent.put()
    for _ in range(72):
        world.now_s += HOUR_S
        await origin.rollovers.run(int(world.now_s * 1_000), 0)
    assert not (await origin.security.status(APEX)).signed
    assert origin.keys.look() is False
    assert not origin.online.zones
    assert (await origin.security.secure(APEX)).ds == ds


async def test_a_zone_above_must_delegate_the_origin_and_gets_its_ds(world):
    origin, author = SignedOrigin(world), ZoneAuthor(world.proposer, world.zones)
    address = RecordSet("ns1", "A", 300, ("192.0.2.53",))
    await author.create(NewZone("example.com", ("ns1",), records=(address,)))
    with pytest.raises(
        ZoneError.RuleBroken, match=r"`aspen record set --zone example.com. keys.example.com. NS"
    ):
        await origin.security.secure(APEX)
    above = name_from_text("example.com")
    await author.change(above, [RecordChange("set", "keys", "NS", ("ns1",), 300)])
    await origin.security.secure(above)
    status = await origin.security.secure(APEX)
    for _ in range(48):
        world.now_s += HOUR_S
        await origin.rollovers.run(int(world.now_s * 1_000), 0)
    assert (world.zone("example.com").node(APEX) or {})[DS].rdatas == (
        ds_of(APEX, origin.rings.of(APEX).submitted[0].dnskey),
    )
    assert status.warnings == ()


async def test_a_zone_below_must_be_delegated(world):
    origin, author = SignedOrigin(world), ZoneAuthor(world.proposer, world.zones)
    below = NewZone(f"sub.{ORIGIN}", ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)),))
    await author.create(below)
    with pytest.raises(
        ZoneError.RuleBroken, match=r"`aspen zone create keys.example.com. --ns <server>`, then"
    ):
        await origin.security.secure(APEX)


async def test_a_signed_zone_that_became_an_origin_keeps_its_ds(world):
    origin, author = SignedOrigin(world), ZoneAuthor(world.proposer, world.zones)
    address = RecordSet("ns1", "A", 300, ("192.0.2.53",))
    await author.create(NewZone(ORIGIN, ("ns1",), records=(address,)))
    ds = (await world.security.secure(APEX)).ds  # on a node that doesn't have the origin
    assert not (await origin.security.status(APEX)).signed
    assert (await origin.security.secure(APEX)).ds == ds
    assert world.zone(ORIGIN).signed is None


async def test_other_kinds_of_keys(world):
    origin = SignedOrigin(world)
    wanted = PolicyChange(algorithm=15, single_type_signing=False)
    status = await origin.security.secure(APEX, wanted)
    assert {(key.algorithm, key.role) for key in status.keys} == {(15, "ksk"), (15, "zsk")}
    origin.keys.look()
    origin.online.begin(int(world.now_s), is_limited=False)
    zone = origin.online.zones[APEX]
    for rrtype, tag in ((DNSKEY, status.keys[0].tag), (SOA, status.keys[1].tag)):
        (rrsig,) = zone.signatures(Records(APEX, rrtype, 60, (bytes(22),))).rdatas
        assert (rrsig[2], signing_tag(rrsig)) == (15, tag)
