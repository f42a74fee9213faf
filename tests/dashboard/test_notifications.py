"""A browser test of the destinations of notifications."""

from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect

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
        shows(page, "Added on-call.")
        button(page, "Add destination…").click()
        dialog.get_by_label("URL").fill(webhook.url)
        button(dialog, "Add").click()
        shows(page, "The destination on-call already has this URL")
        button(dialog, "Cancel").click()

        failure = page.get_by_role("cell", name="HTTP status 403")
        webhook.status = 403
        assert page.request.post(urljoin(page.url, "/v1/notifications/on-call/test")).ok
        expect(failure).to_be_visible()
        look(page, "notifications-failing")
        webhook.status = 200
        button(page, "Test on-call").click()
        shows(page, "Delivered a test message to on-call.")
        expect(failure).to_be_hidden()
        assert "Aspen: test message" in webhook.titles
        assert SECRET not in page.content()
        look(page, "notifications")

        button(page, "Remove on-call").click()
        button(page, "Remove destination").click()
        shows(page, "No destinations yet")
