"""What a check says of a zone, beside named-checkzone (BIND) and kzonecheck (Knot)."""

import re
import shutil
import subprocess

import pytest

from aspen.dns.answer.zone_check import check_zone
from aspen.dns.text.presentation import parse_rdata, type_number
from aspen.dns.text.words import parse_name, split_words
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.master_file import write_master_file
from aspen.dns.zones.zone import MemoryZone

APEX = name_from_text("x.test.")
HEAD = "@ SOA ns1 host 1 3600 900 86400 300\n@ NS ns1\n"
ADDRESS = "ns1 A 192.0.2.53\n"
DIGEST = "ab" * 32
Found = list[tuple[str, str, str, str]]

CASES: list[tuple[str, Found]] = [
    ("", []),
    ("*.w A 192.0.2.1\n@ NS ns.w\n@ MX 10 mail.w\n@ MX 0 .\nt TXT t", []),
    ("@ NS ns2", [("problem", "x.test.", "NS", "no-address")]),
    ("@ NS a\na CNAME ns1", [("problem", "x.test.", "NS", "target-alias")]),
    ("d DNAME foo.example.\n@ NS m.d", [("problem", "x.test.", "NS", "target-alias")]),
    ("@ MX 10 mail\nmail TXT a", [("warning", "x.test.", "MX", "no-address")]),
    ("@ MX 10 mail\nmail CNAME foo.example.", [("warning", "x.test.", "MX", "target-alias")]),
    ("_a._tcp SRV 1 2 3 h\n_b._tcp SRV 0 0 0 .", [("warning", "_a._tcp.x.test.", "SRV", "no-address")]),
    ("sub NS ns.sub", [("warning", "sub.x.test.", "NS", "no-glue")]),
    ("sub NS ns.sub\nns.sub AAAA ::1\n@ MX 10 mail.sub", []),
    ("sub NS ns.other\nother NS foo.example.", [("warning", "sub.x.test.", "NS", "no-glue")]),
    ("other NS foo.example.\n@ NS ns.other", []),
    ("sub NS nobody", [("warning", "sub.x.test.", "NS", "no-address")]),
    ("a CNAME ns1\na A 192.0.2.1", [("problem", "a.x.test.", "", "cname-alone")]),
    ("a_b A 192.0.2.1\n_x TXT a\n_y CNAME ns1", [("warning", "a_b.x.test.", "", "host-name")]),
    ("gc._msdcs A 192.0.2.1\n*.b AAAA ::1", []),
    ("-a AAAA ::1", [("warning", "-a.x.test.", "", "host-name")]),
    ("a MX 10 b_c.example.", [("warning", "a.x.test.", "MX", "host-name")]),
    ("a MX 10 192.0.2.1", [("warning", "a.x.test.", "MX", "target-address")]),
    ("a SPF v=spf1", [("warning", "a.x.test.", "SPF", "spf")]),
    ("a SPF v=spf1\na TXT v=spf1", []),
    (f"@ DS 1 8 2 {DIGEST}", [("problem", "x.test.", "DS", "ds-at-apex")]),
    ("* NS foo.example.", [("problem", "*.x.test.", "NS", "ns-at-wildcard")]),
    (r"a DS \# 6 ec450802abcd", [("problem", "a.x.test.", "DS", "rdata")]),
    (r"a HTTPS \# 7 00010000020000", [("problem", "a.x.test.", "HTTPS", "rdata")]),
]
TOLD_HERE: list[tuple[str, Found]] = [
    (
        "sub NS foo.example.\na.sub MX 10 nobody\nb.sub A 192.0.2.1",
        [("warning", "a.sub.x.test.", "", "below-delegation")],
    ),
    ("a TXT v=spf1\na TXT v=SPF1", [("warning", "a.x.test.", "TXT", "doubt")]),
    ("_domainkey TXT k=rsa\\;p=MII\n_domainkey TXT BIj", [("warning", "_domainkey.x.test.", "TXT", "doubt")]),
    ("a TXT 'v=spf1", [("warning", "a.x.test.", "TXT", "doubt")]),
    (r'a TXT "v=spf1 -all\""', [("warning", "a.x.test.", "TXT", "doubt")]),
    (r'a TXT "k=rsa;\010p=MII"', [("warning", "a.x.test.", "TXT", "doubt")]),
    ("a.* TXT a\n*.b TXT b", [("warning", "a.*.x.test.", "TXT", "doubt")]),
    ("a TXT v=spf1\na TXT site=1\na TXT site=2", []),
]
# BIND loads it without a word, and Knot refuses it.
TOLD_BY_KNOT: list[tuple[str, Found]] = [
    ("d DNAME a.example.\nd NS b.example.", [("warning", "d.x.test.", "", "dname-and-ns")]),
    (f"@ ZONEMD 7 1 1 {'ab' * 48}", [("warning", "x.test.", "ZONEMD", "zonemd")]),
]


def zone_of(text: str, apex: bytes = APEX) -> MemoryZone:
    """A zone as it may have been stored: data isn't checked."""
    records = []
    for line in text.splitlines():
        owner, rrtype, data = line.split(" ", 2)
        number = type_number(rrtype)
        rdata = parse_rdata(number, split_words(data), apex, stored=True)
        records.append((parse_name(owner, apex), number, 300, rdata))
    return MemoryZone(apex, records)


def found(zone: MemoryZone) -> Found:
    return [(each.level, each.name, each.type, each.rule) for each in check_zone(zone) if each is not None]


@pytest.mark.parametrize(("text", "right"), [*CASES, *TOLD_HERE, *TOLD_BY_KNOT])
def test_each_fault_is_found_where_it_is(text, right):
    assert found(zone_of(HEAD + ADDRESS + text)) == right


@pytest.mark.skipif(not shutil.which("named-checkzone"), reason="needs named-checkzone")
@pytest.mark.parametrize("text", [text for text, _ in CASES])
def test_problems_are_what_bind_refuses_and_warnings_what_it_tells(text, tmp_path):
    zone = zone_of(HEAD + ADDRESS + text)
    file = tmp_path / "zone"
    file.write_text("".join(write_master_file(APEX, zone.walk())))
    command = ["named-checkzone", "-i", "local", "x.test", str(file)]  # asks no resolver
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    levels = {level for level, *_ in found(zone)}
    told = [
        line
        for line in done.stdout.splitlines()
        if re.search(r"/(NS|MX|SRV) '|check-names|type SPF record", line)
    ]
    assert ("problem" in levels) == bool(done.returncode), done.stdout
    assert ("warning" in levels) == bool(told), done.stdout


@pytest.mark.skipif(not shutil.which("kzonecheck"), reason="needs kzonecheck")
@pytest.mark.parametrize("text", [text for text, _ in [*CASES, *TOLD_BY_KNOT]])
def test_what_knot_finds_is_found(text, tmp_path):
    zone = zone_of(HEAD + ADDRESS + text)
    file = tmp_path / "zone"
    file.write_text("".join(write_master_file(APEX, zone.walk())))
    command = ["kzonecheck", "-o", "x.test", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert not done.returncode or found(zone), done.stdout + done.stderr


def test_a_name_server_without_address_is_a_problem_and_its_missing_dot_is_named():
    zone = zone_of(
        "@ SOA ns1.x.test. host 1 3600 900 86400 300\n@ NS ns1.x.test\n@ MX 10 mail.x.test\n" + ADDRESS
    )
    assert found(zone) == [
        ("warning", "x.test.", "NS", "missing-dot"),
        ("problem", "x.test.", "NS", "no-address"),
        ("warning", "x.test.", "MX", "missing-dot"),
        ("warning", "x.test.", "MX", "no-address"),
    ]
    (first, *_) = filter(None, check_zone(zone))
    assert first.reason == "ns1.x.test.x.test.: it ends in the zone's name twice: was a final dot left out?"
    assert found(zone_of(HEAD + ADDRESS + "www.x.test A 192.0.2.1")) == [
        ("warning", "www.x.test.x.test.", "", "missing-dot")
    ]


def test_a_wildcard_at_the_apex_hides_no_missing_dot():
    text = "* A 192.0.2.9\n@ MX 10 mail.example.net\n@ MX 20 mail\nc CNAME any\nw CNAME shop.example.org\n"
    text += "h HTTPS 1 cdn.example.net alpn=h2\ni HTTPS 1 any alpn=h2"
    assert found(zone_of(HEAD + ADDRESS + text)) == [
        ("warning", "x.test.", "MX", "missing-dot"),
        ("warning", "h.x.test.", "HTTPS", "missing-dot"),
        ("warning", "w.x.test.", "CNAME", "missing-dot"),
    ]


def test_an_alias_and_a_host_without_final_dot_are_found():
    text = "a CNAME b.example\nc CNAME b\n1 PTR h.example\nb TXT t\n*.w TXT t\nd CNAME e.w\ne CNAME example."
    assert found(zone_of(HEAD + ADDRESS + text)) == [
        ("warning", "1.x.test.", "PTR", "missing-dot"),
        ("warning", "a.x.test.", "CNAME", "missing-dot"),
    ]


def test_signed_records_are_told_once_for_each_type():
    names = "".join(f"n{number} NSEC a A\nn{number} A 192.0.2.1\n" for number in range(5))
    zone = zone_of(HEAD + ADDRESS + names + "@ NSEC3PARAM 1 0 0 -")
    assert found(zone) == [
        ("problem", "x.test.", "NSEC3PARAM", "signed"),
        ("problem", "n0.x.test.", "NSEC", "signed"),
    ]


def test_every_bad_record_of_a_set_is_named_and_its_data_cut():
    good, long = f"1 8 2 {DIGEST}", "ab" * 500
    zone = zone_of(HEAD + ADDRESS + f"a DS {good}\na DS \\# 5 0001080200\na DS \\# 504 00010802{long}")
    first, second = filter(None, check_zone(zone))
    assert first.reason.startswith("\\# 5 0001080200: no DS data: digest length")
    assert second.reason.startswith("\\# 504 00010802abab")
    assert "…: no DS data" in second.reason


def test_the_root_zone_is_checked():
    zone = zone_of("@ SOA ns1 host 1 3600 900 86400 300\n@ NS ns1\n@ MX 0 .\ncom NS ns.com", b"\0")
    assert found(zone) == [("problem", ".", "NS", "no-address"), ("warning", "com.", "NS", "no-glue")]


def test_others_have_their_turn_after_each_name():
    zone = zone_of(HEAD + ADDRESS + "a A 192.0.2.1\nb A 192.0.2.1")
    assert list(check_zone(zone)) == [None] * 4
