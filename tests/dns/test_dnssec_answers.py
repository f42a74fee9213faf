"""Answers from zones signed by Aspen or BIND (RFC 4035 §3.1, RFC 5155 §7.2).

Responses are checked section by section, compared with Knot's, and run through validators. The second half
covers importing presigned zones and the keys of other signers.
"""

import asyncio
import functools
import itertools
import subprocess
from pathlib import Path

import dns.dnssec
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import dns.zone
import pytest

from aspen.base.limits import DNSSEC_SIGNATURE_S
from aspen.dns.dnssec.key_files import private_file, read_key
from aspen.dns.dnssec.records import DNSKEY, GENERATED_TYPES, NSEC3
from aspen.dns.wire.name import name_to_text
from aspen.errors import ZoneError
from aspen.operations.zone_data import PolicyChange
from aspen.state.zones.commands import ZoneSignedDiff, ZoneStatus
from tests.support.dns.answerer import TRANSPORTS, query_of, unsigned
from tests.support.dns.knot_peer import knot_serving, sections_of
from tests.support.dns.signed_world import APEX, DAY_S, ZONE, SignedWorld, hosts, master_file, refused, run
from tests.support.dns.validators import ask, delv, outline, resolved, strict_unbound, stub
from tests.support.programs import found, needs
from tests.support.real_node import set_limit

pytestmark = pytest.mark.both_loops

RECORDS = """
a A 192.0.2.1
a TXT text
b.c.d A 192.0.2.2
*.w TXT wild
*.w.x A 192.0.2.3
alias CNAME a
far CNAME q.other.test.
lost CNAME nope
towild CNAME y.w
old DNAME new
h.new A 192.0.2.4
mail MX 10 q.w.x
sub NS ns.sub
ns.sub A 192.0.2.5
safe NS ns1
safe DS 1 13 2 00000000000000000000000000000000000000000000000000000000000000ff
z A 192.0.2.9
"""
# Name, type, RCODE, the types in each section, and the NSEC owners that a validator needs.
QUESTIONS = {
    "data": ("a", "A", "NOERROR", "A RRSIG/", ""),
    "apex": ("@", "DNSKEY", "NOERROR", "DNSKEY RRSIG/", ""),
    "no data": ("a", "AAAA", "NOERROR", "/SOA RRSIG NSEC RRSIG", "a"),
    "no data at an empty non-terminal": ("c.d", "A", "NOERROR", "/SOA RRSIG NSEC RRSIG", "alias"),
    "no name": ("aa", "A", "NXDOMAIN", "/SOA RRSIG NSEC RRSIG NSEC RRSIG", "a @"),
    "no name, one proof": ("zz", "A", "NXDOMAIN", "/SOA RRSIG NSEC RRSIG NSEC RRSIG", "z @"),
    "no name below one": ("x.a", "A", "NXDOMAIN", "/SOA RRSIG NSEC RRSIG", "a"),
    "wildcard": ("q.w", "TXT", "NOERROR", "TXT RRSIG/NSEC RRSIG", "*.w"),
    "wildcard without data": ("q.w", "A", "NOERROR", "/SOA RRSIG NSEC RRSIG", "*.w"),
    "wildcard without data, two proofs": ("q.x.w.x", "TXT", "NOERROR", "/SOA RRSIG NSEC RRSIG", "*.w.x"),
    "alias": ("alias", "A", "NOERROR", "CNAME RRSIG A RRSIG/", ""),
    "alias to nowhere": ("lost", "A", "NXDOMAIN", "CNAME RRSIG/SOA RRSIG NSEC RRSIG NSEC RRSIG", "h.new @"),
    "alias to a wildcard": ("towild", "TXT", "NOERROR", "CNAME RRSIG TXT RRSIG/NSEC RRSIG", "*.w"),
    "dname": ("h.old", "A", "NOERROR", "DNAME RRSIG CNAME A RRSIG/", ""),
    "unsigned delegation": ("q.sub", "A", "NOERROR", "/NS NSEC RRSIG", "sub"),
    "signed delegation": ("q.safe", "A", "NOERROR", "/NS DS RRSIG", ""),
    "DS": ("safe", "DS", "NOERROR", "DS RRSIG/", ""),
    "no DS": ("sub", "DS", "NOERROR", "/SOA RRSIG NSEC RRSIG", "sub"),
    "NSEC": ("a", "NSEC", "NOERROR", "NSEC RRSIG/", "a"),
}
CHAINS = {"NSEC": "", "NSEC3": "-3 -", "salt and iterations": "-3 ab12 -H 5", "opt-out": "-3 - -A"}
# The delegated zones are not served, so a resolver cannot follow the referrals.
RESOLVABLE = {kind: each for kind, each in QUESTIONS.items() if "delegation" not in kind and kind != "NSEC"}
each_signer = pytest.mark.parametrize("signer", ["Aspen", "Aspen with NSEC3", *CHAINS])
LATER = RECORDS.replace("z A", "y A") + "new A 192.0.2.8\n*.new.a MX 1 a"


def name_of(relative: str) -> str:
    return f"{ZONE}." if relative == "@" else f"{relative}.{ZONE}."


def text_of(serial: int = 7, records: str = RECORDS) -> str:
    soa = f"@ SOA ns1 hostmaster {serial} 7200 900 1209600 300"
    return f"$TTL 300\n{soa}\n@ NS ns1\nns1 A 192.0.2.53\n{records}\n"


class BindSigner:
    """Runs `dnssec-signzone` with the keys in a folder, generating a KSK and a ZSK if it has none."""

    def __init__(self, folder: Path, algorithm: str = "") -> None:
        self.folder = folder
        self.sign = functools.cache(self._sign)
        for role in () if any(folder.glob("K*")) else (("-f", "KSK"), ()):
            run(folder, "dnssec-keygen", "-a", algorithm, *role, ZONE)
        public = [file.read_text().splitlines()[-1].split(None, 3)[3] for file in folder.glob("K*.key")]
        self.ksk = max(public)

    def _sign(self, chain: str = "NSEC", serial: int = 7, records: str = RECORDS) -> str:
        (self.folder / "zone").write_text(text_of(serial, records))
        run(self.folder, "dnssec-signzone", "-S", "-o", ZONE, "-f", "signed", *CHAINS[chain].split(), "zone")
        return (self.folder / "signed").read_text()

    def stored_keys(self) -> list:
        files = self.folder.glob("*.private")
        return [read_key(file.read_text(), file.with_suffix(".key").read_text()) for file in files]


@pytest.fixture(scope="module")
def bind(tmp_path_factory):
    """Return a cached factory of one `BindSigner` per algorithm."""
    return functools.cache(lambda algorithm="13": BindSigner(tmp_path_factory.mktemp("keys"), algorithm))


def check_cache(member: SignedWorld) -> None:
    """Check that the cache answers as the pipeline does, and never with expired signatures."""
    names = [name_of(name) for name, *_ in QUESTIONS.values()]
    names += [f"{label}.{above}" for above in names for label in ("x", "Y", "nope", "longer-than-that")]
    names += map(name_of, ("ns1", "hostmaster", "NS1", "aB", "z", "zzz", "mail", "0", "c.d", "d"))
    hashes = sorted({name_to_text(each.owner) for each in member.served() if each.rrtype == NSEC3})
    names += [*hashes, *(f"x.{name}" for name in hashes[:2])]
    names += [name.upper() for name in names[:8]]
    kinds = [(rrtype, payload) for rrtype in ("A", "AAAA", "TXT", "CAA") for payload in (512, 1232)]
    queries = [query_of(name, rrtype, payload=size) for name in names for rrtype, size in kinds]
    server = member.server()
    first = server.count_cached_answers(queries)
    server.turn(60)
    assert first + server.count_cached_answers(queries) > 300  # the second pass uses the cache
    server.turn(2 * DNSSEC_SIGNATURE_S)
    assert not server.count_cached_answers(query_of(name_of(name), "A") for name in ("a", "nope"))


@pytest.fixture
def signer():
    return "Aspen"


@pytest.fixture
async def dnskey(signer, member, bind):
    """Load the signed zone into `member` and return its DNSKEY."""
    if signer.startswith("Aspen"):
        member.denial = "nsec3" if "NSEC3" in signer else None
        return (await member.signed(*RECORDS.strip().splitlines())).dnskey
    await member.bring_in(bind().sign(signer), presigned=True)
    return bind().ksk


def validate(rrset, signature, zone: str, dnskey: str) -> None:
    keys = dns.rrset.from_text(f"{zone}.", 300, "IN", "DNSKEY", dnskey)
    dns.dnssec.validate(rrset, signature, {keys.name: keys})


@pytest.mark.parametrize("signer", ["Aspen", "NSEC"])
def test_sections_with_do(member, dnskey):
    for kind, (name, rrtype, rcode, sections, links) in QUESTIONS.items():
        reply = member.server().ask(name_of(name), rrtype)
        assert (dns.rcode.to_text(reply.rcode()), outline(reply)) == (rcode, sections), kind
        nsec = [rrset for rrset in (*reply.answer, *reply.authority) if rrset.rdtype == dns.rdatatype.NSEC]
        assert [rrset.name.to_text() for rrset in nsec] == [name_of(link) for link in links.split()], kind
        assert reply.ednsflags & dns.flags.DO
        assert not reply.flags & dns.flags.AD


@pytest.mark.parametrize("signer", ["Aspen with NSEC3", "NSEC3", "salt and iterations"])
def test_rfc5155_7_2_proofs_with_a_single_nsec3(member, dnskey):
    kinds = "no data", "no data at an empty non-terminal", "wildcard", "alias to a wildcard", "no DS"
    for name, rrtype, _, sections, _ in map(QUESTIONS.get, (*kinds, "unsigned delegation")):
        assert outline(member.server().ask(name_of(name), rrtype)) == sections.replace("NSEC", "NSEC3")


def test_answers_without_do_match_an_unsigned_zone(member, dnskey):
    plain = unsigned(APEX, [each for each in member.served() if each.rrtype not in GENERATED_TYPES])
    for (name, rrtype, *_), edns, by in itertools.product(QUESTIONS.values(), (None, 0), TRANSPORTS):
        if rrtype not in ("DNSKEY", "NSEC"):
            query = query_of(name_of(name), rrtype, want_dnssec=False, use_edns=edns)
            assert member.server().octets(query, by) == plain.octets(query, by)


def test_rrsig_can_be_queried(member, dnskey):
    for dnssec_ok in (False, True):
        rrsigs = member.server().ask(name_of("a"), "RRSIG", want_dnssec=dnssec_ok).answer
        assert {each.covers.name: each.ttl for each in rrsigs} == {"A": 300, "TXT": 300, "NSEC": 3}


@each_signer
def test_rfc5155_7_2_6_rrsig_from_a_wildcard_has_the_same_proof_as_its_data(member, dnskey):
    def authority(rrtype):
        wire = member.server().octets(query_of(name_of("q.w"), rrtype), TRANSPORTS[0])
        return dns.message.from_wire(wire, one_rr_per_rrset=True).authority

    assert authority("RRSIG") == authority("TXT") != []


async def test_additional_records_and_cname_targets_are_signed_by_their_zones(member, dnskey):
    validate(*member.server().ask(name_of("mail"), "MX").additional, ZONE, dnskey)  # from a wildcard
    other = await member.signed("q A 192.0.2.7", zone="other.test")
    alias, its_rrsig, address, rrsig = member.server().ask(name_of("far"), "A").answer
    validate(alias, its_rrsig, ZONE, dnskey)
    validate(address, rrsig, "other.test", other.dnskey)


@pytest.mark.parametrize("signer", ["Aspen", "Aspen with NSEC3"])
async def test_rfc9077_negative_answers_follow_a_lower_minimum_at_once(member, dnskey):
    await member.change(f"set @ 3600 SOA ns1 hostmaster {member.serial() + 1} 7200 900 777600 1")
    for name in ("a", "aa", "c.d", "q.w", "zz"):
        authority = member.server().ask(name_of(name), "AAAA").authority
        assert {rrset.ttl for rrset in authority} == {1}
        validate(*authority[-2:], ZONE, dnskey)
    check_cache(member)


async def test_nsec_reflects_a_change(member, dnskey):
    await member.change("delete a")
    await member.change("set a TXT anew")
    _, _, nsec, _ = member.server().ask(name_of("a"), "A").authority
    assert nsec[0].to_text() == f"alias.{ZONE}. TXT RRSIG NSEC"


def test_truncates_when_signatures_do_not_fit(member, dnskey):
    message = member.server().octets(query_of(name_of("lost"), "A", payload=512), "UDP")
    assert int.from_bytes(message[2:4]) & dns.flags.TC
    assert len(message) <= 512


def test_expired_signatures_are_not_sent(member, dnskey):
    """A node that was partitioned for long returns SERVFAIL, so resolvers try another (RFC 8914 §4.8)."""
    plain = query_of(name_of("a"), "A", want_dnssec=False)
    before = member.server().octets(plain, "UDP")
    for away_s, rcode, errors in ((9 * DAY_S, 0, []), (DNSSEC_SIGNATURE_S, dns.rcode.SERVFAIL, [7])):
        member.now_s += away_s
        reply = member.server().ask(name_of("a"), "A", "UDP")
        assert (reply.rcode(), [option.code for option in reply.options]) == (rcode, errors)
    assert member.server().octets(plain, "UDP") == before


@each_signer
def test_cache_answers_as_the_pipeline_does(member, dnskey):
    check_cache(member)


@needs("knotd")
@pytest.mark.parametrize("signer", CHAINS)
def test_proofs_match_knot(signer, member, dnskey, bind, tmp_path):
    names = {name for name, *_ in QUESTIONS.values()}
    names |= {f"{label}.{name}" for name in names - {"@"} for label in ("q", "0", "zz")}
    rrtypes = ["A", "TXT", "DS", "CNAME", "NSEC3PARAM"]
    if signer != "NSEC":  # Knot omits the wildcard proof if the answer is an NSEC record.
        rrtypes.append("NSEC")
    server = member.server()
    with knot_serving(tmp_path / "knot", [(f"{ZONE}.", bind().sign(signer))]) as knot:
        for name, rrtype in itertools.product(sorted(names), rrtypes):
            query = query_of(name_of(name), rrtype, payload=4096)
            both = map(sections_of, (server.octets(query), knot.ask(query)))
            ours, theirs = ((each.rcode, each.answer, each.authority) for each in both)
            assert ours == theirs, (name, rrtype)


@pytest.mark.slow
@each_signer
async def test_delv_validates_every_answer(signer, member, dnskey, tmp_path):
    async with member.server().serving() as port:
        for name, rrtype, *_ in [*RESOLVABLE.values(), *[QUESTIONS["NSEC"]] * (signer == "Aspen")]:
            output = await delv(tmp_path, port, ZONE, [f"DNSKEY {dnskey}"], name_of(name), rrtype)
            assert "fully validated" in output or (signer == "opt-out" and "unsigned answer" in output), name


@each_signer
async def test_unbound_validates_every_answer(signer, member, dnskey, tmp_path):
    async with member.server().serving() as port:
        with strict_unbound(tmp_path, ZONE, [f"DNSKEY {dnskey}"], stub(ZONE, port)) as resolver:
            for kind, (name, rrtype, expected, *_) in RESOLVABLE.items():
                rcode, is_secure, _ = await resolved(resolver, name_of(name), rrtype)
                assert rcode == expected, kind
                # With opt-out, a missing name might be an unsigned delegation (RFC 5155 §9.2).
                assert is_secure or signer == "opt-out", kind


@pytest.mark.parametrize(
    ("chain", "nsec3param"), [("NSEC3", "1 0 0 -"), ("salt and iterations", "1 0 5 AB12")]
)
async def test_nsec3_chain_equals_that_of_bind(chain, nsec3param, member, bind):
    await member.bring_in(bind().sign(chain), presigned=True)
    theirs = {each for each in member.served() if each.rrtype == NSEC3}
    await member.import_keys(bind().stored_keys())
    assert (await member.secure()).nsec3param == "1 0 0 -"  # Taking the zone over keeps its names hidden.
    await member.secure(PolicyChange(nsec3param=nsec3param))
    assert {each for each in member.served() if each.rrtype == NSEC3} == theirs
    member.check()


async def test_unbound_validates_throughout_a_switch_of_the_chain(member, tmp_path):
    """The resolver keeps its cache, and is asked before each command of a switch and after the last."""
    await member.bring_in(text_of() + "\n".join(hosts(200)))
    anchor = f"DNSKEY {(await member.secure()).dnskey}"
    propose = member.propose
    rounds = itertools.count()

    async def validate_answers() -> None:
        number = next(rounds)
        uncached = [(f"x.h{number}", "A", "NXDOMAIN"), (f"h{99 - number}", "TXT", "NOERROR")]
        for name, rrtype, expected, *_ in (
            *RESOLVABLE.values(),
            *uncached,
            (f"{number}.w", "TXT", "NOERROR"),
        ):
            rcode, is_secure, _ = await resolved(resolver, name_of(name), rrtype)
            assert (rcode, is_secure) == (expected, True), name

    async def validate_and_propose(command):
        await validate_answers()
        return await propose(command)

    member.propose = validate_and_propose
    async with member.server().serving() as port:
        with strict_unbound(tmp_path, ZONE, [anchor], stub(ZONE, port)) as resolver:
            for denial in ("nsec3", "nsec", "nsec3"):
                await member.secure(PolicyChange(denial=denial))
                await validate_answers()
                assert (
                    denial.upper() in outline(await ask(port, name_of("nope"), "A", want_dnssec=True)).split()
                )
    assert next(rounds) > 12


# --- zones of other signers -------------------------------------------------------------------------


def lines_of(file: str) -> list[str]:
    """Return the records of a zone file as lines, normalized by dnspython."""
    records = dns.zone.from_text(file, ZONE, relativize=False).iterate_rdatas()
    return [f"{str(owner).lower()} {ttl} IN {data.rdtype.name} {data}\n" for owner, ttl, data in records]


async def import_presigned(member: SignedWorld, file: str) -> int:
    """Import a presigned file, check that every record is served unchanged, and return the serial."""
    done = await member.bring_in(file, presigned=True)
    assert set(lines_of(master_file(member.served()))) == set(lines_of(file))
    return done.serial


@pytest.mark.parametrize("algorithm", ["RSASHA1", "RSASHA256", "ECDSAP384SHA384", "ED25519", "ED448"])
async def test_each_algorithm_can_be_verified(algorithm, member, bind):
    assert await import_presigned(member, bind(algorithm).sign()) == 7


async def test_imports_zone_signed_by_knot(member, tmp_path):
    (tmp_path / "zone").write_text(text_of())
    for folder in ("db", "out"):
        (tmp_path / folder).mkdir()
    policy = "policy:\n  - id: ours\n    nsec3: on\n    nsec3-iterations: 0\n"
    zone = f"zone:\n  - domain: {ZONE}\n    file: {tmp_path}/zone\n    dnssec-policy: ours\n"
    (tmp_path / "conf").write_text(f"database:\n  storage: {tmp_path}/db\n{policy}{zone}")
    run(tmp_path, "kzonesign", "-c", "conf", "-o", "out", ZONE)
    (signed,) = (tmp_path / "out").iterdir()
    await import_presigned(member, signed.read_text())


@pytest.mark.parametrize("chain", CHAINS)
async def test_presigned_zone_transfers_to_a_secondary(chain, member, bind, tmp_path):
    """The first version arrives in full, and the next as an exact diff."""
    primary = SignedWorld(tmp_path / "primary")
    assert await import_presigned(primary, bind().sign(chain)) == 7
    primary.verify("dnssec-verify", "-z", "-o", ZONE)
    assert (await member.transfer_in(primary.served())).serial == 7
    had = set(primary.served())
    assert set(member.served()) == had
    await import_presigned(primary, bind().sign(chain, 8, LATER))
    has = set(primary.served())
    (step,) = primary.differences(7)
    assert (set(step.removed), set(step.added)) == (had - has, has - had)
    primary.store.close()
    result = member.apply(ZoneSignedDiff(APEX, member.zone_id(), 7, tuple(had - has), tuple(has - had)))
    assert (result.status, result.serial) == (ZoneStatus.DONE, 8)
    assert set(member.served()) == has
    check_cache(member)


async def faults_of(member: SignedWorld, file: str) -> list[str]:
    with refused() as refusal:
        await member.bring_in(file, presigned=True)
    assert refusal.value.rule == "presigned"
    with pytest.raises(ZoneError.NotFound):
        member.serial()
    return [mistake.reason for mistake in refusal.value.mistakes]


@pytest.mark.parametrize("chain", ["NSEC", "NSEC3"])
async def test_import_detects_changes_after_signing(chain, member, bind):
    file = "".join(lines_of(bind().sign(chain)))
    unfit = "a.example.com. A: its signature doesn't match its data, or wasn't made with a key of the zone"
    assert await faults_of(member, file.replace("192.0.2.1\n", "192.0.2.7\n")) == [unfit]
    shown = await faults_of(member, file + "newer 300 A 192.0.2.1\n")
    assert "newer.example.com. A: its signature is missing" in shown
    assert f"newer.example.com. {chain}: the record is missing" in shown
    shown = await faults_of(member, file.replace("300 IN A 192.0.2.1\n", "200 IN A 192.0.2.1\n"))
    assert shown == ["a.example.com. A: its TTL is 200, but it was signed with the TTL 300"]
    shown = await faults_of(member, f"{file}sub 300 DS 1 13 2 {32 * '00'}\n")
    assert f"sub.example.com. {chain}: its type bitmap doesn't match the types at the name" in shown


@pytest.mark.slow
@pytest.mark.parametrize("chain", ["NSEC", "NSEC3"])
async def test_missing_record_detection_matches_dnssec_verify(chain, member, bind):
    lines = lines_of(bind().sign(chain))
    for lost in (line for line in lines[::6] if " SOA " not in line):
        text = "".join(line for line in lines if line != lost)
        (member.folder / "lost").write_text(text)
        command = [found("dnssec-verify"), "-o", ZONE, "lost"]
        done = await asyncio.to_thread(subprocess.run, command, cwd=member.folder, capture_output=True)
        try:
            await member.bring_in(text, presigned=True)
        except ZoneError.RuleBroken:
            assert done.returncode, lost
        else:
            assert not done.returncode, lost
            await member.delete()


async def test_import_rejects_unsigned_or_invalid_zones(member, bind, monkeypatch):
    assert "it has no DNSKEY" in (await faults_of(member, text_of()))[0]
    set_limit(monkeypatch, "DNSSEC_ITERATIONS", 4)
    many = bind().sign("salt and iterations")
    assert "NSEC3PARAM: NSEC3 must use SHA-1 with at most" in (await faults_of(member, many))[0]
    for days, reason in ((-1, "isn't valid yet"), (32, "has expired")):
        member.now_s += days * DAY_S
        assert await faults_of(member, bind().sign("NSEC")) == [
            f"example.com. DNSKEY: its signature {reason}"
        ]


async def test_presigned_zone_changes_only_by_import(member, bind):
    """Aspen does not renew the signatures, and warns before they expire."""
    await import_presigned(member, bind().sign("NSEC3"))
    with refused("another server signs this zone") as refusal:
        await member.change("set a A 192.0.2.2")
    assert refusal.value.rule == "presigned"
    for change in (member.bring_in(text_of(8)), member.roll_over(), member.unsecure()):
        with refused("another server signs this zone"):
            await change
    with refused("serial 7 isn't newer"):
        await import_presigned(member, bind().sign("NSEC3"))
    await import_presigned(member, bind().sign("NSEC3", 8, LATER))
    assert (await member.next_step()).startswith("Another server signs this zone: import it again before 20")
    assert member.unrenewed == 0
    assert (await member.status()).dnskey.replace(" ", "") == bind().ksk.replace(" ", "")
    expires_s = (await member.status()).expires_at_ms // 1_000
    assert abs(expires_s - member.now_s - 30 * DAY_S) < 5_000
    for days, expected in (
        (-4, []),
        (-2, ["warning example.com. the first signature expires in 2.0 days: import the zone again"]),
        (1, ["problem example.com. its signature has expired"]),
    ):
        findings = [each for each in member.findings(expires_s + days * DAY_S) if each.rule == "dnssec"]
        assert [f"{each.level} {each.name} {each.reason}" for each in findings] == expected
    assert member.server(expires_s + DAY_S).ask(name_of("a"), "A").rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize("chain", ["NSEC", "NSEC3"])
async def test_broken_chain_still_answers(chain, member, bind):
    """Secondary zones are not verified, so their chain can have gaps."""
    await import_presigned(member, bind().sign(chain))
    links = [each for each in member.served() if each.rrtype == dns.rdatatype.from_text(chain)]
    (soa,) = (each for each in member.served() if each.rrtype == dns.rdatatype.SOA)
    newer = soa._replace(rdata=soa.rdata[:-20] + (8).to_bytes(4) + soa.rdata[-16:])
    lost = [each for each in links if each.owner != APEX][1::2]
    assert member.apply(ZoneSignedDiff(APEX, member.zone_id(), 7, (soa, *lost), (newer,))).status == "done"
    for name, rrtype, rcode, *_ in QUESTIONS.values():
        assert dns.rcode.to_text(member.server().ask(name_of(name), rrtype).rcode()) == rcode


@pytest.mark.parametrize("algorithm", ["RSASHA256", "13", "ED25519"])
async def test_keys_migrate_from_and_to_bind(algorithm, member, bind, tmp_path):
    """Validation must never break: validators may have cached DNSKEYs and signatures from either signer."""
    signer = bind(algorithm)
    await import_presigned(member, signer.sign("NSEC3"))
    before = member.published(DNSKEY)
    with refused("Import its keys first"):
        await member.secure()
    await member.import_keys(signer.stored_keys())
    assert (await member.secure()).dnskey.replace(" ", "") == signer.ksk.replace(" ", "")
    assert member.published(DNSKEY) == before
    await member.change("set a 60 A 192.0.2.2")
    member.verify("dnssec-verify", "-z", "-o", ZONE)
    assert "Another server" not in await member.next_step()
    with refused("already signs the zone"):
        await member.import_keys(signer.stored_keys())
    for key, shown in zip(member.keys().ring.keys, member.export_keys(), strict=True):
        stem = f"K{ZONE}.+{shown.algorithm:03}+{shown.tag:05}"
        assert (signer.folder / f"{stem}.key").exists()
        (tmp_path / f"{stem}.private").write_text(private_file(key))
        (tmp_path / f"{stem}.key").write_text(f"{ZONE}. IN DNSKEY {shown.dnskey}\n")
    again = BindSigner(tmp_path).sign()
    assert [f" {key.tag} " in again for key in member.export_keys()] == [True, True]


async def test_validator_cache_survives_migration(member, bind, tmp_path):
    await import_presigned(member, bind().sign("NSEC3"))
    async with member.server().serving() as port:
        with strict_unbound(tmp_path, ZONE, [f"DNSKEY {bind().ksk}"], stub(ZONE, port)) as resolver:
            for name in ("a", "nope"):
                assert (await resolved(resolver, name_of(name), "A"))[1], name
            await member.unsecure(force=True)  # as after an import with --drop-dnssec
            await member.import_keys(bind().stored_keys())
            await member.secure()
            for name in ("a", "nope", "z", "nothing", "b.c.d"):
                assert (await resolved(resolver, name_of(name), "A"))[1], name


async def test_rrsig_query_below_a_dname_is_redirected(member):
    await member.signed("old DNAME example.net.")
    reply = member.server().ask(name_of("www.old"), "RRSIG")
    assert [rrset.rdtype.name for rrset in reply.answer] == ["DNAME", "RRSIG", "CNAME"]
