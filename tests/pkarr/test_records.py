"""Parsing and printing records in dig's format, checked against dnspython."""

from contextlib import suppress

import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import InputError
from aspen.pkarr.core.records import build_message, format_message
from tests.support.state.signed_packets import ALICE, KEY, A, packet

Z32 = ALICE.z32
RECORDS = [
    '_iroh TXT "relay=https://relay.example./" addr=192.0.2.1:7300',
    "@ A 192.0.2.1",
    "foo.bar 300 IN AAAA 2001:db8::1",
    "www IN 60 CNAME @",
    "@ MX 10 mail",
    "@ MX 20 mail.example.com.",
    "@ NS ns1",
    "_s._tcp SRV 1 2 443 host",
    'n NAPTR 100 10 "u" "E2U+sip" "!^.*$!sip:info@example.com!" .',
    '@ CAA 0 issue "letsencrypt.org"',
    '@ HTTPS 1 . alpn="h3,h2" ipv4hint=192.0.2.1,192.0.2.2 port=443 no-default-alpn key700="a b\\"c"',
    "svc SVCB 2 target mandatory=port,alpn alpn=h2 port=8443 ipv6hint=2001:db8::1,::1",
    "alias SVCB 0 other.example.",
    "k SSHFP 1 1 123456789abcdef67890123456789abcdef67890",
    "l LOC 37 14 12.094 N 115 48 14.649 W 1381.00m",
    "t TYPE65280 \\# 3 abcdef",
    'u URI 10 1 "ftp://files.example/"',
    "z SOA ns admin 1 2 3 4 5",
    "d DS 1 8 2 " + "ab" * 32,
    'q TXT "a\\065\\"\\\\; quoted" ; a comment',
    "dd DNAME example.com.",
    'h HINFO "a b" c',
    "p PTR host.example.",
    "_443._tcp TLSA 3 1 1 " + "cd" * 32,
    "n2 NSEC host A MX",
    "r RP admin txt",
    r"esc\.aped TXT x",
]


@pytest.mark.parametrize("record", RECORDS)
def test_records_match_dnspython_and_round_trip(record):
    message = build_message(KEY, [record])
    (line,) = format_message(message)
    (rrset,) = dns.message.from_wire(message).answer
    assert build_message(KEY, [line]) == message
    ours = " ".join(line.split())
    theirs = " ".join(rrset.to_text().split())
    if rrset.rdtype.name == "LOC":  # equal except for how a default is printed
        assert ours.startswith(" ".join(theirs.split()[:12]))
    elif rrset.rdtype.name in ("SSHFP", "DS", "TLSA"):
        assert ours.lower() == theirs.lower()
    elif rrset.rdtype.name in ("HTTPS", "SVCB"):
        assert ours.replace('"', "") == theirs.replace('"', "")
    else:
        assert ours == theirs


def test_a_whole_packet_with_names_compressed():
    message = packet(*RECORDS[:14]).message
    assert message.count(Z32.encode()) == 3  # once, plus the uncompressed SRV and SVCB targets
    assert len(format_message(message)) == 14
    dns.message.from_wire(message)


def test_owners_are_normalised_under_the_key():
    for meant, *spellings in (
        (f"{Z32}.", "@", Z32, f"{Z32}."),
        (f"_iroh.{Z32}.", "_iroh", f"_iroh.{Z32}.dns.iroh.link."),
        (f"a.b.{Z32}.", f"a.b.{Z32}", f"A.b.{Z32.upper()}.aspen.local."),  # pasted from dig
    ):
        for written in spellings:
            printed = format_message(packet(f"{written} A 192.0.2.1").message)
            assert printed == [f"{meant}\t30\tIN\tA\t192.0.2.1"]


def test_ttl_and_class_are_optional_and_duplicates_are_dropped():
    for middle in ("30 A", "IN A", "30 IN A", "in 30 a"):
        assert packet(f"@ {middle} 192.0.2.1") == packet(A) == packet(A, "@ 60 IN A 192.0.2.1")
    assert format_message(build_message(KEY, [A], default_ttl=7)) == [f"{Z32}.\t7\tIN\tA\t192.0.2.1"]
    assert format_message(build_message(KEY, [])) == []


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        *((record, "of the form: owner") for record in ("", "@")),
        *((record, "the type is missing") for record in ("@ 30 IN", '@ "x"')),
        ("@ FOO 1", "unknown record type 'FOO'"),
        ("@ ANY 1", "ANY is not a record type"),
        ("@ TYPE41 \\# 0", "not a record type"),
        *((record, "a field is missing") for record in ("@ A", "@ TXT")),
        ("@ A 300.1.1.1", "'300.1.1.1' is not valid A data"),
        ("@ A 192.0.2.1 192.0.2.2", "unexpected '192.0.2.2'"),
        ("@ AAAA 192.0.2.1", "is not valid AAAA data"),
        ("@ MX mail", "a number is missing"),
        ("@ MX 70000 mail", "70000 is not an unsigned 16-bit"),
        ('@ TXT "abc', "quote is not closed"),
        ("@ HINFO x " + "a" * 256, "string too long"),
        ("@ A 192.0.2.1 ; mine", "and everything after it (`192.0.2.1`)"),
        ("@ TXT \\999", "out of range (0 to 255)"),
        ("@ CH TXT x", "class CH can't be published"),
        ("@ 4294967296 A 192.0.2.1", "the TTL must be 0 to"),
        *((f"{owner} A 192.0.2.1", "empty or longer than 63") for owner in ("a..b", "l" * 64)),
        (".".join("l" * 50 for _ in range(5)) + " A 192.0.2.1", "longer than 255"),
        ("www.example.com. A 192.0.2.1", "is not under the key"),
        ("@ TYPE1000 \\# 3 ab", "\\# declares 3 octets, but 1 follow"),
        ("@ TYPE1000 x", "generic data must be written as"),
        ("@ HTTPS 1 . foo=1", "unknown service parameter"),
        ("@ HTTPS 1 . port=99999", "not a uint16"),
        ("@ HTTPS 1 . port=1 port=2", "given twice"),
        ("@ LOC nowhere", "'nowhere' is not valid LOC data"),
        ("@ DS 1 8 2 xyz", "an even number of hexadecimal digits"),
        ("@ DS 1 8 2 abc", "an even number of hexadecimal digits"),
        ("@ OPENPGPKEY !", "not base64"),
    ],
)
def test_a_bad_record_says_what_is_wrong(record, reason):
    with pytest.raises(InputError) as refused:
        build_message(KEY, ["ok A 192.0.2.1", record])
    assert reason in str(refused.value)
    assert repr(record) in str(refused.value)


def test_unpublishable_records_are_rejected():
    for reason, records in (
        ("has a CNAME and other records", ["a CNAME b", "a TXT x"]),
        ("at most 1000 fit", [f'n{n} TXT "{"a" * 250}"' for n in range(4)]),
        ("not valid HTTPS data", ["@ HTTPS 1 . key3=abc"]),  # a port of three octets
    ):
        with pytest.raises(InputError, match=reason):
            build_message(KEY, records)


@given(st.lists(st.binary(max_size=255), min_size=1, max_size=3))
def test_any_string_survives_printing_and_reading(strings):
    rdata = b"".join(bytes([len(s)]) + s for s in strings)
    message = build_message(KEY, [f"@ TXT \\# {len(rdata)} {rdata.hex()}"])
    assert build_message(KEY, format_message(message)) == message


@given(st.text(max_size=80))
def test_any_text_raises_only_input_errors(text):
    for form in ("{}", "@ {}", "@ TXT {}", "@ HTTPS 1 . {}", "@ LOC {}", "{} A 192.0.2.1"):
        with suppress(InputError):
            build_message(KEY, [form.format(text)])
