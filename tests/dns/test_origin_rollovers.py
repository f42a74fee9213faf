"""Key rollover for signed pkarr origins: never bogus, and safe against concurrent changes."""

import asyncio
import time

import pytest

from aspen.base.z32 import encode_key
from aspen.dns.dnssec.records import CDS, DNSKEY
from aspen.dns.dnssec.rollover import KeyPolicy, PolicyChange, Stage
from aspen.dns.wire.message import DS, SOA
from aspen.dns.wire.name import name_from_text
from aspen.limits import DNSSEC_DNSKEY_TTL_S
from tests.support.dns.packets import KEY, Z32
from tests.support.dns.rollover_model import NONE, Caches, ds_answers
from tests.support.dns.signed_world import DAY_S, HOUR_S, ZONE, ds_for, refused
from tests.support.dns.validators import resolved, strict_unbound, stub

ORIGIN = "keys.example.com"
APEX = name_from_text(ORIGIN)


@pytest.fixture(autouse=True)
def with_origins(world):
    world.restart(ORIGIN, "other.test")
    world.caches = Caches(APEX)


async def live(world, until: Stage | None = None) -> None:
    """Advance until the only rollover reaches the stage `until`, or ends. The parent zone polls CDS."""
    for _ in range(24 * 14):
        keys = world.keys(ORIGIN)
        served = frozenset(keys.apex_records(APEX)[DNSKEY].rdatas)
        of_keys, of_data = (frozenset(key.tag for key in keys.signers(rrtype)) for rrtype in (DNSKEY, SOA))
        answers = {("keys", served, of_keys): DNSSEC_DNSKEY_TTL_S, ("data", NONE, of_data): DAY_S}
        world.caches.learn(world.now_s, answers, ds_answers(world))
        if [each.stage for each in keys.ring.rollovers] == ([] if until is None else [until]):
            return
        await world.renew(HOUR_S)
        if CDS in (records := world.keys(ORIGIN).apex_records(APEX)):
            world.parent.put(*records[CDS].rdatas)
    raise AssertionError(f"it doesn't go on: {keys.ring.rollovers}")


async def test_rollover_is_never_bogus(world):
    status = await world.secure(zone=ORIGIN)
    assert status.signed
    assert "when unsigned answers have expired from caches" in status.next
    await live(world)
    assert (await world.status(ORIGIN)).next.endswith("no action is needed.")
    (message,) = world.worker_key_messages()
    old = world.keys(ORIGIN).signers(SOA)
    await world.roll_over(zone=ORIGIN)
    assert message not in world.worker_key_messages()  # the workers get the new key too
    await live(world, Stage.SUBMIT)
    assert len(world.keys(ORIGIN).signers(SOA)) == 1  # no secondary needs another signature
    await live(world)
    new = world.keys(ORIGIN).signers(SOA)
    assert {key.dnskey for key in new}.isdisjoint(key.dnskey for key in old)
    assert len(world.keys(ORIGIN).published) == 1
    assert len(world.sealed_keys()) == 1


async def test_concurrent_changes_are_not_lost(world):
    await world.secure(zone=ORIGIN)
    world.delay = 0.001
    policy = {"parents": ("192.0.2.1:53",), "ksk_lifetime_s": 99 * DAY_S, "zsk_lifetime_s": 30 * DAY_S}
    changes = [world.secure(PolicyChange(**{name: value}), ORIGIN) for name, value in policy.items()]
    await asyncio.gather(*changes, world.roll_over(zone=ORIGIN))
    assert (world.keys(ORIGIN).ring.policy, len(world.keys(ORIGIN).published)) == (KeyPolicy(**policy), 2)


async def test_unsigning_waits_for_the_parent_and_keeps_the_key(world):
    ds = (await world.secure(zone=ORIGIN)).ds
    await live(world)
    assert (await world.unsecure(ORIGIN)).signed
    assert (await world.secure(zone=ORIGIN)).signed  # this cancels the unsigning
    await live(world)
    await world.unsecure(ORIGIN)
    world.parent.put()
    await world.renew(HOUR_S, 72)
    assert not (await world.status(ORIGIN)).signed
    assert world.worker_key_messages() is None
    assert len(world.server().ask(ORIGIN, "SOA").answer) == 1
    assert (await world.secure(zone=ORIGIN)).ds == ds


async def test_parent_zone_must_delegate_the_origin_and_gets_its_ds(world, tmp_path):
    """Unbound follows the chain from the parent, which has stored signatures, to the origin."""
    world.now_s -= 2 * DAY_S
    await world.create()
    with refused(r"`aspen record set --zone example.com. keys.example.com. NS"):
        await world.secure(zone=ORIGIN)
    await world.change("set keys 300 NS ns1")
    anchor = (await world.secure()).dnskey
    assert (await world.secure(zone=ORIGIN)).warnings == ()
    await world.renew(HOUR_S, 48)
    assert world.published(DS) == {ds_for(world.keys(ORIGIN).ds_keys[0].dnskey, ORIGIN)}
    world.worker_key_messages()
    server = world.server(time.time())
    server.publish('_iroh 30 TXT "relay=https://relay.example./"', KEY)
    async with server.serving() as port:
        with strict_unbound(tmp_path, ZONE, [f"DNSKEY {anchor}"], stub(ZONE, port), stub(ORIGIN, port)) as at:
            for key, rrsets in ((Z32, 1), (encode_key(bytes(32)), 0)):
                assert await resolved(at, f"_iroh.{key}.{ORIGIN}", "TXT") == ("NOERROR", True, rrsets)


async def test_child_zone_must_be_delegated(world):
    await world.create(zone=f"sub.{ORIGIN}")
    with refused(r"`aspen zone create keys.example.com. --ns <server>`, then"):
        await world.secure(zone=ORIGIN)


async def test_a_signed_zone_that_became_an_origin_keeps_its_ds(world):
    world.restart()
    ds = (await world.signed(zone=ORIGIN)).ds
    world.restart(ORIGIN)
    assert not (await world.status(ORIGIN)).signed
    assert (await world.secure(zone=ORIGIN)).ds == ds
    assert not world.is_signed(ORIGIN)


async def test_other_key_policies(world):
    policy = PolicyChange(algorithm=15, single_type_signing=False)
    status = await world.secure(policy, ORIGIN)
    assert {(key.algorithm, key.role) for key in status.keys} == {(15, "ksk"), (15, "zsk")}
    world.worker_key_messages()
    for rrtype, key in zip(("DNSKEY", "SOA"), status.keys, strict=True):
        _, (rrsig,) = world.server().ask(ORIGIN, rrtype).answer
        assert (rrsig.algorithm, rrsig.key_tag) == (15, key.tag)
