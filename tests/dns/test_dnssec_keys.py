"""DNSSEC keys and records: the examples of RFC 4034, 6605 and 8080, and keys from Knot and PowerDNS."""

import base64
import functools
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from aspen.dns.dnssec import records
from aspen.dns.dnssec.key_files import check_key, read_key, with_roles
from aspen.dns.dnssec.keys import Role, StoredKey, ZoneKey, build_ds
from aspen.dns.dnssec.records import DNSKEY, nsec_rdata, rrsig_fields, seconds_left, type_covered
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.errors import InputError
from tests.support.dns.signed_world import APEX, ZONE, run

pytestmark = pytest.mark.both_loops

A = 1
NOW_S = 1_800_000_000
POWERDNS_SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")
PKCS8 = serialization.Encoding.DER, serialization.PrivateFormat.PKCS8
# RFC 6605 §6.1
SECRET = base64.b64decode("GU6SnQ/Ou+xC5RumuIUIuJZteXT2z0O/ok1s38Et6mQ=")
PUBLIC = "GojIhhXUN/u4v54ZQqGSnyhWJwaubCvTmeexv7bR6edbkrSqQpF64cYbcB7wNcP+e+MAnLr+Wi9xMWyQLc8NAA=="
SIGNATURE = "qx6wLYqmh+l9oCKTN6qIc+bw6ya+KJ8oMz0YP107epXAyGmt+3SNruPFKG7tZoLBLlUzGGus7ZwmwWep666VCw=="


def test_private_key_file_formats():
    def pem(octets: bytes) -> str:
        body = base64.b64encode(octets).decode()
        return f"-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"

    def bind(algorithm: int, secret: bytes = SECRET) -> str:
        encoded = base64.b64encode(secret).decode()
        return f"Private-key-format: v1.3\nAlgorithm: {algorithm} (ITS NAME)\nPrivateKey: {encoded}\n"

    private = ec.derive_private_key(int.from_bytes(SECRET), ec.SECP256R1())
    der = private.private_bytes(*PKCS8, serialization.NoEncryption())
    assert read_key(pem(der)).secret == read_key(bind(13) + "Created: 20260101000000\n").secret == SECRET
    at = der.index(SECRET)
    damaged = der[: at - 1], der[:at], der[: at + 9], der[: at - 1] + b"\x24" + der[at:]
    for wrong, reason in (
        (bind(16), "must be one of RSASHA256, RSASHA512, ECDSAP256SHA256, ECDSAP384SHA384, ED25519"),
        (bind(13, 48 * b"k"), "not a private key of algorithm 13"),
        (bind(8), "not a private key of algorithm 8"),
        (bind(13)[:-20], "private key"),
        (bind(13).replace("GU6S", "~~~~"), "private key"),
        ("", "neither a .private file nor PEM"),
        (pem(bytes(3)), "no private key"),
        *((pem(octets), "the PEM file is damaged") for octets in damaged),
    ):
        with pytest.raises(InputError, match=reason):
            read_key(wrong)


def test_unusable_keys_are_rejected():
    private = rsa.generate_private_key(65_537, 2_048)
    encrypted = private.private_bytes(*PKCS8, serialization.BestAvailableEncryption(b"secret"))
    for key in ((encrypted, 8), (b"", 8), (bytes(32), 13), (b"", 13), (b"short", 15), (b"", 99)):
        with pytest.raises(InputError, match=r"not a private key|must be one of"):
            check_key(StoredKey(*key))
    ksk = StoredKey(bytes(31) + b"a", role=Role.KSK)
    zsk = StoredKey(bytes(31) + b"b", role=Role.ZSK)
    assert [key.role for key in with_roles([ksk])] == [Role.CSK]
    assert with_roles([ksk, zsk]) == (ksk, zsk)
    for several in ([], [zsk], [zsk, zsk], [ksk, zsk, zsk], [ksk, StoredKey(b"b" * 32, 15, Role.ZSK)]):
        with pytest.raises(InputError, match=r"one KSK and one ZSK|the same algorithm"):
            with_roles(several)


def test_rfc6605_example():
    key = ZoneKey(StoredKey(SECRET))
    zone = name_from_text("example.net")
    assert key.dnskey == bytes((1, 1, 3, 13)) + base64.b64decode(PUBLIC)
    assert key.tag == 55648
    digest = "b4c8c1fe2e7477127b27115656ad6256f424625bf5c1e2770ce6d6e37df61d17"
    assert build_ds(zone, key.dnskey).hex() == f"{55648:04x}0d02{digest}"
    owner = name_from_text("www.example.net")
    address = RRset(3600, (bytes((192, 0, 2, 1)),))
    fields = rrsig_fields(owner, A, 3600, 13, 55648, zone, (1_281_607_479, 1_284_026_679))
    public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), b"\x04" + base64.b64decode(PUBLIC))
    r, s = divmod(int.from_bytes(base64.b64decode(SIGNATURE)), 2**256)
    data = records.signed_data(fields, owner, A, address)
    public.verify(encode_dss_signature(r, s), data, ec.ECDSA(hashes.SHA256()))
    assert key.sign(data) == ZoneKey(StoredKey(SECRET)).sign(data)  # RFC 6979


def test_rfc8080_example():
    """The first example of §6.1. Ed25519 signatures are deterministic."""
    key = ZoneKey(StoredKey(base64.b64decode("ODIyNjAzODQ2MjgwODAxMjI2NDUxOTAyMDQxNDIyNjI="), 15))
    assert key.dnskey[4:] == base64.b64decode("l02Woi0iS8Aa25FQkUd9RMzZHJpBoRQwAQEX1SxZJA4=")
    assert key.tag == 3613
    mx = RRset(3600, (b"\x00\x0a" + b"\x04mail" + APEX,))
    fields = rrsig_fields(APEX, 15, 3600, 15, 3613, APEX, (1_438_207_200, 1_440_021_600))
    signature = "oL9krJun7xfBOIWcGHi7mag5/hdZrKWw15jPGrHpjQeRAvTdszaPD+QLs3fx8A4M3e23mRZ9VrbpMngwcrqNAg=="
    assert key.sign(records.signed_data(fields, APEX, 15, mx)) == base64.b64decode(signature)


def test_rrsig_fields():
    rrsig = rrsig_fields(b"\x01*\x01a" + APEX, A, 60, 13, 7, APEX, (NOW_S - 5, NOW_S + 9)) + bytes(64)
    assert rrsig[3] == 3  # RFC 4034 §3.1.3: without the asterisk
    assert (type_covered(rrsig), records.original_ttl(rrsig), records.signer_name(rrsig)) == (A, 60, APEX)
    assert (seconds_left(rrsig, NOW_S), records.seconds_since_inception(rrsig, NOW_S)) == (9, 5)
    assert (seconds_left(rrsig, NOW_S + 10), records.seconds_since_inception(rrsig, NOW_S - 6)) == (-1, -1)


def test_rfc4034_type_bitmap():
    # §4.3: A, MX, RRSIG, NSEC and TYPE1234
    wire = bytes.fromhex("0006400100000003") + bytes((4, 27)) + bytes(26) + b"\x20"
    assert nsec_rdata(b"", (1, 15, 46, 47, 1234)) == wire


@pytest.mark.parametrize("algorithm", ["8", "10", "13", "14", "15"])
def test_reads_knot_keys(algorithm, tmp_path):
    keymgr = functools.partial(run, tmp_path, "keymgr", "-D", str(tmp_path), ZONE)
    for _ in range(1 if algorithm in ("8", "10") else 4):
        keymgr("generate", f"algorithm={algorithm}", "ksk=yes")
    shown = keymgr("ds").replace(" ", "").lower()
    for pem in tmp_path.glob("keys/*.pem"):
        key = read_key(pem.read_text(), rsa_algorithm=int(algorithm))
        assert build_ds(APEX, ZoneKey(key).dnskey)[4:].hex() in shown


@pytest.mark.skipif(not POWERDNS_SCHEMA.exists(), reason="PowerDNS with SQLite is not installed")
@pytest.mark.parametrize(
    ("algorithm", "roles"),
    [("rsasha256 2048", "ksk"), ("ecdsa256", "ksk zsk"), ("ecdsa384", "ksk"), ("ed25519", "ksk zsk")],
)
async def test_zone_from_powerdns_keeps_its_ds(algorithm, roles, member, tmp_path):
    (tmp_path / "pdns.conf").write_text("launch=gsqlite3\ngsqlite3-database=database\ngsqlite3-dnssec=yes\n")
    with closing(sqlite3.connect(tmp_path / "database")) as database:
        database.executescript("PRAGMA synchronous = OFF;" + POWERDNS_SCHEMA.read_text())  # noqa: ASYNC240
    powerdns = functools.partial(run, tmp_path, "pdnsutil", "--config-dir=.")
    powerdns("create-zone", ZONE, f"ns1.{ZONE}")
    powerdns("add-record", ZONE, "ns1", "A", "192.0.2.53")
    keys = []
    dnskeys = set()
    for number, role in enumerate(roles.split(), 1):
        powerdns("add-zone-key", ZONE, role, "active", *algorithm.split())
        keys.append(read_key(powerdns("export-zone-key", ZONE, str(number)), role=Role[role.upper()]))
        dnskeys.add(powerdns("export-zone-dnskey", ZONE, str(number)).partition(" DNSKEY ")[2])
    await member.bring_in(powerdns("list-zone", ZONE))
    await member.import_keys(keys)
    assert f" DS {(await member.secure()).ds.lower()} ;" in powerdns("export-zone-ds", ZONE)
    assert {format_rdata(DNSKEY, rdata) for rdata in member.published(DNSKEY)} == dnskeys


async def test_parent_may_already_have_ds_of_imported_keys(member):
    await member.create()
    member.replace_keys("csk")
    assert "already, leave it there. If not, add it on 20" in (await member.secure()).next


async def test_status_reports_a_rollover_right_after_a_move(member):
    await member.create()
    member.replace_keys("ksk", "zsk")
    await member.secure()
    message = (await member.roll_over("zsk")).next
    assert message.startswith("A ZSK rollover has begun.")
    assert "The new key starts signing on 20" in message
    assert "If the parent zone has the DS record" in message
