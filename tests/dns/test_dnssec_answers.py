"""Answers from signed zones (RFC 4035 §3.1): section by section, and as delv and Unbound validate them."""

import asyncio
import subprocess
from typing import Any

import dns.dnssec
import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from dns_zones import MemoryZones, records_in
from loopback import serving
from primaries import NoRecords
from signed_world import SignedWorld, found
from test_dns_unbound import ask, unbound

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.answer.templates import Templates
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet
from aspen.dns.zones.zone import MemoryZone
from aspen.limits import DNSSEC_SIGNATURE_S

ZONE = "ours.test"
RECORDS = """
ns1 A 192.0.2.53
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
# Name, type, response code, and the types of each section: for validators, nothing may be missing.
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


@pytest.fixture
async def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    author = ZoneAuthor(world.proposer, world.zones)
    lines = [line.split(None, 2) for line in RECORDS.strip().splitlines()]
    records = tuple(RecordSet(name, rrtype, 300, (data,)) for name, rrtype, data in lines)
    await author.create(NewZone(ZONE, ("ns1",), records=records))
    await world.security.secure(name_from_text(ZONE))
    yield world
    world.store.close()


def view_of(world: SignedWorld) -> View:
    view = View.build(NoRecords(), DnsSettings(), world.zones)
    view.touch.now_s = int(world.now_s)
    return view


def name_of(relative: str) -> str:
    return f"{ZONE}." if relative == "@" else f"{relative}.{ZONE}."


def types(section: list[Any]) -> str:
    return " ".join(dns.rdatatype.to_text(rrset.rdtype) for rrset in section)


@pytest.mark.parametrize("kind", QUESTIONS)
async def test_sections_with_do(kind, world):
    name, rrtype, rcode, sections, links = QUESTIONS[kind]
    query = dns.message.make_query(name_of(name), rrtype, want_dnssec=True)
    message = respond(query.to_wire(), view_of(world), DnsTransport.TCP)
    assert message is not None
    reply = dns.message.from_wire(message)
    assert dns.rcode.to_text(reply.rcode()) == rcode
    assert f"{types(reply.answer)}/{types(reply.authority)}" == sections, reply.to_text()
    nsec = [rrset for rrset in (*reply.answer, *reply.authority) if rrset.rdtype == dns.rdatatype.NSEC]
    assert [rrset.name.to_text() for rrset in nsec] == [name_of(link) for link in links.split()]
    assert reply.ednsflags & dns.flags.DO
    assert not reply.flags & dns.flags.AD


async def test_answers_without_do_are_those_of_an_unsigned_zone(world):
    zone = world.zone(ZONE)
    unsigned = View.build(NoRecords(), DnsSettings(), MemoryZones([MemoryZone(zone.apex, records_in(zone))]))
    for name, rrtype, *_ in QUESTIONS.values():
        if rrtype in ("DNSKEY", "NSEC"):
            continue
        for options in ({}, {"use_edns": 0}):
            query = dns.message.make_query(name_of(name), rrtype, **options).to_wire()
            for transport in DnsTransport:
                assert respond(query, view_of(world), transport) == respond(query, unsigned, transport)


@pytest.mark.parametrize("dnssec_ok", [False, True])
async def test_signatures_can_be_asked_for(dnssec_ok, world):
    query = dns.message.make_query(name_of("a"), "RRSIG", want_dnssec=dnssec_ok).to_wire()
    message = respond(query, view_of(world), DnsTransport.TCP)
    assert message is not None
    found = dns.message.from_wire(message).answer
    assert {(dns.rdatatype.to_text(rrset.covers), rrset.ttl) for rrset in found} == {
        ("A", 300),
        ("TXT", 300),
        ("NSEC", 3),
    }


async def test_an_additional_address_from_a_wildcard_has_its_signature(world):
    query = dns.message.make_query(name_of("mail"), "MX", want_dnssec=True)
    message = respond(query.to_wire(), view_of(world), DnsTransport.TCP)
    assert message is not None
    address, signature = dns.message.from_wire(message).additional
    keys = world.zone(ZONE).made(name_from_text(ZONE))[dns.rdatatype.DNSKEY]
    ring = dns.rrset.from_text_list(
        f"{ZONE}.", 300, "IN", "DNSKEY", [format_rdata(48, key) for key in keys.rdatas]
    )
    dns.dnssec.validate(address, signature, {ring.name: ring}, now=world.now_s)


async def test_templates_answer_as_the_pipeline_does(world):
    check_templates(world)


def check_templates(world: SignedWorld) -> None:
    names = [name_of(name) for name, *_ in QUESTIONS.values()]
    names += [f"{label}.{above}" for above in names for label in ("x", "Y", "nope", "longer-than-that")]
    names += [
        name_of(name) for name in ("ns1", "hostmaster", "NS1", "aB", "z", "zzz", "mail", "0", "c.d", "d")
    ]
    names += [name.upper() for name in names[:8]]
    view = view_of(world)
    templates, by_template = Templates(view), 0
    for _ in range(2):  # the second time, from what was kept
        for name in names:
            for rrtype in ("A", "AAAA", "TXT", "CAA"):
                for payload in (512, 1232):
                    query = dns.message.make_query(name, rrtype, want_dnssec=True, payload=payload).to_wire()
                    answer = templates.answer(query)
                    if answer is not None:
                        by_template += 1
                        assert query[:2] + answer == respond(query, view, DnsTransport.UDP), (name, rrtype)
        world.now_s += 60
        view.touch.now_s += 60
    assert by_template > 300
    view.touch.now_s += 2 * DNSSEC_SIGNATURE_S
    for name in ("a", "nope"):
        assert (
            templates.answer(dns.message.make_query(name_of(name), "A", want_dnssec=True).to_wire()) is None
        )


async def test_a_signature_that_doesn_t_fit_is_asked_for_by_tcp(world):
    query = dns.message.make_query(name_of("lost"), "A", want_dnssec=True, payload=512).to_wire()
    message = respond(query, view_of(world), DnsTransport.UDP)
    assert message is not None
    reply = dns.message.from_wire(message)
    assert reply.flags & dns.flags.TC
    assert len(message) <= 512


async def test_expired_signatures_are_not_sent(world):
    """A node that was cut off for long: the resolver is to ask another one (RFC 8914 §4.8)."""
    query = dns.message.make_query(name_of("a"), "A", want_dnssec=True).to_wire()
    plain = dns.message.make_query(name_of("a"), "A").to_wire()
    before = respond(plain, view_of(world), DnsTransport.UDP)
    world.now_s += 9 * 86_400
    message = respond(query, view_of(world), DnsTransport.UDP)
    assert message is not None
    assert dns.message.from_wire(message).rcode() == dns.rcode.NOERROR
    world.now_s += DNSSEC_SIGNATURE_S
    message = respond(query, view_of(world), DnsTransport.UDP)
    assert message is not None
    reply = dns.message.from_wire(message)
    assert reply.rcode() == dns.rcode.SERVFAIL
    assert [option.code for option in reply.options if isinstance(option, dns.edns.EDEOption)] == [7]
    assert respond(plain, view_of(world), DnsTransport.UDP) == before


async def test_an_alias_into_another_signed_zone(world):
    """Each record is signed by its own zone's key, not by that of the alias."""
    author = ZoneAuthor(world.proposer, world.zones)
    records = (RecordSet("q", "A", 300, ("192.0.2.7",)),)
    await author.create(NewZone("other.test", ("ns.elsewhere.",), records=records))
    await world.security.secure(name_from_text("other.test"))
    query = dns.message.make_query(name_of("far"), "A", want_dnssec=True).to_wire()
    message = respond(query, view_of(world), DnsTransport.TCP)
    assert message is not None
    alias, its_rrsig, address, rrsig = dns.message.from_wire(message).answer
    for rrset, signature, zone in ((alias, its_rrsig, ZONE), (address, rrsig, "other.test")):
        apex, dnskey = dns.name.from_text(zone), (await world.security.status(name_from_text(zone))).dnskey
        keys = dns.rrset.from_text(apex, 300, "IN", "DNSKEY", dnskey)
        dns.dnssec.validate(rrset, signature, {apex: keys})


# --- validators -------------------------------------------------------------------------------------


@pytest.fixture
async def port(world):
    async with serving(view_of(world)) as port:
        yield port


async def dnskey(world: SignedWorld) -> str:
    return (await world.security.status(name_from_text(ZONE))).dnskey


@pytest.mark.skipif(found("delv") is None, reason="delv is not installed")
async def test_delv_validates_every_answer(world, port, tmp_path):
    flags, protocol, algorithm, key = (await dnskey(world)).split(None, 3)
    anchor = f'"{ZONE}." static-key {flags} {protocol} {algorithm} "{key}";'
    (tmp_path / "anchor").write_text(f"trust-anchors {{ {anchor} }};\n")
    for kind, (name, rrtype, rcode, *_) in QUESTIONS.items():
        if "delegation" in kind:
            continue  # the zone below isn't there
        command = ["delv", "-a", tmp_path / "anchor", "@127.0.0.1", "-p", str(port), f"+root={ZONE}"]
        done = await asyncio.to_thread(
            subprocess.run, [*command, name_of(name), rrtype], capture_output=True, text=True, timeout=30
        )
        assert "fully validated" in done.stdout, f"{kind}: {rcode}\n{done.stdout}\n{done.stderr}"


@pytest.mark.skipif(found("unbound") is None, reason="unbound is not installed")
async def test_unbound_validates_every_answer(world, port, tmp_path):
    (tmp_path / "anchor.key").write_text(f"{ZONE}. IN DNSKEY {await dnskey(world)}\n")
    lines = [
        '  module-config: "validator iterator"',
        f'  trust-anchor-file: "{tmp_path}/anchor.key"',
        "  aggressive-nsec: yes",
        *("stub-zone:", f'  name: "{ZONE}."', f"  stub-addr: 127.0.0.1@{port}"),
    ]
    with unbound(tmp_path, *lines) as resolver:
        for kind, (name, rrtype, rcode, *_) in QUESTIONS.items():
            if "delegation" in kind or rrtype == "NSEC":
                continue
            reply = await ask(resolver, name_of(name), rrtype, want_dnssec=True)
            assert dns.rcode.to_text(reply.rcode()) == rcode, f"{kind}\n{reply.to_text()}"
            assert reply.flags & dns.flags.AD, f"{kind}\n{reply.to_text()}"


async def test_a_change_is_answered_with_its_signatures(world):
    author = ZoneAuthor(world.proposer, world.zones)
    await author.change(name_from_text(ZONE), [RecordChange("delete", "a")])
    await author.change(name_from_text(ZONE), [RecordChange("set", "a", "TXT", ("anew",))])
    query = dns.message.make_query(name_of("a"), "A", want_dnssec=True).to_wire()
    message = respond(query, view_of(world), DnsTransport.TCP)
    assert message is not None
    reply = dns.message.from_wire(message)
    (nsec,) = (rrset for rrset in reply.authority if rrset.rdtype == dns.rdatatype.NSEC)
    assert nsec[0].to_text() == f"alias.{ZONE}. TXT RRSIG NSEC"
