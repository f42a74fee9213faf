"""Browser tests of views and variants. One story covers them, so that it needs only one page."""

import pytest
from playwright.sync_api import Page, expect

from tests.support.e2e.browser import api, button, cells, choose, enter, link, look, rows, shows, visit, zone

pytestmark = pytest.mark.slow


def differences(node, variant: str) -> dict[str, str]:
    rrsets = api(node, "GET", f"/v1/zones/{variant}/records?differences=true&inactive=true")["records"]
    return {rrset["name"].partition(".")[0]: rrset["state"] for rrset in rrsets}


def save(page: Page, changes: str) -> None:
    button(page, f"Save {changes}").click()
    expect(page.get_by_role("region", name="Unsaved changes")).to_be_hidden()


def create_view(page: Page, view: str, network: str) -> None:
    visit(page, "zones")
    link(page, "Views").click()
    button(page, "New view…").click()
    page.get_by_role("dialog").get_by_label("Name").fill(view)
    page.get_by_label("Networks").fill(network)
    button(page, "Create").click()
    shows(page, f"Saved the view {view}.")


def override_and_hide(page: Page) -> None:
    button(page, "Override www A").click()
    page.keyboard.insert_text("10.0.0.5")
    page.keyboard.press("Enter")
    button(page, "Hide old A").click()
    expect(page.get_by_role("list", name="Diff").get_by_role("listitem")).to_have_count(3)
    save(page, "2 changes")
    shows(page, "the zone has 192.0.2.1")


def create_zone_only_token(page: Page, name: str, zone_name: str) -> None:
    visit(page, "access")
    button(page, "New token…").click()
    page.get_by_label("Name", exact=True).fill(name)
    page.get_by_label(f"Write {zone_name} without variants").check()
    look(page, "views-token")
    button(page, "Create").click()
    button(page, "Done").click()


def test_variant_is_edited_in_one_table(page, ui_node):
    width = page.viewport_size["width"]
    name = f"split{width}.example"
    view = f"office{width}"
    variant = f"{name}..{view}"
    client = f"10.{width % 256}.0.7"
    zone(ui_node, name, ("ns1", "A", "192.0.2.53"), ("www", "A", "192.0.2.1"), ("old", "A", "192.0.2.9"))
    create_view(page, view, f"10.{width % 256}.0.0/16")

    visit(page, f"zones/{name}.")
    choose(page, "View: none", view)
    override_and_hide(page)
    assert differences(ui_node, variant) == {"old": "hidden", "www": "overridden"}
    assert [rrset.to_text().split()[-1] for rrset in ui_node.dig(f"www.{name}", "A").answer] == ["192.0.2.1"]
    look(page, "views-records")

    create_zone_only_token(page, view, name)
    tokens = {token["name"]: token for token in api(ui_node, "GET", "/v1/tokens")["tokens"]}
    assert tokens[view]["write"] == [f"zone-only:{name}"]
    api(ui_node, "DELETE", f"/v1/tokens/{view}")
    page.go_back()

    page.get_by_label("Only differences").check()
    expect(rows(page, "Records of")).to_have_count(2)
    button(page, "Reset old A").click()
    save(page, "1 change")
    assert differences(ui_node, variant) == {"www": "overridden"}

    button(page, "Undo").click()
    shows(page, "This immediately removes 1 record")
    page.get_by_role("dialog").get_by_role("button", name="Undo").click()
    shows(page, "Undid the change.")
    assert differences(ui_node, variant) == {"old": "hidden", "www": "overridden"}
    link(page, "History").click()
    shows(page, "(hidden in this view)")

    visit(page, "zones/views")
    link(page, "Look up a name").click()
    page.get_by_label("Client address").fill(client)
    enter(page.get_by_label("Domain name"), f"www.{name}")
    assert cells(page, "Answer")[0][:3] == [f"www.{name}", "A", "10.0.0.5"]
    expect(page.get_by_role("list", name="Steps")).to_contain_text(f"the variant {variant}, which overrides")
    look(page, "views-lookup")

    visit(page, "search?q=10.0.0.5")
    page.get_by_role("row").filter(has_text=variant).get_by_role("link").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(variant)


def test_private_zone_is_created_and_made_public(page, ui_node):
    width = page.viewport_size["width"]
    name = f"private{width}.example"
    view = f"staff{width}"
    create_view(page, view, f"172.16.{width % 256}.0/24 !172.16.{width % 256}.9")

    visit(page, "zones/new")
    page.get_by_label("Domain name or network").fill(name)
    page.get_by_label("Name servers").fill("ns1.example.net, ns2.example.net")
    page.get_by_label("Exists only in these views").fill(view)
    expect(button(page, f"Create {name}")).to_be_visible()
    look(page, "private-new")
    button(page, f"Create {name}").click()
    shows(page, f"only in {view}")
    assert not ui_node.dig(name, "SOA").answer

    visit(page, "zones/views")
    look(page, "private-views")
    link(page, name).click()
    link(page, "Settings").click()
    page.get_by_label("Exists only in these views").fill("")
    look(page, "private-settings")
    button(page, "Save 1 change").click()
    shows(page, "would become visible to everybody.")
    look(page, "private-published")
    assert not ui_node.dig(name, "SOA").answer
    button(page, "Publish").click()
    expect(button(page, "Save 1 change")).to_be_hidden()
    assert ui_node.dig(name, "SOA").answer
