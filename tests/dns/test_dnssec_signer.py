"""Signing of zones (RFC 4034, 4035, 6605): against the RFC's example, dnspython, and the chain made anew."""

import base64
import random
import shutil
import subprocess
from collections.abc import Iterable

import dns.dnssec
import dns.name
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from aspen.dns.dnssec.key_files import read_key
from aspen.dns.dnssec.keys import RANDOM_BYTES, StoredKey, ZoneKey, ds_of, new_secret
from aspen.dns.dnssec.records import (
    DNSKEY,
    NSEC,
    RRSIG,
    covered,
    nsec_rdata,
    original_ttl,
    rrsig_fields,
    seconds_left,
    seconds_valid,
    signed_data,
    signer_name,
)
from aspen.dns.dnssec.rollover import KeyRing, Stage, ZoneKeys, with_alone
from aspen.dns.dnssec.signer import ZoneSigner, resign, sign_zone
from aspen.dns.wire.name import name_from_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_order, make_rrset
from aspen.errors import InputError
from aspen.limits import DNSSEC_AHEAD_S, DNSSEC_REFRESH_S, DNSSEC_SIGNATURE_S, DNSSEC_SPREAD_S

A, NS, SOA, TXT, DS = 1, 2, 6, 16, 43
NOW_S = 1_800_000_000
DS_DATA = bytes((0, 1, 13, 2)) + bytes(32)
APEX = name_from_text("example.com")
KEY = ZoneKeys(with_alone(KeyRing((StoredKey(new_secret(bytes(range(RANDOM_BYTES)))),)), Stage.SETTLE))

# RFC 6605 §6.1
SECRET = base64.b64decode("GU6SnQ/Ou+xC5RumuIUIuJZteXT2z0O/ok1s38Et6mQ=")
PUBLIC = base64.b64decode(
    "GojIhhXUN/u4v54ZQqGSnyhWJwaubCvTmeexv7bR6edbkrSqQpF64cYbcB7wNcP+e+MAnLr+Wi9xMWyQLc8NAA=="
)
SIGNATURE = base64.b64decode(
    "qx6wLYqmh+l9oCKTN6qIc+bw6ya+KJ8oMz0YP107epXAyGmt+3SNruPFKG7tZoLBLlUzGGus7ZwmwWep666VCw=="
)


def n(relative: str) -> bytes:
    return name_from_text(f"{relative}.example.com" if relative else "example.com")


# --- keys and records -------------------------------------------------------------------------------


def test_the_key_of_rfc_6605():
    key = ZoneKey(StoredKey(SECRET))
    assert key.dnskey == bytes((1, 1, 3, 13)) + PUBLIC
    assert key.tag == 55648
    digest = "b4c8c1fe2e7477127b27115656ad6256f424625bf5c1e2770ce6d6e37df61d17"
    assert ds_of(name_from_text("example.net"), key.dnskey).hex() == f"{55648:04x}0d02{digest}"


def test_a_private_key_file():
    encoded = base64.b64encode(SECRET).decode()
    text = f"Private-key-format: v1.3\nAlgorithm: 13 (ECDSAP256SHA256)\nPrivateKey: {encoded}\n"
    assert read_key(text + "Created: 20260101000000\n").secret == SECRET
    for wrong in (text.replace(": 13", ": 14"), text[:-20], text.replace("GU6S", "~~~~"), ""):
        with pytest.raises(InputError, match=r"private key|neither|none of"):
            read_key(wrong)


def test_a_damaged_pem_file_is_told_of():
    private = ec.derive_private_key(int.from_bytes(SECRET, "big"), ec.SECP256R1())
    der = private.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    at = der.index(SECRET)

    def pem(octets: bytes) -> str:
        body = base64.b64encode(octets).decode()
        return f"-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"

    assert read_key(pem(der)).secret == SECRET
    for damaged in (der[: at - 1], der[:at], der[: at + 9], der[: at - 1] + b"\x24" + der[at:]):
        with pytest.raises(InputError, match="the PEM file is damaged"):
            read_key(pem(damaged))


@pytest.mark.skipif(shutil.which("dnssec-keygen") is None, reason="dnssec-keygen is not installed")
def test_a_key_of_bind_s(tmp_path):
    command = ["dnssec-keygen", "-a", "ECDSAP256SHA256", "-f", "KSK", "-K", str(tmp_path), "example.com"]
    stem = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    key = ZoneKey(read_key((tmp_path / f"{stem}.private").read_text()))
    public = (tmp_path / f"{stem}.key").read_text().splitlines()[-1].split(None, 3)[3]
    assert dns.rdata.from_text("IN", "DNSKEY", public).to_wire() == key.dnskey
    assert stem.endswith(f"+{key.tag:05}")


def test_what_rfc_6605_signed():
    owner, address = name_from_text("www.example.net"), RRset(3600, (bytes((192, 0, 2, 1)),))
    zone = name_from_text("example.net")
    fields = rrsig_fields(owner, A, 3600, 13, 55648, zone, 1_281_607_479, 1_284_026_679)
    public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), b"\x04" + PUBLIC)
    r, s = (int.from_bytes(half, "big") for half in (SIGNATURE[:32], SIGNATURE[32:]))
    data = signed_data(fields, owner, A, address)
    public.verify(encode_dss_signature(r, s), data, ec.ECDSA(hashes.SHA256()))
    assert ZoneKey(StoredKey(SECRET)).sign(data) == ZoneKey(StoredKey(SECRET)).sign(data)  # RFC 6979


def test_what_rfc_8080_signed():
    """§6.1, the first example: Ed25519 always makes the same signature."""
    key = ZoneKey(StoredKey(base64.b64decode("ODIyNjAzODQ2MjgwODAxMjI2NDUxOTAyMDQxNDIyNjI="), 15))
    assert key.dnskey[4:] == base64.b64decode("l02Woi0iS8Aa25FQkUd9RMzZHJpBoRQwAQEX1SxZJA4=")
    assert key.tag == 3613
    mx = RRset(3600, (b"\x00\x0a" + n("mail"),))
    fields = rrsig_fields(APEX, 15, 3600, 15, 3613, APEX, 1_438_207_200, 1_440_021_600)
    assert key.sign(signed_data(fields, APEX, 15, mx)) == base64.b64decode(
        "oL9krJun7xfBOIWcGHi7mag5/hdZrKWw15jPGrHpjQeRAvTdszaPD+QLs3fx8A4M3e23mRZ9VrbpMngwcrqNAg=="
    )


def test_fields_of_a_signature():
    rrsig = rrsig_fields(n("*.a"), A, 60, 13, 7, APEX, NOW_S - 5, NOW_S + 9) + bytes(64)
    assert rrsig[3] == 3  # RFC 4034 §3.1.3: without the asterisk
    assert (covered(rrsig), original_ttl(rrsig), signer_name(rrsig)) == (A, 60, APEX)
    assert (seconds_left(rrsig, NOW_S), seconds_valid(rrsig, NOW_S)) == (9, 5)
    assert (seconds_left(rrsig, NOW_S + 10), seconds_valid(rrsig, NOW_S - 6)) == (-1, -1)


def test_the_type_bitmap_of_rfc_4034():
    # §4.3: A, MX, RRSIG, NSEC and TYPE1234
    wire = bytes.fromhex("0006400100000003") + bytes((4, 27)) + bytes(26) + b"\x20"
    assert nsec_rdata(b"", (1, 15, 46, 47, 1234)) == wire


# --- zones ------------------------------------------------------------------------------------------


class Zone:
    """Records in memory, changed by whole nodes (`signer.ChangedZone`, `signer.Chain`)."""

    def __init__(self, nodes: dict[bytes, Node]) -> None:
        self.apex = APEX
        self.signed = dict(nodes)
        self.now = dict(nodes)
        self.made = dict(sign_zone(APEX, self.walk(), ZoneSigner(APEX, KEY, NOW_S)))

    def walk(self) -> Iterable[tuple[bytes, Node]]:
        return ((owner, self.now[owner]) for owner in sorted(self.now, key=canonical_order))

    def change(self, changes: dict[bytes, Node], now_s: int = NOW_S) -> dict[bytes, Node]:
        """Make changes and sign them; what was made anew."""
        for owner, node in changes.items():
            self.now.pop(owner, None)
            if node:
                self.now[owner] = node
        made = resign(self, _Chain(self.made), changes, ZoneSigner(APEX, KEY, now_s))
        self.made = {owner: node for owner, node in {**self.made, **made}.items() if node}
        self.signed = dict(self.now)
        return made

    def get(self, owner: bytes) -> Node:
        return self.now.get(owner, {})

    def stored(self, owner: bytes) -> Node:
        return self.signed.get(owner, {})

    def below(self, owner: bytes) -> list[bytes]:
        return [name for name in {**self.signed, **self.now} if name != owner and relative_to(name, owner)]


class _Chain:
    def __init__(self, made: dict[bytes, Node]) -> None:
        self._made = made
        self._names = sorted(made, key=canonical_order)

    def get(self, owner: bytes) -> Node:
        return self._made.get(owner, {})

    def before(self, owner: bytes) -> bytes | None:
        names = [name for name in self._names if canonical_order(name) < canonical_order(owner)]
        return names[-1] if names else None

    def after(self, owner: bytes) -> bytes | None:
        return next((name for name in self._names if canonical_order(name) > canonical_order(owner)), None)


def soa(serial: int = 1, minimum: int = 300) -> RRset:
    numbers = b"".join(number.to_bytes(4, "big") for number in (serial, 7200, 900, 1_209_600, minimum))
    return RRset(3600, (n("ns1") + n("hostmaster") + numbers,))


def address(last: int = 1, ttl: int = 300) -> RRset:
    return RRset(ttl, (bytes((192, 0, 2, last)),))


def apex(serial: int = 1) -> Node:
    return {SOA: soa(serial), NS: make_rrset(NS, 3600, [n("ns1"), name_from_text("NS.Example.NET")])}


def signed_types(made: Node) -> set[int]:
    return {covered(rrsig) for rrsig in made[RRSIG].rdatas}


def links(made: dict[bytes, Node]) -> dict[bytes, tuple[int, bytes]]:
    """Each name's NSEC: TTL, next name and types."""
    return {owner: (node[NSEC].ttl, node[NSEC].rdatas[0]) for owner, node in made.items()}


def check_signatures(zone: Zone, now_s: int = NOW_S) -> None:
    """Have dnspython verify every signature."""
    keys = {dns.name.from_text("example.com"): _as_rrset(APEX, DNSKEY, zone.made[APEX][DNSKEY])}
    for owner, made in zone.made.items():
        rrsets = {**zone.now[owner], **made}
        for rrsig in made[RRSIG].rdatas:
            rrset = _as_rrset(owner, covered(rrsig), rrsets[covered(rrsig)])
            signature = _as_rrset(owner, RRSIG, RRset(original_ttl(rrsig), (rrsig,)))
            dns.dnssec.validate(rrset, signature, keys, now=now_s)


def _as_rrset(owner: bytes, rrtype: int, rrset: RRset) -> dns.rrset.RRset:
    name, _ = dns.name.from_wire(owner, 0)
    rdatas = [dns.rdata.from_wire(dns.rdataclass.IN, rrtype, rdata, 0, len(rdata)) for rdata in rrset.rdatas]
    return dns.rrset.from_rdata_list(name, rrset.ttl, rdatas)


def test_a_signed_zone():
    zone = Zone(
        {
            APEX: apex(),
            n("ns1"): {A: address(53)},
            n("a.b.c"): {TXT: RRset(60, (b"\x01x",))},  # b.c and c are empty non-terminals
            n("*.w"): {A: address()},
            n("sub"): {NS: RRset(300, (n("ns.sub"),)), A: address(9)},
            n("ns.sub"): {A: address(8)},
            n("safe"): {NS: RRset(300, (n("ns1"),)), DS: RRset(300, (DS_DATA,))},
        }
    )
    check_signatures(zone)
    # RFC 4035 §2.2, §2.3: neither glue nor empty non-terminals are in the chain, delegations are not signed
    order = [APEX, n("a.b.c"), n("ns1"), n("safe"), n("sub"), n("*.w")]
    assert list(zone.made) == order
    assert {owner: signed_types(made) for owner, made in zone.made.items()} == {
        APEX: {NS, SOA, DNSKEY, NSEC},
        n("a.b.c"): {TXT, NSEC},
        n("ns1"): {A, NSEC},
        n("safe"): {DS, NSEC},
        n("sub"): {NSEC},
        n("*.w"): {A, NSEC},
    }
    kinds = [{NS, SOA, DNSKEY}, {TXT}, {A}, {NS, DS}, {NS}, {A}]
    assert (
        links(zone.made)
        == {
            owner: (300, nsec_rdata(following, kind | {RRSIG, NSEC}))  # RFC 9077: the TTL of negative answers
            for owner, following, kind in zip(order, [*order[1:], APEX], kinds, strict=True)
        }
    )


def test_a_change_signs_what_it_must_and_no_more():
    zone = Zone({APEX: apex(), n("a"): {A: address()}, n("m"): {A: address()}, n("z"): {A: address()}})
    before = dict(zone.made)
    made = zone.change({APEX: apex(2), n("b"): {A: address(7)}})
    assert set(made) == {APEX, n("a"), n("b")}  # the serial; the link to the new name; the name
    fresh = {
        (owner, covered(rrsig))
        for owner, node in made.items()
        for rrsig in node[RRSIG].rdatas
        if owner not in before or rrsig not in before[owner][RRSIG].rdatas
    }
    assert fresh == {(APEX, SOA), (n("a"), NSEC), (n("b"), A), (n("b"), NSEC)}
    check_signatures(zone)


@pytest.mark.parametrize("seed", range(8))
def test_random_changes_leave_the_chain_that_signing_anew_makes(seed):
    rng = random.Random(seed)
    labels = ["a", "b", "*", "a.a", "b.a", "a.b", "x.a.b", "*.b", "c.x.a.b", "z"]
    zone = Zone({APEX: apex()})
    for serial in range(2, 60):
        changes: dict[bytes, Node] = {APEX: apex(serial)}
        for label in rng.sample(labels, rng.randint(1, 4)):
            kind = rng.randrange(5)
            if kind == 0 and not label.startswith("*"):
                changes[n(label)] = {
                    NS: RRset(60, (n("ns1"),)),
                    **({DS: RRset(60, (DS_DATA,))} if serial % 2 else {}),
                }
            elif kind < 3:
                changes[n(label)] = {A: address(rng.randrange(3), rng.choice((60, 300)))}
            else:
                changes[n(label)] = {}
        zone.change(changes)
        anew = dict(sign_zone(APEX, zone.walk(), ZoneSigner(APEX, KEY, NOW_S)))
        assert zone.made == anew, f"serial {serial}: {changes}"
    check_signatures(zone)


def test_signatures_are_renewed_when_they_are_due_and_not_before():
    zone = Zone({APEX: apex(), **{n(f"h{number}"): {A: address()} for number in range(20)}})
    lefts = sorted(
        min(seconds_left(rrsig, NOW_S) for rrsig in made[RRSIG].rdatas) for made in zone.made.values()
    )
    assert DNSSEC_SIGNATURE_S - DNSSEC_SPREAD_S < lefts[0] < lefts[-1] <= DNSSEC_SIGNATURE_S
    early = NOW_S + lefts[0] - DNSSEC_REFRESH_S - DNSSEC_AHEAD_S
    before = dict(zone.made)
    zone.change({APEX: apex(2)} | {owner: node for owner, node in zone.now.items() if owner != APEX}, early)
    assert {owner for owner in before if before[owner] != zone.made[owner]} == {APEX}
    late = NOW_S + lefts[-1] - DNSSEC_REFRESH_S + 1
    zone.change({APEX: apex(3)} | {owner: node for owner, node in zone.now.items() if owner != APEX}, late)
    assert not [owner for owner in before if before[owner][RRSIG] == zone.made[owner][RRSIG]]
    check_signatures(zone, late)
