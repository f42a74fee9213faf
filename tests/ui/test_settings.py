"""A browser test of the cluster's shared settings."""

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import button, link, look, rows, shows, visit

pytestmark = pytest.mark.slow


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
