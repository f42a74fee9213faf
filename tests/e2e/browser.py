"""A real browser for tests: Debian's Chromium, driven by Playwright. A page that complains fails its test."""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

PATIENCE_MS = 60_000
FLAGS = "--no-sandbox --disable-gpu --disable-quic --no-first-run --disable-background-networking"
FLAGS += " --disable-component-update --disable-sync"
HARMLESS = ("status of 401", "status of 404", "status of 503", "ERR_CONNECTION_REFUSED")
"""Chromium reports answers that a page expects, too."""

expect.set_options(timeout=PATIENCE_MS)


@contextmanager
def chromium() -> Iterator[Browser]:
    path = shutil.which("chromium") or pytest.skip("chromium is not installed")
    with sync_playwright() as driver:
        yield driver.chromium.launch(executable_path=path, args=FLAGS.split())


@contextmanager
def opened(browser: Browser, url: str, **options: object) -> Iterator[Page]:
    """A page in a profile of its own. It must complain of nothing, and ask the host of `url` alone."""
    complaints, asked = [], []

    def said(message: ConsoleMessage) -> None:
        if message.type in ("error", "warning") and not any(word in message.text for word in HARMLESS):
            complaints.append(message.text)

    with closing(browser.new_context(**{"viewport": {"width": 1280, "height": 800}, **options})) as context:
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
