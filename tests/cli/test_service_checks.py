"""Tests `aspen service check`, `uncheck` and `list` against a real node and listeners on loopback."""

import json
import re
import shlex

import pytest
from structlog.testing import capture_logs

from tests.support.cli.listeners import listening
from tests.support.cli.runner import Exit, aspen, on_terminal
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

FIRST = "127.0.43.1"
SECOND = "127.0.43.2"
BACKUP = "127.0.43.9"
DEAD = "127.0.43.66"
NAME = "www.example.com"


def sh(line, **options):
    return aspen(*shlex.split(line), **options)


def records():
    """Return the data of the records at `NAME`, by type."""
    rrsets = json.loads(sh(f"record get {NAME} --json").stdout)["records"]
    return {rrset["type"]: rrset["data"] for rrset in rrsets}


def table(line="service list web"):
    return [row.split("\t") for row in sh(line).stdout.splitlines()]


@pytest.fixture(autouse=True)
def _check_node(tmp_path_factory, monkeypatch, empty_folder_and_environment):
    with capture_logs(), node_in_thread(tmp_path_factory.mktemp("node"), check_local=True) as thread:
        monkeypatch.setenv("ASPEN_ADDR", url_of(thread.node))
        sh(f"zone create example.com --ns ns1.example.net. --record 'www 300 A {FIRST}'")
        yield


@pytest.fixture
def servers():
    with listening(FIRST, SECOND, BACKUP) as listeners:
        yield listeners


@pytest.fixture
def check(servers):
    """Return a function that runs `aspen service check web` with a fast TCP check."""
    command = f"service check web --check tcp:{servers.port} --every 200ms --timeout 200ms --failures 2"
    return lambda arguments, **options: sh(f"{command} {arguments}", **options)


def test_name_follows_the_passing_addresses(check, servers):
    lines = check(f"{FIRST} {SECOND} --backup {BACKUP} --name {NAME}").stdout.splitlines()
    assert lines[0] == "web: 2 of 2 addresses pass, and so does the backup; checked every 0.2 s by 1 voter"
    assert re.fullmatch(rf"{NAME}\. is an ALIAS of web\.service\.\S+, TTL 30", lines[1])
    assert lines[2] == "a failed address leaves DNS within 4 s, and caches within 34 s"
    servers.stop(FIRST)
    wait_until(lambda: records().get("A") == [SECOND], "the name has only the second address")


@pytest.mark.parametrize(
    ("addresses", "count", "in_dns"),
    [(DEAD, "0 of 1", DEAD), (f"{DEAD} {FIRST} --backup {BACKUP}", "2 of 3", FIRST)],
)
def test_list_tells_the_result_of_the_check_from_being_in_dns(check, addresses, count, in_dns):
    check(addresses)
    assert table("service list")[1][:2] == ["web", count]
    (summary,) = json.loads(sh("service list --json").stdout)["services"]
    assert (summary["passing"], summary["failing"]) == (1, [DEAD])
    for instance in json.loads(sh("service list web --json").stdout)["instances"]:
        assert instance["health"] == ("failing" if instance["addresses"] == [DEAD] else "passing")
    for hit in json.loads(sh("search web --json").stdout)["hits"]:
        if hit["kind"] == "service":
            assert hit["type"] == ("failing" if hit["value"] == DEAD else "passing")
    (served,) = json.loads(sh("service list web --passing --json").stdout)["instances"]
    assert served["addresses"] == [in_dns]

    sh(f"service drain web {DEAD}")
    assert json.loads(sh("service list --json").stdout)["services"][0]["failing"] == []


def test_check_in_a_view_never_changes_the_zone(check):
    sh("view set internal --network 10.0.0.0/8")
    assert f"{NAME}..internal is an ALIAS" in check(f"{SECOND} --name {NAME}..internal").stdout
    sh("service uncheck web")
    assert sh(f"record get {NAME}..internal").stdout.split()[-2:] == ["A", SECOND]
    assert records() == {"A": [FIRST]}


def answer(name, client):
    return re.findall(r"127\.0\.43\.\d+", sh(f"dig {name} --as {client}", code=None).stdout)


@pytest.mark.parametrize(
    ("restriction", "view"), [("--view internal", ""), ("--query-acl 10.0.0.0/8", ""), ("", "..internal")]
)
def test_failover_goes_on_when_the_origin_is_restricted(check, servers, restriction, view):
    insider, outsider = "10.0.0.7", "192.0.2.7"
    sh("view set internal --network 10.0.0.0/8")
    sh(f"zone create office.lan --ns ns1.example.net. {restriction}")
    addresses = f"{FIRST} --backup {BACKUP}"
    check(f"{addresses} --name {NAME}")
    check(f"{addresses} --name pay.office.lan{view}")
    hide = f"zone create aspen.test --ns ns1.example.net. {restriction or '--view internal'}"
    assert "gets no addresses" not in sh(hide).stderr
    service = "web.service.aspen.test"
    assert (answer(service, insider), answer(service, outsider)) == ([FIRST], [])

    check(f"{addresses} --name later.example.com", says="publishes addresses")
    servers.stop(FIRST)
    clients = {"pay.office.lan": insider, NAME: outsider, "later.example.com": outsider}
    wait_until(
        lambda: all(answer(*each) == [BACKUP] for each in clients.items()), "all names have failed over"
    )


def test_hiding_services_names_the_aliases_that_must_be_set_again(check):
    sh(f"record set {NAME} ALIAS web.service.aspen.test.")  # The service isn't checked yet.
    hide = "zone create aspen.test --ns ns1.example.net. --query-acl 10.0.0.0/8"
    sh(f"{hide} --dry-run", says=f"{NAME}. gets no addresses")
    (command,) = re.findall("`aspen (record .*?)`", sh(hide).stderr)
    sh(command)
    assert "alias-private" not in sh("zone check aspen.test").stdout
    check(SECOND)
    wait_until(lambda: records().get("A") == [SECOND], "the name follows the hidden service")


@pytest.mark.parametrize("has_cname", [False, True])
def test_name_without_addresses_gets_them_with_the_alias(check, has_cname):
    sh(f"record delete {NAME} A")
    if has_cname:
        sh(f"record set {NAME} CNAME shop.example.net.")
    check(f"{SECOND} --name {NAME}")
    assert records().keys() == {"ALIAS", "A"}
    assert records()["A"] == [SECOND]


def test_drain_accepts_an_address(check):
    check(f"{FIRST} {SECOND}")
    sh(f"service drain web {FIRST}")
    assert table()[1][:2] == [FIRST, "drained"]
    assert f"a drain keeps {FIRST} out of DNS" in check(f"{FIRST} {SECOND}").stderr
    sh(f"service undrain web {FIRST}")


def test_options_reach_the_node(servers):
    url = f"https://www.example.com:{servers.port}/health"
    options = "--every 2s --timeout 500ms --failures 4 --successes 5 --contains ok --insecure --port 443"
    options += f" --via {DEAD}={FIRST} --when-all-fail none --dns-ttl 1m --backup {BACKUP} --dry-run --json"
    assert json.loads(sh(f"service check web {DEAD} --check {url} {options}").stdout)["config"] == {
        "check": url,
        "addresses": [DEAD],
        "backups": [BACKUP],
        "every_ms": 2_000,
        "timeout_ms": 500,
        "failures": 4,
        "successes": 5,
        "contains": "ok",
        "insecure": True,
        "via": {DEAD: FIRST},
        "when_all_fail": "none",
        "ttl_s": 60,
        "port": 443,
    }


def test_dry_run_changes_nothing(check):
    output = check(f"{SECOND} --name {NAME} --dry-run").stdout
    assert f"+{SECOND}\n" in output
    assert f"TTL 30, and lose {FIRST}\n" in output
    assert records() == {"A": [FIRST]}
    sh("service uncheck web", code=Exit.NOT_FOUND)


def test_name_needs_consent_if_nothing_passes(check):
    check(f"{DEAD} --name {NAME}", code=Exit.FAILED, says=f"{NAME}. was not changed; add --yes")
    assert records() == {"A": [FIRST]}
    check(f"{DEAD} --name {NAME} --yes", says=f"{DEAD} fails")
    assert "ALIAS" in records()


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--name www.example.org", "none of the zones"),
        (f"--via {FIRST}", "ADDRESS=OTHER"),
        ("www.example.com", "www.example.com"),
    ],
)
def test_bad_input_stores_no_check(check, arguments, reason):
    assert check(f"{FIRST} {arguments}", code=None, says=reason).exit_code != 0
    sh("service uncheck web", code=Exit.NOT_FOUND)


def test_list_shows_the_checked_state(check):
    check(f"{FIRST} {DEAD} --backup {BACKUP}")
    header, first, dead, backup = table()
    assert header == ["address", "in DNS", "passes for", "since", "last failure"]
    assert first[:3] == [FIRST, "yes", "1 of 1"]
    assert dead[:3] == [DEAD, "no", "0 of 1"]
    assert "refused" in dead[4]
    assert backup[:3] == [BACKUP, "backup", "1 of 1"]
    assert [row[0] for row in table("service list web --passing")] == ["address", FIRST]
    assert re.search(rf"address.*{FIRST} +yes", on_terminal("service", "list", "web"), re.S)


def test_limited_token_lists_checked_addresses_as_instances(check):
    check(f"{FIRST} --backup {BACKUP}")
    token = json.loads(sh("token create reader --read keys:aspen/services/ --json").stdout)["token"]
    states = [row[3] for row in table(f"service list web --token {token}")]
    assert states == ["check", "passing", "not in DNS: passing, but not in use"]


def test_unchecked_instances_keep_their_columns(check):
    sh("""kv put aspen/services/web/own '{"addresses": ["192.0.2.7"]}'""")
    released = [["id", "addresses", "port", "check", "tags"], ["own", "192.0.2.7", "", "passing"]]
    assert table() == released
    check(f"--backup {BACKUP}")
    assert table()[:2] == released
    assert table()[3][:2] == [BACKUP, "backup"]


def test_uncheck_leaves_the_name_its_addresses(check):
    check(f"{SECOND} {DEAD} --backup {BACKUP} --name {NAME}")
    assert f"{NAME}. keeps {SECOND} as ordinary records" in sh("service uncheck web --dry-run").stdout
    assert "ALIAS" in records()
    assert f"{NAME}. keeps {SECOND} as ordinary records" in sh("service uncheck web").stdout
    assert records() == {"A": [SECOND]}
    sh("service list web", code=Exit.NOT_FOUND)


def test_uncheck_can_keep_the_alias(check):
    check(f"{FIRST} --name {NAME}")
    assert "which has no addresses left" in sh("service uncheck web --keep-alias").stdout
    assert "ALIAS" in records()


def test_backups_stand_in_for_registered_instances(check):
    sh("""kv put aspen/services/web/own '{"addresses": ["192.0.2.7"]}'""")
    for options in ("--dry-run", "", "--dry-run"):
        assert ", TTL 5\n" in check(f"--backup {FIRST} --name {NAME} {options}").stdout
    wait_until(lambda: " 5 IN A 192.0.2.7" in sh(f"record get {NAME}").stdout, "the instance is published")


def test_uncheck_keeps_the_alias_of_registered_instances(check):
    sh("""kv put aspen/services/web/own '{"addresses": ["192.0.2.7"]}'""")
    check(f"--backup {FIRST} --name {NAME}")
    assert "follows the instances that register themselves" in sh("service uncheck web").stdout
    assert "ALIAS" in records()
