"""Zones that another server has signed: what BIND and Knot made is verified, and served with right proofs."""

import asyncio
import sqlite3
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.zone
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from knot_peer import KNOTD, Sections, knot_serving, sections_of
from loopback import serving
from signed_world import SignedWorld, found, master_file, verify
from test_dns_unbound import ask, unbound
from test_dnssec_answers import (
    QUESTIONS,
    RECORDS,
    ZONE,
    check_templates,
    name_of,
    types,
    view_of,
)

from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.answer.zone_check import check_signatures
from aspen.dns.dnssec.key_files import check_key, private_file, read_key, with_roles
from aspen.dns.dnssec.keys import Role, StoredKey, ZoneKey, ds_of, key_tag
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import RecordChange
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError, ZoneError
from aspen.state.zones.commands import ZoneResult, ZoneStatus, ZoneStep

pytestmark = pytest.mark.skipif(found("dnssec-signzone") is None, reason="dnssec-signzone is not installed")

APEX = name_from_text(ZONE)
HASHED = ("-3", "-")
SIGNERS = {
    "NSEC": (),
    "NSEC3": HASHED,
    "salt and iterations": ("-3", "ab12", "-H", "5"),
    "opt-out": (*HASHED, "-A"),
}


def text_of(serial: int, *more: str) -> str:
    soa = f"$TTL 300\n@ SOA ns1 hostmaster {serial} 7200 900 1209600 300\n@ NS ns1\n"
    return soa + "\n".join((RECORDS, *more)) + "\n"


def run(folder: Path, *command: str) -> str:
    path = found(command[0]) or command[0]
    done = subprocess.run([path, *command[1:]], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def sign(folder: Path, text: str, *options: str, algorithm: str = "ECDSAP256SHA256") -> bytes:
    """A zone as `dnssec-signzone` signs it, with a KSK and a ZSK, made at the first call."""
    folder.mkdir(exist_ok=True)
    if not list(folder.glob("K*.key")):
        for role in (("-f", "KSK"), ()):
            run(folder, "dnssec-keygen", "-a", algorithm, *role, ZONE)
    (folder / "zone").write_text(text)
    run(folder, "dnssec-signzone", "-S", "-o", ZONE, "-f", "signed", *options, "zone")
    return (folder / "signed").read_bytes()


async def bring(world: SignedWorld, file: bytes, *, presigned: bool = True) -> int:
    async def pieces() -> AsyncIterator[bytes]:
        yield file

    author = ZoneAuthor(world.proposer, world.zones)
    return (await author.bring_in(APEX, pieces(), presigned=presigned)).serial


def as_read(file: str) -> set[str]:
    """Its records as dnspython reads them."""
    zone = dns.zone.from_text(file, ZONE, relativize=False)
    return {f"{str(owner).lower()} {ttl} {data.to_text()}" for owner, ttl, data in zone.iterate_rdatas()}


@pytest.fixture
def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    yield world
    world.store.close()


@pytest.mark.parametrize("signer", SIGNERS)
async def test_every_record_is_served_as_it_came(signer, world, tmp_path):
    file = sign(tmp_path / "keys", text_of(7), *SIGNERS[signer])
    assert await bring(world, file) == 7
    assert as_read(master_file(world.served(ZONE))) == as_read(file.decode())
    verify("dnssec-verify", ZONE, world.served(ZONE), tmp_path, world.now_s)


@pytest.mark.parametrize("algorithm", ["RSASHA1", "RSASHA256", "ECDSAP384SHA384", "ED25519", "ED448"])
async def test_each_algorithm_can_be_verified(algorithm, world, tmp_path):
    file = sign(tmp_path / "keys", text_of(7), algorithm=algorithm)
    assert await bring(world, file) == 7


@pytest.mark.skipif(found("kzonesign") is None, reason="kzonesign is not installed")
async def test_a_zone_that_knot_signed(world, tmp_path):
    (tmp_path / "zone").write_text(text_of(7))
    for folder in ("db", "out"):
        (tmp_path / folder).mkdir()
    (tmp_path / "conf").write_text(
        f"database:\n  storage: {tmp_path}/db\n"
        "policy:\n  - id: ours\n    nsec3: on\n    nsec3-iterations: 0\n"
        f"zone:\n  - domain: {ZONE}\n    file: {tmp_path}/zone\n    dnssec-policy: ours\n"
    )
    run(tmp_path, "kzonesign", "-c", "conf", "-o", "out", ZONE)
    (signed,) = (tmp_path / "out").iterdir()
    file = signed.read_bytes()
    await bring(world, file)
    assert as_read(master_file(world.served(ZONE))) == as_read(file.decode())


# --- proofs -----------------------------------------------------------------------------------------

HASHED_QUESTIONS = {
    # RFC 5155 §7.2: closest encloser, next closer name, wildcard; each record once
    "no data": "/SOA RRSIG NSEC3 RRSIG",
    "no data at an empty non-terminal": "/SOA RRSIG NSEC3 RRSIG",
    "wildcard": "TXT RRSIG/NSEC3 RRSIG",
    "alias to a wildcard": "CNAME RRSIG TXT RRSIG/NSEC3 RRSIG",
    "unsigned delegation": "/NS NSEC3 RRSIG",
    "no DS": "/SOA RRSIG NSEC3 RRSIG",
}


@pytest.mark.parametrize("signer", SIGNERS)
async def test_sections_with_do(signer, world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]))
    for kind, (name, rrtype, rcode, sections, _) in QUESTIONS.items():
        query = dns.message.make_query(name_of(name), rrtype, want_dnssec=True)
        message = respond(query.to_wire(), view_of(world), DnsTransport.TCP)
        assert message is not None
        reply = dns.message.from_wire(message)
        got = f"{types(reply.answer)}/{types(reply.authority)}"
        if signer == "NSEC":
            assert (dns.rcode.to_text(reply.rcode()), got) == (rcode, sections), kind
        elif kind in HASHED_QUESTIONS and signer != "opt-out":
            assert got == HASHED_QUESTIONS[kind], kind


@pytest.mark.parametrize("signer", SIGNERS)
async def test_templates_answer_as_the_pipeline_does(signer, world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]))
    check_templates(world)


@pytest.mark.skipif(KNOTD is None, reason="knotd is not installed")
@pytest.mark.parametrize("signer", SIGNERS)
async def test_proofs_are_those_of_knot(signer, world, tmp_path):
    """For the same file: answer, authority and response code."""
    file = sign(tmp_path / "keys", text_of(7), *SIGNERS[signer])
    await bring(world, file)
    names = [name for name, *_ in QUESTIONS.values()]
    names += [f"{label}.{name}" for name in names if name != "@" for label in ("q", "0", "zz")]
    different = []
    with knot_serving(tmp_path / "knot", [(f"{ZONE}.", file.decode())]) as knot:
        for name in dict.fromkeys(names):
            for rrtype in ("A", "TXT", "DS", "CNAME", "NSEC3PARAM"):
                query = dns.message.make_query(
                    name_of(name), rrtype, want_dnssec=True, payload=4096
                ).to_wire()
                message = respond(query, view_of(world), DnsTransport.TCP)
                assert message is not None
                ours, theirs = sections_of(message), sections_of(knot.ask(query))
                if (ours.rcode, ours.answer, ours.authority) != (
                    theirs.rcode,
                    theirs.answer,
                    theirs.authority,
                ):
                    different.append(
                        (name, rrtype, ours.rcode, theirs.rcode, types_of(ours), types_of(theirs))
                    )
    assert not different, "\n".join(map(str, different))


def types_of(sections: Sections) -> list[str]:
    return [
        " ".join(sorted(dns.rdatatype.to_text(rrtype) for _, rrtype, _, _ in section))
        for section in (sections.answer, sections.authority)
    ]


def anchor_of(folder: Path) -> str:
    """The data of the KSK."""
    keys = [file.read_text().splitlines()[-1].split(None, 3)[3] for file in folder.glob("K*.key")]
    return next(key for key in keys if key.startswith("257"))


@pytest.mark.skipif(found("delv") is None, reason="delv is not installed")
@pytest.mark.parametrize("signer", SIGNERS)
async def test_delv_validates_every_answer(signer, world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]))
    flags, protocol, algorithm, key = anchor_of(tmp_path / "keys").split(None, 3)
    anchor = f'"{ZONE}." static-key {flags} {protocol} {algorithm} "{key}";'
    (tmp_path / "anchor").write_text(f"trust-anchors {{ {anchor} }};\n")
    async with serving(view_of(world)) as port:
        for kind, (name, rrtype, *_) in QUESTIONS.items():
            if "delegation" in kind or rrtype == "NSEC":
                continue  # the zone below isn't there
            command = ["delv", "-a", tmp_path / "anchor", "@127.0.0.1", "-p", str(port), f"+root={ZONE}"]
            done = await asyncio.to_thread(
                subprocess.run, [*command, name_of(name), rrtype], capture_output=True, text=True, timeout=30
            )
            valid = ["fully validated", *(["unsigned answer"] if signer == "opt-out" else [])]
            assert any(each in done.stdout for each in valid), f"{kind}\n{done.stdout}\n{done.stderr}"


@contextmanager
def validating(folder: Path, port: int) -> Iterator[int]:
    """An Unbound that trusts the KSK of a zone, and asks this port for it."""
    (folder / "anchor.key").write_text(f"{ZONE}. IN DNSKEY {anchor_of(folder / 'keys')}\n")
    lines = [
        '  module-config: "validator iterator"',
        f'  trust-anchor-file: "{folder}/anchor.key"',
        *("stub-zone:", f'  name: "{ZONE}."', f"  stub-addr: 127.0.0.1@{port}"),
    ]
    with unbound(folder, *lines) as resolver:
        yield resolver


@pytest.mark.skipif(found("unbound") is None, reason="unbound is not installed")
@pytest.mark.parametrize("signer", SIGNERS)
async def test_unbound_validates_every_answer(signer, world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]))
    async with serving(view_of(world)) as port:
        with validating(tmp_path, port) as resolver:
            for kind, (name, rrtype, rcode, *_) in QUESTIONS.items():
                if "delegation" in kind or rrtype == "NSEC":
                    continue
                reply = await ask(resolver, name_of(name), rrtype, want_dnssec=True)
                assert dns.rcode.to_text(reply.rcode()) == rcode, f"{kind}\n{reply.to_text()}"
                # With opt-out, there may be an unsigned delegation instead of no name (RFC 5155 §9.2).
                secure = bool(reply.flags & dns.flags.AD)
                assert secure or signer == "opt-out", f"{kind}\n{reply.to_text()}"


async def test_a_signed_zone_comes_by_transfer(world, tmp_path):
    other = SignedWorld(tmp_path / "other")
    await bring(other, sign(tmp_path / "keys", text_of(7), *HASHED))

    async def batches() -> AsyncIterator[list[ZoneRecord]]:
        yield other.served(ZONE)

    author = ZoneAuthor(world.proposer, world.zones)
    assert (await author.transfer(APEX, batches(), presigned=True)).serial == 7
    assert set(world.served(ZONE)) == set(other.served(ZONE))
    other.store.close()


# --- what is refused --------------------------------------------------------------------------------


async def faults_of(world: SignedWorld, file: bytes) -> list[str]:
    with pytest.raises(ZoneError.RuleBroken) as refused:
        await bring(world, file)
    assert world.zones.get(APEX) is None
    assert refused.value.rule == "presigned"
    return [mistake.reason for mistake in refused.value.mistakes]


@pytest.mark.parametrize("signer", ["NSEC", "NSEC3"])
async def test_what_was_changed_after_signing(signer, world, tmp_path):
    file = sign(tmp_path / "keys", text_of(7), *SIGNERS[signer])
    changed = file.replace(b"192.0.2.1\n", b"192.0.2.7\n")
    assert changed != file
    assert await faults_of(world, changed) == [
        "a.ours.test. A: its signature doesn't fit its data, or none of the zone's keys made it"
    ]
    shown = await faults_of(world, file + b"newer.ours.test. 300 IN A 192.0.2.1\n")
    assert "newer.ours.test. A: its signature is missing" in shown
    assert f"newer.ours.test. {signer}: it is missing" in shown
    shown = await faults_of(world, file.replace(b"a.ours.test.\t\t300\tIN A", b"a.ours.test.\t\t200\tIN A"))
    assert shown == ["a.ours.test. A: its TTL is 200, and 300 was signed"]
    shown = await faults_of(world, file + b"sub.ours.test. 300 IN DS 1 13 2 " + b"00" * 32 + b"\n")
    assert f"sub.ours.test. {signer}: it has other types than its name" in shown


@pytest.mark.skipif(found("dnssec-verify") is None, reason="dnssec-verify is not installed")
@pytest.mark.parametrize("signer", ["NSEC", "NSEC3"])
async def test_a_lost_record_is_noticed_if_dnssec_verify_notices_it(signer, world, tmp_path):
    zone = dns.zone.from_text(sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]).decode(), ZONE)
    lines = [
        f"{owner} {ttl} IN {dns.rdatatype.to_text(data.rdtype)} {data.to_text()}\n"
        for owner, ttl, data in zone.iterate_rdatas()
    ]
    for lost in range(0, len(lines), 6):
        if " SOA " in lines[lost]:
            continue
        text = f"$ORIGIN {ZONE}.\n" + "".join(lines[:lost] + lines[lost + 1 :])
        (tmp_path / "lost").write_text(text)
        command = [found("dnssec-verify") or "", "-o", ZONE, str(tmp_path / "lost")]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True)
        try:
            await bring(world, text.encode())
        except ZoneError.RuleBroken:
            assert done.returncode, lines[lost]
        else:
            assert not done.returncode, lines[lost]
            await ZoneAuthor(world.proposer, world.zones).delete(APEX)


async def test_a_file_at_the_wrong_time(world, tmp_path):
    file = sign(tmp_path / "keys", text_of(7))
    for days, reason in ((-1, "isn't valid yet"), (31, "has expired")):
        world.now_s = time.time() + days * 86_400
        assert await faults_of(world, file) == [f"ours.test. DNSKEY: its signature {reason}"]


async def test_files_that_aren_t_signed_zones(world, tmp_path, monkeypatch):
    assert "it has no DNSKEY" in (await faults_of(world, text_of(7).encode()))[0]
    monkeypatch.setattr("aspen.dns.dnssec.verify.DNSSEC_ITERATIONS", 4)
    many = sign(tmp_path / "keys", text_of(7), "-3", "-", "-H", "5")
    assert "NSEC3PARAM: names are hashed by SHA-1, at most" in (await faults_of(world, many))[0]


# --- afterwards -------------------------------------------------------------------------------------


async def test_only_the_signer_s_next_version_changes_it(world, tmp_path):
    keys = tmp_path / "keys"
    first = sign(keys, text_of(7), *HASHED)
    await bring(world, first)
    author = ZoneAuthor(world.proposer, world.zones)
    with pytest.raises(ZoneError.RuleBroken, match="another server signs this zone") as refused:
        await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    assert refused.value.rule == "presigned"
    with pytest.raises(ZoneError.RuleBroken, match="another server signs this zone"):
        await bring(world, text_of(8).encode(), presigned=False)
    with pytest.raises(ZoneError.RuleBroken, match="its serial 7 isn't newer"):
        await bring(world, first)
    before = set(world.served(ZONE))
    await bring(world, sign(keys, text_of(8, "new A 192.0.2.8"), *HASHED))
    # An exact difference, for IXFR
    (step,) = world.zone(ZONE).differences(7) or ()
    after = set(world.served(ZONE))
    assert (set(step.removed), set(step.added)) == (before - after, after - before)
    # Aspen doesn't renew it, and tells when it ends.
    await world.renew()
    assert world.renewal.failed == 0
    presigned = world.zones.presigned()[APEX]
    assert abs(presigned.expires_s - world.now_s - 30 * 86_400) < 4_000
    status = await world.security.status(APEX)
    assert status.next.startswith("Another server signs this zone: import it again before 20")
    assert status.dnskey.split()[:3] == anchor_of(keys).split()[:3]
    for refused in (world.security.roll_over(APEX), world.security.unsecure(APEX, force=False)):
        with pytest.raises(ZoneError.RuleBroken, match="another server signs this zone"):
            await refused
    world.now_s += 31 * 86_400
    query = dns.message.make_query(name_of("a"), "A", want_dnssec=True)
    message = respond(query.to_wire(), view_of(world), DnsTransport.TCP)
    assert message is not None
    assert dns.message.from_wire(message).rcode() == dns.rcode.SERVFAIL


async def test_a_check_tells_when_the_first_signature_expires(world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *HASHED))

    def found(days: int) -> list[str]:
        findings = check_signatures(world.zone(ZONE), int(world.now_s) + days * 86_400, renewed=False)
        return [f"{each.level} {each.name} {each.reason}" for each in findings if each is not None]

    assert found(26) == []
    assert found(28) == ["warning ours.test. the first signature expires in 2.0 days: import the zone again"]
    assert found(31) == ["problem ours.test. its signature has expired"]


@pytest.mark.parametrize("signer", SIGNERS)
async def test_a_step_of_the_signer_can_be_followed(signer, world, tmp_path):
    """As a secondary receives it by IXFR."""
    keys, other = tmp_path / "keys", SignedWorld(tmp_path / "other")
    await bring(world, sign(keys, text_of(7), *SIGNERS[signer]))
    await bring(other, sign(keys, text_of(7), *SIGNERS[signer]))
    later = sign(
        keys, text_of(8, "new A 192.0.2.8", "*.new.a MX 1 a").replace("z A", "y A"), *SIGNERS[signer]
    )
    await bring(other, later)
    had, has = set(world.served(ZONE)), set(other.served(ZONE))
    zone_id = world.zone(ZONE).zone_id
    result = world.apply(ZoneStep(APEX, zone_id, 7, tuple(had - has), tuple(has - had)))
    assert isinstance(result, ZoneResult)
    assert (result.status, result.serial) == (ZoneStatus.DONE, 8)
    assert set(world.served(ZONE)) == has
    check_templates(world)
    other.store.close()


@pytest.mark.parametrize("signer", ["NSEC", "NSEC3"])
async def test_a_broken_chain_breaks_no_answer(signer, world, tmp_path):
    """A followed zone isn't verified."""
    await bring(world, sign(tmp_path / "keys", text_of(7), *SIGNERS[signer]))
    rrtype = dns.rdatatype.from_text(signer)
    links = [record for record in world.served(ZONE) if record.rrtype == rrtype and record.owner != APEX]
    (soa,) = (record for record in world.served(ZONE) if record.rrtype == dns.rdatatype.SOA)
    newer = soa._replace(rdata=soa.rdata[:-20] + (8).to_bytes(4, "big") + soa.rdata[-16:])
    step = ZoneStep(APEX, world.zone(ZONE).zone_id, 7, (soa, *links[1::2]), (newer,))
    assert getattr(world.apply(step), "status", None) is ZoneStatus.DONE
    for name, rrtype_asked, rcode, *_ in QUESTIONS.values():
        query = dns.message.make_query(name_of(name), rrtype_asked, want_dnssec=True)
        message = respond(query.to_wire(), view_of(world), DnsTransport.TCP)
        assert message is not None
        assert dns.rcode.to_text(dns.message.from_wire(message).rcode()) == rcode


# --- moving in --------------------------------------------------------------------------------------


def keys_in(folder: Path) -> list[StoredKey]:
    return [
        read_key(file.read_text(), file.with_suffix(".key").read_text()) for file in folder.glob("*.private")
    ]


@pytest.mark.parametrize("algorithm", ["RSASHA256", "ECDSAP256SHA256", "ED25519"])
async def test_aspen_goes_on_with_the_keys_of_bind(algorithm, world, tmp_path):
    """Without a gap: validators may have cached the DNSKEY RRset, and signatures, of either side."""
    file = sign(tmp_path / "keys", text_of(7), *HASHED, algorithm=algorithm)
    await bring(world, file)
    before = {record.rdata for record in world.served(ZONE) if record.rrtype == DNSKEY}
    with pytest.raises(ZoneError.RuleBroken, match="Import its keys first"):
        await world.security.secure(APEX)
    await world.security.stored_keys.bring_in(APEX, keys_in(tmp_path / "keys"))
    status = await world.security.secure(APEX)
    assert {record.rdata for record in world.served(ZONE) if record.rrtype == DNSKEY} == before
    assert "".join(status.dnskey.split()) == "".join(anchor_of(tmp_path / "keys").split())
    author = ZoneAuthor(world.proposer, world.zones)
    await author.change(APEX, [RecordChange("set", "a", "A", ("192.0.2.2",), 60)])
    verify("dnssec-verify", ZONE, world.served(ZONE), tmp_path, world.now_s)
    assert not world.zones.presigned()
    with pytest.raises(ZoneError.RuleBroken, match="signs the zone already"):
        await world.security.stored_keys.bring_in(APEX, keys_in(tmp_path / "keys"))


@pytest.mark.skipif(found("unbound") is None, reason="unbound is not installed")
async def test_a_validator_that_cached_the_old_server_s_data_stays_content(world, tmp_path):
    await bring(world, sign(tmp_path / "keys", text_of(7), *HASHED))
    async with serving(view_of(world)) as port:
        with validating(tmp_path, port) as resolver:
            for name in ("a", "nope"):
                assert (await ask(resolver, name_of(name), "A", want_dnssec=True)).flags & dns.flags.AD
            await world.security.unsecure(APEX, force=True)  # as after an import with --drop-dnssec
            await world.security.stored_keys.bring_in(APEX, keys_in(tmp_path / "keys"))
            await world.security.secure(APEX)
            for name in ("a", "nope", "z", "nothing", "b.c.d"):
                reply = await ask(resolver, name_of(name), "A", want_dnssec=True)
                assert reply.flags & dns.flags.AD, reply.to_text()


# --- files of keys ----------------------------------------------------------------------------------


@pytest.mark.parametrize("algorithm", ["RSASHA256", "ECDSAP256SHA256", "ED25519"])
def test_exported_keys_sign_at_bind(algorithm, tmp_path):
    sign(tmp_path / "keys", text_of(7), algorithm=algorithm)
    (tmp_path / "ours").mkdir()
    for key in keys_in(tmp_path / "keys"):
        dnskey = ZoneKey(key).dnskey
        stem = tmp_path / "ours" / f"K{ZONE}.+{key.algorithm:03}+{key_tag(dnskey):05}"
        Path(f"{stem}.private").write_text(private_file(key))
        Path(f"{stem}.key").write_text(f"{ZONE}. IN DNSKEY {format_rdata(DNSKEY, dnskey)}\n")
    again = sign(tmp_path / "ours", text_of(8), algorithm=algorithm).decode()
    assert anchor_of(tmp_path / "ours").split()[:3] == anchor_of(tmp_path / "keys").split()[:3]
    assert f" {key_tag(ZoneKey(keys_in(tmp_path / 'keys')[0]).dnskey)} " in again


@pytest.mark.skipif(found("keymgr") is None, reason="keymgr is not installed")
@pytest.mark.parametrize("algorithm", ["8", "13", "15"])
def test_keys_of_knot_s(algorithm, tmp_path):
    for _ in range(4):
        run(tmp_path, "keymgr", "-D", str(tmp_path), ZONE, "generate", f"algorithm={algorithm}", "ksk=yes")
    shown = run(tmp_path, "keymgr", "-D", str(tmp_path), ZONE, "ds").replace(" ", "").lower()
    for pem in tmp_path.glob("keys/*.pem"):
        dnskey = ZoneKey(read_key(pem.read_text())).dnskey
        assert ds_of(APEX, dnskey)[4:].hex() in shown


POWERDNS_SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")


@pytest.fixture
def powerdns(tmp_path):
    """`pdnsutil` with a database of its own."""
    if found("pdnsutil") is None or not POWERDNS_SCHEMA.exists():
        pytest.skip("PowerDNS with SQLite is not installed")
    settings = {"launch": "gsqlite3", "gsqlite3-database": "database", "gsqlite3-dnssec": "yes"}
    (tmp_path / "pdns.conf").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    with closing(sqlite3.connect(tmp_path / "database")) as database:
        database.executescript(POWERDNS_SCHEMA.read_text())
    return partial(run, tmp_path, "pdnsutil", "--config-dir=.")


@pytest.mark.parametrize("roles", [("ksk",), ("ksk", "zsk")], ids="-".join)
@pytest.mark.parametrize("algorithm", ["rsasha256", "ecdsa256", "ed25519"])
async def test_a_zone_of_powerdns_keeps_its_ds(algorithm, roles, world, powerdns):
    powerdns("create-zone", ZONE, f"ns1.{ZONE}")
    powerdns("add-record", ZONE, "ns1", "A", "192.0.2.53")
    keys, dnskeys = [], set()
    for number, role in enumerate(roles, 1):
        powerdns("add-zone-key", ZONE, role, "active", algorithm, *["2048"][: algorithm == "rsasha256"])
        keys.append(read_key(powerdns("export-zone-key", ZONE, str(number)), role=Role[role.upper()]))
        dnskeys.add(powerdns("export-zone-dnskey", ZONE, str(number)).partition(" DNSKEY ")[2])
    await bring(world, powerdns("list-zone", ZONE).encode(), presigned=False)
    await world.security.stored_keys.bring_in(APEX, keys)
    status = await world.security.secure(APEX)
    assert f" DS {status.ds.lower()} ;" in powerdns("export-zone-ds", ZONE)
    served = [each.rdata for each in world.served(ZONE) if each.rrtype == DNSKEY]
    assert {format_rdata(DNSKEY, rdata) for rdata in served} == dnskeys


def test_files_without_a_key_that_can_sign(tmp_path):
    keys = tmp_path / "keys"
    keys.mkdir()
    run(keys, "dnssec-keygen", "-a", "ECDSAP384SHA384", ZONE)
    (file,) = keys.glob("*.private")
    text = file.read_text()
    for wrong, reason in (
        (text, "none of RSASHA256, ECDSAP256SHA256, ED25519"),
        (text.replace(": 14", ": 13"), "not a private key of algorithm 13"),
        (text.replace(": 14", ": 8"), "not a private key of algorithm 8"),
        ("", "neither a .private file nor PEM"),
        ("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", "no private key"),
    ):
        with pytest.raises(InputError, match=reason):
            read_key(wrong)
    encrypted = rsa.generate_private_key(65_537, 2_048).private_bytes(
        Encoding.DER, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")
    )
    for secret, algorithm in (
        (encrypted, 8),
        (b"", 8),
        (bytes(32), 13),
        (b"", 13),
        (b"short", 15),
        (b"", 99),
    ):
        with pytest.raises(InputError, match=r"not a private key|none of"):
            check_key(StoredKey(secret, algorithm))
    ksk, zsk = StoredKey(bytes(31) + b"a", role=Role.KSK), StoredKey(bytes(31) + b"b", role=Role.ZSK)
    assert [key.role for key in with_roles([ksk])] == [Role.CSK]
    assert with_roles([ksk, zsk]) == (ksk, zsk)
    for several in ([], [zsk], [zsk, zsk], [ksk, zsk, zsk], [ksk, StoredKey(b"b" * 32, 15, Role.ZSK)]):
        with pytest.raises(InputError, match=r"one KSK and one ZSK|the same algorithm"):
            with_roles(several)
