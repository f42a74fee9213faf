"""The keys of signed origins: exchanged without a bogus moment, and by one node at a time."""

import asyncio
import time

import msgspec
import pytest
from loopback import serving
from packets import Z32, MemoryRecords, make_packet
from rollover_model import NONE, Caches, ds_answers
from signed_world import DAY_S, HOUR_S, ZONE, SignedWorld, refused
from signed_world import world as world
from validators import resolved, strict_unbound, stub

from aspen.dns.answer.lookup import View
from aspen.dns.answer.origin import compile_origins
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.dnssec.keys import ds_of
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.dnssec.records import CDS, DNSKEY, DS, signing_tag
from aspen.dns.dnssec.rollover import KeyRing, PolicyChange, Stage, ZoneKeys
from aspen.dns.primary.origin_rings import OriginRings, OriginRollovers
from aspen.dns.primary.origin_security import OriginSecurity
from aspen.dns.server.origin_keys import OriginKeys
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.writer import Records
from aspen.dns.zones.rules import SOA
from aspen.limits import DNSSEC_DNSKEY_TTL_S
from aspen.z32 import encode_key

ORIGIN = "keys.example.com"
APEX = name_from_text(ORIGIN)


class SignedOrigin:
    """A node's part for one origin."""

    def __init__(self, world: SignedWorld) -> None:
        self.world, self.caches = world, Caches(APEX)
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

    async def pass_hours(self, hours: int) -> None:
        for _ in range(hours):
            self.world.now_s += HOUR_S
            await self.rollovers.run(int(self.world.now_s * 1_000), 0)

    def look(self) -> None:
        keys = self.rings.of(APEX)
        served = frozenset(keys.apex_records(APEX)[DNSKEY].rdatas)
        of_keys, of_data = (frozenset(key.tag for key in keys.signers(rrtype)) for rrtype in (DNSKEY, SOA))
        answers = {("keys", served, of_keys): DNSSEC_DNSKEY_TTL_S, ("data", NONE, of_data): DAY_S}
        self.caches.learn(self.world.now_s, answers, ds_answers(self.world))

    async def live(self, until: Stage | None = None) -> None:
        """Until the only rollover is at this stage, or until there is none. The parent zone reads CDS."""
        for _ in range(24 * 14):
            self.look()
            ring = self.rings.of(APEX).ring
            if [each.stage for each in ring.rollovers] == ([] if until is None else [until]):
                return
            await self.pass_hours(1)
            if CDS in (records := self.rings.of(APEX).apex_records(APEX)):
                self.world.parent.put(*records[CDS].rdatas)
        raise AssertionError(f"it doesn't go on: {ring.rollovers}")


@pytest.fixture
def origin(world):
    return SignedOrigin(world)


async def test_a_key_is_exchanged_without_a_bogus_moment(world, origin):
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


async def test_of_two_changes_at_the_same_time_none_is_lost(world, origin):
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


async def test_unsigning_waits_for_the_parent_and_keeps_the_key(world, origin):
    ds = (await origin.security.secure(APEX)).ds
    await origin.live()
    assert (await origin.security.unsecure(APEX, force=False)).signed
    assert (await origin.security.secure(APEX)).signed  # calls it off
    await origin.live()
    await origin.security.unsecure(APEX, force=False)
    world.parent.put()
    await origin.pass_hours(72)
    assert not (await origin.security.status(APEX)).signed
    assert origin.keys.look() is False
    assert not origin.online.zones
    assert (await origin.security.secure(APEX)).ds == ds


async def test_a_zone_above_must_delegate_the_origin_and_gets_its_ds(world, origin, tmp_path):
    """Unbound follows the chain from the parent, which is signed in advance, to the origin."""
    world.now_s -= 2 * DAY_S
    await world.create()
    with refused(r"`aspen record set --zone example.com. keys.example.com. NS"):
        await origin.security.secure(APEX)
    await world.change("set keys 300 NS ns1")
    anchor = (await origin.security.secure(name_from_text(ZONE))).dnskey
    assert (await origin.security.secure(APEX)).warnings == ()
    await origin.pass_hours(48)
    assert world.published(DS) == {ds_of(APEX, origin.rings.of(APEX).submitted[0].dnskey)}
    packets = MemoryRecords()
    packets.put(make_packet('_iroh 30 TXT "relay=https://relay.example./"'))
    view = View.build(packets, DnsSettings(origins=(ORIGIN,)), world.zones, online=origin.online)
    view.touch.now_s = int(time.time())
    origin.keys.look()
    async with serving(view) as port:
        with strict_unbound(tmp_path, ZONE, [f"DNSKEY {anchor}"], stub(ZONE, port), stub(ORIGIN, port)) as at:
            for key, rrsets in ((Z32, 1), (encode_key(bytes(32)), 0)):
                assert await resolved(at, f"_iroh.{key}.{ORIGIN}", "TXT") == ("NOERROR", True, rrsets)


async def test_a_zone_below_must_be_delegated(world, origin):
    await world.create(zone=f"sub.{ORIGIN}")
    with refused(r"`aspen zone create keys.example.com. --ns <server>`, then"):
        await origin.security.secure(APEX)


async def test_a_signed_zone_that_became_an_origin_keeps_its_ds(world, origin):
    ds = (await world.signed(zone=ORIGIN)).ds  # on a node that doesn't have the origin
    assert not (await origin.security.status(APEX)).signed
    assert (await origin.security.secure(APEX)).ds == ds
    assert world.zone(ORIGIN).signed is None


async def test_other_kinds_of_keys(world, origin):
    wanted = PolicyChange(algorithm=15, single_type_signing=False)
    status = await origin.security.secure(APEX, wanted)
    assert {(key.algorithm, key.role) for key in status.keys} == {(15, "ksk"), (15, "zsk")}
    origin.keys.look()
    origin.online.begin(int(world.now_s), is_limited=False)
    zone = origin.online.zones[APEX]
    for rrtype, tag in ((DNSKEY, status.keys[0].tag), (SOA, status.keys[1].tag)):
        (rrsig,) = zone.signatures(Records(APEX, rrtype, 60, (bytes(22),))).rdatas
        assert (rrsig[2], signing_tag(rrsig)) == (15, tag)
