"""Browser tests of the Services, Key-value and Packets pages, and the Access tab."""

import base64
import json
import re
import secrets
from urllib.parse import quote

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.e2e.browser import (
    api,
    button,
    cells,
    downloaded,
    enter,
    link,
    look,
    rows,
    shows,
    token,
    visit,
    zone,
)
from tests.support.e2e.clients import sign, texts
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def own(page) -> str:
    """A label that the run at the other width doesn't use."""
    return f"w{page.viewport_size['width']}"


def put(node, key: str | bytes, value: bytes, query: str = "") -> dict:
    return api(node, "PUT", f"/v1/kv/{quote(key, safe='')}{query}", value)


def stored(node, key: str) -> bytes | None:
    answer = node.request("GET", f"/v1/kv/{quote(key, safe='')}")
    return base64.b64decode(answer.json["value"]) if answer.status == 200 else None


def value(page: Page) -> Locator:
    return page.get_by_role("tabpanel").locator("pre")


def press(page: Page, name: str, then: str = "") -> None:
    """Click the button with exactly this name, then wait for the text `then`."""
    page.get_by_role("button", name=name, exact=True).click()
    if then:
        shows(page, then)


@pytest.mark.nightly
def test_large_service_is_listed_in_full(page, ui_node, own):
    for number in range(200):
        api(
            ui_node,
            "PUT",
            f"/v1/services/{own}/i{number}?ttl_ms=600000",
            {"addresses": [f"192.0.2.{number}"]},
        )
    visit(page, f"services?q={own}")
    shows(page, "200 of 200 in DNS")
    expect(page.get_by_role("button", name=f"Drain {own}")).to_have_count(200)
    api(ui_node, "DELETE", f"/v1/kv?prefix=aspen/services/{own}/")


@pytest.mark.nightly
def test_instances_are_drained_undrained_and_removed(page, ui_node, own):
    def register(name: str, last: int, **more: object) -> None:
        body = {"addresses": [f"192.0.2.{last}"], "port": 80, **more}
        api(ui_node, "PUT", f"/v1/services/{own}/{name}?ttl_ms=600000", body)

    def in_dns(*lasts: int) -> None:
        name, wanted = f"{own}.service.aspen.local.", [f"192.0.2.{last}" for last in lasts]
        wait_until(lambda: texts(ui_node.dig(name, "A"), "A") == wanted, f"DNS has {wanted}")

    register("a", 1, tags=["blue"])
    register("b", 2)
    register("c", 3, passing=False, output="503 from <b>/health</b>: " + "read-only " * 12)
    put(ui_node, f"aspen/services/{own}/d", b'{"addresses": ["2001:db8::4"], "port": 80}')  # nobody renews it
    put(ui_node, f"aspen/services/{own}/e", b"no instance")
    visit(page, f"services?q={own}")
    assert [row[1] for row in cells(page, "Instances")[1:]] == ["passing", "passing", "failing", "stale"]
    press(
        page, f"Drain {own} a", f"{own} / a is drained. New clients will use other instances within 5 seconds"
    )
    expect(button(page, f"Undrain {own} a")).to_be_focused()
    shows(page, "drained by you just now")
    look(page, "services")
    register("a", 1)
    in_dns(2)
    expect(button(page, "Remove")).to_have_count(1)
    press(page, f"Remove {own} d", f"Removed {own} / d")
    press(page, "Undo", f"Restored {own} / d")
    press(page, f"Remove {own} d", f"Removed {own} / d")
    register("d", 4, passing=False)
    press(page, "Undo", "Could not undo")
    api(ui_node, "DELETE", f"/v1/services/{own}/d")
    press(page, f"Drain {own} b", "Drain the last healthy instance")
    look(page, "services-last")
    press(page, "Drain b", f"{own} / b is drained. New clients will get no address")
    in_dns()
    press(page, "Undo", "b is back in DNS")
    page.get_by_label("Problems only").check()
    expect(rows(page, "Instances").locator("td:first-child")).to_have_text(["a", "c"])
    press(page, f"Undrain {own} a", "a is back in DNS")
    in_dns(1, 2)
    press(page, "Register a service…", f"--addr {ui_node.addr}")
    visit(page, "services", token(ui_node, f"see-{own}", read=[f"keys:aspen/services/{own}/"]))
    shows(page, "Draining requires write permission")
    expect(page.locator("main button")).to_have_count(0)


@pytest.mark.nightly
def test_binary_keys_are_browsed_and_updated_live(page, ui_node, own):
    many = (base64.b64encode(f"{own}/many/{at}".encode()).decode() for at in range(100, 400))
    for _ in range(3):
        api(ui_node, "POST", "/v1/kv", {"pairs": [{"key": next(many), "value": ""} for _ in range(100)]})
    put(
        ui_node, f"{own}/{'größe' * 30}", b'{"id": 12345678901234567890, "a": "<img src=x>%s"}' % (b"y" * 300)
    )
    put(ui_node, own.encode() + b"/\x00\xff", bytes(range(256)))
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    visit(page, f"keys/{own}/")
    expect(rows(page, "Keys").get_by_role("link")).to_have_text(["\\x00\\xff", "größe" * 30, "many/"])
    assert sum("/v1/kv?" in url for url in asked) == 2, "the contents of folders are skipped"
    link(page, "größe").click()
    expect(value(page)).to_contain_text('"id": 12345678901234567890, "a": "<img src=x>')
    look(page, "keys")
    link(page, "\\x00\\xff").click()
    page.reload()
    expect(value(page)).to_contain_text("00f0  f0 f1")
    press(page, "Edit", "can’t be edited as text")
    page.get_by_label("upload a file").set_input_files({"name": "f", "mimeType": "a/b", "buffer": b"\0\1"})
    shows(page, "(2 bytes of binary data)")
    press(page, "Save", "Saved")
    assert downloaded(page, button(page, "Download")) == b"\0\1"
    put(ui_node, own.encode() + b"/\x00\xff", b"by another")
    expect(value(page)).to_have_text("by another")
    expect(rows(page, "Changes")).to_have_count(2)
    link(page, "many/").click()
    expect(rows(page, "Keys")).to_have_count(200)
    press(page, "Load more")
    expect(rows(page, "Keys")).to_have_count(300)


def test_a_value_is_compared_saved_after_a_conflict_and_undone(page, ui_node, own):
    key, typed = f"edit-{own}/süß", page.get_by_role("textbox", name="Value")
    visit(page, f"keys/edit-{own}/")
    press(page, "New key…")
    page.keyboard.type("süß\n")
    expect(typed).to_be_focused()
    page.keyboard.type("a\nport=80\nz")
    page.keyboard.press("Control+s")
    shows(page, f"Saved {key}.")
    press(page, "Edit")
    typed.fill("a\nport=81\nz")
    page.reload()
    expect(page.locator(".difference li")).to_have_text(["a", "− port=80", "+ port=81", "z"])
    put(ui_node, key, b"a\nport=99\nz", "?ttl_ms=600000")
    press(page, "Save", "Conflict: someone else changed this key")
    look(page, "keys-conflict")
    expect(page.get_by_label("Changes in the stored version")).to_contain_text("+ port=99")
    expect(page.get_by_label("Changes in your version")).to_contain_text("+ port=81")
    page.get_by_label("Keep the stored version").check()
    typed.fill("a\nport=82\nz")
    press(page, "Save", "Choose which version")
    page.get_by_label("Keep your version").check()
    press(page, "Save", f"Saved {key}.")
    assert stored(ui_node, key) == b"a\nport=82\nz"
    press(page, "Undo", f"Restored {key}.")
    assert stored(ui_node, key) == b"a\nport=99\nz"
    press(page, "Delete", "Key not found")
    page.keyboard.press("Control+z")
    expect(value(page)).to_contain_text("port=99")
    lease = api(ui_node, "GET", f"/v1/kv/{quote(key)}")["lease"]  # the first one has ended with its key
    put(ui_node, f"edit-{own}/lock", b"", f"?lease={lease}")
    press(page, "Revoke lease…", "This deletes 2 keys")
    look(page, "keys-lease")
    press(page, "Delete 2 keys", f"Revoked lease {lease}")
    assert stored(ui_node, key) is None


def test_limited_token_edits_only_its_keys(page, ui_node, own):
    for folder in ("mine", "seen", "hidden"):
        put(ui_node, f"{folder}-{own}/a", b"1")
    visit(
        page, "keys/", token(ui_node, f"app-{own}", write=[f"keys:mine-{own}/"], read=[f"keys:seen-{own}/"])
    )
    expect(rows(page, "Keys").get_by_role("link")).to_have_text([f"mine-{own}/", f"seen-{own}/"])
    visit(page, f"keys/seen-{own}/?key=seen-{own}/a")
    shows(page, "Read-only access. Editing requires write permission for this key.")
    expect(button(page, re.compile("Edit|Delete"))).to_have_count(0)
    visit(page, f"keys/mine-{own}/?key=mine-{own}/a")
    press(page, "Edit")
    page.get_by_role("textbox", name="Value").fill("2" * 30_000)
    other = token(ui_node, f"next-{own}", write=[f"keys:mine-{own}/"])
    api(ui_node, "DELETE", f"/v1/tokens/app-{own}")
    press(page, "Sign in")
    enter(page.get_by_label("Token", exact=True), other)
    expect(button(page, f"next-{own}")).to_be_visible()
    press(page, "Save", "Saved")
    assert stored(ui_node, f"mine-{own}/a") == b"2" * 30_000


@pytest.mark.nightly
def test_packets_are_listed_and_filtered(page, ui_node, own):
    packets = [sign(f"user-data=listed-{own}-{number:02}") for number in range(27)]
    for packet in packets:
        ui_node.put(packet)
    listed = page.get_by_role("table", name="Stored packets").get_by_role("link")
    visit(page, f"packets?text=listed-{own}")
    expect(listed).to_have_count(25)
    button(page, "Show more packets").click()
    expect(listed).to_have_count(27)
    expect(listed.nth(25)).to_be_focused()
    enter(page.get_by_label("Text or address"), f"listed-{own}-07")
    expect(listed).to_have_count(1)
    expect(listed).to_have_attribute("href", f"#/packets/{packets[7].z32}")
    assert cells(page, "Stored packets")[0][:2] == [packets[7].z32, f'_iroh TXT "user-data=listed-{own}-07"']
    look(page, "stored-packets")
    page.get_by_label("Published", exact=True).select_option("Over a day ago")
    button(page, "Filter").click()
    shows(page, "No packets match these filters")


@pytest.mark.nightly
def test_a_packet_is_decoded_and_its_key_denied(page, ui_node):
    packet = sign("relay=https://ui.example./", more=("@ A 192.0.2.7", "note TXT \\<b\\>bold\\</b\\>"))
    ui_node.put(packet)
    visit(page, "packets")
    link(page, "Recent changes").click()
    expect(link(page.get_by_role("table", name="Recent changes"), packet.z32)).to_be_visible()
    enter(page.get_by_label("Public key"), "too short")
    shows(page, "A public key has 52 characters")
    enter(page.get_by_label("Public key"), f"_iroh.{packet.z32.upper()}.aspen.local")
    expect(page.get_by_text("valid", exact=True)).to_be_visible()
    records = {" ".join(row[:3]) for row in cells(page, "Packet records")}
    assert records == {'_iroh TXT "relay=https://ui.example./"', "@ A 192.0.2.7", 'note TXT "<b>bold</b>"'}
    page.get_by_role("tab", name="Fields").click()
    assert cells(page, "Payload fields")[0][::2] == ["signature", "0–63"]
    page.get_by_role("tab", name="Bytes").click()
    assert downloaded(page, button(page, "Download payload")) == packet.payload
    press(page, "Deny this key…")
    page.keyboard.type("Betrüger\n")
    shows(page, "… is denied.")
    page.get_by_role("tab", name="Records").click()
    look(page, "packets")
    assert api(ui_node, "GET", "/v1/packets/denied")["keys"][packet.z32] == "Betrüger"
    assert ui_node.request("PUT", packet.path, packet.payload).status == 403
    press(page, "Undo", "is no longer denied")
    assert ui_node.request("PUT", packet.path, packet.payload).status == 204
    press(page, "Deny this key…")
    page.get_by_label("Also delete").check()
    press(page, "Deny", "An operator deleted the packet")
    visit(page, f"packets/{'y' * 52}", token(ui_node, packet.z32, read=["packets"]))
    shows(page, "No packet found")
    expect(link(page, packet.z32)).to_be_visible()
    expect(button(page, re.compile("Deny|Allow|Edit|Remove|Delete"))).to_have_count(0)


def test_tokens_and_tsig_keys_are_shown_once_and_withdrawn(page, ui_node, own):
    zone(ui_node, f"{own}.example.")
    visit(page, "access")
    press(page, "New token…")
    enter(page.get_by_label("Name", exact=True), f"office-{own}")
    shows(page, "Select at least one permission")
    page.get_by_label(f"Write {own}.example").check()
    page.get_by_label("Read queries").check()
    enter(page.get_by_label("Other prefix"), "büro/")
    page.get_by_text("Restrict to specific records").click()
    page.get_by_label("Names and types").fill("_acme-challenge.* TXT")
    look(page, "access-token")
    press(page, "Create", "won’t be shown again")
    bearer = {"Authorization": f"Bearer {page.locator('dialog code').inner_text()}"}
    told = ui_node.request("GET", "/v1/tokens/self", None, bearer).json
    rights = [[f"zone:{own}.example"], ["keys:büro/", "queries"], ["_acme-challenge.* TXT"]]
    assert [told["write"], told["read"], told["only"]] == rights
    press(page, "Done")
    press(page, f"Edit office-{own}")
    page.get_by_label("Read queries").uncheck()
    enter(page.get_by_label("New secret"), "weak")
    shows(page, "secret must be 32 to 128 characters")
    look(page, "access-token-edit")
    enter(page.get_by_label("New secret"), secret := secrets.token_hex())
    shows(page, f"Saved office-{own}")
    bearer = {"Authorization": f"Bearer office-{own}.{secret}"}
    told = ui_node.request("GET", "/v1/tokens/self", None, bearer).json
    assert [told["write"], told["read"], told["only"]] == [rights[0], ["keys:büro/"], rights[2]]
    press(page, "New token…")
    page.get_by_label("Name", exact=True).fill(f"supplied-{own}")
    page.get_by_label("Read packets").check()
    enter(page.get_by_label("Secret"), secret := secrets.token_hex())
    shows(page, f"supplied-{own}.{secret}")
    press(page, "Done")
    press(page, "New token…")
    page.get_by_label("Write pkarr relay URL").check()
    enter(page.get_by_label("Name", exact=True), f"fleet-{own}")
    shows(page, f"https://NAME/pkarr/fleet-{own}.")
    press(page, "Done")
    press(page, "New TSIG key…")
    page.keyboard.type(f"{own}.key\n")
    assert len(base64.b64decode(page.locator("dialog code").inner_text())) == 32
    api(ui_node, "PATCH", f"/v1/zones/{own}.example.", {"settings": {"transfer_keys": [f"{own}.key"]}})
    page.reload()
    shows(page, f"Write: {own}.example")
    look(page, "access")
    press(page, f"Remove {own}.key", f"Transfers and updates of {own}.example that use this key")
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    shows(page, f"Removed {own}.key")
    press(page, f"Revoke office-{own}")
    page.get_by_role("dialog").get_by_role("button", name="Revoke").click()
    shows(page, f"Revoked office-{own}")
    assert ui_node.request("GET", "/v1/tokens/self", None, bearer).status == 403
    assert own not in json.dumps(api(ui_node, "GET", "/v1/tsig-keys"))
