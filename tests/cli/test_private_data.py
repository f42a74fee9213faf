"""A command and its dry run warn if they would break a view, and keep private data private."""

import json
import shlex
from pathlib import Path

import pytest
import requests
from structlog.testing import capture_logs

from aspen.node.api.zones import RecordChange, ZoneClient
from tests.support.cli.runner import aspen
from tests.support.real_node import node_in_thread, set_limit, url_of

pytestmark = pytest.mark.thorough

VARIANT = "example.com..internal"
NS = "--ns ns.example.net."
SOA = "@ 300 SOA ns.example.net. hostmaster 1 7200 900 1209600 300\n@ 3600 NS ns.example.net.\n"


def sh(line: str, code: int = 0, says: str = "") -> str:
    return aspen(*shlex.split(line), code=code, says=says).stdout


def document(line: str) -> dict:
    return json.loads(sh(f"{line} --json"))


def warnings(line: str) -> str:
    lines = aspen(*shlex.split(line)).stderr.splitlines()
    return "\n".join(line for line in lines if "warning" in line)


def assert_warns_once(line: str, text: str) -> None:
    for option in ("--dry-run", ""):
        printed = warnings(f"{line} {option}")
        assert printed.count(text) == 1, (option, printed)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with capture_logs(), node_in_thread(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture(autouse=True)
def split_zone(running, monkeypatch):
    """Create a zone whose variant overrides `www`, and afterwards remove all zones, views and keys."""
    monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
    set_limit(monkeypatch, "NOTIFY_TRIES", 0)  # The secondaries don't exist.
    sh(f"zone create example.com {NS} --record 'www A 192.0.2.1' --record 'mail A 192.0.2.25'")
    sh("view set internal --network 10.0.0.0/8")
    sh(f"record set www.{VARIANT} A 10.0.0.5")
    yield
    for group, field, verb in (
        ("zone", "zones", "delete"),
        ("view", "views", "delete"),
        ("zone key", "keys", "remove"),
    ):
        for item in document(f"{group} list")[field]:
            sh(f"{group} {verb} {item['name']}")


# --- changes that break a view ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("in_variant", "command", "text"),
    [
        ("shop TXT web", "record set shop.example.com CNAME www", "hide the zone's CNAME"),
        ("", "record set www.example.com AAAA 2001:db8::1", "AAAA still comes from the zone"),
        ("", "record set www.example.com HTTPS '1 . ipv4hint=192.0.2.1'", "address hints"),
        ("", "record set example.com HTTPS '1 www.example.com. ipv4hint=192.0.2.1'", "address hints"),
        ("pc.lab A 10.0.0.9", f"zone create lab.example.com {NS}", "answers for this name"),
        ("pc.lab A 10.0.0.9", "zone copy example.com lab.example.com", "answers for this name"),
        ("pc.lab TXT pc", "record set lab.example.com NS ns.example.net.", "below the delegation"),
        ("pc.lab A 10.0.0.9", "record set lab.example.com DNAME example.net.", "hides the name"),
        ("lab MX '10 mail'", "record delete mail.example.com", "has no A or AAAA"),
        ("", "zone import example.com new.zone --replace", "AAAA still comes from the zone"),
        ("", "record paste example.com new.zone", "AAAA still comes from the zone"),
    ],
)
def test_change_to_the_zone_reports_what_it_breaks_in_a_view(in_variant, command, text):
    Path("new.zone").write_text(SOA + "www 60 AAAA 2001:db8::1\n")
    if in_variant:
        sh(f"record set --zone {VARIANT} {in_variant}")
    assert_warns_once(command, text)
    assert text in sh("zone check example.com")
    assert warnings("record set www.example.com TXT unrelated") == ""


def test_undo_reports_what_it_breaks_in_a_view():
    sh("record set www.example.com AAAA 2001:db8::1")
    assert warnings("record delete www.example.com AAAA") == ""
    assert_warns_once("zone undo example.com --yes", f"in {VARIANT}: A differs")


def test_hiding_a_name_reports_the_inherited_records_that_need_it():
    sh("record set example.com MX '10 mail'")
    assert_warns_once(f"record delete mail.{VARIANT}", "has no A or AAAA")


def test_review_says_if_it_is_incomplete(monkeypatch):
    set_limit(monkeypatch, "REVIEW_STEPS", 1)
    assert_warns_once("record set www.example.com TXT text", "run `aspen zone check`")
    sh(f"zone delete {VARIANT}")
    assert warnings("record set www.example.com TXT other") == ""  # Without variants, there is no review.


# --- settings and views -------------------------------------------------------------------------


@pytest.mark.parametrize("rule", ["--update-key {}", "--update-acl 10.0.0.0/8#{}", "--update-self {}"])
def test_update_key_leaves_its_view_only_after_the_zone_has_dropped_it(rule):
    old, new = "old.example.com", "new.example.com"
    sh(f"zone key add {old}")
    sh(f"zone key add {new}")
    sh(f"view set internal --key {old}")
    sh(f"zone configure example.com {rule.format(old)}")
    sh(f"view set internal --key {new}", code=1, says="would leave its view")
    sh(f"zone configure example.com {rule.format(new)}")
    sh(f"view set internal --key {new}")
    sh("zone check example.com", says="0 warnings")


@pytest.mark.parametrize("rule", ["--transfer-acl", "--update-acl", "--notify"])
def test_rule_of_a_private_zone_must_select_its_view(rule):
    assert_warns_once(
        f"zone create office.lan {NS} --view internal {rule} 127.0.0.53", "none of the zone's views"
    )
    assert "unsigned SOA queries" in warnings("view set internal --secondary 127.0.0.53")
    sh("view set internal --network 127.0.0.53")
    sh("zone check office.lan", says="0 warnings")


def test_variant_that_nobody_sees_is_reported():
    sh("view set lab --network 192.168.0.0/16")
    assert "view internal may see" in warnings("zone configure example.com --query-acl 192.0.2.0/24")
    assert_warns_once("record set pc.example.com..lab A 192.168.0.1", "view lab may see")


def test_zone_that_the_catalog_withholds_is_reported():
    sh(f"zone create office.lan {NS} --view internal")
    assert "office.lan. is private" in warnings("zone catalog catalog.example --transfer-acl 192.0.2.53")
    assert_warns_once(f"zone create acl.lan {NS} --query-acl 10.0.0.0/8", "the catalog withholds it")
    sh("zone configure acl.lan --query-acl 10.0.0.0/8 --query-acl 192.0.2.53")
    sh("zone check acl.lan", says="0 warnings")

    for_view = "in --key or --secondary of `aspen view set internal`"
    for_acl = "in --query-acl of `aspen zone configure both.lan.`"
    create = f"zone create both.lan {NS} --query-acl 10.0.0.0/8"
    assert f"include it {for_acl}" in warnings(f"{create} --dry-run")
    assert f"include it {for_view} and {for_acl}" in warnings(f"{create} --view internal")
    sh("view set internal --secondary 192.0.2.53")
    assert "withholds" not in sh("zone check office.lan")
    assert "withholds" in sh("zone check both.lan")
    sh("zone configure both.lan. --query-acl 10.0.0.0/8 --query-acl 192.0.2.53")
    assert "withholds" not in sh("zone check both.lan")


def test_python_api_returns_the_findings(running):
    zones = ZoneClient(running.node)
    result = running.run(zones.change("example.com", [RecordChange("add", "www", "AAAA", ("2001:db8::1",))]))
    assert [(finding.zone, finding.rule) for finding in result.warnings] == [(VARIANT, "inherited-address")]
    _, findings = running.run(zones.configure_with_warnings("example.com", query_acl=["192.0.2.0/24"]))
    assert [finding.rule for finding in findings] == ["unseen-variant"]


def test_findings_are_limited_to_what_the_caller_may_read():
    public = document("token create public --write zone-only:example.com --write zone:own.test")["token"]
    assert warnings(f"zone copy example.com own.test --token {public}") == ""
    for option in ("--dry-run", ""):
        assert warnings(f"record set www.example.com AAAA 2001:db8::1 --token {public} {option}") == ""
    sh("zone configure example.com --update-acl 10.1.0.0/16")
    assert sh(f"zone check example.com --token {public}", says="0 problems, 0 warnings\n") == ""
    sh(f"record set pc.lab.{VARIANT} A 10.0.0.9")
    Path("new.zone").write_text(SOA)
    child = document("token create child --write zone:lab.example.com")["token"]
    assert warnings(f"zone import lab.example.com new.zone --view internal --token {child}") == ""
    parent = document("token create parent --read zone:example.com")["token"]
    assert "below-child-zone" not in sh(f"zone check example.com --token {parent}")
    assert "below-child-zone" in sh("zone check example.com")


# --- copies of private data ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "command", ["record set gw.office.lan A 192.0.2.44", "record paste office.lan gw.txt"]
)
def test_ptr_of_a_private_name_needs_publish(command):
    Path("gw.txt").write_text("gw A 192.0.2.44\n")
    sh(f"zone create office.lan {NS} --view internal")
    sh(f"zone create 192.0.2.0/24 {NS}")
    for option in ("--dry-run", ""):
        sh(f"{command} --ptr {option}", code=1, says="--publish")
    sh("record get gw.office.lan", code=3)
    assert "PTR gw.office.lan." in sh(f"{command} --ptr --publish")
    sh("record replace-address 192.0.2.44 192.0.2.45 --ptr --yes", code=1, says="--publish")
    sh("record get 192.0.2.45 PTR", code=3)
    assert "PTR gw.office.lan." in sh("record replace-address 192.0.2.44 192.0.2.45 --ptr --publish --yes")


def test_ptr_goes_into_the_reverse_zone_that_the_audience_sees():
    sh(f"zone create office.lan {NS} --view internal")
    sh(f"zone create 192.0.0.0/16 {NS}")
    sh(f"zone create 192.0.2.0/24 {NS} --view internal")
    for name, zone in (("office.lan", "2.0.192.in-addr.arpa."), ("example.com", "0.192.in-addr.arpa.")):
        (offer,) = document(f"record set gw.{name} A 192.0.2.44 --ptr")["ptr"]
        assert (offer["zone"], offer["status"]) == (zone, "done")


def test_copy_stays_private():
    sh("view set lab --network 192.168.0.0/16")
    sh("zone configure example.com --view internal --view lab")
    sh("zone copy example.com both.test")
    sh(f"zone copy {VARIANT} one.test")
    assert document("zone show both.test")["settings"]["views"] == ["internal", "lab"]
    assert document("zone show one.test")["settings"]["views"] == ["internal"]


def test_private_export_stays_private():
    sh("view set lab --network 192.168.0.0/16")
    sh(f"zone export {VARIANT} variant.zone")
    for command in ("zone import", "record paste"):
        sh(f"{command} example.com..lab variant.zone", code=1, says="exported from a variant")
    sh("zone configure example.com --view internal")
    sh("zone export example.com private.zone")
    sh("zone import example.com private.zone")
    sh("zone delete example.com")
    for options in ("", "--dry-run", "--view internal --view lab"):
        sh(f"zone import example.com private.zone {options}", code=1, says="--publish")
    sh("zone import example.com private.zone --publish")
    sh("record paste example.com private.zone", code=1, says="--publish")
    sh("record paste example.com private.zone --publish")


# --- results and the audit log ------------------------------------------------------------------


def summaries(options: str) -> list[str]:
    return [entry["summary"] for entry in document(f"audit {options}")["entries"]]


@pytest.mark.parametrize("is_signed", [False, True])
def test_variants_are_counted_when_their_zone_is_deleted_or_restored(is_signed):
    if is_signed:
        sh(f"zone create com {NS}")
        sh("zone secure com")
        sh("zone secure example.com")
    sh(f"record delete mail.{VARIANT}")
    for command, action, count in (
        ("zone delete example.com", "deleted", "6 to remove"),
        ("zone undo example.com --yes", "restored", "6 to add"),
        ("zone undo example.com --yes", "deleted", "6 to remove"),
    ):
        preview = sh(f"{command} --dry-run")
        assert "A 10.0.0.5 ; in the variant internal" in preview
        assert count in preview
        assert "6 records (2 in the variant internal)" in sh(command)
        assert summaries(f"--zone {VARIANT} --limit 1") == [f"variant {action} with its zone (2 records)"]
        (summary,) = summaries("--kind zone --zone example.com --limit 1")
        assert summary.startswith(f"zone {action} (6 records, 2 in the variant internal)")


@pytest.mark.parametrize("is_signed", [False, True])
def test_audit_log_explains_an_undo(is_signed):
    if is_signed:
        sh("zone secure example.com")
    sh("record delete mail.example.com")
    number = document("zone undo example.com --yes")["undone"]["number"]
    assert summaries("--kind records --limit 2") == [
        f"records changed to undo change {number}",
        "records changed",
    ]
    sh(f"zone delete {VARIANT}")
    sh(f"zone undo {VARIANT} --yes")
    assert summaries("--source http --limit 1") == ["variant restored (1 record) to undo change 2"]


def test_audit_log_names_the_source_of_a_copy_to_its_readers():
    sh(f"zone copy {VARIANT} copy.test --publish")
    assert summaries("--limit 1") == [f"zone created (4 records) as a copy of {VARIANT}"]
    token = document("token create copy --read zone:copy.test")["token"]
    assert summaries(f"--token {token}") == ["zone created (4 records) as a copy of another zone"]


def test_audit_log_says_who_has_drained_an_instance(running):
    instance = {"addresses": ["192.0.2.1"], "port": 80}
    url = f"{url_of(running.node)}/v1/services/web/one?ttl_ms=600000"
    requests.put(url, json=instance, timeout=60).raise_for_status()
    token = document("token create operator --write keys:")["token"]
    for verb in ("drain", "undrain"):
        sh(f"service {verb} web one --token {token}")
        (entry,) = document("audit --limit 1")["entries"]
        assert (entry["by"], entry["summary"]) == ("token operator", f"service instance web/one {verb}ed")


def test_replace_address_tells_the_writer_of_a_variant_what_it_inherits():
    token = document(f"token create inside --write zone:{VARIANT}")["token"]
    sh(f"record set smtp.{VARIANT} A 192.0.2.25")
    report = json.loads(
        sh(f"record replace-address 192.0.2.25 192.0.2.26 --yes --json --token {token}", code=1)
    )
    assert not report["complete"]
    assert [(each["name"], each["inherited"]) for each in report["mentions"]] == [("mail.example.com.", True)]


# --- together with other features ---------------------------------------------------------------


def test_powerdns_api_does_not_move_a_network_to_a_view_that_negates_it(running):
    sh("view set internal --network 10.0.0.0/8 --network '!10.9.0.0/16'")
    sh("view set guest --network 10.9.0.0/16")
    before = document("view list")
    url = f"{url_of(running.node)}/api/v1/servers/localhost/networks/10.9.0.0/16"
    response = requests.put(url, json={"view": "internal"}, timeout=60)
    assert response.status_code == 422
    assert "excludes 10.9.0.0/16" in response.text
    assert document("view list") == before


@pytest.mark.parametrize(
    ("network", "zone"), [("10.5.0.0/16", "mail.example.com"), ("192.168.0.0/16", "example.com")]
)
def test_name_in_a_view_belongs_to_the_zone_that_the_view_sees(running, network, zone):
    sh(f"zone create mail.example.com {NS} --view internal")
    sh(f"view set other --network {network}")
    url = url_of(running.node)

    sh("record set mail.example.com..other TXT typed")
    token = document(f"token create {zone.replace('.', '-')} --write 'zone:*'")["token"]
    update = {"hostname": "mail.example.com..other", "myip": "192.0.2.77"}
    requests.get(f"{url}/nic/update", params=update, auth=("router", token), timeout=60).raise_for_status()
    exported = sh(f"zone export {zone}..other")
    assert "typed" in exported
    assert "192.0.2.77" in exported

    listed = requests.get(f"{url}/api/v1/servers/localhost..other/zones", timeout=60).json()
    assert {each["name"] for each in listed} == {"example.com.", f"{zone}."}


def test_search_for_reverse_zones_does_not_reveal_a_private_one(running):
    sh(f"zone create 10.in-addr.arpa {NS}")
    sh(f"zone create 1.10.in-addr.arpa {NS} --view internal")
    token = document("token create public-reverse --read zone-only:10.in-addr.arpa")["token"]
    url = f"{url_of(running.node)}/v1/reverse-zones?network=10.1.2.0/24"
    found = requests.get(url, headers={"Authorization": f"Bearer {token}"}, timeout=60).json()
    assert [zone["name"] for zone in found["zones"]] == ["10.in-addr.arpa."]
    assert not found["missing"]


def test_restoring_a_zone_warns_if_its_view_is_gone():
    sh("view set lab --network 192.168.7.0/24")
    sh(f"zone create lab.test {NS} --view lab")
    sh("zone delete lab.test")
    sh("view delete lab")
    assert "view lab no longer exists" in warnings("zone undo lab.test --yes")
    assert "missing-view" in sh("zone check lab.test")
