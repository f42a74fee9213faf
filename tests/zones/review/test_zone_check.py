"""Zone checks, compared with named-checkzone (BIND) and kzonecheck (Knot).

Also covers records that are rejected on input even though the state machine would apply them.
"""

import re
import subprocess

import pytest

from aspen.dns.text.presentation import parse_rdata, type_number
from aspen.dns.text.tokens import parse_name, split_words
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.record_input import read_changes
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.errors import ZoneError
from aspen.operations.zone_data import RecordChange
from tests.support.dns.answerer import checked
from tests.support.programs import found

APEX = name_from_text("x.test.")
HEAD = "@ SOA ns1 host 1 3600 900 86400 300\n@ NS ns1\nns1 A 192.0.2.53\n"
DIGEST = "ab" * 32

# Records, and the findings: level, name in the zone, type and rule.
TOLD_BY_BIND = {
    "": "",
    "*.w A 192.0.2.1\n@ NS ns.w\n@ MX 10 mail.w\nt MX 0 .\nt TXT t": "",
    "@ NS ns2": "problem @ NS no-address",
    "@ NS a\na CNAME ns1": "problem @ NS target-alias",
    "d DNAME foo.example.\n@ NS m.d": "problem @ NS target-alias",
    "@ MX 10 mail\nmail TXT a": "warning @ MX no-address",
    "@ MX 10 mail\nmail CNAME foo.example.": "warning @ MX target-alias",
    "_a._tcp SRV 1 2 3 h\n_b._tcp SRV 0 0 0 .": "warning _a._tcp SRV no-address",
    "sub NS ns.sub": "warning sub NS no-glue",
    "sub NS ns.sub\nns.sub AAAA ::1\n@ MX 10 mail.sub": "",
    "sub NS ns.other\nother NS foo.example.": "warning sub NS no-glue",
    "other NS foo.example.\n@ NS ns.other": "",
    "sub NS nobody": "warning sub NS no-address",
    "a CNAME ns1\na A 192.0.2.1": "problem a - cname-alone",
    "a_b A 192.0.2.1\n_x TXT a\n_y CNAME ns1": "warning a_b - host-name",
    "gc._msdcs A 192.0.2.1\n*.b AAAA ::1": "",
    "-a AAAA ::1": "warning -a - host-name",
    "a MX 10 b_c.example.": "warning a MX host-name",
    "a MX 10 192.0.2.1": "warning a MX target-address",
    "a SPF v=spf1": "warning a SPF spf",
    "a SPF v=spf1\na TXT v=spf1": "",
    f"@ DS 1 8 2 {DIGEST}": "problem @ DS ds-at-apex",
    "* NS foo.example.": "problem * NS ns-at-wildcard",
    r"a DS \# 6 ec450802abcd": "problem a DS rdata",
    r"a HTTPS \# 7 00010000020000": "problem a HTTPS rdata",
}
TOLD_BY_KNOT = {
    "d DNAME a.example.\nd NS b.example.": "warning d - dname-and-ns",
    f"@ ZONEMD 7 1 1 {'ab' * 48}": "warning @ ZONEMD zonemd",
}
TOLD_HERE = {
    "sub NS foo.example.\na.sub MX 10 nobody\nb.sub A 192.0.2.1": "warning a.sub - below-delegation",
    "a TXT v=spf1\na TXT v=SPF1": "warning a TXT doubt",
    "_domainkey TXT k=rsa\\;p=MII\n_domainkey TXT BIj": "warning _domainkey TXT doubt",
    "a TXT 'v=spf1": "warning a TXT doubt",
    r'a TXT "v=spf1 -all\""': "warning a TXT doubt",
    r'a TXT "k=rsa;\010p=MII"': "warning a TXT doubt",
    "a.* TXT a\n*.b TXT b": "warning a.* TXT doubt",
    "a TXT v=spf1\na TXT site=1\na TXT site=2": "",
    "@ NS ns1.x.test": "warning @ NS missing-dot, problem @ NS no-address",
    "@ MX 10 mail.x.test": "warning @ MX missing-dot, warning @ MX no-address",
    "www.x.test A 192.0.2.1": "warning www.x.test - missing-dot",
    "* A 192.0.2.9\n@ MX 10 mail.example.net\n@ MX 20 mail": "warning @ MX missing-dot",
    "* A 192.0.2.9\nc CNAME any\nw CNAME shop.example.org": "warning w CNAME missing-dot",
    "* A 192.0.2.9\nh HTTPS 1 cdn.example.net alpn=h2\ni HTTPS 1 any alpn=h2": "warning h HTTPS missing-dot",
    "a CNAME b.example\nc CNAME b\nb TXT t": "warning a CNAME missing-dot",
    "1 PTR h.example\n*.w TXT t\nd CNAME e.w\ne CNAME example.": "warning 1 PTR missing-dot",
    "n NSEC a A\no NSEC a A\n@ NSEC3PARAM 1 0 0 -": "problem @ NSEC3PARAM signed, problem n NSEC signed",
}


def record(line: str, apex: bytes = APEX) -> ZoneRecord:
    """Build a record without validating its data, as it might exist in the store."""
    owner, name, data = line.split(" ", 2)
    rdata = parse_rdata(type_number(name), split_words(data), apex, stored=True)
    return ZoneRecord(parse_name(owner, apex), type_number(name), 300, rdata)


def check(text: str, apex: bytes = APEX, head: str = HEAD) -> tuple[list, str]:
    return checked(apex, [record(line, apex) for line in (head + text).splitlines()])


def format_findings(findings: list) -> str:
    lines = [f"{each.level} {each.name} {each.type or '-'} {each.rule}" for each in findings if each]
    return ", ".join(lines).replace(".x.test. ", " ").replace(" x.test. ", " @ ")


@pytest.mark.parametrize(("text", "right"), (TOLD_BY_BIND | TOLD_BY_KNOT | TOLD_HERE).items())
def test_findings_match_bind_and_knot(text, right, tmp_path):
    findings, written = check(text)
    assert format_findings(findings) == right
    (file := tmp_path / "zone").write_text(written)
    if text in TOLD_BY_BIND and found("named-checkzone"):
        command = ["named-checkzone", "-i", "local", "x.test", file]  # `-i local` avoids resolver queries
        done = subprocess.run(command, capture_output=True, text=True, timeout=30)
        match = re.search(r"/(NS|MX|SRV) '|check-names|type SPF record", done.stdout)
        assert ("problem" in right, "warning" in right) == (bool(done.returncode), bool(match)), done.stdout
    if text in TOLD_BY_BIND and not right and found("kzonecheck"):
        subprocess.run(["kzonecheck", "-o", "x.test", file], timeout=30, check=True)


def test_findings_are_actionable():
    (finding,) = filter(None, check("@ DNSKEY 256 3 5 AQPSKmynfzW4")[0])
    assert re.match(r"DNSKEY .* with --presigned .* or with --drop-dnssec", finding.reason)
    text = f"@ NS ns1.x.test\na DS 1 8 2 {DIGEST}\na DS \\# 5 0001080200\na DS \\# 504 00010802{'ab' * 500}"
    dot, _, short, long = (each.reason for each in check(text)[0] if each)
    assert dot == "ns1.x.test.x.test.: it ends in the zone's name twice: is a trailing dot missing?"
    assert short.startswith("\\# 5 0001080200: invalid DS data: digest length")
    assert re.match(r"\\# 504 00010802abab.*…: invalid DS data", long)


def test_the_root_zone_is_checked():
    findings, _ = check("@ MX 0 .\ncom NS ns.com", b"\0", HEAD.replace("ns1 A 192.0.2.53\n", ""))
    assert format_findings(findings) == "problem . NS no-address, warning com. NS no-glue"


def test_check_yields_after_each_name():
    assert check("a A 192.0.2.1\nb A 192.0.2.1")[0] == [None] * 4


# --- input validation -----------------------------------------------------------------------------


def changed(operation: str, line: str) -> list:
    owner, rrtype, data = line.split(" ", 2)
    return read_changes([RecordChange(operation, owner, rrtype, (data,), 300)], APEX, 300)


RRSIG = "RRSIG A 8 3 300 20300101000000 20200101000000 2642 x.test. oJB1W6WNGv+ldvQ3"
NSEC3 = "NSEC3 1 0 0 - 2t7b4g4vsa5smi47k61mv5bv1a22bojr A"
SIGNED = [RRSIG, "NSEC a A", "DNSKEY 256 3 5 AQPSKmynfzW4", NSEC3, "NSEC3PARAM 1 0 0 -"]
NO_DATA = [r"DS \# 24 ec450802" + "00" * 20, r"KEY \# 4 02000303", r"HTTPS \# 10 00010000010003056162"]
REFUSED = [(f"www {data}", "signed", "") for data in SIGNED] + [(f"www {x}", "rdata", "") for x in NO_DATA]
REFUSED += [(f"@ DS 1 8 2 {DIGEST}", "ds-at-apex", ""), ("* NS ns1", "ns-at-wildcard", "")]
REFUSED += [(r"www EUI48 \# 2 abcd", "rdata", ": invalid EUI48 data: the fields don't match the data length")]


@pytest.mark.parametrize(("line", "rule", "expected_message"), REFUSED)
def test_input_is_stricter_than_apply(line, rule, expected_message):
    check_record(record(line), APEX)  # as members of every version do
    (stored,) = (each for each in check(line)[0] if each and each.rule == rule)
    assert stored.reason.endswith(expected_message)
    for operation in ("set", "add"):
        with pytest.raises(ZoneError.RuleBroken) as broken:
            changed(operation, line)
        assert broken.value.rule == rule
    assert changed("delete", line)[0].records[0].rdata == record(line).rdata


def test_ordinary_records_are_accepted():
    for line in (f"sub DS 1 8 2 {DIGEST}", "* A 192.0.2.1", "@ NS ns1", f"@ CDS 1 8 2 {DIGEST}"):
        assert "problem" not in format_findings(check(line)[0])
        changed("set", line)


def test_parsable_but_invalid_data_breaks_the_rdata_rule():
    wrong = [f"DS 60485 8 2 {DIGEST[:40]}", 'CAA 0 is-sue "x"', "HTTPS 1 . key3=443"]
    wrong += ['NAPTR 10 10 "u" "E2U+sip" "!^.*$!sip:x" .']
    for data in (*wrong, "MX ten mail", "A 192.0.2.256"):
        with pytest.raises(ZoneError.RuleBroken) as broken:
            changed("set", f"www {data}")
        assert broken.value.rule == ("rdata" if data in wrong else "syntax")
        assert broken.value.record == f"www 300 IN {data}"
