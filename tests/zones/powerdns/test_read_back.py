"""The PowerDNS API returns what was written, or else rejects it or logs that it has no effect."""

import time
from concurrent.futures import ThreadPoolExecutor

import dns.message
import dns.query
import dns.serial
import pytest
from structlog.testing import capture_logs

from tests.support.http.powerdns_client import api_in_thread
from tests.support.http.powerdns_requests import ALIAS, DELETE, NAME, NS, SOA, TEXT, WWW, ZONE, ZONES, rrset
from tests.support.real_node import HOST
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

CLOSED_PORT = f"{HOST}:1"


@pytest.fixture
def api(tmp_path):
    with api_in_thread(tmp_path / "node") as api:
        yield api


@pytest.fixture
def primary(tmp_path):
    with api_in_thread(tmp_path / "primary") as primary:
        yield primary


def date_serial() -> int:
    return int(time.strftime("%Y%m%d01", time.gmtime()))


def served(api, name, kind):
    host, port = api.dns_address
    response = dns.query.tcp(dns.message.make_query(name, kind), host, port=port, timeout=60)
    return [record.to_text() for answer in response.answer for record in answer]


def allow_transfers(api):
    api.set_metadata("ALLOW-AXFR-FROM", HOST)


# --- zone fields --------------------------------------------------------------------------------


def test_zone_fields_are_stored(api):
    created = {"kind": "Master", "account": "Ops", "soa_edit_api": "epoch", "api_rectify": True}
    assert api.create(**created).items() >= created.items()
    changed = {"kind": "Native", "account": "", "soa_edit": "INCEPTION-EPOCH", "api_rectify": False}
    api.ok("PUT", ZONE, changed)
    assert api.zone().items() >= (created | changed).items()


UNUSABLE_FIELDS = {
    "soa_edit": "WEEKLY",
    "account": "x" * 300,
    "catalog": "catalog.test.",
    "masters": ["192.0.2.1"],
    "master_tsig_key_ids": ["missing."],
    "slave_tsig_key_ids": ["missing."],
    "nsec3narrow": True,
    "presigned": True,
    "api_rectify": "perhaps",
    "serial": -1,
}


def ignored_fields(logs) -> set[str]:
    entries = [entry for entry in logs if entry["event"] == "input_ignored"]
    return {reason.partition(":")[0] for entry in entries for reason in entry["ignored"]}


def test_zone_is_created_without_its_unusable_fields(api):
    with capture_logs() as logs:
        zone = api.create(**UNUSABLE_FIELDS, soa_edit_api="EPOCH")
    assert ignored_fields(logs) == UNUSABLE_FIELDS.keys()
    assert zone["soa_edit_api"] == "EPOCH"
    assert [name for name in UNUSABLE_FIELDS if zone.get(name)] == ["serial"]


def test_unusable_zone_fields_change_nothing(api):
    before = api.create()
    fields = UNUSABLE_FIELDS | {"name": "other.test.", "nameservers": ["other.example.net."]}
    with capture_logs() as logs:
        api.ok("PUT", ZONE, fields)
    assert ignored_fields(logs) == fields.keys()
    api.refused("PUT", ZONE, {"account": "never", "kind": "Producer"})
    assert api.zone() == before


def test_unknown_key_cannot_replace_the_transfer_keys(api):
    before = api.create(master_tsig_key_ids=[api.add_key("transfer")["id"]])
    assert "doesn't exist" in api.refused("PUT", ZONE, {"master_tsig_key_ids": ["missing."]})
    assert api.zone() == before


def test_secondary_zone_with_an_unknown_key_is_not_transferred_unsigned(api, primary):
    zone = {"name": NAME, "kind": "Slave", "masters": [primary.dns_text], "slave_tsig_key_ids": ["missing."]}
    assert "doesn't exist" in api.refused("POST", ZONES, zone)


def test_known_transfer_keys_apply_beside_an_unknown_one(api):
    key_id = api.add_key("transfer")["id"]
    assert api.create(master_tsig_key_ids=["missing.", key_id])["master_tsig_key_ids"] == [key_id]


def test_secondary_zone_is_created_without_content(api):
    with capture_logs() as logs:
        zone = api.create(kind="Slave", masters=[CLOSED_PORT], rrsets=[WWW], dnssec=True, serial=5)
    assert ignored_fields(logs) == {"nameservers", "rrsets", "dnssec", "serial"}
    assert (zone["rrsets"], zone["dnssec"]) == ([], False)


def test_zone_can_be_sent_back_unchanged(api):
    before = api.create(kind="Master", account="ops", soa_edit_api="", rrsets=[WWW])
    api.ok("PUT", ZONE, before)
    after = api.zone()
    assert (after["kind"], after["account"]) == ("Master", "ops")
    assert api.contents("www", "A") == ["192.0.2.1"]


def test_json_has_spaces_for_shell_clients(api):
    api.create()
    for path in ZONES, ZONE:
        assert f', "name": "{NAME}", ' in api.ok("GET", path).text


# --- serials ------------------------------------------------------------------------------------


def test_default_serial_is_the_date(api):
    earliest = date_serial()
    assert earliest <= api.create()["serial"] <= date_serial()


def test_epoch_serial_is_the_time(api):
    earliest = int(time.time())
    assert earliest <= api.create(soa_edit_api="EPOCH")["serial"] <= time.time()


def test_requested_serial_is_kept(api):
    assert api.create(serial=42)["serial"] == 42


def test_policy_raises_serial_of_zone_file(api):
    earliest = date_serial()
    assert api.create(nameservers=[], zone=TEXT, soa_edit_api="DEFAULT")["serial"] >= earliest


def test_policy_never_sets_a_large_serial_back(api):
    """The file's serial is newer than the zone's (RFC 1982), and the date is newer than the file's."""
    before = date_serial() + 2**30
    api.create(serial=before, soa_edit_api="DEFAULT")
    api.ok("PUT", ZONE, {"zone": TEXT})
    assert dns.serial.Serial(api.zone()["serial"]) > before


def test_change_catches_up_with_the_date(api):
    api.create(serial=42)
    earliest = date_serial()
    api.patch(WWW)
    assert api.zone()["serial"] >= earliest


def test_repeated_change_keeps_the_serial(api):
    api.create(serial=42, rrsets=[WWW])
    api.patch(WWW)
    assert api.zone()["serial"] == 42


@pytest.mark.parametrize("policy", ["", "DEFAULT"])
def test_recreated_zone_has_newer_serial(api, policy):
    api.create(soa_edit_api=policy)
    api.patch(WWW)
    last = api.zone()["serial"]
    api.ok("DELETE", ZONE)
    assert api.create(soa_edit_api=policy)["serial"] > last


def test_placeholder_serial_gets_the_default_policy(api):
    earliest = date_serial()
    assert api.create(rrsets=[rrset("", "SOA", SOA.replace(" 7 ", " 1 "))])["serial"] >= earliest


def test_recreated_zone_outruns_its_own_soa(api):
    api.create(serial=42)
    api.ok("DELETE", ZONE)
    assert api.create(rrsets=[rrset("", "SOA", SOA)])["serial"] == 43


def test_raised_serial_is_part_of_the_change(api):
    api.create(serial=42)
    api.patch(WWW)
    api.ok("POST", f"/v1/zones/{NAME}/undo", {})
    assert api.contents("www", "A") == []


def test_raised_serial_keeps_the_new_soa(api):
    api.create(serial=42)
    earliest = date_serial()
    api.patch(rrset("", "SOA", SOA))
    serial = api.zone()["serial"]
    assert serial >= earliest
    assert api.contents("", "SOA") == [SOA.replace(" 7 ", f" {serial} ")]


# --- records ------------------------------------------------------------------------------------

SPELLINGS = [
    ("TXT", '"v=DKIM1; p=' + "k" * 400 + '"'),
    ("TXT", r'"a\; b"'),
    ("TXT", '"grüße"'),
    ("AAAA", "2001:DB8:0::1"),
    ("CERT", "1 0 8 AAAA"),
    ("SSHFP", "4 2 " + "AB" * 32),
    ("HTTPS", '1 . alpn="h2"'),
    ("RP", "a@b.example.com. ."),
]


def test_record_text_is_kept(api):
    api.create(rrsets=[rrset(f"post{index}", *each) for index, each in enumerate(SPELLINGS)])
    api.patch(*(rrset(f"patch{index}", *each) for index, each in enumerate(SPELLINGS)))
    for index, (kind, text) in enumerate(SPELLINGS):
        assert api.contents(f"post{index}", kind) == [text]
        assert api.contents(f"patch{index}", kind) == [text]


def test_changes_that_would_not_read_back_are_refused(api):
    before = api.create(rrsets=[WWW])
    for change in (
        WWW | {"records": None, "ttl": 60, "comments": [{"content": "a new TTL"}]},
        WWW | {"records": [{"content": "192.0.2.1"}, {"content": "192.0.2.1", "disabled": True}]},
    ):
        api.patch(change, status=422)
    assert api.zone() == before


def test_unusable_parts_of_rrsets_are_logged(api):
    api.create(rrsets=[WWW])
    with capture_logs() as logs:
        api.patch(
            WWW | {"records": None, "ttl": 60},
            rrset("ptr", "A") | {"records": [{"content": "192.0.2.2", "set-ptr": True}]},
            rrset("twice", "AAAA", "2001:db8::1", "2001:DB8::1"),
        )
        api.patch(WWW | {"records": None, "ttl": 60, "comments": []})
    assert ignored_fields(logs) == {"rrsets", "set-ptr", "records", "ttl"}
    assert api.rrset("www", "A") == WWW | {"comments": []}
    assert api.contents("ptr", "A") == ["192.0.2.2"]
    assert api.contents("twice", "AAAA") == ["2001:db8::1"]


def test_names_and_soa_records_may_be_spelled_differently(api):
    api.create()
    api.patch(rrset("\\042", "A", "192.0.2.1"), rrset("", "SOA", SOA, f"{NS} admin.{NAME} 0 2h 600 86400 60"))
    assert api.contents("*", "A") == ["192.0.2.1"]
    assert api.contents("", "SOA")[0].endswith(" 7200 600 86400 60")


def test_key_is_created_despite_other_bits_and_flags(api):
    api.create()
    with capture_logs() as logs:
        key = api.ok("POST", f"{ZONE}/cryptokeys", {"keytype": "ksk", "bits": 2048, "flags": 256})
    assert ignored_fields(logs) == {"bits", "flags"}
    assert key.json().items() >= {"bits": 256, "flags": 257}.items()


def test_disabled_record_is_listed_but_not_served(api):
    records = [{"content": "192.0.2.1", "disabled": False}, {"content": "192.0.2.2", "disabled": True}]
    api.create(rrsets=[WWW | {"records": records}])
    assert api.rrset("www", "A")["records"] == records
    assert served(api, f"www.{NAME}", "A") == ["192.0.2.1"]


def test_comments_outlast_a_change_of_records(api):
    comments = [{"account": "ops", "content": "the web server", "modified_at": 1_700_000_000}]
    api.create(rrsets=[WWW | {"comments": comments}])
    api.patch(rrset("www", "A", "192.0.2.2"))
    assert api.rrset("www", "A")["comments"] == comments


def test_delete_before_replace_removes_comments(api):
    api.create(rrsets=[WWW | {"comments": [{"content": "old"}]}])
    api.patch(WWW | DELETE, WWW)
    assert api.rrset("www", "A") == WWW | {"comments": []}


def test_delete_after_replace_wins(api):
    api.create()
    api.patch(WWW, WWW | DELETE)
    assert api.contents("www", "A") == []


def test_comment_gets_a_time_but_no_new_serial(api):
    serial = api.create(serial=42, rrsets=[WWW])["serial"]
    earliest = int(time.time())
    api.patch(WWW | {"records": None, "comments": [{"content": "new"}]})
    assert api.rrset("www", "A")["comments"][0]["modified_at"] >= earliest
    assert api.zone()["serial"] == serial


@pytest.mark.parametrize(("kind", "content"), [("NS", NS), ("SOA", SOA)])
def test_deleted_apex_rrset_is_hidden_until_written(api, kind, content):
    api.create()
    api.patch(rrset("", kind) | DELETE)
    api.patch(WWW)
    assert api.contents("", kind) == []
    assert served(api, NAME, kind)
    api.patch(rrset("", kind, content))
    assert api.contents("", kind)


def test_apex_rrsets_can_be_written_concurrently(api):
    api.create()
    api.patch(rrset("", "NS") | DELETE, rrset("", "SOA") | DELETE)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(api.patch, [rrset("", "NS", NS), rrset("", "SOA", SOA)]))
    assert {each["type"] for each in api.zone()["rrsets"]} == {"NS", "SOA"}


def test_corrections_of_a_zone_file_are_logged(api):
    lines = "outside.example. 60 A 192.0.2.1\nnew 60 A 192.0.2.1\nnew 90 A 192.0.2.2"
    with capture_logs() as logs:
        api.ok("POST", ZONES, {"name": NAME, "kind": "Native", "zone": TEXT + lines})
    assert sorted(api.contents("new", "A")) == ["192.0.2.1", "192.0.2.2"]
    [reasons] = [" ".join(entry["ignored"]) for entry in logs if entry["event"] == "input_ignored"]
    assert "outside" in reasons
    assert "TTL" in reasons


def test_deleted_soa_stays_hidden_after_signing(api):
    api.create()
    api.patch(rrset("", "SOA") | DELETE)
    api.ok("PUT", ZONE, {"dnssec": True})
    assert api.contents("", "SOA") == []


def test_deleted_ns_falls_back_to_defaults(api):
    api.create()
    api.ok("PUT", "/v1/zone-defaults", {"nameservers": ["default.example.net"]})
    api.patch(rrset("", "NS") | DELETE)
    assert served(api, NAME, "NS") == ["default.example.net."]


def test_alias_replaces_addresses(api):
    api.create(rrsets=[WWW, rrset("app", "AAAA", "2001:db8::1")])
    api.patch(rrset("app", "ALIAS", f"www.{NAME}"))
    assert api.contents("app", "ALIAS") == [f"www.{NAME}"]
    assert api.contents("app", "AAAA") == []


def test_cname_replaces_an_alias(api):
    cname = rrset("app", "CNAME", NS)
    api.create(rrsets=[WWW, rrset("app", "ALIAS", f"www.{NAME}")])
    api.patch(cname)
    assert api.contents("app", "ALIAS") == []
    assert served(api, cname["name"], "CNAME") == [NS]


def test_alias_and_cname_in_one_request_are_refused(api):
    before = api.create()
    api.patch(ALIAS, rrset("app", "CNAME", NS), status=422)
    assert api.zone() == before


# --- secondary zones and DNSSEC -----------------------------------------------------------------


def test_secondary_zone_drops_its_alias(api, primary):
    primary.create(rrsets=[rrset("app", "A", "192.0.2.99")])
    allow_transfers(primary)
    api.create(rrsets=[ALIAS])
    api.ok("PUT", ZONE, {"kind": "Slave", "masters": [primary.dns_text]})
    assert api.contents("app", "ALIAS") == []
    assert api.contents("app", "A") == ["192.0.2.99"]


def test_secondary_zone_is_not_served_before_its_transfer(api):
    zone = api.create(kind="Slave", nameservers=[], masters=[CLOSED_PORT], account="ops")
    assert zone.items() >= {"masters": [CLOSED_PORT], "account": "ops", "serial": 0, "rrsets": []}.items()
    assert served(api, NAME, "SOA") == []
    assert api.ok("GET", f"{ZONE}/export").text == ""


def test_secondary_zone_keeps_its_last_masters(api):
    api.create(kind="Slave", nameservers=[], masters=[CLOSED_PORT])
    api.ok("PUT", ZONE, {"masters": []})
    assert api.zone()["masters"] == [CLOSED_PORT]


def test_secondary_zone_is_not_promoted_before_its_transfer(api):
    api.create(kind="Slave", nameservers=[], masters=[CLOSED_PORT])
    assert "transferred" in api.refused("PUT", ZONE, {"kind": "Native"})


@pytest.mark.parametrize("serial", [0, 4_000_000_000])
def test_first_transfer_accepts_any_serial(api, primary, serial):
    primary.ok("POST", f"/v1/zones/{NAME}/import", data=TEXT.replace(" 7 ", f" {serial} "))
    allow_transfers(primary)
    api.create(kind="Slave", nameservers=[], masters=[CLOSED_PORT])
    api.ok("PUT", ZONE, {"masters": [primary.dns_text]})
    wait_until(lambda: served(api, NAME, "NS") == [NS], "the zone is transferred", 60)
    assert api.zone()["serial"] == serial


def test_axfr_retrieve_uses_the_zones_key(api, primary):
    key = primary.add_key("transfer")
    api.add_key("transfer", key["key"])
    fields = {"masters": [primary.dns_text], "slave_tsig_key_ids": [key["id"]]}
    assert api.create(kind="Slave", nameservers=[], **fields).items() >= fields.items()
    primary.create(rrsets=[WWW], master_tsig_key_ids=[key["id"]])
    api.ok("PUT", f"{ZONE}/axfr-retrieve")
    assert api.contents("www", "A") == ["192.0.2.1"]


def test_dnssec_reads_as_off_while_the_ds_is_withdrawn(api):
    api.create(dnssec=True)
    api.ok("PUT", ZONE, {"dnssec": False})
    assert api.zone()["dnssec"] is False
    assert api.ok("GET", f"{ZONE}/cryptokeys").json() == []
    assert served(api, NAME, "DNSKEY")


def test_swagger_names_powerdns_operations(api):
    paths = api.ok("GET", "/api/docs").json()["paths"]
    operation = paths["/servers/{server_id}/zones/{zone_id}/metadata/{metadata_kind}"]["put"]
    assert operation["operationId"] == "modifyMetadata"
    assert [each["name"] for each in operation["parameters"]] == [
        "server_id",
        "zone_id",
        "metadata_kind",
        "metadata",
    ]
