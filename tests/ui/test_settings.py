"""A browser test of the cluster's shared settings."""

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import api, button, link, look, rows, shows, visit
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import running

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ui_node(tmp_path_factory):
    """These tests publish keys and delete packets, so they don't share their node."""
    with running(tmp_path_factory.mktemp("settings"), 1) as cluster:
        yield cluster.nodes[0]


def test_setting_is_set_and_unset(page):
    dialog = page.get_by_role("dialog")
    row = rows(page, "Settings").filter(has_text="rrl_exempt")
    visit(page, "cluster")
    link(page, "Settings").click()
    expect(row).to_contain_text("(default)")

    button(page, "Set dns_server.rrl_exempt").click()
    expect(dialog.get_by_label("Value")).to_have_value("127.0.0.0/8, ::1")
    dialog.get_by_label("Value").fill("the office")
    button(dialog, "Set for the cluster").click()
    shows(page, "The value was rejected")
    look(page, "settings-set")
    dialog.get_by_label("Value").fill("192.0.2.0/24, ::1")
    button(dialog, "Set for the cluster").click()
    expect(row).to_contain_text("192.0.2.0/24, ::1 on")
    expect(row).to_contain_text("(cluster)")
    look(page, "settings")

    page.get_by_label("Filter settings").fill("exempt")
    expect(rows(page, "Settings")).to_have_count(1)
    button(page, "Unset dns_server.rrl_exempt").click()
    button(dialog, "Unset").click()
    expect(row).to_contain_text("(default)")


def test_prefix_over_stored_keys_needs_consent(page, ui_node):
    dialog = page.get_by_role("dialog")
    row = rows(page, "Settings").filter(has_text="kv_prefix")
    visit(page, "cluster")
    api(ui_node, "PUT", "/v1/kv/consent/password", b"value")
    link(page, "Settings").click()

    button(page, "Set dns_server.kv_prefix").click()
    dialog.get_by_label("Value").fill("consent/")
    button(dialog, "Set for the cluster").click()
    shows(page, "1 stored key in DNS")
    button(dialog, "Publish").click()
    expect(row).to_contain_text("consent/ on")

    button(page, "Unset dns_server.kv_prefix").click()
    button(dialog, "Unset").click()
    expect(row).to_contain_text("(default)")


def test_value_that_deletes_packets_needs_consent(page, ui_node):
    dialog = page.get_by_role("dialog")
    row = rows(page, "Settings").filter(has_text="retention_secs")
    packet = sign("text")
    api(ui_node, "PUT", packet.path, packet.payload)
    visit(page, "cluster")
    link(page, "Settings").click()

    button(page, "Set pkarr.retention_secs").click()
    dialog.get_by_label("Value").fill("59")
    button(dialog, "Set for the cluster").click()
    shows(page, "stored packets within a minute")
    button(dialog, "Change anyway").click()
    expect(row).to_contain_text("59 on")
    api(ui_node, "PATCH", "/v1/config", {"unset": ["retention_secs"]})
