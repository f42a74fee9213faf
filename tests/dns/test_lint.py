"""The lint warnings about common mistakes with each record type, and their silence about ordinary zones."""

import pytest

from aspen.dns.text.presentation import parse_rdata, type_number
from aspen.dns.text.tokens import parse_name, split_words
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.rules import ZoneRecord
from tests.support.dns.answerer import checked

HEAD = "@ NS ns.provider.example.\n"
SOA = "@ SOA ns.provider.example. host 1 7200 900 1209600 300\n"
RSA_1024 = "MIGf" + "A" * 212
"""A DER sequence with the length of an RSA key of 1,024 bits."""
RSA_512 = "MFww" + "A" * 120 + "AA=="
SHA_1 = "ab" * 20
SHA_256 = "ab" * 32

MISTAKES = {
    "a A 255.255.255.255": "broadcast",
    "a AAAA ::ffff:192.0.2.1": "IPv4-mapped",
    "a AAAA fe80::1": "link-local",
    "https://www A 192.0.2.1": "is a URL",
    "b\\195\\188cher TXT t": "not ASCII",
    "a CNAME 192.0.2.1.": "is an IP address",
    "a CNAME https://shop.example/.": "without `https://`",
    "a CNAME a": "leads back",
    "a CNAME b\nb CNAME a": "leads back",
    "a DNAME b.a": "lookups loop",
    "@ MX 0 .\n@ MX 10 mx.example.net.": "only MX",
    '@ MX 0 .\n@ MX 10 mx.example.net.\n@ TXT "v=spf1 -all"': "forbids all sending",
    "@ MX 10 .": "preference 0",
    "@ MX 10 localhost.": "null MX",
    "@ MX 10 mail.": "top-level domain",
    "sub NS ns.example.net.\nsub MX 10 mx.example.net.": "MX records are never served",
    f"sub DS 1 13 2 {SHA_256}": "needs a delegation",
    f"sub NS ns.example.net.\nsub DS 1 13 1 {SHA_1}": "SHA-1",
    "sip SRV 0 0 5060 sip.example.net.": "_sip._tcp",
    "_sip._tcp SRV 5060 0 0 sip.example.net.": "port is 0",
    "192.0.2.1 PTR host.example.net.": "belongs in the reverse zone",
    "@ SOA ns dns\\@x.test. 1 7200 900 1209600 300": "instead of the `@`",
    "@ SOA ns host 1 7200 900 3600 300": "EXPIRE",
    "@ SOA ns host 1 7200 900 1209600 604800": "negative TTL",
    "@ HTTPS 0 cdn.example.net.\n@ HTTPS 1 . alpn=h2": "priority 0",
    '@ CAA 0 isue "ca.example"': "tag `isue`",
    '@ CAA 1 issue "ca.example"': "0 or 128",
    '@ CAA 0 issue "https://ca.example"': "domain of one CA",
    '@ CAA 0 iodef "me@x.test"': "mailto:",
    f"_25._tcp TLSA 3 1 2 {SHA_256}": "32 bytes",
    '@ NAPTR 1 1 "u" "E2U+sip" "!^.*$!sip:a@x.test!" b.example.': "replacement",
    '@ TXT "v=spf1 inlcude:spf.example.net -all"': "not a valid SPF term",
    '@ TXT "v=spf1 include: spf.example.net -all"': "not a valid SPF term",
    '@ TXT "v=spf1 include=spf.example.net -all"': "not a valid SPF term",
    '@ TXT "v=spf1 a:192.0.2.1 -all"': "not a valid SPF term",
    '@ TXT "v=spf1 ip4:2001:db8::1 -all"': "not a valid IPv4",
    '@ TXT "v=spf1 ip4:192.0.2.256 -all"': "not a valid IPv4",
    '@ TXT "v=spf1 ip4:192.0.2.01 -all"': "not a valid IPv4",
    '@ TXT "v=spf1 ip4:192.0.2.0/33 -all"': "not a valid IPv4",
    '@ TXT "v=spf1 include:a.example" "include:b.example -all"': "lacks a space",
    '@ TXT "v=spf1 mx +all"': "every host",
    '@ TXT "v=spf1 -all mx"': "follows `all`",
    '@ TXT "v=spf1 redirect=a.example -all"': "is ignored",
    '@ TXT "v=spf mx -all"': "exactly `v=spf1`",
    f'@ TXT "v=spf1 {"a " * 11}-all"': "11 lookups",
    '_dmarc TXT "v=spf1 -all"': "belongs at the domain",
    '@ TXT "v=DMARC1; p=none"': "_dmarc",
    '_dmarc TXT "v=DMARC1; p=rejected"': "none, quarantine or reject",
    '_dmarc TXT "v=DMARC1; p=none; rua=me@x.test"': "mailto:",
    '_dmarc TXT "p=none; v=DMARC1"': "must start with",
    f's._domainkey TXT "v=DKIM1\\\\; k=rsa\\\\; p={RSA_1024}"': "backslashes",
    f's._domainkey TXT "v=DKIM1; p={RSA_1024[:-40]}"': "cut off",
    f's._domainkey TXT "v=DKIM1; p={RSA_512}"': "1,024 bits",
    f's._domainkey TXT "{RSA_1024}"': "needs tags",
    's._domainkey TXT "v=DKIM1; k=rsa"': "lacks the public key",
    '_mta-sts TXT "v=STSv1; id=2026-01-01"': "letters and digits",
    'a TXT "a IN TXT \\"text\\""': "whole line",
}
REVERSE_MISTAKES = {
    "192.0.2.222 PTR host.example.net.": "no lookup finds",
    "256 PTR host.example.net.": "no lookup finds",
    "007 PTR host.example.net.": "no lookup finds",
    "7 PTR printer.": "lacks its domain",
}
ORDINARY = f"""@ A 192.0.2.1
@ AAAA 2001:db8::1
@ MX 1 aspmx.l.mail.example.
@ MX 5 mail
@ TXT "v=spf1 a mx/24 a:b.example//64 ip4:192.0.2.0/24 ip6:2001:db8::/32 include:_spf.mail.example " "~all"
@ TXT "site-verification=a-b_c"
@ TXT "spf2.0/pra ?all"
@ CAA 0 issue "ca.example; accounturi=https://ca.example/1"
@ CAA 128 issuewild ";"
@ CAA 0 iodef "mailto:security@x.test"
@ HTTPS 1 . alpn=h2
mail A 10.0.0.25
blocked A 0.0.0.0
localhost A 127.0.0.1
www CNAME @
* CNAME www
inbound MX 10 mail
catalog NS invalid.
inbound TXT "v=spf1 -all"
parked MX 0 .
macro TXT "v=spf1 exists:%{{i}}._spf.%{{d}} include:%{{i}}._ip.spf.example -all exp=why.x.test"
other TXT "v=spf1 redirect=_spf.x.test"
_dmarc TXT "v=DMARC1; p=reject; pct=100; rua=mailto:a@x.test, mailto:b@x.test!10m; fo=1;"
example.net._report._dmarc TXT "v=DMARC1"
policy TXT "v=DMARC1; p=none"
s._domainkey TXT "v=DKIM1; k=rsa; " "p={RSA_1024}"
e._domainkey TXT "v=DKIM1; k=ed25519; p={"A" * 43}="
*._domainkey TXT "v=DKIM1; p="
_mta-sts TXT "v=STSv1; id=20260101"
_smtp._tls TXT "v=TLSRPTv1; rua=mailto:tls@x.test"
_imap._tcp SRV 0 0 0 .
_sip._tcp SRV 0 5 5060 mail
_25._tcp.mail TLSA 3 1 1 {SHA_256}
mail SSHFP 1 1 {SHA_1}
_http._tcp PTR web._http._tcp
web._http._tcp SRV 0 0 80 mail
sub NS sub
sub A 192.0.2.53
sub DS 1 13 2 {SHA_256}"""
ORDINARY_REVERSE = """1 PTR host.example.net.
1 PTR other.example.net.
* PTR unused.example.net.
64/26 NS ns.example.net.
70 CNAME 70.64/26
130 CNAME 130.128-255
130.128-255 PTR host.example.net.
b._dns-sd._udp.0 PTR example.net."""


def reasons(text: str, zone: str = "x.test.") -> list[str]:
    apex = name_from_text(zone)
    records = []
    for line in (HEAD + ("" if " SOA " in text else SOA) + text).splitlines():
        owner, type_text, data = line.split(" ", 2)
        rrtype = type_number(type_text)
        rdata = parse_rdata(rrtype, split_words(data), apex, stored=True)
        records.append(ZoneRecord(parse_name(owner, apex), rrtype, 300, rdata))
    findings, _ = checked(apex, records)
    return [finding.reason for finding in findings if finding]


@pytest.mark.parametrize(("text", "words"), MISTAKES.items(), ids=range(len(MISTAKES)))
def test_mistake_is_reported(text, words):
    assert words in "\n".join(reasons(text))


@pytest.mark.parametrize(("text", "words"), REVERSE_MISTAKES.items())
def test_mistake_in_a_reverse_zone_is_reported(text, words):
    assert words in "\n".join(reasons(text, "2.0.192.in-addr.arpa."))


def test_ordinary_zone_has_no_findings():
    assert reasons(ORDINARY) == []


def test_ordinary_reverse_zone_has_no_findings():
    assert reasons(ORDINARY_REVERSE, "2.0.192.in-addr.arpa.") == []
