"""Browser tests of health-checked addresses: "Fail over" in the record editor, and the page of a check."""

import re

import pytest
from playwright.sync_api import Page, Route, expect

from tests.support.cli.listeners import listening
from tests.support.e2e.browser import WIDE, api, button, cells, link, look, rows, shows, token, visit, zone
from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

FIRST = "127.0.43.1"
SECOND = "127.0.43.2"
BACKUP = "127.0.43.9"
DEAD = "127.0.43.66"


@pytest.fixture(scope="module")
def ui_node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("checks"), 1, settings={"ASPEN_CHECK_LOCAL": "true"}) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def servers():
    with listening(FIRST, SECOND, BACKUP) as listeners:
        yield listeners


@pytest.fixture
def width(page) -> int:
    return page.viewport_size["width"]


def press(page: Page, name: str) -> None:
    page.get_by_role("dialog").last.get_by_role("button", name=name, exact=True).click()


def open_form(page: Page, zone_name: str, address: str, port: int) -> None:
    """Choose "Fail over" for the record `www`, and enter a fast TCP check."""
    visit(page, f"zones/{zone_name}")
    button(page, f"Edit www A {address}").click()
    button(page, "Fail over").click()
    page.get_by_label("Health check").fill(f"tcp:{port}")
    page.get_by_text("More options").click()
    page.get_by_label("Interval").fill("0.2")
    page.get_by_label("Timeout").fill("0.2")


def records(node, zone_name: str) -> dict[str, list[str]]:
    rrsets = api(node, "GET", f"/v1/zones/{zone_name}/records?name=www")["records"]
    return {rrset["type"]: rrset["data"] for rrset in rrsets}


def test_record_fails_over_until_the_check_ends(page, ui_node, servers, width):
    """The wide screenshot `check-status` is in the manual."""
    name = "example.com" if width == WIDE else "example.org"
    zone(ui_node, name, ("www", "A", FIRST), ("www", "A", SECOND))
    open_form(page, name, FIRST, servers.port)
    page.get_by_label("Backup addresses").fill(BACKUP)
    look(page, "check-form")
    press(page, "Review")
    expect(page.get_by_label("Changes to the records")).to_contain_text("ALIAS")
    look(page, "check-review")
    assert records(ui_node, name) == {"A": [FIRST, SECOND]}
    served_at_once = []

    def query_after_the_write(route: Route) -> None:
        response = route.fetch()
        served_at_once.extend(texts(ui_node.dig(f"www.{name}.", "A"), "A"))
        route.fulfill(response=response)

    page.route(re.compile(r"/v1/zones/[^/]+/records$"), query_after_the_write, times=1)
    press(page, "Save")
    shows(page, "serving primary addresses")
    assert sorted(served_at_once) == [FIRST, SECOND], "the name has addresses before the leader copies any"

    servers.stop(FIRST)
    expect(rows(page, "Recent changes").first).to_contain_text("refused")
    assert [row[1:3] for row in cells(page, "Checked addresses")] == [
        ["failing", "no"],
        ["passing", "yes"],
        ["passing", "no, on standby"],
    ]
    wait_until(lambda: texts(ui_node.dig(f"www.{name}.", "A"), "A") == [SECOND], "the name has failed over")
    page.reload()  # The header reads the services only every ten seconds.
    expect(page.locator(".pulse")).to_contain_text(re.compile(r"\d problem"))  # Other tests share the node.
    shows(page, "serving primary addresses")
    look(page, "check-status")

    button(page, "End check").click()
    shows(page, f"www.{name} will keep the addresses that are in DNS now")
    press(page, "End check")
    shows(page, "Ended the health check")
    assert records(ui_node, name) == {"A": [SECOND]}


@pytest.mark.nightly
def test_undone_failover_can_be_repeated_and_its_check_ended(page, ui_node, servers, width):
    name = f"undone{width}.example"
    check = f"/v1/checks/www-undone{width}-example"
    zone(ui_node, name, ("www", "A", FIRST))
    for is_repeat, answer in ((False, "Cancel"), (True, "End check")):
        open_form(page, name, FIRST, servers.port)
        press(page, "Review")
        shows(page, "This replaces the health check" if is_repeat else "Review the failover")
        press(page, "Save")
        shows(page, "serving primary addresses")
        visit(page, f"zones/{name}/history")
        button(page, "Undo the change").first.click()
        page.get_by_role("region", name="Unsaved changes").get_by_role("button", name="Save").click()
        shows(page, "No ALIAS follows this check any more")
        look(page, "check-unused")
        press(page, answer)
        assert records(ui_node, name) == {"A": [FIRST]}
    shows(page, "Ended the health check")
    assert ui_node.request("GET", check).status == 404


@pytest.mark.nightly
def test_records_page_shows_the_state_of_a_failover_name(page, ui_node, servers, width):
    service = f"state{width}"
    name = f"{service}.example"
    config = {"check": f"tcp:{servers.port}", "addresses": [FIRST], "backups": [BACKUP], "every_ms": 200}
    target = api(ui_node, "PUT", f"/v1/checks/{service}", config | {"timeout_ms": 200})["names"][0]
    zone(ui_node, name)
    change = {"op": "set", "name": "www", "type": "ALIAS", "data": [target]}
    api(ui_node, "POST", f"/v1/zones/{name}/records", {"changes": [change]})
    visit(page, f"zones/{name}")
    lines = page.locator(".alias-state > div")
    expect(lines).to_have_text(["2 of 2 passing", f"Answers with {FIRST}"])
    servers.stop(FIRST)
    expect(lines).to_have_text(["failed over to the backup", f"Answers with {BACKUP}", f"Failing: {FIRST}"])
    shows(page, "1 name degraded")
    servers.stop(BACKUP)
    outage = ["nothing passes", f"Answers with {FIRST}", f"Failing: {FIRST}, {BACKUP}"]
    expect(lines).to_have_text(outage)
    shows(page, "1 name down")
    look(page, "records-failover")
    visit(page, f"services?q={service}")
    shows(page, "1 of 2 in DNS, but 1 failing")

    rights = [f"zone:{name}", f"keys:aspen/services/{service}/"]
    visit(page, f"zones/{name}", token(ui_node, f"{service}-both", read=rights))
    expect(lines).to_have_text(outage)
    visit(page, f"zones/{name}", token(ui_node, f"{service}-zone", read=rights[:1]))
    expect(lines).to_have_text([f"Answers with {FIRST}"])
    api(ui_node, "DELETE", f"/v1/checks/{service}")


def test_failover_keeps_a_private_name_and_its_service_private(page, ui_node, servers, width):
    name = f"private{width}.example"
    zone(ui_node, name, ("www", "A", FIRST))
    api(ui_node, "PATCH", f"/v1/zones/{name}", {"settings": {"query_acl": ["10.0.0.0/8"]}})
    open_form(page, name, FIRST, servers.port)
    press(page, "Review")
    press(page, "Save")
    shows(page, "serving primary addresses")

    def addresses(client: str, asked: str) -> list[str]:
        response = api(ui_node, "GET", f"/v1/query-as?address={client}&name={asked}&type=A")["response"]
        return [record["data"] for record in response.get("Answer", ())]

    service = f"www-private{width}-example"
    for asked in (f"www.{name}", f"{service}.service.example.test"):
        assert addresses("10.0.0.7", asked) == [FIRST]
        assert addresses("203.0.113.7", asked) == []
    api(ui_node, "DELETE", f"/v1/checks/{service}")


@pytest.mark.nightly
def test_a_service_with_registered_instances_is_refused(page, ui_node, servers, width):
    name = f"shared{width}.example"
    zone(ui_node, name, ("www", "A", FIRST))
    api(ui_node, "PUT", f"/v1/kv/aspen/services/www-shared{width}-example/own", {"addresses": ["192.0.2.7"]})
    open_form(page, name, FIRST, servers.port)
    press(page, "Review")
    shows(page, "has an instance own that registered itself")


@pytest.mark.nightly
def test_declining_a_failing_check_changes_nothing(page, ui_node, servers, width):
    name = f"dead{width}.example"
    zone(ui_node, name, ("www", "A", DEAD))
    open_form(page, name, DEAD, servers.port)
    page.get_by_label("Backup addresses").fill("<b>spare</b>")
    press(page, "Review")
    shows(page, "“<b>spare</b>” is not an IPv4 or IPv6 address")
    page.get_by_label("Backup addresses").fill("")
    press(page, "Review")
    press(page, "Save")
    shows(page, "No address passes")
    press(page, "Back")
    expect(page.get_by_label("Health check", exact=True)).to_have_value(f"tcp:{servers.port}")
    assert records(ui_node, name) == {"A": [DEAD]}
    assert ui_node.request("GET", f"/v1/checks/www-dead{width}-example").status == 404


@pytest.mark.nightly
def test_edit_keeps_the_other_settings(page, ui_node, servers, width):
    path = f"/v1/checks/edited{width}"
    config = {"check": f"http://a.example:{servers.port}/", "addresses": [DEAD], "contains": "<i>up</i>"}
    before = api(ui_node, "PUT", path, {**config, "port": 80, "via": {DEAD: "127.0.43.67"}})["config"]
    visit(page, f"services?q=edited{width}")
    link(page, f"Health check of edited{width}").click()
    shows(page, "<i>up</i>")
    button(page, "Edit").click()
    page.get_by_label("Backup addresses").fill("127.0.43.68")
    press(page, "Review")
    expect(page.get_by_label("Changes to the health check").locator(".added")).to_have_count(1)
    press(page, "Save")
    shows(page, "Saved the health check")
    assert api(ui_node, "GET", path)["config"] == {**before, "backups": ["127.0.43.68"]}
    api(ui_node, "DELETE", path)


def test_only_administrators_see_the_controls(page, ui_node, servers, width):
    service = f"controls{width}"
    zone(ui_node, f"{service}.example", ("www", "A", FIRST))
    config = {"check": f"tcp:{servers.port}", "addresses": [FIRST], "backups": [BACKUP], "every_ms": 500}
    api(ui_node, "PUT", f"/v1/checks/{service}", config)
    secret = token(ui_node, service, write=["zone:*", "keys:aspen/services/"])
    visit(page, f"services?q={service}", secret)
    expect(rows(page, "Instances").locator(".badge")).to_have_text(["passing", "standby"])
    expect(link(page, "Health check")).to_have_count(0)
    expect(button(page, "Check addresses")).to_have_count(0)
    expect(button(page, "Remove")).to_have_count(0)
    visit(page, f"zones/{service}.example")
    button(page, f"Edit www A {FIRST}").click()
    expect(button(page, "Add another address")).to_be_visible()
    expect(button(page, "Fail over")).to_have_count(0)
    api(ui_node, "DELETE", f"/v1/checks/{service}")
