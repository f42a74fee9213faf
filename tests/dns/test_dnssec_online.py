"""Online signing of pkarr origins (RFC 9824), checked section by section and with validators."""

import asyncio
import time
from itertools import product

import dns.dnssec
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import msgspec
import pytest

from aspen.base.z32 import encode_key
from aspen.dns.dnssec.online import DNSSEC_ONLINE_STEP_S
from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys, with_rollover
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from tests.support.dns.answerer import TRANSPORTS, OriginAnswerer, query_of
from tests.support.dns.packets import KEY
from tests.support.dns.validators import delv, outline, resolved, strict_unbound, stub
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

ORIGIN = "keys.test."
Z32 = encode_key(KEY)
OTHER = encode_key(bytes(32))
NODE = encode_key(bytes([7] * 32))
PATTERNS = encode_key(bytes([9] * 32))
PACKET = """
_iroh 30 TXT "relay=https://relay.example./"
@ 300 A 192.0.2.1
@ 300 NS elsewhere.test.
www 60 CNAME KEY.
lost 60 CNAME nope.KEY.
mail 60 MX 10 www.KEY.
deep.er.down 60 TXT "deep"
forged 60 NSEC zzz.keys.test. A
"""
WITH_PATTERNS = """
*.w 60 TXT "wild"
svc 60 HTTPS 1 host.KEY. alpn=h2
old 60 DNAME new.KEY.
h.new 60 A 192.0.2.4
"""
ZONE = """
www A 192.0.2.9
*.w TXT "wild"
sub NS ns.sub
ns.sub A 192.0.2.5
safe NS ns1
safe DS 1 13 2 00000000000000000000000000000000000000000000000000000000000000ff
old DNAME new
h.new A 192.0.2.4
mail MX 10 www
"""
RING, NEXT = (msgspec.convert([[[number.to_bytes(32)]]], KeyRing) for number in (7, 8))  # as stored
ANCHORS = [f"DNSKEY {format_rdata(dns.rdatatype.DNSKEY, ZoneKeys(RING).published[0].dnskey)}"]
NOW_S = 1_800_000_000

# Name, type, the types in each section, and the NSEC bitmap. Signed answers never use NXDOMAIN here.
QUESTIONS = {
    "a packet's record": (f"_iroh.{Z32}", "TXT", "TXT RRSIG/", ""),
    "another type of it": (f"_iroh.{Z32}", "A", "/SOA RRSIG NSEC RRSIG", "TXT RRSIG NSEC"),
    "no delegation of a key": (Z32, "NS", "/SOA RRSIG NSEC RRSIG", "A RRSIG NSEC"),
    "a key's own records": (Z32, "TXT", "/SOA RRSIG NSEC RRSIG", "A RRSIG NSEC"),
    "an empty non-terminal": (f"er.down.{Z32}", "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC"),
    "a missing key": (OTHER, "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "no key": ("0" * 52, "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "a name under it": (f"_iroh.{OTHER}", "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "an alias in a packet": (f"www.{Z32}", "A", "CNAME RRSIG A RRSIG/", ""),
    "an alias to another type": (f"www.{Z32}", "TXT", "CNAME RRSIG/SOA RRSIG NSEC RRSIG", "A RRSIG NSEC"),
    "an alias to nowhere": (f"lost.{Z32}", "A", "CNAME RRSIG/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "data with names": (f"mail.{Z32}", "MX", "MX RRSIG/", ""),
    "a packet's wildcard": (f"x.w.{PATTERNS}", "TXT", "TXT RRSIG/", ""),
    "its other types": (f"x.w.{PATTERNS}", "A", "/SOA RRSIG NSEC RRSIG", "TXT RRSIG NSEC"),
    "a packet's service": (f"svc.{PATTERNS}", "HTTPS", "HTTPS RRSIG/", ""),
    "a packet's DNAME": (f"h.old.{PATTERNS}", "A", "DNAME RRSIG CNAME A RRSIG/", ""),
    "the SOA": ("@", "SOA", "SOA RRSIG/", ""),
    "the key": ("@", "DNSKEY", "DNSKEY RRSIG/", ""),
    "what asks the parent for a DS": ("@", "CDS", "CDS RRSIG/", ""),
    "the apex": ("@", "TXT", "/SOA RRSIG NSEC RRSIG", "NS SOA RRSIG NSEC DNSKEY CDS CDNSKEY"),
    "a node's record": (f"_iroh.{NODE}", "TXT", "TXT RRSIG/", ""),
    "the nodes": ("_aspen._udp", "SRV", "SRV RRSIG/", ""),
    "a node's name": ("node-1._aspen._udp", "A", "A RRSIG/", ""),
    "a node's other types": ("node-1._aspen._udp", "TXT", "/SOA RRSIG NSEC RRSIG", "A RRSIG NSEC"),
    "a key of the store": ("port.web.kv", "TXT", "TXT RRSIG/", ""),
    "its other types ": ("port.web.kv", "A", "/SOA RRSIG NSEC RRSIG", "TXT RRSIG NSEC"),
    "a folder of the store": ("web.kv", "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC"),
    "no key of the store": ("nope.kv", "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "the store's name": ("kv", "SOA", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC"),
    "no DS there": ("kv", "DS", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC"),
    "the NSEC": (f"_iroh.{Z32}", "NSEC", "NSEC RRSIG/", "TXT RRSIG NSEC"),
    "an NSEC of a packet": (f"forged.{Z32}", "NSEC", "NSEC RRSIG/", "RRSIG NSEC"),
    "a signature": (f"_iroh.{Z32}", "RRSIG", "RRSIG/", ""),
}
IN_A_ZONE = {
    "data": ("www", "A", "A RRSIG/", ""),
    "a wildcard": ("x.w", "TXT", "TXT RRSIG/", ""),
    "its other types": ("x.w", "A", "/SOA RRSIG NSEC RRSIG", "TXT RRSIG NSEC"),
    "no name": ("nope", "A", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "a DNAME": ("h.old", "A", "DNAME RRSIG CNAME A RRSIG/", ""),
    "an unsigned delegation": ("q.sub", "A", "/NS NSEC RRSIG", "NS RRSIG NSEC"),
    "no DS": ("sub", "DS", "/SOA RRSIG NSEC RRSIG", "NS RRSIG NSEC"),
    "a signed delegation": ("q.safe", "A", "/NS DS RRSIG", ""),
    "a DS": ("safe", "DS", "DS RRSIG/", ""),
}
ALIKE = "the key", "what asks the parent for a DS", "a packet's record", "a missing key", "a key of the store"
IN_A_ZONE |= {kind: QUESTIONS[kind] for kind in ALIKE}

# For validators
RESOLVED = [each[:3] for each in QUESTIONS.values() if each[1] not in ("NSEC", "RRSIG", "DS")]
RESOLVED += [(Z32, "A", "A RRSIG/"), ("@", "NS", "NS RRSIG/"), ("kv", "NS", "/")]


def origin(with_primary_zone: bool = False, ring: KeyRing | None = RING, now_s=NOW_S, signed=True, **limits):
    server = OriginAnswerer(ORIGIN, now_s, ZONE * with_primary_zone, bytes([7] * 32), **limits)
    server.publish(PACKET, KEY)
    server.publish(WITH_PATTERNS, bytes([9] * 32))
    if signed:
        server.sign(ring)
    return server


def name_of(relative: str) -> str:
    return ORIGIN if relative == "@" else f"{relative}.{ORIGIN}"


def ask(server: OriginAnswerer, relative: str, rrtype: str = "TXT", by: str = "TCP", **options):
    return server.ask(name_of(relative), rrtype, by, **options)


def validate(reply: dns.message.Message, now_s: int = NOW_S, ring: KeyRing = RING) -> None:
    """Check with dnspython that every RRset that must be signed has a valid signature."""
    dnskeys = [format_rdata(dns.rdatatype.DNSKEY, key.dnskey) for key in ZoneKeys(ring).published]
    keys = dns.rrset.from_text_list(ORIGIN, 3_600, "IN", "DNSKEY", dnskeys)
    for section in (reply.answer, reply.authority):
        signatures = {(each.name, each.covers): each for each in section if each.covers}
        dnames = [each.name for each in section if each.rdtype == dns.rdatatype.DNAME]
        for rrset in section:
            is_cut = rrset.rdtype == dns.rdatatype.NS and section is reply.authority
            is_made = rrset.rdtype == dns.rdatatype.CNAME and any(map(rrset.name.is_subdomain, dnames))
            if not (rrset.covers or is_cut or is_made):
                for signature in signatures[rrset.name, rrset.rdtype]:
                    dns.dnssec.validate_rrsig(rrset, signature, {keys.name: keys}, now=now_s)


def nsec_types(reply: dns.message.Message) -> str:
    """Check the names of the only NSEC record (RFC 9824 §3.1, §3.4) and return its type bitmap."""
    nsecs = [each for each in (*reply.answer, *reply.authority) if each.rdtype == dns.rdatatype.NSEC]
    if not nsecs:
        return ""
    (nsec,) = nsecs
    following, _, bitmap = nsec[0].to_text().partition(" ")
    label, _, above = nsec.name.to_text().partition(".")
    is_cut = bitmap.startswith("NS ") and nsec.name.to_text().lower() != ORIGIN
    assert following == (f"{label}\\000.{above}" if is_cut else f"\\000.{label}.{above}").lower()
    return bitmap.replace("TYPE128", "NXNAME")


@pytest.mark.parametrize("case", [str.lower, str.upper, str.title])
@pytest.mark.parametrize("with_primary_zone", [False, True], ids=["an origin", "a zone with its name"])
def test_rfc9824_3_sections(with_primary_zone, case):
    for kind, (relative, rrtype, sections, bitmap) in (IN_A_ZONE if with_primary_zone else QUESTIONS).items():
        reply = origin(with_primary_zone).ask(case(name_of(relative)), rrtype)
        assert (reply.rcode(), outline(reply), nsec_types(reply)) == (0, sections, bitmap), kind
        validate(reply)


def test_rfc9824_nxdomain_is_opt_in_and_nxname_is_no_query_type():
    server = origin()
    compact = dns.flags.DO | 0x4000
    for name, rcode in ((OTHER, dns.rcode.NXDOMAIN), (Z32, dns.rcode.NOERROR)):
        reply = ask(server, name, ednsflags=compact)
        assert (reply.rcode(), reply.ednsflags & 0xFFFF) == (rcode, compact)
        validate(reply)
    assert not ask(server, OTHER).ednsflags & 0x4000
    for name, by in product((Z32, "www"), TRANSPORTS):
        reply = ask(origin(), name, "TYPE128", by)
        assert (reply.rcode(), [each.code for each in reply.options]) == (dns.rcode.FORMERR, [30])


def test_negative_ttl_is_three_seconds():
    for name in (f"_iroh.{OTHER}", OTHER, f"nope.{Z32}", Z32, "nope"):
        reply = ask(origin(), name)
        assert {rrset.ttl for rrset in reply.authority} == {3}
        validate(reply)


def test_answers_without_do_match_an_unsigned_origin():
    signed = origin()
    unsigned = origin(signed=False)
    for (name, rrtype, sections, _), edns, by in product(QUESTIONS.values(), (None, 0), ("UDP", "TCP")):
        if rrtype not in ("DNSKEY", "CDS") and not (name.endswith("kv") and sections[0] == "/"):
            query = query_of(name_of(name), rrtype, want_dnssec=False, use_edns=edns)
            assert signed.octets(query, by) == unsigned.octets(query, by)
    assert outline(ask(signed, "@", "DNSKEY", want_dnssec=False)) == "DNSKEY/"
    # No subdomain appears as a separate zone, to any client.
    assert ask(signed, "kv", "SOA", want_dnssec=False).authority[0].name.to_text() == ORIGIN


@pytest.mark.parametrize("with_primary_zone", [False, True])
def test_cache_answers_as_the_pipeline_does(with_primary_zone):
    server = origin(with_primary_zone)
    queries = [
        query_of(case(name_of(relative)), rrtype, **options)
        for relative, rrtype, *_ in (*QUESTIONS.values(), *IN_A_ZONE.values())
        for case in (str.lower, str.upper)
        for options in ({"want_dnssec": False}, {}, {"payload": 512})
    ]
    count = server.count_cached_answers(2 * queries)  # the second pass uses the cache
    server.publish("_iroh 60 TXT changed\n@ 60 AAAA 2001:db8::1", KEY)
    count += server.count_cached_answers(queries)
    server.turn(DNSSEC_ONLINE_STEP_S // 2)
    assert count + server.count_cached_answers(queries) > 200


def test_signatures_are_deterministic_within_a_day():
    query = query_of(name_of(OTHER), "TXT")
    server = origin()
    changes = 0
    first = origin().octets(query, "UDP")
    for now_s in range(NOW_S, NOW_S + 2 * DNSSEC_ONLINE_STEP_S, 600):
        reply = server.octets(query, "UDP")
        validate(dns.message.from_wire(reply), now_s)
        if reply != first:
            changes += 1
            first = origin(now_s=now_s).octets(query, "UDP")
        assert reply == first
        server.turn(600)
    assert 2 <= changes <= 4  # the SOA and the NSEC, each at its own time of day


def test_signature_cache_is_case_insensitive_and_bounded():
    server = origin()
    for case in 2 * (str.lower, str.upper, str.title):
        server.ask(case(name_of(f"_iroh.{Z32}")), "TXT")
        ask(server, f"mail.{Z32}".upper(), "MX")
    assert server.signatures() == (2, 0)
    server = origin(cache=20)
    for number in range(100):
        ask(server, f"n{number}")
    assert server.signatures() == (101, 0)  # an NSEC each, and the SOA once
    ask(server, "n80")
    assert server.signatures() == (102, 0)


def test_signing_rate_limit_sends_clients_to_tcp():
    server = origin(per_s=10)
    replies = [ask(server, f"n{number}", by="UDP") for number in range(12)]
    assert [bool(reply.flags & dns.flags.TC) for reply in replies] == [False] * 9 + [True] * 3
    assert (replies[-1].authority, server.signatures()[1]) == ([], 3)
    assert not ask(server, "n12", by="UDP", want_dnssec=False).flags & dns.flags.TC
    for name, by, later_s in (("n0", "UDP", 0), ("n11", "TCP", 0), ("n12", "UDP", 1)):
        server.turn(later_s)
        reply = ask(server, name, by=by)
        assert reply.authority
        validate(reply)


def test_process_without_key_sends_nothing_unsigned():
    for server, has_key in ((origin(ring=None), False), (origin(now_s=0), True)):
        for relative, rrtype, *_ in QUESTIONS.values():
            if rrtype not in ("DNSKEY", "CDS") or has_key:
                reply = ask(server, relative, rrtype, "UDP")
                assert (reply.flags & dns.flags.TC, reply.answer) == (dns.flags.TC, [])
                assert ask(server, relative, rrtype).rcode() == dns.rcode.SERVFAIL


def test_both_keys_are_published_during_rollover():
    ring = with_rollover(RING, NEXT.keys, NOW_S, online=True)
    reply = ask(origin(ring=ring), "@", "DNSKEY")
    assert [len(rrset) for rrset in reply.answer] == [2, 2]
    validate(reply, ring=ring)
    validate(ask(origin(ring=ring), "@", "SOA"))


def mixed_case(name: str) -> str:
    return "".join(each.upper() if place % 3 else each for place, each in enumerate(name))


@pytest.mark.slow
@pytest.mark.parametrize("with_primary_zone", [False, True])
async def test_delv_validates_every_answer(with_primary_zone, tmp_path):
    async with origin(with_primary_zone, now_s=time.time()).serving() as port:
        for name, rrtype, _ in RESOLVED:
            asked = mixed_case(name_of(name)), rrtype
            assert "fully validated" in await delv(tmp_path, port, ORIGIN, ANCHORS, *asked), asked


@pytest.mark.slow
@pytest.mark.parametrize("with_primary_zone", [False, True])
async def test_unbound_validates_every_answer_and_finds_new_keys(with_primary_zone, tmp_path):
    server = origin(with_primary_zone, now_s=int(time.time()))
    async with server.serving() as port, asyncio.timeout(60):
        with strict_unbound(tmp_path, ORIGIN, ANCHORS, stub(ORIGIN, port)) as resolver:
            for (name, rrtype, sections), case in product(RESOLVED, (str.lower, mixed_case)):
                rrsets = sum(each != "RRSIG" for each in sections.partition("/")[0].split())
                assert await resolved(resolver, case(name_of(name)), rrtype) == ("NOERROR", True, rrsets)
            # Publish keys adjacent to a denied one: first after a query for another name, then for the same
            # name.
            keys = [bytes(31) + bytes((last,)) for last in (1, 2)]
            first, second = (name_of(f"_iroh.{encode_key(key)}") for key in keys)
            for denied in (first.removeprefix("_iroh."), second):
                assert await resolved(resolver, denied, "TXT") == ("NOERROR", True, 0)
            for key in keys:
                server.publish('_iroh 30 TXT "relay=https://relay.example./"', key)
            assert await resolved(resolver, first, "TXT") == ("NOERROR", True, 1)
            await eventually(
                lambda: resolved(resolver, second, "TXT"),
                "the denial expires from Unbound's cache",
                until=lambda answer: answer == ("NOERROR", True, 1),
            )


LONG = ".".join(["y" * 61] * 3)
B62 = "b" * 62
X55 = "x" * 55
SIBLINGS = {"a": "a\\000", "\\255" * 63 + ".a": "a\\000", "\\255" * 63: "@"}
SIBLINGS |= {B62 + "b": B62 + "c", B62 + "\\@": B62 + "[", B62 + "\\255": "b" * 61 + "c"}  # full labels
SIBLINGS |= {f"{x}.{LONG}": f"{x}\\000.{LONG}" for x in (X55, X55 + "x")}  # names that are almost full
SIBLINGS |= {f"{X55}xx.{LONG}": f"{X55}xy.{LONG}"}


@pytest.mark.parametrize(("name", "sibling"), SIBLINGS.items())
def test_rfc4470_4_successor_name(name, sibling):
    """The successor is the first name below, if it fits. After a delegation it is the first not below."""
    server = OriginAnswerer(ORIGIN, NOW_S, f"{name} NS ns1", bytes(32))
    server.sign(RING)
    has_room = len(name_from_text(name_of(name))) < 254
    below = f"\\000.{name}" if has_room else sibling
    for each, rrtype, following in ((server, "DS", sibling), (origin(), "A", below)):
        assert str(ask(each, name, rrtype).authority[2][0].next) == name_of(following)
