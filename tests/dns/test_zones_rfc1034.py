"""Answers from zones: RFC 1034 §4.3.2, RFC 2181 §5–9, RFC 2308, RFC 4592, RFC 6672, RFC 8482, RFC 9471."""

import pytest
from dns.flags import AA, RA, TC

from tests.support.dns.dns_servers import (
    IROH,
    KEY_NAME,
    Served,
    extended_errors,
    lines,
    long_texts,
    outline,
    query_for,
)
from tests.support.dns.dns_zones import zone_from_text
from tests.support.dns.packets import Z32

ZONE = """
@ MX 10 mail
a A 192.0.2.1
a A 192.0.2.2
mail A 192.0.2.25
mail AAAA 2001:db8::25
a.b.ent TXT "below empty names"
www CNAME a
far CNAME www.elsewhere.test.
gone CNAME nowhere
to-zone CNAME here.other.
to-sub CNAME x.sub
sub NS ns.sub
sub NS mail
sub NS ns.elsewhere.test.
sub DS 1 8 2 abababababababababababababababababababababababababababababababab
ns.sub A 192.0.2.54
occluded.sub A 192.0.2.99
_http._tcp SRV 0 0 80 mail
svc HTTPS 1 . alpn=h2
svc A 192.0.2.80
loop CNAME pool
pool CNAME loop
old DNAME new
old TXT "at the owner itself"
new A 192.0.2.1
a.new A 192.0.2.2
*.w.new A 192.0.2.3
away DNAME elsewhere.test.
over DNAME other.
up DNAME up.up
cut DNAME elsewhere.test.
cut NS ns.elsewhere.test.
"""
SOA = "example. 300 IN SOA ns1.example. hostmaster.example. 1 7200 900 1209600 300"
A = ["a.example. 300 IN A 192.0.2.1", "a.example. 300 IN A 192.0.2.2"]
MAIL = ["mail.example. 300 IN A 192.0.2.25", "mail.example. 300 IN AAAA 2001:db8::25"]
WWW = "www.example. 300 IN CNAME a.example."
OLD = "old.example. 300 IN DNAME new.example."


def example(text, **settings):
    return Served(zones=[zone_from_text("example.", text)], **settings)


@pytest.fixture(scope="module")
def zones():
    other = zone_from_text("other.", "here CNAME back.example.\na.b A 192.0.2.9")
    child = zone_from_text("deep.example.", "@ A 192.0.2.200\nx A 192.0.2.201")
    return Served(zones=[zone_from_text("example.", ZONE), other, child])


def test_records_and_aliases_are_answered(zones):
    moved = ["A.Old.example. 300 IN CNAME A.new.example.", "A.new.example. 300 IN A 192.0.2.2"]
    away = ["away.example. 300 IN DNAME elsewhere.test.", "x.away.example. 300 IN CNAME x.elsewhere.test."]
    for question, expected in {
        "a.example. A": A,
        "x.deep.example. A": ["x.deep.example. 300 IN A 192.0.2.201"],  # the longest zone wins
        "www.example. A": [WWW, *A],
        "WwW.ExAmPlE. A": ["WwW.ExAmPlE. 300 IN CNAME a.example.", *A],  # RFC 4343
        "www.example. CNAME": [WWW],
        "www.example. ANY": [WWW],
        "mail.example. ANY": MAIL[:1],  # RFC 8482 §4.1
        "old.example. DNAME": [OLD],  # RFC 6672 §2.3: the owner itself is not redirected
        "A.Old.example. A": [OLD.replace("old", "Old"), *moved],  # §3.1
        "x.away.example. A": away,  # §3.2
    }.items():
        reply = zones.ask(*question.split())
        assert lines(reply.answer) == expected
        assert (reply.rcode(), reply.flags & (AA | RA), reply.authority) == (0, AA, [])
    assert lines(zones.ask("a.b.over.example.", "A").answer)[-1] == "a.b.other. 300 IN A 192.0.2.9"
    back = ["to-zone.example. 300 IN CNAME here.other.", "here.other. 300 IN CNAME back.example."]
    assert lines(zones.ask("to-zone.example.", "A").answer) == back


def test_rfc2308_2_nxdomain_and_nodata_carry_the_soa(zones):
    """After aliases, the last name in the chain determines the RCODE (RFC 6604 §3)."""
    for expected, *questions in (
        (("NOERROR", 0, 1), "a. AAAA", "a. RRSIG", " TYPE65280", "ent. A", "b.ent. TXT", "old. A", " DS"),
        (("NXDOMAIN", 0, 1), "x.ent. TXT", "nope. A", "a.b.c.d. ANY"),
        (("NOERROR", 1, 0), "old. TXT", "far. A"),  # the resolver follows external targets
        (("NXDOMAIN", 1, 1), "gone. A"),
        (("NXDOMAIN", 2, 1), "to-zone. A", "nope.old. A"),
        (("NOERROR", 2, 0), "loop. A", "a.old. CNAME"),
        (("NOERROR", 3, 0), "x.w.old. A"),
        (("NOERROR", 1, 0), "sub. DS"),  # RFC 4035 §3.1.4.1: the parent answers
        (("NXDOMAIN", 0, 1), "deep. DS"),  # even without a delegation
    ):
        for below, rrtype in (question.split(" ") for question in questions):
            reply = zones.ask(f"{below}example.", rrtype)
            assert (outline(reply), reply.flags & AA) == (expected, AA), (below, rrtype)
            assert lines(reply.authority) in ([], [SOA]), (below, rrtype)
    assert lines(zones.ask("NoPe.ExAmPlE.", "A").authority)[0].startswith("ExAmPlE. 300 IN SOA ns1.example. ")
    assert lines(zones.ask("y.deep.example.", "A").authority)[0].startswith("deep.example.")
    reply = example("@ 100 SOA ns1 hostmaster 1 7200 900 1209600 300").ask("nope.example.", "A")
    assert reply.authority[0].ttl == 100, "RFC 2308 §3: the lower of its own TTL and its minimum"


def test_zone_matches_whole_labels_and_must_be_enabled(zones):
    disabled = Served(zones=[zone_from_text("example.", ZONE, enabled=False)])
    replies = zones.ask("notexample.", "A"), zones.ask("xexample.", "SOA"), disabled.ask("a.example.", "A")
    assert set(map(outline, replies)) == {("REFUSED", 0, 0)}


def test_4_3_2_3b_a_cut_is_answered_with_a_referral(zones):
    hosts = ("mail.example.", "ns.elsewhere.test.", "ns.sub.example.")
    referral = [f"sub.example. 300 IN NS {host}" for host in hosts]
    for name, rrtype in (("sub", "A"), ("x.y.sub", "A"), ("occluded.sub", "A"), ("x.sub", "DS")):
        reply = zones.ask(f"{name}.example.", rrtype)
        assert (reply.rcode(), reply.flags & AA, reply.answer, lines(reply.authority)) == (0, 0, [], referral)
        assert sorted(lines(reply.additional)) == [*MAIL, "ns.sub.example. 300 IN A 192.0.2.54"]
    reply = zones.ask("to-sub.example.", "A")  # the alias is authoritative, so AA stays set
    assert (len(reply.answer), lines(reply.authority), reply.flags & AA) == (1, referral, AA)
    for name, rrtype in (("cut", "A"), ("cut", "DNAME"), ("x.cut", "A")):  # it hides a DNAME, as in BIND
        reply = zones.ask(f"{name}.example.", rrtype)
        assert (reply.answer, lines(reply.authority)) == ([], ["cut.example. 300 IN NS ns.elsewhere.test."])


def test_rfc9471_3_1_glue_is_complete_or_truncated():
    served = example("\n".join(f"sub NS {i:n>41}.sub\n{i:n>41}.sub AAAA 2001:db8::{i}" for i in range(12)))
    assert served.ask("x.sub.example.", "A").flags & TC
    whole = served.ask("x.sub.example.", "A", use_edns=0, payload=1232)
    assert (whole.flags & TC, len(whole.additional)) == (0, 12)


def test_rfc2181_9_tc_is_set_for_answers_but_not_for_additional_records():
    host = "@ MX {0} {0:m>21}\n{0:m>21} A 192.0.2.{0}\n{0:m>21} AAAA 2001:db8::{0}"
    served = example("\n".join(map(host.format, range(8))))
    small = served.ask("example.", "MX")
    assert (small.flags & TC, len(small.answer[0])) == (0, 8)
    assert 0 < len(small.additional) < 16
    assert len(served.ask("example.", "MX", tcp=True).additional) == 16
    served = example("al CNAME @" + long_texts("@", 5))
    reply = served.ask("al.example.")
    assert (reply.flags & TC, [rrset.rdtype for rrset in reply.answer]) == (TC, [5])
    assert len(served.ask("al.example.", tcp=True).answer[1]) == 5


def test_4_3_2_6_additional_section_has_target_addresses(zones):
    minimal = example(ZONE, minimal_responses=True)
    for name, rrtype, additional in (
        ("example.", "MX", MAIL),
        ("example.", "NS", ["ns1.example. 3600 IN A 192.0.2.53"]),
        ("_http._tcp.example.", "SRV", MAIL),
        ("svc.example.", "HTTPS", ["svc.example. 300 IN A 192.0.2.80"]),
    ):
        assert sorted(lines(zones.ask(name, rrtype).additional)) == additional
        reply = minimal.ask(name, rrtype)
        assert (len(reply.answer), reply.additional) == (1, [])
    assert len(minimal.ask("x.sub.example.", "A").additional) == 1, "required glue is kept"


def test_long_chains_and_rfc6672_2_2_dname_loops_terminate(zones):
    chain = example("\n".join(f"c{i} CNAME c{i + 1}" for i in range(30)))
    assert outline(chain.ask("c0.example.", "A")) == ("NOERROR", 8, 0)
    assert outline(zones.ask("x.up.example.", "A", tcp=True))[:2] == ("NOERROR", 9)
    assert zones.ask_wire(query_for("x.up.example."), tcp=True)[6:8] == b"\x00\x09", "the DNAME appears once"
    reply = example(f"d DNAME {'z' * 40}").ask(f"{'x' * 60}." * 3 + f"{'y' * 50}.d.example.", "A")
    assert (outline(reply)[0], [rrset.rdtype for rrset in reply.answer]) == ("YXDOMAIN", [39])


def test_rfc4592_2_2_1_wildcard_example_and_3_3_3_wildcard_cname():
    served = example(
        '* TXT "this is a wildcard"\n* MX 10 host1\nsub.* TXT "this is not a wildcard"\nhost1 A 192.0.2.1\n'
        "_ssh._tcp.host1 SRV 0 0 22 host1\n_ssh._tcp.host2 SRV 0 0 22 host2\n"
        "subdel NS ns.example.com.\nsubdel NS ns.example.net."
    )
    for name, rrtype in (("host3", "MX"), ("foo.bar", "TXT"), ("HOST3", "TXT"), ("*", "TXT")):
        reply = served.ask(f"{name}.example.", rrtype)
        assert (reply.rcode(), [rrset.name.to_text() for rrset in reply.answer]) == (0, [f"{name}.example."])
    for name, rrtype, rcode, authority in (
        ("host3", "A", "NOERROR", "example."),  # no such type at the wildcard
        ("host1", "MX", "NOERROR", "example."),  # the name exists
        ("sub.*", "MX", "NOERROR", "example."),
        ("_telnet._tcp.host1", "SRV", "NXDOMAIN", "example."),  # the closest encloser has no wildcard
        ("ghost.*", "MX", "NXDOMAIN", "example."),
        ("host2", "TXT", "NOERROR", "example."),  # an empty non-terminal exists
        ("_tcp.host2", "TXT", "NOERROR", "example."),
        ("host.subdel", "A", "NOERROR", "subdel.example."),  # a cut hides the wildcard
    ):
        reply = served.ask(f"{name}.example.", rrtype)
        assert (outline(reply), reply.authority[0].name.to_text()) == ((rcode, 0, 1), authority), name
    served = example("* CNAME a.b\na.b A 192.0.2.1\nx.b TXT x")
    expected = ["q.r.example. 300 IN CNAME a.b.example.", "a.b.example. 300 IN A 192.0.2.1"]
    assert lines(served.ask("q.r.example.", "A").answer) == expected
    assert outline(served.ask("q.b.example.", "A"))[0] == "NXDOMAIN"


@pytest.mark.parametrize("apex", ["example.", "."])
def test_a_wildcard_does_not_reach_into_a_nearer_zone(apex):
    served = Served(zones=[zone_from_text(apex, "* A 192.0.2.1"), zone_from_text("sub.example.", "")])
    assert outline(served.ask("x.sub.example.", "A"))[0] == "NXDOMAIN"
    assert len(served.ask("any.name.at.all." if apex == "." else "x.dub.example.", "A").answer) == 1


def test_rfc1035_4_1_4_names_are_compressed_and_keep_their_case():
    served = example("@ NS Ns2\nNs2 A 192.0.2.2\n@ MX 1 Ns2\nsrv SRV 0 0 1 Ns2")
    query = query_for("example.", "NS")
    # Two NS records and two addresses. Each owner is a pointer, and each host is a label and a pointer.
    assert len(served.ask_wire(query)) == len(query) + 2 * (12 + 6) + 2 * (12 + 4)
    assert "Ns2.example." in served.ask("example.", "NS").to_text()
    # RFC 3597 §4: names in newer types are not compressed.
    assert b"\x03Ns2\x07example\x00" in served.ask_wire(query_for("srv.example.", "SRV"))


def test_pkarr_names_zones_and_origins_in_one_search():
    text = f"www A 192.0.2.1\n{Z32} A 192.0.2.66\nmine CNAME _iroh.{Z32}\nwild.{Z32} A 192.0.2.67"
    packet = '_iroh 30 TXT "x"\nout 30 CNAME www.aspen.local.\nback 30 CNAME mine.aspen.local.'
    served = Served(packet, [zone_from_text("aspen.local.", text)])
    # An origin's static records come from the zone of the same name, but names under a key come from its
    # packet.
    assert lines(served.ask("www.aspen.local.", "A").answer) == ["www.aspen.local. 300 IN A 192.0.2.1"]
    assert outline(served.ask(f"wild.{KEY_NAME}", "A"))[0] == "NXDOMAIN"
    for name, ttl in ((f"nope.{KEY_NAME}", 3), ("nope.aspen.local.", 300), (f"out.{KEY_NAME}", 300)):
        soa = SOA.replace("example", "aspen.local").replace("300 IN", f"{ttl} IN")
        assert lines(served.ask(name, "AAAA").authority) == [soa]
    # Aliases lead from a zone into a packet, out of it, and on.
    mine = [f"mine.aspen.local. 300 IN CNAME {IROH}", f'{IROH} 30 IN TXT "x"']
    assert lines(served.ask("mine.aspen.local.").answer) == mine
    assert len(served.ask(f"out.{KEY_NAME}", "A").answer) == 2
    assert len(served.ask(f"back.{KEY_NAME}").answer) == 3


def test_rfc8914_4_19_a_closed_zone_is_refused_and_never_leaks():
    closed = zone_from_text("closed.", "a A 192.0.2.1", query_acl=("192.0.2.0/24", "2001:db8::/32"))
    served = Served(zones=[closed, zone_from_text("open.", "a CNAME a.closed.")])
    reply = served.ask("a.closed.", "A", use_edns=0)
    assert (outline(reply)[0], extended_errors(reply)) == ("REFUSED", [18])
    assert served.ask_for_reply(query_for("a.closed.")).validity is None
    assert len(served.ask("a.open.", "A").answer) == 1
    inside = bytes((192, 0, 2, 9))
    for served.client in (inside, bytes(10) + b"\xff\xff" + inside, b"\x20\x01\x0d\xb8" + bytes(12)):
        assert len(served.ask("a.closed.", "A").answer) == 1
        assert len(served.ask("a.open.", "A").answer) == 2


def test_strictest_zone_in_a_chain_selects_the_barrier():
    leader = zone_from_text("b.", "x CNAME x.c.", consistency="leader")
    consistent = zone_from_text("c.", "x A 192.0.2.1", consistency="consistent")
    served = Served(zones=[zone_from_text("a.", "x CNAME x.b."), leader, consistent])
    barriers = [served.ask_for_reply(query_for(name)).consistency for name in ("x.a", "x.c", "nope.c", "y.a")]
    assert barriers == ["leader", "consistent", "consistent", "stale"]
