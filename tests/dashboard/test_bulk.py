"""Browser tests of filtering, sorting and selecting records, and of the changes to many records at once."""

import itertools

import pytest
from playwright.sync_api import Page, expect

from tests.support.e2e.browser import api, button, cells, choose, look, rows, shows, visit

pytestmark = pytest.mark.slow

HEAD = "$TTL 300\n@ SOA ns.example. hostmaster 1 7200 900 1209600 300\n@ NS ns.example.\n"
RECORDS = """host-10 A 192.0.2.1
host-2 60 A 192.0.2.10
host-1 A 192.0.2.9
mail A 198.51.100.1
mail AAAA 2001:db8::1
@ MX 10 mail
webmail CNAME mail
www CNAME webmail
"""
NUMBERS = itertools.count()


def create(node, name: str, records: str = "") -> str:
    api(node, "POST", f"/v1/zones/{name}/import", (HEAD + records).encode())
    return name


@pytest.fixture
def zone(ui_node) -> str:
    return create(ui_node, f"bulk{next(NUMBERS)}.example", RECORDS)


def listed(node, zone: str, name: str) -> list[tuple[int, list[str]]]:
    rrsets = api(node, "GET", f"/v1/zones/{zone}/records?name={name}")["records"]
    return [(rrset["ttl"], rrset["data"]) for rrset in rrsets]


def expect_names(page: Page, names: list[str]) -> None:
    expect(rows(page, "Records of").locator("td:first-child")).to_have_text(names)


def expect_diff(page: Page, *lines: str) -> None:
    expect(page.get_by_role("list", name="Diff").get_by_role("listitem")).to_have_text(list(lines))


@pytest.mark.nightly
def test_filter_matches_whole_addresses_types_and_names(page, zone):
    visit(page, f"zones/{zone}")
    for text, names in {
        "192.0.2.1": ["host-10"],
        "2001:DB8:0::1": ["mail"],
        "192.0.2.8/30": ["host-1", "host-2"],
        "A": ["host-1", "host-2", "host-10", "mail"],
        f"mail.{zone}": ["@", "mail", "mail", "webmail"],
        '"host-1"': ["host-1"],
        "name:mail cname": ["webmail"],
        "host-1": ["host-1", "host-10"],
    }.items():
        page.get_by_role("searchbox", name="Filter by").fill(text)
        expect_names(page, names)


def test_selected_rows_are_changed_in_sorted_order(page, zone):
    visit(page, f"zones/{zone}?q=A")
    button(page, "Value").click()
    expect_names(page, ["host-10", "host-1", "host-2", "mail"])
    page.get_by_label("Select host-1 A").click()
    page.get_by_label("Select mail A").click(modifiers=["Shift"])
    expect(button(page, "3 selected")).to_be_visible()
    look(page, "select")
    page.get_by_role("searchbox", name="Filter by").fill("host")
    choose(page, "2 selected", "Delete")
    expect_diff(page, "− host-1 A 192.0.2.9", "− host-2 A 192.0.2.10")
    shows(page, f"2 unsaved changes in {zone}")


@pytest.mark.nightly
def test_keys_bring_back_the_row_that_they_act_on(page, ui_node):
    hosts = "".join(f"host-{number} A 192.0.2.1\n" for number in range(400))
    visit(page, f"zones/{create(ui_node, f'long{next(NUMBERS)}.example', hosts)}")
    page.locator("table [tabindex='0']").focus()
    for key in ("x", "n", "Tab"):  # They select a row, open an editor, and move to its next field.
        page.evaluate("scrollTo(0, document.body.scrollHeight)")
        expect(page.locator("tr[aria-rowindex='400']")).to_be_in_viewport()
        page.keyboard.press(key)
        expect(page.locator(":focus")).to_be_in_viewport()


@pytest.mark.nightly
def test_duplicate_gets_a_custom_ttl(page, ui_node, zone):
    visit(page, f"zones/{zone}")
    button(page, "Edit host-1 A").click()
    button(page, "Duplicate").click()
    page.keyboard.insert_text("twin")
    page.get_by_role("combobox", name="TTL").select_option(label="Other…")
    page.keyboard.type("120")
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change.")
    assert listed(ui_node, zone, "twin") + listed(ui_node, zone, "host-1") == [
        (120, ["192.0.2.9"]),
        (300, ["192.0.2.9"]),
    ]


def test_pasted_records_are_previewed(page, ui_node, zone):
    visit(page, f"zones/{zone}")
    choose(page, "Actions", "Paste records…")
    text = page.get_by_role("textbox", name="Records")
    text.fill("db A 192.0.2.7\ncache A 192.0.2")
    shows(page, "Line 2:")
    text.fill("192.0.2.7 db\n192.0.2.8 printer.lan")
    expect_diff(page, "+ db A 192.0.2.7 (TTL 3600)")
    shows(page, "outside the zone were skipped: printer.lan")
    look(page, "paste-hosts")
    text.fill("db A 192.0.2.7\n@ TXT v=spf1 mx -all")
    expect_diff(page, '+ @ TXT "v=spf1 mx -all" (TTL 3600)', "+ db A 192.0.2.7 (TTL 3600)")
    look(page, "paste")
    button(page, "Add records").click()
    shows(page, "Added 2 records.")
    assert listed(ui_node, zone, "db") == [(3600, ["192.0.2.7"])]


@pytest.mark.nightly
def test_copied_zone_is_previewed(page, ui_node, zone):
    visit(page, f"zones/{zone}")
    choose(page, "Actions", "Copy zone…")
    page.get_by_label("Name of the new zone").fill(f"copy.{zone}")
    shows(page, "10 records to add.")
    look(page, "copy")
    button(page, "Create zone").click()
    expect(page.locator("h1")).to_have_text(f"copy.{zone}")
    assert listed(ui_node, f"copy.{zone}", "www") == [(300, [f"webmail.copy.{zone}."])]


@pytest.mark.nightly
def test_replaced_address_is_previewed(page, ui_node):
    number = next(NUMBERS)
    old = f"203.0.113.{number}"
    first = create(ui_node, f"first{number}.example", f'www A {old}\n@ TXT "v=spf1 ip4:{old} -all"\n')
    create(ui_node, f"second{number}.example", f"shop A {old}\n")
    create(ui_node, "113.0.203.in-addr.arpa", f"{number} PTR www.{first}.\n")
    visit(page, "zones")
    button(page, "Replace address…").click()
    page.get_by_label("Old address").fill(old)
    page.get_by_label("New address").fill("203.0.113.200")
    shows(page, "2 records in 2 zones to change.")
    page.get_by_label("All", exact=True).check()
    look(page, "replace")
    page.get_by_role("button", name="Replace", exact=True).click()
    shows(page, "Changed 2 records in 2 zones. Updated 2 PTR records.")
    assert listed(ui_node, first, "www") == [(300, ["203.0.113.200"])]


@pytest.mark.nightly
def test_zones_sort_naturally(page, ui_node):
    for octet in (10, 100, 2):
        create(ui_node, f"{octet}.99.10.in-addr.arpa", "1 PTR a.example.\n" * (octet == 2))
    visit(page, "zones?q=99.10.in-addr")
    expect(rows(page, "Zones")).to_have_count(3)
    assert [row[0].partition(".")[0] for row in cells(page, "Zones")] == ["2", "10", "100"]
    button(page, "Records").click()
    assert [row[0].partition(".")[0] for row in cells(page, "Zones")] == ["10", "100", "2"]


@pytest.mark.nightly
def test_international_zone_shows_both_forms(page, ui_node):
    name = create(ui_node, "xn--pple-43d.example")
    visit(page, "zones?q=xn--")
    expect(rows(page, "Zones")).to_contain_text([name])
    rows(page, "Zones").get_by_role("link").click()
    expect(page.locator("h1")).to_contain_text(name)


@pytest.mark.nightly
def test_spreadsheet_becomes_a_zone(page, ui_node):
    name = f"sheet{page.viewport_size['width']}.example"
    visit(page, "zones/new/file")
    table = "Name;IP address;TTL;Rack\r\nbücher;192.0.2.7;60;7\r\n".encode("utf-16")
    file = {"name": f"{name}.csv", "mimeType": "text/csv", "buffer": table}
    page.get_by_label("Zone file").set_input_files(file)
    shows(page, "columns were ignored: Rack")
    look(page, "spreadsheet")
    button(page, f"Create {name}").click()
    shows(page, f"Created {name}")
    assert listed(ui_node, name, "xn--bcher-kva") == [(60, ["192.0.2.7"])]
