"""Origins that are signed while answering (RFC 9824): section by section, and as validators see them."""

from collections.abc import Sequence
from typing import Any

import dns.dnssec
import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import pytest
from dns_zones import MemoryZones, zone_from_text
from packets import KEY, MemoryRecords, make_packet
from test_dns_key_texts import Keys

from aspen.dns.answer.cluster_records import LiveNodes, PublishedNode, split
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.answer.templates import Templates
from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.dnssec.online import OnlineSigning, next_name, next_sibling
from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys, with_rollover
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.zone import canonical_order
from aspen.limits import DNSSEC_ONLINE_STEP_S
from aspen.z32 import encode_key

ORIGIN = "keys.test."
Z32, OTHER, NODE = encode_key(KEY), encode_key(bytes(32)), encode_key(bytes([7] * 32))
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
RING = KeyRing((StoredKey(bytes(31) + b"\x07"),))
NOW_S = 1_800_000_000

# Name, type, the types of each section, and what the NSEC says. Signed answers have NXDOMAIN for no name.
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
    "the key": ("@", "DNSKEY", "DNSKEY RRSIG/", ""),
    "what asks the parent for a DS": ("@", "CDS", "CDS RRSIG/", ""),
    "a packet's record": (f"_iroh.{Z32}", "TXT", "TXT RRSIG/", ""),
    "a missing key": (OTHER, "TXT", "/SOA RRSIG NSEC RRSIG", "RRSIG NSEC NXNAME"),
    "a key of the store": ("port.web.kv", "TXT", "TXT RRSIG/", ""),
}


def make_view(
    *,
    authored: bool = False,
    ring: KeyRing | None = RING,
    now_s: int = NOW_S,
    online: OnlineSigning | None = None,
) -> View:
    """An origin, signed with this key; None for a process that doesn't have it."""
    packets = MemoryRecords()
    packets.put(make_packet(PACKET))
    packets.put(make_packet(WITH_PATTERNS, PATTERNS), bytes([9] * 32))
    live = LiveNodes()
    live.replace([PublishedNode(1, bytes([7] * 32), (("192.0.2.7", 7300),))])
    zones = MemoryZones([zone_from_text(ORIGIN, ZONE)] if authored else [])
    keys = Keys(**{"dns/web/port": b"8080"})
    view = View.build(packets, DnsSettings(origins=(ORIGIN,), kv_prefix="dns/"), zones, live, keys, online)
    view.touch.now_s = now_s
    view.online.replace({name_from_text(ORIGIN): None if ring is None else ZoneKeys(ring)})
    return view


def packets_of(view: View) -> MemoryRecords:
    packets, _ = split(view.records)
    assert isinstance(packets, MemoryRecords)
    return packets


def name_of(relative: str) -> str:
    return ORIGIN if relative == "@" else f"{relative}.{ORIGIN}"


def ask(
    view: View, name: str, rrtype: str, transport: DnsTransport = DnsTransport.TCP, **options: Any
) -> dns.message.Message:
    query = dns.message.make_query(name, rrtype, **{"want_dnssec": True, **options})
    reply = respond(query.to_wire(), view, transport)
    assert reply is not None
    return dns.message.from_wire(reply)


def types(section: Sequence[dns.rrset.RRset]) -> str:
    return " ".join(dns.rdatatype.to_text(rrset.rdtype) for rrset in section)


def anchor(ring: KeyRing = RING) -> dict[dns.name.Name, dns.rrset.RRset]:
    keys = [
        dns.rdata.from_wire(dns.rdataclass.IN, dns.rdatatype.DNSKEY, key.dnskey, 0, len(key.dnskey))
        for key in ZoneKeys(ring).published
    ]
    return {dns.name.from_text(ORIGIN): dns.rrset.from_rdata(ORIGIN, 3600, *keys)}


def validate(reply: dns.message.Message, now_s: int = NOW_S) -> None:
    """Validate every signature by dnspython; each RRset that must have one has it."""
    for section in (reply.answer, reply.authority, reply.additional):
        signatures = {
            (each.name, each.covers): each for each in section if each.rdtype == dns.rdatatype.RRSIG
        }
        dnames = [each.name for each in section if each.rdtype == dns.rdatatype.DNAME]
        for rrset in section:
            is_cut = rrset.rdtype == dns.rdatatype.NS and section is reply.authority
            is_made = rrset.rdtype == dns.rdatatype.CNAME and any(
                rrset.name != dname and rrset.name.is_subdomain(dname) for dname in dnames
            )
            if rrset.rdtype == dns.rdatatype.RRSIG or is_cut or is_made or section is reply.additional:
                continue
            dns.dnssec.validate(rrset, signatures[(rrset.name, rrset.rdtype)], anchor(), now=now_s)


def nsec_types(reply: dns.message.Message) -> str:
    """The bitmap of the only NSEC, after a look at its names (RFC 9824 §3.1, §3.4)."""
    found = [each for each in (*reply.answer, *reply.authority) if each.rdtype == dns.rdatatype.NSEC]
    if not found:
        return ""
    (nsec,) = found
    following, _, bitmap = nsec[0].to_text().partition(" ")
    label, _, above = nsec.name.to_text().partition(".")
    is_cut = bitmap.startswith("NS ") and nsec.name != dns.name.from_text(ORIGIN)
    assert following == (f"{label}\\000.{above}" if is_cut else f"\\000.{label}.{above}").lower()
    return bitmap.replace("TYPE128", "NXNAME")


@pytest.mark.parametrize("case", [str.lower, str.upper, str.title])
@pytest.mark.parametrize("kind", QUESTIONS)
def test_rfc9824_3_sections_of_an_origin(kind, case):
    relative, rrtype, sections, bitmap = QUESTIONS[kind]
    reply = ask(make_view(), case(name_of(relative)), rrtype)
    assert (reply.rcode(), f"{types(reply.answer)}/{types(reply.authority)}") == (0, sections), (
        reply.to_text()
    )
    assert nsec_types(reply) == bitmap
    if rrtype != "RRSIG":
        validate(reply)


@pytest.mark.parametrize("kind", IN_A_ZONE)
def test_rfc9824_3_sections_of_a_zone_with_an_origin_s_name(kind):
    relative, rrtype, sections, bitmap = IN_A_ZONE[kind]
    reply = ask(make_view(authored=True), name_of(relative), rrtype)
    assert (reply.rcode(), f"{types(reply.answer)}/{types(reply.authority)}") == (0, sections), (
        reply.to_text()
    )
    assert nsec_types(reply) == bitmap
    validate(reply)


def test_rfc9824_5_1_the_response_code_for_those_who_want_it():
    view = make_view()
    compact = dns.flags.DO | 0x4000
    for name, rcode in ((OTHER, dns.rcode.NXDOMAIN), (Z32, dns.rcode.NOERROR)):
        reply = ask(view, name_of(name), "TXT", ednsflags=compact)
        assert (reply.rcode(), reply.ednsflags & 0xFFFF) == (rcode, compact)
        validate(reply)
    assert not ask(view, name_of(OTHER), "TXT").ednsflags & 0x4000


@pytest.mark.parametrize("transport", DnsTransport)
def test_rfc9824_3_5_nxname_is_no_question(transport):
    for name in (name_of(Z32), name_of("www")):
        reply = ask(make_view(), name, "TYPE128", transport)
        assert reply.rcode() == dns.rcode.FORMERR
        assert [each.code for each in reply.options if isinstance(each, dns.edns.EDEOption)] == [30]


def test_what_may_be_published_soon_is_denied_for_three_seconds():
    for name in (f"_iroh.{OTHER}", OTHER, f"nope.{Z32}", Z32, "nope"):
        reply = ask(make_view(), name_of(name), "TXT")
        assert {rrset.ttl for rrset in reply.authority} == {3}
        validate(reply)


def test_answers_without_do_are_those_of_an_unsigned_origin():
    signed, unsigned = make_view(), make_view()
    unsigned.online.replace({})
    for relative, rrtype, sections, _ in QUESTIONS.values():
        if rrtype in ("DNSKEY", "CDS") or (relative.endswith("kv") and sections[0] == "/"):
            continue  # the SOA there is the origin's
        for options in ({}, {"use_edns": 0}):
            query = dns.message.make_query(name_of(relative), rrtype, **options).to_wire()
            for transport in DnsTransport:
                assert respond(query, signed, transport) == respond(query, unsigned, transport)
    assert types(ask(signed, ORIGIN, "DNSKEY", want_dnssec=False).answer) == "DNSKEY"
    # No part of it is a zone of its own, whoever asks.
    assert ask(signed, name_of("kv"), "SOA", want_dnssec=False).authority[0].name.to_text() == ORIGIN


def test_templates_answer_as_the_pipeline_does():
    for authored in (False, True):
        view = make_view(authored=authored)
        templates, by_template = Templates(view), 0

        def ask_all(view: View = view, templates: Templates = templates) -> int:
            answered = 0
            for relative, rrtype, *_ in (*QUESTIONS.values(), *IN_A_ZONE.values()):
                for name in (name_of(relative), name_of(relative).upper()):
                    for options in ({}, {"want_dnssec": True}, {"want_dnssec": True, "payload": 512}):
                        query = dns.message.make_query(name, rrtype, **options).to_wire()
                        answer = templates.answer(query)
                        if answer is not None:
                            answered += 1
                            assert query[:2] + answer == respond(query, view, DnsTransport.UDP), (
                                name,
                                rrtype,
                            )
            return answered

        for _ in range(2):  # the second time, from what was kept
            by_template += ask_all()
        packets_of(view).put(make_packet("_iroh 60 TXT changed\n@ 60 AAAA 2001:db8::1"))
        by_template += ask_all()
        view.touch.now_s += DNSSEC_ONLINE_STEP_S // 2
        by_template += ask_all()
        assert by_template > 200


# --- signatures -------------------------------------------------------------------------------------


def test_every_node_sends_the_same_signatures_all_day():
    query = dns.message.make_query(name_of(OTHER), "TXT", want_dnssec=True).to_wire()
    first = respond(query, make_view(), DnsTransport.UDP)
    changes = 0
    view = make_view()
    for now_s in range(NOW_S, NOW_S + 2 * DNSSEC_ONLINE_STEP_S, 600):
        view.touch.now_s = now_s
        reply = respond(query, view, DnsTransport.UDP)
        assert reply is not None
        validate(dns.message.from_wire(reply), now_s)
        if reply != first:
            changes += 1
            first = respond(query, make_view(now_s=now_s), DnsTransport.UDP)
        assert reply == first
    assert 2 <= changes <= 4  # the SOA and the NSEC, each at its own time of day


def test_signatures_are_made_once_and_bounded():
    view = make_view()
    for _ in range(3):
        for name in (name_of(f"_iroh.{Z32}"), name_of(f"_IROH.{Z32}").title()):
            ask(view, name, "TXT")
            ask(view, name_of(f"mail.{Z32}".upper()), "MX")
    assert view.online.made == 2


def test_the_cache_is_bounded_and_keeps_what_is_used():
    view = make_view(online=OnlineSigning(cache=20))
    for number in range(100):
        ask(view, name_of(f"n{number}"), "TXT")
    assert view.online.made == 101  # an NSEC each, and the SOA once
    assert len(view.online._recent) + len(view.online._earlier) <= 20


def test_too_many_new_signatures_send_clients_to_tcp():
    view = make_view(online=OnlineSigning(per_s=10))
    replies = [ask(view, name_of(f"n{number}"), "TXT", DnsTransport.UDP) for number in range(12)]
    assert [bool(reply.flags & dns.flags.TC) for reply in replies] == [False] * 9 + [True] * 3
    assert not replies[-1].authority
    assert view.online.delayed == 3
    validate(ask(view, name_of("n0"), "TXT", DnsTransport.UDP))  # known
    validate(ask(view, name_of("n11"), "TXT", DnsTransport.TCP))
    assert not ask(view, name_of("n12"), "TXT", DnsTransport.UDP, want_dnssec=False).flags & dns.flags.TC
    view.touch.now_s += 1
    validate(ask(view, name_of("n12"), "TXT", DnsTransport.UDP))


def test_a_process_without_the_key_sends_nothing_unsigned():
    for view in (make_view(ring=None), make_view(now_s=0)):
        for relative, rrtype, *_ in QUESTIONS.values():
            if relative == "@" and rrtype in ("DNSKEY", "CDS") and view.touch.now_s:
                continue
            reply = ask(view, name_of(relative), rrtype, DnsTransport.UDP)
            assert reply.flags & dns.flags.TC
            assert not reply.answer
            reply = ask(view, name_of(relative), rrtype, DnsTransport.TCP)
            assert reply.rcode() == dns.rcode.SERVFAIL


def test_both_keys_are_published_while_one_follows_the_other():
    ring = with_rollover(RING, (StoredKey(bytes(31) + b"\x08"),), NOW_S, online=True)
    reply = ask(make_view(ring=ring), ORIGIN, "DNSKEY")
    assert [len(rrset) for rrset in reply.answer] == [2, 2]
    for each in reply.answer[1]:
        signature = dns.rrset.from_rdata(ORIGIN, 3600, each)
        dns.dnssec.validate(reply.answer[0], signature, anchor(ring), now=NOW_S)
    validate(ask(make_view(ring=ring), ORIGIN, "SOA"))


@pytest.mark.parametrize(
    ("name", "below", "sibling"),
    [
        ("a.test", "\\000.a.test", "a\\000.test"),
        ("b" * 63 + ".test", "\\000." + "b" * 63 + ".test", "b" * 62 + "c.test"),
        ("b" * 62 + "@.test", "\\000." + "b" * 62 + "@.test", "b" * 62 + "[.test"),
        ("b" * 62 + "\\255.test", "\\000." + "b" * 62 + "\\255.test", "b" * 61 + "c.test"),
        ("\\255" * 63 + ".a.test", "\\000." + "\\255" * 63 + ".a.test", "a\\000.test"),
        ("\\255" * 63 + ".test", "\\000." + "\\255" * 63 + ".test", "test"),
        (".".join(["x" * 61, *["y" * 61] * 3, "test"]), None, "x" * 61 + "\\000." + "y" * 61),
    ],
)
def test_rfc4470_4_the_next_name(name, below, sibling):
    wire, apex = name_from_text(name), name_from_text("test")
    following = next_name(wire, apex)
    assert following == (name_from_text(below) if below else next_sibling(wire, apex))
    after = next_sibling(wire, apex)
    assert after.startswith(name_from_text(sibling).rstrip(b"\0")) or after == name_from_text(sibling)
    if after != apex:
        assert canonical_order(wire) < canonical_order(following) <= canonical_order(after)
        assert canonical_order(after)[: len(canonical_order(wire))] != (canonical_order(wire))
