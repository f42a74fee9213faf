"""Browser test of the cluster's own edits of delegations."""

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import api, choose, look, shows, visit, zone

pytestmark = pytest.mark.slow


def test_previews_and_the_history_show_delegations(page, ui_node):
    name = f"delegating{page.viewport_size['width']}.example"
    child = f"corp.{name}"
    zone(ui_node, name)
    api(ui_node, "POST", f"/v1/zones/{name}/dnssec", {})
    zone(ui_node, child)

    visit(page, f"zones/{name}/history")
    entry = page.locator(".saves > li").first
    expect(entry).to_contain_text("the cluster, to maintain a delegation")
    expect(entry.get_by_role("button", name="Undo")).to_have_count(0)
    look(page, "delegation-history")

    visit(page, f"zones/{child}")
    choose(page, "Actions", "Delete")
    shows(page, f"Aspen also changes delegations in {name}")
    expect(page.get_by_label(f"Delegations in {name}").locator(".removed").first).to_contain_text("corp")
    look(page, "delegation-delete")
