"""Query format and EDNS: RFC 1035 §4.1.1, RFC 6891 §6–7, RFC 3225 §3, RFC 6895 §2–3, RFC 7830."""

import struct
from itertools import product
from typing import NamedTuple

import dns.message
import pytest
from dns.edns import ECSOption, GenericOption
from dns.flags import AA, AD, CD, DO, QR, RA, RD, TC
from dns.rcode import BADVERS, FORMERR, NOERROR, NOTIMP, REFUSED
from hypothesis import given
from hypothesis import strategies as st

from aspen.base.limits import DNS_QUERY_BYTES
from aspen.dns.wire.cookies import CookieMaker, CookieSecrets
from aspen.dns.wire.padding import option_codes, padded
from tests.support.dns.dns_servers import (
    KEY_NAME,
    Served,
    Worker,
    extended_errors,
    lines,
    long_texts,
    outline,
    query_for,
)
from tests.support.dns.dns_zones import wire, zone_from_text
from tests.support.dns.loopback import exchange, framed, serving

pytestmark = pytest.mark.both_loops

OPT = b"\x00\x00\x29\x04\xd0\x00\x00\x00\x00\x00\x00"  # root, OPT, 1232, version 0, no flags, no options
NSID = 3
SUBNET = 8
EXPIRE = 9
COOKIE = 10
KEEPALIVE = 11
PADDING = 12
UNKNOWN = 100
SOA = 6
TXT = 16


def query(records=b"", counts=None, *, qtype=1, qclass=1, flags=RD):
    """Build a query from raw octets, so that any field can be invalid."""
    header = struct.pack(">6H", 0xABCD, flags, *(counts or (1, 0, 0, bool(records))))
    return header + wire(KEY_NAME) + struct.pack(">HH", qtype, qclass) + records


def assert_header_only(reply, rcode):
    """Assert that the reply is a bare header that matches the query, whose question may be unreadable."""
    assert (reply[:2], reply[2] & 0x80, reply[3] & 15, reply[4:]) == (b"\xab\xcd", 0x80, rcode, bytes(8))


def test_rfc1035_4_1_1_non_queries_are_dropped_and_other_opcodes_are_notimp(served):
    for message in (query(flags=QR | RD), *(query()[:size] for size in range(12))):
        assert served.ask_wire(message) is None
    for opcode in range(1, 16):
        reply = served.ask_wire(query(flags=opcode << 11 | int(RD)))
        assert_header_only(reply, NOTIMP)
        assert reply[2] == 0x80 | opcode << 3 | 1
        assert_header_only(served.ask_wire(query(flags=opcode << 11)[:12]), NOTIMP)


def test_rfc1035_4_1_and_rfc6891_6_1_malformed_query_is_formerr(served):
    good = query(OPT)
    for bad in (
        *(good[:end] for end in range(12, len(query()))),
        *(query(OPT, (questions, 0, 0, 1)) for questions in (0, 2, 0xFFFF)),
        query()[:12] + b"\xc0\x0c" + query()[-4:],  # a loop
    ):
        assert_header_only(served.ask_wire(bad), FORMERR)


def test_formerr_for_a_bad_record_repeats_the_question(served):
    good = query(OPT)
    for bad in (
        *(good[:end] for end in range(len(query()), len(good))),
        good + b"\x00",
        *(query(b"\x01a" + OPT), query(b"\xc0\x0c" + OPT[1:])),  # not owned by the root
        query(OPT[:-2] + b"\x00\x01"),  # longer than the message
        *(query(OPT, (1, 0, 0, 2)), query(OPT, (1, 0, 0, 0))),
        *(query(OPT, (1, 1, 0, 0)), query(OPT, (1, 0, 1, 0))),  # §6.1.1: in another section
    ):
        assert served.ask_wire(bad) == query(flags=QR | RD | FORMERR)


def test_rfc6891_7_formerr_for_a_bad_option_includes_opt(served):
    """Without the OPT record, clients would conclude that the server does not support EDNS."""
    worker = Worker(served, maker=CookieMaker(CookieSecrets(bytes(16), bytes(16))))
    for options, count in (
        (b"\x00\x01\x00", 1),  # an option's header cut off
        (b"\x00\x05\x00\x0a\x00\x02x", 1),  # an option longer than the record
        (b"\x00\x06\x00\x0a\x00\x02ab", 1),  # a cookie of two octets
        (b"\x10\x04\x00\x0c\x10\x00" + bytes(DNS_QUERY_BYTES), 1),  # longer than the query size limit
        (b"\x00\x00" + OPT, 2),  # two records
    ):
        reply = worker.ask(query(OPT[:-2] + options, (1, 0, 0, count)), bytes(4))
        assert (reply.rcode(), reply.edns, reply.payload) == (FORMERR, 0, 1232)
        assert reply.question == dns.message.from_wire(query()).question


@pytest.mark.parametrize(("name", "rcode"), [(KEY_NAME, 0), ("x.aspen.local", 3), ("example.", 5)])
def test_rfc6891_7_and_rfc3225_3_opt_and_do_are_echoed(served, name, rcode):
    assert served.ask(name, "A").opt is None
    reply = served.ask(name, "A", use_edns=0)
    assert (reply.edns, reply.payload, reply.rcode(), reply.ednsflags) == (0, 1232, rcode, 0)
    assert reply.opt.name.to_text() == "."
    assert served.ask(name, "A", want_dnssec=True).ednsflags == DO


@pytest.mark.parametrize("version", [1, 100, 255])
def test_rfc6891_6_1_3_an_unknown_version_is_badvers(served, version):
    reply = served.ask(KEY_NAME, "A", use_edns=version)
    assert (outline(reply), reply.edns, reply.payload, len(reply.question)) == (("BADVERS", 0, 0), 0, 1232, 1)


def test_rfc6891_6_1_2_unknown_options_flags_and_records_are_ignored(served):
    soa = b"\xc0\x0c\x00\x06\x00\x01" + bytes(4) + b"\x00\x16" + bytes(22)
    reply = dns.message.from_wire(served.ask_wire(query(soa + OPT, (1, 0, 1, 1))))
    assert (outline(reply), reply.edns) == (("NOERROR", 1, 0), 0)
    options = [GenericOption(65_001, b"what?"), GenericOption(UNKNOWN, b""), ECSOption("192.0.2.0", 24)]
    options += [GenericOption(NSID, b""), GenericOption(COOKIE, bytes(8))]
    reply = served.ask(KEY_NAME, "A", use_edns=0, options=options, ednsflags=0x7FFF)
    assert (outline(reply), reply.options, reply.ednsflags) == (("NOERROR", 1, 0), (), 0)


@pytest.mark.parametrize("offered", [0, 100, 512, 513, 1000, 1232, 65_535])
def test_rfc6891_6_2_3_tc_is_set_exactly_when_the_answer_does_not_fit(offered):
    limit = min(max(offered, 512), 1232)
    asked = query_for(rrtype="TYPE65280", use_edns=0, payload=offered)
    for size in (200, limit - 1, limit, limit + 1, limit + 200):
        length = size - len(asked) - 12
        served = Served(f"@ 30 TYPE65280 \\# {length} {'00' * length}")
        assert len(served.ask_wire(asked, tcp=True)) == size
        reply = dns.message.from_wire(served.ask_wire(asked))
        assert (bool(reply.flags & TC), bool(reply.answer), reply.edns) == (size > limit, size <= limit, 0)


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("opt", [b"", OPT])
def test_rfc6895_3_classes_and_types_not_served(served, tcp, opt):
    for qtype, qclass, rcode in (
        *((1, 3, REFUSED), (1, 254, REFUSED), (252, 1, REFUSED), (251, 1, REFUSED)),
        *((meta, 1, NOTIMP) for meta in (41, 249, 250, 253, 254)),
        *((0, 1, NOERROR), (65_535, 1, NOERROR)),
    ):
        reply = dns.message.from_wire(served.ask_wire(query(opt, qtype=qtype, qclass=qclass), tcp))
        assert (reply.rcode(), len(reply.question), reply.answer) == (rcode, 1, []), (qtype, qclass)
        assert (reply.opt is not None) == bool(opt)


class Case(NamedTuple):
    flags: int = 0
    version: int | None = None
    edns_flags: int = 0
    options: tuple[int, ...] = ()
    size: int = 4096
    opcode: int = 0
    qtype: int = SOA
    tcp: bool = False

    def query(self) -> bytes:
        values = {SUBNET: bytes(4), COOKIE: b"12345678", PADDING: bytes(20)}
        options = b"".join(code.to_bytes(2, "big") + framed(values.get(code, b"")) for code in self.options)
        opt = b""
        if self.version is not None:
            opt = struct.pack(">xHHxBH", 41, self.size, self.version, self.edns_flags) + framed(options)
        question = b"" if self.opcode else b"\x07example\x00" + struct.pack(">HH", self.qtype, 1)
        flags = self.opcode << 11 | int(self.flags)
        return struct.pack(">6H", 0x5A5A, flags, bool(question), 0, 0, bool(opt)) + question + opt


COMPLIANCE = [
    *(Case(flags) for flags in (0, AA, AD, CD, RA, RD, TC, 0x0040)),
    *(Case(opcode=15), Case(AA | TC | RD | RA | AD | CD, opcode=15), Case(qtype=666), Case(tcp=True)),
    *(Case(version=version, edns_flags=flags) for version in (0, 1) for flags in (0, DO, 0x0080)),
    *(Case(version=version, options=(code,)) for version in (0, 1) for code in (UNKNOWN, NSID, COOKIE)),
    *(Case(version=version, opcode=15) for version in (0, 1)),
    *(Case(version=0, options=(code,)) for code in (EXPIRE, SUBNET, PADDING)),
    *(Case(version=0, size=512, qtype=TXT, tcp=tcp) for tcp in (False, True)),
    *(Case(version=0, tcp=True), Case(version=0, options=(KEEPALIVE,), tcp=True)),
    *(Case(CD, 0, DO), Case(version=0, options=(NSID, EXPIRE, SUBNET, COOKIE))),
    *(Case(AD, 0, DO, (COOKIE,)), Case(AD, 0, 0, (COOKIE,))),  # as sent by BIND and dig
]


async def test_isc_edns_compliance_queries():
    """Expect what the tester reports as "ok" (RFC 1035, RFC 6891, RFC 6840 §5.7, RFC 7873 §5.2.3)."""
    served = Served(zones=[zone_from_text("example.", long_texts("@"))], nsid="ns-7.aspen")
    async with serving(served.context) as port:
        replies = [await exchange(port, case.query(), tcp=case.tcp) for case in COMPLIANCE]
    for case, reply in zip(COMPLIANCE, replies, strict=True):
        rcode = BADVERS if case.version else NOTIMP if case.opcode else NOERROR
        assert (reply.id, reply.rcode(), reply.opcode()) == (0x5A5A, rcode, case.opcode), case
        # Only RD is copied from the header flags, and only DO from the EDNS flags.
        answered = rcode == NOERROR
        cut = case.qtype == TXT and not case.tcp
        assert int(reply.flags) & 0x87F0 == QR | AA * answered | case.flags & RD | TC * cut, case
        assert reply.edns == (-1 if case.version is None else 0), case
        assert reply.ednsflags & 0xFFFF == case.edns_flags & DO, case
        nsid = [(NSID, b"ns-7.aspen")] if NSID in case.options and answered else []
        expire = [(EXPIRE, (1_209_600).to_bytes(4))] if EXPIRE in case.options and answered else []
        assert [(option.otype, option.to_wire()) for option in reply.options] == nsid + expire, case
        if case.qtype == TXT:
            assert len(lines(reply.answer)) == (0 if cut else 4)
        elif answered:
            sections = [[rrset.rdtype for rrset in section] for section in (reply.answer, reply.authority)]
            assert sections == ([[SOA], []] if case.qtype == SOA else [[], [SOA]]), case


def test_rfc4892_server_identity_is_optional():
    telling = Served(identity="ns-7")
    silent = Served(version="", identity="")
    expected_texts = {
        "version.bind": "Aspen",
        "VERSION.server": "Aspen",
        "id.server": "ns-7",
        "hostname.bind": "ns-7",
    }
    for name, text in expected_texts.items():
        assert lines(telling.ask(name, rdclass="CH").answer) == [f'{name}. 0 CH TXT "{text}"']
        assert outline(telling.ask(name, "A", rdclass="CH"))[:2] == ("NOERROR", 0)
        assert silent.ask(name, rdclass="CH").rcode() == REFUSED
    assert telling.ask("authors.bind", rdclass="CH").rcode() == REFUSED


def test_rfc1035_6_2_an_answer_in_class_any_is_not_authoritative():
    reply = Served(zones=[zone_from_text("example.", "a A 192.0.2.1")]).ask("a.example.", "A", rdclass="ANY")
    assert (len(reply.answer), reply.flags & AA) == (1, 0)


def test_rfc8914_4_19_listener_acl_refuses_every_query():
    served = Served("@ 30 A 192.0.2.1", query_acl=("192.0.2.0/24",))
    for name in (KEY_NAME, "nope.aspen.local", "example."):
        reply = served.ask(name, use_edns=0)
        assert (reply.rcode(), extended_errors(reply)) == (REFUSED, [18])
    worker = Worker(served)  # a reply to one client must not be cached for another
    for client, records in (((192, 0, 2, 1), 1), ((198, 51, 100, 1), 0), ((192, 0, 2, 2), 1)):
        reply = worker.ask(query(), bytes(client))
        assert (reply.rcode(), len(reply.answer)) == (NOERROR if records else REFUSED, records)


PADS = {"options": [GenericOption(PADDING, b"")]}
PADDED = {
    "IF_REQUESTED": [(PADS, True), ({"use_edns": 0}, False), ({}, False)],  # RFC 7830 §4
    "ALWAYS": [({"use_edns": 0}, True), ({}, False)],  # RFC 9250 §5.4
    None: [(PADS, False)],  # unencrypted
}


@pytest.mark.parametrize("policy", PADDED)
def test_rfc8467_4_1_encrypted_answers_are_padded_to_468_octets(policy):
    served = Served(long_texts("big"))
    for (options, is_padded), (name, size) in product(PADDED[policy], (("nope", 468), ("big", 3 * 468))):
        reply = served.ask_connected(query_for(f"{name}.{KEY_NAME}", "TXT", **options), policy)
        assert (len(reply) == size) is is_padded
        assert [option.otype for option in dns.message.from_wire(reply).options] == [PADDING] * is_padded


def test_padding_keeps_tsig_last():
    message = dns.message.make_query("a.example", "TXT", **PADS)
    message.use_tsig({"key.": b"secret"})
    signed = message.to_wire()
    assert padded(signed) == signed


@pytest.mark.parametrize("size", [465, 467, 468, 469, 65_000, 65_531, 65_532, 65_533, 65_535])
def test_padding_respects_the_size_limit(size):
    message = query(OPT[:-2] + framed(b"\xfd\xe9" + framed(bytes(size - len(query(OPT)) - 4))))
    result = padded(message)
    assert size == len(message) <= len(result) <= 65_535
    assert len(result) % 468 == 0 or len(result) == 65_535 or result == message
    assert dns.message.from_wire(result).options[0].otype == 65_001


@given(st.binary(max_size=80))
def test_option_lookup_handles_garbage(garbage):
    assert isinstance(option_codes(garbage), frozenset | None)
