"""A real browser for tests: Debian's Chromium, driven by Playwright. A page that complains fails its test.

conftest.py has the fixtures: `browser` and `node`, which the tests of a file share, and `page`,
which runs a test at 1,400 or 390 px. A story calls `visit`, works by roles and labels, and calls `look`
wherever there is something new to see. With ASPEN_TEST_SHOTS=FOLDER, `look` leaves screenshots there.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, expect, sync_playwright

from tests.support.e2e import npm
from tests.support.e2e.cluster import NodeProcess
from tests.support.programs import program

PATIENCE_MS = 60_000
FLAGS = "--no-sandbox --disable-gpu --disable-quic --no-first-run --disable-background-networking"
FLAGS += " --disable-component-update --disable-sync"
WIDE, NARROW = 1400, 390
HARMLESS = ("status of 4", "status of 503", "ERR_CONNECTION_REFUSED", "ERR_INCOMPLETE_CHUNKED_ENCODING")
"""Chromium reports answers that a page expects, too, and streams that end with their token."""
JUDGE = """async () => {
    const title = document.querySelector("h1");
    const { violations } = await axe.run({ resultTypes: ["violations"] });
    return { violations, redrawn: !title?.isConnected };
}"""

expect.set_options(timeout=PATIENCE_MS)


@contextmanager
def chromium() -> Iterator[Browser]:
    path = program("chromium-headless-shell")
    with sync_playwright() as driver:
        yield driver.chromium.launch(executable_path=path, args=FLAGS.split())


@contextmanager
def opened(browser: Browser, url: str, width: int = WIDE, **options: object) -> Iterator[Page]:
    """A page in a profile of its own. It must complain of nothing, and ask the host of `url` alone."""
    complaints, asked = [], []

    def said(message: ConsoleMessage) -> None:
        if message.type in ("error", "warning") and not any(word in message.text for word in HARMLESS):
            complaints.append(message.text)

    options = {"viewport": {"width": width, "height": 850}, "timezone_id": _time_zone_at_noon(), **options}
    with closing(browser.new_context(**options)) as context:
        page = context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("console", said)
        page.on("pageerror", lambda error: complaints.append(error))
        page.on("request", lambda request: asked.append(urlsplit(request.url)))
        page.add_init_script("addEventListener('securitypolicyviolation', e => console.error(e.blockedURI))")
        page.goto(url)
        yield page
        assert complaints == []
        assert {each.netloc for each in asked if each.scheme.startswith(("http", "ws"))} == {
            urlsplit(url).netloc
        }


def _time_zone_at_noon() -> str:
    """Return a time zone in which it is about noon, so that "today" doesn't end during a test."""
    hours_behind_utc = time.gmtime().tm_hour - 12
    return f"Etc/GMT{hours_behind_utc:+d}"


def ui(node: NodeProcess, place: str = "") -> str:
    return f"{node.addr}/ui/#/{place}"


def visit(page: Page, place: str, token: str = "") -> None:
    """Open `#/place`. With a token, the page is loaded anew for its holder."""
    page.goto(f"{page.url.partition('#')[0]}#/{place}")
    if token:
        page.evaluate("token => sessionStorage.setItem('aspen-token', token)", token)
        page.reload()
    page.locator("h1").wait_for()


def look(page: Page, name: str) -> None:
    """Once nothing loads: the page doesn't scroll sideways, even on a phone, and axe finds nothing, in the
    light theme on a wide page and in the dark one on a narrow page."""
    front = page.locator("dialog, body:not(:has(dialog))")  # a button is busy while its dialog is open
    page.locator("h1").wait_for(state="attached")
    expect(front.locator("[aria-busy=true]")).to_have_count(0)
    width = page.viewport_size["width"]
    for scheme in ("light", "dark") if width == NARROW else ("light",):
        page.emulate_media(color_scheme=scheme)
        if folder := os.environ.get("ASPEN_TEST_SHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{width}-{scheme}.png"))
    for each in sorted({NARROW, width}):  # this ends at the original width
        page.set_viewport_size({**page.viewport_size, "width": each})
        assert page.evaluate("document.documentElement.scrollWidth") <= each, name
    if not page.evaluate("'axe' in window"):
        page.evaluate((npm.installed(npm.AXE) / "node_modules" / "axe-core" / "axe.min.js").read_text())
    found = page.evaluate(JUDGE)
    if found["violations"] and found["redrawn"]:  # axe has seen parts of two pages
        look(page, name)
    else:
        assert [(rule["id"], rule["nodes"][0]["html"]) for rule in found["violations"]] == [], name


def api(node: NodeProcess, method: str, path: str, body: bytes | dict | None = None):
    """A request that must succeed; what it answers."""
    answer = node.request(method, path, json.dumps(body).encode() if isinstance(body, dict) else body)
    assert answer.status in (200, 201, 204), answer.body
    return answer.body and answer.json


def zone(node: NodeProcess, name: str, *records: tuple[str, str, str]) -> None:
    """A zone with records of `(name, type, data)`."""
    api(node, "POST", "/v1/zones", {"name": name, "nameservers": ["ns1"]})
    for owner, kind, data in records:
        change = {"op": "add", "name": owner, "type": kind, "ttl": 300, "data": [data]}
        api(node, "POST", f"/v1/zones/{name}/records", {"changes": [change]})


def token(node: NodeProcess, name: str, **rights: list[str]) -> str:
    """A new token with `read`, `write` and `only`."""
    return api(node, "PUT", f"/v1/tokens/{name}", rights)["token"]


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


def choose(page: Page, menu: str, item: str) -> None:
    button(page, menu).click()
    page.get_by_role("menuitem", name=item).click()


def shows(page: Page, text: str) -> None:
    expect(page.get_by_text(text).locator("visible=true").first).to_be_visible()


def enter(field: Locator, text: str) -> None:
    field.fill(text)
    field.press("Enter")


def downloaded(page: Page, control: Locator) -> bytes:
    with page.expect_download() as download:
        control.click()
    return Path(download.value.path()).read_bytes()
