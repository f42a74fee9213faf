"""Key rollover for signed pkarr origins: never bogus, and safe against concurrent changes."""

import asyncio
import time

import pytest

from aspen.base.limits import DNSSEC_DNSKEY_TTL_S
from aspen.base.z32 import encode_key
from aspen.dns.dnssec.records import CDS, DNSKEY
from aspen.dns.dnssec.rollover import KeyPolicy, Stage
from aspen.dns.wire.message import DS, SOA
from aspen.dns.wire.name import name_from_text
from aspen.operations.zone_data import PolicyChange
from tests.support.dns.packets import KEY, Z32
from tests.support.dns.rollover_model import NONE, Caches, ds_answers
from tests.support.dns.signed_world import DAY_S, HOUR_S, ZONE, ds_for, refused
from tests.support.dns.validators import resolved, strict_unbound, stub

pytestmark = pytest.mark.both_loops

ORIGIN = "keys.example.com"
APEX = name_from_text(ORIGIN)


@pytest.fixture(autouse=True)
def with_origins(member):
    member.restart(ORIGIN, "other.test")
    member.caches = Caches(APEX)


async def live(member, until: Stage | None = None) -> None:
    """Advance until the only rollover reaches the stage `until`, or ends. The parent zone polls CDS."""
    for _ in range(24 * 14):
        keys = member.keys(ORIGIN)
        served = frozenset(keys.apex_records(APEX)[DNSKEY].rdatas)
        of_keys, of_data = (frozenset(key.tag for key in keys.signers(rrtype)) for rrtype in (DNSKEY, SOA))
        answers = {("keys", served, of_keys): DNSSEC_DNSKEY_TTL_S, ("data", NONE, of_data): DAY_S}
        member.caches.learn(member.now_s, answers, ds_answers(member))
        if [each.stage for each in keys.ring.rollovers] == ([] if until is None else [until]):
            return
        await member.renew(HOUR_S)
        if CDS in (records := member.keys(ORIGIN).apex_records(APEX)):
            member.parent.put(*records[CDS].rdatas)
    raise AssertionError(f"it doesn't go on: {keys.ring.rollovers}")


async def test_rollover_is_never_bogus(member):
    status = await member.secure(zone=ORIGIN)
    assert status.signed
    assert "when unsigned answers have expired from caches" in status.next
    await live(member)
    assert (await member.status(ORIGIN)).next.endswith("no action is needed.")
    (message,) = member.worker_key_messages()
    old = member.keys(ORIGIN).signers(SOA)
    await member.roll_over(zone=ORIGIN)
    assert message not in member.worker_key_messages()  # the workers get the new key too
    await live(member, Stage.SUBMIT)
    assert len(member.keys(ORIGIN).signers(SOA)) == 1  # no secondary needs another signature
    await live(member)
    new = member.keys(ORIGIN).signers(SOA)
    assert {key.dnskey for key in new}.isdisjoint(key.dnskey for key in old)
    assert len(member.keys(ORIGIN).published) == 1
    assert len(member.sealed_keys()) == 1


async def test_concurrent_changes_are_not_lost(member):
    await member.secure(zone=ORIGIN)
    member.delay = 0.001
    policy = {"parents": ("192.0.2.1:53",), "ksk_lifetime_s": 99 * DAY_S, "zsk_lifetime_s": 30 * DAY_S}
    changes = [member.secure(PolicyChange(**{name: value}), ORIGIN) for name, value in policy.items()]
    await asyncio.gather(*changes, member.roll_over(zone=ORIGIN))
    assert (member.keys(ORIGIN).ring.policy, len(member.keys(ORIGIN).published)) == (KeyPolicy(**policy), 2)


async def test_unsigning_waits_for_the_parent_and_keeps_the_key(member):
    ds = (await member.secure(zone=ORIGIN)).ds
    await live(member)
    assert (await member.unsecure(ORIGIN)).signed
    assert (await member.secure(zone=ORIGIN)).signed  # this cancels the unsigning
    await live(member)
    await member.unsecure(ORIGIN)
    member.parent.put()
    await member.renew(HOUR_S, 72)
    assert not (await member.status(ORIGIN)).signed
    assert member.worker_key_messages() is None
    assert len(member.server().ask(ORIGIN, "SOA").answer) == 1
    assert (await member.secure(zone=ORIGIN)).ds == ds


async def test_parent_zone_gets_the_ds_of_the_origin(member, tmp_path):
    """Unbound follows the chain from the parent, which has stored signatures, to the origin."""
    member.now_s -= 2 * DAY_S
    await member.create()
    await member.change("set keys 300 NS ns1")
    anchor = (await member.secure()).dnskey
    assert (await member.secure(zone=ORIGIN)).warnings == ()
    await member.renew(HOUR_S, 48)
    assert member.published(DS) == {ds_for(member.keys(ORIGIN).ds_keys[0].dnskey, ORIGIN)}
    member.worker_key_messages()
    server = member.server(time.time())
    server.publish('_iroh 30 TXT "relay=https://relay.example./"', KEY)
    async with server.serving() as port:
        with strict_unbound(tmp_path, ZONE, [f"DNSKEY {anchor}"], stub(ZONE, port), stub(ORIGIN, port)) as at:
            for key, rrsets in ((Z32, 1), (encode_key(bytes(32)), 0)):
                assert await resolved(at, f"_iroh.{key}.{ORIGIN}", "TXT") == ("NOERROR", True, rrsets)


async def test_child_zone_must_be_delegated(member):
    await member.create(zone=f"sub.{ORIGIN}")
    with refused(r"`aspen zone create keys.example.com. --ns <server>` first"):
        await member.secure(zone=ORIGIN)


async def test_a_signed_zone_that_became_an_origin_keeps_its_ds(member):
    member.restart()
    ds = (await member.signed(zone=ORIGIN)).ds
    member.restart(ORIGIN)
    assert (await member.status(ORIGIN)).ds == ds
    assert (await member.secure(zone=ORIGIN)).ds == ds
    assert member.is_signed(ORIGIN)  # Its secondaries, and members without the origin, need the signatures.


async def test_other_key_policies(member):
    policy = PolicyChange(algorithm=15, single_type_signing=False)
    status = await member.secure(policy, ORIGIN)
    assert {(key.algorithm, key.role) for key in status.keys} == {(15, "ksk"), (15, "zsk")}
    member.worker_key_messages()
    for rrtype, key in zip(("DNSKEY", "SOA"), status.keys, strict=True):
        _, (rrsig,) = member.server().ask(ORIGIN, rrtype).answer
        assert (rrsig.algorithm, rrsig.key_tag) == (15, key.tag)
