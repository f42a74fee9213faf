"""Signed zones in the state: every way of changing them leaves them valid, as others' programs confirm."""

import asyncio
import random
from collections.abc import AsyncIterator

import msgspec
import pytest
from signed_world import (
    COOKIE,
    PUBLISHED_S,
    SPREAD_S,
    VERIFIERS,
    ZONE,
    SignedWorld,
    check,
    found,
    random_changes,
    verify,
)

from aspen.dns.dnssec.keys import RANDOM_BYTES, Role, StoredKey, ZoneKey, ds_of, key_tag, new_secret
from aspen.dns.dnssec.records import (
    CDNSKEY,
    CDS,
    DNSKEY,
    DS,
    GENERATED_TYPES,
    KEY_TYPES,
    NSEC,
    RRSIG,
    covered,
    seconds_left,
    signing_tag,
)
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.signing import Draft, KeyStore
from aspen.dns.primary.signing_duties import KeySealing
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet, new_zone_records
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import LevelTooLow, SigningKeyUnusable, ZoneError
from aspen.http.zones.routes import checked
from aspen.identity import ClusterSecrets
from aspen.limits import (
    DNSSEC_CLOCKS_S,
    DNSSEC_DS_TTL_S,
    DNSSEC_REFRESH_S,
    DNSSEC_SIGNATURE_S,
)
from aspen.state.commands import encode_command
from aspen.state.level import CLUSTER_SETTING
from aspen.state.settings import SettingPut
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.commands import (
    ChangeKind,
    Prerequisite,
    PrerequisiteKind,
    RecordUpdate,
    ZoneChunk,
    ZoneCreate,
    ZoneEdit,
    ZoneResult,
    ZoneSign,
    ZoneStatus,
    ZoneStep,
    ZoneUpdate,
)
from aspen.tls.certificates import Box

A, NS, SOA = 1, 2, 6
APEX = name_from_text(ZONE)
DAY_S = 86_400


@pytest.fixture
def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    yield world
    world.store.close()


async def signed(world: SignedWorld, *records: str, name: str = ZONE) -> ZoneAuthor:
    """A zone with these records, signed."""
    author = ZoneAuthor(world.proposer, world.zones)
    sets = [
        RecordSet(owner, rrtype, 300, (data,))
        for owner, rrtype, data in (each.split(None, 2) for each in records)
    ]
    await author.create(NewZone(name, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)), *sets)))
    status = await world.security.secure(name_from_text(name))
    assert status.signed
    return author


def add(owner: str, last: int = 1) -> RecordUpdate:
    return RecordUpdate(ChangeKind.ADD, name_from_text(f"{owner}.{ZONE}"), A, 300, bytes((192, 0, 2, last)))


@pytest.mark.parametrize("program", VERIFIERS)
async def test_a_signed_zone_is_valid_for(program, world, tmp_path):
    if not found(program):
        pytest.skip(f"{program} is not installed")
    await signed(
        world,
        *("a.b A 192.0.2.1", "*.w TXT wild", "sub NS ns.sub", "ns.sub A 192.0.2.2", "alias CNAME a.b"),
        "_signal CDS 0 0 0 00",  # of another zone (RFC 9615)
        "_signal CDNSKEY 0 3 0 AA==",
    )
    verify(program, ZONE, world.served(ZONE), tmp_path, world.now_s)


async def test_each_way_of_changing_a_zone_signs_in_the_same_command(world, tmp_path):
    author = await signed(world, "a A 192.0.2.1")
    before = len(world.commands)
    done = await author.change(APEX, [RecordChange("set", "b", "A", ("192.0.2.2",), 60)])
    assert done.changed == 1  # as for an unsigned zone
    update = ZoneUpdate(
        APEX, (Prerequisite(PrerequisiteKind.NAME_IN_USE, name_from_text("b." + ZONE)),), (add("c"),)
    )
    result = await world.proposer.propose(update)
    assert isinstance(result, ZoneResult)
    assert (result.status, result.serial) == (ZoneStatus.DONE, done.serial + 1)
    assert [type(command) for command in world.commands[before:]] == [ZoneStep, ZoneStep]
    check(world, tmp_path)

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"
        yield b"new 300 A 192.0.2.9\nc 300 A 192.0.2.1\n"

    imported = await author.bring_in(APEX, master_file())
    assert imported.changed == 5
    assert type(world.commands[-1]) is ZoneSign
    assert world.zone(ZONE).serial == imported.serial == 7
    assert world.zone(ZONE).node(name_from_text("a." + ZONE)) is None
    check(world, tmp_path)


async def test_a_refusal_is_that_of_an_unsigned_zone(world):
    author = await signed(world, "a CNAME b")
    serial = world.zone(ZONE).serial
    with pytest.raises(ZoneError.RuleBroken, match="is an alias") as refused:
        await author.change(APEX, [RecordChange("add", "a", "A", ("192.0.2.2",), 60)])
    assert refused.value.rule == "cname-alone"
    update = ZoneUpdate(
        APEX, (Prerequisite(PrerequisiteKind.NAME_IN_USE, name_from_text("x." + ZONE)),), (add("c"),)
    )
    result = await world.proposer.propose(update)
    assert isinstance(result, ZoneResult)
    assert (result.status, result.rcode) == (ZoneStatus.PREREQUISITE, 3)
    assert world.zone(ZONE).serial == serial


@pytest.mark.parametrize("seed", range(4))
async def test_random_changes_leave_a_valid_zone_and_exact_differences(seed, world, tmp_path):
    rng = random.Random(seed)
    await signed(world)
    copy = set(world.served(ZONE))
    for number in range(250):
        serial = world.zone(ZONE).serial
        if number % 50 == 49:
            world.now_s += 5 * DAY_S
            await world.renew()
        result = await world.proposer.propose(ZoneEdit(APEX, random_changes(rng, ZONE)))
        assert isinstance(result, ZoneResult)
        assert result.status is ZoneStatus.DONE, result
        # What a secondary does with an IXFR (RFC 1995 §4), where nothing may be removed that isn't there.
        for step in world.zone(ZONE).differences(serial) or ():
            assert copy >= set(step.removed)
            copy -= set(step.removed)
            assert copy.isdisjoint(step.added)
            copy |= set(step.added)
        assert copy == set(world.served(ZONE))
        if number % 125 == 124:
            check(world, tmp_path)


async def test_writers_on_several_nodes_try_again(world, tmp_path):
    await signed(world)
    other = type(world.proposer)(world, world.store, world.drafts)  # another node's
    edits = [ZoneEdit(APEX, (add(f"h{number}", number),)) for number in range(24)]
    world.delay = 0.001
    results = await asyncio.gather(
        *((world.proposer, other)[number % 2].propose(edit) for number, edit in enumerate(edits))
    )
    assert {result.status for result in results if isinstance(result, ZoneResult)} == {ZoneStatus.DONE}
    assert {result.changed for result in results if isinstance(result, ZoneResult)} == {1}
    assert all(world.zone(ZONE).node(edit.changes[0].owner) for edit in edits)
    check(world, tmp_path)


async def test_changes_that_wait_go_out_together(world, tmp_path):
    await signed(world, "alias CNAME a")
    serial, before = world.zone(ZONE).serial, len(world.commands)
    edits = [ZoneEdit(APEX, (add(f"h{number}"), add(f"h{number}", 2))) for number in range(30)]
    world.delay = 0.001
    results = await asyncio.gather(*map(world.proposer.propose, edits))
    assert {(type(result), getattr(result, "changed", 0)) for result in results} == {(ZoneResult, 2)}
    assert len(world.commands) - before == world.zone(ZONE).serial - serial == 1
    # One that breaks a rule is told so, and doesn't hold up the rest.
    edits = [ZoneEdit(APEX, (add(name, 3),)) for name in ("h1", "h2", "alias", "h3", "h3")]
    results = await asyncio.gather(*map(world.proposer.propose, edits))
    statuses = [getattr(result, "status", None) for result in results]
    assert statuses == [
        ZoneStatus.DONE,
        ZoneStatus.DONE,
        ZoneStatus.REFUSED,
        ZoneStatus.DONE,
        ZoneStatus.DONE,
    ]
    check(world, tmp_path)


async def test_a_zone_that_changes_while_it_is_being_signed(world, tmp_path):
    author = ZoneAuthor(world.proposer, world.zones)
    records = tuple(RecordSet(f"h{number}", "A", 300, ("192.0.2.1",)) for number in range(300))
    await author.create(
        NewZone(ZONE, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)), *records))
    )
    world.delay = 0.001
    signing = asyncio.ensure_future(world.security.secure(APEX))
    number = 0
    while not signing.done():
        number += 1
        await author.change(
            APEX, [RecordChange("set", f"new{number % 7}", "A", (f"192.0.2.{number % 200}",), 300)]
        )
        await author.change(APEX, [RecordChange("delete", f"h{number % 300}", "A")])
        await asyncio.sleep(0.003)
    assert (await signing).signed
    assert number > 3
    await author.change(APEX, [RecordChange("set", "last", "A", ("192.0.2.1",), 300)])
    check(world, tmp_path)


@pytest.mark.parametrize("hosts", [0, 30])
async def test_signatures_renew_by_themselves_and_the_serial_moves(hosts, world, tmp_path):
    await signed(world, *(f"h{number} A 192.0.2.1" for number in range(hosts)))
    for _ in range(80):
        world.now_s += DAY_S / 2
        serial, served = world.zone(ZONE).serial, world.served(ZONE)
        await world.renew()
        moved = world.zone(ZONE).serial - serial
        assert (moved > 0) == (served != world.served(ZONE))
        left = min(
            seconds_left(each.rdata, int(world.now_s)) for each in world.served(ZONE) if each.rrtype == RRSIG
        )
        assert left >= DNSSEC_REFRESH_S - DAY_S / 2
    check(world, tmp_path)


async def test_the_work_of_renewal_is_the_same_every_day(world, monkeypatch):
    """And a secondary that was away for three days receives only what has changed."""
    hosts = 600
    monkeypatch.setattr("aspen.state.zones.tables.ZONE_CHANGES_BYTES", 4_096)  # enough without signatures
    await signed(world)

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"
        yield b"".join(b"h%d 300 A 192.0.2.1\n" % number for number in range(hosts))

    await ZoneAuthor(world.proposer, world.zones).bring_in(APEX, master_file())
    renewed, serials = [], []
    for _ in range(24):
        serials.append(world.zone(ZONE).serial)
        before = {record for record in world.served(ZONE) if record.rrtype == RRSIG}
        for _ in range(4):
            world.now_s += DAY_S / 4
            await world.renew()
        now = {record for record in world.served(ZONE) if record.rrtype == RRSIG}
        renewed.append(len({record.owner for record in now - before}))
    assert sum(renewed) == pytest.approx(2.4 * hosts, rel=0.1)
    assert max(renewed) < 1.5 * hosts / 10
    assert world.zone(ZONE).differences(serials[-3]) is not None
    assert world.zone(ZONE).differences(serials[0]) is None


async def test_a_new_minimum_reaches_every_nsec(world, tmp_path):
    """RFC 9077: the TTL of an NSEC is that of a negative answer."""
    author = await signed(world, "a A 192.0.2.1", "b A 192.0.2.1")
    soa = f"ns1 hostmaster {world.zone(ZONE).serial + 1} 7200 900 777600 60"
    await author.change(APEX, [RecordChange("set", "@", "SOA", (soa,), 3600)])
    await world.renew()
    assert {record.ttl for record in world.served(ZONE) if record.rrtype == NSEC} == {60}
    check(world, tmp_path)


async def test_a_signer_with_a_wrong_clock_is_refused(world):
    author = await signed(world)
    before = world.served(ZONE)
    for leader_s in (2 * DNSSEC_SIGNATURE_S, -DAY_S):
        world.leader_s = leader_s
        with pytest.raises(ZoneError.RuleBroken, match="the clock of the node that signed"):
            await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    assert world.served(ZONE) == before


async def test_keys_are_sealed_and_sealed_anew(world):
    author = await signed(world)
    name = SIGNING_KEY.format(world.zone(ZONE).zone_id)
    sealed, before = world.settings.get(name), world.drafts.keys
    assert sealed is not None
    cookies = ClusterSecrets.of(["the cookie that follows the first one", COOKIE])
    world.drafts.keys = KeyStore(world.settings, Box(cookies))
    await KeySealing(world.proposer, world.zones, world.drafts).run(0, 0)
    assert isinstance(world.commands[-1], ZoneStep)  # of one serial: no exchange of the key is undone
    assert world.settings.get(name) not in (None, sealed)
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.1",), 60)])
    world.drafts.keys = before
    with pytest.raises(SigningKeyUnusable, match="another cluster secret"):
        await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    await author.delete(APEX)
    assert world.settings.get(name) is None


async def test_signing_anew_replaces_a_key_that_nobody_can_open(
    world,
):
    author = await signed(world)
    before = (await world.security.status(APEX)).ds
    world.drafts.keys = KeyStore(world.settings, Box(ClusterSecrets.of(["all that is left is this cookie"])))
    with pytest.raises(SigningKeyUnusable):
        await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    await world.security.unsecure(APEX, force=True)
    assert (await world.security.secure(APEX)).ds != before
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])


async def secured(world: SignedWorld) -> None:
    """Let time pass until the parent can have the zone's DS, and has it."""
    world.now_s += 2 * PUBLISHED_S
    await world.renew()
    await world.security.ds_seen(APEX)


async def test_a_key_is_exchanged_without_a_bogus_moment(world, tmp_path):
    """RFC 6781 §4.1.3. At each moment, the DS that the parent has (or a cache still has) leads to a key that
    signs the DNSKEY RRset; and what caches may hold was signed by a key of it."""
    world.now_s -= 5 * DAY_S  # see `check`
    author = await signed(world, *(f"h{number} A 192.0.2.1" for number in range(20)))
    old = (await world.security.status(APEX)).key_tag

    def tags() -> tuple[set[int], set[int], set[int]]:
        """Of the keys there are, of those that sign them, of those that sign everything else."""
        records = world.served(ZONE)
        rrsigs = [record.rdata for record in records if record.rrtype == RRSIG]
        return (
            {key_tag(record.rdata) for record in records if record.rrtype == DNSKEY},
            {signing_tag(rrsig) for rrsig in rrsigs if covered(rrsig) in KEY_TYPES},
            {signing_tag(rrsig) for rrsig in rrsigs if covered(rrsig) not in KEY_TYPES},
        )

    await secured(world)
    status = await world.security.roll_over(APEX)
    assert status.key_tag == old  # the parent's DS stays for now
    assert "its DS can replace the old one" in status.next
    with pytest.raises(ZoneError.RuleBroken, match="being exchanged already"):
        await world.security.roll_over(APEX)
    with pytest.raises(ZoneError.RuleBroken, match="caches aren't ready for a new DS before"):
        await world.security.ds_seen(APEX)
    world.now_s += PUBLISHED_S
    await world.renew()
    status = await world.security.status(APEX)
    new = status.key_tag
    (zsk,) = [key.tag for key in status.keys if key.role == "zsk"]
    assert "once the parent zone has the DS record of `aspen zone ds example.com.`" in status.next
    assert tags() == ({old, new, zsk}, {old, new}, {old, zsk})
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    assert tags() == ({old, new, zsk}, {old, new}, {old, zsk})
    check(world, tmp_path)
    await world.security.ds_seen(APEX)
    world.now_s += DNSSEC_DS_TTL_S + DNSSEC_CLOCKS_S - 60
    await world.renew()
    assert tags() == ({old, new, zsk}, {old, new}, {old, zsk})
    world.now_s += 60
    await world.renew()
    check(world, tmp_path)
    await world.renew()
    assert tags() == ({old, new, zsk}, {old, new}, {new, zsk})
    assert "no cache has signatures of the old key" in (await world.security.status(APEX)).next
    world.now_s += PUBLISHED_S - 60  # the longest TTL is that of a DNSKEY, too
    await world.renew()
    assert tags() == ({old, new, zsk}, {old, new}, {new, zsk})
    world.now_s += 60
    await world.renew()
    assert tags() == ({new}, {new}, {new, zsk})
    await world.renew()
    assert tags() == ({new}, {new}, {new})
    assert (await world.security.status(APEX)).key_tag == new
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.3",), 60)])
    check(world, tmp_path)


async def test_cds_and_cdnskey_ask_the_parent_at_the_right_moments(world, tmp_path):
    """RFC 7344 §4, §5; none before caches have lost what wasn't signed."""
    world.now_s -= 5 * DAY_S  # see `check`

    def asked() -> tuple[set[str], set[str]]:
        apex = world.zone(ZONE).made(APEX)
        cds, cdnskey = (apex.get(rrtype, RRset(0, ())).rdatas for rrtype in (CDS, CDNSKEY))
        return {format_rdata(CDS, rdata) for rdata in cds}, {format_rdata(DNSKEY, rdata) for rdata in cdnskey}

    author = ZoneAuthor(world.proposer, world.zones)
    lately = RecordSet("ns1", "A", DAY_S, ("192.0.2.53",))
    await author.create(NewZone(ZONE, ("ns1",), records=(lately,)))
    await author.change(APEX, [RecordChange("set", "ns1", "A", ("192.0.2.53",), 60)])
    await world.security.secure(APEX)
    world.now_s += DAY_S  # as long as caches may have the address with its former TTL
    await world.renew()
    assert asked() == (set(), set())
    world.now_s += SPREAD_S
    await world.renew()
    status = await world.security.status(APEX)
    assert asked() == ({status.ds}, {status.dnskey})
    check(world, tmp_path)
    await world.security.ds_seen(APEX)
    await world.security.roll_over(APEX)
    assert asked() == ({status.ds}, {status.dnskey})
    world.now_s += PUBLISHED_S
    await world.renew()
    new = await world.security.status(APEX)
    assert asked() == ({new.ds}, {new.dnskey})
    assert new.ds != status.ds
    for rrtype, data in (("CDS", new.ds), ("CDNSKEY", new.dnskey)):
        await author.change(APEX, [RecordChange("set", "@", rrtype, (data,), 60)])  # it is there already
        await author.change(APEX, [RecordChange("delete", "@", rrtype)])
    assert asked() == ({new.ds}, {new.dnskey})


async def test_an_import_while_the_key_is_being_exchanged(world, tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.ZONE_STAGE_KEEP_MS", 1)  # as if it took long
    world.now_s -= DAY_S  # see `check`
    author = await signed(world)
    await secured(world)
    world.delay = 0.002

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"
        yield b"".join(b"h%d 300 A 192.0.2.1\n" % number for number in range(400))

    importing = asyncio.ensure_future(author.bring_in(APEX, master_file()))
    while len(world.zones.imports(APEX)) < 2:  # noqa: ASYNC110  until its signatures are being staged, too
        await asyncio.sleep(0.001)
    await world.security.roll_over(APEX)
    assert not importing.done()
    await importing
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    assert len([record for record in world.served(ZONE) if record.rrtype == DNSKEY]) == 3
    check(world, tmp_path)


async def test_a_key_of_one_s_own(world, tmp_path):
    author = ZoneAuthor(world.proposer, world.zones)
    await author.create(NewZone(ZONE, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)),)))
    key = StoredKey(new_secret(bytes(RANDOM_BYTES)))
    await world.security.stored_keys.bring_in(APEX, [key])
    assert (await world.security.secure(APEX)).key_tag == ZoneKey(key).tag
    with pytest.raises(ZoneError.RuleBroken, match="signs the zone already"):
        await world.security.stored_keys.bring_in(APEX, [key])
    check(world, tmp_path)


async def test_a_zone_that_can_t_be_signed_holds_up_no_other(world):
    await signed(world)
    await signed(world, name="example.net")
    world.apply(SettingPut(SIGNING_KEY.format(world.zone(ZONE).zone_id), b"not a key"))
    before = world.served("example.net")
    world.now_s += 12 * DAY_S
    await world.renew()
    assert world.renewal.failed == 1
    assert world.served("example.net") != before


async def test_no_command_whatever_stops_a_member(world):
    """What is committed must be applied, and what is wrong with it told."""
    await signed(world, "a A 192.0.2.1", "b MX 10 a", "sub NS ns1")
    draft = world.drafts.update(ZoneEdit(APEX, (add("a", 2), add("new.b", 3))))
    assert isinstance(draft, Draft)
    rng = random.Random(1)
    results: set[str] = set()
    encoded = encode_command(draft.command)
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
        results.add(world.try_out(msgspec.msgpack.encode(parts)))
    assert results == {"done", "rule_broken"}


async def test_switching_off(world, tmp_path):
    author = await signed(world, "a A 192.0.2.1")
    plain = [record for record in world.served(ZONE) if record.rrtype not in (RRSIG, NSEC, DNSKEY, SOA)]
    ds = (await world.security.status(APEX)).ds
    serial = world.zone(ZONE).serial
    status = await world.security.unsecure(APEX, force=True)
    assert (status.signed, status.serial) == (False, serial + 1)
    assert [record for record in world.served(ZONE) if record.rrtype != SOA] == plain
    await author.change(APEX, [RecordChange("set", "b", "A", ("192.0.2.2",), 60)])
    assert (await world.security.secure(APEX)).ds == ds  # the parent's DS holds again
    check(world, tmp_path)


async def test_what_the_parent_needs(world):
    await signed(world)
    status = await world.security.status(APEX)
    (dnskey,) = (record.rdata for record in world.served(ZONE) if record.rrtype == DNSKEY)
    tag, algorithm, digest_type, digest = status.ds.split(None, 3)
    assert ds_of(APEX, dnskey)[4:].hex() == digest.replace(" ", "").lower()
    assert (int(tag), algorithm, digest_type) == (status.key_tag, "13", "2")
    assert "the parent zone can get the DS record of `aspen zone ds example.com.`" in status.next


async def test_a_signed_parent_here_delegates_by_itself(world, tmp_path):
    """Creating and deleting a zone changes its parent in the same command; its DS follows."""
    author = await signed(world, "old.sub A 192.0.2.1")
    sub, before = name_from_text("sub." + ZONE), world.served(ZONE)

    async def created(*servers: str) -> None:
        glue = (RecordSet("ns1", "A", 300, ("192.0.2.53",)),)
        await author.create(NewZone("sub." + ZONE, servers, records=glue))
        step = world.commands[-1]
        assert isinstance(step, ZoneStep)
        assert isinstance(step.child, ZoneCreate)

    await created("ns1", f"ns1.{ZONE}.")
    parent = world.zone(ZONE)
    servers = {name_from_text(f"ns1.sub.{ZONE}"), name_from_text(f"ns1.{ZONE}")}
    assert set((parent.node(sub) or {})[NS].rdatas) == servers
    assert A in (parent.node(name_from_text(f"ns1.sub.{ZONE}")) or {})
    check(world, tmp_path)
    await world.security.secure(sub)
    world.now_s += PUBLISHED_S
    await world.renew()
    status = await world.security.status(sub)
    assert status.next.endswith("nothing is left to do.")
    (ds,) = (world.zone(ZONE).node(sub) or {})[DS].rdatas
    assert format_rdata(DS, ds) == status.ds
    check(world, tmp_path)
    await author.delete(sub)
    assert isinstance(world.commands[-1], ZoneStep)
    types = {SOA, *GENERATED_TYPES}
    assert [each for each in world.served(ZONE) if each.rrtype not in types] == [
        each for each in before if each.rrtype not in types
    ]
    check(world, tmp_path)

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"

    await author.bring_in(sub, master_file())
    assert A in (world.zone(ZONE).node(name_from_text(f"ns1.sub.{ZONE}")) or {})
    await author.delete(sub)
    assert not world.zone(ZONE).node(sub)
    # A zone that has moved to other servers stays delegated.
    await created(f"ns1.{ZONE}.")
    await author.change(APEX, [RecordChange("set", "sub", "NS", ("ns.example.net.",), 300)])
    await author.delete(sub)
    assert NS in (world.zone(ZONE).node(sub) or {})


async def test_a_parent_that_can_t_delegate_a_zone_refuses_it(world):
    author = await signed(world, "sub CNAME ns1")
    before = world.served(ZONE)
    with pytest.raises(ZoneError.RuleBroken, match=r"can't delegate the zone: .* is an alias"):
        await author.create(NewZone("sub." + ZONE, (f"ns1.{ZONE}.",)))
    with pytest.raises(ZoneError.Exists):
        await author.create(NewZone(ZONE, ("ns1",)))
    assert world.served(ZONE) == before


async def test_a_parent_that_is_signed_later(world, tmp_path):
    author, sub = ZoneAuthor(world.proposer, world.zones), name_from_text("sub." + ZONE)
    await author.create(NewZone(ZONE, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)),)))
    for name in ("sub." + ZONE, "deep.sub." + ZONE):
        await author.create(NewZone(name, (f"ns1.{ZONE}.",)))
    assert world.zone(ZONE).node(sub) is None  # as ever
    await world.security.secure(sub)
    assert NS in (world.zone("sub." + ZONE).node(name_from_text("deep.sub." + ZONE)) or {})
    world.now_s += PUBLISHED_S
    await world.renew()
    assert "once you run `aspen zone secure example.com.`" in (await world.security.status(sub)).next
    await world.security.secure(APEX)
    await world.renew()
    assert {NS, DS} == set(world.zone(ZONE).node(sub) or {})
    check(world, tmp_path)


async def test_a_parent_delegates_many_zones_by_few_commands(world):
    """One that it can't delegate doesn't keep it from delegating the others."""
    author, names = ZoneAuthor(world.proposer, world.zones), [f"s{number}.{ZONE}" for number in range(120)]
    alias = RecordSet("s7", "CNAME", 300, ("ns1",))
    await author.create(NewZone(ZONE, ("ns1",), records=(alias,)))
    for name in names:
        await author.create(NewZone(name, (f"ns1.{ZONE}.",)))
    world.commands.clear()
    with pytest.raises(ZoneError.RuleBroken, match=r"^s7\.example\.com\. can't be delegated: .* is an alias"):
        await world.security.secure(APEX)
    assert len(world.commands) < 20
    delegated = {name for name in names if NS in (world.zone(ZONE).node(name_from_text(name)) or {})}
    assert set(names) - delegated == {names[7]}
    await author.change(APEX, [RecordChange("delete", "s7", "CNAME")])
    assert (await world.security.secure(APEX)).signed
    assert NS in (world.zone(ZONE).node(name_from_text(names[7])) or {})


async def test_an_unsigned_parent_that_delegates_a_zone_gets_its_ds(world):
    """It may be an origin, which is signed while answering."""
    author, sub = ZoneAuthor(world.proposer, world.zones), name_from_text("sub." + ZONE)
    await author.create(NewZone(ZONE, ("ns1",), records=(RecordSet("sub", "NS", 300, ("ns1",)),)))
    await signed(world, name="sub." + ZONE)
    world.now_s += PUBLISHED_S
    await world.renew()
    assert set(world.zone(ZONE).node(sub) or {}) == {NS, DS}
    assert "once you run `aspen zone secure example.com.`" in (await world.security.status(sub)).next


async def test_a_zone_that_is_created_while_its_parent_is_being_signed(world):
    await signed(world)
    sub = name_from_text("sub." + ZONE)
    new = NewZone("sub." + ZONE, (f"ns1.{ZONE}.",))
    world.apply(ZoneCreate(sub, ZoneSettings(), tuple(new_zone_records(new, sub, 1))))
    assert world.zone(ZONE).node(sub) is None
    await world.renew()
    assert NS in (world.zone(ZONE).node(sub) or {})


async def test_what_can_t_be_signed(tmp_path, monkeypatch):
    world = SignedWorld(tmp_path / "store", [name_from_text("keys." + ZONE), name_from_text("aspen.test")])
    author = ZoneAuthor(world.proposer, world.zones)
    with pytest.raises(ZoneError.NotFound):
        await world.security.secure(APEX)
    await author.create(NewZone(ZONE, ("ns1",)))
    with pytest.raises(ZoneError.RuleBroken, match=r"keys\.example\.com\. is answered here, too"):
        await world.security.secure(APEX)
    await author.change(APEX, [RecordChange("set", "keys", "NS", ("ns1",), 300)])
    world.apply(SettingPut(CLUSTER_SETTING, b"2"))
    monkeypatch.setattr("aspen.limits.CLUSTER_LEVEL_RISE_MS", 10)
    monkeypatch.setattr("aspen.limits.CLUSTER_LEVEL_WAIT_MS", 20)
    with pytest.raises(LevelTooLow, match="upgrade all first"):
        await world.security.secure(APEX)
    assert (await world.security.status(APEX)).signed is False
    signing = asyncio.ensure_future(world.security.secure(APEX))
    await asyncio.sleep(0)
    world.apply(SettingPut(CLUSTER_SETTING, b"3"))  # as in a new cluster
    assert (await signing).signed
    world.store.close()


async def test_ill_formed_steps_change_nothing(world):
    """Whatever a later version's signer does wrong, what is served stays valid."""
    await signed(world, "a A 192.0.2.1", "b A 192.0.2.1")
    draft = world.drafts.update(ZoneEdit(APEX, (add("a", 2),)))
    assert not isinstance(draft, ZoneResult)
    assert draft is not None
    step = draft.command
    before = world.served(ZONE)

    def without(records: tuple[ZoneRecord, ...], rrtype: int) -> tuple[ZoneRecord, ...]:
        return tuple(record for record in records if record.rrtype != rrtype)

    for removed, added, rule in (
        (step.removed, without(step.added, RRSIG), "signature"),
        (without(step.removed, RRSIG), without(step.added, RRSIG), "signature"),
        (without(step.removed, SOA), without(step.added, SOA), "serial"),
        (step.removed + step.removed[:1], step.added, "not-exact"),
        (step.removed, step.added + step.added[:1], "not-exact"),
    ):
        result = world.apply(ZoneStep(APEX, step.zone_id, step.serial, removed, added))
        assert isinstance(result, ZoneResult)
        assert (result.status, result.rule) == (ZoneStatus.REFUSED, rule)
    for zone_id, serial in ((step.zone_id + 1, step.serial), (step.zone_id, step.serial + 1)):
        result = world.apply(ZoneStep(APEX, zone_id, serial, step.removed, step.added))
        assert isinstance(result, ZoneResult)
        assert result.status is ZoneStatus.CONFLICT
    result = world.apply(
        ZoneEdit(APEX, (add("a", 2),))
    )  # by a node that doesn't know yet that the zone is signed
    assert isinstance(result, ZoneResult)
    assert result.status is ZoneStatus.CONFLICT
    assert world.served(ZONE) == before
    result = world.apply(step)
    assert isinstance(result, ZoneResult)
    assert result.status is ZoneStatus.DONE


async def test_keys_of_another_provider_stand_next_to_ours(world, tmp_path):
    """RFC 8901 §2.1.2: each provider signs with its own keys, and publishes those of all."""
    ksk = ZoneKey(StoredKey(bytes(31) + b"k", role=Role.KSK))
    zsk = ZoneKey(StoredKey(bytes(31) + b"z", role=Role.ZSK))
    shown = tuple(format_rdata(DNSKEY, key.dnskey) for key in (ksk, zsk))
    ds = format_rdata(CDS, ds_of(APEX, ksk.dnskey))

    def published(rrtype: int) -> set[bytes]:
        return {record.rdata for record in world.served(ZONE) if record.rrtype == rrtype}

    author = ZoneAuthor(world.proposer, world.zones)
    await author.create(NewZone(ZONE, ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)),)))
    adding = [RecordChange("add", "@", "DNSKEY", shown), RecordChange("add", "@", "CDS", (ds,))]
    with pytest.raises(ZoneError.RuleBroken, match="`aspen zone secure` first"):
        await author.change(APEX, adding)
    await world.security.secure(APEX)
    (ours,) = published(DNSKEY)
    assert (await author.change(APEX, adding)).changed == 3
    theirs = {ksk.dnskey, zsk.dnskey}
    assert published(DNSKEY) == {ours, *theirs}
    assert ds_of(APEX, ksk.dnskey) in published(CDS)
    signatures = {each for each in published(RRSIG) if covered(each) == DNSKEY}
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    assert signatures == {each for each in published(RRSIG) if covered(each) == DNSKEY}

    # They outlast a rollover of ours and an import.
    await secured(world)
    await world.security.roll_over(APEX)
    assert len(published(DNSKEY)) == 5

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 hostmaster 99 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"

    await author.bring_in(APEX, master_file())
    assert published(DNSKEY) > {ours, *theirs}
    await author.change(APEX, [RecordChange("delete", "@", "DNSKEY", (shown[0],))])
    assert theirs & published(DNSKEY) == {zsk.dnskey}
    await author.change(APEX, [RecordChange("delete", "@", each) for each in ("DNSKEY", "CDS")])  # ours stay
    assert ours in published(DNSKEY)
    assert not theirs & published(DNSKEY)
    check(world, tmp_path)


async def test_rfc8976_the_digest_of_a_zone_that_is_changed_or_signed_here_goes(world):
    def has_digest(zone: str) -> bool:
        return ZONEMD in world.zones.existing(name_from_text(zone)).node(name_from_text(zone))

    digest = RecordSet("@", "ZONEMD", 300, ("1 1 1 " + "ab" * 48,))
    author = ZoneAuthor(world.proposer, world.zones)
    for zone in ("edited.test.", "signed.test."):
        await author.create(NewZone(zone, ("ns.example.",), records=(digest,)))
        assert has_digest(zone)
    await author.change(name_from_text("edited.test."), [RecordChange("set", "a", "A", ("192.0.2.1",), 60)])
    await world.security.secure(name_from_text("signed.test."))
    assert not has_digest("edited.test.")
    assert not has_digest("signed.test.")
    again = RecordChange("set", "@", "ZONEMD", digest.data, 300)
    with pytest.raises(ZoneError.RuleBroken, match="would soon be wrong"):
        await author.change(name_from_text("edited.test."), [again])

    async def master_file() -> AsyncIterator[bytes]:
        yield b"@ 300 SOA ns1 h 7 3600 600 86400 300\n@ 300 NS ns.example.\n@ ZONEMD 7 1 1 " + b"ab" * 48

    done = await author.bring_in(name_from_text("edited.test."), master_file())
    assert "the digest was left out" in done.warnings[0].reason
    assert not has_digest("edited.test.")


async def test_signing_that_fails_leaves_nothing_staged(world):
    names = tuple(RecordSet(f"h{number}", "A", 300, ("192.0.2.1",)) for number in range(200))
    records = new_zone_records(NewZone(ZONE, ("ns.example.",), records=names), APEX, 1)
    nsec = ZoneRecord(b"\x01z" + APEX, 47, 300, APEX + b"\x00\x01\x40")  # as older versions accepted it
    world.apply(ZoneCreate(APEX, ZoneSettings(), (*records, nsec)))
    with pytest.raises(ZoneError.RuleBroken, match="records of another signer"):
        await world.security.secure(APEX)
    assert any(isinstance(command, ZoneChunk) for command in world.commands)
    assert not world.zones.imports(APEX)


async def test_a_check_may_leave_out_the_signatures(world, monkeypatch):
    await signed(world)
    expired_s = world.now_s + 90 * DAY_S
    monkeypatch.setattr("time.time", lambda: expired_s)
    zone = world.zones.existing(APEX)
    assert (await checked(zone)).problems
    assert not (await checked(zone, signatures=False)).problems
