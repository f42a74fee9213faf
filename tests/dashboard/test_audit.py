"""Browser tests of the Audit log page, the actions on a folder of keys, and the charts."""

import json
import re

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import (
    api,
    button,
    choose,
    downloaded,
    enter,
    link,
    look,
    opened,
    shows,
    token,
    ui,
    visit,
    zone,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def own(page) -> str:
    """A label that the run at the other width doesn't use."""
    return f"w{page.viewport_size['width']}"


def keys(node, prefix: str) -> int:
    return api(node, "GET", f"/v1/folders/preview?prefix={prefix}")["keys"]


def test_audit_log_is_filtered_and_paged(page, ui_node, own):
    name = f"{own}.example"
    zone(ui_node, name, *[(f"host{number}", "A", f"192.0.2.{number}") for number in range(50)])
    api(
        ui_node,
        "PATCH",
        f"/v1/zones/{name}",
        {"settings": {"transfer_acl": [f"198.51.100.{last}" for last in range(6)]}},
    )
    token(ui_node, f"deploy-{own}", write=[f"zone:{name}"])
    visit(page, "audit")
    changes = page.get_by_role("list", name="Changes").locator("> li")
    expect(changes.first).to_contain_text(f"Token deploy-{own} created")
    token(ui_node, f"later-{own}", read=["cluster"])
    expect(changes.first).to_contain_text(f"Token later-{own} created")
    expect(changes.nth(1)).to_contain_text(f"Token deploy-{own} created")
    link(page, name).first.click()
    expect(changes.first).to_contain_text("Zone settings changed")
    button(page, "Show 3 more").click()
    shows(page, "198.51.100.5")
    look(page, "audit")
    button(page, "Show older changes").click()
    expect(changes).to_have_count(52)
    enter(page.get_by_label("Text or address"), "192.0.2.1")
    expect(changes).to_have_count(1)
    page.get_by_label("From", exact=True).fill("2999-01-01T00:00")
    button(page, "Filter").click()
    shows(page, "No changes match these filters")


@pytest.mark.nightly
def test_folder_is_exported_copied_and_deleted(page, ui_node, own):
    for key in ("from/a", "from/b/c", "to/a"):
        api(ui_node, "PUT", f"/v1/kv/{own}/{key}", key.encode())
    visit(page, f"keys/{own}/from/")
    choose(page, "Folder", "Export…")
    shows(page, "2 keys, 14 bytes.")
    lines = downloaded(page, button(page, "Download")).splitlines()
    assert [json.loads(line)["value"] for line in lines] == ["from/a", "from/b/c"]

    choose(page, "Folder", "Copy…")
    enter(page.get_by_label("Destination"), f"{own}/to")
    shows(page, "1 existing key will be skipped.")
    look(page, "folder-copy")
    page.get_by_role("dialog").get_by_role("button", name="Copy").click()
    shows(page, "Copied 1 key. Skipped 1.")
    expect(page.get_by_label("Prefix")).to_have_value(f"{own}/to/")

    choose(page, "Folder", "Delete…")
    shows(page, f"{own}/to/b/c")
    api(ui_node, "PUT", f"/v1/kv/{own}/to/late", b"not in the preview")
    look(page, "folder-delete")
    button(page, "Delete 2 keys").click()
    shows(page, "Deleted 2 keys.")
    assert (keys(ui_node, f"{own}/from/"), keys(ui_node, f"{own}/to/")) == (2, 1)


@pytest.mark.nightly
def test_search_says_how_far_it_got(page, ui_node, own):
    records = [
        {"name": f"{own}-{number}", "type": "A", "ttl": 60, "data": ["192.0.2.1"]} for number in range(201)
    ]
    api(
        ui_node,
        "POST",
        "/v1/zones",
        {"name": f"{own}.aaa", "nameservers": ["ns.example."], "records": records},
    )
    visit(page, f"search?q={own}-")
    expect(page.get_by_text(re.compile(r"Searched \d+ of \d+ zones?"))).to_be_visible()
    shows(page, "Try a more specific search.")


@pytest.mark.nightly
def test_charts_show_the_time_before_the_page_was_opened(browser, ui_node):
    wait_until(lambda: len(api(ui_node, "GET", "/v1/metrics/history")["samples"]) > 2, "the node has samples")
    with opened(browser, ui(ui_node)) as page:
        page.clock.install()
        page.clock.pause_at(page.evaluate("Date.now()") / 1_000 + 60)  # The page can't poll a second time.
        visit(page, "cluster/load")
        page.reload()
        chart = page.get_by_role("img", name="Writes per second")
        expect(chart.locator("path.line-0")).to_have_attribute("d", re.compile("M.*L"))
        page.clock.resume()
        look(page, "charts")
