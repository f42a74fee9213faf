"""Tests `aspen view`, and the other commands on variants, against a real node."""

import json
import shlex
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.support.cli.documented import blocks_for
from tests.support.cli.guides import follow_guide
from tests.support.cli.runner import aspen, on_terminal
from tests.support.real_node import node_in_thread, set_limit, url_of

VARIANT = "example.com..internal"
SOA = "@ 300 SOA ns1 hostmaster 1 7200 900 1209600 300\n@ 3600 NS ns1\n"


def sh(line: str, code: int = 0, says: str = "") -> str:
    return aspen(*shlex.split(line), code=code, says=says).stdout


def differences(variant: str = VARIANT) -> dict[str, str]:
    rrsets = json.loads(sh(f"zone diff {variant} --json"))["records"]
    return {f"{rrset['name'].partition('.')[0]} {rrset['type']}": rrset["state"] for rrset in rrsets}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with capture_logs(), node_in_thread(tmp_path_factory.mktemp("node")) as running:
        yield running.node


@pytest.fixture
def empty_node(shared_node, monkeypatch):
    """Make the commands use the shared node, and remove the zones, views and keys that a test leaves."""
    monkeypatch.setenv("ASPEN_ADDR", url_of(shared_node))
    set_limit(monkeypatch, "NOTIFY_TRIES", 0)  # The secondaries in the guide don't exist.
    yield
    for group, field, verb in (
        ("zone", "zones", "delete"),
        ("view", "views", "delete"),
        ("zone key", "keys", "remove"),
    ):
        for item in json.loads(sh(f"{group} list --json"))[field]:
            sh(f"{group} {verb} {item['name']}")


@pytest.fixture
def variant(empty_node):
    """Create a zone whose variant overrides the IPv4 address of `www`."""
    records = "$TTL 3600\nns1 A 192.0.2.53\nwww A 192.0.2.1\nwww AAAA 2001:db8::1\nold A 192.0.2.9\n"
    Path("public.zone").write_text(SOA + records)
    sh("zone import example.com public.zone --replace")
    sh("view set internal --network 10.0.0.0/8")
    sh("record set www.example.com..internal A 10.0.0.5")


def test_guide_commands_succeed(request, empty_node):
    ((page, scripts),) = blocks_for(request).items()
    follow_guide(page, scripts)


def test_forwarding_guide_commands_succeed(request, empty_node):
    (blocks,) = blocks_for(request).values()
    for line in "".join(blocks).splitlines():
        sh(line.removeprefix("aspen ").partition("#")[0])
    reverse = "20.10.in-addr.arpa."
    sh(f"forward set {reverse} --to 10.0.0.11:54 --view office", says="forward_for lists no clients")
    assert f"{reverse}\toffice\t10.0.0.11:54" in sh("forward list")
    sh(f"forward delete {reverse}", 1, "has rules for all clients and the view office")
    assert "for all clients" in sh(f"forward delete {reverse} --view ''")
    assert "for the view office" in sh(f"forward delete {reverse}")
    sh(f"forward delete {reverse}", 3)


def test_network_gets_a_forwarding_rule_for_each_reverse_zone(empty_node, monkeypatch):
    sh("view set branch")
    for _ in range(2):
        assert len(sh("forward set 10.32.0.0/20 --to 127.0.0.10 --idempotency-key net").splitlines()) == 16
    assert "15.32.10.in-addr.arpa.\t" in sh("forward list")
    monkeypatch.setattr("aspen.base.limits.FORWARD_RULE_COUNT", 17)
    sh("forward set 10.33.0.0/23 --to 127.0.0.10", 2, "needs 2 more rules")
    assert "33.10.in-addr" not in sh("forward list")

    sh("forward set 10.32.9.0/24 --to 127.0.0.10 --view branch")
    sh("forward delete 10.32.0.0/20", 1, "rules for different clients")
    assert len(sh("forward delete 10.32.0.0/20 --view branch").splitlines()) == 1
    assert len(sh("forward delete 10.32.0.0/20").splitlines()) == 16
    sh("forward delete 10.32.0.0/20", 3)


def test_private_zone_guide_commands_succeed(request, empty_node):
    ((page, scripts),) = blocks_for(request).items()
    follow_guide(page, scripts)
    assert "10.20.0.80" in sh("dig shop.example.net --as 10.0.0.7")
    assert "only in internal and lab" in sh("zone list")
    assert "private zones\toffice.lan." in sh("view show lab")
    sh("view delete lab", code=1, says="first delete office.lan. or change its views")
    assert "views" not in sh("zone configure office.lan --view '' --publish")
    assert "10.20.0.9" in sh("dig payroll.office.lan --as 10.9.0.7")


def test_view_warns_about_proxies_inside(request, tmp_path, monkeypatch):
    settings = {"proxy_from": ["10.0.0.10"], "trusted_proxies": ["10.0.0.11"]}
    settings["dns"] = {"subnet_from": ["10.0.0.53", "192.0.2.53"]}
    ((documented,),) = blocks_for(request).values()
    with capture_logs(), node_in_thread(tmp_path, **settings) as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        assert not aspen(*shlex.split(documented)[1:]).stderr
        for address in ("10.0.0.10", "10.0.0.11", "10.0.0.53"):
            sh("view set internal --network 10.0.0.0/8", says=f"add !{address} to")
    with capture_logs() as events, node_in_thread(tmp_path, **settings):
        assert any("addresses in dns_server.subnet_from" in event.get("says", "") for event in events)


def test_grant_warns_about_a_group_that_cannot_match(empty_node):
    sh("grant set group:CN=dns,DC=example --read zone-only:example.com", says="can never match")
    assert "zone-only:example.com" in sh("grant list", says="can never match")
    sh("grant revoke group:CN=dns,DC=example")


def test_import_into_a_view_keeps_the_other_settings(variant):
    sh("zone configure example.com --default-ttl 77")
    sh("zone import example.com public.zone --view nowhere", code=1, says="there is no view nowhere")
    sh("zone import example.com public.zone --view Internal")
    sh("zone import example.com public.zone")
    settings = json.loads(sh("zone show example.com --json"))["settings"]
    assert (settings["views"], settings["default_ttl_s"]) == (["internal"], 77)


def test_view_set_keeps_the_lists_that_are_not_given(variant):
    sh("zone key add inside")
    assert sh("view set internal --key inside") == "view internal: 10.0.0.0/8, key inside\n"
    assert sh("view set internal --network ''") == "view internal: key inside\n"


def test_listings_name_the_variants(variant):
    assert "internal\t10.0.0.0/8\t–\t–\t1" in sh("view list")
    assert f"variants\t{VARIANT}" in sh("view show internal")
    assert "variant internal" in sh("zone list")
    assert "variants\tinternal" in sh("zone show example.com")
    assert "www.example.com. 3600 IN A 10.0.0.5" in sh(f"zone show {VARIANT}")


def test_set_warns_once_about_the_inherited_family(variant):
    result = aspen("record", "set", "www.example.com..internal", "A", "10.0.0.6")
    assert result.stdout.startswith(f"{VARIANT}: ")
    assert result.stderr.count("AAAA still comes from the zone") == 1


def test_delete_hides_until_reset(variant):
    assert "old.example.com. is absent" in sh("record delete old.example.com..internal")
    assert "old.example.com.\tA\thidden\t192.0.2.9" in sh(f"zone diff {VARIANT}")
    sh("record get old.example.com..internal", 3, "the view hides them")
    assert "follows the zone again" in sh("record reset old.example.com..internal")
    assert differences() == {"www A": "overridden"}


@pytest.mark.parametrize(
    "target", ["wiki.example.com..INTERNAL.", "wiki..internal --zone example.com", f"wiki --zone {VARIANT}"]
)
def test_view_may_follow_the_name_or_the_zone(variant, target):
    sh(f"record set {target} CNAME www")
    assert sh("record get wiki.example.com..internal").endswith("CNAME www.example.com.\n")
    sh("record get wiki.example.com", 3)


def test_view_may_follow_an_address_or_a_network(variant):
    sh("zone create 10.0.0.0/8 --ns ns1.example.com")
    sh("record set 10.0.0.5..internal PTR www.example.com")
    assert differences("10.0.0.0/8..internal") == {"5 PTR": "added"}


def test_commented_alias_is_listed_once(variant):
    sh("record set app.example.com..internal ALIAS www --comment intranet")
    assert differences()["app ALIAS"] == "added"


def test_import_says_how_it_read_the_file(variant):
    Path("a.zone").write_text("www 300 A 10.0.0.6\n")
    assert "only differences" in sh(f"zone import {VARIANT} a.zone")
    assert differences() == {"www A": "overridden"}
    Path("a.zone").write_text(SOA + "ns1 3600 A 192.0.2.53\nwww 300 A 10.0.0.6\n")
    assert "whole view" in sh(f"zone import {VARIANT} a.zone --replace")
    assert differences() == {"old A": "hidden", "www A": "overridden", "www AAAA": "hidden"}


def test_export_of_differences_omits_inherited_records(variant):
    assert "192.0.2.9" in sh(f"zone export {VARIANT}")
    exported = sh(f"zone export {VARIANT} --differences")
    assert "10.0.0.5" in exported
    assert "192.0.2.9" not in exported


def test_undo_reverts_hiding(variant):
    sh("record delete old.example.com..internal A")
    assert "+; hidden: old.example.com. A" in sh(f"zone log {VARIANT}")
    sh(f"zone undo {VARIANT} --yes")
    assert differences() == {"www A": "overridden"}


def test_undo_restores_a_deleted_variant(variant):
    sh(f"zone delete {VARIANT}")
    sh(f"zone undo {VARIANT} --yes")
    assert differences() == {"www A": "overridden"}


def test_dig_answers_as_another_client(variant):
    assert sh("dig www.example.com --as 10.0.0.7 +short") == "10.0.0.5\n"
    assert sh("dig www.example.com --as 192.0.2.7 +short") == "192.0.2.1\n"
    assert ";; view: internal (10.0.0.0/8)" in sh("dig missing.example.com --as 10.0.0.7", 3)


def test_dig_prints_the_steps_as_comments(variant):
    line = "dig www.example.com --as 10.0.0.7"
    step = f";; 3. the client sees the variant {VARIANT}, which overrides these records"
    assert step in sh(line)
    assert step in sh(f"{line} +short --explain")
    assert "variant" not in sh(f"{line} --json") + on_terminal(*line.split(), "+short")
    assert json.loads(sh(f"{line} --json --explain"))["steps"][2]["subject"] == VARIANT
    sh("dig www.example.com --explain", 2, "--as ADDRESS")


def test_check_names_the_view_of_an_address(variant):
    report = sh("zone check example.com --as 10.0.0.7")
    assert report.startswith(f"10.0.0.7 is in 10.0.0.0/8: {VARIANT}, 1 name differs\n")
    assert "no variant applies" in sh("zone check example.com --as 192.0.2.7")


def test_check_includes_the_variants(variant):
    sh("record set example.com MX '10 nowhere'")
    of_zone, of_variant = sh("zone check example.com").split(f"{VARIANT}, 1 name differs\n")
    assert "nowhere" in of_zone
    assert "nowhere" not in of_variant
    assert "inherited-address" in of_variant
    assert [each["zone"] for each in json.loads(sh("zone check example.com --json"))["variants"]] == [VARIANT]


def test_diff_lists_comments(variant):
    sh("record set app.example.com ALIAS old")
    sh("record comment old.example.com A public")
    sh("record comment old.example.com..internal A private")
    sh("record comment app.example.com..internal ALIAS intranet")
    assert "A\t192.0.2.9 ; private\t192.0.2.9 ; public\n" in sh(f"zone diff {VARIANT}")
    assert differences() == {"www A": "overridden", "old A": "inherited", "app ALIAS": "inherited"}


def test_diff_lists_disabled_records(variant):
    Path("spare.zone").write_text(";aspen-disabled spare 3600 A 192.0.2.7\n")
    sh("record paste example.com spare.zone")
    sh("record add old.example.com..internal A 10.0.0.9")
    sh("record disable old.example.com..internal A 10.0.0.9")
    sh("record delete spare.example.com..internal A 192.0.2.7")
    listed = sh(f"zone diff {VARIANT}")
    assert "A\t192.0.2.9, 10.0.0.9 (disabled)\t192.0.2.9\n" in listed
    assert "spare.example.com.\tA\thidden\t192.0.2.7 (disabled)\n" in listed


def test_replacement_says_that_ptr_skips_variants(variant):
    sh("record replace-address 10.0.0.5 10.0.0.6 --ptr --yes", says=f"doesn't apply to the variant {VARIANT}")


def test_replacement_in_a_variant_reports_inherited_records(variant):
    replace = f"record replace-address --zone {VARIANT} --yes"
    sh(f"{replace} 192.0.2.9 10.0.0.9", 3, "inherits `old.example.com. A 192.0.2.9`")
    overridden = aspen(*f"{replace} 192.0.2.1 10.0.0.1".split(), code=3)
    assert "inherits" not in overridden.stderr


def test_mistakes_get_specific_errors(variant):
    sh("record set www.example.com..typo A 10.0.0.5", 3, "typo")
    sh("record set www.example.com..in!ternal A 10.0.0.5", 2, "view name")
    sh(f"record set www..lab --zone {VARIANT} A 10.0.0.5", 2, "--zone is in the view internal")
    sh("record reset www.example.com", 2, "www.example.com..VIEW")
    sh("zone diff example.com", 2, VARIANT)
    sh(f"zone secure {VARIANT}", 1, "applies")
    sh("view delete internal", 1, VARIANT)
    sh("view show typo", 3)
    sh("dig www.example.com..internal", 2, "--as ADDRESS")
    sh("dig www.example.com --as office", 2, "IPv4 or IPv6 address")
    sh("dig www.example.com --as 10.0.0.7 +tcp", 2, "admin API")


def test_risky_settings_and_records_warn_without_failing(variant):
    sh("zone configure example.com --update-acl 0.0.0.0/0", says="anybody can change")
    sh("record set *.example.com A 192.0.2.1")
    sh(
        f"record set _443._tcp.shop.example.com TLSA '3 1 1 {'ab' * 32}'",
        says="makes shop.example.com. exist",
    )
    remedy = "zone secure example.com. --nsec3param '1 0 0 -'"
    sh("zone secure example.com --nsec3param '1 0 1 ab'", says=remedy)
    sh("zone dnssec example.com", says="iteration count is 1")
    report = sh("zone check example.com")
    for rule in ("open-updates", "hidden-wildcard", "nsec3-iterations"):
        assert report.count(rule) == 1
    sh(remedy)
    assert "iteration" not in sh("zone check example.com") + sh("zone dnssec example.com --json")


@pytest.mark.parametrize("view", ["", "..internal"])
def test_expect_makes_a_change_conditional(variant, view):
    www = f"www.example.com{view}"
    for wrong in ("''", "2001:db8::2", "2001:db8::1 --expect 2001:db8::2", "'' --dry-run"):
        sh(f"record set {www} AAAA 2001:db8::3 --expect {wrong}", 6, "it has 2001:db8::1")
        sh(f"record delete {www} AAAA --expect {wrong}", 6, "AAAA is not as expected")
    for _ in range(2):
        sh(f"record set {www} AAAA 2001:db8::3 --expect 2001:db8::1 --idempotency-key once{view}")
    sh(f"record set {www} AAAA 2001:db8::4 --expect 2001:DB8:0::3")
    sh(f"record delete {www} --expect 2001:db8::3", 2, "needs a TYPE")
    sh(f"record delete {www} AAAA --expect nonsense", 2, "nonsense")
    for rrtype, data in (("MX", "'10 Mail'"), ("TXT", "'v=spf1 -all'"), ("ALIAS", "old")):
        sh(f"record set new.example.com{view} {rrtype} {data} --ttl 77 --expect ''")
        sh(f"record delete new.example.com{view} {rrtype} --expect {data.lower()}")
    sh(f"record set {www} ALIAS old --expect ''", 6, "it has addresses")
    sh("record set flat.example.com ALIAS nowhere")
    for record in ("A 192.0.2.9", "AAAA 2001:db8::9", "CNAME www"):
        sh(f"record set flat.example.com{view} {record} --expect ''", 6, "it has an ALIAS")
    sh(f"record set flat.example.com{view} TXT text --expect ''")


def test_a_table_includes_no_file(variant, tmp_path):
    (tmp_path / "other").write_text("included A 192.0.2.2")
    (tmp_path / "table").write_text('name,type,value,notes\nwww,A,192.0.2.1,"was in\n$INCLUDE other\nonce"\n')
    sh(f"zone import table.test {tmp_path}/table")
    exported = sh("zone export table.test")
    assert "$INCLUDE other" in exported
    assert "192.0.2.2" not in exported
