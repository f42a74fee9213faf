"""Presentation and wire format of records, compared with BIND.

Data typed by users must never be truncated or split silently.
"""

import ipaddress
import itertools
import random
import re
import string
import struct
import subprocess
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.dns.text.plain_types import PLAIN_READERS
from aspen.dns.text.presentation import check_rdata, format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.tokens import split_words
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.name import ROOT
from aspen.errors import InputError
from aspen.identity import Identity
from aspen.pkarr.core.records import build_message, format_message
from tests.dns.record_generator import generate
from tests.support.outside_files import outside_folder
from tests.support.programs import needs
from tests.support.tiers import scaled

ORIGIN = b"\7example\0"
INPUTS, needs_inputs = outside_folder("inputs")
OCTETS = re.compile(r"TYPE(\d+)\s+\\# (\d+)\s*([0-9A-F ]*)")
needs_judge = needs("named-rrchecker")
TXT = 16
CAA = 257
HEAD = ["$TTL 60", "@ SOA a a 1 1 1 1 1", "@ NS a", "a A 192.0.2.1"]
ONLY_AT_THE_TOP = ("SOA", "MD", "MF")


def run(command: str, *lines: str) -> subprocess.CompletedProcess[bytes]:
    text = "\n".join([*lines, ""])
    return subprocess.run(command.split(), input=text.encode(), capture_output=True, timeout=30)


def parse_with_bind(line: str) -> tuple[int, bytes] | None:
    """Return the type and RDATA that BIND parses from a record, or None if BIND rejects it."""
    done = run("named-rrchecker -u -o example.", f"IN {line}")
    return None if done.returncode else octets_in(done.stdout.decode())


def octets_in(text: str) -> tuple[int, bytes]:
    match = OCTETS.search(text)
    return int(match[1]), bytes.fromhex(match[3])


def parse_all_with_bind(lines: list[str]) -> list[tuple[int, bytes] | None]:
    """Parse as many records as possible in one zone, to avoid starting thousands of BIND processes."""
    zone = [f"r{at} {line}" for at, line in enumerate(lines) if line.split()[0] not in ONLY_AT_THE_TOP]
    lenient = " ".join(f"-{check} ignore" for check in "kmnrMSW")
    raw = run(f"named-compilezone -q -i none {lenient} -F raw=0 -o - example -", *HEAD, *zone).stdout
    parsed = {}
    at = 12
    while at < len(raw):  # each RRset has its size, type and owner
        size, _, rrtype, _, _, _, name = struct.unpack_from("!IHHHIIH", raw, at)
        parsed[raw[at + 21 : at + 21 + raw[at + 20]]] = (rrtype, raw[at + 22 + name : at + size])
        at += size
    return [parsed.get(b"r%d" % at) or parse_with_bind(line) for at, line in enumerate(lines)]


def read(line: str) -> tuple[int, bytes]:
    name, _, data = line.partition(" ")
    return type_number(name), parse_rdata(type_number(name), split_words(data), ORIGIN)


def is_refused(function: Callable[..., object], *arguments: object) -> bool:
    try:
        function(*arguments)
    except InputError:
        return True
    return False


def typed(rrtype: int, data: str) -> bytes:
    return parse_rdata(rrtype, split_user_data(rrtype, data), ROOT)


@needs_judge
def test_all_types_match_bind():
    lines = [" ".join(record) for record in generate(scaled(600, large=2_000), seed=2026)]
    ours = list(map(read, lines))
    written = [f"{type_name(number)} {format_rdata(number, rdata)}" for number, rdata in ours]
    for texts in (lines, written):
        assert [
            (t, o, b) for t, o, b in zip(texts, ours, parse_all_with_bind(texts), strict=True) if o != b
        ] == []


def test_displayed_records_are_valid_input():
    for rrtype, rdata in (read(" ".join(record)) for record in generate(1_500, seed=4)):
        check_rdata(rrtype, rdata)
        assert typed(rrtype, format_rdata(rrtype, rdata)) == rdata


EXPRESSIONS = ["!^*$!a!", "!a++!a!", "!(a!a!", "!a|!a!", "![a!a!", "![^]!a!", "![b-a]!a!", "![[:foo:]]!a!"]
EXPRESSIONS += ["!a{2,1}!a!", "!a{300}!a!", "!!a!", "!a!b!x", "!a!b", "iaibi", r"!(a)!\\2!", r"!(a)!\\0!"]
EXPRESSIONS += ["![" + 48 * "[.a.]" + "!a!"]  # must not cause backtracking
REFUSED = [
    *(r'TXT "\06"', r"TXT a\1", "DS 1 8 SHA-512 ab", "DNSKEY ZONE|SEP 3 8 AQID", "TLSA 256 1 1 ab"),
    *("LOC 90 0 0.001 N 0 E 0", "LOC 0 N 180 0 1 W 0", "LOC 0 60 N 0 E 0", "LOC 0 N 0 E 1.005m"),
    *("LOC 0 N 0 E 0 90000001", r"LOC \# 16 00121613934fdce8a69fb20000989680"),
    *(f'NAPTR 1 2 "u" "E2U+sip" "{expression}" .' for expression in EXPRESSIONS),
]


@needs_judge
@pytest.mark.parametrize("line", REFUSED)
def test_text_that_bind_rejects_is_rejected(line):
    assert (parse_with_bind(line), is_refused(read, line)) == (None, True)


def mutated(rrtype: int, rdata: bytes, chosen: random.Random) -> tuple[int, bytes]:
    at = chosen.randint(0, len(rdata))
    octet = bytes((chosen.choice([0, 1, 2, 255, chosen.getrandbits(8)]),))
    rests = [b"", rdata[at + 1 :], octet + rdata[at:], octet + rdata[at + 1 :]]
    return rrtype, rdata[:at] + chosen.choice(rests)


@needs_judge
def test_rdata_that_bind_rejects_is_rejected():
    """Otherwise a BIND secondary would reject the whole zone."""
    chosen = random.Random(2)
    generated = generate(4_000, seed=2)
    records = [mutated(*read(" ".join(each)), chosen) for each in generated if each[0] not in ONLY_AT_THE_TOP]
    lines = [f"r{at} TYPE{rrtype} \\# {len(data)} {data.hex()}" for at, (rrtype, data) in enumerate(records)]
    output = run("named-checkzone -i none -k ignore example /dev/stdin", *HEAD, *lines).stdout
    numbers = re.findall(rb"dns_rdata_fromtext: \S+?:(\d+)", output)
    refused = [records[int(line) - len(HEAD) - 1] for line in numbers]
    assert len(refused) > 1_000
    assert [record for record in refused if not is_refused(check_rdata, *record)] == []


ODD_WORDS = [
    "", "a", "-1", "256", "65536", "9" * 20, '"', '""', ".", "..", "é", "\udc80", "\\", "(", "=", "a=", "0x",
    "::", "1h", "A|B", "ZONE|", "-", "²", "\\300", "AQI", "abc", "1:0.0.0.0/33", "mandatory=", "key99999=a",
    'alpn="', "TYPE65536",
]  # fmt: skip


def test_any_token_parses_or_is_rejected():
    """A typo raises the same exception type for every record type."""
    chosen = random.Random(14)
    refused = 0
    for kind, data in generate(2_000, seed=14):
        rrtype = type_number(kind)
        words = split_words(data) or [""]
        words[chosen.randrange(len(words))] = chosen.choice(ODD_WORDS)
        try:
            rdata = parse_rdata(rrtype, words, ORIGIN)
        except InputError:
            refused += 1
        else:
            check_rdata(rrtype, rdata)
    assert refused > 1_000


@needs_inputs
def test_real_world_records_parse_correctly_or_are_rejected():
    texts = [(INPUTS / name).read_text("utf-8") for name in ("record-types.txt", "malformed-records.txt")]
    good, bad = ([line for line in text.splitlines() if line and line[0] != "#"] for text in texts)
    assert good
    for line, right in zip(good[::2], good[1::2], strict=True):
        assert read(line.split(" ", 1)[1]) == octets_in(right), line
    assert {is_refused(read, line.split(" ", 1)[1]) for line in bad} == {True}


@pytest.mark.parametrize(("kind", "rest"), [("MX", "mail"), ("DS", "8 2 ab")])
def test_huge_number_is_rejected(kind, rest):
    with pytest.raises(InputError):
        parse_rdata(type_number(kind), ["9" * 5_000, *rest.split()], ORIGIN)


def test_invalid_rdata_is_shown_in_generic_format():
    short = b"\xec\x45\x08\x02" + bytes(20)
    assert format_rdata(43, short) == f"\\# 24 ec450802{'00' * 20}"
    with pytest.raises(InputError, match="invalid DS data"):
        check_rdata(43, short)
    assert format_rdata(43, b"\0\1\5\0") == "\\# 4 00010500"
    assert format_rdata(2, ROOT) == "."


# --- user input -----------------------------------------------------------------------------------

TYPED = [
    ("TXT", "v=DMARC1; p=none; rua=mailto:x@example.com", '"v=DMARC1; p=none; rua=mailto:x@example.com"'),
    *(("TXT", data, '"v=DMARC1; p=none"') for data in (r"v=DMARC1\; p=none", r"v=DMARC1\;\032p=none")),
    *((kind, "v=spf1 ip4:192.0.2.0/24 -all", '"v=spf1 ip4:192.0.2.0/24 -all"') for kind in ("TXT", "SPF")),
    ("TXT", r"C:\\dir", r'"C:\\dir"'),
    ("TXT", "(a) says \"b\" = 'c'", r'"(a) says \"b\" = ' + "'c'\""),
    *(("TXT", data, data) for data in ('"v=DKIM1; k=rsa" "p=abc"', '""')),
    ("TXT", '( "v=DKIM1; "\n\t"p=abc" )  ; ----- DKIM key mail', '"v=DKIM1; " "p=abc"'),
    ("TXT", '"one string" two', '"one string" "two"'),
    ("TXT", '"' + "x" * 256 + '"', f'"{"x" * 255}" "x"'),
    ("TXT", r"\# 3 026162", '"ab"'),
    ("TXT", "# 3 026162", '"# 3 026162"'),
    ("CAA", "0 issue ca.example; methods=dns-01", '0 issue "ca.example; methods=dns-01"'),
    ("CAA", '0 issue "ca.example; policy=ev"', '0 issue "ca.example; policy=ev"'),
    ("CAA", "128 issuewild ;", '128 issuewild ";"'),
    ("CAA", "0 iodef mailto:ca@example.com", '0 iodef "mailto:ca@example.com"'),
    ("SOA", "ns1 host ( 1 2 3 4 5 )", "ns1. host. 1 2 3 4 5"),
    ("URI", '10 1 "https://x.example/;a"', '10 1 "https://x.example/;a"'),
]


@pytest.mark.parametrize(("kind", "data", "stored"), TYPED)
def test_user_input_is_stored_as_intended(kind, data, stored):
    assert format_rdata(type_number(kind), typed(type_number(kind), data)) == stored


def test_input_that_would_lose_data_is_rejected():
    rests = "; p=none", ' ; "p=none"', " p=none ; rua=mailto:x@a.test"
    for rrtype, data in (
        *((TXT, f'"v=DMARC1"{rest}') for rest in rests),
        *((CAA, data) for data in ("0 issue; ca.example", '0 issue "ca.example"; policy=ev')),
        (type_number("MX"), "10 mail ; the first"),
        (type_number("URI"), "10 1 https://x.example/;a"),
    ):
        with pytest.raises(InputError, match="put the field in quotes"):
            split_user_data(rrtype, data)
    for data in (r"C:\dir", r'"^\\\d+$"'):
        with pytest.raises(InputError, match="for a backslash"):
            typed(TXT, data)


@given(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\\"), min_size=1, max_size=600))
def test_unquoted_text_is_stored_whole(text):
    meant = text.strip(string.whitespace).encode()
    if meant and not text.lstrip("(" + string.whitespace).startswith('"'):
        strings = [meant[at : at + 255] for at in range(0, len(meant), 255)]
        assert typed(TXT, text) == b"".join(bytes((len(each),)) + each for each in strings)
        assert typed(CAA, "0 issue " + text) == b"\0\x05issue" + meant


QUOTABLE = st.text(st.characters(exclude_categories=["Cs"], exclude_characters='\\"'), max_size=60)


@given(st.lists(QUOTABLE, min_size=1))
def test_quoted_strings_follow_zone_file_syntax(texts):
    data = " ".join(f'"{text}"' for text in texts)
    assert typed(TXT, data) == parse_rdata(TXT, split_words(data), ROOT)


def test_pkarr_records_use_the_same_syntax():
    dmarc = "_dmarc 60 IN TXT v=DMARC1; p=none"
    lines = [dmarc, '_iroh TXT "relay=https://relay.example./" addr=192.0.2.1:1']
    shown = format_message(build_message(Identity.from_seed(bytes(32)).endpoint_id, lines))
    meant = ['"v=DMARC1; p=none"', '"relay=https://relay.example./" "addr=192.0.2.1:1"']
    assert [line.split("\t", 4)[4] for line in shown] == meant


def test_rfc5952_every_pattern_of_zero_groups_is_shortened_like_ipaddress():
    for groups in itertools.product((b"\0\0", b"\x0a\0", b"\xff\xff"), repeat=8):
        rdata = b"".join(groups)
        assert format_rdata(type_number("AAAA"), rdata) == str(ipaddress.IPv6Address(rdata))


@pytest.mark.parametrize(
    ("type_text", "address_class", "separator", "parts"),
    [
        ("A", ipaddress.IPv4Address, ".", ["0", "9", "10", "200", "255"]),
        ("AAAA", ipaddress.IPv6Address, ":", ["", "0", "09", "aF", "Afff"]),
    ],
)
def test_addresses_are_read_like_ipaddress(type_text, address_class, separator, parts):
    unusual = ["", "00", "01", "256", "00000", "192.0.2.1", "0x1", "1_0", *"agG@`/+ ²\udc80"]
    rng = random.Random(1)
    for _ in range(20_000):
        text = separator.join(rng.choices(parts * 15 + unusual, k=rng.randint(1, 10)))
        try:
            expected = address_class(text).packed
        except ValueError:
            expected = None
        assert PLAIN_READERS[type_number(type_text)]([text], ROOT) == expected, text
