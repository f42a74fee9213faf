"""Records' data as people type it: nothing of it is cut off, and no text is split, without a word."""

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.dns.text.presentation import format_rdata, parse_rdata, type_number
from aspen.dns.text.typed_data import typed_words
from aspen.dns.text.words import split_words
from aspen.dns.wire.name import ROOT
from aspen.errors import InputError
from aspen.identity import Identity
from aspen.pkarr.core.records import build_message, format_message
from tests.dns.record_generator import generate

TXT, SPF, CAA = 16, 99, 257


def rdata_of(rrtype: int, data: str) -> bytes:
    return parse_rdata(rrtype, typed_words(rrtype, data), ROOT)


def strings_of(rdata: bytes) -> list[bytes]:
    strings, at = [], 0
    while at < len(rdata):
        end = at + 1 + rdata[at]
        strings.append(rdata[at + 1 : end])
        at = end
    return strings


@pytest.mark.parametrize(
    ("kind", "data", "stored"),
    [
        ("TXT", "v=DMARC1; p=none; rua=mailto:x@example.com", '"v=DMARC1; p=none; rua=mailto:x@example.com"'),
        ("TXT", r"v=DMARC1\; p=none", '"v=DMARC1; p=none"'),
        ("TXT", r"v=DMARC1\;\032p=none", '"v=DMARC1; p=none"'),
        ("TXT", "v=spf1 ip4:192.0.2.0/24 -all", '"v=spf1 ip4:192.0.2.0/24 -all"'),
        ("SPF", "v=spf1 -all", '"v=spf1 -all"'),
        ("TXT", r"C:\\dir", r'"C:\\dir"'),
        ("TXT", "(a) says \"b\" = 'c'", r'"(a) says \"b\" = ' + "'c'\""),
        ("TXT", '"v=DKIM1; k=rsa" "p=abc"', '"v=DKIM1; k=rsa" "p=abc"'),
        ("TXT", '( "v=DKIM1; "\n\t"p=abc" )  ; ----- DKIM key mail', '"v=DKIM1; " "p=abc"'),
        ("TXT", '"one string" two', '"one string" "two"'),
        ("TXT", '"' + "x" * 256 + '"', f'"{"x" * 255}" "x"'),
        ("TXT", '""', '""'),
        ("TXT", r"\# 3 026162", '"ab"'),
        ("TXT", "# 3 026162", '"# 3 026162"'),
        (
            "CAA",
            "0 issue ca.example; validationmethods=dns-01",
            '0 issue "ca.example; validationmethods=dns-01"',
        ),
        ("CAA", '0 issue "ca.example; policy=ev"', '0 issue "ca.example; policy=ev"'),
        ("CAA", "128 issuewild ;", '128 issuewild ";"'),
        ("CAA", "0 iodef mailto:ca@example.com", '0 iodef "mailto:ca@example.com"'),
        ("SOA", "ns1 host ( 1 2 3 4 5 )", "ns1. host. 1 2 3 4 5"),
        ("URI", '10 1 "https://x.example/;a"', '10 1 "https://x.example/;a"'),
    ],
)
def test_data_is_stored_as_it_was_meant(kind, data, stored):
    rrtype = type_number(kind)
    assert format_rdata(rrtype, rdata_of(rrtype, data)) == stored


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("TXT", '"v=DMARC1"; p=none'),
        ("TXT", '"v=DMARC1" ; "p=none"'),
        ("TXT", '"v=DMARC1" p=none ; rua=mailto:x@example.com'),
        ("CAA", "0 issue; ca.example"),
        ("CAA", '0 issue "ca.example"; policy=ev'),
        ("MX", "10 mail ; the first"),
        ("URI", "10 1 https://x.example/;a"),
    ],
)
def test_what_would_be_cut_off_is_refused(kind, data):
    with pytest.raises(InputError, match="put the field that it belongs to in quotes"):
        typed_words(type_number(kind), data)


@pytest.mark.parametrize("data", [r"C:\dir", r'"^\\\d+$"'])
def test_a_backslash_is_not_dropped(data):
    with pytest.raises(InputError, match="for a backslash"):
        rdata_of(TXT, data)


@given(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\\"), min_size=1, max_size=600))
def test_a_text_without_quotes_is_stored_whole(text):
    meant = text.strip(string.whitespace)
    if not meant or meant.lstrip("(" + string.whitespace).startswith('"'):
        return
    strings = strings_of(rdata_of(TXT, text))
    assert b"".join(strings) == meant.encode()
    assert [len(each) for each in strings[:-1]] == [255] * (len(strings) - 1)
    assert rdata_of(CAA, "0 issue " + text) == b"\0\x05issue" + meant.encode()


@given(
    st.lists(
        st.text(st.characters(exclude_categories=["Cs"], exclude_characters='\\"'), max_size=60), min_size=1
    )
)
def test_strings_in_quotes_are_read_as_in_a_master_file(texts):
    data = " ".join(f'"{text}"' for text in texts)
    assert rdata_of(TXT, data) == parse_rdata(TXT, split_words(data), ROOT)


def test_what_is_shown_of_a_record_can_be_typed():
    checked = 0
    for kind, data in generate(1_500, seed=4):
        rrtype = type_number(kind)
        try:
            rdata = parse_rdata(rrtype, split_words(data), ROOT)
        except InputError:
            continue
        assert rdata_of(rrtype, format_rdata(rrtype, rdata)) == rdata, (kind, data)
        checked += 1
    assert checked > 1_000


def test_a_pkarr_record_is_read_likewise():
    key = Identity.from_seed(bytes(32))
    lines = [
        "_dmarc 60 IN TXT v=DMARC1; p=none",
        '_iroh TXT "relay=https://relay.example./" addr=192.0.2.1:1',
    ]
    shown = format_message(build_message(key.endpoint_id, lines))
    assert [line.split("\t", 4)[4] for line in shown] == [
        '"v=DMARC1; p=none"',
        '"relay=https://relay.example./" "addr=192.0.2.1:1"',
    ]
