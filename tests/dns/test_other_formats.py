"""The readers of hosts files, dnsmasq's options, CSV and Route 53's JSON, and how a format is recognized."""

import json
import random
from typing import NamedTuple

import pytest

from aspen.base import limits
from aspen.dns.formats.conversion import Conversion
from aspen.dns.formats.detection import recognize
from aspen.dns.text.presentation import check_rdata, format_rdata, type_name
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.zone_file import owner_text
from tests.support.tiers import seeds

HOSTS = """\
# IP\tHostname
127.0.0.1 localhost
ff02::1 ip6-allnodes
fe80::1%lo0 localhost
  192.0.2.1\tnas NAS.example.com files # in the cellar
2001:db8::1 nas
192.0.2.2 printer.lan
0.0.0.0 ads.example.com
"""
DNSMASQ = """\
domain-needed
address=/apps.example.com/*.dev.example.com/192.0.2.1
address=/ads.example.com/#
address=/#/192.0.2.9
host-record=apps,apps.example.com,192.0.2.2,2001:db8::2,60
cname=www,shop.example.com,apps
mx-host=example.com,mail
"""
TABLE = '''\
Type,Host,Points to,TTL (seconds),Priority,Weight,Port,Notes,Enabled,Rack
a,mail.eu,192.0.2.1,1 Hour,N/A,,,,,7
MX,@,mail.eu,60.0,10
MX,example.com,20 mx.example.net,60,20
SRV,_sip._tcp,mail.eu,Auto,1,2,5060
TXT,one,"v=1; a,b"
TXT,two,"""a b"" ""c"""
A,old,192.0.2.9,,,,,"retired,
for now",FALSE
'''


def record_set(name, rrtype, *values, **fields):
    records = {"TTL": 60, "ResourceRecords": [{"Value": value} for value in values]} if values else {}
    return {"Name": f"{name}.example.com.", "Type": rrtype, **records, **fields}


def listing(*record_sets, **fields):
    return json.dumps({"ResourceRecordSets": record_sets, **fields}, indent=1)


ROUTE_53 = listing(
    record_set(r"\052", "CNAME", "host"),
    record_set("t", "TXT", r'"caf\303\251" "\\101"'),
    *(record_set("lb", rrtype, AliasTarget={"DNSName": "lb.test"}) for rrtype in ("A", "AAAA", "MX")),
)


class Result(NamedTuple):
    records: list[str]
    annotations: list[str]
    warnings: list[tuple[int, str]]
    errors: list[str]


def read(text, zone="example.com"):
    data = text if isinstance(text, bytes) else text.encode()
    apex = name_from_text(zone)
    errors = []
    conversion = Conversion(apex, 300, errors.append)
    list(conversion.run(recognize(data), data))

    def show(record):
        owner, rrtype, ttl, rdata = record
        return f"{owner_text(owner, apex)} {ttl} {type_name(rrtype)} {format_rdata(rrtype, rdata)}"

    for _, record in conversion.records:
        check_rdata(record.rrtype, record.rdata)
    records = [show(record) for _, record in conversion.records]
    records += [f"{alias.name} ALIAS {alias.data[0]}" for _, alias in conversion.aliases]
    annotations = [
        "; ".join([kind, show(record), *(comment.content for comment in comments)])
        for _, record, comments, kind in conversion.annotations
    ]
    return Result(records, annotations, list(conversion.warnings()), list(map(str, errors)))


def subjects(result):
    return [(line, reason.partition(": ")[2]) for line, reason in result.warnings]


def test_hosts_file():
    result = read(HOSTS)
    assert result.records == ["nas 300 A 192.0.2.1", "files 300 A 192.0.2.1", "nas 300 AAAA 2001:db8::1"]
    assert "served; files 300 A 192.0.2.1; in the cellar" in result.annotations
    assert subjects(result) == [(2, "localhost, ip6-allnodes"), (7, "printer.lan"), (8, "ads.example.com")]
    assert not result.errors


def test_hosts_file_in_a_reverse_zone():
    assert read(HOSTS, "2.0.192.in-addr.arpa").records == [
        "1 300 PTR NAS.example.com.",
        "2 300 PTR printer.lan.",
    ]


@pytest.mark.parametrize(
    "text",
    [
        "192.0.2.2 tv\n192.0.2.1 nas.lan\n192.0.2.1 git.lan",
        "host-record=tv,192.0.2.2\nhost-record=nas.lan,192.0.2.1\nhost-record=git.lan,192.0.2.1",
        "name,ip\ntv,192.0.2.2\nnas.lan,192.0.2.1",
        "name,domain,ip\ntv,,192.0.2.2\nnas,lan,192.0.2.1",
    ],
)
def test_list_of_hosts_becomes_ptr_records(text):
    result = read(text, "2.0.192.in-addr.arpa")
    assert result.records == ["1 300 PTR nas.lan."]
    assert [subject for _, subject in subjects(result)] == ["tv"]


def test_block_list_is_refused_briefly():
    summary, cause = read("".join(f"0.0.0.0 ad{number}.test\n" for number in range(100))).errors
    assert summary == "the text was read as a hosts file, but has no records for example.com."
    assert "block list" in cause
    assert cause.endswith("ad9.test and 90 more")


def test_dnsmasq():
    result = read(DNSMASQ)
    assert result.records == [
        "*.apps 300 A 192.0.2.1",
        "*.dev 300 A 192.0.2.1",
        "apps 60 A 192.0.2.2",
        "apps 60 AAAA 2001:db8::2",
        "www 300 CNAME apps.example.com.",
        "shop 300 CNAME apps.example.com.",
    ]
    assert subjects(result) == [
        (1, "domain-needed"),
        (3, "ads.example.com"),
        (4, "/#/"),
        (7, "example.com,mail"),
    ]
    assert read('address="/lan/127.0.0.1"', "lan").records == ["@ 300 A 127.0.0.1", "* 300 A 127.0.0.1"]


def test_a_single_label_may_be_the_zone_itself():
    result = read("host-record=home,192.0.2.1\ncname=dns.home,Home\ncname=www,nas\n", "home")
    assert result.records == ["@ 300 A 192.0.2.1", "dns 300 CNAME home.", "www 300 CNAME nas.home."]


def test_unused_addresses_in_a_list_of_hosts_are_skipped():
    result = read("Hostname,IP Address,Status\nnas,192.0.2.1,\n,192.0.2.2,free\n@,192.0.2.3,\n")
    assert result.records == ["nas 300 A 192.0.2.1", "@ 300 A 192.0.2.3"]
    assert result.warnings == [(3, "rows without a name were skipped (the apex is @): line 3")]
    assert read("name,type,value\n,A,192.0.2.2\n").records == ["@ 300 A 192.0.2.2"]


def test_dnsmasq_precedence():
    """These are the answers of dnsmasq 2.90."""
    result = read(
        "address=/a.lan/192.0.2.1\naddress=/*.a.lan/192.0.2.2\nhost-record=b.lan,192.0.2.3,192.0.2.4", "lan"
    )
    assert result.records == ["a 300 A 192.0.2.1", "*.a 300 A 192.0.2.2", "b 300 A 192.0.2.4"]
    assert subjects(result) == [(3, "b.lan")]


def test_names_that_interrupt_a_dnsmasq_wildcard_are_reported():
    result = read("address=/lan/192.0.2.1\nhost-record=a.b.lan,192.0.2.2\naddress=/*.c.lan/192.0.2.3", "lan")
    assert subjects(result) == [(2, "b.lan, c.lan")]


def test_dnsmasq_without_readable_records_is_named():
    summary, cause = read("dhcp-host=00:00:5e:00:53:01,pc,192.0.2.1").errors
    assert "read as a dnsmasq configuration" in summary
    assert "dhcp-host lines were skipped" in cause


def test_table():
    result = read(TABLE)
    assert result.records == [
        "mail.eu 3600 A 192.0.2.1",
        "@ 60 MX 10 mail.eu.example.com.",
        "@ 60 MX 20 mx.example.net.",
        "_sip._tcp 300 SRV 1 2 5060 mail.eu.example.com.",
        'one 300 TXT "v=1; a,b"',
        'two 300 TXT "a b" "c"',
    ]
    assert result.annotations == ["disabled; old 300 A 192.0.2.9; retired,\nfor now"]
    assert subjects(result) == [(2, "Rack"), (2, "mail.eu.example.com.")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("delimiter", ",;\t")
def test_table_as_spreadsheets_save_it(delimiter, encoding):
    text = 'sep=,\r\nOur hosts,,\r\n,,\r\n,"IP Address", Hostname\r\n,192.0.2.1 ,bücher\r\n,,\r\n'
    result = read(text.replace(",", delimiter).encode(encoding))
    assert (result.records, result.errors) == (["xn--bcher-kva 300 A 192.0.2.1"], [])


@pytest.mark.parametrize(
    "text",
    [
        "domain,ip\nwww.example.com,192.0.2.1\nwww.example.net,192.0.2.2",
        "domain,host,ip\nexample.com,www,192.0.2.1\nexample.net,www,192.0.2.2",
    ],
)
def test_table_of_several_zones(text):
    result = read(text)
    assert (result.records, subjects(result)) == (["www 300 A 192.0.2.1"], [(3, "www.example.net")])


def test_long_text_in_a_table_is_split():
    assert read(f"name,type,value\nk,TXT,{'a' * 256}").records == [f'k 300 TXT "{"a" * 255}" "a"']


def test_route_53():
    result = read(ROUTE_53)
    assert result.records == [
        "* 60 CNAME host.",
        r't 60 TXT "caf\195\169" "\\101"',
        "lb.example.com. ALIAS lb.test.",
    ]
    assert subjects(result) == [(37, "lb.example.com. MX")]
    record_sets = json.loads(ROUTE_53)["ResourceRecordSets"]
    batch = {"Changes": [{"Action": "UPSERT", "ResourceRecordSet": each} for each in record_sets]}
    for document in (record_sets, batch, {"ChangeBatch": batch}):
        assert read(json.dumps(document)).records == result.records


@pytest.mark.parametrize(
    ("field", "values", "served"),
    [
        ("Weight", (0, 5), [1]),
        ("Failover", ("SECONDARY", "PRIMARY"), [1]),
        ("GeoLocation", ({"CountryCode": "DE"}, {"CountryCode": "*"}), [1]),
        ("Region", ("eu-west-1", "us-east-1"), [0]),
        ("MultiValueAnswer", (True, True), [0, 1]),
    ],
)
def test_routing_policies(field, values, served):
    sets = [
        record_set("w", "A", f"192.0.2.{number}", SetIdentifier=str(number), **{field: value})
        for number, value in enumerate(values)
    ]
    result = read(listing(*sets))
    assert result.records == [f"w 60 A 192.0.2.{number}" for number in served]
    disabled = [text for text in result.annotations if text.startswith("disabled")]
    assert len(disabled) == len(result.warnings) == 2 - len(served)


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("192.0.2.1 a\n192.0.2.300 b", 2, "not a valid IP address"),
        ("192.0.2.1 a\n192.0.2.2 PTR b", 2, "each line of a hosts file"),
        ("192.0.2.1 a\nnas", 2, "each line of a hosts file"),
        ("192.0.2.1 a, b", 1, "not a domain name"),
        ("192.0.2.1 a 192.0.2.2 b", 1, "a host name is expected"),
        ("cname=www nas", 1, "expected cname="),
        ("```json\n{}\n```", 1, "Markdown"),
        ("host-record=nas", 1, "expected host-record="),
        ("name,type,value\na,TXT,x,y", 2, "more cells"),
        ("name;type;value;note\na;TXT;v=1; p=none;", 2, "more cells"),
        ('name,type,value\n\na,TXT,"x\nb,TXT,y', 3, "not valid CSV"),
        ("name,type,value\n@,MX,mail", 2, "has no priority"),
        ("name,type,value,prio\n@,MX,5 mail,10", 2, "the priority is 10"),
        ("name,ip,ttl\na,192.0.2.1,3.000", 2, "not a valid duration"),
        ("name,ip,enabled\na,192.0.2.1,maybe", 2, "true or false"),
        ("name,ip\n#NAME?,192.0.2.1", 2, "not a domain name"),
        ("name,type,value\na,TXT,\u201cx\u201d", 2, "typographic"),
        (listing(record_set("a", "A", "::"), NextToken="x"), 0, "only one page"),
        (listing(record_set("a", "A", "::"), IsTruncated=True), 0, "only one page"),
        (listing(record_set("a", "AAAA", "::"), record_set("a", "A", "::")), 13, "not valid A data"),
        ('{"ResourceRecordSets": [\n{', 2, "incomplete"),
        ('{"ResourceRecordSets": [\n,\n]}', 2, "malformed"),
        (json.dumps([{"Action": "DELETE", "ResourceRecordSet": record_set("a", "A")}]), 1, "only CREATE"),
        ('# hosts\nlocal-data: "nas A 192.0.2.1"', 2, "Unbound"),
        ("---\n'':\n  type: A", 1, "octoDNS"),
        ("www:\n  type: A", 1, "octoDNS"),
        ('// zones\nzone "example.com" {', 2, "named.conf"),
        ('{"result": []}', 1, "JSON without"),
        ("A www 192.0.2.1", 1, "without a header"),
        ("www,A,192.0.2.1", 1, "without a header"),
        ("www,192.0.2.1", 1, "without a header"),
        ("Nom;Genre;Valeur", 1, "unknown header"),
        ("! ads\n||ads.test^", 2, "block list"),
        ("[dns]\nhosts = []", 1, "pihole.toml"),
        ("# data\n+www.example.com:192.0.2.1", 2, "tinydns"),
    ],
)
def test_errors_name_the_line_and_the_cause(text, line, says):
    [error] = read(text).errors
    assert says in error
    assert error.startswith(f"line {line}: ") == bool(line)


@pytest.mark.parametrize(
    "text",
    [
        "www A 192.0.2",
        "MX A 192.0.2",
        "192.0.2.1 60 PTR a..b",
        "; name,type,value\nwww A x",
        "192.0.2.1 a\n$TTL 1",
    ],
)
def test_zone_file_with_a_mistake_resembles_no_other_format(text):
    assert recognize(text.encode()) is None


@pytest.mark.parametrize("limit", ["CONVERTED_BYTES", "CONVERTED_RECORDS"])
def test_size_is_bounded(monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 2)
    [error] = read(HOSTS).errors
    assert "only a zone file can" in error


@pytest.mark.parametrize("seed", seeds(2, large=30))
def test_damaged_files_give_valid_records_or_errors(seed):
    rng = random.Random(seed)
    pieces = [*(each.encode() for each in '\0\n\r\t "#%*,./09:;=@[\\]{}²ü\u2028'), b"\xff", b"", b"9" * 5_000]
    for _ in range(1_000):
        data = bytearray(rng.choice([HOSTS, DNSMASQ, TABLE, ROUTE_53]).encode())
        for _ in range(rng.randint(1, 4)):
            start = rng.randrange(len(data))
            data[start : start + rng.choice([0, 1, 8])] = rng.choice(pieces)
        if recognize(bytes(data)) is not None:
            result = read(bytes(data), rng.choice(["example.com", "example.com", "2.0.192.in-addr.arpa"]))
            assert result.records or result.annotations or result.errors, data


@pytest.mark.parametrize("directive", ["$INCLUDE other", "$ORIGIN x.", "$ttl 5"])
@pytest.mark.parametrize(
    ("start", "is_table"),
    [
        ('name,type,value,notes\nwww,A,192.0.2.1,"it was in\n', True),
        ("My records\nname;type;value\n", True),
        ("name\ttype\tvalue\n", True),
        (";name;type;value\n", False),
        ("name\tTXT\tvalue\n", False),
        ("www TXT (\nname,type,value\n)\n", False),
    ],
)
def test_a_table_has_no_directives(start, is_table, directive):
    assert (recognize(f"{start}{directive}\n".encode()) is not None) == is_table
