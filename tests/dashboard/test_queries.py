"""Browser tests of the overview, the Queries page and the lookup."""

import json
import math
import random
import re
import time
from types import SimpleNamespace

import dns.message
import dns.query
import pytest
from playwright.sync_api import Page, expect

from tests.support.cli.listeners import listening
from tests.support.dns.name_servers import NameServer
from tests.support.e2e.browser import NARROW, WIDE, button, cells, enter, link, look, rows, shows, visit
from tests.support.e2e.clients import HOST, sign
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

STAFF = "127.20.0.11"
GUEST = "127.30.0.7"
STRANGER = "127.99.0.4"
SERVERS = ("127.0.44.1", "127.0.44.2")
ODD_NAME = r"<b>&type=mx#%41\027[0m\226\128\174\.\032.shop.example"
CLIENTS = {STAFF: 30, "127.20.0.12": 21, GUEST: 14, "127.20.3.40": 9, STRANGER: 12, "127.20.1.8": 4}
QUESTIONS = {
    ("www.shop.example", "A"): 90,
    ("api.shop.example", "A"): 62,
    ("updates.vendor.example", "A"): 40,
    ("dc1.office.lan", "A"): 31,
    ("shop.example", "MX"): 20,
    ("mail.shop.example", "AAAA"): 13,
    ("wpad.office.lan", "A"): 10,
    ("old.shop.example", "A"): 5,
    ("_dmarc.shop.example", "TXT"): 3,
}
"""The traffic of a small company. Each client and question has a weight."""


@pytest.fixture
def dns_settings():
    return {}


@pytest.fixture
def ui_node(tmp_path, dns_settings):
    with NameServer({("dc1.office.lan.", "A"): ["203.0.113.200"]}, ".") as resolver:
        forwarding = {"resolvers": (resolver.address,), "forward_for": ("127.16.0.0/12",)}
        with node_in_thread(
            tmp_path, node_name="ns1", check_local=True, trusted_proxies=[HOST], dns=forwarding | dns_settings
        ) as thread:
            node = thread.node
            yield SimpleNamespace(addr=url_of(node), dns_port=node.dns.address[1], recorder=node.dns.queries)


def send(page: Page, method: str, path: str, **body) -> dict:
    url = page.url.partition("/ui/")[0] + path
    return page.request.fetch(url, method=method, data=body or None, fail_on_status_code=True).json()


def ask(ui_node, name: str, rtype: str = "A", client: str = STAFF) -> None:
    query = dns.message.make_query(name, rtype)
    dns.query.tcp(query, HOST, timeout=30, port=ui_node.dns_port, source=client)


def create_zones(page: Page) -> None:
    send(page, "PUT", "/v1/views/internal", networks=["127.20.0.0/16"])
    for zone, views, hosts in (
        ("office.lan", ["internal"], ["dc1"]),
        ("shop.example", [], ["www", "api", "mail"]),
    ):
        send(page, "POST", "/v1/zones", name=zone, nameservers=["ns.example.net."], settings={"views": views})
        changes = [{"op": "set", "name": host, "type": "A", "data": ["192.0.2.1"]} for host in hosts]
        send(page, "POST", f"/v1/zones/{zone}/records", changes=changes)
    name_clients(page, "20.127.in-addr.arpa", {"11.0": "reception", "12.0": "laptop-ana", "40.3": "printer"})


def name_clients(page: Page, zone: str, hosts: dict[str, str]) -> None:
    records = [
        {"name": name, "type": "PTR", "ttl": 60, "data": [f"{host}.office.lan."]}
        for name, host in hosts.items()
    ]
    send(page, "POST", "/v1/zones", name=zone, nameservers=["ns.example.net."], records=records)


def simulate_five_minutes(page: Page, ui_node) -> int:
    """Send real queries while the statistics' clock runs fast, and return their number."""
    rng = random.Random(1)
    first_s = now_s = 60 * (time.time() // 60 + 1)
    ui_node.recorder._now_s = lambda: now_s
    total = 0
    for step in range(31):
        now_s = first_s + 10 * step
        count = round(28 + 12 * math.sin(step / 3.5) + step / 2 + rng.uniform(-5, 5))
        for question in rng.choices(list(QUESTIONS), list(QUESTIONS.values()), k=count):
            ask(ui_node, *question, *rng.choices(list(CLIENTS), list(CLIENTS.values())))
        total += count
        assert send(page, "GET", "/v1/queries/top")["total"] == total
    return total


def test_overview_shows_traffic_and_failing_servers(page, ui_node):
    """The wide screenshot `overview-busy` is the README's picture."""

    def reload_once_failing(count: int) -> None:
        def are_failing() -> bool:
            services = send(page, "GET", "/v1/services")["services"]
            return [(len(each["failing"]), each["healthy"]) for each in services] == [(count, 2 - count)]

        wait_until(are_failing, f"{count} servers fail")
        page.reload()

    visit(page, "")
    shows(page, "Nothing needs attention.")
    expect(link(page, "Create a zone")).to_be_visible()
    look(page, "overview-empty")

    with listening(SERVERS[0]) as servers:
        send(page, "PUT", "/v1/checks/web", check=f"tcp:{servers.port}", addresses=SERVERS, every_ms=500)
        create_zones(page)
        total = simulate_five_minutes(page, ui_node)
        reload_once_failing(1)
        expect(page.locator("[data-code=service_degraded]")).to_contain_text(SERVERS[1])
        expect(page.locator(".pulse")).to_contain_text("1 problem")
        expect(page.locator(".totals dd").first).to_have_text(f"{total:,}")
        summary = send(page, "GET", "/v1/queries/top")
        assert cells(page, "Top names")[0] == ["www.shop.example", str(summary["names"]["rows"][0]["count"])]
        assert cells(page, "Top clients")[0][0].split() == [STAFF, "reception.office.lan"]
        assert {row[0].split()[1] for row in cells(page, "Failing names")} == {"REFUSED"}
        refused = sum(row["count"] for row in summary["errors"]["rows"])
        expect(page.locator(".totals dd").last).to_have_text(f"{round(100 * refused / total, 1):g}%")
        for row in summary["rcodes"]["rows"]:
            shows(page, f"{row['key']} {row['count']:,}")
        expect(page.get_by_role("list", name="Recent changes")).to_contain_text("shop.example")
        look(page, "overview-busy")
    page.get_by_role("img", name="Queries over time").press("ArrowLeft")
    shows(page, f"NOERROR {summary['series'][-2]['rcodes']['NOERROR']}")

    page.keyboard.press("q")
    link(page, "internal").wait_for()
    look(page, "queries-top")
    link(page, "Day").click()
    shows(page, "min per bar")
    rows(page, "Zones").get_by_role("link", name="office.lan").click()
    expect(rows(page, "Top names").get_by_role("link")).to_have_text(["dc1.office.lan", "wpad.office.lan"])
    expect(link(page, "Day")).to_have_attribute("aria-current", "true")
    link(page, "dc1.office.lan").click()
    shows(page, f"{STAFF} is in the view internal")
    shows(page, "this client is an example")

    reload_once_failing(2)
    link(page, "1 problem").click()
    shows(page, "The service web is down")

    for name, rights, text in (
        ("zone", ["zone:shop.example", "queries"], "This covers only what the token zone may read."),
        ("service", ["keys:aspen/services/web/"], "The service web is down"),
    ):
        visit(page, "", send(page, "PUT", f"/v1/tokens/{name}", read=rights)["token"])
        shows(page, text)
        look(page, f"overview-{name}-token")
        expect(page.locator("main")).not_to_contain_text(re.compile("Nothing needs|office|Could not"))
        expect(rows(page, "Top names")).to_have_count(6 if "queries" in rights else 0)


@pytest.mark.nightly
def test_failing_name_is_explained_for_a_client_that_it_fails_for(page, ui_node):
    create_zones(page)
    for client in (STAFF, STAFF, STRANGER):
        ask(ui_node, "dc1.office.lan", client=client)
    visit(page, "queries")
    rows(page, "Failing names").get_by_role("link").click()
    shows(page, f"{STRANGER} is in no view")
    shows(page, "The query is refused")
    expect(page.locator("main")).not_to_contain_text("The recorded answer")

    send(page, "PUT", "/v1/views/internal", networks=["127.0.0.0/8"])
    page.reload()
    shows(page, "The recorded answer was REFUSED, but this lookup gets NOERROR.")
    look(page, "queries-lookup-differs")


@pytest.mark.nightly
def test_lookup_asks_the_question_that_was_meant(page, ui_node):
    name_clients(page, "2.0.192.in-addr.arpa", {"21": "four"})
    name_clients(page, "8.b.d.0.1.0.0.2.ip6.arpa", {"a" + ".0" * 23: "six"})
    packet = sign("user-data=hello")
    page.request.put(ui_node.addr + packet.path, data=packet.payload, fail_on_status_code=True)
    ask(ui_node, "2.0.192.in-addr.arpa", "NS")
    visit(page, "queries")
    rows(page, "Top names").get_by_role("link").click()
    assert cells(page, "Answer")[0][1:3] == ["NS", "ns.example.net."]
    expect(page.locator("main")).not_to_contain_text("view")

    token = send(page, "PUT", "/v1/tokens/reader", read=["zone:*"])["token"]
    url = page.url
    page.goto("about:blank")  # Otherwise, the page might notice its new user first, and reload itself.
    page.set_extra_http_headers({"X-Forwarded-For": STRANGER, "Authorization": f"Bearer {token}"})
    page.goto(url)
    page.get_by_label("Client address").clear()
    for question, answer in (
        ("192.0.2.21", "four.office.lan."),
        ("2001:DB8::a", "six.office.lan."),
        (f"_iroh.{packet.z32}.aspen.local", "user-data=hello"),
        ("https://ann@example.net:8443/path", "example.net. is in none of the client's zones"),
        ("example.org", "the client isn't in dns_server.forward_for"),
    ):
        enter(page.get_by_label("Domain name"), question)
        shows(page, answer)
    shows(page, f"The client is {STRANGER}. That is your browser’s address")
    look(page, "queries-lookup-self")


@pytest.mark.nightly
def test_lookup_says_why_a_service_has_no_addresses(page):
    for instance, passing in (("one", True), ("two", False)):
        send(page, "PUT", f"/v1/services/web/{instance}?ttl_ms=600000", addresses=[HOST], passing=passing)
    send(page, "PATCH", "/v1/services/web/one", drained=True)
    visit(page, "queries/lookup?name=web.service.aspen.local")
    shows(page, "instances of web: 1 drained, 1 failing")
    expect(page.get_by_role("list", name="Steps").get_by_role("link")).to_have_text(["Open service"])
    look(page, "queries-lookup-service")


@pytest.mark.nightly
def test_live_view_offers_no_lookup_for_a_transfer(page, ui_node):
    visit(page, "queries/live")
    expect(page.locator("h2 .aside")).to_have_text("live")
    ask(ui_node, "transfer.example", "AXFR")
    ask(ui_node, "any.example", "ANY")
    expect(rows(page, "Live queries")).to_have_count(2)
    expect(rows(page, "Live queries").get_by_role("link")).to_have_text(["any.example"])


@pytest.mark.nightly
def test_live_view_follows_queries_and_explains_them(page, ui_node):
    state = page.locator("h2 .aside")
    create_zones(page)
    visit(page, "queries/live")
    expect(state).to_have_text("live")
    ask(ui_node, "www.shop.example")
    ask(ui_node, "dc1.office.lan", client=GUEST)
    ask(ui_node, ODD_NAME, "TYPE999")
    shows(page, "3 queries received, 0 skipped")
    expect(rows(page, "Live queries")).to_have_count(3)
    assert [row[:4] for row in cells(page, "Live queries")] == [
        [ODD_NAME, "TYPE999", "NXDOMAIN", "shop.example"],
        ["dc1.office.lan", "A", "A 203.0.113.200", "forwarded"],
        ["www.shop.example", "A", "A 192.0.2.1", "shop.example"],
    ]
    assert cells(page, "Live queries")[2][4] == f"reception.office.lan {STAFF}, tcp, internal"
    look(page, "queries-live")

    button(page, "Pause").click()
    wait_until(lambda: not ui_node.recorder._watches, "pausing ends the watch")
    link(page, "www.shop.example").click()
    expect(link(page, "Open zone")).to_be_visible()
    page.go_back()
    expect(rows(page, "Live queries")).to_have_count(3)
    expect(state).to_have_text("paused")
    button(page, "Resume").click()
    expect(state).to_have_text("live")
    forwarded = link(page, "dc1.office.lan").get_attribute("href")
    link(page, ODD_NAME).click()
    shows(page, f"{ODD_NAME}. is in the zone shop.example.")
    expect(page.get_by_label("Type")).to_have_value("TYPE999")
    wait_until(lambda: not ui_node.recorder._watches, "leaving ends the watch")

    visit(page, forwarded.removeprefix("#/"))
    shows(page, "the zone office.lan. is skipped, because it exists only in other views (internal)")
    shows(page, "is forwarded to the node's resolvers (127.")
    look(page, "queries-lookup")
    send(page, "POST", "/v1/forwards", suffix="office.lan", servers=[SERVERS[0]])
    enter(page.get_by_label("Client address"), STRANGER)
    shows(page, "The query is refused")
    shows(page, "the rule for office.lan. is skipped")

    visit(page, "queries/live?zone=missing.example")
    shows(page, "Could not load the queries")
    if page.viewport_size["width"] == NARROW:
        button(page, "Filters (1)").click()
    page.get_by_label("Zone").clear()
    enter(page.get_by_label("Client or network"), "Reception.office.lan")
    expect(page).to_have_url(re.compile(f"client={STAFF}$"))
    expect(state).to_have_text("live")
    if page.viewport_size["width"] == NARROW:
        button(page, "Filters (1)").click()
    enter(page.get_by_label("Client or network"), "127.30.0.0/16")
    expect(page).to_have_url(re.compile("client=127.30"))
    expect(state).to_have_text("live")

    def ask_and_count() -> int:
        for client in [STAFF, *[GUEST] * 20]:
            ask(ui_node, "www.shop.example", client=client)
        return int(page.get_by_text("received").inner_text().split()[0].replace(",", ""))

    wait_until(lambda: ask_and_count() > 230, "more queries have arrived than the page keeps")
    expect(rows(page, "Live queries").filter(has_text=STAFF)).to_have_count(0)
    expect(rows(page, "Live queries")).to_have_count(200)
    expect(rows(page, "Live queries").nth(4)).to_be_in_viewport(ratio=1)
    look(page, "queries-live-busy")


@pytest.mark.nightly
@pytest.mark.parametrize("page_width", [WIDE])
def test_estimates_skipped_queries_and_failed_reads_are_marked(page, ui_node):
    ask(ui_node, "a.example", client=STRANGER)
    summary = send(page, "GET", "/v1/queries/top")
    summary["names"]["is_estimate"] = True
    summary["members"][0]["is_partial"] = True
    page.route("**/v1/queries/top*", lambda route: route.fulfill(json=summary))
    page.route("**/v1/problems", lambda route: route.fulfill(status=503))
    visit(page, "")
    page.reload()
    assert cells(page, "Top names") == [["a.example", "≈1"]]
    assert cells(page, "Top clients") == [[STRANGER, "1"]]
    shows(page, "Any earlier queries to ns1 are missing. It started")
    shows(page, "The cluster’s state is unknown.")
    shows(page, "state unknown")

    batch = {
        "queries": [],
        "skipped": 700,
        "is_estimate": True,
        "max_per_s": 200,
        "members": summary["members"],
    }
    events = f"event: queries\ndata: {json.dumps(batch)}\n\n" * 2
    page.route("**/v1/queries/watch", lambda route: route.fulfill(body=events), times=1)
    visit(page, "queries/live")
    shows(page, "≈1,400 skipped")


@pytest.mark.nightly
@pytest.mark.parametrize("dns_settings", [{"query_statistics": False}])
def test_pages_say_that_statistics_are_off(page):
    for place, title in (("queries/live", "Queries"), ("", "Overview")):
        visit(page, place)
        expect(page.locator("h1")).to_have_text(title)
        shows(page, "Query statistics are off")
    expect(page.locator(".traffic")).to_be_hidden()
    look(page, "overview-off")
