"""Browser tests of the dashboard's header, sign-in, search and cluster pages."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import (
    NARROW,
    WIDE,
    api,
    button,
    cells,
    choose,
    enter,
    link,
    look,
    opened,
    rows,
    shows,
    token,
    ui,
    visit,
    zone,
)
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings, started, wait_settled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TOKEN = "a token that only tests know"


@pytest.mark.nightly
def test_search_finds_an_address_in_all_data(page, ui_node):
    width = page.viewport_size["width"]
    name, address = f"shop{width}.example", f"192.0.{width % 256}.17"
    zone(ui_node, name, ("api", "A", address), ("other", "A", f"{address}0"), ("xn--mller-kva", "TXT", "<b>"))
    zone(ui_node, f"{width % 256}.0.192.in-addr.arpa", ("17", "PTR", f"api.{name}."))
    api(ui_node, "PUT", f"/v1/kv/gr%C3%BCn/{width}", f"{'x' * 900} {address}/32 {'y' * 900}".encode())
    api(ui_node, "PUT", f"/v1/services/api/a{width}?ttl_ms=600000", {"addresses": [address], "port": 8443})
    ui_node.put(sign(f"addr={address}:7300"))
    page.keyboard.type(f"/{address}\n")
    expect(page.get_by_role("heading", name=f"{address}: 5 results")).to_be_focused()
    assert [row[1] for row in cells(page, "Records")] in (["A", "PTR"], ["PTR", "A"])
    assert cells(page, "Services") == [[f"api / a{width}", "passing", f"{address} port 8443", "api"]]
    shows(page, "Searched ")
    look(page, "search")
    link(page, f"grün/{width}").press("Enter")
    shows(page, "x" * 900)
    enter(page.get_by_label("Search all data"), f"Müller.{name}")
    assert cells(page, "Records") == [[f"müller.{name} (xn--mller-kva.{name})", "TXT", "<b>", name]]
    rows(page, "Records").get_by_role("link").click()
    expect(rows(page, "Records of")).to_contain_text(["müller"])

    visit(page, f"search?q={address}", token(ui_node, f"shop{width}", read=[f"zone:{name}"]))
    shows(page, "Searched 1 zone.")
    expect(page.locator("#nav a")).to_have_text(["Overview", "Zones", "Audit log"])
    visit(page, "cluster")
    shows(page, f"The token shop{width} has no permission to view this page")
    api(ui_node, "DELETE", f"/v1/tokens/shop{width}")
    expect(page.locator("#banner")).to_contain_text("The token is revoked")
    look(page, "revoked")


@pytest.mark.nightly
def test_membership_changes(browser, tmp_path, request):
    """Use the default election timeouts, because the browser can starve the nodes of CPU time."""
    three = Cluster(tmp_path, 3)
    for each in three:
        each.settings["ASPEN_NODE_NAME"] = f"db-{each.node_id}"
    with started(three), opened(browser, ui(own := three.followers()[0], "cluster")) as page:

        def look_twice(name: str) -> None:
            for width in (NARROW, 1400):
                page.set_viewport_size({"width": width, "height": 850})
                look(page, name)

        lost = three.leader()
        own_name, lost_name = f"db-{own.node_id}", f"db-{lost.node_id}"
        shows(page, "1 more failure can be tolerated.")
        expect(link(page, lost_name)).to_have_attribute("href", f"{lost.addr}/ui/#/cluster")
        assert {row[4] for row in cells(page, "Members")} == {own.status()["version"]}
        button(page, f"Actions for {own_name}").press("Enter")
        page.keyboard.press("Enter")
        shows(page, f"{own_name} is now the leader")
        assert three.leader() is own
        # A plain string would ignore case, and also match the menu item "Make leader".
        expect(rows(page, "Members").filter(has_text=re.compile("Leader"))).to_contain_text(own_name)
        expect(button(page, f"Actions for {own_name}")).to_be_focused()

        lost.kill()
        shows(page, f"{lost_name} is unreachable")
        expect(page.locator(".note").filter(has_text="One more failure stops")).to_be_visible()
        expect(rows(page, "Members").filter(has_text=lost_name)).to_contain_text("down")
        look_twice("members")
        page.locator(".pulse").click()
        shows(page, f"{lost_name} is unreachable")
        shows(page, f"The queries of {lost_name} are missing.")
        shows(page, f"Node {own.node_id} ({own_name}) made leader")
        look(page, "overview-member")
        link(page.locator("[data-code=member_unreachable]"), "Open members").click()
        choose(page, f"Actions for {lost_name}", "Remove")
        expect(page.locator(".compare td")).to_have_text(["3 (1 unreachable)", "2", "0", "0"])
        look_twice("remove")
        # These members share one address, so nothing really points to the removed one.
        left = {"references": [{"kind": "record", "address": "192.0.2.3", "text": "ns still has 192.0.2.3"}]}
        page.route("**/v1/cluster/remove", lambda route: route.fulfill(json=route.fetch().json() | left))
        with page.expect_request("**/v1/cluster/remove") as removal:
            button(page, f"Remove {lost_name}").click()
        # Without `force`, a healthy member could not be removed while another one is down.
        assert removal.value.post_data_json == {"node_id": lost.node_id, "force": True}
        shows(page, "ns still has 192.0.2.3")
        expect(link(page.locator("dialog"), "Show")).to_have_attribute("href", "#/search?q=192.0.2.3")
        button(page.locator("dialog"), "Close").click()
        expect(rows(page, "Members")).to_have_count(2)
        assert lost.node_id not in own.roles()

        button(page, "Add member").click()
        ticket = page.locator("dialog").get_by_text("aspen setup --join").inner_text().split()[3]
        shows(page, "That doesn’t copy the admin token")
        look_twice("add")
        new = NodeProcess(4, tmp_path / "new")
        new.settings = {"ASPEN_TICKET": ticket, "ASPEN_NODE_NAME": "db-4"}
        new.start()
        request.addfinalizer(new.kill_all_processes)
        shows(page, "has joined")
        expect(rows(page, "Members").filter(has_text="db-4")).to_contain_text("Voter")

        visit(page, "cluster/load")
        expect(rows(page, "Peers").filter(has_text="db-4")).to_contain_text("direct")
        for _ in range(20):
            own.dig("nothing.aspen.local.")
        expect(rows(page, "DNS by transport").locator("td").nth(2)).to_have_text("20")
        page.get_by_role("img", name="DNS queries per second").press("ArrowLeft")
        shows(page, "s ago")
        look_twice("load")

        visit(page, "cluster", token(own, "watcher", read=["cluster"]))
        shows(page, "Changing members requires the admin token")
        expect(page.locator("main").get_by_role("button")).to_have_count(0)

        for other in (new, *three):
            if other not in (own, lost):
                other.kill()
        expect(page.locator("[data-code=no_quorum]")).to_be_visible()
        look_twice("members-no-quorum")
        visit(page, "cluster/load")
        expect(page.locator("#banner:visible")).to_contain_text("lost its quorum")
        visit(page, "")
        expect(page.locator(".callout:has(.bad)")).to_have_attribute("data-code", "no_quorum")
        expect(page.locator("#banner")).to_be_hidden()


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_write_is_retried_only_when_safe(page):
    send = """(path) => import("./api.js").then((api) => api.send("PUT", path, {read: ["cluster"]}))
        .then(() => "done", (error) => error.code)"""
    for path, first, outcome, requests in (
        ("/v1/tokens/waits", "no_leader", "done", 2),
        ("/v1/tokens/unsure", "outcome_unknown", "outcome_unknown", 1),
        ("/v1/kv/unsure", "outcome_unknown", "done", 2),
    ):
        sent = []

        def answer(route, _request, sent=sent, first=first) -> None:
            sent.append(route.request.headers.get("idempotency-key"))
            route.fallback() if sent[1:] else route.fulfill(status=503, json={"error": first, "reason": "no"})

        page.route(f"**{path}", answer)
        assert (page.evaluate(send, path), len(sent), len(set(sent))) == (outcome, requests, 1)


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_repeatable_write_keeps_its_key_unless_that_is_refused(page):
    send = """(path) => import("./api.js")
        .then((api) => api.send("PUT", path, {nameservers: []}, {repeatable: true}))"""
    path = "/v1/zone-defaults"
    for first in ("outcome_unknown", "too_many"):
        sent = []

        def answer(route, request, sent=sent, first=first) -> None:
            sent.append((request.headers.get("idempotency-key"), "aspen-automatic-key" in request.headers))
            route.fallback() if sent[1:] else route.fulfill(status=503, json={"error": first, "reason": "no"})

        page.route(f"**{path}", answer)
        assert page.evaluate(send, path) == {"nameservers": []}
        key, _ = sent[0]
        assert key
        assert sent == [(key, True), (None if first == "too_many" else key, False)]


def test_sign_in_keeps_the_token_out_of_urls(browser, tmp_path, request):
    node, urls = NodeProcess(1, tmp_path / "node"), []
    https_port = https_settings(node, host=HOST)["port"]
    node.init = True
    node.settings |= {"ASPEN_ADMIN_TOKEN": TOKEN, "ASPEN_DNS_SERVER_HOST": HOST}
    node.start()
    request.addfinalizer(node.kill_all_processes)
    wait_settled(node)
    with opened(browser, ui(node, "cluster"), NARROW) as page:
        page.on("request", lambda request: urls.append(request.url))
        dialog = page.get_by_role("dialog")
        field = dialog.get_by_label("Token", exact=True)
        expect(field).to_be_focused()
        page.keyboard.press("Escape")
        page.locator("#banner").get_by_role("button", name="Sign in").click()
        page.keyboard.type("a wrong one\n")
        shows(page, "The token was rejected")
        look(page, "token")
        page.keyboard.type(f"{TOKEN}\n")
        shows(page, "(this node)")
        page.reload()
        shows(page, "(this node)")

        tab = page.context.new_page()
        tab.goto(page.url)
        expect(tab.get_by_role("dialog")).to_contain_text("aspen token create")
        expect(tab.get_by_text("Loading…")).to_be_hidden()
        tab.get_by_label("Stay signed in").check()
        enter(tab.get_by_label("Token", exact=True), TOKEN)
        shows(tab, "(this node)")
        tab.close()
        tab = page.context.new_page()
        tab.goto(page.url)
        shows(tab, "(this node)")

        choose(page, "admin", "Sign out")
        shows(tab, "Signed out")
        expect(dialog).to_be_visible()
        assert not [url for url in urls if "tests" in url]
        assert page.evaluate("[localStorage.length, sessionStorage.length]") == [0, 0]
    with opened(browser, f"https://{HOST}:{https_port}/", ignore_https_errors=True) as page:
        enter(page.get_by_role("textbox", name="Token"), TOKEN)
        expect(page.locator("h1")).to_have_text("Overview")
        assert page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol") == "h2"
    assert TOKEN not in node.log()


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_themes_shortcuts_bad_urls_and_unreachable_node(page, ui_node):
    def brightness() -> float:
        colour = page.evaluate("getComputedStyle(document.body).backgroundColor")
        return sum(map(float, re.findall(r"[\d.]+", colour))) / 3

    page.emulate_media(color_scheme="dark")
    assert brightness() < 40
    choose(page, "admin", "Light theme")
    page.reload()
    assert brightness() > 220
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_be_focused()
    page.keyboard.press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_be_visible()
    page.keyboard.press("Escape")
    for place in ("nowhere", "zones/%E0%A4%A", "packets/%zz", "keys/%zz?key=%ff"):
        visit(page, place)
        page.locator("h1").press("5")
        expect(page.get_by_role("heading", name="Cluster", level=1)).to_be_focused()
    page.keyboard.press("o")
    expect(page.get_by_role("list", name="Needs attention")).to_be_visible()
    ui_node.kill()
    shows(page, "state is unknown")
    expect(page.locator("#banner")).to_contain_text("The node is unreachable")
    ui_node.start()
    expect(page.locator("#banner")).to_be_hidden()


def test_content_security_policy_is_enforced(browser, ui_node):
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
        page.goto(ui(ui_node))
        page.locator("h1").wait_for()
        page.evaluate(attempts, f"http://{HOST}:{ui_node.dns_port}/")  # another port is another origin
        wait_until(lambda: {"connect-src", "img-src"} <= set(page.evaluate("seen")), "both are refused")
        assert page.evaluate("seen").count("TypeError") == 2
        assert page.title() == "Overview · Aspen"
