"""The dashboard in a real browser, over real nodes: it shows what the API says, and changes as that does."""

import base64
import json
import re
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import npm
import pytest
from browser import chromium, opened
from clients import HOST, sign
from cluster import Cluster, NodeProcess, https_settings, running, started
from playwright.sync_api import Locator, Page, expect
from processes import wait_until

pytestmark = pytest.mark.long

AXE = "axe-core@4.10.3"
TOKEN = "a token that only tests know"
SCRIPT = "<script>document.title = 'run'</script>"


@pytest.fixture(scope="module")
def browser():
    with chromium() as one:
        yield one


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A cluster of one, which counts every other query."""
    with running(tmp_path_factory.mktemp("ui"), 1, settings={"ASPEN_DNS_SERVER_QUERY_LOG_EVERY": "2"}) as one:
        yield one.nodes[0]


@pytest.fixture
def page(browser, node):
    """The overview of that node."""
    with opened(browser, ui(node)) as page:
        expect(page.locator(".verdict")).to_contain_text("leads")
        yield page


def ui(node: NodeProcess, view: str = "") -> str:
    return f"{node.addr}/ui/#/{view}"


def api(node: NodeProcess, method: str, path: str, body: bytes | dict | None = None):
    """A request that must succeed; what it answers."""
    answer = node.request(method, path, json.dumps(body).encode() if isinstance(body, dict) else body)
    assert answer.status in (200, 201, 204), answer.body
    return answer.body and answer.json


def put(node: NodeProcess, key: str | bytes, value: bytes) -> dict:
    return api(node, "PUT", f"/v1/kv/{quote(key, safe='')}", value)


def zone(node: NodeProcess, name: str, *records: tuple[str, str, str]) -> None:
    """A zone with records of `(name, type, data)`."""
    api(node, "POST", "/v1/zones", {"name": name, "nameservers": ["ns1"]})
    for owner, kind, data in records:
        change = {"op": "add", "name": owner, "type": kind, "ttl": 300, "data": [data]}
        api(node, "POST", f"/v1/zones/{name}/records", {"changes": [change]})


def rows(page: Page, caption: str) -> Locator:
    return page.get_by_role("table", name=caption).locator("tbody tr")


def cells(page: Page, caption: str) -> list[list[str]]:
    """The texts of a table, once it is there."""
    rows(page, caption).first.wait_for()
    return rows(page, caption).evaluate_all("all => all.map(r => [...r.cells].map(c => c.innerText.trim()))")


def link(page: Page, name: str) -> Locator:
    return page.get_by_role("link", name=name)


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name)


def value(page: Page) -> Locator:
    return page.get_by_role("region", name="Value", exact=True).locator("pre")


def shows(page: Page, text: str) -> None:
    expect(page.get_by_text(text).last).to_be_visible()


def enter(field: Locator, text: str) -> None:
    field.fill(text)
    field.press("Enter")


def downloaded(page: Page, name: str) -> bytes:
    with page.expect_download() as download:
        button(page, name).click()
    return Path(download.value.path()).read_bytes()


# --- a cluster --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three nodes in no hurry to elect another leader: a browser that starts takes the whole machine."""
    cluster = Cluster(tmp_path_factory.mktemp("ui"), 3, profile="default")
    for node in cluster:
        node.settings["ASPEN_NODE_NAME"] = f"db-{node.node_id}"
    with started(cluster):
        yield cluster


def test_a_followers_page_says_what_only_the_leader_knows_and_who_its_peers_are(browser, three):
    (follower, other), leader = three.followers(), three.leader()
    with opened(browser, ui(follower)) as page:
        its_dashboard = f"the dashboard of node {leader.node_id} (db-{leader.node_id})"
        expect(page.locator("p.note").first).to_contain_text(f"{its_dashboard} shows them")
        to_the_leader = link(page, f"the dashboard of node {leader.node_id} ")
        expect(to_the_leader).to_have_attribute("href", f"{leader.addr}/ui/")
        expect(rows(page, "Members").get_by_role("link", name="dashboard")).to_have_count(2)
        expect(page.locator(".map .leader .number")).to_have_text(str(leader.node_id))
        expect(page.locator(".map .own .number")).to_have_text(str(follower.node_id))
        button(page, "In flight").click()
        shows(page, "Messages of the leader that this member")
    with opened(browser, ui(leader, "peers")) as page:
        for each in (follower, other):  # nodes of other tests may be known, too
            expect(rows(page, "Peers").filter(has_text=each.identity.z32)).to_contain_text("direct")
            (row,) = (row for row in cells(page, "Peers") if row[1] == each.identity.z32)
            (peer,) = (p for p in api(leader, "GET", "/v1/peers")["peers"] if p["endpoint_id"] == row[1])
            assert row[0].split() == [str(peer["node_id"]), f"db-{each.node_id}"]
            assert row[2] == peer["path"] == "direct"
            assert row[4] in {connection["address"] for connection in peer["connections"]}
            assert {"gossip", "raft"} <= set(row[5].split(", "))
        page.get_by_label("Filter").fill(other.identity.z32)
        expect(rows(page, "Peers")).to_have_count(1)


def test_the_leaders_page_shows_the_cluster_as_the_api_has_it_and_a_follower_that_dies(browser, three):
    leader, killed = three.leader(), three.followers()[0]
    own, dead = leader.node_id, killed.node_id
    with opened(browser, ui(leader)) as page:
        expect(page.locator(".verdict")).to_contain_text("This node leads")
        expect(page.locator(".map .leader .number")).to_have_text(str(own))
        expect(page.locator(".map .node")).to_have_count(3)
        expect(page.locator(".map .edge text")).to_have_text(["up to date"] * 2)
        status, table = leader.status(), cells(page, "Members of the cluster")
        for row, member in zip(table, status["members"], strict=True):
            assert row[0].split()[0] == str(member["node_id"])
            assert f"db-{member['node_id']}" in row[0]
            assert (row[2], row[-2:]) == ("0", [member["endpoint_id"], status["version"]])
            assert "this node" in row[0] or row[5] == "direct"
        expect(page.locator(".facts")).to_contain_text(f"port {leader.dns_port}")
        expect(page.locator(".pulse")).to_have_text(f"node {own} · healthy")
        expect(page.locator(".pulse")).to_have_attribute("title", f"node {own} (db-{own})")
        outlook = page.locator(".outlook")
        expect(outlook).to_have_text("All 3 members are heard. Writes continue after 1 more loss.")
        checks = api(leader, "GET", "/health")["checks"]
        assert page.locator(".checks .badge").all_inner_texts() == [check["name"] for check in checks]

        # Queries come: the plot's figure rises, and the table counts them by transport.
        for _ in range(40):
            leader.dig("nothing.aspen.local.")
        rate = page.locator(".figure", has_text="DNS answers per second").locator(".plot-now")
        expect(rate).not_to_have_text("0")
        expect(page.get_by_role("row", name=re.compile("^udp")).locator("td").nth(2)).not_to_have_text("0")
        page.get_by_role("img", name="DNS answers per second").press("Home")
        expect(page.locator(".plot-reading").first).to_contain_text("s ago:")

        killed.kill()
        expect(page.locator(".map .edge.bad text")).to_have_text("silent")
        silent = rows(page, "Members").filter(has_text="silent").locator("td")
        expect(silent.first).to_have_text(f"{dead} db-{dead}")
        expect(outlook).to_contain_text(f"Node {dead} (db-{dead}) is silent. 2 of 3 voters heard:")
        expect(outlook).to_contain_text("heard: the next loss stops all writes.")
        page.get_by_text("Commands that change the members").click()
        shows(page, f"aspen cluster remove {dead}")
        for number in range(7):
            put(leader, f"lag/{number}", b"more for it to catch up with")
        metrics = leader.request("GET", "/metrics").body.decode()
        lag = re.search(rf'^aspen_raft_peer_lag_entries{{peer="{dead}"}} (\d+)', metrics, re.M)[1]
        assert int(lag) >= 7
        expect(silent.nth(2)).to_have_text(lag)
        killed.start()
        expect(page.locator(".map .edge.bad")).to_have_count(0)


# --- what each view shows ---------------------------------------------------------------------------


def test_zones_with_the_queries_that_they_get(page, node):
    """The first test of this node: nothing is counted yet."""
    zone(node, odd := r"odd\.name.example.")
    zone(node, "idle.example.")
    page.goto(ui(node, "zones"))
    expect(link(page, "idle.example.")).to_be_visible()
    expect(button(page, "Queries")).to_have_count(0)
    for _ in range(10):
        node.dig(odd, "SOA")
    for name, count in ((odd, "10"), ("idle.example.", "0")):
        expect(page.get_by_role("row", name=name).locator("td").nth(4)).to_have_text(count)
    button(page, "Queries").click()
    shows(page, "an estimate from the samples")
    page.keyboard.press("Escape")
    link(page, odd).click()
    shows(page, "about 10 since the node started")


def test_a_zone_shows_its_primary_and_what_its_signing_waits_for(page, node):
    zone(node, "copy.example.")
    path, primary = "/v1/zones/copy.example.", f"{HOST}:{node.dns_port}"  # it is its own primary
    api(node, "PATCH", path, {"settings": {"transfer_acl": [HOST]}})
    api(node, "POST", f"{path}/primaries", {"primaries": [primary], "replace": True})
    page.goto(ui(node, "zones"))
    assert ["copy.example.", f"follows {primary}"] in [row[:2] for row in cells(page, "Zones")]
    link(page, "copy.example.").click()
    shows(page, "Refreshed")
    api(node, "DELETE", f"{path}/primaries")
    page.reload()
    shows(page, "enabled")
    shows(page, "aspen zone secure copy.example.")
    expect(page.get_by_text("Refreshed")).to_be_hidden()
    api(node, "POST", f"{path}/dnssec", {})
    following = api(node, "GET", f"{path}/dnssec")["next"]
    page.reload()
    shows(page, following)
    api(node, "DELETE", path)


def test_zones_and_their_records_are_listed_filtered_and_looked_up(page, node):
    zone(
        node,
        "ui.example.",
        ("www", "A", "192.0.2.1"),
        ("www", "A", "192.0.2.2"),
        ("evil", "TXT", f'"{SCRIPT}"'),
    )
    zone(node, "other.example.")
    page.goto(ui(node, "zones"))
    told = {each["name"]: each for each in api(node, "GET", "/v1/zones")["zones"]}
    for name, *row in cells(page, "Zones"):
        counts = (str(told[name]["serial"]), str(told[name]["records"]))
        assert [*row[:3], row[-2]] == ["enabled", *counts, told[name]["settings"]["consistency"]]
    page.get_by_label("Filter, or a name").fill("ui.")
    expect(link(page, "other.example.")).to_be_hidden()
    enter(page.get_by_label("Filter, or a name"), "deep.below.ui.example")
    expect(page.get_by_role("heading", level=1)).to_have_text("ui.example.")
    records = rows(page, "Records of ui.example.")
    expect(records).to_have_count(told["ui.example."]["records"])
    expect(records.filter(has_text="evil")).to_contain_text(SCRIPT)
    assert page.locator("td script").count() == 0
    enter(page.get_by_label("Name", exact=True), "www")
    expect(records.locator("td:nth-child(4)")).to_have_text(["192.0.2.1", "192.0.2.2"])
    page.get_by_label("Type").select_option("MX")
    shows(page, "No such records")
    assert (
        downloaded(page, "Download as a master file")
        == node.request("GET", "/v1/zones/ui.example./export").body
    )
    for typed, shown in (("www.ui.example", 2), ("ui.example", 5), ("nothing.ui.example", 5)):
        page.goto(ui(node))
        expect(records).to_have_count(0)
        enter(page.get_by_role("searchbox", name="Look up"), typed)
        expect(records).to_have_count(shown)
    enter(page.get_by_role("searchbox", name="Look up"), "192.0.2.2")
    expect(page.locator("#zone-hint")).to_contain_text("found by name, not by address")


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
    assert downloaded(page, "Download the payload") == packet.payload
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
    enter(page.get_by_role("searchbox", name="Look up"), "größe/grün")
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


# --- who may look, and what may go wrong ------------------------------------------------------------


def test_a_node_with_a_token_asks_for_it_and_it_is_in_no_url(browser, tmp_path, request):
    node, urls = NodeProcess(1, tmp_path / "node"), []
    https_port = https_settings(node, host=HOST)["port"]
    node.init = True
    node.settings |= {"ASPEN_ADMIN_TOKEN": TOKEN, "ASPEN_DNS_SERVER_HOST": HOST}
    node.start()
    request.addfinalizer(node.end_whatever_is_left)
    node.wait_ready()
    with opened(browser, ui(node)) as page:
        page.on("request", lambda request: urls.append(request.url))
        dialog, verdict = page.get_by_role("dialog"), page.locator(".verdict")
        field = dialog.get_by_label("Token", exact=True)
        expect(field).to_be_focused()
        page.keyboard.press("Escape")
        expect(page.locator("#banner")).to_contain_text("wants its admin token")
        button(page, "Enter the token").click()
        page.keyboard.type("a wrong one\n")
        expect(dialog.get_by_role("alert")).to_contain_text("not this node’s")
        page.keyboard.type(f"{TOKEN}\n")
        expect(verdict).to_contain_text("leads")
        page.reload()  # it was not to be remembered
        dialog.get_by_label("Remember").check()
        enter(field, TOKEN)
        expect(verdict).to_contain_text("leads")
        page.reload()
        expect(verdict).to_contain_text("leads")
        assert dialog.count() == 0
        # A stream carries the token too: fetch reads it, since EventSource could not.
        page.goto(ui(node, "keys/"))
        expect(page.locator(".live.on")).to_be_visible()
        node.request("PUT", "/v1/kv/fresh", b"1", {"Authorization": f"Bearer {TOKEN}"})
        expect(rows(page, "Keys").get_by_role("link", name="fresh")).to_be_visible()
        button(page, "Forget token").click()
        expect(dialog).to_be_visible()
        page.keyboard.press("Escape")
        assert not [url for url in urls if "token" in url.replace("token.js", "")]
        assert page.evaluate("[localStorage.length, sessionStorage.length]") == [0, 0]
        button(page, "Enter the token").wait_for()
    with opened(browser, f"https://{HOST}:{https_port}/ui/#/keys/", ignore_https_errors=True) as page:
        enter(page.get_by_role("textbox", name="Token"), TOKEN)
        expect(page.locator(".live.on")).to_be_visible()
        assert page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol") == "h2"
    assert TOKEN not in node.log()


def test_a_node_that_is_gone_is_told_of_and_found_again(page, node):
    node.kill()
    expect(page.locator("#banner")).to_contain_text("The node can’t be reached")
    expect(page.locator(".pulse")).to_contain_text("unreachable")
    node.start()
    node.wait_ready()
    expect(page.locator("#banner")).to_be_hidden()
    expect(page.locator(".pulse")).to_contain_text("healthy")


def test_what_is_not_the_pages_own_does_not_run(browser, node):
    attempts = """(elsewhere) => {
        window.seen = [];
        addEventListener("securitypolicyviolation", (event) => seen.push(event.effectiveDirective));
        const script = document.createElement("script");
        try { script.text = "document.title = 'run'"; } catch (error) { seen.push(error.name); }
        try { document.body.innerHTML = "<b>markup</b>"; } catch (error) { seen.push(error.name); }
        fetch(elsewhere).catch(() => {});
        new Image().src = elsewhere;
    }"""
    with closing(browser.new_page()) as page:
        page.goto(ui(node))
        page.locator(".verdict").wait_for()
        page.evaluate(attempts, f"http://{HOST}:{node.dns_port}/")  # another port is another origin
        wait_until(lambda: {"connect-src", "img-src"} <= set(page.evaluate("seen")), "both are refused")
        assert page.evaluate("seen").count("TypeError") == 2
        assert "Overview" in page.title()


def test_an_address_that_leads_nowhere_says_so(page, node):
    for view in ("nowhere", "zones/%E0%A4%A", "packets/%zz", "keys/%zz?key=%ff"):
        page.goto(ui(node, view))
        page.reload()
        page.locator("h1").wait_for()
        assert page.locator("main").inner_text().strip()
        page.keyboard.press("1")
        expect(page.get_by_role("heading", level=1)).to_have_text("Overview")


# --- for everybody ----------------------------------------------------------------------------------


def test_all_of_it_by_keyboard(page, node):
    press, focused = page.keyboard.press, page.locator(":focus")

    def until(key: str, wanted: str) -> None:
        for _ in range(60):
            if page.locator("a:focus, button:focus", has_text=wanted).count():
                return
            press(key)
        pytest.fail(f"{key} leads to no {wanted!r}")

    zone(node, "keyboard.example.")
    put(node, "by/hand/1", b"typed")
    put(node, "by/hand/2", b"another")
    node.put(packet := sign("relay=https://keyboard.example./"))
    press("Tab")
    expect(focused).to_have_id("skip")
    assert focused.bounding_box()["y"] >= 0
    press("Enter")
    expect(focused).to_have_id("main")
    press("2")
    expect(page.get_by_role("heading", name="Zones", level=1)).to_be_focused()
    expect(link(page, "keyboard.example.")).to_be_visible()
    until("Tab", "example.")
    first = focused.text_content()
    for key in ("End", "ArrowUp", "ArrowDown", "Home"):
        press(key)
    expect(focused).to_have_text(first)
    until("ArrowDown", "keyboard.example.")
    expect(focused).to_have_css("outline-style", "solid")
    press("Enter")
    expect(page.get_by_role("heading", name="keyboard.example.", level=1)).to_be_focused()
    page.keyboard.type(f"/{packet.z32}")
    expect(focused).to_have_id("lookup-text")
    expect(page.locator("#lookup-hint")).to_contain_text("packet")
    press("Enter")
    expect(page.get_by_role("tab", name="Records")).to_be_visible()
    until("Tab", "Records")
    for key, tab in (("ArrowRight", "Fields"), ("End", "Bytes")):
        press(key)
        expect(page.get_by_role("tab", name=tab, selected=True)).to_be_focused()
    page.keyboard.type("/by/hand/1\n")
    expect(value(page)).to_have_text("typed")
    expect(page.locator("tr[aria-selected=true]")).to_contain_text("1")
    press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_be_visible()
    press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.keyboard.type("tt")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")


def test_dark_is_dark_the_choice_is_kept_and_nothing_moves_for_who_wants_it_so(page):
    def brightness() -> float:
        colour = page.evaluate("getComputedStyle(document.body).backgroundColor")
        return sum(map(float, re.findall(r"[\d.]+", colour))) / 3

    assert brightness() > 220
    page.emulate_media(color_scheme="dark")
    assert brightness() < 40
    button(page, "Theme: auto").click()
    assert brightness() > 220
    page.reload()
    assert brightness() > 220
    moving = """[...document.styleSheets].flatMap((sheet) => [...sheet.cssRules])
        .filter((rule) => rule instanceof CSSStyleRule && (rule.style.animationName || rule.style.transition))
        .map((rule) => rule.selectorText)"""
    assert page.evaluate(moving) == [], "outside of a query for those who don't mind"


def every_view(page: Page, node: NodeProcess, name: str):
    """Leads the page through all views, with long data in them."""
    node.put(packet := sign(f"relay=https://{name}.example./"))
    zone(node, f"{name}.example.", ("a-rather-long-name-of-a-host-in-here", "TXT", f'"{"long " * 40}"'))
    put(node, key := f"{name}/{'x' * 200}", b'{"a": "%s"}' % (b"y" * 500))
    details = (f"packets/{packet.z32}", f"zones/{name}.example.", f"keys/{name}/?key={quote(key, safe='')}")
    for view in ("", "zones", "packets", "keys/", "services", "peers", *details):
        page.goto(ui(node, view))
        page.locator("h1").wait_for()
        expect(page.locator("[aria-busy=true]")).to_have_count(0)
        page.locator("main table, main .empty").first.wait_for()
        yield view


def test_narrow_screens_scroll_one_way_only(page, node):
    page.set_viewport_size({"width": 360, "height": 740})
    for view in every_view(page, node, "narrow"):
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, view
        for seen_whole in ("#nav a", ".stacked td.wrap") if view.startswith("zones/") else ("#nav a",):
            box = page.locator(seen_whole).last.bounding_box()
            assert box["x"] + box["width"] <= 360, view


@pytest.mark.parametrize(("scheme", "rules"), [("light", "{}"), ("dark", "{runOnly: ['color-contrast']}")])
def test_no_view_breaks_a_rule_of_accessibility(page, node, scheme, rules):
    page.emulate_media(color_scheme=scheme)
    page.evaluate((npm.installed(AXE) / "node_modules" / "axe-core" / "axe.min.js").read_text())
    for view in every_view(page, node, scheme):
        broken = page.evaluate(f"axe.run({rules}).then((found) => found.violations)")
        assert [(rule["id"], rule["nodes"][0]["html"]) for rule in broken] == [], view
