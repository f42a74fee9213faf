"""What is refused where a record comes in, though the zones' own rules would apply it."""

import pytest

from aspen.dns.text.presentation import parse_rdata, type_number
from aspen.dns.text.words import split_words
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import RecordChange, read_changes
from aspen.dns.zones.entry_checks import check_entry
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.errors import ZoneError, ZoneRuleError

APEX = name_from_text("zone.example.")
DIGEST = "ab" * 32
SIGNED = [
    ("RRSIG", "A 8 3 300 20300101000000 20200101000000 2642 zone.example. oJB1W6WNGv+ldvQ3WDG0MQ=="),
    ("NSEC", "a.zone.example. A"),
    ("DNSKEY", "256 3 5 AQPSKmynfzW4kyBv015MUG2DeIQ3"),
    ("NSEC3", "1 0 0 - 2t7b4g4vsa5smi47k61mv5bv1a22bojr A"),
    ("NSEC3PARAM", "1 0 0 -"),
]


def record(owner: str, rrtype: str, data: str, *, stored: bool = False) -> ZoneRecord:
    number = type_number(rrtype)
    return ZoneRecord(
        name_from_text(owner), number, 300, parse_rdata(number, split_words(data), APEX, stored=stored)
    )


REFUSED = [
    *(("www.zone.example.", rrtype, data, "signed") for rrtype, data in SIGNED),
    ("zone.example.", "DS", f"1 8 2 {DIGEST}", "ds-at-apex"),
    ("*.zone.example.", "NS", "ns1", "ns-at-wildcard"),
    ("www.zone.example.", "DS", r"\# 24 ec450802" + "00" * 20, "rdata"),
    ("www.zone.example.", "KEY", r"\# 4 02000303", "rdata"),
    ("www.zone.example.", "HTTPS", r"\# 10 00010000010003056162", "rdata"),
]


@pytest.mark.parametrize(("owner", "rrtype", "data", "rule"), REFUSED)
def test_what_would_be_applied_is_refused_where_it_comes_in(owner, rrtype, data, rule):
    given = record(owner, rrtype, data, stored=True)
    check_record(given, APEX)  # as members of every version do
    with pytest.raises(ZoneRuleError) as caught:
        check_entry(given, APEX)
    assert caught.value.rule == rule
    for operation in ("set", "add"):
        with pytest.raises(ZoneError.RuleBroken) as broken:
            read_changes([RecordChange(operation, owner, rrtype, (data,), 300)], APEX, 300)
        assert broken.value.rule == rule
    (edit,) = read_changes([RecordChange("delete", owner, rrtype, (data,))], APEX, 300)
    assert edit.records[0].rdata == given.rdata


@pytest.mark.parametrize(
    ("owner", "rrtype", "data"),
    [
        ("sub.zone.example.", "DS", f"1 8 2 {DIGEST}"),
        ("*.zone.example.", "A", "192.0.2.1"),
        ("zone.example.", "NS", "ns1"),
        ("zone.example.", "CDS", f"1 8 2 {DIGEST}"),
    ],
)
def test_what_stands_in_an_unsigned_zone_is_taken(owner, rrtype, data):
    check_entry(record(owner, rrtype, data), APEX)
    read_changes([RecordChange("set", owner, rrtype, (data,), 300)], APEX, 300)


@pytest.mark.parametrize(
    ("rrtype", "data", "rule"),
    [
        ("DS", "60485 8 2 2BB183AF5F22588179A53B0A98631FAD1A292118", "rdata"),
        ("CAA", '0 is-sue "x"', "rdata"),
        ("NAPTR", '10 10 "u" "E2U+sip" "!^.*$!sip:x" .', "rdata"),
        ("HTTPS", "1 . key3=443", "rdata"),
        ("MX", "ten mail", "syntax"),
        ("A", "192.0.2.256", "syntax"),
    ],
)
def test_data_that_can_be_read_but_is_none_of_its_type_breaks_the_rule_rdata(rrtype, data, rule):
    with pytest.raises(ZoneError.RuleBroken) as broken:
        read_changes([RecordChange("set", "www", rrtype, (data,), 300)], APEX, 300)
    assert (broken.value.rule, broken.value.record) == (rule, f"www 300 IN {rrtype} {data}")


def test_octets_that_do_not_fit_are_told_so():
    with pytest.raises(ZoneRuleError, match=r"^no EUI48 data: its fields don't fit its length$"):
        check_entry(record("www.zone.example.", "EUI48", r"\# 2 abcd", stored=True), APEX)


def test_who_brings_a_signed_record_is_told_what_to_do():
    with pytest.raises(ZoneRuleError, match=r"DNSKEY .* with --presigned .* or with --drop-dnssec"):
        check_entry(record("zone.example.", *SIGNED[2]), APEX)
