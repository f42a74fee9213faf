"""`aspen zone`, `aspen record` and `aspen dig`, against the real routes over a state in memory."""

import json
import shlex
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from typer.testing import Result

sys.path.insert(0, str(Path(__file__).parent))

from documented import blocks_for

from aspen.dns.primary.catalog import CatalogDuty
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.master_file import read_master_file
from aspen.dns.zones.rules import ZoneRecord
from aspen.state.zones.commands import StagedContent, StagedZone, ZoneChunk, ZoneFollow, ZoneNotice

Aspen = Callable[..., Result]
CREATE = ("zone", "create", "example.com", "--ns", "ns1", "--record", "ns1 300 A 192.0.2.53")


def test_a_zone_is_created_configured_and_deleted(one, aspen):
    assert "created example.com." in aspen(*CREATE, "--transfer-acl", "192.0.2.0/24").stdout
    again = aspen(*CREATE)
    assert again.exit_code == 1
    assert "there is a zone of this name already" in again.stderr
    aspen("zone", "configure", "example.com", "--disable", "--transfer-acl", "", "--notify", "192.0.2.9")
    shown = json.loads(aspen("zone", "show", "example.com", "--json").stdout)
    assert shown["settings"]["enabled"] is False
    assert (shown["settings"]["transfer_acl"], shown["settings"]["notify"]) == ([], ["192.0.2.9"])
    assert "disabled" in aspen("zone", "list").stdout
    aspen("zone", "create", "com", "--ns", "ns1.example.net.")
    assert "example.com. changed" in aspen("record", "set", "ns1.example.com", "A", "192.0.2.54").stdout
    of_parent = aspen("record", "set", "example.com", "DS", "1", "13", "2", "ab" * 32)
    assert of_parent.stdout.startswith("com. changed"), of_parent.stderr
    aspen("zone", "delete", "com")
    refused = aspen("zone", "configure", "example.com", "--update-acl", "nonsense", "--json")
    assert json.loads(refused.stderr)["error"] == "rule_broken"
    assert "deleted example.com. and its 3 records" in aspen("zone", "delete", "example.com").stdout
    for command in (("zone", "show"), ("zone", "delete"), ("zone", "export"), ("record", "list")):
        assert aspen(*command, "example.com").exit_code == 3
    assert json.loads(aspen("zone", "list", "--json").stdout) == {"zones": []}


def test_a_followed_zone_says_how_it_stands(one, aspen, tmp_path):
    failed = aspen("zone", "follow", "example.com", "--primary", "127.0.0.1:1")
    assert (failed.exit_code, "no server answers at 127.0.0.1:1" in failed.stderr) == (1, True), failed.stderr
    assert aspen("zone", "unfollow", "example.com").exit_code == 3
    aspen(*CREATE)
    refused = aspen("zone", "follow", "example.com", "--primary", "127.0.0.1:1")
    assert "--replace replaces its records" in refused.stderr
    assert "follows no other server" in aspen("zone", "unfollow", "example.com").stderr
    apex = name_from_text("example.com.")
    records = tuple(
        ZoneRecord(owner, rrtype, rrset.ttl, rdata)
        for owner, node in one.zones.get(apex).walk()  # type: ignore[union-attr]
        for rrtype, rrset in node.items()
        for rdata in rrset.rdatas
    )
    one.do(ZoneChunk(bytes(16), apex, 0, records))
    content = StagedZone(StagedContent(bytes(16), 1))
    assert one.do(ZoneFollow(apex, ("192.0.2.1:53",), content, replace=True)).serial == 1
    one.do(ZoneNotice(apex, one.zones.get(apex).zone_id, error="no answer"))  # type: ignore[union-attr]
    row = next(line for line in aspen("zone", "list").stdout.splitlines() if "example.com." in line)
    assert "follows 192.0.2.1:53, refreshed" in row
    assert "last error no answer" in row
    shown = aspen("zone", "show", "example.com").stdout
    assert all(each in shown for each in ("192.0.2.1:53", " s ago", "no answer")), shown
    refused = aspen("record", "set", "www.example.com", "A", "192.0.2.1")
    assert "this zone is a copy of that at 192.0.2.1:53: change it there" in refused.stderr
    (tmp_path / "zone").write_text("@ TXT x\n")
    assert aspen("zone", "import", "example.com", str(tmp_path / "zone")).stderr == refused.stderr
    assert "follows no other server any more" in aspen("zone", "unfollow", "example.com").stdout
    assert aspen("record", "set", "www.example.com", "A", "192.0.2.1").exit_code == 0


def test_the_catalog_lists_the_enabled_zones(one, aspen):
    aspen(*CREATE)
    aspen(
        "zone", "create", "own.example", "--ns", "ns1", "--transfer-acl", "192.0.2.7", "--notify", "192.0.2.7"
    )
    aspen("zone", "create", "off.example", "--ns", "ns1")
    aspen("zone", "configure", "off.example", "--disable")
    options = ("--transfer-acl", "192.0.2.8", "--notify", "192.0.2.8")
    assert "created catalog.example." in aspen("zone", "catalog", "catalog.example", *options).stdout
    assert "the catalog is catalog.example." in aspen("zone", "catalog", "other.example").stderr
    duty = CatalogDuty(one, one.zones, lambda: ())

    def members() -> dict[str, str]:
        one.run(duty.run(0, 0))
        shown = json.loads(aspen("record", "list", "catalog.example", "--json").stdout)["records"]
        return {each["name"]: each["data"][0] for each in shown if each["type"] == "PTR"}

    before = members()
    assert set(before.values()) == {"example.com.", "own.example."}
    assert all(name.endswith(".zones.catalog.example.") for name in before)
    serial = json.loads(aspen("zone", "show", "catalog.example", "--json").stdout)["serial"]
    assert members() == before
    assert json.loads(aspen("zone", "show", "catalog.example", "--json").stdout)["serial"] == serial
    aspen("zone", "delete", "example.com")
    aspen(*CREATE)
    aspen("zone", "configure", "off.example", "--enable")
    after = members()
    assert set(after.values()) == {"example.com.", "own.example.", "off.example."}
    assert len(set(before) & set(after)) == 1, "a zone that was created anew has another label"
    # The settings of the catalog hold for zones that have none.
    acls = {name: one.zones.transfer_settings(name_from_text(name)).transfer_acl for name in after.values()}
    assert acls == {
        "example.com.": ("192.0.2.8",),
        "own.example.": ("192.0.2.7",),
        "off.example.": ("192.0.2.8",),
    }
    notified = {name_to_text(zone.apex): zone.targets for zone in one.zones.announced()}
    assert notified == {**acls, "catalog.example.": ("192.0.2.8",)}
    aspen("zone", "delete", "catalog.example")
    one.run(duty.run(0, 0))
    assert one.zones.transfer_settings(name_from_text("example.com.")).transfer_acl == ()
    assert one.zones.catalog(existing=False) is None


def test_a_key_that_is_not_there_is_warned_of(one, aspen):
    assert "TSIG" not in aspen(*CREATE).stderr
    told = aspen("zone", "configure", "example.com", "--update-key", "nobody")
    assert told.exit_code == 0
    assert "warning: zone example.com. names the TSIG key nobody., which is not there" in told.stderr
    assert "nobody." in aspen("zone", "show", "example.com").stderr


def test_international_names_become_a_labels(one, aspen):
    created = aspen(
        "zone", "create", "Bücher.test", "--ns", "ns1", "--record", "größe 60 CNAME ns1.bücher.test."
    )
    assert created.exit_code == 0, created.stderr
    assert "created xn--bcher-kva.test." in created.stdout
    assert "Bücher.test is written xn--bcher-kva.test in DNS" in created.stderr
    aspen("record", "set", "*.bücher.test", "MX", "10 post。bücher.test.")
    listed = aspen("record", "list", "bücher.test").stdout
    assert "xn--gre-6ka8i.xn--bcher-kva.test. 60 IN CNAME ns1.xn--bcher-kva.test." in listed
    assert "*.xn--bcher-kva.test. 3600 IN MX 10 post.xn--bcher-kva.test." in listed
    assert aspen("record", "set", "t.bücher.test", "TXT", '"ü"').exit_code == 0
    assert '"\\195\\188"' in aspen("record", "get", "t.bücher.test", "TXT").stdout
    asked = aspen("dig", "größe.bücher.test", "CNAME", "--short", "--server", one.dns)
    assert asked.stdout == "ns1.xn--bcher-kva.test.\n"
    none = aspen("zone", "create", "☃.test", "--ns", "ns1")
    assert none.exit_code == 2
    assert "can't be a name in DNS" in none.stderr


def records_of(aspen: Aspen, zone: str, rrtype: str) -> list[str]:
    listed = json.loads(aspen("record", "list", zone, "--type", rrtype, "--json").stdout)["records"]
    return [f"{each['name']} {data}" for each in listed for data in each["data"]]


def test_names_without_final_dot_are_what_people_mean(one, aspen):
    created = aspen(
        *("zone", "create", "x.test", "--ns", "ns1,ns.example.net", "--ns", "ns2.dc"),
        *("--record", "ns1 A 192.0.2.1", "--record", "ns2.dc A 192.0.2.2", "--record", "*.apps A 192.0.2.3"),
        *("--record", "web.x.test 1h IN CNAME host.example.com"),
    )
    assert created.exit_code == 0, created.stderr
    assert "ns.example.net is read as ns.example.net.\n" in created.stderr
    assert records_of(aspen, "x.test", "NS") == [
        f"x.test. {name}" for name in ("ns.example.net.", "ns1.x.test.", "ns2.dc.x.test.")
    ]
    assert records_of(aspen, "x.test", "CNAME") == ["web.x.test. host.example.com."]
    told = aspen("record", "set", "x.test", "MX", "10 mail.example.net", "20 mail", "30 ns2.dc", "40 a.apps")
    assert told.stderr.splitlines() == [
        "mail.example.net is read as mail.example.net.",
        "mail is read as mail.x.test.",
        "ns2.dc is read as ns2.dc.x.test.",
        "a.apps is read as a.apps.x.test.",
        "warning: `x.test. MX`: 20 mail.x.test.: the name is in this zone and has no A or AAAA",
    ]
    assert aspen("record", "set", "x.test", "A", "192.0.2.1").stderr == ""
    for wrong in ("https://a.example/", "a.example,b.example", "me@example.net", "a.example:80", "192.0.2.1"):
        refused = aspen("record", "set", "w.x.test", "CNAME", wrong)
        assert (refused.exit_code, f"'{wrong}' is " in refused.stderr) == (2, True)
    aspen("record", "delete", "x.test", "MX", "20 mail", "10 mail.example.net")
    assert records_of(aspen, "x.test", "MX") == ["x.test. 30 ns2.dc.x.test.", "x.test. 40 a.apps.x.test."]
    aspen("record", "set", "sub.x.test", "NS", "ns.sub.x.test")
    assert aspen("record", "set", "ns.sub.x.test", "A", "192.0.2.4").stderr == ""
    assert "below the delegation of sub.x" in aspen("record", "set", "w.sub.x.test", "A", "192.0.2.4").stderr
    aspen("record", "set", "_sip._tcp.x.test", "SRV", "0 0 5060 sip.x.test")
    aspen("record", "set", "--zone", "x.test", "svc.x.test", "HTTPS", "1 cdn.example.net alpn=h2")
    aspen("record", "set", "--zone", "x.test", "a.b", "TXT", "see x.test")
    assert records_of(aspen, "x.test", "SRV") == ["_sip._tcp.x.test. 0 0 5060 sip.x.test."]
    assert records_of(aspen, "x.test", "HTTPS") == ['svc.x.test. 1 cdn.example.net. alpn="h2"']
    assert records_of(aspen, "x.test", "TXT") == ['a.b.x.test. "see x.test"']
    aspen("record", "set", r"\052.w.x.test", "HINFO", "PC", "Linux")
    assert records_of(aspen, "x.test", "HINFO") == ['*.w.x.test. "PC" "Linux"']
    for apex in (("@.x.test",), ("X.test", "--zone", "x.test")):
        aspen("record", "set", *apex, "AAAA", "2001:db8::1", "--add")
    assert records_of(aspen, "x.test", "AAAA") == ["x.test. 2001:db8::1"]


def test_an_address_stands_for_its_reverse_name(one, aspen):
    aspen("zone", "create", "192.0.2.0/24", "--ns", "ns1.example.net.")
    done = aspen("record", "set", "192.0.2.5", "PTR", "host.example.com")
    assert "192.0.2.5 is read as 5.2.0.192.in-addr.arpa" in done.stderr
    assert records_of(aspen, "192.0.2.0/24", "PTR") == ["5.2.0.192.in-addr.arpa. host.example.com."]
    asked = aspen("dig", "192.0.2.5", "PTR", "--short", "--server", one.dns)
    assert asked.stdout == "host.example.com.\n"
    aspen("record", "set", "2.0.0.127", "A", "127.0.0.2", "--zone", "192.0.2.0/24")  # as blocklists have it
    assert records_of(aspen, "192.0.2.0/24", "A") == ["2.0.0.127.2.0.192.in-addr.arpa. 127.0.0.2"]


def test_arguments_without_quotes_are_one_record(one, aspen):
    aspen(*CREATE)
    for typed, stored in {
        "TXT v=spf1 include:_spf.example.net ~all": ['"v=spf1 include:_spf.example.net ~all"'],
        "TXT v=DKIM1\\; k=rsa\\; p=MII": ['"v=DKIM1; k=rsa; p=MII"'],
        "TXT v=spf1 mx -all --ttl 5m": ['"v=spf1 mx -all"'],
        "TXT k=rsa\\; p=MII": ['"k=rsa; p=MII"'],
        "TXT one two": ['"one"', '"two"'],
        "TXT 'v=spf1 -all' site=1": ['"site=1"', '"v=spf1 -all"'],
        "TXT v=1 v=2": ['"v=1"', '"v=2"'],
        "3600 IN MX 10 mail": ["10 mail.example.com."],
        "IN 1h MX '10 a' '20 b'": ["10 a.example.com.", "20 b.example.com."],
        "CAA 0 issue ca.example": ['0 issue "ca.example"'],
        "HINFO PC Linux": ['"PC" "Linux"'],
        "LOC 52 22 23 N 4 53 32 E -2m": ["52 22 23.000 N 4 53 32.000 E -2.00m"],
        "NAPTR 100 10 S SIP+D2U '' _sip": ['100 10 "S" "SIP+D2U" "" _sip.example.com.'],
        "RP j.doe@example.net txt.example.net": [r"j\.doe.example.net. txt.example.net."],
    }.items():
        done = aspen("record", "set", "example.com", *shlex.split(typed))
        assert done.exit_code == 0, f"{typed}: {done.stderr}"
        rrtype = next(word for word in typed.split() if word.isupper() and word != "IN")
        assert records_of(aspen, "example.com", rrtype) == [f"example.com. {data}" for data in stored], typed
        assert (
            aspen("record", "delete", "example.com", *shlex.split(typed.partition(" --")[0])).exit_code == 0
        )
    unknown = aspen("record", "set", "example.com", "TXT", "a", "--tll", "5m")
    assert (unknown.exit_code, "No such option: --tll" in unknown.stderr) == (2, True)
    aspen("record", "set", "www.example.com", "A", "192.0.2.1", "--ttl", "1h30m")
    assert "www.example.com. 5400 IN A" in aspen("record", "get", "www.example.com").stdout
    assert aspen("record", "set", "www.example.com", "A", "192.0.2.1", "--ttl", "soon").exit_code == 2


def test_names_of_zones_are_read_as_meant_or_refused(one, aspen):
    options = ("--ns", "ns1.example.net.", "--responsible", "jane.doe@a.example")
    for typed, zone in {
        "192.0.2.0/24": "2.0.192.in-addr.arpa.",
        "2001:db8::/32": "8.b.d.0.1.0.0.2.ip6.arpa.",
        "https://c.example/": "c.example.",
        "d.example ": "d.example.",
        "0/26.2.0.192.in-addr.arpa": "0/26.2.0.192.in-addr.arpa.",
    }.items():
        done = aspen("zone", "create", typed, *options)
        assert f"created {zone}" in done.stdout, done.stderr
        assert (typed in done.stderr) == (typed != zone[:-1])
        assert r" jane\.doe.a.example. " in aspen("record", "get", zone, "SOA").stdout
    for wrong, why in {
        "192.0.2.0/26": "(RFC 2317)",
        "192.0.2.1/24": "has host bits set",
        "a.example,b.example": "','",
        "me@a.example": "'@'",
        "my zone.example": "' '",
        "a.example/": "'/'",
        "192.0.2.1": "'192.0.2.1'",
    }.items():
        refused = aspen("zone", "create", wrong, *options)
        assert (refused.exit_code, why in refused.stderr) == (2, True), refused.stderr
    for wrong_options in (
        ("--ns", "ns1;ns2"),
        ("--ns", "n", "--responsible", "a.b,c"),
        ("--ns", "ns1", "--responsible", "<a@b.example>"),
        ("--ns", "ns1", "--responsible", "hostmaster@"),
    ):
        assert aspen("zone", "create", "e.example", *wrong_options).exit_code == 2


def test_records_are_set_got_listed_and_deleted(one, aspen):
    aspen(*CREATE)
    done = aspen("record", "set", "www.example.com", "A", "192.0.2.1", "192.0.2.2", "--ttl", "300", "--json")
    assert json.loads(done.stdout) == {"zone": "example.com.", "serial": 2, "changed": 2}
    aspen("record", "set", "--add", "www.example.com", "A", "192.0.2.3", "--ttl", "300")
    aspen("record", "set", "--zone", "example.com", "@", "MX", "10 mail")
    got = aspen("record", "get", "www.example.com", "A")
    assert got.stdout.splitlines() == [f"www.example.com. 300 IN A 192.0.2.{i}" for i in (1, 2, 3)]
    assert "example.com. 3600 IN MX 10 mail.example.com." in aspen("record", "list", "example.com").stdout
    listed = json.loads(aspen("record", "list", "example.com", "--type", "MX", "--json").stdout)
    assert [record["data"] for record in listed["records"]] == [["10 mail.example.com."]]
    assert aspen("record", "delete", "www.example.com", "A", "192.0.2.3").exit_code == 0
    assert aspen("record", "delete", "www.example.com", "A", "192.0.2.3").exit_code == 3
    assert aspen("record", "delete", "www.example.com", "A", "").exit_code == 1, "a variable that isn't set"
    assert aspen("record", "delete", "www.example.com").exit_code == 0
    assert aspen("record", "get", "www.example.com").exit_code == 3
    assert aspen("record", "get", "www.example.org").exit_code == 3
    refused = aspen("record", "set", "example.com", "CNAME", "www")
    assert refused.exit_code == 1
    assert "the apex has SOA and NS" in refused.stderr
    assert "`example.com. 3600 IN CNAME www.example.com.`" in refused.stderr


def test_a_master_file_goes_in_and_comes_out(one, aspen, tmp_path):
    file, out = tmp_path / "in.db", tmp_path / "out.db"
    lines = ["$TTL 300", "@ SOA ns1 hostmaster 7 7200 900 1209600 300", "@ NS ns1", "ns1 A 192.0.2.53"]
    file.write_text("\n".join([*lines, *(f"h{i} A 192.0.2.1" for i in range(2_000)), ""]))
    done = aspen("zone", "import", "example.com", str(file))
    assert done.stdout == "imported 2003 records into example.com., serial 7\n"
    assert aspen("zone", "import", "example.com", str(file), "--no-replace").exit_code == 1
    assert aspen("zone", "export", "example.com", str(out)).exit_code == 0
    assert aspen("zone", "import", "example.com", str(out)).stdout.endswith("serial 8\n")
    exported = aspen("zone", "export", "example.com").stdout
    assert exported.replace(" 8 7200", " 7 7200") == out.read_text()
    file.write_text("\n".join([*lines, "x A 192.0.2"]))
    refused = aspen("zone", "import", "example.com", str(file))
    assert (refused.exit_code, refused.stdout) == (1, "")
    assert f"{file}:5: '192.0.2' is no A data" in refused.stderr
    assert aspen("zone", "import", "example.com", str(tmp_path / "none")).exit_code == 2


def test_aliases_are_exported_and_imported(one, aspen, tmp_path):
    aspen(*CREATE)
    aspen("record", "set", "example.com", "ANAME", "www.example.net", "--ttl", "5m")
    aspen("record", "set", "a.example.com", "ALIAS", "ns1")
    assert "IN ALIAS www.example.net." in aspen("record", "get", "example.com", "aname").stdout
    exported = aspen("zone", "export", "example.com").stdout
    (file := tmp_path / "example.db").write_text(exported)
    read = [record for _, record in read_master_file(exported.encode(), name_from_text("example.com."))]
    assert len(read) == 3, "other readers see comments"
    aliases = ["a.example.com. ns1.example.com.", "example.com. www.example.net."]
    aspen("zone", "delete", "example.com")
    for _ in range(2):
        assert aspen("zone", "import", "example.com", str(file)).stderr == ""
        assert sorted(records_of(aspen, "example.com", "ALIAS")) == aliases
        assert aspen("zone", "export", "example.com").stdout.splitlines()[2:] == exported.splitlines()[2:]
        aspen("record", "set", "b.example.com", "ALIAS", "ns1")
    file.write_text("".join(line for line in exported.splitlines(True) if "ALIAS" not in line))
    told = aspen("zone", "import", "example.com", str(file)).stderr
    assert "keeps its ALIAS at a.example.com., b.example.com., example.com., which" in told
    file.write_text(file.read_text() + "c 300 IN ALIAS ns1\nd.example.net. ANAME ns1\n")
    told = aspen("zone", "import", "example.com", str(file)).stderr
    assert "the ALIAS at d.example.net. was left out: the owner d.example.net. is not in the zone" in told
    assert records_of(aspen, "example.com", "ALIAS") == ["c.example.com. ns1.example.com."]


def test_an_export_that_breaks_off_writes_nothing(one, aspen, tmp_path, monkeypatch):
    file = tmp_path / "out.db"
    file.write_text("the zone of yesterday\n")
    assert aspen(*CREATE).exit_code == 0

    def breaks(*_: object) -> Iterator[str]:
        yield from ["x 300 IN A 192.0.2.1\n"] * 5_000
        raise RuntimeError("the disk is gone")

    monkeypatch.setattr("aspen.http.zones.routes.write_master_file", breaks)
    for args in ((), ("--json",), (str(file),)):
        broken = aspen("zone", "export", "example.com", *args)
        assert broken.exit_code == 4
        assert "192.0.2.1" not in broken.stdout
    assert file.read_text() == "the zone of yesterday\n"


def test_a_check_lists_what_is_wrong_and_exits_by_it(one, aspen):
    aspen(*CREATE)
    fine = aspen("zone", "check", "example.com")
    assert (fine.exit_code, fine.stdout) == (0, "0 problems, 0 warnings\n")
    aspen("record", "set", "--zone", "example.com", "@", "MX", "10 mail.example.com.example.com.")
    warned = aspen("zone", "check", "example.com")
    assert warned.exit_code == 0
    assert "mail.example.com.example.com.: it ends in the zone's name twice" in warned.stdout
    assert warned.stdout.endswith("0 problems, 2 warnings\n")
    aspen("record", "set", "--zone", "example.com", "@", "NS", "ns2")
    broken = aspen("zone", "check", "example.com", "--json")
    assert broken.exit_code == 1
    found = json.loads(broken.stdout)
    assert (found["problems"], found["warnings"], found["more"]) == (1, 2, 0)
    assert found["findings"][0] == {
        "level": "problem",
        "name": "example.com.",
        "type": "NS",
        "rule": "no-address",
        "reason": "ns2.example.com.: the name is in this zone and has no A or AAAA",
    }
    assert aspen("zone", "check", "nobody.example").exit_code == 3


def test_dig_asks_by_datagram_and_by_stream(one, aspen):
    aspen(*CREATE)
    data = [f'"{i:03}{"x" * 200}"' for i in range(20)]
    aspen("record", "set", "many.example.com", "TXT", *data)
    server = ("--server", one.dns)
    plain = aspen("dig", "ns1.example.com", "A", *server)
    assert ";; status: NOERROR, flags: qr aa" in plain.stdout
    assert "ns1.example.com. 300 IN A 192.0.2.53" in plain.stdout
    assert aspen("dig", "ns1.example.com", *server, "--short", "--tcp").stdout == "192.0.2.53\n"
    many = json.loads(aspen("dig", "many.example.com", "TXT", *server, "--json").stdout)
    assert len(many["answer"]) == 20
    missing = aspen("dig", "none.example.com", *server)
    assert missing.exit_code == 3
    assert "NXDOMAIN" in missing.stdout
    assert aspen("dig", "example.com", "AAAA", *server).exit_code == 3
    refused = aspen("dig", "example.org", *server)
    assert refused.exit_code == 1
    assert "extended error 20" in refused.stdout
    assert aspen("dig", "example.com", "NOPE", *server).exit_code == 2


def test_what_the_documentation_shows_works(
    request,
    one,
    aspen,
    tmp_path,
    monkeypatch,
):
    monkeypatch.chdir(tmp_path)
    lines = [line for block in blocks_for(request)["zones.md"] for line in block.splitlines()]
    assert len(lines) > 15
    for line in lines:
        program, *arguments = shlex.split(line)
        done = aspen(*arguments)
        assert (program, done.exit_code) == ("aspen", 0), f"{line}: {done.stderr}"
