"""Browser tests of the cluster's shared settings, and of the allow list, which changes one."""

import pytest
from playwright.sync_api import expect

from aspen.config.shared import shareable_settings
from tests.support.e2e.browser import api, button, link, look, rows, shows, token, visit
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
    expect(dialog.get_by_role("textbox")).to_have_value("127.0.0.0/8, ::1")
    dialog.get_by_role("textbox").fill("the office")
    button(dialog, "Set for the cluster").click()
    shows(page, "The value was rejected")
    look(page, "settings-set")
    dialog.get_by_role("textbox").fill("192.0.2.0/24, ::1")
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
    row = rows(page, "Settings").filter(has_text="dns_server.kv_prefix")
    visit(page, "cluster")
    api(ui_node, "PUT", "/v1/kv/consent/password", b"value")
    link(page, "Settings").click()

    button(page, "Set dns_server.kv_prefix").click()
    dialog.get_by_role("textbox").fill("consent/")
    button(dialog, "Set for the cluster").click()
    shows(page, "1 stored key in DNS")
    button(dialog, "Publish").click()
    expect(row).to_contain_text("consent/ on")

    button(page, "Unset dns_server.kv_prefix").click()
    button(dialog, "Unset").click()
    expect(row).to_contain_text("(default)")


def test_value_that_deletes_packets_needs_consent(page, ui_node):
    dialog = page.get_by_role("dialog")
    row = rows(page, "Settings").filter(has_text="pkarr.retention_secs")
    packet = sign("text")
    api(ui_node, "PUT", packet.path, packet.payload)
    visit(page, "cluster")
    link(page, "Settings").click()

    button(page, "Set pkarr.retention_secs").click()
    dialog.get_by_role("textbox").fill("59")
    button(dialog, "Set for the cluster").click()
    shows(page, "stored packets within a minute")
    button(dialog, "Change anyway").click()
    expect(row).to_contain_text("59 on")
    api(ui_node, "PATCH", "/v1/config", {"unset": ["retention_secs"]})


@pytest.mark.nightly
def test_settings_are_described_and_changed_together(page, ui_node):
    def shared() -> dict:
        settings = api(ui_node, "GET", "/v1/config")["settings"]
        return {each["name"]: each["value"] for each in settings if each["is_shared"]}

    def add(label: str, name: str) -> None:
        dialog.get_by_label(label).select_option(name)
        button(dialog, "Add").click()

    dialog = page.get_by_role("dialog")
    before = shared()
    visit(page, "cluster/settings")
    expect(rows(page, "Settings").locator("td:first-child .note:not(:empty)")).to_have_count(
        len(shareable_settings())
    )
    button(page, "Set dns_server.forward_for").click()
    expect(dialog).to_contain_text("Networks whose machines may use this node")
    dialog.get_by_role("textbox", name="forward_for").fill("127.9.0.0/16")
    add("Also set", "dns_server.resolvers")
    dialog.get_by_role("textbox", name="resolvers").fill("127.0.9.1:5399")
    add("Also set", "dns_server.enable_dht_publish")
    dialog.get_by_role("combobox", name="enable_dht_publish").select_option("false")
    look(page, "settings-together")
    button(dialog, "Set for the cluster").click()
    shows(page, "Set dns_server.forward_for, dns_server.resolvers")
    assert shared() == before | {
        "dns_server.forward_for": ["127.9.0.0/16"],
        "dns_server.resolvers": ["127.0.9.1:5399"],
        "dns_server.enable_dht_publish": False,
    }
    button(page, "Unset dns_server.resolvers").click()
    add("Also unset", "dns_server.forward_for")
    dialog.get_by_label("Also unset").select_option("dns_server.enable_dht_publish")
    expect(dialog.locator("select:invalid")).to_have_count(1)
    button(dialog, "Add").click()
    button(dialog, "Unset").click()
    shows(page, "Unset dns_server.resolvers, dns_server.forward_for")
    assert shared() == before


@pytest.mark.nightly
def test_allow_list_is_edited_and_a_packet_deleted(page, ui_node):
    ours, theirs = sign("ours"), sign("theirs")
    dialog = page.get_by_role("dialog")
    visit(page, "packets", token(ui_node, ours.z32, write=["packets"]))
    shows(page, "No allowed keys.")
    button(page, "Allow a key").click()
    dialog.get_by_label("Public key").fill(f"https://{ours.z32}/")
    dialog.get_by_label("Reason").fill("laptop")
    look(page, "packets-allow")
    button(dialog, "Allow").click()
    expect(rows(page, "Allowed keys")).to_contain_text(["laptop"])
    assert ui_node.request("PUT", theirs.path, theirs.payload).status == 403
    api(ui_node, "PUT", ours.path, ours.payload)
    expect(rows(page, "Stored packets").filter(has_text=ours.z32)).to_have_count(1)
    api(ui_node, "PUT", f"/v1/packets/denied/{theirs.z32}", b"spam")
    expect(rows(page, "Denied keys").filter(has_text=theirs.z32)).to_contain_text("spam")
    look(page, "packets-lists")

    link(rows(page, "Allowed keys"), ours.z32).click()
    shows(page, "Last published")
    look(page, "packets-allowed")
    button(page, "Delete packet").click()
    button(dialog, "Delete packet").click()
    expect(page.locator("dt")).to_have_text(["State", "Signed", "Deleted"])
    button(page, "Remove from allowed keys").click()
    shows(page, "No allowed keys.")
    api(ui_node, "PATCH", "/v1/config", {"unset": ["open_publishing"]})
