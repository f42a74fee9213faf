"""A browser test of the forwarding rules."""

import pytest

from tests.support.e2e.browser import api, button, link, look, shows, visit

pytestmark = pytest.mark.slow


def test_rule_is_created_changed_deleted_and_restored(page, ui_node):
    view = f"branch{page.viewport_size['width']}"
    rule = f"ad.corp.example ({view})"
    dialog = page.get_by_role("dialog")

    def stored():
        return [
            each["servers"] for each in api(ui_node, "GET", "/v1/forwards")["rules"] if each["view"] == view
        ]

    api(ui_node, "PUT", f"/v1/views/{view}", {})
    visit(page, "zones")
    look(page, "forwarding-link")
    link(page, "Forwarding").click()
    button(page, "New rule…").click()
    dialog.get_by_label("Domain").fill("ad.corp.example")
    dialog.get_by_label("View").select_option(view)
    dialog.get_by_label("Servers").fill("0.0.0.0")
    button(page, "Create").click()
    shows(page, "is not the address of a single host")
    look(page, "forwarding-new")
    dialog.get_by_label("Servers").fill("192.0.2.10")
    button(page, "Create").click()
    shows(page, f"Saved the rule for {rule}. The rule has no effect")

    button(page, f"Edit {rule}").click()
    dialog.get_by_label("Servers").fill("192.0.2.10\n192.0.2.11:5353")
    button(page, "Save").click()
    shows(page, "192.0.2.10, 192.0.2.11:5353")
    look(page, "forwarding-list")

    button(page, f"Delete {rule}").click()
    button(page, "Delete rule").click()
    shows(page, "Deleted the rule")
    assert stored() == []
    button(page, "Undo").click()
    shows(page, "Restored the rule")
    assert stored() == [["192.0.2.10", "192.0.2.11:5353"]]
    api(ui_node, "DELETE", f"/v1/forwards?suffix=ad.corp.example&view={view}")

    button(page, "New rule…").click()
    dialog.get_by_label("Domain").fill("10.32.0.0/23")
    dialog.get_by_label("View").select_option(view)
    dialog.get_by_label("Servers").fill("127.0.0.10")
    button(page, "Create").click()
    shows(page, "Saved 2 rules.")
    assert stored() == [["127.0.0.10"]] * 2
    for octet in (0, 1):
        api(ui_node, "DELETE", f"/v1/forwards?suffix={octet}.32.10.in-addr.arpa&view={view}")
    api(ui_node, "DELETE", f"/v1/views/{view}")
