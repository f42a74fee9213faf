"""Signed zones stay valid after every kind of change, as verified by third-party tools."""

import asyncio
import random

import dns.message
import dns.rrset
import msgspec
import pytest

from aspen.base import limits
from aspen.dns.dnssec import records as fields
from aspen.dns.dnssec.records import CDNSKEY, CDS, DNSKEY, GENERATED_TYPES, NSEC, NSEC3, RRSIG, type_covered
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import Overloaded, SigningKeyUnusable, ZoneError
from aspen.operations.zone_data import NewZone, RecordSet
from aspen.state.commands import encode_command
from aspen.state.zones import commands
from aspen.state.zones.change import unwrap
from aspen.state.zones.commands import ZoneCreate, ZoneEdit, ZoneResult, ZoneSignedDiff
from tests.support.dns import signed_world
from tests.support.dns.signed_world import (
    APEX,
    COOKIE,
    DAY_S,
    FILE_HEAD,
    PINNED_NOW_S,
    PUBLISHED_S,
    SPREAD_S,
    ZONE,
    IxfrSecondary,
    SignedWorld,
    each_denial,
    hosts,
    refused,
)
from tests.support.real_node import set_limit
from tests.support.tiers import seeds

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

A = 1
NS = 2
SOA = 6
TXT = 16
ZONEMD = 63
DS_DATA = f"1 13 2 {32 * '00'}"
SUB = f"sub.{ZONE}"
NS1 = f"ns1.{ZONE}."


def add(owner: str, last: int = 1) -> commands.RecordUpdate:
    name = name_from_text(f"{owner}.{ZONE}")
    return commands.RecordUpdate(commands.ChangeKind.ADD, name, A, 300, bytes((192, 0, 2, last)))


def update_if_in_use(owner: str) -> commands.ZoneUpdate:
    in_use = commands.Prerequisite(commands.PrerequisiteKind.NAME_IN_USE, name_from_text(f"{owner}.{ZONE}"))
    return commands.ZoneUpdate(APEX, (in_use,), (add("c"),))


def without(records, *rrtypes: int) -> tuple[ZoneRecord, ...]:
    return tuple(record for record in records if record.rrtype not in rrtypes)


async def newly_signed(member, *changes: str) -> set[tuple[bytes, int]]:
    """Apply changes, and return the first label and type of each RRset that got a new signature."""
    before = set(member.served())
    await member.change(*changes)
    new = (each for each in set(member.served()) - before if each.rrtype == RRSIG)
    return {(each.owner[1 : 1 + each.owner[0]], type_covered(each.rdata)) for each in new}


async def trusted(member) -> None:
    """Advance until the DS may be published, and confirm that the parent has it."""
    await member.renew(2 * PUBLISHED_S)
    await member.ds_seen()


# --- changes ----------------------------------------------------------------------------------------


async def test_sign_unsign_and_sign_again_with_the_same_key(member):
    signals = "_signal CDS 0 0 0 00", "_signal CDNSKEY 0 3 0 AA=="  # of another zone (RFC 9615)
    cuts = "sub NS ns.sub", "sub A 192.0.2.9", "ns.sub A 192.0.2.2", "safe NS ns1", f"safe DS {DS_DATA}"
    others = "a.b.c TXT x", "*.w A 192.0.2.1", "@ 3600 NS NS.Example.NET."
    signed = await member.signed(*signals, *cuts, *others)
    member.check()
    # RFC 4035 §2.2, §2.3: neither glue nor empty non-terminals are in the chain, delegations are not signed
    chain = {"": {NS, SOA, DNSKEY}, "_signal.": {CDS, CDNSKEY}, "a.b.c.": {TXT}, "ns1.": {A}}
    chain |= {"safe.": {NS, DS}, "sub.": {NS}, "*.w.": {A}}
    names = [name_from_text(name + ZONE) for name in chain]
    assert list(member.made()) == names
    for name, following, types in zip(names, [*names[1:], APEX], chain.values(), strict=True):
        node = member.made()[name]
        assert set(map(type_covered, node[RRSIG].rdatas)) == {
            NSEC,
            *(types if name == APEX else types - {NS}),
        }
        assert node[NSEC].rdatas == (fields.nsec_rdata(following, types | {RRSIG, NSEC}),)
    (dnskey,) = member.published(DNSKEY)
    assert signed.ds.lower() == f"{signed.key_tag} 13 2 {signed_world.ds_for(dnskey)[4:].hex()}"
    assert "the parent zone can get the DS record from `aspen zone ds example.com.`" in signed.next
    plain = without(member.served(), RRSIG, NSEC, DNSKEY, SOA)
    status = await member.unsecure(force=True)
    assert (status.signed, status.serial) == (False, signed.serial + 1)
    assert without(member.served(), SOA) == plain
    await member.change("set b 60 A 192.0.2.2")
    assert (await member.secure()).ds == signed.ds  # the parent's DS is valid again
    member.check()


async def test_every_change_is_signed_in_the_same_command(member):
    await member.signed("alias CNAME b")
    member.commands.clear()
    done = await member.change("set b 60 A 192.0.2.2")
    assert done.changed == 1  # as for an unsigned zone
    result = await member.submit(update_if_in_use("b"))
    assert (result.status, result.serial) == ("done", done.serial + 1)
    result = await member.submit(update_if_in_use("x"))  # rejected as for an unsigned zone
    assert (result.status, result.rcode) == (commands.ZoneStatus.PREREQUISITE, 3)
    with refused("is an alias") as refusal:
        await member.change("add alias 60 A 192.0.2.2")
    assert (refusal.value.rule, member.serial()) == ("cname-alone", done.serial + 1)
    assert [type(command) for command in member.commands] == [ZoneSignedDiff, ZoneSignedDiff]
    member.check()
    imported = await member.bring_in(FILE_HEAD + "new 300 A 192.0.2.9\nc 300 A 192.0.2.1\n")
    assert (imported.changed, type(member.commands[-1])) == (5, commands.ZoneSign)
    assert member.serial() == imported.serial == 7
    assert not member.node(f"alias.{ZONE}")
    member.check()


async def test_change_signs_only_affected_and_due_records(member):
    await member.signed(*hosts(20))
    # The SOA, the NSEC that points to the new name, and the new name's records.
    fresh = {(b"example", SOA), (b"h9", NSEC), (b"i", A), (b"i", NSEC)}
    assert await newly_signed(member, "set i A 192.0.2.7") == fresh
    start_s = int(member.now_s)
    names = [f"h{number}" for number in range(20)]
    first_s, *_, last_s = sorted(fields.seconds_left(each, start_s) for each in member.published(RRSIG))
    assert limits.DNSSEC_SIGNATURE_S - limits.DNSSEC_SPREAD_S < first_s < last_s <= limits.DNSSEC_SIGNATURE_S
    for later_s, renewed in ((first_s - limits.DNSSEC_RENEW_AHEAD_S, 0), (last_s + 1, 20)):
        member.now_s = start_s + later_s - limits.DNSSEC_REFRESH_S
        fresh = await newly_signed(member, *(f"set {name} TXT {later_s}" for name in names))
        assert [rrtype for _, rrtype in fresh].count(A) == renewed


@pytest.mark.parametrize("seed", seeds(2, large=8))
@each_denial
async def test_incremental_signing_matches_full_signing(seed, member, denial):
    member.denial = denial
    await member.signed()
    rng = random.Random(seed)
    kinds = [[], [], ["60 A 192.0.2.1"], ["300 A 192.0.2.2"], ["NS ns1"], ["NS ns1", f"DS {DS_DATA}"]]
    for _ in range(58):
        changes = []
        for name in rng.sample(signed_world.LABELS, rng.randint(1, 4)):
            records = rng.choice(kinds[:4] if "*" in name else kinds)
            changes += [f"delete {name}", *(f"add {name} {record}" for record in records)]
        await member.change(*changes)
        assert member.made() == member.made(anew=True), changes
    member.check()


@pytest.mark.parametrize("seed", seeds(1, large=4))
@each_denial
async def test_random_changes_give_a_valid_zone_and_exact_diffs(seed, member, denial):
    member.denial = denial
    await member.signed()
    rng = random.Random(seed)
    copy = IxfrSecondary(member)
    for number in range(1, 251):
        if not number % 50:
            await member.renew(5 * DAY_S)
        changes = signed_world.random_changes(rng, ZONE)
        assert (await member.submit(ZoneEdit(APEX, changes))).status == "done"
        copy.follow()
        if not number % 125:
            member.check()


@each_denial
async def test_concurrent_writers_retry(member, denial):
    member.denial = denial
    await member.signed()
    member.delay = 0.001
    writes = [member.submit(ZoneEdit(APEX, (add(f"h{i}", i),)), node=i % 2) for i in range(24)]
    assert {(result.status, result.changed) for result in await asyncio.gather(*writes)} == {("done", 1)}
    assert all(member.node(f"h{i}.{ZONE}") for i in range(24))
    member.check()


@each_denial
async def test_queued_changes_are_batched(member, denial):
    member.denial = denial
    serial = (await member.signed("alias CNAME a")).serial
    member.commands.clear()
    member.delay = 0.001
    edits = [ZoneEdit(APEX, (add(f"h{number}"), add(f"h{number}", 2))) for number in range(30)]
    assert {result.changed for result in await asyncio.gather(*map(member.submit, edits))} == {2}
    assert len(member.commands) == member.serial() - serial == 1
    # An invalid change is rejected without affecting the rest of its batch.
    edits = [ZoneEdit(APEX, (add(name, 3),)) for name in ("h1", "h2", "alias", "h3", "h3")]
    results = await asyncio.gather(*map(member.submit, edits))
    assert [result.status for result in results] == ["done", "done", "rule_broken", "done", "done"]
    member.check()


@pytest.mark.parametrize("conflicts", [0, 1, limits.ZONE_CONFLICT_TRIES])
@each_denial
async def test_zone_changes_during_signing(conflicts, member, denial, monkeypatch):
    """The zone changes before each chunk of signatures, and before `conflicts` attempts to activate them."""
    set_limit(monkeypatch, "ZONE_CONFLICT_RETRY_MS", 0)  # The last conflict leads to a new snapshot.
    member.denial = denial
    await member.create(*hosts(300))
    propose = member.propose
    tries = []

    async def change_and_propose(command):
        if isinstance(command, commands.ZoneSign):
            tries.append(command)
        if len(tries) <= conflicts:
            gone = commands.RecordUpdate(commands.ChangeKind.DELETE_NAME, add(f"h{member.index}").owner)
            member.apply(ZoneEdit(APEX, (gone, add(f"new{member.index % 7}", member.index))))
        return await propose(command)

    member.propose = change_and_propose
    assert (await member.secure()).signed
    assert len(tries) == conflicts + 1
    assert not member.imports()
    await member.change("set last 300 A 192.0.2.1")
    member.check()


async def test_outdated_import_is_not_activated_again(member):
    """Only the transaction can renew the preconditions of a large undo or batch."""
    await member.signed()
    propose = member.propose
    signatures = []

    async def reject_first_activation(command):
        if isinstance(command, commands.ZoneSign):
            signatures.append(command.signatures)
            if len(signatures) == 1:
                return ZoneResult(commands.ZoneStatus.PREREQUISITE, rule="serial")
        return await propose(command)

    member.propose = reject_first_activation
    await member.bring_in(FILE_HEAD)
    first, second = signatures
    assert first != second
    member.check()


def reject_as_conflicts(member, count):
    """Make the next `count` proposals lose against a concurrent change."""
    propose = member.propose
    conflicts = [ZoneResult(commands.ZoneStatus.CONFLICT)] * count

    async def lose_or_propose(command):
        return conflicts.pop() if conflicts else await propose(command)

    member.propose = lose_or_propose


async def test_change_outlasts_many_quick_conflicts(member, monkeypatch):
    await member.signed()
    set_limit(monkeypatch, "ZONE_CONFLICT_BACKOFF_MAX_MS", 0)
    set_limit(monkeypatch, "ZONE_CONFLICT_RETRY_MS", 60_000)
    reject_as_conflicts(member, 10 * limits.ZONE_CONFLICT_TRIES)
    assert (await member.submit(ZoneEdit(APEX, (add("late", 3),)))).status == "done"


async def test_change_gives_up_after_its_deadline(member, monkeypatch):
    await member.signed()
    set_limit(monkeypatch, "ZONE_CONFLICT_BACKOFF_MAX_MS", 0)
    set_limit(monkeypatch, "ZONE_CONFLICT_RETRY_MS", 0)
    reject_as_conflicts(member, limits.ZONE_CONFLICT_TRIES)
    with pytest.raises(Overloaded):
        await member.submit(ZoneEdit(APEX, (add("late", 3),)))


async def test_signer_with_wrong_clock_is_rejected(member):
    await member.signed()
    before = member.served()
    for leader_s in (2 * limits.DNSSEC_SIGNATURE_S, -DAY_S):
        member.leader_s = leader_s
        with refused("check the clocks"):
            await member.change("set a A 192.0.2.2")
    assert member.served() == before


async def test_malformed_signed_diffs_change_nothing(member):
    """The served zone stays valid even if a later version's signer has a bug."""
    await member.signed("a A 192.0.2.1", "b A 192.0.2.1")
    edit = ZoneEdit(APEX, (add("a", 2),))
    before = member.served()
    step = member.signed_step(edit)
    for removed, added, rule in (
        (step.removed, without(step.added, RRSIG), "signature"),
        (without(step.removed, RRSIG), without(step.added, RRSIG), "signature"),
        (without(step.removed, SOA), without(step.added, SOA), "serial"),
        (step.removed + step.removed[:1], step.added, "not-exact"),
        (step.removed, step.added + step.added[:1], "not-exact"),
    ):
        result = member.apply(ZoneSignedDiff(APEX, step.zone_id, step.serial, removed, added))
        assert (result.status, result.rule) == ("rule_broken", rule)
    stale = [(step.zone_id + 1, step.serial), (step.zone_id, step.serial + 1)]
    # The plain edit comes from a node that does not yet know that the zone is signed.
    for command in (edit, *(ZoneSignedDiff(APEX, *each, step.removed, step.added) for each in stale)):
        assert member.apply(command).status is commands.ZoneStatus.CONFLICT
    assert member.served() == before
    assert member.apply(step).status == "done"


@each_denial
async def test_mutated_commands_never_crash_apply(member, denial):
    """A committed command must always apply. If it is invalid, the result says so."""
    member.denial = denial
    await member.signed("a A 192.0.2.1", "b MX 10 a", "sub NS ns1")
    encoded = encode_command(member.signed_step(ZoneEdit(APEX, (add("a", 2), add("new.b", 3)))))
    rng = random.Random(1)
    results = set()
    for _ in range(3_000):
        parts = msgspec.msgpack.decode(encoded)
        records = parts[rng.choice((4, 5))]
        record = rng.choice(records)
        kind = rng.randrange(6)
        if kind == 0:
            records.remove(record)
        elif kind == 1:
            record[1] = rng.choice((0, 1, 2, 6, 46, 47, 48, 41, 255, 65_535, rng.randrange(70_000)))
        elif kind == 2:
            record[2] = rng.choice((0, 1, -1, 300, 2**31, 2**40))
        else:
            field = rng.choice((0, 3))
            data = bytearray(record[field])
            for _ in range(rng.randint(1, 3)):
                at = rng.randrange(len(data) + 1)
                data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
            record[field] = bytes(data)
        txn = member.store.environment.begin(write=True)
        member.machine.begin(txn)
        result = member.machine.apply(txn, member.index + 1, member.time_ms, msgspec.msgpack.encode(parts))
        txn.abort()
        results.add(result.status if isinstance(result, ZoneResult) else repr(result))
    assert results == {"done", "rule_broken"}


async def test_signing_preconditions(member):
    member.restart(f"keys.{ZONE}", "aspen.test")
    with pytest.raises(ZoneError.NotFound):
        await member.secure()
    await member.create()
    with refused(r"also serves keys\.example\.com\."):
        await member.secure()
    await member.change("set keys 300 NS ns1")
    assert (await member.secure()).signed


async def test_failed_signing_leaves_nothing_staged(member):
    names = tuple(RecordSet(f"h{number}", "A", 300, ("192.0.2.1",)) for number in range(200))
    nsec = ZoneRecord(b"\x01z" + APEX, NSEC, 300, APEX + b"\x00\x01\x40")  # as older versions accepted it
    member.create_unchecked(NewZone(ZONE, ("ns.example.",), records=names), nsec)
    with refused("records from another signer"):
        await member.secure()
    assert any(isinstance(command, commands.ZoneChunk) for command in member.commands)
    assert not member.imports()


async def test_rfc8976_zonemd_is_dropped_on_change_or_signing(member):
    digest = "@ 300 ZONEMD 7 1 1 " + "ab" * 48
    await member.signed(digest, zone="signed.test")
    assert ZONEMD not in member.node("signed.test", "signed.test")
    await member.create(digest)
    assert ZONEMD in member.node(ZONE)
    await member.change("set a A 192.0.2.1")
    assert ZONEMD not in member.node(ZONE)
    with refused("would become invalid"):
        await member.change(f"set {digest}")
    assert "ZONEMD record was skipped" in (await member.bring_in(FILE_HEAD + digest)).warnings[0].reason
    assert ZONEMD not in member.node(ZONE)


# --- renewal ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [0, 30])
async def test_renewal_is_automatic_and_increments_the_serial(count, member):
    await member.signed(*hosts(count))
    for _ in range(80):
        serial = member.serial()
        served = member.served()
        await member.renew(DAY_S / 2)
        assert (member.serial() > serial) == (served != member.served())
        left_s = min(fields.seconds_left(each, int(member.now_s)) for each in member.published(RRSIG))
        assert left_s >= limits.DNSSEC_REFRESH_S - DAY_S / 2
    member.check()


async def test_renewal_is_spread_evenly(tmp_path, request, monkeypatch):
    """Also, the journal still has the diffs for a secondary that was offline for three days."""
    set_limit(monkeypatch, "ZONE_CHANGES_BYTES", 4_096)  # enough without signatures
    # The starting time decides which names are renewed on the same day.
    member = SignedWorld(tmp_path / "store", now_s=PINNED_NOW_S)
    request.addfinalizer(member.store.close)
    await member.signed()
    await member.bring_in(FILE_HEAD + "\n".join(hosts(600)))
    renewed = []
    serials = []
    before = set(member.served())
    for _ in range(24):
        serials.append(member.serial())
        await member.renew(DAY_S / 4, 4)
        now = set(member.served())
        renewed.append(len({record.owner for record in now - before if record.rrtype == RRSIG}))
        before = now
    assert sum(renewed) == pytest.approx(2.4 * 600, rel=0.1)
    assert max(renewed) < 1.5 * 600 / 10
    assert member.differences(serials[-3]) is not None
    assert member.differences(serials[0]) is None


async def test_rfc9077_a_new_minimum_reaches_every_nsec(member):
    serial = (await member.signed(*hosts(2))).serial
    await member.change(f"set @ 3600 SOA ns1 hostmaster {serial + 1} 7200 900 777600 60")
    await member.renew()
    assert {record.ttl for record in member.served() if record.rrtype == NSEC} == {60}
    member.check()


# --- keys -------------------------------------------------------------------------------------------


async def test_keys_are_reencrypted_after_secret_rotation(member):
    """Also, signing again replaces a key that cannot be decrypted."""
    ds = (await member.signed()).ds
    (sealed,) = member.sealed_keys()
    member.restart(cookies=["the cookie that follows the first one", COOKIE])
    await member.renew(seal=True)
    # tied to one serial, so it cannot undo a concurrent rollover
    assert isinstance(member.commands[-1], ZoneSignedDiff)
    assert member.sealed_keys() not in ([], [sealed])
    await member.change("set a A 192.0.2.1")
    member.restart()
    with pytest.raises(SigningKeyUnusable, match="another cluster secret"):
        await member.change("set a A 192.0.2.2")
    await member.unsecure(force=True)
    assert (await member.secure()).ds != ds
    await member.change("set a A 192.0.2.2")
    await member.delete()
    assert not member.sealed_keys()


async def test_rfc6781_4_1_3_rollover_timing(member):
    """The chain of trust is intact at every moment.

    The DS at the parent or in a cache matches a key that signs the DNSKEY RRset, and all data that may be
    cached is signed by a key in that RRset.
    """
    member.now_s -= 5 * DAY_S  # see `check`
    old = (await member.signed(*hosts(20))).key_tag

    async def tags(after_s: int = 0) -> tuple[set[int], ...]:
        """Return the tags of the published keys, of the keys that sign them, and of those that sign data."""
        await member.renew(after_s)
        rrsigs = member.published(RRSIG)
        signers = {(fields.rrsig_key_tag(each), type_covered(each) in fields.KEY_TYPES) for each in rrsigs}
        of_keys, of_data = ({tag for tag, is_key in signers if is_key is kind} for kind in (True, False))
        published = {int.from_bytes(signed_world.ds_for(key)[:2]) for key in member.published(DNSKEY)}
        return published, of_keys, of_data

    await trusted(member)
    status = await member.roll_over()
    assert status.key_tag == old  # the parent's DS stays for now
    assert "its DS can replace the old one" in status.next
    with refused("already in progress"):
        await member.roll_over()
    with refused("caches aren't ready for a new DS before"):
        await member.ds_seen()
    at_first = await tags(PUBLISHED_S)
    status = await member.status()
    new = status.key_tag
    (zsk,) = [key.tag for key in status.keys if key.role == "zsk"]
    assert "once the parent zone has the DS record from `aspen zone ds example.com.`" in status.next
    all_three = {old, new, zsk}, {old, new}
    await member.change("set a 60 A 192.0.2.2")
    assert at_first == await tags() == (*all_three, {old, zsk})
    member.check()
    await member.ds_seen()
    assert await tags(limits.DNSSEC_DS_TTL_S + limits.DNSSEC_CLOCK_SKEW_S - 60) == at_first
    await member.renew(60)
    member.check()
    assert await tags() == (*all_three, {new, zsk})
    assert "its signatures have left caches" in (await member.status()).next
    assert await tags(PUBLISHED_S - 60) == (*all_three, {new, zsk})  # no TTL is longer than a DNSKEY's
    assert await tags(60) == ({new}, {new}, {new, zsk})
    assert await tags() == ({new}, {new}, {new})
    assert (await member.status()).key_tag == new
    await member.change("set a 60 A 192.0.2.3")
    member.check()


async def test_cds_and_cdnskey_timing(member):
    """RFC 7344 §4, §5. Neither is published until unsigned data has expired from caches."""

    def asked() -> list[str]:
        return [format_rdata(rrtype, each) for rrtype in (CDS, CDNSKEY) for each in member.published(rrtype)]

    member.now_s -= 5 * DAY_S  # see `check`
    await member.create(*hosts(1, DAY_S))
    await member.change("set h0 60 A 192.0.2.1")
    old = await member.secure()
    await member.renew(DAY_S)  # caches may still have the address with its former TTL
    assert asked() == []
    await member.renew(SPREAD_S)
    assert asked() == [old.ds, old.dnskey]
    member.check()
    await member.ds_seen()
    await member.roll_over()
    assert asked() == [old.ds, old.dnskey]
    await member.renew(PUBLISHED_S)
    new = await member.status()
    assert asked() == [new.ds, new.dnskey] != [old.ds, old.dnskey]
    for rrtype, data in (("CDS", new.ds), ("CDNSKEY", new.dnskey)):
        await member.change(f"set @ 60 {rrtype} {data}")  # it is there already
        await member.change(f"delete @ {rrtype}")
    assert asked() == [new.ds, new.dnskey]


@each_denial
async def test_import_during_rollover(member, monkeypatch, denial):
    member.denial = denial
    monkeypatch.setattr("aspen.zones.draft.staging.ZONE_STAGE_KEEPALIVE_MS", 1)  # simulate a slow import
    member.now_s -= DAY_S  # see `check`
    await member.signed()
    await trusted(member)
    member.delay = 0.002
    propose = member.propose

    async def roll_over_and_propose(command):
        if len(member.imports()) == 2:  # its signatures are being staged, too
            member.propose = propose
            await member.roll_over()
        return await propose(command)

    member.propose = roll_over_and_propose
    await member.bring_in(FILE_HEAD + "\n".join(hosts(400)))
    await member.change("set a 60 A 192.0.2.2")
    assert len(member.published(DNSKEY)) == 3
    member.check()


@each_denial
async def test_keys_of_another_provider_are_published(member, denial):
    """RFC 8901 §2.1.2: each provider signs with its own keys, and publishes those of all."""
    member.denial = denial
    ksk = bytes((1, 1, 3, 13)) + 64 * b"k"
    zsk = bytes((1, 0, 3, 13)) + 64 * b"z"
    adding = [f"add @ DNSKEY {format_rdata(DNSKEY, ksk)} | {format_rdata(DNSKEY, zsk)}"]
    adding += [f"add @ CDS {format_rdata(CDS, signed_world.ds_for(ksk))}"]
    await member.create()
    with refused("`aspen zone secure` first"):
        await member.change(*adding)
    await member.secure()
    (ours,) = member.published(DNSKEY)
    assert (await member.change(*adding)).changed == 3
    assert member.published(DNSKEY) == {ours, ksk, zsk}
    assert signed_world.ds_for(ksk) in member.published(CDS)
    signatures = {each for each in member.published(RRSIG) if type_covered(each) == DNSKEY}
    await member.change("set a 60 A 192.0.2.2")
    assert signatures == {each for each in member.published(RRSIG) if type_covered(each) == DNSKEY}
    # The other provider's keys survive a rollover and an import.
    await trusted(member)
    await member.roll_over()
    assert len(member.published(DNSKEY)) == 5
    await member.bring_in(FILE_HEAD.replace(" 7 ", " 99 "))
    assert member.published(DNSKEY) > {ours, ksk, zsk}
    await member.change(f"delete @ DNSKEY {format_rdata(DNSKEY, ksk)}")
    assert member.published(DNSKEY) & {ksk, zsk} == {zsk}
    await member.change("delete @ DNSKEY", "delete @ CDS")
    assert member.published(DNSKEY) & {ours, ksk, zsk} == {ours}
    member.check()


# --- parent zones -----------------------------------------------------------------------------------


@each_denial
async def test_signed_local_parent_delegates_automatically(member, denial):
    """Creating or deleting a zone changes its parent in the same command. The DS is added later."""
    member.denial = denial
    await member.signed("old.sub A 192.0.2.1")
    before = without(member.served(), SOA, NSEC3, *GENERATED_TYPES)
    await member.create(zone=SUB, servers=("ns1", NS1))
    assert isinstance(unwrap(member.commands[-1]).command.child, ZoneCreate)
    assert set(member.node(SUB)[NS].rdatas) == {name_from_text(f"ns1.{SUB}"), name_from_text(NS1)}
    assert A in member.node(f"ns1.{SUB}")
    member.check()
    await member.secure(zone=SUB)
    await member.renew(PUBLISHED_S)
    status = await member.status(SUB)
    assert status.next.endswith("no action is needed.")
    assert [format_rdata(DS, ds) for ds in member.published(DS)] == [status.ds]
    member.check()
    await member.delete(SUB)
    assert isinstance(unwrap(member.commands[-2]).command, ZoneSignedDiff)  # The last one deletes the note.
    assert without(member.served(), SOA, NSEC3, *GENERATED_TYPES) == before
    member.check()
    await member.bring_in(FILE_HEAD, SUB)
    assert A in member.node(f"ns1.{SUB}")
    await member.delete(SUB)
    assert not member.node(SUB)
    # A zone that has moved to other servers stays delegated.
    await member.create(zone=SUB, servers=(NS1,))
    assert isinstance(unwrap(member.commands[-1]).command.child, ZoneCreate)
    await member.change("set sub 300 NS ns.example.net.")
    await member.delete(SUB)
    assert NS in member.node(SUB)


async def test_zone_is_rejected_if_parent_cannot_delegate(member):
    await member.signed("sub CNAME ns1")
    before = member.served()
    with refused(r"can't delegate the zone: .* is an alias"):
        await member.create(zone=SUB, servers=(NS1,))
    with pytest.raises(ZoneError.Exists):
        await member.create()
    assert member.served() == before


async def test_parent_signed_later_adds_delegations(member):
    for zone in (ZONE, SUB, f"deep.{SUB}"):
        await member.create(zone=zone, servers=(NS1,))
    assert not member.node(SUB)  # an unsigned parent adds no delegation
    await member.secure(zone=SUB)
    assert NS in member.node(f"deep.{SUB}", SUB)
    await member.renew(PUBLISHED_S)
    assert "once you run `aspen zone secure example.com.`" in (await member.status(SUB)).next
    assert (await member.status(SUB)).needs_signed_parent
    await member.secure()
    await member.renew()
    assert not (await member.status(SUB)).needs_signed_parent
    assert set(member.node(SUB)) == {NS, DS}
    member.check()


async def test_delegations_are_batched(member):
    """A zone that cannot be delegated does not prevent delegating the others."""
    names = [f"s{number}.{ZONE}" for number in range(120)]
    await member.create("s7 CNAME ns1")
    for name in names:
        await member.create(zone=name, servers=(NS1,))
    member.commands.clear()
    with refused(r"^s7\.example\.com\. can't be delegated: .* is an alias"):
        await member.secure()
    assert len(member.commands) < 20
    assert [name for name in names if NS not in member.node(name)] == [names[7]]
    await member.change("delete s7 CNAME")
    assert (await member.secure()).signed
    assert NS in member.node(names[7])


async def test_unsigned_parent_with_delegation_gets_the_ds(member):
    """The parent might be a pkarr origin, which uses online signing."""
    await member.create("sub NS ns1")
    await member.signed(zone=SUB)
    await member.renew(PUBLISHED_S)
    assert set(member.node(SUB)) == {NS, DS}
    assert "once you run `aspen zone secure example.com.`" in (await member.status(SUB)).next


async def test_zone_created_while_parent_is_being_signed(member):
    await member.signed()
    member.create_unchecked(NewZone(SUB, (NS1,)))
    assert not member.node(SUB)
    await member.renew()
    assert NS in member.node(SUB)


# --- secondaries ------------------------------------------------------------------------------------


async def transferred(member, query: dns.message.Message, on_message=None) -> list[dns.rrset.RRset]:
    """Return the transferred records. `on_message` is awaited with the number of each message."""
    sent = []

    async def send(message: bytes) -> None:
        sent.append(dns.message.from_wire(message, xfr=True, one_rr_per_rrset=True))
        if on_message:
            await on_message(len(sent))

    await member.server().transfer(query.to_wire(), send)
    return [record for message in sent for record in message.answer]


async def test_transfer_begins_and_ends_with_the_same_serial(member):
    """RFC 5936 §2.2, even if the zone changes and a rollover starts during the transfer."""
    await member.signed(*hosts(500))
    member.configure(transfer_acl=("127.0.0.1",))
    serial = member.serial()

    async def change(number: int) -> None:
        await member.change(f"set h499 300 A 192.0.2.{number + 1}")
        if number == 1:
            await member.roll_over()

    records = await transferred(member, dns.message.make_query(ZONE, "AXFR"), change)
    last = member.node(f"h499.{ZONE}")[A].rdatas[0][3]
    assert member.serial() >= serial + last > serial + 3
    assert [each[0].serial for each in records if each.rdtype == SOA] == [serial, serial]
    assert [each.rdtype for each in records].count(DNSKEY) == 1


async def test_signing_and_unsigning_reach_secondaries(member):
    """The serial increases, so an IXFR from the old serial is not answered as up to date."""

    async def types_since(serial: int) -> set[int]:
        query = dns.message.make_query(ZONE, "IXFR")
        query.authority.append(dns.rrset.from_text(f"{ZONE}.", 0, "IN", "SOA", f". . {serial} 0 0 0 0"))
        return {each.rdtype for each in await transferred(member, query)}

    await member.create(*hosts(500))
    member.configure(transfer_acl=("127.0.0.1",))
    serial = member.serial()
    assert await types_since(serial) == {SOA}
    signed = (await member.secure()).serial
    assert signed > serial
    assert await types_since(serial) >= {DNSKEY, RRSIG, NSEC}
    assert (await member.unsecure(force=True)).serial > signed
    assert await types_since(signed) > {SOA}
