"""A browser test of the destinations of notifications."""

import pytest

from tests.support.e2e.browser import button, link, look, shows, visit
from tests.support.receivers import SECRET, running_webhook

pytestmark = pytest.mark.slow


def test_destination_is_added_tested_and_removed(page):
    dialog = page.get_by_role("dialog")
    visit(page, "cluster")
    link(page, "Notifications").click()
    button(page, "Add destination…").click()
    with running_webhook() as webhook:
        dialog.get_by_label("URL").fill(webhook.url)
        dialog.get_by_label("Name").fill("on call")
        button(dialog, "Add").click()
        shows(page, "name must be")
        look(page, "notifications-add")
        dialog.get_by_label("Name").fill("on-call")
        button(dialog, "Add").click()
        button(page, "Test on-call").click()
        shows(page, "Delivered a test message to on-call.")
        assert "Aspen: test message" in webhook.titles
        assert SECRET not in page.content()
        look(page, "notifications")

        button(page, "Remove on-call").click()
        button(page, "Remove destination").click()
        shows(page, "No destinations yet")
