"""Zone files (RFC 1035 §5): they parse as on other servers, and written files round-trip."""

import ipaddress
import itertools
import re
import subprocess
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

import dns.zone
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.base.limits import ZONE_FILE_ENTRY_BYTES
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.text.presentation import check_rdata, format_rdata, type_name
from aspen.dns.text.tokens import parse_ttl
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rdata import read_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import record_text, write_zone_file
from aspen.errors import DnsWireError, InputError, MasterFileError
from tests.support.dns.dns_zones import raising, read_master_file
from tests.support.outside_files import outside_folder
from tests.support.programs import found, needs
from tests.support.tiers import scaled

ORIGIN = name_from_text("example.com.")
PUBLIC, needs_public_files = outside_folder("zonefiles")
HEAD = "$TTL 60\n@ SOA ns1 host 1 3600 900 86400 300\n@ NS ns1\nns1 A 192.0.2.53\n"
needs_judge = needs("named-compilezone")

# The file of RFC 1035 §5.3, with its owner, parentheses, comments and relative names.
RFC_FILE = r"""
@ 100 IN  SOA     VENERA      Action\.domains (
                                 20     ; SERIAL
                                 7200   ; REFRESH
                                 600    ; RETRY
                                 3600000; EXPIRE
                                 60)    ; MINIMUM

        NS      A.ISI.EDU.
        NS      VENERA
        MX      10      VENERA

A       A       26.3.0.103
VENERA  A       10.1.0.52
        A       128.9.0.32
"""
FULL_FILE = r"""
$TTL 1h ; the rest
$ORIGIN example.com.
@ 2d IN SOA ns1 hostmaster.example.com. ( 2024010101 1h 15M 1w
   300 )
  IN 1w NS ns1
  604800 NS ns2.example.net.
ns1 A 192.0.2.53
    AAAA 2001:db8::53
www.EXAMPLE.com. CNAME ns1
quoted TXT "a string" unquoted "with \"quotes\" and ; semicolon" "\000\255"
mail MX 10 ns1
*.wild 60 IN TXT "star"
$ORIGIN sub ; relative to the origin before
_sip._tcp SRV 0 5 5060 @
host A 192.0.2.1
@ CAA 0 issue "ca.example.net; policy=ev"
h HTTPS 1 . alpn="h2,h3" port=8443 ipv4hint=192.0.2.1 key65000="x y"
t TLSA 3 1 1 ( d2abde240d7cd3ee6b4b28c54df034b9
   7983a1d16e8a410e4561cb106618e971 )
n NAPTR 100 10 "u" "sip+E2U" "!^.*$!sip:info@example.com!" .
s SSHFP 4 2 123456789abcdef67890123456789abcdef67890123456789abcdef123456789
u TYPE65280 \# 3 abcdef
v TYPE1 \# 4 c0000202
d DNAME example.net.
k DS 60485 5 1 2BB183AF5F22588179A53B0A98631FAD1A292118
y DNSKEY 256 3 5 ( AQPSKmynfzW4kyBv015MUG2DeIQ3Cbl+BBZH4b/0PY1kxkmvHjcZc8no
  kfzj31GajIQKY+5CptLr3buXA10hWqTkF7H6RfoRqXQeogmMHfpftf6z
  Mv1LyBUgia7za6ZEzOJBOztyvhjL742iU/TpPSEDhm2SNKLijfUppn1U aNvv4w== )
p PTR ns1.example.com.
dot\.ted.name TXT dotted
l LOC 42 21 54 N 71 06 18 W -24m 30m
"""


def read(text: str | bytes, origin: bytes = ORIGIN) -> list[ZoneRecord]:
    data = text.encode() if isinstance(text, str) else text
    return [record for _, record in read_master_file(data, origin)]


def short(records: Iterable[ZoneRecord]) -> list[str]:
    return [record_text(record).replace(".example.com.", "") for record in records]


def fed(chunks: Iterable[bytes], mistakes: list[MasterFileError] | None = None) -> list:
    """Return the records with their line numbers. Errors are appended to `mistakes` if given, or raised."""
    reader = ZoneFileReader(ORIGIN, 3_600, None if mistakes is None else mistakes.append)
    return [*(each for piece in chunks for each in reader.feed(piece)), *reader.finish()]


def cut(data: bytes, size: int) -> list[bytes]:
    return [data[at : at + size] for at in range(0, len(data), size)]


def written(records: Iterable[ZoneRecord]) -> str:
    nodes: dict[bytes, dict[int, RRset]] = {ORIGIN: {}}
    for owner, rrtype, ttl, rdata in records:
        node = nodes.setdefault(owner, {})
        node[rrtype] = RRset(ttl, (*node.get(rrtype, RRset(0, ())).rdatas, rdata))
    return "".join(write_zone_file(ORIGIN, nodes.items()))


def by_dnspython(text: str, origin: str = "example.com.") -> set[tuple[bytes, int, int, bytes]]:
    zone = dns.zone.from_text(text, origin=origin, relativize=False, check_origin=False)
    return {(name.to_wire().lower(), r.rdtype, ttl, r.to_wire()) for name, ttl, r in zone.iterate_rdatas()}


def by_bind(file: Path, name: str = "example.com", form: str = "text") -> bytes:
    """Return the zone as BIND reads it, with absolute names. The result is empty if BIND rejects the zone."""
    command = f"named-compilezone -q -k ignore -n ignore -i none -r ignore -F {form} -s full -o - {name}"
    return subprocess.run([*command.split(), file], cwd=file.parent, capture_output=True, timeout=30).stdout


def comparable(records: Iterable[ZoneRecord], origin: bytes = ORIGIN) -> set[str]:
    """Normalize records by lower-casing owners and names in RDATA, whose case servers may preserve."""
    return {record_text(record).lower() for record in records if record.owner.endswith(origin)}


def loaded_by_bind_and_knot(text: str, folder: Path) -> set[bool]:
    (file := folder / "zone").write_text(text)
    bind = ["named-checkzone", "-i", "local"]
    knot = ["kzonecheck", "-o"]
    commands = [[*each, "example.com", file] for each in (bind, knot)]
    return {not subprocess.run(each, timeout=30).returncode for each in commands if found(each[0])}


def test_rfc1035_example_file():
    lines, records = zip(*read_master_file(RFC_FILE.encode(), name_from_text("ISI.EDU.")), strict=True)
    soa = "isi.edu. 100 IN SOA VENERA.ISI.EDU. Action\\.domains.ISI.EDU. 20 7200 600 3600000 60"
    assert (record_text(records[0]), lines) == (soa, (2, 9, 10, 11, 13, 14, 15))
    assert set(read(RFC_FILE, name_from_text("isi.edu."))) == by_dnspython(RFC_FILE, "isi.edu.")


def test_written_file_round_trips_through_other_parsers(tmp_path):
    records = read(FULL_FILE)
    text = written(records)
    again = read(text, name_from_text("other."))
    assert set(records) == set(again) == by_dnspython(FULL_FILE) == by_dnspython(text)
    assert again[0].rrtype == 6
    assert loaded_by_bind_and_knot(text, tmp_path) <= {True}
    if found("named-compilezone"):
        (file := tmp_path / "full").write_text(FULL_FILE)
        assert set(read(by_bind(file))) == set(records)


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_encoding_line_endings_and_chunking_do_not_matter(ends, encoding):
    text = FULL_FILE + 'a TXT "é" ; ü\n\n \tTXT\t"x"\n'
    whole = read_master_file(text.encode(), ORIGIN)
    for size in (1, 7, 10_000):
        assert fed(cut(text.replace("\n", ends).encode(encoding), size)) == whole


X = "x" * 255
Y = "y" * 255
MEANT = {
    '\ufeffa\t60\tIN\tA\t192.0.2.1\r\n\r\n \tTXT\t"x"\r\n': ["a 60 IN A 192.0.2.1", 'a 60 IN TXT "x"'],
    '"a" 60 NS .\nb\\\\. 60 NS .\nb\\. 60 NS .': ["a 60 IN NS .", r"b\\. 60 IN NS .", r"b\. 60 IN NS ."],
    # Windows DNS adds the time at which a record was refreshed.
    "a [AGE:3578441]\t1200\tNS\t.\n  [Aging:3578442] 600 MX 0 dc1": ["a 1200 IN NS .", "a 600 IN MX 0 dc1"],
    # `dig -k KEY ZONE AXFR` ends with its signature.
    "a 60 NS .\nkey.example. 0 ANY TSIG hmac-sha256. 1797974033 300 2 AQI= 4664 NOERROR 0": ["a 60 IN NS ."],
    "$ORIGIN Sub.EXAMPLE.com.\nA 60 MX 1 b": ["a.sub 60 IN MX 1 b.Sub.EXAMPLE.com."],
    'a 60 TXT key="some value"': ['a 60 IN TXT "key=" "some value"'],
    # Texts that are too long are split, as by Knot.
    f'a 60 TXT "{X}1" {Y}{X}\na SPF "{X}"': [f'a 60 IN TXT "{X}" "1" "{Y}" "{X}"', f'a 60 IN SPF "{X}"'],
}


def test_real_world_syntax():
    assert {text: short(read(text)) for text in MEANT} == MEANT


@pytest.mark.parametrize("buffer", [bytearray, memoryview])
def test_chunks_may_be_any_buffer(buffer):
    """The Python API passes on the chunks of its caller, and the compiled reader checks their type."""
    assert fed([buffer(chunk) for chunk in cut(HEAD.encode(), 7)]) == fed([HEAD.encode()])


def test_missing_ttl_defaults():
    text = "a NS .\nb 7 NS .\nc NS .\n$TTL 9\nd NS .\ne 8 NS .\nf NS .\n"
    assert [r.ttl for _, r in read_master_file(text.encode(), ORIGIN, 5)] == [5, 7, 7, 9, 8, 9]
    of_windows = read("@ SOA ns1 host 1 3600 900 86400 7200\na 10 NS .\nb NS .")
    assert [r.ttl for r in of_windows] == [7200, 10, 7200], "an SOA without a TTL supplies its MINIMUM"


def test_ttl_units_match_bind():
    times = {"1w2d3h4m5s": 604_800 + 2 * 86_400 + 3 * 3_600 + 245, "90": 90, "1H30M": 5_400}
    assert {text: parse_ttl(text) for text in times} == times
    for bad in ("", "1h30", "h", "1x", "-1", "1.5h", "٣"):
        with pytest.raises(InputError):
            parse_ttl(bad)


TTLS = [
    f"@ {soa} SOA ns1 h 1 3600 900 86400 720\n@ NS ns1\n{directive}\nns1 {own} A 192.0.2.1\na A 192.0.2.2\n"
    for soa, directive, own in itertools.product(["", "600"], ["", "$TTL 90"], ["", "30"])
]
GENERATED = [
    *("1-3 host$ A 192.0.2.$", "1-3 $ PTR x${0,3,d}.example.net.", "1-20/6 a$ TXT ${1,3,x}-$$-\\$"),
    *("10-300/145 a$ CNAME x${0,6,n}y", "10-300/145 a$ CNAME x${0,5,N}y", '1-2 h$ MX "10 m$"'),
    *('1-2 h$ TXT "\\"a $\\" b"', "0-2 x${-5} TXT ${-1,3}", "1-2 h$ 300 IN A 10.0.0.$"),
    *("1-2 h$ IN 30 AAAA 2001:db8::${4095,4,X}", "1-3 a$ TXT ${+1}", "1-9/4 a$ TXT ${0,4,o}"),
]


@needs_judge
@pytest.mark.parametrize("text", TTLS + [f"{HEAD}$GENERATE {line}\n\tTXT of-ns1\n" for line in GENERATED])
def test_omitted_ttls_and_generate_match_bind(text, tmp_path):
    (file := tmp_path / "zone").write_text(text)
    assert comparable(read(text)) == comparable(read(by_bind(file)))


@needs_judge
@needs_public_files
def test_public_zone_files_match_bind():
    compared = 0
    for name, zone in map(str.split, (PUBLIC / "origins.txt").read_text().splitlines()):
        if right := read(by_bind(PUBLIC / name, zone), b"\0"):
            origin = name_from_text(zone.lower() + ".")
            ours = read((PUBLIC / name).read_bytes(), origin)
            assert comparable(ours, origin) == comparable(right, origin), name
            compared += 1
    assert compared >= 10


# --- errors ---------------------------------------------------------------------------------------

MISTAKES = [
    ("a A 192.0.2.1\n$INCLUDE other.db", 2, "$INCLUDE is supported only by"),
    ("$GENERATE 9-1 h$ A 192.0.2.$", 1, "the range 9-1 is empty"),
    ("$GENERATE 250-999 h$ A 192.0.2.$", 1, "'192.0.2.256' is not valid A data"),
    *((f"$GENERATE 1-9 {rest}", 1, "is not ${offset") for rest in ("h$ TXT ${1,x}", "h${0 TXT a")),
    ("a TXT \\06", 1, "\\0 is not a valid escape"),
    ("$FOO", 1, "unknown directive"),
    ("$ORIGIN", 1, "one name"),
    ("$TTL soon", 1, "'soon' is not a valid duration"),
    ("a A 192.0.2", 1, "'192.0.2' is not valid A data"),
    *((text, 1, "the type is missing") for text in ("a IN", '"x" "A" 192.0.2.1')),
    ("a NS .\n[AGE:1]", 2, "the type is missing"),
    ("a NS .\n [AGE:1]", 2, "unknown record type '[AGE:1]'"),
    ("a CH A 192.0.2.1", 1, "class IN"),
    ("a NOPE x", 1, "unknown record type 'NOPE'"),
    ("\n\n  A 192.0.2.1", 3, "no owner"),
    ("a MX 10", 1, "a field is missing"),
    ("a MX 10 b c", 1, "unexpected 'c'"),
    ("a SOA b c ( 1\n 2\n 3 4 x )", 1, "a time is not well-formed"),
    ("\na TXT ( x\ny", 2, "parenthesis is not closed"),
    ("a TXT x )", 1, "no matching opening"),
    ('\na TXT ( x\n"y\n)', 3, "quote is not closed"),
    ("a TXT x\\", 1, "backslash"),
    ("a TXT \\300", 1, "out of range (0 to 255)"),
    ("a HINFO " + "x" * 256 + " b", 1, "string too long"),
    *((letter * 64 + " A 192.0.2.1", 1, "63 octets") for letter in ("a", "\\097")),
    *((letter + "..b A 192.0.2.1", 1, "empty") for letter in ("a", "\\097")),
    (".".join(["a" * 60] * 4) + " A 192.0.2.1", 1, "255 octets"),
    ("a TYPE65280 \\# 3 abcd", 1, "3 octets"),
    ("a TYPE255 \\# 0", 1, "can be stored"),
    ("a HTTPS 1 . alpn=h2 alpn=h3", 1, "given twice"),
    ("a 60 ANAME b", 1, "create an ALIAS with `aspen record set`"),
    ("a\xa0 60 IN\xa0A 192.0.2.1", 1, "contains a Unicode space"),
]


@pytest.mark.parametrize(("text", "line", "expected_message"), MISTAKES)
def test_errors_name_the_line_of_their_entry(text, line, expected_message):
    with pytest.raises(MasterFileError, match=f"^line {line}: .*{re.escape(expected_message)}") as caught:
        read(text + "\n")
    assert caught.value.line == line


def test_all_errors_are_reported_and_parsing_continues():
    text = HEAD + 'a A "é b"\nb NS .\nc SOA x ( y\n"\n 1 )\nd MX m\ne NS .\nf DS 1 8 2 2BB183AF\ng A (\n'
    entries = fed([text.encode()], mistakes := [])
    assert short(record for _, record in entries[3:]) == ["b 60 IN NS .", "e 60 IN NS ."]
    rules = {5: "syntax", 8: "syntax", 10: "syntax", 12: "rdata", 13: "syntax"}
    assert [(mistake.line, mistake.rule) for mistake in mistakes] == list(rules.items())
    assert str(mistakes[0]).endswith("address)"), "a quoted space is not reported as unusual whitespace"


def test_non_text_input_is_reported(tmp_path):
    cases = {HEAD.encode("utf-16-le"): "is not UTF-8", f"{HEAD}\0": "is not UTF-8"}
    if found("named-compilezone"):
        (file := tmp_path / "zone").write_text(HEAD)
        cases[by_bind(file, form="raw")] = "BIND's raw format"
    for data, expected_message in cases.items():
        with pytest.raises(MasterFileError, match=expected_message):
            read(data)


def test_length_limit_applies_per_entry_and_reports_the_line():
    first = b"a A 192.0.2.1\n"
    much = ZONE_FILE_ENTRY_BYTES
    for data, line, expected_message in (
        (b"a TXT (\n" + b"\n" * much + b'"x" )\n', 1, "an entry is longer"),
        ((b"a TXT (" + b"a" * 10_000 + b"\n") * 100, 1, "an entry is longer"),
        *((first + b"\n;" + b"x" * much + end, 3, "a line is longer") for end in (b"", b"\n" + first)),
        (first[:-1] + b" " * much + b"\n", 1, "a line is longer"),
    ):
        for size in (10_000, 10_000_000):
            with pytest.raises(MasterFileError, match=f"^line {line}: {expected_message}"):
                list(chain.from_iterable(map(ZoneFileReader(ORIGIN, 3_600, raising).feed, cut(data, size))))
    between = b"\n" * much + b"; a comment\n" * (much // 8)
    assert [line for line, _ in fed([first + between + first])] == [1, between.count(b"\n") + 2]


FINE = ["a A 192.0.2.1", "a 1h30m A 192.0.2.1", "a IN 60 A 192.0.2.1", "a TXT ( one\n two )"]
FINE += ['a TXT "semi;colon" ; comment', "a TYPE65280 \\# 0"]
WRONG = ["a A 192.0.2.256", "a MX ten ns1", 'a TXT "open', "a TXT ( open", "a A 192.0.2.1 192.0.2.2"]
WRONG += ["a..b A 192.0.2.1", "$BOGUS x", "a BOGUS x", "a AAAA ::g", "a SRV 0 0 65536 ns1"]
WRONG += ['a CAA 256 issue "x"', "a DS 1 2 3 xyz"]


@pytest.mark.parametrize("line", FINE + WRONG)
def test_accepts_and_rejects_like_bind_and_knot(line, tmp_path):
    records = fed([f"{HEAD}{line}\n".encode()], mistakes := [])
    assert (len(records), bool(mistakes)) == ((4, False) if line in FINE else (3, True))
    assert loaded_by_bind_and_knot(f"{HEAD}{line}\n", tmp_path) <= {line in FINE}


# --- any file, any record -------------------------------------------------------------------------

PIECES = st.sampled_from(
    ["a", "@", "b.c", "\\", '"', "(", ")", ";", "\n", " ", "\t", "A", "TXT", "MX", "10", "192.0.2.1", "$TTL",
     "$ORIGIN", "\\#", "=", "IN", "1h", "SOA", "HTTPS", "alpn", ",", "\\000", "é", "."]
)  # fmt: skip


@given(st.binary(max_size=300), st.lists(PIECES, max_size=40).map("".join))
@settings(max_examples=scaled(100, large=300))
def test_arbitrary_input_parses_or_raises_one_error_type(octets, text):
    for data in (octets, text.encode()):
        try:
            read(data)
        except MasterFileError as error:
            assert 1 <= error.line <= 1 + sum(map(data.count, b"\n\r\0"))  # noqa: PT017


LABEL = st.binary(min_size=1, max_size=20)
NAME = st.lists(LABEL, max_size=4).map(lambda labels: b"".join(bytes((len(x),)) + x for x in labels) + b"\0")
STRINGS = st.lists(st.binary(max_size=255), min_size=1, max_size=3).map(
    lambda strings: b"".join(bytes((len(s),)) + s for s in strings)
)
KNOWN = [1, 2, 5, 6, 15, 16, 28, 33, 35, 37, 39, 43, 44, 46, 47, 48, 51, 52, 64, 65, 99, 256, 257, 29, 65_280]


def number(size: int) -> st.SearchStrategy[bytes]:
    return st.binary(min_size=size, max_size=size)


def joined(*parts: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    return st.tuples(*parts).map(b"".join)


PARAMETERS = st.dictionaries(st.integers(0, 9), st.binary(max_size=8)).map(
    lambda p: b"".join(k.to_bytes(2, "big") + len(v).to_bytes(2, "big") + v for k, v in sorted(p.items()))
)
RDATA = st.one_of(
    st.tuples(st.sampled_from(KNOWN), st.binary(max_size=60)),
    st.tuples(st.sampled_from([2, 5, 12, 39]), NAME),
    st.tuples(st.just(15), joined(number(2), NAME)),
    st.tuples(st.just(33), joined(number(6), NAME)),
    st.tuples(st.just(6), joined(NAME, NAME, number(20))),
    st.tuples(st.sampled_from([16, 99]), STRINGS),
    st.tuples(st.just(35), joined(number(4), STRINGS.filter(lambda s: len(s) == 1 + s[0]), STRINGS, NAME)),
    st.tuples(st.sampled_from([64, 65]), joined(number(2), NAME, PARAMETERS)),
    st.tuples(st.sampled_from([43, 44, 48, 52]), joined(number(4), st.binary(max_size=40))),
    st.tuples(st.just(257), joined(number(1), STRINGS, st.binary(max_size=40))),
    st.tuples(st.just(47), joined(NAME, st.binary(max_size=10))),
    st.tuples(st.just(46), joined(number(18), NAME, st.binary(max_size=40))),
)


@given(RDATA)
@settings(max_examples=scaled(150, large=500))
def test_rdata_round_trips_or_is_rejected(typed):
    rrtype, rdata = typed
    try:
        fields = read_rdata(rdata, rrtype, 0, len(rdata))
    except DnsWireError:
        return
    if b"".join(octets for _, octets in fields) != rdata:
        return
    line = f"a 60 IN {type_name(rrtype)} {format_rdata(rrtype, rdata)}\n"
    try:
        check_rdata(rrtype, rdata)
    except InputError:
        with pytest.raises(MasterFileError, match=f"invalid {type_name(rrtype)} data"):
            read(line)
    else:
        assert read(line) == [(b"\1a" + ORIGIN, rrtype, 60, rdata)], line


@given(NAME)
def test_owners_round_trip(name):
    record = ZoneRecord(name.lower()[:-1] + ORIGIN, 1, 60, bytes(4))
    assert record in read(written([record, (ORIGIN, 6, 60, bytes(22))]), b"\0")


def packed_or_none(parse, text):
    try:
        return parse(text)
    except MasterFileError, ValueError:
        return None


@pytest.mark.parametrize(
    ("type_text", "address_class", "separator"),
    [("A", ipaddress.IPv4Address, "."), ("AAAA", ipaddress.IPv6Address, ":")],
)
def test_addresses_are_read_as_by_the_standard_library(type_text, address_class, separator):
    parts = ["", ":", "0", "01", "255", "256", "aBcD", "00001", "g", "+1", "1_0", "٣", "1.2.3.4", ":1.2.3.4"]
    for before, part, after in itertools.product(range(9), parts, range(9)):
        text = separator.join(["1"] * before + [part] + ["2"] * after)
        ours = packed_or_none(lambda word: read(f"a {type_text} {word}")[0].rdata, text)
        assert ours == packed_or_none(lambda word: address_class(word).packed, text), text
