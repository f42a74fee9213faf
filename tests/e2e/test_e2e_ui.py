"""Zones, packets, keys and services in a real browser: it shows what the API says, and follows it."""

import base64
from urllib.parse import quote

import pytest
from browser import api, button, cells, downloaded, enter, link, opened, rows, shows, ui
from clients import sign
from cluster import NodeProcess, running
from playwright.sync_api import Locator, Page, expect

pytestmark = pytest.mark.long

SCRIPT = "<script>document.title = 'run'</script>"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A cluster of one, which counts every other query."""
    with running(tmp_path_factory.mktemp("ui"), 1, settings={"ASPEN_DNS_SERVER_QUERY_LOG_EVERY": "2"}) as one:
        yield one.nodes[0]


@pytest.fixture
def page(browser, node):
    with opened(browser, ui(node, "cluster")) as page:
        yield page


def put(node: NodeProcess, key: str | bytes, value: bytes) -> dict:
    return api(node, "PUT", f"/v1/kv/{quote(key, safe='')}", value)


def value(page: Page) -> Locator:
    return page.get_by_role("region", name="Value", exact=True).locator("pre")


def test_a_packet_is_decoded_and_its_signature_told(page, node):
    packet = sign("relay=https://ui.example./", more=("@ A 192.0.2.7", "note TXT \\<b\\>bold\\</b\\>"))
    api(node, "PUT", packet.path, packet.payload)
    page.goto(ui(node, "packets"))
    field, facts = page.get_by_label("Public key", exact=True), page.locator(".packet-facts")
    enter(field, "too short")
    expect(page.get_by_role("alert").filter(has_text="52 characters")).to_be_visible()
    enter(field, f"_iroh.{packet.z32.upper()}.aspen.local")
    shows(page, "verified with this key")
    expect(facts).to_contain_text(f"{len(packet.payload)} of 1,072 bytes")
    expect(facts).to_contain_text(str(api(node, "GET", f"/v1/packets/{packet.z32}")["timestamp_us"]))
    records = {f"{name} {kind} {data}" for name, _, _, kind, data in cells(page, "Records of the packet")}
    assert records == {'_iroh TXT "relay=https://ui.example./"', "@ A 192.0.2.7", 'note TXT "<b>bold</b>"'}
    page.get_by_role("tab", name="Fields").click()
    assert cells(page, "Fields of the payload")[0][:3] == ["0–63", "64", "signature"]
    page.get_by_role("tab", name="Bytes").click()
    assert downloaded(page, button(page, "Download the payload")) == packet.payload
    # Another packet comes in: the list of changes shows it by itself.
    node.put(other := sign("relay=https://later.example./"))
    expect(link(page, other.z32)).to_be_visible()
    api(node, "DELETE", f"/v1/packets/{packet.z32}")
    button(page, "Look up").click()
    expect(facts).to_contain_text("An operator deleted it")
    enter(field, "y" * 52)
    shows(page, "Nothing is stored under this key")


def test_keys_are_browsed_and_change_as_they_are_written(page, node):
    revision = put(node, "shop/apples", b"12")["revision"]
    put(node, "shop/fruit/pears", b"3")
    put(node, "shop/settings", b'{"open": true, "name": "<img src=x onerror=alert(1)>"}')
    put(node, b"shop/\x00\xff", bytes(range(256)))
    page.goto(ui(node, "keys/"))
    page.get_by_role("link", name="shop/", exact=True).click()
    keys, last_change = rows(page, "Keys"), rows(page, "Changes").first
    expect(keys.locator(":scope > :first-child")).to_have_text(["\\x00\\xff", "apples", "fruit/", "settings"])
    keys.get_by_role("link", name="settings").click()
    expect(value(page)).to_contain_text('"name": "<img src=x onerror=alert(1)>"')
    assert page.locator("pre img").count() == 0
    keys.get_by_role("link", name="\\x00\\xff").click()
    expect(value(page)).to_contain_text("00f0  f0 f1")
    page.reload()
    expect(value(page)).to_contain_text("00f0  f0 f1")
    keys.get_by_role("link", name="apples").click()
    expect(value(page)).to_have_text("12")
    expect(page.get_by_role("region", name="Value", exact=True)).to_contain_text(f"revision {revision:,}")
    # Written by somebody else: value, list and changes follow without a reload.
    put(node, "shop/apples", b"13")
    expect(value(page)).to_have_text("13")
    put(node, "shop/zucchini", SCRIPT.encode())
    expect(keys.get_by_role("link", name="zucchini")).to_be_visible()
    expect(last_change).to_contain_text("shop/zucchini")
    api(node, "DELETE", "/v1/kv/shop%2Fzucchini")
    expect(keys.get_by_role("link", name="zucchini")).to_be_hidden()
    expect(last_change).to_contain_text("delete")
    button(page, "The value before").click()
    expect(value(page)).to_have_text("12")
    page.reload()
    expect(value(page)).to_have_text("13")
    put(node, "größe/grün", b"no ASCII")
    page.goto(ui(node, f"keys/?key={quote('größe/grün')}"))
    expect(value(page)).to_have_text("no ASCII")
    put(node, "..", b"a key that is no way up")
    page.goto(ui(node, "keys/?key=.."))
    expect(value(page)).to_have_text("a key that is no way up")


def test_a_folder_of_many_keys_costs_a_few_requests(page, node):
    for hundred in range(9):
        keys = (b"many/%d/%d%02d" % (hundred // 3, hundred, n) for n in range(100))
        api(
            node,
            "POST",
            "/v1/kv",
            {"pairs": [{"key": base64.b64encode(k).decode(), "value": ""} for k in keys]},
        )
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.goto(ui(node, "keys/many/"))
    expect(rows(page, "Keys")).to_have_count(3)
    assert sum("/v1/kv?" in url for url in asked) <= 4
    page.goto(ui(node, "keys/many/1/"))
    expect(rows(page, "Keys")).to_have_count(200)
    button(page, "More keys").click()
    expect(rows(page, "Keys")).to_have_count(300)


def test_services_and_rights_are_shown(page, node):
    page.goto(ui(node, "services"))
    shows(page, "No services are registered")
    api(node, "PUT", "/v1/tokens/deploy", {"write": ["zone:a.test"]})
    api(node, "PUT", "/v1/tsig-keys/k", {"only": ["a.test TXT"]})
    put(node, "aspen/services/web/c/drained", b"")
    for name, more in (("a", {"tags": ["blue"]}), ("b", {"passing": False, "output": "refused"}), ("c", {})):
        api(
            node,
            "PUT",
            f"/v1/services/web/{name}?ttl_ms=600000",
            {"addresses": ["192.0.2.1"], "port": 80, **more},
        )
    expect(rows(page, "Instances")).to_have_count(3)
    assert cells(page, "Instances") == [
        ["web", "a", "passing", "192.0.2.1", "80", "blue", "–"],
        ["web", "b", "failing", "192.0.2.1", "80", "–", "refused"],
        ["web", "c", "drained", "192.0.2.1", "80", "–", "–"],
    ]
    assert cells(page, "Tokens") == [["deploy", "–", "zone:a.test", "for ever"]]
    assert cells(page, "TSIG keys") == [["k.", "hmac-sha256", "a.test TXT"]]
    for path in ("/v1/tokens/deploy", "/v1/tsig-keys/k", "/v1/kv?prefix=aspen%2Fservices%2F"):
        api(node, "DELETE", path)
