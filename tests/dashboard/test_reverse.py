"""Browser tests of reverse DNS, and of the names and warnings that the dashboard gets from the node."""

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.e2e.browser import api, button, choose, link, look, opened, rows, shows, ui, visit, zone

pytestmark = pytest.mark.slow


def field(page: Page, label: str) -> Locator:
    return page.locator(".editor").get_by_role("textbox", name=label, exact=True)


def add_record(page: Page, name: str, rrtype: str, label: str, value: str) -> None:
    button(page, "Add record").click()
    field(page, "Name").fill(name)
    page.get_by_role("combobox", name="Type", exact=True).select_option(rrtype)
    field(page, label).fill(value)
    button(page, "Done").click()


def stored(node, name: str, rrtype: str) -> dict[str, list[str]]:
    listed = api(node, "GET", f"/v1/zones/{name}/records?type={rrtype}")["records"]
    return {rrset.get("address", rrset["name"]): rrset["data"] for rrset in listed}


def test_reverse_dns_from_network_to_ptr(page, ui_node):
    octet = page.viewport_size["width"] % 256
    prefix = f"10.{octet}"
    reverse = f"1.{octet}.10.in-addr.arpa"
    forward = f"office{octet}.example"
    zone(ui_node, forward, ("nas", "A", f"{prefix}.1.5"))

    visit(page, f"zones?q={prefix}.0.0/22")
    link(page, "Create them").click()
    page.get_by_label("Name servers").fill("ns.provider.example")
    page.get_by_label("Enable DNSSEC").uncheck()
    shows(page, "ns.provider.example.")
    look(page, "rules-network")
    button(page, "Create 4 reverse zones").click()
    expect(page.get_by_role("heading", name="Zones", exact=True)).to_be_visible()
    expect(rows(page, "Zones")).to_have_count(4)
    assert stored(ui_node, reverse, "MX") == {}

    link(page, reverse).click()
    add_record(page, f"{prefix}.1.9", "PTR", "Host name", "printer.other.example")
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change.")
    page.get_by_label("Filter by name").fill(f"{prefix}.1.9")
    expect(rows(page, "Records of")).to_contain_text(["printer.other.example."])

    visit(page, f"zones/{forward}")
    add_record(page, "printer", "A", "IPv4 address", f"{prefix}.1.9")
    add_record(page, "camera", "A", "IPv4 address", f"{prefix}.1.7")
    button(page, "Edit nas A").click()
    page.keyboard.insert_text(f"{prefix}.1.6")
    page.get_by_label("All that don’t affect").check()
    look(page, "rules-ptr")
    button(page, "Save 3 changes and 2 PTR records").click()
    shows(page, "Updated 2 PTR records.")
    assert stored(ui_node, reverse, "PTR") == {
        f"{prefix}.1.6": [f"nas.{forward}."],
        f"{prefix}.1.7": [f"camera.{forward}."],
        f"{prefix}.1.9": ["printer.other.example."],
    }


@pytest.mark.nightly
def test_warnings_are_shown_and_fixed_before_saving(page, ui_node):
    name = f"bakery{page.viewport_size['width']}.example"
    zone(ui_node, name, ("@", "MX", "0 ."), ("@", "TXT", "v=spf1 -all"))
    visit(page, f"zones/{name}")
    button(page, "Edit @ SOA").click()
    field(page, "Contact").fill(f"dns@{name}")
    add_record(page, "@", "MX", "Mail server", "mx.provider.example")
    shows(page, "forbids all sending")
    look(page, "rules-warnings")
    button(page, "Remove the null MX").click()
    button(page, "Use v=spf1 mx -all").click()
    expect(page.get_by_text("forbids all sending")).to_have_count(0)
    button(page, "Save").click()
    shows(page, "Saved 4 changes.")
    assert stored(ui_node, name, "MX") == {f"{name}.": ["10 mx.provider.example."]}
    assert stored(ui_node, name, "TXT") == {f"{name}.": ['"v=spf1 mx -all"']}
    assert stored(ui_node, name, "SOA")[f"{name}."][0].split()[1] == f"dns.{name}."
    choose(page, "Actions", "Check zone")
    shows(page, f"ns1.{name} has no address record")


@pytest.mark.nightly
def test_quick_save_stops_at_an_unseen_warning(browser, ui_node):
    zone(ui_node, "shop.example")
    with opened(browser, ui(ui_node, "zones/shop.example")) as page:
        button(page, "Edit @ SOA").wait_for()
        page.clock.install()
        page.clock.pause_at(page.evaluate("Date.now()") / 1_000 + 60)  # No delayed dry run can start.
        add_record(page, "@", "ALIAS", "Target", "lb.cloud.example")
        button(page, "Save 1 change").click()
        shows(page, "Not saved yet")
        shows(page, "the ALIAS gets no addresses")
        button(page, "Save 1 change").click()
        shows(page, "Saved 1 change.")


@pytest.mark.nightly
def test_reverse_zone_gets_no_registrar_advice(page, ui_node):
    octet = page.viewport_size["width"] % 256
    visit(page, "zones/new")
    page.get_by_label("Name servers").fill("ns.provider.example")
    page.get_by_label("Domain name").fill(f"198.51.{octet}.64/26")
    shows(page, "RFC 2317")
    page.get_by_label("Domain name").fill(f"198.51.{octet}.0/24")
    page.get_by_label("Enable DNSSEC").uncheck()
    button(page, f"Create {octet}.51.198.in-addr.arpa").click()
    shows(page, "Ask the provider or registry")
    look(page, "rules-delegation")
    expect(page.locator("main")).not_to_contain_text("registrar")
