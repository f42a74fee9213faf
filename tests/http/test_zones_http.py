"""Zones over HTTP: what authors do, and what they are told when it won't do."""

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import pytest
from http_fakes import Answer, Client, Line, within
from one_member import OneMember

from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.zones.tsig_keys import TsigKeys, encode_key, make_key, setting_name
from aspen.dns.zones.zone import MemoryZone
from aspen.errors import LevelTooLow, OutcomeUnknown
from aspen.http.server.listeners import HttpServer
from aspen.http.zones import routes as zones
from aspen.http.zones.routes import ZoneRoutes, checked
from aspen.limits import ZONE_SLICE
from aspen.state.commands import Command, Result
from aspen.state.level import LEVEL, LEVELS
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.zone_work import check_work
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneChunk, ZoneEdit, ZoneStage, ZoneUpdate
from aspen.tasks import Pace

ZONE = "/v1/zones/example.com"
NEW = {
    "name": "example.com",
    "nameservers": ["ns1"],
    "records": [{"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}],
}


class Member(OneMember):
    def __init__(self) -> None:
        super().__init__()
        self.commands: list[Command] = []
        self.barriers: list[Consistency] = []
        self.unknown = 0
        """So many chunks of an import are applied though their outcome isn't told."""
        self.level = LEVEL

    async def propose(self, command: Command) -> Result:
        check_work(self.store, command)
        if LEVELS.get(type(command), 1) > self.level:
            raise LevelTooLow(f"the cluster is at {self.level}")
        self.commands.append(command)
        result: Result = await super().propose(command)
        await asyncio.sleep(0)
        if self.unknown and isinstance(command, ZoneChunk):
            self.unknown -= 1
            raise OutcomeUnknown("nobody knows")
        return result

    async def barrier(self, consistency: Consistency) -> None:
        self.barriers.append(consistency)


@pytest.fixture
def member():
    return Member()


@pytest.fixture
async def http(member):
    server = HttpServer(listen=("127.0.0.1", 0))
    keys = TsigKeys(LmdbSettings(member.store))
    ZoneRoutes(member, member.zones, keys, TransferClient(keys, time.time)).add_routes(server.admin)
    await server.start()
    client = Client(server.address)
    yield client
    await client.close()
    await server.close()
    for line in Line.opened:
        await line.close()
    Line.opened.clear()


async def send(http: Client, method: str, path: str, value: Any = None) -> Answer:
    import msgspec

    return await http.request(method, path, None if value is None else msgspec.json.encode(value))


async def change(http: Client, *changes: dict[str, Any]) -> Answer:
    return await send(http, "POST", ZONE + "/records", {"changes": list(changes)})


async def test_a_zone_is_created_shown_configured_listed_and_deleted(http, member):
    created = await send(http, "POST", "/v1/zones", NEW)
    assert created.status == 201
    assert created.json["name"] == "example.com."
    assert (created.json["serial"], created.json["records"]) == (1, 3)
    again = await send(http, "POST", "/v1/zones", NEW)
    assert (again.status, again.json["error"]) == (409, "zone_exists")
    shown = await http.get(ZONE)
    assert shown.status == 200
    assert shown.json["settings"]["enabled"] is True
    assert member.barriers == [Consistency.CONSISTENT]
    await http.get(ZONE + "?consistency=stale")
    await http.get(ZONE + "/records?consistency=leader")
    assert member.barriers == [Consistency.CONSISTENT, Consistency.LEADER]
    configured = await send(
        http, "PATCH", ZONE, {"settings": {"consistency": "leader", "transfer_acl": ["192.0.2.0/24"]}}
    )
    assert configured.json["settings"]["consistency"] == "leader"
    assert (await http.get(ZONE + "?consistency=stale")).json == configured.json
    await send(http, "POST", "/v1/zones", {**NEW, "name": "notexample.com."})
    listed = await http.get("/v1/zones?limit=1")
    assert [zone["name"] for zone in listed.json["zones"]] == ["example.com."]
    assert listed.json["more"] is True
    rest = await http.get("/v1/zones?after=example.com")
    assert [zone["name"] for zone in rest.json["zones"]] == ["notexample.com."]
    found = await http.get("/v1/zones?for=a.b.example.com")
    assert [zone["name"] for zone in found.json["zones"]] == ["example.com."]
    deleted = await http.request("DELETE", ZONE)
    assert (deleted.status, deleted.json["changed"]) == (200, 3)
    assert (await http.get(ZONE)).status == 404
    assert (await http.get("/v1/zones/notexample.com")).status == 200
    assert (await http.request("DELETE", ZONE)).json["error"] == "no_such_zone"


async def test_keys_that_a_zone_names_and_that_do_not_exist(http, member):
    key = make_key("There.example", "hmac-sha256", b"s" * 32)
    await member.propose(SettingPut(setting_name("there.example"), encode_key(key)))
    settings = {
        "transfer_keys": ["there.example", "absent"],
        "update_keys": ["absent"],
        "notify": ["192.0.2.1#there.example", "192.0.2.2#other"],
    }
    created = await send(http, "POST", "/v1/zones", {**NEW, "settings": settings})
    assert created.json["missing_keys"] == ["absent.", "other"]
    await member.propose(SettingPut(setting_name("absent"), encode_key(key)))
    assert (await http.get(ZONE)).json["missing_keys"] == ["other"]


async def test_records_are_set_added_deleted_and_listed(http):
    await send(http, "POST", "/v1/zones", NEW)
    done = await change(
        http,
        {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1", "192.0.2.2"], "ttl": 300},
        {"op": "add", "name": "@", "type": "MX", "data": ["10 mail"]},
        {"op": "set", "name": "t.example.com.", "type": "TXT", "data": ['"one string" two']},
    )
    assert done.json == {"zone": "example.com.", "serial": 2, "changed": 4}
    listed = await http.get(ZONE + "/records")
    assert [(r["name"], r["type"], r["data"]) for r in listed.json["records"]][1:] == [
        ("example.com.", "SOA", ["ns1.example.com. hostmaster.example.com. 2 7200 900 1209600 3"]),
        ("example.com.", "MX", ["10 mail.example.com."]),
        ("ns1.example.com.", "A", ["192.0.2.53"]),
        ("t.example.com.", "TXT", ['"one string" "two"']),
        ("www.example.com.", "A", ["192.0.2.1", "192.0.2.2"]),
    ]
    assert listed.json["serial"] == 2
    one = await http.get(ZONE + "/records?name=www&type=a")
    assert one.json["records"] == [
        {"name": "www.example.com.", "type": "A", "ttl": 300, "data": ["192.0.2.1", "192.0.2.2"]}
    ]
    page = await http.get(ZONE + "/records?limit=2&after=ns1")
    assert ([r["name"] for r in page.json["records"]], page.json["more"]) == (
        ["t.example.com.", "www.example.com."],
        False,
    )
    assert (await http.get(ZONE + "/records?limit=2")).json["more"] is True
    await change(http, {"op": "delete", "name": "www", "type": "A", "data": ["192.0.2.1"]})
    await change(http, {"op": "delete", "name": "t"}, {"op": "delete", "name": "@", "type": "MX"})
    left = await http.get(ZONE + "/records")
    assert [(r["name"], r["type"]) for r in left.json["records"]] == [
        ("example.com.", "NS"),
        ("example.com.", "SOA"),
        ("ns1.example.com.", "A"),
        ("www.example.com.", "A"),
    ]
    assert (await change(http, {"op": "delete", "name": "none"})).json["changed"] == 0


A = {"op": "add", "name": "www", "type": "A", "data": ["192.0.2.1"]}


async def ttls(http: Client) -> dict[str, int]:
    """Of address records, by the first label of their name."""
    records = (await http.get(ZONE + "/records?type=A")).json["records"]
    return {record["name"].split(".")[0]: record["ttl"] for record in records}


async def test_added_records_keep_the_ttl_that_there_is(http):
    created = await send(http, "POST", "/v1/zones", {**NEW, "ttl": 0, "settings": {"default_ttl_s": 0}})
    assert created.json["settings"]["default_ttl_s"] == 0
    await change(http, {**A, "ttl": 30}, {**A, "name": "new"})
    assert await ttls(http) == {"ns1": 300, "www": 30, "new": 0}
    await change(http, {**A, "data": ["192.0.2.2"]}, {**A, "name": "ns1"})
    assert await ttls(http) == {"ns1": 300, "www": 30, "new": 0}
    await change(http, {**A, "op": "set"}, {**A, "name": "new", "ttl": 2**31 - 1})
    assert await ttls(http) == {"ns1": 300, "www": 0, "new": 2**31 - 1}


async def test_a_text_needs_no_quotes(http):
    policy = "v=DMARC1; p=none; rua=mailto:x@example.com"
    texts = {"name": "_dmarc", "type": "TXT", "data": [policy]}
    await send(http, "POST", "/v1/zones", {**NEW, "records": [{**texts, "ttl": 300}]})
    await change(http, {"op": "set", "name": "@", "type": "CAA", "data": ["0 issue ca.example; policy=ev"]})
    assert (await change(http, {"op": "set", "ttl": 300, **texts})).json["changed"] == 0
    data = {one["type"]: one["data"] for one in (await http.get(ZONE + "/records")).json["records"]}
    assert (data["TXT"], data["CAA"]) == ([f'"{policy}"'], ['0 issue "ca.example; policy=ev"'])
    assert (await change(http, {"op": "delete", **texts})).json["changed"] == 1


async def test_a_changed_soa_is_a_change(http):
    await send(http, "POST", "/v1/zones", NEW)
    soa = {"op": "set", "name": "@", "type": "SOA", "data": ["ns1 new.hostmaster 1 1h 10m 2w 60"]}
    assert (await change(http, soa)).json == {"zone": "example.com.", "serial": 2, "changed": 1}


async def test_while_the_cluster_is_at_level_1_records_are_changed_as_far_as_that_goes(http, member):
    member.level = 1
    await send(http, "POST", "/v1/zones", NEW)
    assert (await change(http, {**A, "ttl": 90})).json["changed"] == 1
    assert (await change(http, {**A, "data": ["192.0.2.2"]}, {**A, "name": "new"})).json["changed"] == 2
    assert await ttls(http) == {"ns1": 300, "www": 90, "new": 3_600}
    refused = await change(http, {**A, "ttl": 30})
    assert (refused.status, refused.json["error"]) == (503, "level_too_low")
    assert (await change(http, {"op": "delete", "name": "new"})).json["changed"] == 1
    assert {type(command) for command in member.commands[1:]} == {ZoneUpdate}
    member.level = 2
    assert (await change(http, {**A, "ttl": 30})).status == 200
    assert await ttls(http) == {"ns1": 300, "www": 30}
    assert isinstance(member.commands[-1], ZoneEdit)


@pytest.mark.parametrize(
    ("changes", "rule", "says"),
    [
        ([A, {**A, "type": "CNAME", "data": ["ns1"]}], "cname-alone", "www.example.com. is an alias"),
        ([{**A, "name": "@", "type": "CNAME", "data": ["x"]}], "cname-at-apex", "`@ IN CNAME x`"),
        ([{**A, "ttl": 2**31}], "ttl", "0 to 2147483647"),
        ([{**A, "ttl": -1}], "ttl", "not -1"),
        ([{**A, "data": ["192.0.2.256"]}], "syntax", "`www IN A 192.0.2.256`"),
        ([{**A, "type": "MX", "data": ["10 192.0.2.1"]}], "target-address", "the address 192.0.2.1"),
        ([{**A, "name": "www.example.org."}], "out-of-zone", "www.example.org."),
        ([{**A, "name": "a" * 64}], "syntax", "63 octets"),
        ([{**A, "type": "HINFO", "data": ["x " + "x" * 256]}], "syntax", "string too long"),
        ([{**A, "data": ["192.0.2.1 ; mine"]}], "syntax", "outside quotes"),
        ([{**A, "type": "NOPE"}], "syntax", "unknown record type"),
        ([{**A, "data": []}], "syntax", "data"),
        ([{**A, "ttl": 300}, {**A, "ttl": 301, "data": ["192.0.2.2"]}], "rrset-ttl", "300 or 301"),
        ([{"op": "delete", "name": "@", "type": "NS"}], "ns", "no NS"),
        ([{"op": "delete", "name": "@", "data": ["x"]}], "syntax", "name it"),
        ([{**A, "type": "TYPE1", "data": ["\\# 3 aabbcc"]}], "rdata", "too short"),
    ],
)
async def test_what_breaks_a_rule_is_422_with_the_record_and_the_rule(http, changes, rule, says):
    await send(http, "POST", "/v1/zones", NEW)
    refused = await change(http, {"op": "add", "name": "fine", "type": "A", "data": ["192.0.2.9"]}, *changes)
    assert (refused.status, refused.json["error"], refused.json["rule"]) == (422, "rule_broken", rule)
    assert says in refused.json["reason"]
    assert (await http.get(ZONE)).json["serial"] == 1


async def test_requests_that_make_no_sense_are_refused(http):
    await send(http, "POST", "/v1/zones", NEW)
    many = [{**A, "data": [f"192.0.2.{i}"]} for i in range(101)]
    assert (await change(http, *many)).status == 413
    assert (await change(http)).status == 413
    assert (await change(http, {**A, "operation": 1})).json["error"] == "bad_json"
    assert (await http.request("POST", ZONE + "/records", b"nonsense")).json["error"] == "bad_json"
    assert (await http.get(ZONE + "/records?nme=x")).json["error"] == "bad_query"
    assert (await http.get(ZONE + "/records?limit=0")).status == 400
    assert (await http.get(ZONE + "/nothing")).status == 404
    assert (await http.get("/v1/zones/a..b")).json["rule"] == "name"
    wrong = await http.request("PUT", ZONE, b"")
    assert wrong.status == 405
    assert (await http.request("POST", ZONE, b"")).headers["allow"] == "GET, PATCH, DELETE, HEAD"
    for settings in ({"nope": 1}, {"enabled": "yes"}, {"transfer_acl": ["x"]}, {"notify": ["x:y"]},
                     {"default_ttl_s": -1}, {"consistency": "best"}, {"update_keys": ["a..b"]}):  # fmt: skip
        refused = await send(http, "PATCH", ZONE, {"settings": settings})
        assert (refused.status, refused.json["error"]) == (422, "rule_broken"), settings
    no_servers = await send(http, "POST", "/v1/zones", {"name": "x.", "nameservers": []})
    assert no_servers.json["rule"] == "ns"


FILE = b"""$TTL 300
@ SOA ns1 hostmaster 40 7200 900 1209600 300
@ NS ns1
ns1 A 192.0.2.53
www 30 A 192.0.2.1 ; a short TTL: imports may
"""


async def test_a_master_file_is_imported_and_exported(http):
    done = await http.request("POST", ZONE + "/import?replace=false", FILE)
    assert (done.status, done.json) == (200, {"zone": "example.com.", "serial": 40, "changed": 4})
    exported = await http.get(ZONE + "/export")
    assert exported.headers["content-type"].startswith("text/dns")
    assert exported.body == (
        b"$ORIGIN example.com.\n"
        b"@\t300\tIN\tSOA\tns1.example.com. hostmaster.example.com. 40 7200 900 1209600 300\n"
        b"@\t300\tIN\tNS\tns1.example.com.\n"
        b"ns1\t300\tIN\tA\t192.0.2.53\n"
        b"www\t30\tIN\tA\t192.0.2.1\n"
    )
    assert (await http.request("POST", ZONE + "/import?replace=false", FILE)).status == 409
    replaced = await http.request("POST", ZONE + "/import", FILE + b"new A 192.0.2.2\n")
    assert (replaced.json["serial"], replaced.json["changed"]) == (41, 5)


@pytest.mark.parametrize(
    ("more", "line", "rule"),
    [
        (b"x A 192.0.2\n", 6, "syntax"),
        (b"\n$INCLUDE y\n", 7, "syntax"),
        (b"www CNAME ns1\n", 6, "cname-alone"),
        (b"y DNSKEY 257 3 13 AQID\n", 6, "signed"),
    ],
)
async def test_an_import_that_won_t_do_names_its_line_and_leaves_everything_as_it_was(
    http, member, more, line, rule
):
    await http.request("POST", ZONE + "/import", FILE)
    rest = b"".join(b"h%d A 192.0.2.1\n" % i for i in range(3_000))
    refused = await http.request("POST", ZONE + "/import", FILE + more + rest)
    assert (refused.status, refused.json["line"], refused.json["rule"]) == (422, line, rule)
    assert refused.json["reason"].startswith(f"line {line}: ")
    shown = await http.get(ZONE)
    assert (shown.json["serial"], shown.json["records"]) == (40, 4)
    with member.store.read() as txn:
        assert not [key for key, _ in txn.cursor(db=member.store.tables["zones"]) if key.startswith(b"s")]


@pytest.mark.parametrize("level", [1, 2])
async def test_an_import_gives_an_rrset_its_lowest_ttl(http, member, level):
    member.level = level
    done = await http.request("POST", ZONE + "/import", FILE + b"www 300 A 192.0.2.2\nns1 7 A 192.0.2.54\n")
    assert (done.status, done.json["changed"]) == (200, 6)
    assert await ttls(http) == {"ns1": 7, "www": 30}
    assert isinstance(member.commands[0], ZoneChunk if level == 2 else ZoneStage)


async def test_chunks_whose_outcome_is_unknown_are_proposed_again(http, member):
    member.unknown = 3
    rest = b"".join(b"h%d A 192.0.2.1\n" % i for i in range(2_000))
    done = await http.request("POST", ZONE + "/import", FILE + rest)
    assert (done.status, done.json["changed"]) == (200, 2_004)


async def test_a_file_whose_mail_host_is_an_address_is_imported_with_a_warning(http):
    """As BIND, Knot and NSD load it."""
    lines = ["@ 300 SOA ns1 host 1 3600 900 86400 300", "@ 300 NS ns1", "ns1 300 A 192.0.2.53"]
    lines += ["@ 300 MX 10 192.0.2.1.", "@ 300 MX 20 192.0.2.2"]
    done = await http.request("POST", ZONE + "/import", "\n".join(lines).encode())
    assert done.status == 200
    assert [(each["line"], "is the address" in each["reason"]) for each in done.json["warnings"]] == [
        (4, True),
        (5, True),
    ]
    found = (await http.get(ZONE + "/check")).json["findings"]
    assert [each["rule"] for each in found] == ["target-address"] * 2
    assert (await change(http, {"op": "delete", "name": "@", "type": "MX", "data": ["10 192.0.2.1."]})).json[
        "changed"
    ] == 1


async def test_a_delegation_with_a_dname_and_ttls_beyond_the_limit_are_read_as_bind_reads_them(
    http,
):
    lines = ["$TTL 2147483648", "@ 300 SOA ns1 host 1 3600 900 86400 300", "@ 300 NS ns1"]
    lines += ["ns1 300 A 192.0.2.53", "d 300 DNAME example.net.", "d 300 NS ns.d", "a 4294967295 A 192.0.2.1"]
    lines += ["b A 192.0.2.2", "ns.d 300 A 192.0.2.54"]
    done = await http.request("POST", ZONE + "/import", "\n".join(lines).encode())
    assert done.status == 200, done.json
    assert [(each["line"], each["reason"].split(":")[0]) for each in done.json["warnings"]] == [
        (6, "the name has both DNAME and NS"),
        (7, "its TTL is more than 2147483647 seconds, and becomes 0 (RFC 2181 §8)"),
        (8, "its TTL is more than 2147483647 seconds, and becomes 0 (RFC 2181 §8)"),
    ]
    served = await ttls(http)
    assert (served["a"], served["b"], served["ns1"]) == (0, 0, 300)
    found = (await http.get(ZONE + "/check")).json["findings"]
    assert [(each["level"], each["rule"]) for each in found] == [("warning", "dname-and-ns")]
    one = {"op": "delete", "name": "d", "type": "DNAME"}
    assert (await change(http, one)).json["changed"] == 1


async def test_an_import_cut_short_changes_nothing(http, member):
    await http.request("POST", ZONE + "/import", FILE)
    line = await Line.open(http.address)
    rest = b"".join(b"h%d A 192.0.2.1\n" % i for i in range(20_000))
    host = f"Host: {http.address[0]}:{http.address[1]}"
    head = f"POST {ZONE}/import HTTP/1.1\r\n{host}\r\nContent-Length: 9999999\r\n\r\n"
    await line.send(head.encode() + FILE + rest)
    await within(
        30, lambda: any(isinstance(command, ZoneChunk) and command.sequence for command in member.commands)
    )
    under_way = (await http.get(ZONE + "/import")).json["imports"]
    assert len(under_way) == 1
    assert under_way[0]["records"] > 500
    await line.close()
    shown = await http.get(ZONE)
    assert (shown.json["serial"], shown.json["records"]) == (40, 4)


async def test_names_of_any_octets_travel_in_the_path(http):
    made = await send(http, "POST", "/v1/zones", {**NEW, "name": "0/25.2.0.192.in-addr.arpa."})
    assert made.status == 201
    assert (await http.get("/v1/zones/0%2F25.2.0.192.in-addr.arpa")).status == 200
    odd = await change(http, A)
    assert odd.status == 404
    refused = await http.get("/v1/zones/%ff%fe..x")
    assert refused.status == 422


async def test_all_of_it_is_in_the_openapi_document(http):
    paths = (await http.get("/openapi.json")).json["paths"]
    shown = {path: set(item) & {"get", "post", "patch", "delete"} for path, item in paths.items()}
    assert {path: methods for path, methods in shown.items() if "zones" in path} == {
        "/v1/zones": {"get", "post"},
        "/v1/zones/{zone}": {"get", "patch", "delete"},
        "/v1/zones/{zone}/records": {"get", "post"},
        "/v1/zones/{zone}/import": {"get", "post"},
        "/v1/zones/{zone}/primaries": {"post", "delete"},
        "/v1/zones/{zone}/catalog": {"post"},
        "/v1/zones/{zone}/export": {"get"},
        "/v1/zones/{zone}/check": {"get"},
        "/v1/zones/{zone}/dnssec": {"get", "post", "delete"},
        "/v1/zones/{zone}/dnssec/keys": {"get", "post"},
    }


async def test_a_check_counts_all_and_tells_the_first_problems_before_warnings(http, member, monkeypatch):
    assert (await http.get(ZONE + "/check")).status == 404
    await send(http, "POST", "/v1/zones", NEW)
    fine = await http.get(ZONE + "/check")
    assert fine.json == {
        "zone": "example.com.",
        "serial": 1,
        "problems": 0,
        "warnings": 0,
        "findings": [],
        "more": 0,
    }
    await change(
        http, *({"op": "add", "name": f"a{i}", "type": "MX", "data": ["10 nobody"]} for i in range(5))
    )
    apex = b"\x07example\x03com\x00"
    stored = RecordUpdate(ChangeKind.ADD, b"\x03sub" + apex, 43, 300, bytes.fromhex("ec45080200"))
    await member.propose(ZoneUpdate(apex, (), (stored,)))  # as an earlier version let it in
    monkeypatch.setattr("aspen.limits.ZONE_CHECK_FINDINGS", 3)
    told = (await http.get(ZONE + "/check?consistency=stale")).json
    assert (told["serial"], told["problems"], told["warnings"], told["more"]) == (3, 1, 5, 3)
    assert [(each["level"], each["name"], each["rule"]) for each in told["findings"]] == [
        ("problem", "sub.example.com.", "rdata"),
        ("warning", "a0.example.com.", "no-address"),
        ("warning", "a1.example.com.", "no-address"),
    ]
    gone = {"op": "delete", "name": "sub", "type": "DS", "data": ["\\# 5 ec45080200"]}
    assert (await change(http, gone)).json["changed"] == 1
    assert (await http.get(ZONE + "/check")).json["problems"] == 0


async def test_others_have_their_turn_while_a_zone_is_checked(monkeypatch):
    rests = []

    class Counted(Pace):
        async def rest(self) -> None:
            rests.append(1)

    monkeypatch.setattr("aspen.http.zones.routes.Pace", Counted)
    monkeypatch.setattr("aspen.limits.ZONE_CHECK_NAMES", 10)
    apex = b"\x07example\x03com\x00"
    names = [(b"\x02%02d" % number + apex, 1, 60, bytes(4)) for number in range(99)]

    class Unsigned(MemoryZone):
        signatures_id = 0

    zone = Unsigned(apex, [(apex, 6, 60, apex + apex + bytes(20)), (apex, 2, 60, b"\0"), *names])
    assert (await checked(zone)).problems == 0
    assert len(rests) == 10


async def test_an_export_that_fails_on_its_way_never_looks_whole(http, monkeypatch):
    await http.request("POST", ZONE + "/import", FILE)

    def fails(*_: object) -> Iterator[str]:
        yield from ["@ 300 IN A 192.0.2.1\n"] * 1_000
        raise RuntimeError("the disk is gone")

    monkeypatch.setattr(zones, "write_master_file", fails)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError, ValueError)):
        await http.get(ZONE + "/export")
    await http.close()


async def test_changes_of_large_names_are_refused_together_and_made_one_by_one(http, monkeypatch):
    await send(http, "POST", "/v1/zones", NEW)
    texts = [{"op": "add", "name": f"n{i}", "type": "TXT", "ttl": 300, "data": ["x" * 200]} for i in range(3)]
    assert (await change(http, *texts)).status == 200
    monkeypatch.setattr("aspen.state.zone_work.ZONE_REWRITTEN_BYTES", 500)
    more = [{**each, "data": ["y"]} for each in texts]
    refused = await change(http, *more)
    assert (refused.status, refused.json["error"]) == (413, "limit")
    assert "fewer names at a time" in refused.json["reason"]
    for each in more:
        assert (await change(http, each)).status == 200


async def test_an_import_is_split_where_its_names_are_large(http, member, monkeypatch):
    monkeypatch.setattr("aspen.state.zone_work.ZONE_REWRITTEN_BYTES", 3_000)
    head = "$TTL 300\n@ SOA ns1 host 1 2 3 4 5\n@ NS ns1\nns1 A 192.0.2.1\n"
    # Name after name, and again from the first on: every chunk has records of all of them.
    texts = [f'n{name} TXT "{number} {"x" * 100}"\n' for number in range(100) for name in range(10)]
    done = await http.request("POST", ZONE + "/import", (head + "".join(texts)).encode())
    assert (done.status, done.json["changed"]) == (200, 1_003)
    stages = [command for command in member.commands if isinstance(command, ZoneChunk)]
    assert [stage.sequence for stage in stages] == list(range(len(stages)))
    assert len(stages) > 5
    found = member.zones.get(b"\x07example\x03com\x00")
    assert found is not None
    assert {len(node[16].rdatas) for _, node in found.walk() if 16 in node} == {100}


async def test_a_long_list_comes_in_pages(http):
    names = [f"z{number:03}.example." for number in range(2 * ZONE_SLICE + 1)]
    for name in names:
        await send(http, "POST", "/v1/zones", {**NEW, "name": name})
    for limit in (len(names) + 1, len(names), ZONE_SLICE + 1, ZONE_SLICE):
        page = (await http.get(f"/v1/zones?limit={limit}")).json
        assert [zone["name"] for zone in page["zones"]] == names[:limit]
        assert page["more"] is (limit < len(names))
