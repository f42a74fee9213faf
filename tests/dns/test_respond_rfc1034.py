"""Answers under keys and origins: RFC 1034 §3.6.2, §4.3.1–2; RFC 2308; RFC 4343; RFC 6604; RFC 8020."""

import pytest
from dns.flags import AA, AD, CD, QR, RD, TC

from aspen.errors import ConfigError
from tests.support.dns import dns_servers
from tests.support.dns.dns_servers import (
    IROH,
    KEY_NAME,
    Served,
    Worker,
    lines,
    long_texts,
    outline,
    query_for,
)
from tests.support.dns.packets import OTHER_Z32, Z32

SOA = "aspen.local. 3 IN SOA ns1.aspen.local. hostmaster.aspen.local. 1 3600 600 604800 3"
AS_A_ZONE = "\n*.wild 60 TXT wild"
"""A wildcard changes how a packet is stored."""
ZONE_LIKE = """
_http._tcp 60 SRV 0 5 80 Www.KEY.
@ 60 HTTPS 1 svc.KEY. alpn=h2
@ 60 SVCB 0 www.elsewhere.example.
www 60 CNAME KEY.
@ 60 A 192.0.2.1
mail 60 MX 5 www.KEY.
*.wild 60 TXT "wild"
a.ent.wild 60 TXT "tame"
old 60 DNAME new.KEY.
a.new 60 A 192.0.2.2
ns 60 NS somewhere.example.
"""
ADDRESS = "@ 300 IN A 192.0.2.1"
ALIAS = "www.@ 60 IN CNAME @"


def ask(served, question, **options):
    """Query the server. `@` in the question stands for the key's name."""
    return served.ask(*question.replace("@", KEY_NAME).split(), **options)


def answer_of(reply):
    return [line.replace(KEY_NAME, "@") for line in lines(reply.answer)]


@pytest.mark.parametrize("tcp", [False, True])
def test_a_packets_records_are_answered_under_the_origin(served, tcp):
    texts = ['_iroh.@ 30 IN TXT "addr=192.0.2.1:1234"', '_iroh.@ 30 IN TXT "relay=https://relay.example./"']
    for question, expected in {
        "_iroh.@ TXT": texts,
        "@ A": [ADDRESS],
        "@ AAAA": ["@ 300 IN AAAA 2001:db8::1"],
        "@ MX": ["@ 300 IN MX 10 mail.@"],
        "_http._tcp.@ SRV": ["_http._tcp.@ 60 IN SRV 0 5 80 www.@"],
        "deep.er.down.@ TXT": ['deep.er.down.@ 60 IN TXT "deep"'],
        "www.@ A": [ALIAS, ADDRESS],  # RFC 1034 §3.6.2
        "www.@ CNAME": [ALIAS],
        "www.@ ANY": [ALIAS],
        "@ ANY": [ADDRESS],  # RFC 8482 §4.1: one RRset
    }.items():
        reply = ask(served, question, tcp=tcp)
        assert (answer_of(reply), reply.rcode(), reply.authority) == (expected, 0, [])
    assert not served.ask(IROH).additional


@pytest.mark.parametrize("flags", [0, RD, RD | CD | AD])
def test_rfc1034_4_3_1_rd_is_copied_and_ra_is_off(served, flags):
    assert served.ask(KEY_NAME, "A", flags=flags).flags == QR | AA | (flags & RD)


def test_rfc4343_question_case_is_preserved(served):
    name = f"_IrOh.{Z32.upper()}.AsPeN.LoCaL."
    query = query_for(name, "TXT")
    assert served.ask_wire(query)[12 : len(query)] == query[12:]
    assert [rrset.name.to_text() for rrset in served.ask(name).answer] == [name]
    assert served.ask("x." + name).authority[0].name.to_text() == "AsPeN.LoCaL."


def test_longest_origin_wins():
    served = Served('@ 30 TXT "x"', origins=(".", "Local", "aspen.local", "b.example"))
    for origin in ("aspen.local.", "local.", "b.example.", ""):
        assert outline(served.ask(f"{Z32}.{origin}")) == ("NOERROR", 1, 0)
    for origin in ("local.", "aspen.local."):
        assert served.ask(f"nope.{origin}", "A").authority[0].name.to_text() == origin
    assert outline(served.ask("example.", "A"))[0] == "NOERROR", "an empty non-terminal between two origins"
    assert outline(served.ask("examples.", "A"))[0] == "NXDOMAIN"


@pytest.mark.parametrize(("origin", "below"), [("aspen.local.", "aspen.local."), (".", "")])
def test_the_origin_has_soa_and_ns(origin, below):
    served = Served(origins=(origin,), serial=7)
    soa = served.ask(origin, "SOA")
    ns = served.ask(origin, "NS")
    assert lines(soa.answer) == [f"{origin} 3600 IN SOA ns1.{below} hostmaster.{below} 7 3600 600 604800 3"]
    assert lines(ns.answer) == [f"{origin} 3600 IN NS ns1.{below}"]
    assert ns.flags & AA


def test_nameservers_and_their_addresses_are_configurable():
    hosts = ("dns.aspen.local", "elsewhere.example")
    addresses = ("192.0.2.53", "2001:db8::53")
    served = Served(nameservers=hosts, nameserver_addresses=addresses, responsible="me.example")
    assert lines(served.ask("aspen.local", "NS").answer) == [f"aspen.local. 3600 IN NS {h}." for h in hosts]
    for name, rrtype, address in zip(("dns", "DNS"), ("A", "AAAA"), addresses, strict=True):
        reply = served.ask(f"{name}.aspen.local", rrtype)
        assert lines(reply.answer) == [f"{name}.aspen.local. 3600 IN {rrtype} {address}"]
    assert " me.example. " in lines(served.ask("x.aspen.local", "A").authority)[0]


def test_invalid_settings_are_rejected():
    for settings in (
        *({"origins": names} for names in ((), ("a..b",), ("a" * 64,), (".".join(["a" * 40] * 3),))),
        *({"nameservers": ("..",)}, {"nameserver_addresses": ("nonsense",)}, {"responsible": "a..b"}),
        *({"ttl_s": -1}, {"negative_ttl_s": 2**31}, {"serial": 2**32}),
    ):
        with pytest.raises(ConfigError):
            Served(**settings)


@pytest.mark.parametrize("question", ["www.example.com A", "notaspen.local A", "xaspen.local SOA", ". NS"])
def test_rfc8914_name_outside_all_origins_is_refused(served, question):
    reply = ask(served, question, use_edns=0)
    assert (outline(reply), reply.flags & AA) == (("REFUSED", 0, 0), 0)
    assert [(option.otype, option.code) for option in reply.options] == [(15, 20)]  # Not Authoritative
    plain = ask(served, question)
    assert (outline(plain), plain.opt) == (("REFUSED", 0, 0), None)


def assert_negative(served, question, rcode):
    for options in ({}, {"use_edns": 0}):
        reply = ask(served, question, **options)
        assert (outline(reply), lines(reply.authority)) == ((rcode, 0, 1), [SOA]), question
        assert reply.flags & AA


def test_rfc2308_2_1_nxdomain():
    served = Served(f'{dns_servers.IROH_AND_OTHERS}{OTHER_Z32}. 30 TXT "of another key"')
    no_keys = ["y" * 51, "y" * 53, "l" * 52, "y" * 51 + "b", "y" * 51 + "2", "1_" + "y" * 50]
    names = [f"{below}{label}" for label in (OTHER_Z32, *no_keys) for below in ("", "_iroh.")]
    names += [f"nope.{Z32}", f"a._iroh.{Z32}", f"{OTHER_Z32}.{Z32}", f"{Z32}.x", "nope", "a.b.c"]
    for name in names:
        for rrtype in ("A", "TXT", "NS", "SOA", "DS", "ANY", "TYPE65280"):
            assert_negative(served, f"{name}.aspen.local {rrtype}", "NXDOMAIN")
    assert ask(served, "@ A").answer
    served.records.packets.clear()
    assert_negative(served, "@ A", "NXDOMAIN")


def test_rfc2308_2_2_nodata_and_rfc8020_empty_non_terminals(served):
    without_the_type = ("_iroh.@ A", "deep.er.down.@ A", "aspen.local A")
    empty = ("er.down.@ TXT", "er.down.@ ANY", "down.@ TXT", "_tcp.@ TXT", "ns1.aspen.local TXT")
    for question in (*without_the_type, *empty):
        assert_negative(served, question, "NOERROR")
    assert_negative(Served('_iroh 30 TXT "x"'), "@ TXT", "NOERROR")


@pytest.mark.parametrize(("ttl", "minimum", "lower"), [(3600, 30, 30), (10, 30, 10), (0, 30, 0)])
def test_rfc2308_3_negative_ttl_is_the_lower_of_soa_ttl_and_minimum(ttl, minimum, lower):
    """Under keys it is capped at three seconds, because a key may be published at any time."""
    served = Served('_iroh 30 TXT "x"', ttl_s=ttl, negative_ttl_s=minimum)
    for name, expected in (("nope", lower), (Z32, min(lower, 3)), (f"_iroh.{'y' * 52}", min(lower, 3))):
        soa = served.ask(f"{name}.aspen.local", "A").authority[0]
        assert (soa.ttl, soa[0].minimum) == (expected, minimum)


def test_rfc1034_3_6_2_cname_chains_across_packets():
    links = {"a": "b.c", "b.c": "d", "a2": "out", "loop": "pool", "pool": "loop", "self": "self"}
    links |= {"lost": "nowhere", "half": "c"} | {f"c{i}": f"c{i + 1}" for i in range(20)}
    aliases = "".join(f"{owner} 60 CNAME {target}.KEY.\n" for owner, target in links.items())
    served = Served(aliases + "d 60 TXT end\nout 60 CNAME www.example.\nc20 60 A 192.0.2.1")
    chain = ["a.@ 60 IN CNAME b.c.@", "b.c.@ 60 IN CNAME d.@", 'd.@ 60 IN TXT "end"']
    assert answer_of(ask(served, "a.@ TXT")) == chain
    for question, expected in {
        "a.@ TXT": ("NOERROR", 3, 0),
        "a.@ A": ("NOERROR", 2, 1),  # RFC 2308 §2.2: no such type at the end
        "half.@ A": ("NOERROR", 1, 1),  # an empty non-terminal
        "lost.@ A": ("NXDOMAIN", 1, 1),  # RFC 6604 §3: the last name determines the RCODE
        "a2.@ A": ("NOERROR", 2, 0),  # not served here, so the resolver continues
        "loop.@ A": ("NOERROR", 2, 0),
        "self.@ A": ("NOERROR", 1, 0),
        "c15.@ A": ("NOERROR", 6, 0),
    }.items():
        assert outline(ask(served, question)) == expected, question
    assert [rrset.rdtype for rrset in ask(served, "c0.@ A").answer] == [5] * 8, "the chain stops at the limit"
    served = Served(f"to 60 CNAME _http._tcp.{OTHER_Z32}.aspen.local.")
    served.put("_http._tcp 60 SRV 0 5 80 h.KEY.", bytes(32))
    assert ask(served, "to.@ SRV").answer[1][0].to_text() == f"0 5 80 h.{OTHER_Z32}.aspen.local."


def test_rfc1035_4_2_1_answer_over_512_octets_is_truncated():
    served = Served(long_texts("@"))
    reply = served.ask(KEY_NAME)
    assert (reply.flags & TC, reply.answer) == (TC, [])
    assert len(served.ask(KEY_NAME, tcp=True).answer[0]) == 4


def test_servfail_is_for_queries_only():
    worker = Worker(dns_servers.unreadable())
    query = query_for()
    assert outline(worker.ask(query))[0] == "SERVFAIL"
    assert worker.ask(query[:2] + b"\x80" + query[3:]) is worker.ask(b"short") is None


@pytest.mark.parametrize("more", ["", AS_A_ZONE])
def test_packet_cannot_delegate(more):
    """A resolver that cached the NS records would query those servers for all names under the key."""
    served = Served("@ 60 NS ns1.example.com.\n@ 60 TXT x\nsub 60 NS ns1.example.com." + more)
    for question in ("@ NS", "sub.@ NS", "sub.@ ANY"):
        assert_negative(served, question, "NOERROR")
    assert_negative(served, "www.sub.@ A", "NXDOMAIN")
    assert answer_of(ask(served, "@ ANY")) == ['@ 60 IN TXT "x"']
    for question in ("@ NS", "@ ANY", "sub.@ NS", "sub.@ ANY", "www.sub.@ A"):
        assert "ns1.example.com" not in ask(served, question).to_text()


@pytest.mark.parametrize("more", ["", AS_A_ZONE])
@pytest.mark.parametrize("origin", ["a.test.", ""])
def test_rfc6604_external_cname_target_is_not_denied(more, origin):
    served = Served("out 30 CNAME www.example.com.\nlost 30 CNAME nope.KEY." + more, origins=("a.test", "."))
    assert outline(served.ask(f"out.{Z32}.{origin}", "A")) == ("NOERROR", 1, 0)
    assert outline(served.ask(f"lost.{Z32}.{origin}", "A"))[0] == "NXDOMAIN"


@pytest.mark.parametrize("origin", ["aspen.local.", "ASPEN.local.", ""])
def test_rfc3597_names_in_rdata_are_rewritten_to_the_queried_origin(origin):
    served = Served(ZONE_LIKE, origins=("aspen.local", "."))
    key = f"{Z32}.{origin}"
    for name, rrtype, rdata in (
        (f"_http._tcp.{key}", "SRV", f"0 5 80 Www.{key}"),
        (key, "HTTPS", f'1 svc.{key} alpn="h2"'),
        (key, "SVCB", "0 www.elsewhere.example."),
        (f"mail.{key}", "MX", f"5 www.{key}"),
        (f"old.{key}", "DNAME", f"new.{key}"),
    ):
        assert lines(served.ask(name, rrtype, use_edns=0).answer) == [f"{name} 60 IN {rrtype} {rdata}"]


def test_packet_is_searched_like_a_zone_with_the_origins_soa():
    served = Served(ZONE_LIKE, origins=("aspen.local", "."))
    assert answer_of(ask(served, "www.@ A")) == [ALIAS, "@ 60 IN A 192.0.2.1"]
    assert answer_of(ask(served, "x.y.wild.@ TXT")) == ['x.y.wild.@ 60 IN TXT "wild"']
    assert len(ask(served, "a.old.@ A").answer) == 3
    assert_negative(served, "ent.wild.@ A", "NOERROR")
    for name in ("x.ent.wild", "nope", "x.ns"):  # NS records in a packet are not a zone cut
        assert_negative(served, f"{name}.@ A", "NXDOMAIN")
    one = Served(ZONE_LIKE)
    other = Served("\n".join(reversed(ZONE_LIKE.splitlines())))
    assert one.records == other.records
    assert [rrtype for rrtype in range(1, 70) if ask(one, f"@ TYPE{rrtype}").answer] == [1, 64, 65]
